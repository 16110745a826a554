//! Implements `install`, which makes this host's systemd service run a bundle from `init`.
//!
//! ```text
//! check the host and the bundle ── stop the service ── move other data aside ── write /etc/lictor ── start the service
//! ```
//! Nothing changes until all checks have passed, and nothing is deleted. The data moves before the configuration is written.
//! In the other order, a reboot between the two steps would start the package's single server with the cluster's credentials.
//! That server would stay a cluster of its own, and grant locks that the real cluster also grants.

mod bundle;
mod existing_data;

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use lictor_client::os_error;
use lictor_config::{ConfigSources, DataDir, RuntimeConfig};

use self::bundle::Bundle;
use super::init::{CONFIG_DIR, CONFIG_FILE};
use super::{CommandError, CommandResult, Ui};
use crate::args::init::{ExistingData, InstallArgs};

const UNIT: &str = "lictor.service";
/// The user that the unit runs as.
const SERVICE_USER: &str = "lictor";
/// The start of the name of each directory that keeps the files that an installation has replaced.
const REPLACED_PREFIX: &str = "replaced-";

pub(crate) async fn run(args: &InstallArgs, ui: &mut Ui<'_>) -> CommandResult {
    let refused = |reason: String| {
        let bundle = args.bundle.display();
        CommandError(format!(
            "Error installing {bundle}: {reason}\nNothing was changed."
        ))
    };
    let (_lock, group) = check_host().map_err(refused)?;
    let bundle = Bundle::load(&args.bundle, ui.definitions).map_err(refused)?;
    let installed = load_installed(args.data).map_err(refused)?;
    let data = choose_data(&bundle, installed.as_ref(), args.data)
        .await
        .map_err(refused)?;
    bundle
        .check_revives_no_token(installed.as_ref(), data)
        .map_err(refused)?;
    if data == ExistingData::Keep && !bundle.config.server && existing_data::is_of_server(&bundle.data_dir) {
        return Err(refused(format!(
            "it is for a client agent, which cannot serve the server's data in {}. Pass -data=replace to move that data aside.",
            bundle.data_dir.display()
        )));
    }

    install(&bundle, data, group, ui)?;
    // On the host where `init` ran, the bundle is the original, which the operator needs to rebuild the cluster.
    if !args.bundle.join("../ca.pem").exists() {
        ui.line(format_args!(
            "Delete {} from this host, because it contains secrets.",
            args.bundle.display()
        ))?;
    }
    Ok(())
}

/// Makes the service run the bundle. `group` is the ID of the service's group.
fn install(bundle: &Bundle, data: ExistingData, group: u32, ui: &mut Ui<'_>) -> CommandResult {
    if data == ExistingData::Replace {
        systemctl("stop").map_err(|reason| CommandError(format!("Error stopping Lictor: {reason}")))?;
        let moved = existing_data::move_aside(&bundle.data_dir).map_err(|reason| {
            CommandError(format!(
                "Error moving the data aside: {reason}\nLictor is stopped."
            ))
        })?;
        if let Some(dir) = moved {
            ui.flush_line(format_args!("Moved the previous data to {}", dir.display()))?;
        }
    } else {
        ui.flush_line(format_args!("Keeping the data in {}", bundle.data_dir.display()))?;
    }
    let saved = bundle.write_files(group).map_err(|reason| {
        CommandError(format!(
            "Error writing the configuration: {reason}\nLictor may be stopped. Correct this, and run the command again."
        ))
    })?;
    if let Some(dir) = saved {
        ui.flush_line(format_args!(
            "Saved the previous configuration in {}",
            dir.display()
        ))?;
    }
    // A service that has failed several times in a row cannot start until its failures are reset.
    let _ = systemctl("reset-failed");
    systemctl("enable").and_then(|()| systemctl("restart")).map_err(|reason| {
        CommandError(format!(
            "The bundle is installed, but Lictor failed to start: {reason}\nSee: sudo journalctl -u lictor"
        ))
    })?;
    let config = &bundle.config;
    let role = if config.server { "server" } else { "client agent" };
    let (node, datacenter, address) = (&config.node_name, &config.datacenter, config.advertise_addr);
    ui.line(format_args!(
        "Started {role} {node} of datacenter {datacenter} at {address}"
    ))?;
    Ok(())
}

/// Checks that the package is installed. Returns a lock that excludes other installations, and the ID of the service's group.
fn check_host() -> Result<(File, u32), String> {
    if !rustix::process::geteuid().is_root() {
        return Err("this command needs root. Run it with sudo.".to_owned());
    }
    let not_installed =
        |reason: String| format!("{reason}\nThis command needs systemd and Lictor's package.");
    let state =
        output_of("systemctl", &["show", "--value", "--property=LoadState", UNIT]).map_err(not_installed)?;
    match &*state {
        "loaded" => {}
        "masked" => return Err(format!("{UNIT} is masked. Run `systemctl unmask lictor` first.")),
        _ => return Err(not_installed(format!("{UNIT} has the state {state:?}"))),
    }
    let group = output_of("id", &["-g", SERVICE_USER]).map_err(not_installed)?;
    let group = group
        .parse()
        .map_err(|_| format!("`id -g` printed {group:?} instead of a number"))?;
    let dir = File::open(CONFIG_DIR).map_err(failed_to("open", Path::new(CONFIG_DIR)));
    let dir = dir.map_err(not_installed)?;
    dir.try_lock()
        .map_err(|_| "another `lictor install` is running on this host.")?;
    Ok((dir, group))
}

/// Loads the installed configuration, if there is a valid one. An invalid one may name a data directory that the bundle would
/// abandon, so the operator must then choose what happens to the data.
fn load_installed(requested: Option<ExistingData>) -> Result<Option<RuntimeConfig>, String> {
    let sources = ConfigSources {
        paths: vec![CONFIG_DIR.into()],
        ..ConfigSources::default()
    };
    match sources.load() {
        Err(error) if requested.is_none() && Path::new(CONFIG_DIR).join(CONFIG_FILE).exists() => {
            Err(format!(
                "the installed configuration is invalid, so its data directory is unknown: {error}\n\
             Correct it, or pass -data=keep or -data=replace."
            ))
        }
        result => Ok(result.ok()),
    }
}

/// Decides what happens to the host's data. Fails if it would stop using data without `-data=replace`.
async fn choose_data(
    bundle: &Bundle,
    installed: Option<&RuntimeConfig>,
    requested: Option<ExistingData>,
) -> Result<ExistingData, String> {
    if requested == Some(ExistingData::Replace) {
        return Ok(ExistingData::Replace);
    }
    let new_dir = bundle.data_dir.as_path();
    let old_dir = installed.and_then(data_dir).unwrap_or(new_dir);
    if old_dir != new_dir && existing_data::has_entries(old_dir)? {
        return Err(format!(
            "the installed configuration has its data in {}, but the bundle uses {}. Set data_dir in the bundle to keep that \
             data, or pass -data=replace to leave it unused.",
            old_dir.display(),
            new_dir.display()
        ));
    }
    match (existing_data::has_entries(new_dir)?, requested) {
        (true, None) => {}
        (true, Some(_)) => return Ok(ExistingData::Keep),
        (false, None) => return Ok(ExistingData::Replace),
        (false, Some(_)) => {
            let dir = new_dir.display();
            return Err(format!(
                "{dir} has no data to keep. Check that its disk is mounted, or omit -data."
            ));
        }
    }
    let unused = match installed {
        Some(installed) if bundle.is_same_member(installed) => {
            // An operator may have copied the bundle to /etc/lictor by hand, while the data is still the single server's.
            if existing_data::was_secured(new_dir) {
                return Ok(ExistingData::Keep);
            }
            Err("no agent has used it with a cluster key or certificates".to_owned())
        }
        Some(installed) => existing_data::check_unused(installed, new_dir).await,
        None => Err(format!("{CONFIG_DIR} has no valid configuration for it")),
    };
    unused.map(|()| ExistingData::Replace).map_err(|reason| {
        format!(
            "{} may contain data that you need: {reason}.\nChoose what happens to it:\n  \
             -data=replace  moves it aside, and starts without it\n  \
             -data=keep     starts with it\n\
             Unless the data comes from the bundle's cluster, keep it on one server only.\n\
             Servers that keep the data of different clusters never merge, and grant the same lock to different clients.",
            new_dir.display()
        )
    })
}

fn data_dir(config: &RuntimeConfig) -> Option<&Path> {
    match &config.data_dir {
        DataDir::Persistent(dir) => Some(dir),
        DataDir::Temporary => None,
    }
}

fn systemctl(verb: &str) -> Result<(), String> {
    output_of("systemctl", &[verb, UNIT]).map(drop)
}

/// Runs a program, and returns its standard output. The error contains its standard error.
fn output_of(program: &str, arguments: &[&str]) -> Result<String, String> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .output();
    let output = output.map_err(failed_to("run", Path::new(program)))?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        return Ok(text(&output.stdout));
    }
    Err(format!(
        "`{program} {}` failed: {}",
        arguments.join(" "),
        text(&output.stderr)
    ))
}

/// Creates `replaced-1` in `parent`, or the next such directory that does not exist yet. Only its owner can read it.
fn create_replaced_dir(parent: &Path) -> Result<PathBuf, String> {
    let mut number = 1_u64;
    loop {
        let dir = parent.join(format!("{REPLACED_PREFIX}{number}"));
        match DirBuilder::new().mode(0o700).create(&dir) {
            Ok(()) => return Ok(dir),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => number += 1,
            Err(error) => return Err(failed_to("create", &dir)(error)),
        }
    }
}

/// Returns a function that describes an I/O error as `failed to VERB PATH: CAUSE`.
fn failed_to(verb: &str, path: &Path) -> impl Fn(io::Error) -> String + use<> {
    let operation = format!("failed to {verb} {}", path.display());
    move |error| format!("{operation}: {}", os_error(&error))
}
