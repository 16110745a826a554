//! The entry point of the container image. The binary itself applies the conventions of
//! Consul's image if it is invoked as `docker-entrypoint.sh`.

use std::env;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

/// The path and text of the file that `CONSUL_LOCAL_CONFIG` defines.
type LocalConfig = Option<(PathBuf, String)>;

pub(crate) fn is_entrypoint(program: &OsStr) -> bool {
    Path::new(program).ends_with("docker-entrypoint.sh")
}

/// Returns the command line to run instead of `arguments`, which start with the program name. Only the command line
/// of the entry point changes.
///
/// # Errors
///
/// Returns a one-line message if a variable names an interface that has no IPv4 address.
pub(crate) fn expand(mut arguments: Vec<OsString>) -> Result<(Vec<OsString>, LocalConfig), String> {
    if !arguments.first().is_some_and(|program| is_entrypoint(program)) {
        return Ok((arguments, None));
    }
    let config_dir = variable("CONSUL_CONFIG_DIR").unwrap_or_else(|| "/consul/config".to_owned());
    let local_config =
        variable("CONSUL_LOCAL_CONFIG").map(|text| (Path::new(&config_dir).join("local.json"), text));
    arguments[0] = "lictor".into();
    let first = arguments.get(1).map(Path::new).and_then(Path::file_name);
    match first.and_then(OsStr::to_str) {
        // A command that names the binary runs as it is, without default flags.
        Some("consul" | "lictor" | "raft-kv-demo") => drop(arguments.remove(0)),
        Some("agent") => {
            let mut flags = vec![format!("-config-dir={config_dir}")];
            // A development server would persist its data if it had a data directory, but Consul's does not.
            if !arguments.iter().any(|argument| is_dev_flag(argument)) {
                let data_dir = variable("CONSUL_DATA_DIR").unwrap_or_else(|| "/consul/data".to_owned());
                flags.push(format!("-data-dir={data_dir}"));
            }
            flags.extend(address_flags("CONSUL_BIND", "-bind")?);
            flags.extend(address_flags("CONSUL_CLIENT", "-client")?);
            // The container's own flags come last, so that they take precedence.
            arguments.splice(2..2, flags.into_iter().map(OsString::from));
        }
        _ => {}
    }
    Ok((arguments, local_config))
}

fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}

fn is_dev_flag(argument: &OsStr) -> bool {
    ["-dev", "--dev", "-dev=true", "--dev=true"]
        .iter()
        .any(|flag| argument == *flag)
}

/// Returns the flags in the variable `name`, or else `flag` with the address of the interface in `NAME_INTERFACE`.
fn address_flags(name: &str, flag: &str) -> Result<Vec<String>, String> {
    if let Some(flags) = variable(name) {
        return Ok(flags.split_whitespace().map(str::to_owned).collect());
    }
    let name = format!("{name}_INTERFACE");
    let Some(interface) = variable(&name) else {
        return Ok(Vec::new());
    };
    let addresses = nix::ifaddrs::getifaddrs();
    let address = addresses
        .map_err(|error| format!("{name}: failed to list the network interfaces: {error}"))?
        .filter(|entry| entry.interface_name == interface)
        .find_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip()))
        .ok_or_else(|| format!("{name}: interface {interface:?} does not exist or has no IPv4 address"))?;
    Ok(vec![format!("{flag}={address}")])
}
