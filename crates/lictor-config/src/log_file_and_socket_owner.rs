//! Resolves the settings of files that the agent creates: the paths of the log and status files, and the ownership of Unix
//! sockets.

use crate::audit;
use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, invalid};
use crate::runtime_config::{LogFileSettings, StatusFiles};

pub(crate) fn status_files(merged: &MergedConfig, dev: bool) -> Result<StatusFiles> {
    let (pid, ports) = (merged.path("pid_file"), merged.path("ports_file"));
    if ports.is_some() && !dev {
        return invalid("ports_file: requires -dev, because other agents need ports that outlast a restart");
    }
    if ports.is_some() && merged.flag("server") == Some(false) {
        return invalid(
            "ports_file: requires a server, because a client agent cannot accept writes when it starts",
        );
    }
    Ok(StatusFiles { pid, ports })
}

/// Returns the log file settings, if `log_file` is set. If the path is a directory, the file is named
/// `consul.log`, which is the name that existing tooling expects.
pub(crate) fn log_file(merged: &MergedConfig) -> Result<Option<LogFileSettings>> {
    let Some(mut path) = merged.path("log_file") else {
        return Ok(None);
    };
    if path.is_dir() || merged.text("log_file").is_some_and(|text| text.ends_with('/')) {
        path.push("consul.log");
    }
    audit::log_file_settings(merged, "log_", path, 0o640).map(Some)
}

/// Returns the UID and GID that should own the agent's Unix sockets. `None` stands for the process's own UID
/// or GID.
pub(crate) fn socket_owner(merged: &MergedConfig) -> Result<[Option<u32>; 2]> {
    Ok([
        resolve_account_id(merged, "unix_sockets.user", "/etc/passwd")?,
        resolve_account_id(merged, "unix_sockets.group", "/etc/group")?,
    ])
}

/// Resolves the user or group in `key` to a numeric ID, if the key is set. `table` is a file in the format of
/// `/etc/passwd`.
fn resolve_account_id(merged: &MergedConfig, key: &str, table: &str) -> Result<Option<u32>> {
    let Some(name) = merged.text(key) else {
        return Ok(None);
    };
    let accounts = std::fs::read_to_string(table).unwrap_or_default();
    let number_of = |line: &str| {
        let mut fields = line.split(':');
        (fields.next() == Some(name)).then(|| fields.nth(1)?.parse().ok())?
    };
    match name.parse().ok().or_else(|| accounts.lines().find_map(number_of)) {
        Some(number) => Ok(Some(number)),
        None => invalid(format!(
            "{key}: {name:?} was not found in {table}; specify a numeric ID"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;

    fn merged(keys: Value) -> MergedConfig {
        match keys {
            Value::Object(keys) => MergedConfig::new(keys),
            other => panic!("expected a JSON object, got {other}"),
        }
    }

    #[test]
    fn log_file_path_matches_consul() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let dir_path = dir.path().display();
        std::fs::write(dir.path().join("old"), "").expect("failed to write a test file");
        for (file, expected) in [
            (format!("{dir_path}"), "consul.log"),
            (format!("{dir_path}/new/"), "new/consul.log"),
            (format!("{dir_path}/a"), "a"),
            (format!("{dir_path}/a.txt"), "a.txt"),
            (format!("{dir_path}/old"), "old"),
        ] {
            let settings = log_file(&merged(
                json!({"log_file": file, "log_rotate_bytes": 9, "log_rotate_max_files": -1}),
            ));

            let settings = settings
                .expect("configuration should be valid")
                .expect("log file should be configured");
            assert_eq!(settings.path, dir.path().join(expected));
            assert_eq!((settings.rotate_bytes, settings.files_max), (Some(9), Some(0)));
            assert_eq!(settings.rotate_after, Some(Duration::from_secs(24 * 3600)));
        }
    }

    #[test]
    fn socket_owner_is_resolved_by_name_or_id() {
        let owner = socket_owner(&merged(json!({"unix_sockets": {"user": "root", "group": "12"}})));

        assert_eq!(owner.expect("configuration should be valid"), [Some(0), Some(12)]);
    }
}
