//! Loads a snapshot file into a `State`: keys, sessions, catalog and ACL objects.

use std::io::{BufRead, Read};

use lictor_proto::v1::MetaRow;
use lictor_state::snapshot::{DecodeStatus, SnapshotError, SnapshotLoader};
use lictor_state::{State, ValueLoader};

use crate::consul::{self, ConsulImporter};
use crate::msgpack::MsgpackReader;
use crate::{ArchiveError, LICTOR_RECORD, SnapshotMetadata};

/// Maximum payload size of one record of `state.bin` in Lictor's snapshot format, in bytes.
pub(crate) const RECORD_MAX_BYTES: usize = 1 << 20;

/// The verified contents of a snapshot file.
#[derive(Debug)]
pub struct SnapshotContents {
    /// The snapshot's metadata.
    pub meta: SnapshotMetadata,
    /// The data loaded from the snapshot, without the history of keys.
    /// Its applied index refers to the Raft log of the cluster that saved
    /// the snapshot.
    pub state: State,
    /// Name and count of each Consul record type that Lictor does not support and skipped.
    pub skipped: Vec<(String, u64)>,
    /// Whether the snapshot is in Consul's record format.
    pub is_consul_format: bool,
}

impl SnapshotContents {
    /// Returns the lowest cluster version (the feature level that all servers support) at which every server
    /// restores this snapshot identically.
    pub fn min_cluster_version(&self) -> u32 {
        let versions = self.state.services().map(|service| service.min_cluster_version());
        let nodes = self.state.nodes().map(|node| node.min_cluster_version());
        let sessions = self.state.sessions().map(|session| session.min_cluster_version());
        let staged = self.state.has_staged_acl_changes().then_some(2);
        versions
            .chain(nodes)
            .chain(sessions)
            .chain(staged)
            .max()
            .unwrap_or(0)
    }
}

/// Reads a snapshot file, verifies it completely, and returns its contents, with all values in memory.
///
/// # Errors
///
/// Returns an [`ArchiveError`] if the file is unreadable or corrupt, or if its rows do not form a valid
/// state.
pub fn read(source: impl Read) -> Result<SnapshotContents, ArchiveError> {
    read_with(source, &ValueLoader::default(), u64::MAX)
}

/// Reads a snapshot file like [`read`], and passes each large value to `values` as it arrives. On failure, the
/// values that were stored are released.
///
/// # Errors
///
/// Also returns [`ArchiveError::Value`] if a value cannot be stored, and [`ArchiveError::TooLarge`] as soon as the
/// rows are known to need more than `memory_max_bytes`.
pub fn read_with(
    source: impl Read,
    values: &ValueLoader,
    memory_max_bytes: u64,
) -> Result<SnapshotContents, ArchiveError> {
    let (meta, (state, skipped)) = crate::tar_container::read_container(source, |state_bin| {
        parse_state_bin(state_bin, values, memory_max_bytes)
    })?;
    state.validate_for_restore().map_err(ArchiveError::content)?;
    Ok(SnapshotContents {
        meta,
        state,
        is_consul_format: skipped.is_some(),
        skipped: skipped.unwrap_or_default(),
    })
}

type SkippedRecords = Vec<(String, u64)>;

/// Parses `state.bin`. Returns the state and, for a Consul snapshot only, the counts of skipped records.
fn parse_state_bin(
    state_bin: &mut dyn BufRead,
    values: &ValueLoader,
    memory_max_bytes: u64,
) -> Result<(State, Option<SkippedRecords>), ArchiveError> {
    let mut source = MsgpackReader::new(state_bin);
    let last_index = read_last_index(&mut source)?;
    let mut next = source.byte()?;
    if next == Some(LICTOR_RECORD) {
        let loader = SnapshotLoader::new(memory_max_bytes)
            .with_values(values.clone())
            .without_history();
        return Ok((read_lictor_records(&mut source, loader)?, None));
    }
    let mut importer = ConsulImporter::new(values.clone());
    while let Some(kind) = next {
        let start = source.read_bytes;
        let record = source.value()?;
        importer.add_record(kind, &record, source.read_bytes - start)?;
        if importer.min_memory_bytes() > memory_max_bytes {
            return Err(ArchiveError::TooLarge(memory_max_bytes));
        }
        next = source.byte()?;
    }
    let meta = MetaRow {
        applied_index: last_index,
        ..MetaRow::default()
    };
    let skipped = importer.skipped();
    Ok((importer.finish(meta)?, Some(skipped)))
}

/// Reads the header map at the start of `state.bin` and returns its `LastIndex`.
pub(crate) fn read_last_index(source: &mut MsgpackReader<'_>) -> Result<u64, ArchiveError> {
    let header = source.value()?;
    let index = header.field("LastIndex");
    index
        .uint()
        .filter(|_| !index.is_nil())
        .ok_or_else(|| consul::corrupt("snapshot header has no LastIndex field"))
}

/// Loads the state from Lictor's own records. The caller has already consumed the type byte of the first
/// record.
fn read_lictor_records(
    source: &mut MsgpackReader<'_>,
    mut receiver: SnapshotLoader,
) -> Result<State, ArchiveError> {
    let mut bytes = Vec::new();
    loop {
        source.bytes_into(RECORD_MAX_BYTES, &mut bytes)?;
        let progress = receiver.push(&bytes)?;
        match source.byte()? {
            Some(LICTOR_RECORD) if progress == DecodeStatus::More => {}
            None if progress == (DecodeStatus::Done { unused: 0 }) => return Ok(receiver.finish()?.state),
            None if progress == DecodeStatus::More => return Err(SnapshotError::Truncated.into()),
            _ => {
                return Err(consul::corrupt(
                    "unexpected data after the last record of the snapshot",
                ));
            }
        }
    }
}
