//! Resolves the settings of files that the agent creates: the log file's path and the ownership of Unix
//! sockets.

use super::audit;
use super::given::Given;
use super::resolve::{Result, invalid};
use super::runtime::FileSettings;

/// Returns the log file settings, if `log_file` is set. If the path is a directory, the file is named
/// `consul.log`, which is the name that existing tooling expects.
pub(super) fn log(given: &Given) -> Result<Option<FileSettings>> {
    let Some(mut path) = given.path("log_file") else {
        return Ok(None);
    };
    if path.is_dir() || given.text("log_file").is_some_and(|text| text.ends_with('/')) {
        path.push("consul.log");
    }
    audit::file(given, "log_", path, 0o640).map(Some)
}

/// Returns the UID and GID for Unix sockets. `None` keeps the process's own.
pub(super) fn socket_owner(given: &Given) -> Result<[Option<u32>; 2]> {
    Ok([
        account(given, "unix_sockets.user", "/etc/passwd")?,
        account(given, "unix_sockets.group", "/etc/group")?,
    ])
}

/// Resolves the user or group in `key` to a numeric ID, if the key is set. `table` is a file in the format of
/// `/etc/passwd`.
fn account(given: &Given, key: &str, table: &str) -> Result<Option<u32>> {
    let Some(wanted) = given.text(key) else {
        return Ok(None);
    };
    let accounts = std::fs::read_to_string(table).unwrap_or_default();
    let number_of = |line: &str| {
        let mut fields = line.split(':');
        (fields.next() == Some(wanted)).then(|| fields.nth(1)?.parse().ok())?
    };
    match wanted
        .parse()
        .ok()
        .or_else(|| accounts.lines().find_map(number_of))
    {
        Some(number) => Ok(Some(number)),
        None => invalid(format!(
            "{key}: {wanted:?} was not found in {table}; specify a numeric ID"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::*;

    fn given(keys: Value) -> Given {
        match keys {
            Value::Object(keys) => Given::new(keys),
            other => panic!("expected a JSON object, got {other}"),
        }
    }

    #[test]
    fn the_log_goes_where_consuls_would() {
        let folder = tempfile::tempdir().expect("failed to create a temporary directory");
        let there = folder.path().display();
        std::fs::write(folder.path().join("old"), "").expect("failed to write a test file");
        for (file, wanted) in [
            (format!("{there}"), "consul.log"),
            (format!("{there}/new/"), "new/consul.log"),
            (format!("{there}/a"), "a"),
            (format!("{there}/a.txt"), "a.txt"),
            (format!("{there}/old"), "old"),
        ] {
            let found = log(&given(
                json!({"log_file": file, "log_rotate_bytes": 9, "log_rotate_max_files": -1}),
            ));

            let found = found
                .expect("configuration should be valid")
                .expect("log file should be configured");
            assert_eq!(found.path, folder.path().join(wanted));
            assert_eq!((found.rotate_bytes, found.files_max), (Some(9), Some(0)));
            assert_eq!(found.rotate_after, Some(Duration::from_secs(24 * 3600)));
        }
    }

    #[test]
    fn sockets_may_belong_to_others() {
        let owner = socket_owner(&given(json!({"unix_sockets": {"user": "root", "group": "12"}})));

        assert_eq!(owner.expect("configuration should be valid"), [Some(0), Some(12)]);
    }
}
