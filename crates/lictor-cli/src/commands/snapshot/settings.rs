//! Resolves the settings of `snapshot agent` from flags, configuration files in Consul's format, and
//! environment variables.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::s3::{self, Bucket, Secret};
use lictor_client::os_error;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::storage::{SnapshotDestination, SnapshotStorage};
use super::{CommandError, S3_SCHEME};
use crate::args::connection::ClientArgs;
use crate::args::s3::{BucketArgs, StoreArgs};
use crate::args::snapshot::{ScheduleArgs, SnapshotAgentArgs};

/// Settings of Consul's snapshot agent that are accepted and ignored, because they do not affect the saved
/// data.
const IGNORED_KEYS: [&str; 4] = ["log", "license_path", "service", "deregister_after"];

/// The resolved settings of the snapshot agent.
pub(super) struct SnapshotAgentSettings {
    /// Time between snapshots. Zero means that the agent saves one snapshot and exits.
    pub(super) interval: Duration,
    /// Number of snapshots to retain. 0 retains all of them.
    pub(super) retain: usize,
    pub(super) lock_key: String,
    pub(super) max_failures: u32,
    /// Whether to write a backup log next to each snapshot (`-log`).
    pub(super) backup_log_enabled: bool,
    pub(super) target: SnapshotDestination,
    pub(super) client: ClientArgs,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigFile {
    snapshot_agent: Option<SnapshotAgentSection>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotAgentSection {
    http_addr: Option<String>,
    token: Option<String>,
    datacenter: Option<String>,
    ca_file: Option<PathBuf>,
    ca_path: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    tls_server_name: Option<String>,
    snapshot: SnapshotSection,
    local_storage: LocalStorage,
    aws_storage: AwsStorage,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SnapshotSection {
    stale: Option<bool>,
    #[serde(flatten)]
    plan: ScheduleArgs,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct LocalStorage {
    path: Option<PathBuf>,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AwsStorage {
    #[serde(flatten)]
    store: StoreArgs,
    #[serde(flatten)]
    bucket: BucketArgs,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

impl SnapshotAgentSettings {
    /// Resolves and validates the settings. Flags take precedence over configuration files.
    pub(super) fn new(
        args: SnapshotAgentArgs,
        env: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Self, CommandError> {
        let args = merge_config_files(args)?;
        let static_name = non_empty(args.bucket.static_name.clone());
        let interval = args.schedule.interval.unwrap_or(Duration::from_secs(3600));
        let backup_log_enabled = args.schedule.log == Some(true);
        if backup_log_enabled && (interval.is_zero() || static_name.is_some()) {
            let text = "-log requires a nonzero -interval and cannot be used with a static snapshot name";
            return Err(CommandError(text.to_owned()));
        }
        let storage = match non_empty(args.bucket.bucket.clone()) {
            Some(name) => s3_storage(name, args.bucket, args.store, env)?,
            None => SnapshotStorage::Directory(args.local_path.unwrap_or_else(|| ".".into())),
        };
        Ok(Self {
            interval,
            retain: args.schedule.retain.unwrap_or(30),
            lock_key: args
                .schedule
                .lock_key
                .unwrap_or_else(|| "lictor-snapshot/lock".to_owned()),
            max_failures: args.schedule.max_failures.unwrap_or(3),
            backup_log_enabled,
            target: SnapshotDestination {
                storage,
                static_name,
                scratch: args
                    .schedule
                    .local_scratch_path
                    .unwrap_or_else(std::env::temp_dir),
            },
            client: args.client,
        })
    }
}

fn s3_storage(
    name: String,
    args: BucketArgs,
    store: StoreArgs,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<SnapshotStorage, CommandError> {
    let has_key_flag = non_empty(store.access_key_id.clone()).is_some()
        || store
            .secret_access_key
            .as_ref()
            .is_some_and(|secret| !secret.0.is_empty());
    let mut settings = s3_settings(store, env);
    // Another source would silently act as another identity.
    if has_key_flag && settings.credentials.is_none() {
        let text = "Incomplete S3 credentials: set both -aws-access-key-id and -aws-secret-access-key, or their variables";
        return Err(CommandError(text.to_owned()));
    }
    settings.bucket = name;
    let header = |name, value: &str| (name, value.to_owned());
    if args.enable_kms == Some(true) {
        settings.encryption = vec![header("x-amz-server-side-encryption", "aws:kms")];
        let key = non_empty(args.kms_key);
        settings
            .encryption
            .extend(key.map(|key| ("x-amz-server-side-encryption-aws-kms-key-id", key)));
    } else if args.encryption == Some(true) {
        settings.encryption = vec![header("x-amz-server-side-encryption", "AES256")];
    }
    let prefix = args.key_prefix.unwrap_or_else(|| "lictor-snapshot".to_owned());
    if prefix.split('/').any(|segment| [".", ".."].contains(&segment)) {
        return Err(CommandError(format!(
            "Invalid S3 key prefix {prefix:?}: a URL cannot have . or .. as a segment"
        )));
    }
    Ok(SnapshotStorage::Bucket {
        bucket: Box::new(Bucket::new(settings)?),
        prefix: prefix.trim_matches('/').to_owned(),
    })
}

/// Parses a snapshot location: a local directory or `s3://BUCKET/PREFIX`.
pub(super) fn parse_location(
    name: &str,
    store: StoreArgs,
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<SnapshotStorage, CommandError> {
    let Some(location) = name.strip_prefix(S3_SCHEME) else {
        return Ok(SnapshotStorage::Directory(name.into()));
    };
    let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
    let args = BucketArgs {
        key_prefix: Some(prefix.to_owned()),
        ..BucketArgs::default()
    };
    s3_storage(name.to_owned(), args, store, env)
}

/// Resolves the S3 connection settings from flags and environment variables. The bucket name is left empty.
fn s3_settings(args: StoreArgs, env: &dyn Fn(&str) -> Option<OsString>) -> s3::S3Settings {
    let var = |names: &[&str]| {
        let mut values = names.iter().filter_map(|name| env(name)?.into_string().ok());
        values.find(|value| !value.trim().is_empty())
    };
    let aws = s3::AwsVariables::read(|name| var(&[name]));
    let secret = |flag: Option<Secret>, variable: Option<String>| {
        let flag = flag.filter(|secret| !secret.0.is_empty());
        flag.map(|secret| secret.0).or(variable)
    };
    let access_key_id = non_empty(args.access_key_id).or(aws.access_key_id);
    let secret_access_key = secret(args.secret_access_key, aws.secret_access_key);
    // A flag may supply a part of the credentials in the environment.
    let credentials = access_key_id
        .zip(secret_access_key)
        .map(|(access_key_id, secret_access_key)| s3::Credentials {
            access_key_id,
            secret_access_key,
            session_token: secret(args.session_token, aws.session_token),
        });
    s3::S3Settings {
        bucket: String::new(),
        region: non_empty(args.region).or(aws.region),
        endpoint: non_empty(args.endpoint)
            .or_else(|| var(&["AWS_S3_ENDPOINT", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"])),
        credentials,
        path_style: args.path_style == Some(true),
        encryption: Vec::new(),
    }
}

/// Treats an empty string as unset, as Consul's configuration files do.
fn non_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// Fills in the settings that no flag has set from the configuration files.
fn merge_config_files(mut args: SnapshotAgentArgs) -> Result<SnapshotAgentArgs, CommandError> {
    let mut files = std::mem::take(&mut args.config_file);
    for dir in std::mem::take(&mut args.config_dir) {
        let unreadable = |error| unreadable(&dir, &error);
        let mut found = Vec::new();
        for entry in fs::read_dir(&dir).map_err(unreadable)? {
            found.push(entry.map_err(unreadable)?.path());
        }
        found.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
        found.sort_unstable();
        files.extend(found);
    }
    let mut has_section = files.is_empty();
    // A value is never overwritten once set, so read the files in reverse to give later files precedence.
    for file in files.iter().rev() {
        let text = fs::read(file).map_err(|error| unreadable(file, &error))?;
        let invalid =
            |reason: &dyn std::fmt::Display| CommandError(format!("Error in {}: {reason}", file.display()));
        let config: ConfigFile = serde_json::from_slice(&text).map_err(|error| invalid(&error))?;
        if let Some(section) = config.snapshot_agent {
            has_section = true;
            section
                .reject_unsupported_keys()
                .map_err(|key| invalid(&format_args!("{key} is not supported by Lictor's snapshot agent")))?;
            args = section.merge_into(args);
        }
    }
    if has_section {
        return Ok(args);
    }
    Err(CommandError(
        "Error: no configuration file has a snapshot_agent section".to_owned(),
    ))
}

fn unreadable(path: &Path, error: &std::io::Error) -> CommandError {
    CommandError(format!("Error reading {}: {}", path.display(), os_error(error)))
}

impl SnapshotAgentSection {
    /// Fails with the full name of the first unsupported key that has a non-empty value.
    fn reject_unsupported_keys(&self) -> Result<(), String> {
        let sections = [
            ("", &self.rest),
            ("snapshot.", &self.snapshot.rest),
            ("local_storage.", &self.local_storage.rest),
            ("aws_storage.", &self.aws_storage.rest),
        ];
        for (section, rest) in sections {
            let mut keys = rest.iter();
            if let Some((key, _)) =
                keys.find(|(key, value)| !IGNORED_KEYS.contains(&key.as_str()) && !is_unset(value))
            {
                return Err(format!("snapshot_agent.{section}{key}"));
            }
        }
        Ok(())
    }

    fn merge_into(self, args: SnapshotAgentArgs) -> SnapshotAgentArgs {
        let client = args.client;
        SnapshotAgentArgs {
            schedule: args.schedule.or(self.snapshot.plan),
            local_path: args.local_path.or(self.local_storage.path),
            bucket: args.bucket.or(self.aws_storage.bucket),
            store: args.store.or(self.aws_storage.store),
            client: ClientArgs {
                http_addr: client.http_addr.or(non_empty(self.http_addr)),
                token: client.token.or(non_empty(self.token)),
                datacenter: client.datacenter.or(non_empty(self.datacenter)),
                ca_file: client.ca_file.or(non_empty_path(self.ca_file)),
                ca_path: client.ca_path.or(non_empty_path(self.ca_path)),
                client_cert: client.client_cert.or(non_empty_path(self.cert_file)),
                client_key: client.client_key.or(non_empty_path(self.key_file)),
                tls_server_name: client.tls_server_name.or(non_empty(self.tls_server_name)),
                stale: client.stale.or(self.snapshot.stale),
                ..client
            },
            ..args
        }
    }
}

fn non_empty_path(path: Option<PathBuf>) -> Option<PathBuf> {
    path.filter(|path| !path.as_os_str().is_empty())
}

/// Returns `true` if the value is equivalent to leaving the setting out.
fn is_unset(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::String(text) => text.is_empty(),
        Value::Array(values) => values.is_empty(),
        Value::Object(values) => values.values().all(is_unset),
        Value::Bool(true) | Value::Number(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Command;
    use crate::args::snapshot::SnapshotCommand;

    /// Resolves the settings for a command line, with the given configuration files and environment
    /// variables.
    fn settings(
        line: &str,
        files: &[(&str, &str)],
        env: &[(&str, &str)],
    ) -> Result<SnapshotAgentSettings, String> {
        let dir = tempfile::tempdir().expect("failed to create temporary directory");
        for (name, text) in files {
            fs::write(dir.path().join(name), text).expect("failed to write configuration file");
        }
        let line = line.replace("FOLDER", &dir.path().to_string_lossy());
        let argv = ["lictor", "snapshot", "agent"]
            .into_iter()
            .chain(line.split_whitespace());
        let parsed = crate::parse(argv.map(OsString::from)).expect("the command line should parse");
        let Command::Snapshot(SnapshotCommand::Agent(args)) = parsed.command else {
            panic!("expected the `snapshot agent` command");
        };
        let env = |name: &str| {
            Some(OsString::from(
                env.iter().find(|(variable, _)| *variable == name)?.1,
            ))
        };
        SnapshotAgentSettings::new(*args, &env).map_err(|failure| failure.0)
    }

    #[test]
    fn consul_config_files_are_merged_and_flags_take_precedence() {
        let file = r#"{"datacenter": "x", "snapshot_agent": {
            "http_addr": "10.0.0.1:8500", "license_path": "", "log": {"level": "INFO"},
            "snapshot": {"interval": "20m", "retain": 7, "service": "consul-snapshot", "max_failures": 5},
            "local_storage": {"path": "."},
            "aws_storage": {"access_key_id": "id", "secret_access_key": "s3cret", "s3_region": "eu-north-1",
                "s3_bucket": "b", "s3_key_prefix": "a/", "s3_force_path_style": true, "role_arn": ""},
            "azure_blob_storage": {"account_name": "", "account_key": "", "container_name": ""}}}"#;
        let files = [
            ("a.json", file),
            ("b.json", r#"{"snapshot_agent": {"snapshot": {"retain": 8}}}"#),
            ("c.txt", "{"),
        ];

        let found =
            settings("-config-dir=FOLDER -interval=5m", &files, &[]).expect("the settings should be valid");

        assert_eq!(
            (found.interval, found.retain, found.max_failures),
            (Duration::from_secs(300), 8, 5)
        );
        assert_eq!(found.client.http_addr.as_deref(), Some("10.0.0.1:8500"));
        assert!(
            matches!(&found.target.storage, SnapshotStorage::Bucket { bucket, prefix } if bucket.name() == "b" && prefix == "a")
        );
    }

    #[test]
    fn unsupported_setting_is_rejected_by_name() {
        let error_for = |file: &str| match settings("-config-file=FOLDER/a.json", &[("a.json", file)], &[]) {
            Ok(_) => panic!("expected this configuration to be rejected: {file}"),
            Err(text) => text,
        };

        let azure = error_for(r#"{"snapshot_agent": {"azure_blob_storage": {"account_name": "me"}}}"#);
        assert!(
            azure.contains("a.json: snapshot_agent.azure_blob_storage is not supported"),
            "{azure}"
        );
        let role = error_for(r#"{"snapshot_agent": {"aws_storage": {"role_arn": "arn"}}}"#);
        assert!(
            role.contains("snapshot_agent.aws_storage.role_arn is not supported"),
            "{role}"
        );
        assert!(
            error_for(r#"{"snapshot_agent": {"snapshot": {"interval": "often"}}}"#).contains("\"often\"")
        );
        assert!(error_for("{}").contains("snapshot_agent"));
    }

    #[test]
    fn s3_requires_a_region_or_endpoint_and_no_partial_credentials() {
        let keys = [("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "s3cret")];
        let error_for = |line, env: &[_]| settings(line, &[], env).err().unwrap_or_default();

        assert!(
            error_for("-aws-s3-bucket=b -aws-access-key-id=id", &[]).starts_with("Incomplete S3 credentials")
        );
        assert!(error_for("-aws-s3-bucket=b", &keys).contains("-aws-s3-region or AWS_REGION"));
        assert!(
            error_for("-aws-s3-bucket=b -log -interval=0", &keys)
                .contains("-log requires a nonzero -interval")
        );
        assert!(settings("-aws-s3-bucket=b -aws-s3-endpoint=127.0.0.1:1", &[], &keys).is_ok());
    }
}
