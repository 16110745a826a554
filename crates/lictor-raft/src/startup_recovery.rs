//! Startup recovery: reconciles the Raft log with the state machine, which are persisted independently.

use lictor_proto::{LogIndex, RaftId};

use crate::{
    Config, Core, LogError, LogPosition, LogReader, LogStore, LogWatermark, LogWriter as _, Membership,
    RecoveredLog,
};

/// The applied position and membership of the durable state.
#[derive(Debug, Clone)]
pub struct StateMetadata {
    /// The last entry included in the durable (flushed) state.
    pub applied: LogPosition,
    /// Whether the state was installed as a whole at `applied`, by a snapshot or bootstrap, instead of by
    /// applying entries. If so, the log may not have reached `applied` yet.
    pub installed: bool,
    /// The membership as of `applied`.
    pub members: Membership,
}

impl StateMetadata {
    /// Returns the metadata of a new cluster's empty state, with the given initial members.
    ///
    /// No log entry records the initial members, so a member that joins later must receive a snapshot first.
    /// The state therefore starts at index 1, term 1, which leaves a gap that only a snapshot can fill.
    pub fn bootstrap(members: Membership) -> Self {
        Self {
            applied: LogPosition::BOOTSTRAP,
            installed: true,
            members,
        }
    }
}

/// The reason why [`open`] failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The log could not be read or reset.
    #[error(transparent)]
    Log(#[from] LogError),
    /// Acknowledged entries are missing from the end of the log.
    #[error(
        "the Raft log has lost acknowledged entries: it ends at index {last}, but {proof} shows that \
         it had reached index {proven}"
    )]
    LogLost {
        /// The log's current last index.
        last: LogIndex,
        /// An index that the log is known to have reached.
        proven: LogIndex,
        /// The source that shows that the log once reached index `proven`, such as "its persisted commit
        /// index".
        proof: &'static str,
    },
    /// The log and the state disagree about an applied entry.
    #[error("the state does not match the Raft log: the state last applied {state}, but the log has {log}")]
    Diverged {
        /// The last entry applied to the state.
        state: LogPosition,
        /// The log's entry at the same index.
        log: LogPosition,
    },
    /// The log was compacted beyond the state's applied index.
    #[error(
        "the Raft log is compacted up to index {first}, but the state has only applied index {state}: \
     the entries in between are lost"
    )]
    Gap {
        /// The index of the last compacted entry.
        first: LogIndex,
        /// The state's applied index.
        state: LogIndex,
    },
    /// raft-rs rejected the configuration or the membership.
    #[error("failed to start Raft: {0}")]
    Raft(String),
}

/// Reconciles the log with the state. Returns the core for the Raft thread and the writer for the log thread.
///
/// If [`Config::log_watermark`] shows that the log has lost its end, the member starts with its last term and vote,
/// and does not vote again until a leader has resent the entries. The caller must then persist
/// [`Core::acked_positions`] before the log is written.
///
/// # Errors
///
/// Returns an [`OpenError`]. Except for [`OpenError::Raft`] and an I/O failure in [`OpenError::Log`], an
/// error indicates corruption that a restart cannot fix.
pub fn open<S: LogStore>(
    store: S,
    config: Config,
    state: &StateMetadata,
) -> Result<(Core<S::Reader>, S::Writer), OpenError> {
    let (mut log, reader, mut writer) = store.split();
    let Findings {
        needs_reset,
        has_lost_end,
    } = examine(&log, &reader, config.id, &config.log_watermark, state)?;
    if needs_reset {
        writer.reset(state.applied)?;
        (log.truncated, log.last) = (state.applied, state.applied);
    }
    let watermark = config.log_watermark;
    (log.hard_state.term, log.hard_state.vote) =
        (log.hard_state.term, log.hard_state.vote).max((watermark.term, watermark.vote));
    // A commit index change alone is not synced, so the flushed state may be ahead of the persisted commit
    // index.
    log.hard_state.commit = log.hard_state.commit.max(state.applied.index);
    let known_applied = config.known_applied;
    // Raise the commit index to the entry known to be applied before the restart, if the log has it with the
    // same term. By the Log Matching Property, all earlier entries then match too.
    if known_applied.index > log.hard_state.commit
        && known_applied.index <= log.last.index
        && reader.term(known_applied.index)? == known_applied.term
    {
        log.hard_state.commit = known_applied.index;
    }
    log.hard_state.term = log.hard_state.term.max(log.last.term);
    let mut core =
        Core::new(config, reader, &log, state).map_err(|error| OpenError::Raft(error.to_string()))?;
    if has_lost_end {
        core.record_lost_end(watermark.last);
    }
    Ok((core, writer))
}

/// Performs the checks of [`open`] for member `id`, without writing to the log. Returns the log's reader, and the
/// indexes of the entries that follow `state`.
///
/// # Errors
///
/// Fails like [`open`].
pub fn verify<S: LogStore>(
    store: S,
    id: RaftId,
    watermark: &LogWatermark,
    state: &StateMetadata,
) -> Result<(S::Reader, std::ops::Range<LogIndex>), OpenError> {
    let (log, reader, _) = store.split();
    let findings = examine(&log, &reader, id, watermark, state)?;
    let last = if findings.needs_reset {
        state.applied
    } else {
        log.last
    };
    Ok((
        reader,
        LogIndex(state.applied.index.0 + 1)..LogIndex(last.index.0 + 1),
    ))
}

/// The conditions of a log from which a member can start.
struct Findings {
    /// Whether an installed state replaces the log.
    needs_reset: bool,
    /// Whether fsynced entries are missing from the end of the log, which a leader must resend.
    has_lost_end: bool,
}

fn examine<R: LogReader>(
    log: &RecoveredLog,
    reader: &R,
    id: RaftId,
    watermark: &LogWatermark,
    state: &StateMetadata,
) -> Result<Findings, OpenError> {
    check_log_end(log)?;
    let needs_reset = !log_covers_state(log, reader, state)?;
    if !needs_reset && log.truncated.index > state.applied.index {
        return Err(OpenError::Gap {
            first: log.truncated.index,
            state: state.applied.index,
        });
    }
    let last = if needs_reset { state.applied } else { log.last };
    let has_lost_end = watermark.proves_lost_entries(log.hard_state.term, last);
    // A sole voter has no leader that could resend the entries.
    if has_lost_end && state.members.is_sole_voter(id) {
        return Err(OpenError::LogLost {
            last: last.index,
            proven: watermark.last.index,
            proof: "the file WATERMARKS",
        });
    }
    Ok(Findings {
        needs_reset,
        has_lost_end,
    })
}

/// Checks that the log has not lost entries: it must reach both the last index recorded as synced and the
/// persisted commit index.
fn check_log_end(log: &RecoveredLog) -> Result<(), OpenError> {
    let proofs = [
        (log.synced_through, "the log's record of its last fsynced index"),
        (log.hard_state.commit, "the log's persisted commit index"),
    ];
    for (proven, proof) in proofs {
        if log.last.index < proven {
            return Err(OpenError::LogLost {
                last: log.last.index,
                proven,
                proof,
            });
        }
    }
    Ok(())
}

/// Returns `true` if the log contains, or has compacted, the state's last entry.
///
/// Returns `false` if it does not and the state was installed from a snapshot. The process then crashed between
/// the installation and the log reset, so the state takes precedence. A state that was not installed from a
/// snapshot was built from durable log entries, so a missing or different entry is an error.
fn log_covers_state<R: LogReader>(
    log: &RecoveredLog,
    reader: &R,
    state: &StateMetadata,
) -> Result<bool, OpenError> {
    let index = state.applied.index;
    if index > log.last.index {
        let proof = "the applied state";
        let lost = OpenError::LogLost {
            last: log.last.index,
            proven: index,
            proof,
        };
        return if state.installed { Ok(false) } else { Err(lost) };
    }
    if index < log.truncated.index {
        return Ok(true);
    }
    let term = if index == log.truncated.index {
        log.truncated.term
    } else {
        reader.term(index)?
    };
    let log = LogPosition { index, term };
    if term == state.applied.term {
        Ok(true)
    } else if state.installed {
        Ok(false)
    } else {
        Err(OpenError::Diverged {
            state: state.applied,
            log,
        })
    }
}

#[cfg(test)]
mod tests;
