//! Encoding and decoding of the command in a Raft log entry.

use bytes::Bytes;
use prost::Message;

use crate::limits::ENTRY_MAX_BYTES;
pub use crate::v1::entry::Command;
use crate::v1::{Author, KvLockEnter, KvSetTtl, ServiceRow, ServiceTxnOp, txn_op};

/// The highest cluster version that this build supports.
///
/// The members of a cluster agree on a version that all of them support, and never write a command that needs
/// a higher one. Older builds without cluster versions support version 0.
///
/// | version | adds |
/// |---|---|
/// | 1 | negative service ports |
/// | 2 | ACLs, the `AI` field of services, author tracking for keys, migration from another cluster |
pub const LEVEL_MAX: u32 = 2;
/// The lowest cluster version that supports ACLs.
pub const ACCESS_LEVEL: u32 = 2;
/// The lowest cluster version in which commands may record their author.
pub const AUTHOR_LEVEL: u32 = 2;
/// An entry stores its required cluster version plus this offset.
const ENTRY_LEVEL_0: u32 = 1;

/// The first byte of an encoded entry: the protobuf tag of `kind`. The kind is below 128, so it fills the
/// second byte.
const KIND: u8 = 1 << 3;

/// The field number and name of every command in `command.proto`.
const KINDS: &[(u32, &str)] = include!("generated/kinds.rs");

/// The error returned when a log entry does not contain a command that this build can apply.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The entry is not a valid protobuf message: the log is corrupt or was not written by Lictor.
    #[error("failed to decode the command in a Raft log entry: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The command was written by a newer build and must not be skipped.
    #[error(
        "Raft log entry of kind {kind} requires cluster version {level}, but this build supports up \
         to version {LEVEL_MAX}; upgrade this server"
    )]
    Unknown {
        /// The field number of the command.
        kind: u32,
        /// The cluster version that the command requires.
        level: u32,
    },
}

impl Command {
    /// Encodes this command as the payload of a log entry.
    pub fn to_entry_bytes(self) -> Vec<u8> {
        let entry = crate::v1::Entry {
            kind: self.kind(),
            // A build that does not know a command may skip it if it changes no rows.
            skippable: matches!(self, Self::CompareStates(_)),
            level: ENTRY_LEVEL_0 + self.level(),
            command: Some(self),
        };
        entry.encode_to_vec()
    }

    /// Decodes the payload of a log entry. Returns `None` for a command that this build does not support and
    /// may skip.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Malformed`] if `data` is not a valid entry, and [`DecodeError::Unknown`] if
    /// this build does not support the command and must not skip it.
    pub fn from_entry_bytes(data: Bytes) -> Result<Option<Self>, DecodeError> {
        let entry = crate::v1::Entry::decode(data)?;
        let level = entry.level.saturating_sub(ENTRY_LEVEL_0);
        match entry.command {
            // Even a known command may contain fields that this build does not support.
            Some(command) if level <= LEVEL_MAX => Ok(Some(command)),
            _ if entry.skippable => Ok(None),
            _ => Err(DecodeError::Unknown {
                kind: entry.kind,
                level,
            }),
        }
    }

    /// Returns the lowest cluster version that supports this command.
    pub fn level(&self) -> u32 {
        let author = self.author().map_or(0, |_| AUTHOR_LEVEL);
        author.max(self.level_of_kind())
    }

    fn level_of_kind(&self) -> u32 {
        match self {
            Self::AclSet(_) | Self::AclDelete(_) | Self::AclBootstrap(_) | Self::Adopt(_) => ACCESS_LEVEL,
            Self::Register(register) => register.service.as_ref().map_or(0, ServiceRow::level),
            Self::Txn(txn) => {
                let services = txn.ops.iter().filter_map(|op| match &op.op {
                    Some(txn_op::Op::Service(ServiceTxnOp { service, .. })) => service.as_ref(),
                    _ => None,
                });
                services.map(ServiceRow::level).max().unwrap_or(0)
            }
            _ => 0,
        }
    }

    /// Returns the author of the command, if one is recorded.
    pub fn author(&self) -> Option<&Author> {
        match self {
            Self::KvSet(set) | Self::KvSetTtl(KvSetTtl { set: Some(set), .. }) => set.author.as_ref(),
            Self::KvLock(lock) | Self::KvLockEnter(KvLockEnter { lock: Some(lock), .. }) => {
                lock.author.as_ref()
            }
            Self::KvUnlock(unlock) => unlock.author.as_ref(),
            Self::Txn(txn) => txn.author.as_ref(),
            Self::SessionDestroy(destroy) => destroy.author.as_ref(),
            _ => None,
        }
    }

    /// Records the author of the command. Has no effect on commands that cannot create or update keys.
    pub fn set_author(&mut self, author: Author) {
        let place = match self {
            Self::KvSet(set) | Self::KvSetTtl(KvSetTtl { set: Some(set), .. }) => &mut set.author,
            Self::KvLock(lock) | Self::KvLockEnter(KvLockEnter { lock: Some(lock), .. }) => &mut lock.author,
            Self::KvUnlock(unlock) => &mut unlock.author,
            Self::Txn(txn) => &mut txn.author,
            Self::SessionDestroy(destroy) => &mut destroy.author,
            _ => return,
        };
        *place = Some(author);
    }

    /// Returns whether an encoded command of this size is within [`ENTRY_MAX_BYTES`].
    pub fn fits(encoded_bytes: usize) -> bool {
        encoded_bytes <= ENTRY_MAX_BYTES
    }

    /// Returns the kind (the field number, below 128) and the name of every command.
    pub fn kinds() -> impl Iterator<Item = (u32, &'static str)> {
        KINDS.iter().copied()
    }

    /// Returns whether the encoded entry changes at most one key. Applying such an entry takes microseconds,
    /// regardless of the size of the state.
    pub fn is_of_one_key(entry: &[u8]) -> bool {
        matches!(entry, [KIND, 16 | 17 | 19 | 20, ..])
    }

    /// Returns whether the encoded entry may change the index offset, as a snapshot restore or a migration
    /// does.
    pub fn is_leap(entry: &[u8]) -> bool {
        matches!(entry, [KIND, 28 | 90, ..])
    }

    /// Returns the kind of this command, which is its field number in the entry.
    pub fn kind(&self) -> u32 {
        match self {
            Self::KvSet(_) => 16,
            Self::KvDelete(_) => 17,
            Self::KvDeleteTree(_) => 18,
            Self::KvLock(_) => 19,
            Self::KvUnlock(_) => 20,
            Self::Txn(_) => 21,
            Self::SessionCreate(_) => 22,
            Self::SessionDestroy(_) => 23,
            Self::ReapTombstones(_) => 24,
            Self::LockDelayOver(_) => 25,
            Self::Register(_) => 26,
            Self::Deregister(_) => 27,
            Self::Restore(_) => 28,
            Self::KvSetTtl(_) => 50,
            Self::KvTtlOver(_) => 51,
            Self::CompareStates(_) => 70,
            Self::PreparedQuerySet(_) => 60,
            Self::PreparedQueryDelete(_) => 61,
            Self::QueueEnter(_) => 40,
            Self::QueueRenew(_) => 41,
            Self::QueueRelease(_) => 42,
            Self::QueueDrop(_) => 43,
            Self::QueueForget(_) => 44,
            Self::KvLockEnter(_) => 45,
            Self::SessionTtlMinSet(_) => 46,
            Self::AclSet(_) => 80,
            Self::AclDelete(_) => 81,
            Self::AclBootstrap(_) => 82,
            Self::Adopt(_) => 90,
        }
    }
}

impl ServiceRow {
    /// Returns the lowest cluster version that supports this service definition.
    pub fn level(&self) -> u32 {
        if !self.ai_json.is_empty() {
            return 2;
        }
        (self.port < 0 || self.tagged_addresses.values().any(|address| address.port < 0)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{Entry, KvSet, Register, Restore};

    #[test]
    fn a_command_survives_its_envelope() {
        let command = Command::KvSet(KvSet {
            key: "k".into(),
            value: "v".into(),
            flags: 7,
            cas: Some(0),
            author: None,
        });

        let bytes = command.clone().to_entry_bytes();
        let back = Command::from_entry_bytes(bytes.clone().into()).unwrap();

        assert_eq!(back, Some(command));
        assert!(Command::is_of_one_key(&bytes) && !Command::is_leap(&bytes));
        assert!(Command::is_leap(
            &Command::Restore(Restore::default()).to_entry_bytes()
        ));
    }

    #[test]
    fn a_known_command_of_a_level_that_this_build_cannot_read_is_refused() {
        let register = |port| {
            Command::Register(Register {
                service: Some(ServiceRow {
                    port,
                    ..ServiceRow::default()
                }),
                ..Register::default()
            })
        };
        assert_eq!([80, -1].map(|port| register(port).level()), [0, 1]);
        let mut entry = Entry::decode(&register(80).to_entry_bytes()[..]).unwrap();
        assert_eq!(entry.level, 1, "cluster version 0 is always encoded as 1");
        let read = |entry: &Entry| Command::from_entry_bytes(entry.encode_to_vec().into());
        entry.level = ENTRY_LEVEL_0 + LEVEL_MAX;
        assert!(read(&entry).is_ok());

        entry.level += 1;

        assert!(matches!(read(&entry), Err(DecodeError::Unknown { kind: 26, .. })));
        entry.skippable = true;
        assert_eq!(read(&entry).unwrap(), None);
    }

    #[test]
    fn who_wrote_takes_a_level_and_bytes_only_where_it_is_said() {
        let mut command = Command::KvSetTtl(KvSetTtl {
            set: Some(KvSet::default()),
            ttl_ms: 1,
        });
        let (level, bytes) = (command.level(), command.clone().to_entry_bytes());

        command.set_author(Author::default());

        // The entry holds only the kind, the required version, and a TTL around an empty write.
        assert_eq!((level, bytes.len()), (0, 11));
        assert_eq!(command.level(), AUTHOR_LEVEL);
        let back = Command::from_entry_bytes(command.to_entry_bytes().into()).unwrap();
        assert_eq!(back.unwrap().author(), Some(&Author::default()));
    }

    #[test]
    fn every_kind_has_a_name_and_a_small_tag() {
        let kinds: Vec<_> = Command::kinds().collect();

        assert!(
            kinds.contains(&(16, "kv_set")) && kinds.contains(&(44, "reap_fair_locks")),
            "{kinds:?}"
        );
        assert!(kinds.iter().all(|(tag, _)| *tag < 128));
    }

    #[test]
    fn an_unknown_kind_stops_unless_it_may_be_skipped() {
        let unknown = |skippable| {
            Entry {
                kind: 9000,
                skippable,
                level: 9,
                command: None,
            }
            .encode_to_vec()
        };

        assert!(matches!(
            Command::from_entry_bytes(unknown(false).into()),
            Err(DecodeError::Unknown { kind: 9000, .. })
        ));
        assert_eq!(Command::from_entry_bytes(unknown(true).into()).unwrap(), None);
    }
}
