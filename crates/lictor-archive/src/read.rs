//! Loads a snapshot file into a state.

use std::io::{BufRead, Read};

use lictor_proto::v1::MetaRow;
use lictor_state::State;
use lictor_state::snapshot::{Progress, Receiver, SnapshotError};

use crate::consul::{self, Import};
use crate::msgpack::Source;
use crate::{ArchiveError, LICTOR_RECORD, Meta, UNPACKED_MAX_BYTES};

/// Maximum payload size of one Lictor record, in bytes.
pub(crate) const RECORD_MAX_BYTES: usize = 1 << 20;

/// The verified contents of a snapshot file.
#[derive(Debug)]
pub struct Contents {
    /// The snapshot's metadata.
    pub meta: Meta,
    /// The loaded state. Its applied index is from the cluster that saved the snapshot.
    pub state: State,
    /// Name and count of each Consul record type that Lictor does not support and skipped.
    pub left_out: Vec<(String, u64)>,
    /// Whether the snapshot is in Consul's record format.
    pub is_consuls: bool,
}

impl Contents {
    /// Returns the minimum cluster version at which all servers restore this snapshot identically. Older
    /// builds skip the ACL objects and prepared queries of a Consul snapshot.
    pub fn level(&self) -> u32 {
        let has_queries = || self.state.prepared_queries().next().is_some();
        let has_authors = || {
            self.state.kv_list(b"").any(|row| row.author().is_some())
                || self.state.lock_waits().any(|row| row.author.is_some())
        };
        if self.state.has_acl() || self.is_consuls && has_queries() || has_authors() {
            2
        } else {
            self.state
                .services()
                .map(|service| service.level())
                .max()
                .unwrap_or(0)
        }
    }
}

/// Reads a snapshot file, verifies it completely, and returns its contents.
///
/// # Errors
///
/// Returns an [`ArchiveError`] if the file is unreadable or corrupt, or if its rows do not form a valid
/// state.
pub fn read(source: impl Read) -> Result<Contents, ArchiveError> {
    let (meta, (state, left_out)) = crate::open::open(source, content)?;
    state.check_archive().map_err(ArchiveError::content)?;
    Ok(Contents {
        meta,
        state,
        is_consuls: left_out.is_some(),
        left_out: left_out.unwrap_or_default(),
    })
}

type LeftOut = Vec<(String, u64)>;

/// Parses `state.bin`. Returns the state and, for a Consul snapshot only, the counts of skipped records.
fn content(state_bin: &mut dyn BufRead) -> Result<(State, Option<LeftOut>), ArchiveError> {
    let mut source = Source::new(state_bin);
    let last_index = last_index(&mut source)?;
    let mut next = source.byte()?;
    if next == Some(LICTOR_RECORD) {
        return Ok((stream(&mut source)?, None));
    }
    let mut import = Import::default();
    while let Some(kind) = next {
        import.take(kind, &source.value()?)?;
        next = source.byte()?;
    }
    let meta = MetaRow {
        applied_index: last_index,
        ..MetaRow::default()
    };
    let left_out = import.left_out();
    Ok((import.finish(meta)?, Some(left_out)))
}

/// Reads the header map at the start of `state.bin` and returns its `LastIndex`.
pub(crate) fn last_index(source: &mut Source<'_>) -> Result<u64, ArchiveError> {
    let head = source.value()?;
    let index = head.field("LastIndex");
    index
        .uint()
        .filter(|_| !index.is_nil())
        .ok_or_else(|| consul::damaged("header has no LastIndex"))
}

/// Loads the state from Lictor's own records. The caller has already consumed the type byte of the first
/// record.
fn stream(source: &mut Source<'_>) -> Result<State, ArchiveError> {
    let mut receiver = Receiver::new(UNPACKED_MAX_BYTES);
    let mut bytes = Vec::new();
    loop {
        source.bytes_into(RECORD_MAX_BYTES, &mut bytes)?;
        let progress = receiver.push(&bytes)?;
        match source.byte()? {
            Some(LICTOR_RECORD) if progress == Progress::More => {}
            None if progress == (Progress::Done { unused: 0 }) => return Ok(receiver.finish()?.state),
            None if progress == Progress::More => return Err(SnapshotError::CutOff.into()),
            _ => return Err(consul::damaged("unexpected data after the last record")),
        }
    }
}
