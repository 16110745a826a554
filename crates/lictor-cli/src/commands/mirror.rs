//! Implements `mirror`: checks the flags, creates the two clients and runs [`lictor_mirror`].

use std::ffi::OsString;
use std::io;

use lictor_client::{Client, Endpoint};
use lictor_mirror::{Console, MirrorOptions, Mode, Outcome, Shutdown};

use super::kv::progress_bar;
use super::signals::ShutdownSignals;
use super::{CommandError, ExitCodeResult, Ui};
use crate::args::connection::ClientArgs;
use crate::args::mirror::MirrorArgs;

pub(crate) async fn run(args: MirrorArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let mode = mode(&args)?;
    if args.from.is_empty() {
        return Err(CommandError::error(
            "Missing -from, the address of the source Consul cluster",
        ));
    }
    let source = Client::new(source_endpoint(&args, ui)?).map_err(CommandError::error)?;
    if source.has_several_addresses() {
        return Err(CommandError::error("-from takes one address, not a list"));
    }
    let target = ui
        .single_client(&ClientArgs {
            stale: None,
            ..args.client
        })
        .await?;
    let options = MirrorOptions {
        mode,
        from_prefix: args.from_prefix,
        to_prefix: args.to_prefix,
        exclude: args.exclude,
        include: args.include,
        metrics_addr: args.metrics_addr,
        force: args.force == Some(true),
        allow_weaker_acls: args.allow_weaker_acls == Some(true),
    };
    let bar = progress_bar(ui, None, "comparing");
    match lictor_mirror::run(options, &source, &target, &bar, ui).await {
        Ok(Outcome::Success) => Ok(0),
        Ok(Outcome::Failure) => Ok(1),
        Err(error) => Err(CommandError(error.to_string())),
    }
}

/// Returns the mode that the flags select.
fn mode(args: &MirrorArgs) -> Result<Mode, CommandError> {
    let flags = [
        (args.dry_run, Mode::DryRun),
        (args.verify, Mode::Verify),
        (args.switch, Mode::Cutover),
    ];
    let mut selected = flags
        .into_iter()
        .filter(|(flag, _)| *flag == Some(true))
        .map(|(_, mode)| mode);
    match (selected.next(), selected.next(), &args.listen) {
        (_, Some(_), _) => Err(CommandError::error(
            "-dry-run, -verify and -switch are mutually exclusive",
        )),
        (Some(_), None, Some(_)) => Err(CommandError::error(
            "-listen cannot be combined with -dry-run, -verify or -switch; to cut over, keep `lictor \
             mirror -listen` running and run `lictor mirror -switch` as a second process with the \
             same target cluster",
        )),
        (Some(mode), None, None) => Ok(mode),
        (None, None, Some(address)) => Ok(Mode::Proxy(address.clone())),
        (None, None, None) => Ok(Mode::Replicate),
    }
}

/// Resolves the connection settings for the cluster to copy from. The token, basic auth and TLS server name
/// in the environment belong to the target cluster and are not used.
fn source_endpoint(args: &MirrorArgs, ui: &Ui<'_>) -> Result<Endpoint, CommandError> {
    let target_only_suffixes = ["_TOKEN", "_TOKEN_FILE", "_AUTH", "_TLS_SERVER_NAME"];
    let env = |name: &str| -> Option<OsString> {
        let is_shared = !target_only_suffixes.iter().any(|suffix| name.ends_with(suffix));
        is_shared.then(|| (ui.env)(name)).flatten()
    };
    let client = ClientArgs {
        http_addr: Some(args.from.clone()),
        token: args.from_token.clone(),
        token_file: args.from_token_file.clone(),
        ca_file: args.from_ca_file.clone().or_else(|| args.client.ca_file.clone()),
        ca_path: args.client.ca_path.clone(),
        client_cert: args.client.client_cert.clone(),
        client_key: args.client.client_key.clone(),
        ..ClientArgs::default()
    };
    Endpoint::resolve(&client.to_options(), &env).map_err(CommandError::error)
}

impl Console for Ui<'_> {
    fn line(&mut self, text: &str) -> io::Result<()> {
        Ui::line(self, text)
    }

    fn flush_line(&mut self, text: &str) -> io::Result<()> {
        Ui::flush_line(self, text)
    }

    fn warn(&mut self, text: &str) -> io::Result<()> {
        Ui::warn(self, text)
    }

    fn listen_for_shutdown(&mut self) -> io::Result<Shutdown> {
        let mut signals = ShutdownSignals::new()?;
        Ok(Box::pin(async move {
            signals.next().await;
        }))
    }
}
