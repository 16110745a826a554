//! Encoding and decoding of the command in a Raft log entry.

use bytes::Bytes;
use prost::Message;

use crate::WriteId;
use crate::limits::ENTRY_MAX_BYTES;
pub use crate::v1::entry::Command;
use crate::v1::{
    Author, AutopilotRow, Entry, KvLockEnqueue, KvSetTtl, NodeRow, ServiceRow, ServiceTxnOp, SessionRow,
    txn_op,
};

/// The highest cluster version that this build supports.
///
/// The members of a cluster agree on a version that all of them support, and never write a command that needs
/// a higher one.
///
/// Version 2 adds network coordinates, the autopilot settings of Consul Enterprise, the deduplication of retried writes,
/// federation with its nodeless sessions, and ACL replication.
///
/// Every release supports version 1. Negative service ports require it, although no release has a lower version.
/// The simulator runs servers that are limited to version 0, and so tests rolling upgrades with a real command.
pub const CLUSTER_VERSION_MAX: u32 = 2;

/// The first byte of an encoded Raft log entry: the protobuf tag of its `kind` field. The kind is below 128,
/// so it fills the second byte.
const KIND_FIELD_TAG: u8 = 1 << 3;

/// The field number and name of every command in `command.proto`.
const KINDS: &[(u32, &str)] = include!("generated/command_kinds.rs");

/// The error returned when a log entry does not contain a command that this build can apply.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DecodeError {
    /// The entry is not a valid protobuf message: the log is corrupt or was not written by Lictor.
    #[error("failed to decode the command in a Raft log entry: {0}")]
    Malformed(#[from] prost::DecodeError),
    /// The command was written by a newer build. This build cannot apply it, and skipping it would make the
    /// state diverge.
    #[error(
        "Raft log entry of kind {kind} requires cluster version {cluster_version}, but this build supports up \
         to version {CLUSTER_VERSION_MAX}; upgrade this server"
    )]
    Unknown {
        /// The field number of the command.
        kind: u32,
        /// The cluster version that the command requires.
        cluster_version: u32,
    },
}

impl Command {
    /// Encodes this command as the payload of a log entry.
    pub fn to_entry_bytes(self) -> Vec<u8> {
        self.to_entry_bytes_with(None, false)
    }

    /// Encodes this command as the payload of a log entry with the given `write_id` and `is_explained`.
    pub fn to_entry_bytes_with(&self, write_id: Option<WriteId>, is_explained: bool) -> Vec<u8> {
        let header = Entry {
            kind: self.kind(),
            // A build that does not know a command may skip it only if the command does not change the state.
            skippable: matches!(self, Self::ComputeStateHash(_)),
            required_version: self.min_cluster_version(),
            write_id: write_id
                .map(|id| Bytes::copy_from_slice(&id.0))
                .unwrap_or_default(),
            is_explained,
            command: None,
        };
        // The command has the highest field number, so appending it gives the encoding of the whole entry without a clone.
        let mut data = Vec::with_capacity(header.encoded_len() + self.encoded_len());
        // Cannot fail: the vector grows.
        let _ = header.encode(&mut data);
        self.encode(&mut data);
        data
    }

    /// Decodes the payload of a log entry. Returns `None` for a command that this build does not support and
    /// may skip.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Malformed`] if `data` is not a valid entry, and [`DecodeError::Unknown`] if
    /// this build does not support the command and must not skip it.
    pub fn from_entry_bytes(data: Bytes) -> Result<Option<Self>, DecodeError> {
        Self::from_entry(Entry::decode(data)?)
    }

    /// Returns the command of a decoded log entry, like [`Self::from_entry_bytes`].
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError::Unknown`] if this build does not support the command and must not skip it.
    pub fn from_entry(entry: Entry) -> Result<Option<Self>, DecodeError> {
        let cluster_version = entry.required_version;
        match entry.command {
            // Even a known command may contain fields that this build does not support.
            Some(command) if cluster_version <= CLUSTER_VERSION_MAX => Ok(Some(command)),
            _ if entry.skippable => Ok(None),
            _ => Err(DecodeError::Unknown {
                kind: entry.kind,
                cluster_version,
            }),
        }
    }

    /// Returns the lowest cluster version that supports this command.
    pub fn min_cluster_version(&self) -> u32 {
        match self {
            Self::Register(register) => register
                .service
                .as_ref()
                .map_or(0, ServiceRow::min_cluster_version),
            Self::Txn(txn) => {
                let services = txn.ops.iter().filter_map(|op| match &op.op {
                    Some(txn_op::Op::Service(ServiceTxnOp { service, .. })) => service.as_ref(),
                    _ => None,
                });
                services.map(ServiceRow::min_cluster_version).max().unwrap_or(0)
            }
            Self::CoordinateSet(_) | Self::ClockTick(_) | Self::AclReplicate(_) => 2,
            Self::Restore(restore) if restore.keeps_replicated_acls => 2,
            Self::SessionCreate(create) => create.session.as_ref().map_or(0, SessionRow::min_cluster_version),
            Self::Adopt(adopt) => adopt
                .sessions
                .iter()
                .map(SessionRow::min_cluster_version)
                .max()
                .unwrap_or(0),
            _ if !self.earlier_request_ids().is_empty() => 2,
            _ => 0,
        }
    }

    /// For a request to join a lock queue, returns the IDs of the earlier attempts that it supersedes.
    pub fn earlier_request_ids(&self) -> &[Bytes] {
        match self {
            Self::KvLockEnqueue(enqueue) => &enqueue.earlier_request_ids,
            Self::FairLockAcquire(acquire) => &acquire.earlier_request_ids,
            _ => &[],
        }
    }

    /// Returns the author of the command (the ACL token and time of the write), if one is recorded.
    pub fn author(&self) -> Option<&Author> {
        match self {
            Self::KvSet(set) | Self::KvSetTtl(KvSetTtl { set: Some(set), .. }) => set.author.as_ref(),
            Self::KvLock(lock) | Self::KvLockEnqueue(KvLockEnqueue { lock: Some(lock), .. }) => {
                lock.author.as_ref()
            }
            Self::KvUnlock(unlock) => unlock.author.as_ref(),
            Self::Txn(txn) => txn.author.as_ref(),
            Self::SessionDestroy(destroy) => destroy.author.as_ref(),
            _ => None,
        }
    }

    /// Records the author of the command (the ACL token and time of the write). Has no effect on commands
    /// that cannot create or update keys.
    pub fn set_author(&mut self, author: Author) {
        let slot = match self {
            Self::KvSet(set) | Self::KvSetTtl(KvSetTtl { set: Some(set), .. }) => &mut set.author,
            Self::KvLock(lock) | Self::KvLockEnqueue(KvLockEnqueue { lock: Some(lock), .. }) => {
                &mut lock.author
            }
            Self::KvUnlock(unlock) => &mut unlock.author,
            Self::Txn(txn) => &mut txn.author,
            Self::SessionDestroy(destroy) => &mut destroy.author,
            _ => return,
        };
        *slot = Some(author);
    }

    /// Returns whether an encoded command of this size is within [`ENTRY_MAX_BYTES`].
    pub fn fits_in_entry(encoded_bytes: usize) -> bool {
        encoded_bytes <= ENTRY_MAX_BYTES
    }

    /// Returns the kind (the field number, below 128) and the name of every command.
    pub fn kinds() -> impl Iterator<Item = (u32, &'static str)> {
        KINDS.iter().copied()
    }

    /// Returns whether the encoded entry changes at most one key. Applying such an entry usually takes microseconds.
    /// It takes longer if it trims the history, or grants a lock to a waiter with a large value.
    pub fn is_single_key_write(entry: &[u8]) -> bool {
        matches!(entry, [KIND_FIELD_TAG, 16 | 17 | 19 | 20, ..])
    }

    /// Returns whether the encoded Raft log entry is a snapshot restore or a cluster migration. Both may
    /// raise the offset between log indexes and the indexes that clients see.
    pub fn rebases_indexes(entry: &[u8]) -> bool {
        matches!(entry, [KIND_FIELD_TAG, 28 | 90, ..])
    }

    /// Returns the kind of this command, which is its field number in the protobuf `Entry` message.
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
            Self::LockDelayExpire(_) => 25,
            Self::Register(_) => 26,
            Self::Deregister(_) => 27,
            Self::Restore(_) => 28,
            Self::KvSetTtl(_) => 50,
            Self::KvExpire(_) => 51,
            Self::ComputeStateHash(_) => 70,
            Self::PreparedQuerySet(_) => 60,
            Self::PreparedQueryDelete(_) => 61,
            Self::FairLockAcquire(_) => 40,
            Self::FairLockRenew(_) => 41,
            Self::FairLockRelease(_) => 42,
            Self::EvictQueueEntries(_) => 43,
            Self::ReapFairLocks(_) => 44,
            Self::KvLockEnqueue(_) => 45,
            Self::SessionTtlMinSet(_) => 46,
            Self::AclSet(_) => 80,
            Self::AclDelete(_) => 81,
            Self::AclBootstrap(_) => 82,
            Self::AclReplicate(_) => 83,
            Self::Adopt(_) => 90,
            Self::Cleanup(_) => 95,
            Self::KvRetentionSet(_) => 100,
            Self::KvRetentionDelete(_) => 101,
            Self::KvHistoryPurge(_) => 102,
            Self::KvHistoryTick(_) => 103,
            Self::CoordinateSet(_) => 104,
            Self::ClockTick(_) => 105,
        }
    }
}

impl NodeRow {
    /// Returns the lowest cluster version that supports this node.
    pub fn min_cluster_version(&self) -> u32 {
        if self.coordinate.is_some() { 2 } else { 0 }
    }
}

impl SessionRow {
    /// Returns the lowest cluster version that supports this session.
    pub fn min_cluster_version(&self) -> u32 {
        if self.is_nodeless { 2 } else { 0 }
    }
}

impl AutopilotRow {
    /// Returns the lowest cluster version that supports these settings.
    pub fn min_cluster_version(&self) -> u32 {
        let has_tags = !self.redundancy_zone_tag.is_empty() || !self.upgrade_version_tag.is_empty();
        if has_tags || self.disable_upgrade_migration {
            2
        } else {
            0
        }
    }
}

impl ServiceRow {
    /// Returns the lowest cluster version that supports this service definition.
    pub fn min_cluster_version(&self) -> u32 {
        (self.port < 0 || self.tagged_addresses.values().any(|address| address.port < 0)).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{Entry, KvSet, Register, Restore};

    #[test]
    fn command_encoding_round_trips() {
        let command = Command::KvSet(KvSet {
            key: "k".into(),
            value: "v".into(),
            flags: 7,
            cas: Some(0),
            ..KvSet::default()
        });

        let bytes = command.clone().to_entry_bytes();
        let decoded = Command::from_entry_bytes(bytes.clone().into()).unwrap();

        assert_eq!(decoded, Some(command));
        assert!(Command::is_single_key_write(&bytes) && !Command::rebases_indexes(&bytes));
        assert!(Command::rebases_indexes(
            &Command::Restore(Restore::default()).to_entry_bytes()
        ));
    }

    #[test]
    fn known_command_with_unsupported_cluster_version_is_rejected() {
        let register = |port| {
            Command::Register(Box::new(Register {
                service: Some(ServiceRow {
                    port,
                    ..ServiceRow::default()
                }),
                ..Register::default()
            }))
        };
        assert_eq!([80, -1].map(|port| register(port).min_cluster_version()), [0, 1]);
        let mut entry = Entry::decode(&register(80).to_entry_bytes()[..]).unwrap();
        let read = |entry: &Entry| Command::from_entry_bytes(entry.encode_to_vec().into());
        entry.required_version = CLUSTER_VERSION_MAX;
        assert!(read(&entry).is_ok());

        entry.required_version += 1;

        assert!(matches!(read(&entry), Err(DecodeError::Unknown { kind: 26, .. })));
        entry.skippable = true;
        assert_eq!(read(&entry).unwrap(), None);
    }

    #[test]
    fn author_affects_size_only_when_set() {
        let mut command = Command::KvSetTtl(KvSetTtl {
            set: Some(KvSet::default()),
            ttl_ms: 1,
        });
        let bytes = command.clone().to_entry_bytes();

        command.set_author(Author::default());

        // The encoded entry holds only the kind, the TTL and an empty `KvSet`, so an absent author adds no
        // bytes.
        assert_eq!(bytes.len(), 9);
        let decoded = Command::from_entry_bytes(command.to_entry_bytes().into()).unwrap();
        assert_eq!(decoded.unwrap().author(), Some(&Author::default()));
    }

    #[test]
    fn every_kind_has_a_name_and_a_tag_below_128() {
        let kinds: Vec<_> = Command::kinds().collect();

        assert!(
            kinds.contains(&(16, "kv_set")) && kinds.contains(&(44, "reap_fair_locks")),
            "{kinds:?}"
        );
        assert!(kinds.iter().all(|(tag, _)| *tag < 128));
    }

    #[test]
    fn unknown_kind_is_an_error_unless_skippable() {
        let unknown = |skippable| {
            Entry {
                write_id: Bytes::new(),
                is_explained: false,
                kind: 9000,
                skippable,
                required_version: 9,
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
