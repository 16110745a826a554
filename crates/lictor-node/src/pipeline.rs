//! The write pipeline: the Raft thread, the log thread that syncs the Raft log, the apply thread, and the
//! checkpoint thread that writes the applied state to disk.
//!
//! They are dedicated OS threads, because their work blocks or is CPU-bound, and a stalled request task must
//! never delay them. Each thread owns its data. They communicate only through mailboxes and the values that
//! they publish in [`Replica`](crate::published_state::Replica).

pub(crate) mod abort_on_failure;
pub(crate) mod apply;
pub(crate) mod checkpoint;
pub(crate) mod log;
pub(crate) mod mem_checkpoint;
pub(crate) mod raft;
pub(crate) mod stage;

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::thread::JoinHandle;
use std::time::Duration;

use lictor_core::{CheckpointStore, ClusterMembership, ReadWatermark, Server};
use lictor_proto::v1::ServerRow;
use lictor_raft::{LogPosition, LogStore, StateMetadata};
use lictor_state::State;

use crate::clock::now;
use crate::mailbox::Mailbox;
use crate::pipeline::apply::{ApplyWork, ApplyWorker};
use crate::pipeline::checkpoint::{BACKLOG_BYTES, CheckpointThread, CheckpointWork};
use crate::pipeline::log::{LogWork, LogWorker};
use crate::pipeline::raft::RaftThread;
use crate::pipeline::stage::Stage;
use crate::published_state::Replica;
use crate::subsystem_wiring::Subsystems;

/// The state from which a node starts.
#[derive(Debug)]
pub struct InitialState {
    /// Raft settings.
    pub raft: lictor_raft::Config,
    /// The state machine, as loaded from the checkpoint.
    pub state: State,
    /// Membership as of the last entry applied to `state`.
    pub membership: ClusterMembership,
    /// Whether the state machine was loaded as a whole, for example from a Raft snapshot, instead of being
    /// built from this server's log.
    pub installed: bool,
    /// The highest log position served to readers before the restart.
    pub read_watermark: ReadWatermark,
}

impl InitialState {
    /// Returns the initial state of a new cluster with `servers` as its voters.
    pub fn bootstrap(raft: lictor_raft::Config, servers: impl IntoIterator<Item = ServerRow>) -> Self {
        let mut state = State::default();
        state.apply_empty(LogPosition::BOOTSTRAP.index, LogPosition::BOOTSTRAP.term);
        Self {
            raft,
            state,
            membership: ClusterMembership::initial(servers),
            installed: true,
            read_watermark: ReadWatermark::default(),
        }
    }

    /// Makes the state treat the values that belong in the value store of `checkpoint` as large.
    fn for_store(mut self, checkpoint: &impl CheckpointStore) -> Self {
        if let Some(values) = checkpoint.value_store() {
            self.state.set_large_value_min_bytes(values.value_min_bytes());
        }
        self
    }
}

/// The reason why a node failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The Raft log cannot be opened or is inconsistent with the state.
    #[error(transparent)]
    Log(#[from] lictor_raft::OpenError),
    /// The operating system failed to spawn a thread.
    #[error("failed to spawn thread: {0}")]
    Thread(#[source] io::Error),
}

/// The stages of the write pipeline, before they are assigned to threads.
pub(crate) struct Pipeline<S: LogStore, C> {
    pub(crate) raft: RaftThread<S::Reader, S::Writer>,
    pub(crate) log: Arc<Stage<LogWork, LogWorker<S::Writer>>>,
    pub(crate) apply: Arc<Stage<ApplyWork, ApplyWorker>>,
    pub(crate) checkpoint_thread: CheckpointThread<C>,
}

/// Handles for reading the backlog of each pipeline stage.
#[derive(Debug)]
pub(crate) struct StageBacklogs {
    pub(crate) log: Arc<AtomicUsize>,
    pub(crate) apply: Arc<AtomicUsize>,
    pub(crate) checkpoint: Arc<Mailbox<CheckpointWork>>,
}

impl<S: LogStore, C: CheckpointStore> Pipeline<S, C> {
    /// Makes the initial state visible to readers and builds the pipeline stages, without spawning their
    /// threads.
    pub(crate) fn new(
        subsystems: &Arc<Subsystems>,
        initial: InitialState,
        log: S,
        checkpoint: C,
    ) -> Result<Self, StartError> {
        let InitialState {
            mut raft,
            state,
            membership,
            installed,
            read_watermark,
        } = initial.for_store(&checkpoint);
        let (index, term) = state.applied();
        let mark = StateMetadata {
            applied: LogPosition { index, term },
            installed,
            members: membership.members().clone(),
        };
        let (tick, replica) = (Duration::from_millis(raft.tick_ms), &subsystems.replica);
        restore_read_watermark(&read_watermark, &mut raft, replica);
        let (mut core, writer) = lictor_raft::open(log, raft, &mark)?;
        core.set_read_error_handler(|error| {
            abort_on_failure::log_failed("failed to read the Raft log", error)
        });
        // Persist a loss of entries before the log is written, because a later term in the log would hide it.
        read_watermark.update_acknowledged(core.acked_positions(), replica.me);
        read_watermark.persist_acknowledged();
        read_watermark.record_synced(core.log_watermark(), true);
        subsystems.log_tails.source.set_reader(core.log_reader());
        // Setting the read watermark cannot fail, because the pipeline starts only once.
        let _ = replica.read_watermark.set(read_watermark);
        let membership = Arc::new(membership);
        subsystems.transport.set_membership(Arc::clone(&membership));
        replica.timers.restart(&state, || replica.clock.now());
        replica.view.store(Arc::new(state.clone()));
        replica.raft_status.set_applied(index);
        subsystems.proposer.recent.lock().skip_to(index);
        let checkpoint_inbox = Arc::new(Mailbox::new(BACKLOG_BYTES));
        // Pushing cannot fail, because the mailbox is new.
        let _ = checkpoint_inbox.push(CheckpointWork::MoveLoadedValues(Box::new(state.clone())));
        let checkpoint_thread = CheckpointThread::new(subsystems, Arc::clone(&checkpoint_inbox), checkpoint);
        core.set_disk_budget(replica.measure_disk().1);
        let apply = ApplyWorker::new(
            subsystems,
            Arc::clone(&checkpoint_inbox),
            state,
            Arc::clone(&membership),
        );
        let apply = Arc::new(Stage::new(apply));
        let log = Arc::new(Stage::new(LogWorker {
            replica: Arc::clone(replica),
            transport: Arc::clone(&subsystems.transport),
            writer,
        }));
        let raft = RaftThread {
            subsystems: Arc::clone(subsystems),
            server: Server::new(
                core,
                tick,
                membership,
                Arc::clone(&replica.timers),
                replica.clock.elapsed(),
            ),
            log: Arc::clone(&log),
            apply: Arc::clone(&apply),
            checkpoint: Arc::clone(&checkpoint_inbox),
            record_acks_at: now(),
            acl_inputs: Box::new(raft::system_acl_inputs),
            actions: Vec::new(),
        };
        replica.raft_status.set_started();
        Ok(Self {
            raft,
            log,
            apply,
            checkpoint_thread,
        })
    }

    /// Returns the handles for reading the backlog of each stage.
    pub(crate) fn backlogs(&self) -> StageBacklogs {
        StageBacklogs {
            log: self.log.backlog(),
            apply: self.apply.backlog(),
            checkpoint: self.checkpoint_thread.inbox(),
        }
    }

    /// Spawns the threads of all stages.
    pub(crate) fn spawn(self) -> Result<[JoinHandle<()>; 4], StartError> {
        let Self {
            mut raft,
            log,
            apply,
            checkpoint_thread,
        } = self;
        raft.start();
        let inbox = checkpoint_thread.inbox();
        Ok([
            spawn("checkpoint", move || checkpoint_thread.run())?,
            spawn("apply", move || {
                apply.run();
                inbox.close();
            })?,
            spawn("log", move || log.run())?,
            spawn("raft", move || raft.run())?,
        ])
    }
}

/// Passes the log positions that were recorded before the restart to Raft and to the check for stale reads.
fn restore_read_watermark(read_watermark: &ReadWatermark, raft: &mut lictor_raft::Config, replica: &Replica) {
    raft.acked_positions = read_watermark.acknowledged();
    raft.log_watermark = read_watermark.synced();
    if let Some(was_applied) = read_watermark.at_startup() {
        replica.raft_status.allow_stale_reads_from(was_applied.index);
        raft.known_applied = was_applied;
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>, StartError> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map_err(StartError::Thread)
}
