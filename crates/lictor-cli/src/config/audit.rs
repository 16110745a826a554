//! Resolves the `audit` block.

use std::path::PathBuf;

use super::given::Given;
use super::resolve::{Result, invalid, mode};
use super::runtime::{Audit, FileSettings};

/// Returns the audit log settings, or `None` if audit logging is disabled.
pub(super) fn log(given: &Given) -> Result<Option<Audit>> {
    if !given.is_on("audit.enabled") {
        return Ok(None);
    }
    let chosen = |key: &str, choices: [&str; 2]| match given.text(key) {
        Some(text) if text == choices[0] => Ok(false),
        Some(text) if text == choices[1] => Ok(true),
        other => {
            let ([one, another], other) = (choices, other.unwrap_or_default());
            invalid(format!(
                "{key}: invalid value {other:?}; expected {one:?} or {another:?}"
            ))
        }
    };
    if let Some(other) = given.text("audit.sink.format").filter(|format| *format != "json") {
        return invalid(format!(
            "audit.sink.format: invalid value {other:?}; only \"json\" is supported"
        ));
    }
    let is_enforced = chosen("audit.sink.delivery_guarantee", ["best-effort", "enforced"])?;
    let path = given.path("audit.sink.path");
    let path = match (chosen("audit.sink.type", ["file", "stdout"])?, path) {
        (true, None) => None,
        (false, Some(path)) => Some(path),
        (true, Some(_)) => return invalid("audit.sink.path: must not be set for a sink of type \"stdout\""),
        (false, None) => {
            return invalid(
                "audit.sink.path: required for a file sink, as in sink \"NAME\" { path = \
                 \"/var/log/lictor/audit.json\" }",
            );
        }
    };
    let mode = mode(given, "audit.sink.mode")?.unwrap_or(0o600);
    let file = path
        .map(|path| file(given, "audit.sink.", path, mode))
        .transpose()?;
    Ok(Some(Audit {
        file,
        is_enforced,
        has_reads: given.is_on("audit.reads"),
    }))
}

/// Returns the settings of a log file, with rotation configured by the `rotate_*` keys under `prefix`.
pub(super) fn file(given: &Given, prefix: &str, path: PathBuf, mode: u32) -> Result<FileSettings> {
    let key = |name: &str| format!("{prefix}rotate_{name}");
    let bytes: u64 = given.number(&key("bytes"), (0, u64::MAX))?;
    let age = given.duration(&key("duration"))?;
    let files_max: i64 = given.number(&key("max_files"), (-1, 1_000_000))?;
    Ok(FileSettings {
        path,
        mode,
        rotate_bytes: Some(bytes).filter(|max| *max > 0),
        rotate_after: Some(age).filter(|age| !age.is_zero()),
        files_max: match files_max {
            0 => None,
            max => Some(usize::try_from(max).unwrap_or(0)),
        },
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::{Value, json};

    use super::super::check::{Notes, check};
    use super::super::hcl::placeless;
    use super::*;

    fn read(audit: &Value) -> std::result::Result<Option<Audit>, String> {
        let checked = check(
            "a.hcl",
            placeless(json!({"audit": audit})),
            None,
            &mut Notes::default(),
        );
        let given = Given::new(checked.map_err(|error| error.to_string())?);
        log(&given).map_err(|error| error.to_string())
    }

    #[test]
    fn a_block_of_consuls_is_read() {
        let sink = json!({"type": "file", "format": "json", "path": "a.json", "delivery_guarantee": "best-effort",
            "mode": "0640", "rotate_bytes": 25_165_824, "rotate_duration": "12h", "rotate_max_files": 15});
        let wanted = Audit {
            file: Some(FileSettings {
                path: PathBuf::from("a.json"),
                mode: 0o640,
                rotate_bytes: Some(25_165_824),
                rotate_after: Some(Duration::from_secs(12 * 3600)),
                files_max: Some(15),
            }),
            is_enforced: false,
            has_reads: false,
        };

        // The same block as parsed from JSON and from HCL.
        for audit in [
            json!({"enabled": true, "sink": {"My sink": sink}}),
            json!([{"enabled": true, "sink": [{"My sink": [sink]}]}]),
        ] {
            assert_eq!(read(&audit), Ok(Some(wanted.clone())));
        }
        assert_eq!(read(&json!({"sink": {"a": sink}})), Ok(None));
    }

    #[test]
    fn every_mistake_is_one_line_that_names_the_key() {
        let with = |sink: Value| json!({"enabled": true, "sink": {"a": sink}});
        for (audit, wanted) in [
            (
                json!({"enabled": true}),
                "audit.sink.path: required for a file sink",
            ),
            (json!({"sink": {"path": "a.json"}}), "audit.sink"),
            (json!({"sink": {"a": {}, "b": {}}}), "audit.sink"),
            (with(json!({"pth": "a"})), "audit.sink.pth"),
            (
                with(json!({"path": "a", "type": "syslog"})),
                "audit.sink.type: invalid value \"syslog\"",
            ),
            (
                with(json!({"path": "a", "type": "stdout"})),
                "audit.sink.path: must not be set",
            ),
            (
                with(json!({"path": "a", "format": "text"})),
                "audit.sink.format: invalid value \"text\"",
            ),
            (
                with(json!({"path": "a", "delivery_guarantee": "all"})),
                "audit.sink.delivery_guarantee: invalid value \"all\"",
            ),
            (
                with(json!({"path": "a", "mode": "rw"})),
                "audit.sink.mode: \"rw\"",
            ),
            (
                with(json!({"path": "a", "rotate_bytes": -1})),
                "audit.sink.rotate_bytes: -1",
            ),
        ] {
            let error = read(&audit).expect_err(wanted);
            assert!(error.contains(wanted) && !error.contains('\n'), "{error}");
        }
    }
}
