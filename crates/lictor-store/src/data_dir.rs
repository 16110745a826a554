//! The data directory: its layout, lock, identity and format version.
//!
//! | name | contents |
//! |---|---|
//! | `LOCK` | locked while a process uses the directory |
//! | `FORMAT` | `name=value` lines for `format`, `node_id`, `raft_id` and `cluster_id`; written last at creation |
//! | `RELEASE` | the newest Lictor version that has written to the directory, such as `1.2.3` |
//! | `CLUSTER` | the `BootstrapRecord`, which names the server's cluster; initially absent |
//! | `KEYRING` | the cluster keys in hex, one per line, primary key first |
//! | `PEER_AUTH` | the settings that authenticated peers at the last start, one name per line |
//! | `AUTO_ENCRYPT_CA` | the CA that issues certificates to client agents, with its key; absent without `auto_encrypt` |
//! | `WATERMARKS` | the read and log watermarks, and the log positions that the members have acknowledged |
//! | `BALLAST` | no data; holds space that is released when the disk is full |
//! | `raft/` | the Raft log |
//! | `state/`, `state-N/` | the checkpoint; after it has been replaced, `state.at` names the current directory |
//! | `values/` | large values; absent until the first one is stored |
//! | `restore/` | snapshot files that are being saved or restored |
//! | `corrupt/` | the files that the latest repair moved aside |
//! | `agent/`, `acl-tokens.json` | the local services, checks and tokens, which `lictor-agent` manages |
//!
//! Entries with other names belong to the operator. Lictor never modifies them.

pub(crate) mod repair;

use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use lictor_core::BootstrapStore;
use lictor_fs::write_atomic;
use lictor_proto::RaftId;
use lictor_proto::v1::BootstrapRecord;
use prost::Message as _;

use crate::StoreError;

/// The version of the data directory format that this build reads and writes.
pub const FORMAT: u32 = 1;
/// The text before the version in the `format` field of the `FORMAT` file.
const FORMAT_MARKER: &str = "lictor-data/";

/// The identity assigned to a data directory when it is created. Only a repair changes the Raft ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirIdentity {
    /// The node ID as a UUID string.
    pub node_id: String,
    /// The Raft ID, which is random and non-zero.
    pub raft_id: RaftId,
    /// The cluster ID as a UUID string.
    pub cluster_id: String,
}

/// An open data directory. It is locked against other processes until this value is dropped.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    identity: DirIdentity,
    is_new: bool,
    _lock: File,
}

impl DataDir {
    /// Opens the data directory, or creates it with the identity returned by `new_identity`.
    ///
    /// # Errors
    ///
    /// Returns a [`StoreError`] if the directory is inaccessible, in use, corrupt, in an unsupported format,
    /// or contains Consul's Raft data.
    pub fn open(path: &Path, new_identity: impl FnOnce() -> DirIdentity) -> Result<Self, StoreError> {
        let io_error = |cause| StoreError::Io {
            path: path.to_owned(),
            cause,
        };
        fs::create_dir_all(path).map_err(io_error)?;
        let format_file = path.join("FORMAT");
        let has_format = format_file.try_exists().map_err(io_error)?;
        if has_format {
            // Check the format before creating `LOCK`, so that a rejected directory stays untouched. An
            // unreadable file is reported below.
            check_format(path, &fs::read_to_string(&format_file).unwrap_or_default())?;
        } else {
            ensure_unused(path)?;
        }
        let lock = lock(path)?;
        if has_format {
            let text = fs::read_to_string(&format_file).map_err(|cause| match cause.kind() {
                ErrorKind::InvalidData => corrupt(
                    &format_file,
                    "the data directory's FORMAT file is not valid UTF-8",
                ),
                _ => StoreError::Io {
                    path: format_file.clone(),
                    cause,
                },
            })?;
            let identity = parse(path, &format_file, &text)?;
            restrict_permissions(path);
            return Ok(Self {
                path: path.to_owned(),
                identity,
                is_new: false,
                _lock: lock,
            });
        }
        let identity = new_identity();
        restrict_permissions(path);
        write_atomic(&format_file, render(&identity).as_bytes()).map_err(io_error)?;
        Ok(Self {
            path: path.to_owned(),
            identity,
            is_new: true,
            _lock: lock,
        })
    }

    /// Opens an existing data directory without creating one.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Uninitialized`] if no server has used the directory, and otherwise the errors of
    /// [`Self::open`].
    pub fn open_existing(path: &Path) -> Result<Self, StoreError> {
        if !path.join("FORMAT").exists() {
            let path = path.to_owned();
            return Err(StoreError::Uninitialized { path });
        }
        Self::open(path, || {
            unreachable!(
                "the data directory has a FORMAT file, so opening it never generates a new node identity"
            )
        })
    }

    /// Returns the identity that was assigned when the directory was created.
    pub fn identity(&self) -> &DirIdentity {
        &self.identity
    }

    /// Returns whether [`Self::open`] created the directory.
    pub fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the path of the Raft log directory.
    pub fn raft_log_path(&self) -> PathBuf {
        self.path.join("raft")
    }

    /// Returns the file that stores the bootstrap record, which names this server's cluster and its initial
    /// members.
    pub fn bootstrap_file(&self) -> BootstrapFile {
        BootstrapFile(self.path.join("CLUSTER"))
    }

    /// Returns the file that stores the keyring: the shared keys that secure traffic within the cluster.
    pub fn keyring(&self) -> KeyringFile {
        KeyringFile(self.path.join("KEYRING"))
    }

    /// Returns the path of the file that lists the settings that authenticated the agent's peers at its last start.
    pub fn peer_auth_path(&self) -> PathBuf {
        self.path.join("PEER_AUTH")
    }

    /// Durably replaces the file at [`Self::peer_auth_path`].
    pub fn save_peer_auth(&self, text: &str) -> Result<(), StoreError> {
        let path = self.peer_auth_path();
        write_atomic(&path, text.as_bytes()).map_err(|cause| StoreError::Io { path, cause })
    }

    /// Returns the path of the file that records the highest log position served to readers (the read
    /// watermark).
    pub fn read_watermark_path(&self) -> PathBuf {
        self.path.join("WATERMARKS")
    }

    /// Returns the base path of the checkpoint directory.
    pub fn checkpoint_path(&self) -> PathBuf {
        self.path.join("state")
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// The file that stores the bootstrap record, which names this server's cluster and its initial members. It
/// is replaced atomically, so a crash leaves either the old or the new record.
#[derive(Debug)]
pub struct BootstrapFile(PathBuf);

impl BootstrapStore for BootstrapFile {
    fn load(&self) -> io::Result<Option<BootstrapRecord>> {
        let bytes = match fs::read(&self.0) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let (checksum, record) = bytes.split_first_chunk().ok_or(ErrorKind::InvalidData)?;
        if *checksum != crc32c::crc32c(record).to_le_bytes() {
            return Err(ErrorKind::InvalidData.into());
        }
        let record = BootstrapRecord::decode(record).map_err(io::Error::other)?;
        Ok((record != BootstrapRecord::default()).then_some(record))
    }

    fn save(&self, record: Option<&BootstrapRecord>) -> io::Result<()> {
        // Store `None` as an empty record. Deleting the file would mean the same, but is harder to make
        // durable.
        let record = record.map(BootstrapRecord::encode_to_vec).unwrap_or_default();
        let mut bytes = crc32c::crc32c(&record).to_le_bytes().to_vec();
        bytes.extend(record);
        write_atomic(&self.0, &bytes)
    }
}

/// The file that stores the keyring: the shared keys that secure traffic within the cluster. It is readable
/// only by its owner and is replaced atomically.
#[derive(Debug)]
pub struct KeyringFile(PathBuf);

impl KeyringFile {
    /// Returns the stored keyring, primary key first, or `None` if there is none.
    pub fn load(&self) -> io::Result<Option<Vec<Vec<u8>>>> {
        let text = match fs::read_to_string(&self.0) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let keys: Option<Vec<_>> = text.lines().map(from_hex).collect();
        let keys = keys.filter(|keys| !keys.is_empty() && text.ends_with('\n'));
        keys.map(Some).ok_or_else(|| ErrorKind::InvalidData.into())
    }

    /// Persists the keys.
    ///
    /// # Errors
    ///
    /// Returns an error if the file cannot be written. The previous keys are then left in place.
    pub fn save(&self, keys: &[Vec<u8>]) -> io::Result<()> {
        let mut text = String::new();
        for key in keys {
            text.extend(key.iter().map(|byte| format!("{byte:02x}")));
            text.push('\n');
        }
        write_atomic(&self.0, text.as_bytes())
    }
}

fn from_hex(line: &str) -> Option<Vec<u8>> {
    let (pairs, rest) = line.as_bytes().as_chunks::<2>();
    let byte = |pair: &[u8; 2]| {
        let digit = |digit: u8| char::from(digit).to_digit(16);
        u8::try_from(digit(pair[0])? * 16 + digit(pair[1])?).ok()
    };
    let bytes: Vec<u8> = pairs.iter().map(byte).collect::<Option<_>>()?;
    (rest.is_empty() && !bytes.is_empty()).then_some(bytes)
}

/// Returns whether `name` is the Raft log, a checkpoint, or another entry that is replaced when a server is rebuilt.
fn is_replicated_entry(name: &str) -> bool {
    let generation = name.strip_prefix("state-");
    ["raft", "values", "WATERMARKS", "state", "state.at"].contains(&name)
        || generation.is_some_and(|number| number.parse::<u64>().is_ok())
}

/// Returns whether Lictor creates an entry called `name`, and does so only after it has written `FORMAT`.
fn is_data_entry(name: &str) -> bool {
    const NAMES: [&str; 8] = [
        "RELEASE",
        "CLUSTER",
        "KEYRING",
        "PEER_AUTH",
        "BALLAST",
        "restore",
        "corrupt",
        "agent",
    ];
    let name = name.strip_suffix(".new").unwrap_or(name);
    is_replicated_entry(name) || NAMES.contains(&name)
}

/// Returns whether Lictor writes to an entry called `name`.
fn is_own_entry(name: &str) -> bool {
    is_data_entry(name) || ["LOCK", "FORMAT", "FORMAT.new", "acl-tokens.json"].contains(&name)
}

fn entry_names(dir: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    names.collect()
}

/// Recursively removes all group and other permissions from Lictor's entries. The directory itself is restricted
/// only if it has no other entries, because other users may need to reach those. Files created later rely on the
/// process umask.
fn restrict_permissions(dir: &Path) {
    let names = entry_names(dir).unwrap_or_default();
    let mut paths = vec![dir.to_owned()];
    if names
        .iter()
        .any(|name| !is_own_entry(name) && name != "lost+found")
    {
        let own = names.iter().filter(|name| is_own_entry(name));
        paths = own
            .map(|name| dir.join(name))
            .filter(|path| !path.is_symlink())
            .collect();
    }
    while let Some(path) = paths.pop() {
        if let Err(error) = restrict_path(&path, &mut paths) {
            // A mounted volume may be owned by another user and still be usable, so this is not fatal.
            tracing::warn!(path = %path.display(), %error, "failed to restrict permissions in the data directory; other users on this host may be \
             able to read this path");
        }
    }
}

/// Restricts the permissions of one path. If it is a directory, appends its entries, except symbolic links,
/// to `pending`.
fn restrict_path(path: &Path, pending: &mut Vec<PathBuf>) -> io::Result<()> {
    let found = fs::metadata(path)?;
    let mode = found.permissions().mode();
    if mode & 0o077 != 0 {
        fs::set_permissions(path, fs::Permissions::from_mode(mode & 0o7700))?;
    }
    if found.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            if !entry.file_type()?.is_symlink() && entry.file_name() != "lost+found" {
                pending.push(entry.path());
            }
        }
    }
    Ok(())
}

/// Checks that a directory without a `FORMAT` file contains neither Consul's Raft data nor Lictor's data.
fn ensure_unused(path: &Path) -> Result<(), StoreError> {
    const CONSUL_RAFT_ENTRIES: [&str; 4] = ["raft.db", "wal", "snapshots", "peers.info"];
    if (CONSUL_RAFT_ENTRIES.iter()).any(|name| path.join("raft").join(name).exists()) {
        return Err(StoreError::ConsulData {
            path: path.to_owned(),
        });
    }
    let names = entry_names(path).map_err(|cause| StoreError::Io {
        path: path.to_owned(),
        cause,
    })?;
    // Configuration management may create `raft/` in advance.
    let is_empty_dir = |name: &str| entry_names(&path.join(name)).is_ok_and(|names| names.is_empty());
    match names
        .iter()
        .filter(|name| is_data_entry(name) && !is_empty_dir(name))
        .max()
    {
        Some(name) => Err(corrupt(
            path,
            &format!(
                "the FORMAT file is missing, although the directory contains `{name}`, a name that Lictor uses for its data"
            ),
        )),
        None => Ok(()),
    }
}

fn lock(path: &Path) -> Result<File, StoreError> {
    let io_error = |cause| StoreError::Io {
        path: path.to_owned(),
        cause,
    };
    let file = File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(path.join("LOCK"))
        .map_err(io_error)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::InUse {
            path: path.to_owned(),
        }),
        Err(TryLockError::Error(source)) => Err(io_error(source)),
    }
}

fn render(identity: &DirIdentity) -> String {
    let DirIdentity {
        node_id,
        raft_id,
        cluster_id,
    } = identity;
    format!("format={FORMAT_MARKER}{FORMAT}\nnode_id={node_id}\nraft_id={raft_id}\ncluster_id={cluster_id}\n")
}

/// Rejects the text of a `FORMAT` file that names a format other than [`FORMAT`].
fn check_format(dir: &Path, text: &str) -> Result<(), StoreError> {
    let expected = format!("{FORMAT_MARKER}{FORMAT}");
    match text.lines().find_map(|line| line.strip_prefix("format=")) {
        Some(found) if found != expected => Err(StoreError::UnsupportedFormat {
            path: dir.to_owned(),
            found: found.to_owned(),
            expected,
        }),
        _ => Ok(()),
    }
}

fn parse(dir: &Path, file: &Path, text: &str) -> Result<DirIdentity, StoreError> {
    let value = |name: &str| {
        let found = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        found.ok_or_else(|| {
            corrupt(
                file,
                &format!("the {name} field is missing from the data directory's FORMAT file"),
            )
        })
    };
    value("format")?;
    check_format(dir, text)?;
    let raft_id = value("raft_id")?.parse().ok().filter(|id| *id != 0);
    Ok(DirIdentity {
        node_id: value("node_id")?.to_owned(),
        raft_id: RaftId(raft_id.ok_or_else(|| {
            corrupt(
                file,
                "raft_id is not a positive integer in the data directory's FORMAT file",
            )
        })?),
        cluster_id: value("cluster_id")?.to_owned(),
    })
}

fn corrupt(path: &Path, detail: &str) -> StoreError {
    StoreError::Corrupt {
        path: path.to_owned(),
        detail: detail.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> DirIdentity {
        DirIdentity {
            node_id: "n".to_owned(),
            raft_id: RaftId(7),
            cluster_id: "c".to_owned(),
        }
    }

    #[test]
    fn bootstrap_record_round_trips_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let file = BootstrapFile(dir.path().join("CLUSTER"));
        let record = BootstrapRecord {
            cluster_id: "c".to_owned(),
            coordinator: 7,
            ..BootstrapRecord::default()
        };
        assert_eq!(file.load().unwrap(), None);

        file.save(Some(&record)).unwrap();
        assert_eq!(file.load().unwrap(), Some(record));
        file.save(None).unwrap();
        assert_eq!(file.load().unwrap(), None);

        fs::write(dir.path().join("CLUSTER"), b"damaged").unwrap();
        assert!(file.load().is_err());
    }

    #[test]
    fn keyring_preserves_order_and_is_owner_only() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("KEYRING");
        let file = KeyringFile(path.clone());
        assert_eq!(file.load().unwrap(), None);

        let keys = vec![vec![0xff, 0, 7], vec![1]];
        file.save(&keys).unwrap();

        assert_eq!(file.load().unwrap(), Some(keys));
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        for corrupt in ["", "ff", "0\n", "\n", "xx\n", "ff\n0"] {
            fs::write(&path, corrupt).unwrap();
            assert!(file.load().is_err(), "{corrupt:?}");
        }
    }

    fn unexpected_identity() -> DirIdentity {
        panic!("an existing data directory must not be assigned a new identity")
    }

    #[test]
    fn identity_is_preserved_across_reopening() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("deep/data");

        let created = DataDir::open(&path, identity).unwrap();
        assert!(created.is_new());
        drop(created);

        let opened = DataDir::open(&path, unexpected_identity).unwrap();
        assert_eq!((opened.identity(), opened.is_new()), (&identity(), false));
    }

    #[test]
    fn directory_in_use_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let _held = DataDir::open(root.path(), identity).unwrap();

        let error = DataDir::open(root.path(), unexpected_identity).unwrap_err();

        assert!(matches!(error, StoreError::InUse { .. }), "{error}");
    }

    #[test]
    fn unsupported_format_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        for format in ["1", "3", "lictor-data/2", "lictor-data/10"] {
            fs::write(
                root.path().join("FORMAT"),
                format!("format={format}\nnode_id=n\n"),
            )
            .unwrap();

            let error = DataDir::open(root.path(), unexpected_identity).unwrap_err();

            assert!(
                matches!(&error, StoreError::UnsupportedFormat { found, .. } if found == format),
                "{error}"
            );
            assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn missing_format_file_is_corruption() {
        for name in [
            "state",
            "state-3",
            "state.at",
            "raft",
            "values",
            "CLUSTER",
            "KEYRING",
            "corrupt.new",
            "agent",
        ] {
            let root = tempfile::tempdir().unwrap();
            fs::create_dir(root.path().join(name)).unwrap();
            ensure_unused(root.path()).expect("an empty directory holds no data");
            fs::write(root.path().join(name).join("data"), "").unwrap();

            let error = DataDir::open(root.path(), unexpected_identity).unwrap_err();

            assert!(matches!(error, StoreError::Corrupt { .. }), "{name}: {error}");
        }
    }

    #[test]
    fn malformed_format_file_is_corruption() {
        let root = tempfile::tempdir().unwrap();
        for text in [
            "",
            "format=lictor-data/1\n",
            "format=lictor-data/1\nnode_id=n\nraft_id=0\ncluster_id=c\n",
        ] {
            fs::write(root.path().join("FORMAT"), text).unwrap();

            let error = DataDir::open(root.path(), unexpected_identity).unwrap_err();

            assert!(matches!(error, StoreError::Corrupt { .. }), "{text:?}: {error}");
        }
    }

    #[test]
    fn interrupted_creation_is_retried() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("LOCK"), "").unwrap();
        fs::write(root.path().join("FORMAT.new"), "form").unwrap();

        assert!(DataDir::open(root.path(), identity).unwrap().is_new());
    }
}
