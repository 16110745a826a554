//! Connects the subsystems of a node. Each one owns the state of its subject and holds only the subsystems
//! that it calls, all of which are created before it.

use std::path::PathBuf;
use std::sync::Arc;

use crate::acl_replication::AclReplication;
use crate::client_agent::certificate_issuer::CertificateIssuer;
use crate::client_agent::server_side::AgentService;
use crate::event_broadcast::Broadcasts;
use crate::federation::Federation;
use crate::keyring::Keyrings;
use crate::lock_queue::LockQueues;
use crate::member_settings::SettingsCollector;
use crate::membership::Members;
use crate::published_state::Replica;
use crate::read::Reads;
use crate::session::Sessions;
use crate::session::endings::SessionEndings;
use crate::snapshot::backup_log_stream::LogTails;
use crate::snapshot::backup_progress::BackupProgress;
use crate::snapshot::raft_snapshot::RaftSnapshots;
use crate::snapshot::restore::Restorer;
use crate::state_hash_check::ConsistencyChecker;
use crate::timer_handover::Handovers;
use crate::transport::Transport;
use crate::value_repair::ValueRepairer;
use crate::write::Proposer;

/// All subsystems of a node. Only code that dispatches to them holds this struct: the Raft thread, the peer
/// handler and the public API.
#[derive(Debug)]
pub(crate) struct Subsystems {
    pub(crate) replica: Arc<Replica>,
    pub(crate) transport: Arc<Transport>,
    pub(crate) values: Arc<ValueRepairer>,
    pub(crate) reads: Arc<Reads>,
    pub(crate) proposer: Arc<Proposer>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) endings: Arc<SessionEndings>,
    pub(crate) lock_queues: Arc<LockQueues>,
    pub(crate) consistency: Arc<ConsistencyChecker>,
    pub(crate) raft_snapshots: Arc<RaftSnapshots>,
    pub(crate) restorer: Arc<Restorer>,
    pub(crate) log_tails: Arc<LogTails>,
    pub(crate) backup: BackupProgress,
    pub(crate) members: Arc<Members>,
    pub(crate) federation: Arc<Federation>,
    pub(crate) acl_replication: Arc<AclReplication>,
    pub(crate) keyrings: Arc<Keyrings>,
    pub(crate) settings: Arc<SettingsCollector>,
    pub(crate) broadcasts: Arc<Broadcasts>,
    pub(crate) agents: Arc<AgentService>,
    pub(crate) issuer: Arc<CertificateIssuer>,
    pub(crate) handovers: Arc<Handovers>,
}

impl Subsystems {
    pub(crate) fn new(replica: Replica, staging_dir: PathBuf) -> Self {
        let replica = Arc::new(replica);
        let transport = Transport::new(&replica);
        let values = ValueRepairer::new(&replica, &transport);
        let reads = Reads::new(&replica);
        let proposer = Proposer::new(&replica, &transport, &values, &reads);
        let sessions = Sessions::new(&replica, &transport, &reads);
        let endings = SessionEndings::new(&replica, &transport);
        let lock_queues = LockQueues::new(&replica, &transport, &reads, &proposer);
        let consistency = ConsistencyChecker::new(&replica, &transport, &proposer);
        let raft_snapshots = RaftSnapshots::new(&replica, &transport, &values);
        let restorer = Restorer::new(&replica, &transport, &proposer, staging_dir);
        let log_tails = LogTails::new(&replica, &reads);
        let backup = BackupProgress::new(&transport);
        let members = Members::new(&replica, &transport, &proposer);
        let federation = Federation::new(&replica, &transport, &members);
        let acl_replication = AclReplication::new(&replica, &transport, &reads, &proposer, &federation);
        let keyrings = Keyrings::new(&replica, &transport);
        let settings = SettingsCollector::new(&replica, &transport, &federation);
        let broadcasts = Broadcasts::new(&transport);
        let agents = AgentService::new(&replica, &transport, &reads, &proposer, &keyrings, &broadcasts);
        let issuer = CertificateIssuer::new(&replica, &transport, &reads, &agents);
        let handovers = Handovers::new(&replica, &transport, &agents.heartbeats);
        Self {
            replica,
            transport,
            values,
            reads,
            proposer,
            sessions,
            endings,
            lock_queues,
            consistency,
            raft_snapshots,
            restorer,
            log_tails,
            backup,
            members,
            federation,
            acl_replication,
            keyrings,
            settings,
            broadcasts,
            agents,
            issuer,
            handovers,
        }
    }
}
