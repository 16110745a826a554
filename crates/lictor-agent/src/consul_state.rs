//! Reads the files that a Consul agent left in the data directory, so that Lictor continues as the same node
//! with the same registrations. Consul's files are never modified.
//!
//! ```text
//! node-id               the node ID
//! serf/local.keyring    the encryption keys
//! services/HASH         a service that was registered through the API
//! checks/HASH           a check that was registered through the API, or a maintenance mode
//! checks/state/HASH     the last update of a TTL check
//! ```
//!
//! `acl-tokens.json` needs no import, because Lictor uses the same file.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::local_state::Source;
use crate::service_definition::{
    CheckDefinition, CheckKind, DefinitionError, Health, ServiceDefinition, nanos,
};
use crate::state_files::{Store, StoredCheck};
use crate::tokens::Secret;

/// The fields that Consul's stored services share with a service registration.
const SERVICE_FIELDS: [&str; 10] = [
    "ID",
    "Kind",
    "Tags",
    "Address",
    "Port",
    "SocketPath",
    "TaggedAddresses",
    "Meta",
    "Weights",
    "EnableTagOverride",
];

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ServiceFile {
    service: Map<String, Value>,
    #[serde(default)]
    token: Secret,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CheckFile {
    check: CheckSummary,
    /// The check's type and settings. A maintenance check has none.
    chk_type: Option<Map<String, Value>>,
    #[serde(default)]
    token: Secret,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct CheckSummary {
    #[serde(rename = "CheckID")]
    id: String,
    #[serde(rename = "ServiceID")]
    service_id: String,
    name: String,
    notes: String,
    status: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TtlFile {
    #[serde(rename = "CheckID")]
    id: String,
    status: Health,
    output: String,
    /// Unix time in seconds at which the TTL expires.
    expires: u32,
}

/// Returns Consul's node ID in lower case, if `data_dir` has a valid one.
pub fn node_id(data_dir: &Path) -> Option<String> {
    let text = fs::read_to_string(data_dir.join("node-id")).ok()?;
    let id = uuid::Uuid::try_parse(text.trim()).ok()?;
    Some(id.hyphenated().to_string())
}

/// Returns Consul's LAN encryption keys in base64, primary key first. The list is empty if Consul had no keyring.
pub fn keyring(data_dir: &Path) -> io::Result<Vec<String>> {
    match read_json(&data_dir.join("serf/local.keyring")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        keys => keys,
    }
}

/// Returns whether no Lictor agent has started in `data_dir` yet. Consul's files are read only in that case.
pub fn is_first_start(data_dir: &Path) -> bool {
    !data_dir.join("agent").exists()
}

/// Converts Consul's services and checks into the agent's state files. Call it only if [`is_first_start`]. A
/// registration that cannot be converted is logged and skipped.
///
/// # Errors
///
/// Returns an error if the state files cannot be written. The next start then repeats the import.
pub fn import_registrations(data_dir: &Path) -> io::Result<()> {
    let services: Vec<ServiceFile> = read_all(&data_dir.join("services"));
    let checks: Vec<CheckFile> = read_all(&data_dir.join("checks"));
    if services.is_empty() && checks.is_empty() {
        return Ok(());
    }
    let updates = read_all::<TtlFile>(&data_dir.join("checks/state")).into_iter();
    let updates: BTreeMap<_, _> = updates.map(|update| (update.id.clone(), update)).collect();
    let (staging, target) = (data_dir.join("agent.new"), data_dir.join("agent"));
    let store = Store::open_at(Some(staging.clone()))?;
    for file in services {
        let id = file.service.get("ID").cloned().unwrap_or_default();
        match convert_service(file) {
            Ok(service) => store.save_service(&service)?,
            Err(error) => {
                tracing::warn!(service = %id, %error, "failed to import Consul's service; register it again");
            }
        }
    }
    for file in checks {
        let id = file.check.id.clone();
        match convert_check(file) {
            Ok(check) => save_check(&store, check, updates.get(&id))?,
            Err(error) => {
                tracing::warn!(check = id, %error, "failed to import Consul's check; register it again");
            }
        }
    }
    fs::rename(staging, &target)?;
    tracing::info!("imported the services and checks of the Consul agent that used this data directory");
    lictor_fs::sync_parent(&target)
}

fn convert_service(mut file: ServiceFile) -> Result<ServiceDefinition, DefinitionError> {
    let name = file.service.remove("Service").unwrap_or_default();
    // Consul stores empty service mesh settings for every service.
    let is_mesh = file.service.contains_key("Kind");
    (file.service).retain(|name, _| SERVICE_FIELDS.contains(&name.as_str()) || (is_mesh && name == "Proxy"));
    file.service.insert("Name".to_owned(), name);
    Ok(ServiceDefinition {
        token: file.token,
        ..ServiceDefinition::from_file(file.service.into())?
    })
}

fn convert_check(file: CheckFile) -> Result<StoredCheck, DefinitionError> {
    let CheckFile {
        check,
        chk_type,
        token,
    } = file;
    let mut definition = match chk_type {
        Some(mut settings) => {
            settings.insert("CheckID".to_owned(), check.id.clone().into());
            CheckDefinition::from_file(settings.into())?
        }
        None => CheckDefinition {
            status: Some(Health::Critical),
            ..CheckDefinition::default()
        },
    };
    definition.set_alias_reader(&token.0);
    Ok(StoredCheck {
        source: Source::Api,
        health: Health::parse(&check.status).unwrap_or(Health::Critical),
        output: String::new(),
        definition: CheckDefinition {
            is_alone: !check.id.starts_with("service:"),
            id: check.id,
            name: check.name,
            notes: check.notes,
            service_id: check.service_id,
            token,
            ..definition
        },
    })
}

/// Persists a check. A TTL check keeps its last status for the rest of its TTL.
fn save_check(store: &Store, mut check: StoredCheck, update: Option<&TtlFile>) -> io::Result<()> {
    let (&CheckKind::Ttl(ttl), Some(update)) = (&check.definition.kind, update) else {
        return store.save_check(&check);
    };
    check.health = update.status;
    check.output.clone_from(&update.output);
    store.save_check(&check)?;
    let updated = Duration::from_secs(update.expires.into()).saturating_sub(nanos(ttl));
    store.backdate_check(&check.definition.id, SystemTime::UNIX_EPOCH + updated)
}

/// Reads the files in `dir` that are named by a hash, as Consul's are. An invalid file is logged and skipped.
fn read_all<T: DeserializeOwned>(dir: &Path) -> Vec<T> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.filter(|entry| {
        let name = entry.file_name();
        name.len() >= 32 && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit)
    });
    let read = |entry: fs::DirEntry| {
        let path = entry.path();
        let log = |error: &io::Error| tracing::warn!(path = %path.display(), %error, "failed to import Consul's state file");
        read_json(&path).inspect_err(log).ok()
    };
    files.filter_map(read).collect()
}

fn read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(path)?)?)
}
