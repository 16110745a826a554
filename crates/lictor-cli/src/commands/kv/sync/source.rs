//! Reads the source of `kv sync`. Names stay in memory, and values move to an unnamed temporary file if they are large.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Seek as _, SeekFrom};
use std::ops::Bound;
use std::path::Path;

use lictor_client::{KvEntry, os_error};
use lictor_kv_diff::{Difference, ENTRY_MAX_BYTES, Listing, is_url_safe};
use tempfile::SpooledTempFile;

use crate::commands::kv::import_export::{EntryReader, SPOOL_MEMORY_MAX_BYTES, open_data};
use crate::commands::kv::printable;
use crate::commands::{CommandError, CommandResult, Ui};

/// The keys and values that the sync is to produce, read from a directory or an export file.
pub(super) struct Source {
    is_directory: bool,
    keys: BTreeMap<String, StoredValue>,
    values: SpooledTempFile,
    /// The key that [`Listing::next`] has returned last.
    position: Bound<String>,
}

struct StoredValue {
    flags: u64,
    offset: u64,
    len_bytes: u64,
}

impl Source {
    /// Reads a directory, an export file, or for `-` an export on standard input. All keys of the result begin with `prefix`.
    pub(super) fn read(argument: &str, prefix: &str, ui: &mut Ui<'_>) -> Result<Self, CommandError> {
        // Accept `@FILE` as well, because the other `kv` commands require that form.
        let path = argument
            .strip_prefix('@')
            .filter(|_| !Path::new(argument).exists())
            .unwrap_or(argument);
        let mut source = Self {
            is_directory: argument != "-" && Path::new(path).is_dir(),
            keys: BTreeMap::new(),
            values: SpooledTempFile::new(SPOOL_MEMORY_MAX_BYTES),
            position: Bound::Unbounded,
        };
        if source.is_directory {
            source.add_directory(Path::new(path), prefix)?;
        } else if argument == "-" {
            source.add_export(argument, prefix, ui)?;
        } else {
            source.add_export(&format!("@{path}"), prefix, ui)?;
        }
        Ok(source)
    }

    /// Returns whether the source has no keys. In a directory, files such as `.gitkeep` and `.gitignore` do not count.
    pub(super) fn is_empty(&self) -> bool {
        let is_of_git = |key: &String| {
            key.rsplit('/')
                .next()
                .is_some_and(|name| name.starts_with(".git"))
        };
        self.keys.keys().all(|key| self.is_directory && is_of_git(key))
    }

    /// Ignores the parts of a difference that a source directory cannot express: a key's flags, and the empty keys that
    /// stand for folders in the web UI. Returns `None` if nothing else differs.
    pub(super) fn reduce(&self, difference: Difference) -> Option<Difference> {
        match difference {
            Difference::Changed { wanted, current } if self.is_directory => {
                let flags = current.flags;
                Difference::between(Some(KvEntry { flags, ..wanted }), Some(current))
            }
            Difference::Extra(entry)
                if self.is_directory && entry.value.is_empty() && self.has_folder(&entry.key) =>
            {
                None
            }
            difference => Some(difference),
        }
    }

    fn has_folder(&self, key: &str) -> bool {
        let next = self
            .keys
            .range::<str, _>((Bound::Included(key), Bound::Unbounded))
            .next();
        key.ends_with('/') && next.is_some_and(|(next, _)| next.starts_with(key))
    }

    fn add_export(&mut self, argument: &str, prefix: &str, ui: &mut Ui<'_>) -> CommandResult {
        let mut data = open_data(argument, ui)?;
        let mut entries = EntryReader::new(&mut *data)?;
        while let Some(entry) = entries.next()? {
            let key = printable(&entry.key);
            let invalid =
                |reason| CommandError::error(format_args!("Invalid export: the key \"{key}\" {reason}."));
            if entry.key.is_empty() || !entry.key.starts_with(prefix) {
                return Err(invalid(format!(
                    "is not under the prefix {prefix}. An export has whole keys"
                )));
            }
            // Reject unknown fields. If `value` were misspelt and ignored, the sync would write an empty value.
            if let Some(name) = &entry.unknown_field {
                return Err(invalid(format!("has the unknown field {name:?}")));
            }
            if entry.key.contains(char::REPLACEMENT_CHARACTER) {
                return Err(invalid(
                    "contains U+FFFD, which stands for bytes that are not UTF-8".to_owned(),
                ));
            }
            let value = entry.decode_value(&key)?;
            if self.keys.contains_key(&entry.key) {
                return Err(invalid("occurs twice".to_owned()));
            }
            self.add(entry.key.clone(), entry.flags, &value)?;
        }
        Ok(())
    }

    fn add_directory(&mut self, root: &Path, prefix: &str) -> CommandResult {
        let real_root = root
            .canonicalize()
            .map_err(|error| unreadable(root, os_error(&error)))?;
        let mut pending = vec![(root.to_owned(), prefix.to_owned())];
        while let Some((directory, prefix)) = pending.pop() {
            let failed = |error| unreadable(&directory, os_error(&error));
            for entry in fs::read_dir(&directory).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                let (path, name) = (entry.path(), entry.file_name());
                if name == ".git" {
                    continue;
                }
                let Some(name) = name.to_str().filter(|name| is_url_safe(name)) else {
                    return Err(unreadable(&path, "its name is not printable UTF-8"));
                };
                if entry.file_type().map_err(failed)?.is_dir() {
                    pending.push((path, format!("{prefix}{name}/")));
                } else {
                    let value =
                        read_file(&path, &real_root).map_err(|error| unreadable(&path, os_error(&error)))?;
                    self.add(format!("{prefix}{name}"), 0, &value)?;
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, key: String, flags: u64, mut value: &[u8]) -> CommandResult {
        let offset = self.values.stream_position().map_err(spool_failed)?;
        let len_bytes = io::copy(&mut value, &mut self.values).map_err(spool_failed)?;
        self.keys.insert(
            key,
            StoredValue {
                flags,
                offset,
                len_bytes,
            },
        );
        Ok(())
    }
}

impl Listing for Source {
    type Error = CommandError;

    async fn next(&mut self) -> Result<Option<KvEntry>, CommandError> {
        let Some((key, stored)) = self
            .keys
            .range::<String, _>((self.position.as_ref(), Bound::Unbounded))
            .next()
        else {
            return Ok(None);
        };
        self.position = Bound::Excluded(key.clone());
        let mut value = Vec::new();
        self.values
            .seek(SeekFrom::Start(stored.offset))
            .map_err(spool_failed)?;
        (&mut self.values)
            .take(stored.len_bytes)
            .read_to_end(&mut value)
            .map_err(spool_failed)?;
        Ok(Some(KvEntry {
            key: key.clone(),
            value: value.into(),
            flags: stored.flags,
            ..KvEntry::default()
        }))
    }
}

/// Reads a regular file, or the target of a symbolic link. The target must be inside the source directory and outside
/// `.git`. Otherwise anyone who can commit a link to the repository could make the sync publish the credentials of the
/// machine that runs it.
fn read_file(path: &Path, real_root: &Path) -> io::Result<Vec<u8>> {
    let real_path = path.canonicalize()?;
    if !real_path
        .strip_prefix(real_root)
        .is_ok_and(|inside| inside.iter().all(|name| name != ".git"))
    {
        return Err(io::Error::other(
            "it is a link that leads out of the source, or into .git",
        ));
    }
    if !real_path.is_file() {
        return Err(io::Error::other("it is neither a regular file nor a link to one"));
    }
    let mut value = Vec::new();
    File::open(real_path)?
        .take(ENTRY_MAX_BYTES as u64 + 1)
        .read_to_end(&mut value)?;
    if value.len() > ENTRY_MAX_BYTES {
        return Err(io::Error::other("it is too large for a value"));
    }
    Ok(value)
}

fn unreadable(path: &Path, reason: impl Display) -> CommandError {
    CommandError::error(format_args!(
        "Cannot sync {}: {reason}",
        printable(&path.to_string_lossy())
    ))
}

fn spool_failed(error: impl Display) -> CommandError {
    CommandError::error(format_args!(
        "Failed to keep the source in a temporary file: {error}. Set TMPDIR to a directory with enough free space."
    ))
}
