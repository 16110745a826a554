//! The start of a simulated process. It runs only the membership state machine until it has a cluster, and then starts the
//! pipeline.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use lictor_core::address;
use lictor_node::{
    BootstrapStore, ClusterMembership, Identity, InitialState, JoinSettings, NodeOptions, ReadWatermark,
    SimMember, SimNode,
};
use lictor_proto::RaftId;
use lictor_proto::v1::{BootstrapRecord, ServerRow};
use lictor_raft::Config;
use lictor_state::State;
use parking_lot::Mutex;

use super::corruption::REPAIR_ID_STEP;
use super::disk::{LogEvents, RecordingLog};
use super::tasks::Tasks;
use super::transport::SimTransport;
use super::values::{Reader, SCRUB, SimValueStore};
use super::{Micros, Process, ServerAction, ServerEvent, SimContext, SimServer, configure, restore};
use crate::invariants::{CheckResult, InvariantViolation};
use crate::request::{Packet, PeerMessage, ProcessId, Sender};

/// Maximum number of blocking queries per server. With so few, the simulated apply thread always wakes them
/// directly instead of delegating to the watch registry's real thread, whose timing the seed could not
/// control.
const BLOCKING_QUERIES_MAX: usize = 16;
/// Interval at which a process without a pipeline checks its timers.
const POLL_INTERVAL: Micros = 20_000;

/// The file that holds the bootstrap record. Clones share it.
#[derive(Debug, Clone, Default)]
pub(super) struct RecordFile(Arc<Mutex<Option<BootstrapRecord>>>);

impl RecordFile {
    pub(super) fn image(&self) -> Self {
        Self(Arc::new(Mutex::new(self.0.lock().clone())))
    }
}

impl BootstrapStore for RecordFile {
    fn load(&self) -> io::Result<Option<BootstrapRecord>> {
        Ok(self.0.lock().clone())
    }

    fn save(&self, record: Option<&BootstrapRecord>) -> io::Result<()> {
        *self.0.lock() = record.cloned();
        Ok(())
    }
}

/// A process that has no cluster yet.
pub(super) struct Joining {
    member: SimMember,
    tasks: Tasks,
    pub(super) transport: Arc<SimTransport>,
    values: Arc<SimValueStore>,
}

/// Returns the address of the host with this number, as `host:port`.
pub(crate) fn host_address(host: u64) -> String {
    address(&identity(0, host).to_member(RaftId(0)))
}

fn identity(raft_id: u64, host: u64) -> Identity {
    let id = raft_id % REPAIR_ID_STEP;
    Identity {
        node: format!("server-{id}"),
        node_id: id.to_string(),
        datacenter: "dc1".to_owned(),
        address: format!("host-{host}"),
        server_port: 8300,
        http_address: String::new(),
    }
}

/// Returns the record of the server `raft_id` on `host`, whose build supports cluster versions up to `max_version`.
pub(crate) fn member(raft_id: u64, host: u64, max_version: u32) -> ServerRow {
    ServerRow {
        max_cluster_version: max_version,
        ..identity(raft_id, host).to_member(RaftId(raft_id))
    }
}

impl SimServer {
    /// Returns whether the server has bootstrapped or joined a cluster.
    pub(crate) fn has_cluster(&self) -> bool {
        self.record
            .0
            .lock()
            .as_ref()
            .is_some_and(|record| record.is_complete)
    }

    /// Starts the process.
    pub(crate) fn start(&mut self, context: &mut SimContext<'_>) -> CheckResult {
        self.incarnation += 1;
        self.checkpoint.volume = Arc::clone(&self.volume);
        let values = Arc::new(self.checkpoint.values.reopen(self.volume.is_finite(), context));
        self.checkpoint.values = Arc::clone(&values);
        let me = Sender {
            process: ProcessId {
                machine: self.id,
                incarnation: self.incarnation,
            },
            server: member(self.raft_id, self.host, self.max_version),
        };
        let transport = Arc::new(SimTransport::new(me, Arc::clone(&values)));
        let options = NodeOptions {
            identity: identity(self.raft_id, self.host),
            raft_id: RaftId(self.raft_id),
            limit_watches: BLOCKING_QUERIES_MAX,
            staging_dir: PathBuf::new(),
        };
        let settings = JoinSettings {
            expect: self.expect,
            has_join_addresses: !self.join_addresses.is_empty(),
            ..JoinSettings::default()
        };
        let link = Arc::clone(&transport);
        let member = SimMember::new(options, link, self.clock_percent, settings, self.record.clone());
        let member = member.map_err(|error| self.start_failed(&error))?;
        let (node, addresses, mut tasks) = (
            member.node().clone(),
            self.join_addresses.clone(),
            Tasks::default(),
        );
        // The record on disk shows the result.
        tasks.add(Box::pin(
            async move { drop(node.join_cluster(addresses, None).await) },
        ));
        self.joining = Some(Joining {
            member,
            tasks,
            transport,
            values,
        });
        context.schedule(ServerEvent::Ping, 0);
        self.handle_joining(ServerEvent::PollTasks, context)
    }

    /// Handles an event in a process without a pipeline, and starts the pipeline once the server has a cluster.
    pub(super) fn handle_joining(&mut self, event: ServerEvent, context: &mut SimContext<'_>) -> CheckResult {
        let Some(joining) = &mut self.joining else {
            return Ok(());
        };
        let is_poll = matches!(event, ServerEvent::PollTasks);
        match event {
            ServerEvent::Ping => context.schedule(ServerEvent::Ping, super::PING_INTERVAL),
            ServerEvent::Packet { packet, .. } => joining.receive(packet),
            ServerEvent::Reset(request_id) => joining.transport.reset(request_id),
            ServerEvent::Unreachable(request_id) => joining.transport.complete(request_id, None),
            _ => {}
        }
        while joining.member.node().bootstrap_record().is_none() {
            for task in joining.transport.take_tasks() {
                joining.tasks.add(task);
            }
            if !joining.tasks.has_woken() {
                let out = joining.transport.take_outgoing().into_iter();
                context
                    .actions
                    .extend(out.map(|(route, body)| ServerAction::Send(route, body)));
                if is_poll {
                    context.schedule(ServerEvent::PollTasks, POLL_INTERVAL);
                }
                return Ok(());
            }
            joining.tasks.poll();
        }
        self.joining
            .take()
            .map_or(Ok(()), |joining| self.start_pipeline(joining, context))
    }

    fn start_pipeline(&mut self, joining: Joining, context: &mut SimContext<'_>) -> CheckResult {
        let raft = Config {
            election_ticks_fixed: Some(15 + usize::try_from(context.random.below(15)).unwrap_or(0)),
            trailing_entries: 20,
            max_retained_entries: 150,
            follower_timeout_ms: 1500,
            snapshot_retry_ms: 500,
            read_timeout_ms: 2000,
            ..Config::new(RaftId(self.raft_id), self.incarnation)
        };
        let raft = self.volume.configure(raft);
        let record = joining.member.node().bootstrap_record().unwrap_or_default();
        let initial = |raft, (state, membership, installed)| InitialState {
            raft,
            state,
            membership,
            installed,
            read_watermark: ReadWatermark::default(),
        };
        let mut initial = match self
            .checkpoint
            .open()
            .map_err(|error| self.start_failed(&error))?
        {
            Some(stored) => initial(raft, stored),
            None if record.coordinator != 0 => {
                let initial = InitialState::bootstrap(raft, record.servers);
                self.checkpoint.bootstrap(&initial.state, &initial.membership);
                initial
            }
            None => initial(
                raft,
                (State::default(), ClusterMembership::joining(record.servers), true),
            ),
        };
        initial.read_watermark = self.watermark.after_restart();
        self.reload_entries();
        let log_events = LogEvents::default();
        let log = RecordingLog::open(&self.disk, &log_events).map_err(|error| self.start_failed(&error))?;
        let Joining {
            member,
            mut tasks,
            transport,
            values,
        } = joining;
        let staged = restore::staged(context.model, &values)?;
        let sim_node = SimNode::start(member.clone(), initial, log, self.checkpoint.clone(), staged);
        let mut sim_node = sim_node.map_err(|error| self.start_failed(&error))?;
        configure(&mut sim_node, self.id, context);
        if context.has_values_on_disk {
            tasks.add(values.polled_as(Reader::Repair, Box::pin(sim_node.node().scrub_values(SCRUB))));
        }
        self.volume.track_log(sim_node.log_reader());
        self.process = Some(Process::new(
            sim_node, member, tasks, transport, values, log_events,
        ));
        let pause = 200_000 + context.random.below(1_500_000);
        context.schedule(ServerEvent::Checkpoint, pause);
        self.after_step(context)
    }

    fn start_failed(&self, cause: &dyn std::fmt::Display) -> InvariantViolation {
        InvariantViolation(format!("failed to start server {}: {cause}", self.id))
    }
}

impl Joining {
    /// Receives a packet. A server without a cluster has no lasting connections.
    fn receive(&mut self, packet: Packet) {
        match packet.body {
            PeerMessage::Response { request_id, response } => self.transport.complete(request_id, response),
            PeerMessage::Rpc {
                request_id,
                kind,
                body,
            } if !packet.is_stream => {
                let response = self.member.handle_rpc(&packet.sender.server, kind, body);
                let (transport, to) = (
                    Arc::clone(&self.transport),
                    (packet.sender.process.machine, false),
                );
                self.tasks.add(Box::pin(async move {
                    transport.reply(to, request_id, Some(response.await));
                }));
            }
            _ => {}
        }
    }
}
