//! The agent's state files: API registrations and the last status of each check.
//!
//! ```text
//! <data-dir>/agent/services/<sha256 of the ID>.json   a service without its checks
//! <data-dir>/agent/checks/<sha256 of the ID>.json     a check and its status
//! <data-dir>/agent/alive                              Unix time in milliseconds of the last observed TTL updates
//! ```
//!
//! Service and check files are written to a temporary file, fsynced and renamed, so a crash leaves either the
//! old or the new content. A TTL check's file is not rewritten on every update. A check stored as passing was
//! within its TTL both when its file was written and when `alive` was written, so its TTL resumes from the
//! later of the two.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use lictor_fs::{sync_parent, write_atomic};
use lictor_proto::Sha256;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::local_state::{LocalCheck, RestoredStatus, Source};
use crate::service_definition::{CheckDefinition, Health, ServiceDefinition};

/// Access to the agent's state files. Without a data directory, every operation is a no-op.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    dir: Option<PathBuf>,
}

/// The services and checks loaded from disk at startup.
#[derive(Debug, Default)]
pub(crate) struct StoredState {
    pub(crate) services: Vec<ServiceDefinition>,
    pub(crate) checks: Vec<(StoredCheck, RestoredStatus)>,
}

/// A persisted check. For a check from a configuration file, only the status and output are restored.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredCheck {
    pub(crate) source: Source,
    pub(crate) definition: CheckDefinition,
    pub(crate) health: Health,
    pub(crate) output: String,
}

impl From<&LocalCheck> for StoredCheck {
    fn from(check: &LocalCheck) -> Self {
        Self {
            source: check.source,
            definition: (*check.definition).clone(),
            health: check.health(),
            output: check.row.output.clone(),
        }
    }
}

impl Store {
    /// Opens the store under `data_dir`, creating its directories if necessary.
    pub(crate) fn open(data_dir: Option<&Path>) -> io::Result<Self> {
        Self::open_at(data_dir.map(|data_dir| data_dir.join("agent")))
    }

    /// Like [`Self::open`], with the path of the store's own directory.
    pub(crate) fn open_at(dir: Option<PathBuf>) -> io::Result<Self> {
        if let Some(dir) = &dir {
            fs::create_dir_all(dir.join("services"))?;
            fs::create_dir_all(dir.join("checks"))?;
        }
        Ok(Self { dir })
    }

    /// Loads all state files. An unreadable file is logged, skipped and left on disk.
    pub(crate) fn load(&self) -> StoredState {
        let Some(dir) = &self.dir else {
            return StoredState::default();
        };
        let alive = fs::read_to_string(dir.join("alive"))
            .ok()
            .and_then(|text| text.trim().parse().ok());
        let alive = alive.map(|millis| SystemTime::UNIX_EPOCH + Duration::from_millis(millis));
        let restored = |(check, written): (StoredCheck, SystemTime)| {
            let seen = alive.map_or(written, |alive| alive.max(written));
            let age = seen.elapsed().unwrap_or_default();
            let restored = RestoredStatus {
                health: check.health,
                output: check.output.clone(),
                age,
            };
            (check, restored)
        };
        StoredState {
            services: read_all(&dir.join("services"))
                .into_iter()
                .map(|(service, _)| service)
                .collect(),
            checks: read_all(&dir.join("checks")).into_iter().map(restored).collect(),
        }
    }

    /// Persists a service. Its checks are persisted separately.
    pub(crate) fn save_service(&self, service: &ServiceDefinition) -> io::Result<()> {
        self.save("services", &service.id, service)
    }

    /// Persists a check and its status.
    pub(crate) fn save_check(&self, check: &StoredCheck) -> io::Result<()> {
        self.save("checks", &check.definition.id, check)
    }

    /// Sets the time from which the TTL of a persisted check counts.
    pub(crate) fn backdate_check(&self, id: &str, updated: SystemTime) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        fs::File::open(dir.join("checks").join(file_name(id)))?.set_modified(updated)
    }

    /// Deletes a service's file.
    pub(crate) fn remove_service(&self, id: &str) -> io::Result<()> {
        self.remove("services", id)
    }

    /// Deletes a check's file.
    pub(crate) fn remove_check(&self, id: &str) -> io::Result<()> {
        self.remove("checks", id)
    }

    /// Writes the current time to the `alive` file. After a restart, TTL checks count their TTL from this
    /// time.
    pub(crate) fn save_ttl_timestamp(&self) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        // No fsync: if this write is lost, TTL checks only expire slightly early.
        let temp_path = dir.join("alive.tmp");
        fs::write(&temp_path, now.as_millis().to_string())?;
        fs::rename(temp_path, dir.join("alive"))
    }

    fn save(&self, kind: &str, id: &str, content: &impl Serialize) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        write_atomic(
            &dir.join(kind).join(file_name(id)),
            &serde_json::to_vec_pretty(content)?,
        )
    }

    fn remove(&self, kind: &str, id: &str) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let path = dir.join(kind).join(file_name(id));
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => sync_parent(&path),
        }
    }
}

/// Derives a file name by hashing, because IDs can have any length and contain any character.
fn file_name(id: &str) -> String {
    use std::fmt::Write as _;

    let mut name = String::with_capacity(69);
    for byte in Sha256::digest(id.as_bytes()) {
        // Writing to a `String` cannot fail.
        let _ = write!(name, "{byte:02x}");
    }
    name.push_str(".json");
    name
}

/// Reads all JSON files in a directory and returns each value with its file's modification time.
fn read_all<T: DeserializeOwned>(dir: &Path) -> Vec<(T, SystemTime)> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => {
            tracing::error!(dir = %dir.display(), %error, "failed to read agent state directory");
            return Vec::new();
        }
    };
    let mut paths: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.sort();
    let read = |path: &PathBuf| {
        let content = serde_json::from_slice(&fs::read(path)?)?;
        io::Result::Ok((content, fs::metadata(path)?.modified()?))
    };
    let logged = |path: &PathBuf| {
        let result = read(path);
        result.inspect_err(|error| {
            tracing::error!(path = %path.display(), %error, "skipping corrupt or unreadable agent state file");
        })
    };
    paths.iter().filter_map(|path| logged(path).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(id: &str) -> ServiceDefinition {
        ServiceDefinition {
            id: id.into(),
            name: "web".into(),
            ..ServiceDefinition::default()
        }
    }

    fn check(id: &str) -> StoredCheck {
        let definition = CheckDefinition {
            id: id.into(),
            ..CheckDefinition::default()
        };
        StoredCheck {
            source: Source::Api,
            definition,
            health: Health::Passing,
            output: "ok".into(),
        }
    }

    #[test]
    fn saved_entries_are_loaded_until_removed() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(Some(dir.path())).unwrap();
        let long = "../\0/".repeat(100);

        for id in ["a", &long] {
            store.save_service(&service(id)).unwrap();
            store.save_check(&check(id)).unwrap();
        }
        store.remove_service("a").unwrap();
        store.remove_service("none").unwrap();
        let stored = Store::open(Some(dir.path())).unwrap().load();

        assert_eq!(stored.services, [service(&long)]);
        let mut ids: Vec<_> = stored
            .checks
            .iter()
            .map(|(check, _)| check.definition.id.as_str())
            .collect();
        ids.sort_unstable();
        assert_eq!(ids, [long.as_str(), "a"]);
    }

    #[test]
    fn corrupt_file_does_not_prevent_loading_others() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(Some(dir.path())).unwrap();
        store.save_service(&service("a")).unwrap();
        fs::write(dir.path().join("agent/services/0.json"), b"{").unwrap();
        fs::write(dir.path().join("agent/services/left.json.new"), b"{}").unwrap();

        assert_eq!(store.load().services, [service("a")]);
    }

    #[test]
    fn check_age_counts_from_ttl_timestamp() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(Some(dir.path())).unwrap();
        store.save_check(&check("a")).unwrap();
        let age = || store.load().checks[0].1.age;
        let old = SystemTime::now() - Duration::from_secs(1000);
        let file = dir.path().join("agent/checks").join(file_name("a"));

        fs::File::options()
            .write(true)
            .open(file)
            .unwrap()
            .set_modified(old)
            .unwrap();
        assert!(age() >= Duration::from_secs(1000));
        store.save_ttl_timestamp().unwrap();
        assert!(age() < Duration::from_secs(500));
    }

    #[test]
    fn nothing_is_persisted_without_data_dir() {
        let store = Store::open(None).unwrap();

        store.save_service(&service("a")).unwrap();

        assert!(store.load().services.is_empty());
    }
}
