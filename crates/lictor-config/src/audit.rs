//! Resolves the `audit` block.

use std::path::PathBuf;

use crate::merged_config::MergedConfig;
use crate::resolve_settings::{Result, invalid, mode};
use crate::runtime_config::{AuditConfig, LogFileSettings};

/// Returns the audit log settings, or `None` if audit logging is disabled.
pub(crate) fn resolve_audit(merged: &MergedConfig) -> Result<Option<AuditConfig>> {
    if !merged.is_enabled("audit.enabled") {
        return Ok(None);
    }
    let is_second_choice = |key: &str, choices: [&str; 2]| match merged.text(key) {
        Some(text) if text == choices[0] => Ok(false),
        Some(text) if text == choices[1] => Ok(true),
        other => {
            let ([one, another], other) = (choices, other.unwrap_or_default());
            invalid(format!(
                "{key}: invalid value {other:?}; expected {one:?} or {another:?}"
            ))
        }
    };
    if let Some(other) = merged
        .text("audit.sink.format")
        .filter(|format| *format != "json")
    {
        return invalid(format!(
            "audit.sink.format: invalid value {other:?}; only \"json\" is supported"
        ));
    }
    let is_enforced = is_second_choice("audit.sink.delivery_guarantee", ["best-effort", "enforced"])?;
    let path = merged.path("audit.sink.path");
    let path = match (is_second_choice("audit.sink.type", ["file", "stdout"])?, path) {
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
    let mode = mode(merged, "audit.sink.mode")?.unwrap_or(0o600);
    let file = path
        .map(|path| log_file_settings(merged, "audit.sink.", path, mode))
        .transpose()?;
    Ok(Some(AuditConfig {
        file,
        is_enforced,
        include_reads: merged.is_enabled("audit.reads"),
    }))
}

/// Returns the settings of a log file, with rotation configured by the `rotate_*` keys under `prefix`.
pub(crate) fn log_file_settings(
    merged: &MergedConfig,
    prefix: &str,
    path: PathBuf,
    mode: u32,
) -> Result<LogFileSettings> {
    let key = |name: &str| format!("{prefix}rotate_{name}");
    let bytes: u64 = merged.number(&key("bytes"), (0, u64::MAX))?;
    let age = merged.duration(&key("duration"))?;
    let files_max: i64 = merged.number(&key("max_files"), (-1, 1_000_000))?;
    Ok(LogFileSettings {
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

    use super::*;
    use crate::hcl::from_json;
    use crate::schema_validation::{Diagnostics, check};

    fn read(audit: &Value) -> std::result::Result<Option<AuditConfig>, String> {
        let checked = check(
            "a.hcl",
            from_json(json!({"audit": audit})),
            None,
            &mut Diagnostics::default(),
        );
        let merged = MergedConfig::new(checked.map_err(|error| error.to_string())?);
        resolve_audit(&merged).map_err(|error| error.to_string())
    }

    #[test]
    fn consul_audit_block_is_parsed() {
        let sink = json!({"type": "file", "format": "json", "path": "a.json", "delivery_guarantee": "best-effort",
            "mode": "0640", "rotate_bytes": 25_165_824, "rotate_duration": "12h", "rotate_max_files": 15});
        let expected = AuditConfig {
            file: Some(LogFileSettings {
                path: PathBuf::from("a.json"),
                mode: 0o640,
                rotate_bytes: Some(25_165_824),
                rotate_after: Some(Duration::from_secs(12 * 3600)),
                files_max: Some(15),
            }),
            is_enforced: false,
            include_reads: false,
        };

        // The same `audit` block in two shapes: as the JSON parser produces it, and as the HCL parser does,
        // with each block in a list.
        for audit in [
            json!({"enabled": true, "sink": {"My sink": sink}}),
            json!([{"enabled": true, "sink": [{"My sink": [sink]}]}]),
        ] {
            assert_eq!(read(&audit), Ok(Some(expected.clone())));
        }
        assert_eq!(read(&json!({"sink": {"a": sink}})), Ok(None));
    }

    #[test]
    fn errors_are_one_line_and_name_the_key() {
        let with = |sink: Value| json!({"enabled": true, "sink": {"a": sink}});
        for (audit, expected) in [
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
            let error = read(&audit).expect_err(expected);
            assert!(error.contains(expected) && !error.contains('\n'), "{error}");
        }
    }
}
