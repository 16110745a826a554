use lictor_proto::{RaftId, ReadyNo, Term};

use super::*;
use crate::{EntryKind, HardState, Input, LogEntry, LogTask, LogWriter, MemLog, MonoTime, Output, SimDisk};

const ME: RaftId = RaftId(1);

fn entry(index: u64, term: u64) -> LogEntry {
    let data = bytes::Bytes::from(format!("entry {index}"));
    LogEntry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Normal,
        data,
    }
}

/// Returns a disk whose log has entries 1 to `last` in term 1, and the given commit index.
fn disk(last: u64, commit: u64) -> SimDisk {
    let disk = SimDisk::default();
    let (_, _, mut writer) = MemLog::open(&disk).unwrap().split();
    for index in 1..=last {
        let hard_state = HardState {
            term: Term(1),
            vote: ME,
            commit: LogIndex(commit.min(index)),
        };
        let (ready_no, messages) = (ReadyNo(index), Vec::new());
        let entries = vec![entry(index, 1)];
        let task = LogTask {
            ready_no,
            entries,
            hard_state: Some(hard_state),
            must_sync: true,
            messages,
        };
        writer.append(&[task]).unwrap();
    }
    disk
}

fn state(index: u64, term: u64, installed: bool) -> StateMetadata {
    StateMetadata {
        applied: LogPosition::new(index, term),
        installed,
        members: Membership::from_voters([ME, RaftId(2)]),
    }
}

fn open_core(disk: &SimDisk, state: &StateMetadata) -> Result<Core<crate::MemReader>, OpenError> {
    open(MemLog::open(disk)?, Config::new(ME, 1), state).map(|(core, _)| core)
}

fn open_error(disk: &SimDisk, state: &StateMetadata) -> String {
    open_core(disk, state).map(|_| ()).unwrap_err().to_string()
}

#[test]
fn commit_index_is_at_least_the_flushed_applied_index() {
    let core = open_core(&disk(10, 3), &state(7, 1, false)).unwrap();

    assert_eq!(core.status().commit, LogIndex(7));
    assert_eq!(core.status().applied, LogIndex(7));
}

#[test]
fn higher_persisted_commit_index_is_kept() {
    let core = open_core(&disk(10, 9), &state(7, 1, false)).unwrap();

    assert_eq!(
        (core.status().commit, core.status().applied),
        (LogIndex(9), LogIndex(7))
    );
}

#[test]
fn installed_state_ahead_of_the_log_resets_the_log() {
    let disk = disk(10, 3);
    let state = state(25, 4, true);

    let core = open_core(&disk, &state).unwrap();

    let status = core.status();
    assert_eq!(
        (status.first, status.last, status.commit),
        (LogIndex(26), LogIndex(25), LogIndex(25))
    );
    let (reopened, _, _) = MemLog::open(&disk).unwrap().split();
    assert_eq!(
        (reopened.truncated, reopened.last),
        (state.applied, state.applied),
        "the log reset should be durable"
    );
    assert_eq!(
        reopened.hard_state.vote, ME,
        "the log reset should preserve the vote"
    );
    assert_eq!(reopened.hard_state.term, Term(1));
}

#[test]
fn installed_state_replaces_a_diverged_log() {
    let core = open_core(&disk(10, 3), &state(8, 4, true)).unwrap();

    assert_eq!(core.status().last, LogIndex(8));
}

#[test]
fn installed_state_within_the_log_does_not_reset_it() {
    let core = open_core(&disk(10, 3), &state(8, 1, true)).unwrap();

    assert_eq!(core.status().last, LogIndex(10));
}

#[test]
fn log_that_ends_before_the_applied_index_is_rejected() {
    let text = open_error(&disk(10, 3), &state(11, 1, false));

    assert_eq!(
        text,
        "the Raft log has lost acknowledged entries: it ends at index 10, but the applied state \
         shows that it had reached index 11"
    );
}

#[test]
fn empty_log_with_an_applied_state_is_rejected() {
    assert!(open_error(&SimDisk::default(), &state(2, 1, false)).contains("ends at index 0"));
}

#[test]
fn log_that_diverges_from_the_state_is_rejected() {
    assert!(
        open_error(&disk(10, 3), &state(8, 4, false))
            .starts_with("the state does not match the Raft log: the state last applied entry 8 of term 4")
    );
}

#[test]
fn log_compacted_past_the_state_is_rejected() {
    let disk = disk(10, 10);
    let (_, _, mut writer) = MemLog::open(&disk).unwrap().split();
    writer.compact(LogPosition::new(6, 1)).unwrap();

    assert!(open_error(&disk, &state(4, 1, false)).starts_with("the Raft log is compacted up to index 6"));
    assert!(open_core(&disk, &state(6, 1, false)).is_ok());
}

#[test]
fn torn_write_is_truncated() {
    for seed in 0..100 {
        let disk = disk(10, 3);
        let (_, _, mut writer) = MemLog::open(&disk).unwrap().split();
        let entries = (11..60).map(|index| entry(index, 1)).collect();
        let (ready_no, messages) = (ReadyNo(9), Vec::new());
        writer
            .append(&[LogTask {
                ready_no,
                entries,
                hard_state: None,
                must_sync: false,
                messages,
            }])
            .unwrap();
        disk.crash(seed);

        let core = open_core(&disk, &state(7, 1, false)).unwrap();

        let last = core.status().last;
        assert!(
            last == LogIndex(10) || last == LogIndex(59),
            "a batch should be recovered completely or not at all, but the log ends at {last}"
        );
    }
}

#[test]
fn reordered_unsynced_batches_count_as_a_torn_write() {
    let mut later_survived = 0;
    for seed in 0..300 {
        let disk = disk(10, 3);
        let (_, _, mut writer) = MemLog::open(&disk).unwrap().split();
        for index in 11..40 {
            let (ready_no, messages) = (ReadyNo(index), Vec::new());
            let entries = vec![entry(index, 1)];
            writer
                .append(&[LogTask {
                    ready_no,
                    entries,
                    hard_state: None,
                    must_sync: false,
                    messages,
                }])
                .unwrap();
        }
        disk.crash(seed);
        let length = disk.len_bytes();

        let core = open_core(&disk, &state(7, 1, false)).unwrap();

        assert!(core.status().last >= LogIndex(10), "seed {seed}");
        later_survived += usize::from(disk.len_bytes() < length && core.status().last < LogIndex(30));
    }
    assert!(
        later_survived > 10,
        "only {later_survived} crashes left data after a lost batch"
    );
}

#[test]
fn invalid_record_before_a_sync_mark_is_corruption() {
    let intact = disk(20, 3);
    let length = intact.len_bytes();
    let mut proven = 0;
    for at in 0..length {
        let corrupted = disk(20, 3);
        corrupted.corrupt_byte(at);

        // Open with a state machine that has applied only index 1, so that only the synced indexes recorded
        // in the log itself can reveal lost entries.
        match open_core(&corrupted, &state(1, 1, true)) {
            // A record proves only that the batches before it were synced, so corruption in the last two
            // batches may look like a torn write.
            Ok(core) => assert!(
                core.status().last >= LogIndex(18),
                "after corrupting byte {at}, the log opened with last index {}",
                core.status().last
            ),
            Err(OpenError::LogLost { .. }) => proven += 1,
            Err(other) => panic!("unexpected error after corrupting byte {at}: {other}"),
        }
    }
    assert!(
        proven > length * 3 / 4,
        "only {proven} of {length} corrupted bytes were detected"
    );
}

#[test]
fn new_cluster_starts_at_the_bootstrap_position() {
    let mut core = open_core(
        &SimDisk::default(),
        &StateMetadata::bootstrap(Membership::from_voters([ME])),
    )
    .unwrap();
    let mut out = Vec::new();

    core.handle(Input::Start, MonoTime(0), &mut out);

    let Some(Output::Append(task)) = out.iter().find(|output| matches!(output, Output::Append(_))) else {
        panic!("expected an append task in {out:?}");
    };
    assert_eq!(task.entries[0].index, LogIndex(2));
    assert_eq!(
        task.hard_state.map(|state| (state.term, state.vote)),
        Some((Term(2), ME))
    );
}

#[test]
fn restarted_sole_voter_reapplies_unflushed_entries() {
    let disk = disk(10, 3);
    let members = Membership::from_voters([ME]);
    let state = StateMetadata {
        applied: LogPosition::new(4, 1),
        installed: false,
        members,
    };
    let (mut core, mut writer) = open(MemLog::open(&disk).unwrap(), Config::new(ME, 2), &state).unwrap();
    let (mut out, mut applied) = (Vec::new(), Vec::new());
    core.handle(Input::Start, MonoTime(0), &mut out);

    while !out.is_empty() {
        for output in std::mem::take(&mut out) {
            match output {
                Output::Append(task) => {
                    writer.append(std::slice::from_ref(&task)).unwrap();
                    core.handle(Input::Persisted(task.ready_no), MonoTime(1), &mut out);
                }
                Output::Apply(batch) => applied.extend(batch.into_iter().map(|entry| entry.index.0)),
                _ => {}
            }
        }
    }

    assert_eq!(applied, (5..=11).collect::<Vec<_>>());
}

fn config_synced_through(index: u64, term: u64, vote: RaftId) -> Config {
    let log_watermark = LogWatermark {
        term: Term(term),
        vote,
        last: LogPosition::new(index, 1),
    };
    Config {
        log_watermark,
        ..Config::new(ME, 2)
    }
}

#[test]
fn member_whose_log_lost_its_end_keeps_its_vote_and_does_not_campaign() {
    for (synced, is_lost) in [(10, false), (11, true)] {
        let config = config_synced_through(synced, 5, RaftId(2));
        let (mut core, _) = open(MemLog::open(&disk(10, 3)).unwrap(), config, &state(3, 1, false)).unwrap();
        let watermark = core.log_watermark();
        assert_eq!((watermark.term, watermark.vote), (Term(5), RaftId(2)));

        for tick in 0..100 {
            core.handle(Input::Tick, MonoTime(tick * 20), &mut Vec::new());
        }

        assert_eq!(core.acked_positions().contains(ME), is_lost);
        assert_eq!(core.status().is_candidate, !is_lost);
    }
}

#[test]
fn sole_voter_whose_log_lost_its_end_is_rejected() {
    let state = StateMetadata::bootstrap(Membership::from_voters([ME]));

    let opened = open(
        MemLog::open(&disk(10, 3)).unwrap(),
        config_synced_through(11, 1, ME),
        &state,
    );

    assert!(matches!(opened, Err(OpenError::LogLost { .. })));
}
