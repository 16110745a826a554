//! Tests of the consensus state machine with a leader and a follower. The actions that it emits are executed
//! immediately unless a test holds them back.

use lictor_proto::v1::{MembersContext, NodeRow, Register, ServerRow, SessionCreate, SessionRow};
use lictor_proto::{SessionId, Term};
use lictor_raft::{
    Config, DiskBudget, DiskStatus, LogWriter as _, MemLog, MemReader, MemWriter, StateMetadata,
};
use lictor_state::{Effects, State};

use super::*;
use crate::MonitoredNodes;

const TICK: Duration = Duration::from_millis(20);

struct Pair {
    servers: [(Server<MemReader>, MemWriter); 2],
    now: Duration,
    is_disk_full: bool,
    needs_cleanup: bool,
    locks_per_session: usize,
    /// State from which the leader builds its expiry timers. No log entries are applied to it.
    state: State,
    should_hold: fn(&Action) -> bool,
    held: Vec<Action>,
    /// `Debug` output of the leader's remaining actions, which the harness records instead of executing.
    recorded: Vec<String>,
}

fn row(raft_id: u64) -> ServerRow {
    let name = raft_id.to_string();
    ServerRow {
        raft_id,
        node_id: name.clone(),
        name,
        ..ServerRow::default()
    }
}

/// Returns a state machine with the given number of sessions. They expire 2 s after the election.
fn state(sessions: u128) -> State {
    let (mut state, mut effects) = (State::default(), Effects::default());
    let node = Some(NodeRow {
        node: "n".to_owned(),
        ..NodeRow::default()
    });
    let register = Command::Register(Box::new(Register {
        node,
        ..Register::default()
    }));
    let sessions = (0..sessions).map(|id| {
        let id = id.to_be_bytes().to_vec().into();
        let session = Some(SessionRow {
            id,
            node: "n".to_owned(),
            ttl_ms: 1000,
            ..SessionRow::default()
        });
        Command::SessionCreate(SessionCreate { session })
    });
    for (index, command) in (1..).zip([register].into_iter().chain(sessions)) {
        state.apply(LogIndex(index), Term(1), &command, &mut effects);
    }
    state
}

impl Pair {
    fn elected(sessions: u128, should_hold: fn(&Action) -> bool) -> Self {
        let membership = Arc::new(ClusterMembership::initial([row(1), row(2)]));
        let servers = [(1, 15), (2, 29)].map(|(id, ticks)| {
            let config = Config {
                election_ticks_fixed: Some(ticks),
                ..Config::new(RaftId(id), 1)
            };
            let mark = StateMetadata::bootstrap(membership.members().clone());
            let (raft, log) = lictor_raft::open(MemLog::default(), config, &mark).unwrap();
            (
                Server::new(
                    raft,
                    TICK,
                    Arc::clone(&membership),
                    Arc::default(),
                    Duration::ZERO,
                ),
                log,
            )
        });
        let (now, state) = (Duration::ZERO, state(sessions));
        let mut pair = Self {
            servers,
            now,
            is_disk_full: false,
            needs_cleanup: false,
            locks_per_session: 0,
            state,
            should_hold,
            held: Vec::new(),
            recorded: Vec::new(),
        };
        pair.advance(400);
        assert!(pair.leader().raft.status().is_leader);
        pair
    }

    fn leader(&self) -> &Server<MemReader> {
        &self.servers[0].0
    }

    fn advance(&mut self, ms: u32) {
        for _ in 0..ms / 20 {
            self.now += TICK;
            self.deliver(0, Event::TimerDue);
            self.deliver(1, Event::TimerDue);
        }
    }

    fn deliver(&mut self, server_index: usize, event: Event) {
        let mut events = VecDeque::from([(server_index, event)]);
        while let Some((server_index, event)) = events.pop_front() {
            let context = StepContext {
                now: self.now,
                is_disk_full: server_index == 0 && self.is_disk_full,
                has_local_waiter: &|_| false,
                needs_cleanup: &|| self.needs_cleanup,
                history_tick: &|elapsed| self.state.history_tick(elapsed),
                estimate_cleanup_rows: &|command| match command {
                    Command::SessionDestroy(_) => self.locks_per_session,
                    other => self.state.estimate_cleanup_rows(other),
                },
            };
            let mut actions = Vec::new();
            self.servers[server_index].0.step([event], context, &mut actions);
            for action in actions {
                events.extend(self.execute(server_index, action));
            }
        }
    }

    fn execute(&mut self, server_index: usize, action: Action) -> Vec<(usize, Event)> {
        let (server, log) = &mut self.servers[server_index];
        let to_other = |message| (1 - server_index, Input::Peer(message).into());
        match action {
            action if server_index == 0 && (self.should_hold)(&action) => self.held.push(action),
            Action::Raft(Output::Send(message)) => return vec![to_other(message)],
            Action::Raft(Output::Append(task)) => {
                log.append(std::slice::from_ref(&task)).unwrap();
                let persisted = [(server_index, Input::Persisted(task.ready_no).into())];
                return persisted
                    .into_iter()
                    .chain(task.messages.into_iter().map(to_other))
                    .collect();
            }
            Action::Raft(Output::Apply(entries)) => {
                let index = entries.last().unwrap().index;
                return vec![(server_index, Input::Applied { index, conf: None }.into())];
            }
            Action::ArmTimers(epoch) => {
                server
                    .timers
                    .arm(epoch, &self.state, None, || MonoTime::from_elapsed(self.now));
                return vec![(server_index, Event::TimersArmed(epoch))];
            }
            action if server_index == 0 => self.recorded.push(format!("{action:?}")),
            _ => {}
        }
        Vec::new()
    }

    fn release_held(&mut self) {
        self.should_hold = hold_nothing;
        for action in std::mem::take(&mut self.held) {
            for (server_index, event) in self.execute(0, action) {
                self.deliver(server_index, event);
            }
        }
    }

    fn report_health(&mut self, membership: Arc<ClusterMembership>, reported: Vec<ServerRow>) {
        let input = AutopilotInput {
            membership,
            autopilot: Arc::default(),
            failure_timeout: crate::FAILURE_TIMEOUT_MIN,
            survey_age: Duration::ZERO,
            clock_ms: 0,
            reconnect_timeout: std::time::Duration::ZERO,
            survey: Survey::default(),
            replaced_at: LogIndex(0),
            updated_members: reported,
            nodes: MonitoredNodes::default(),
        };
        self.deliver(0, Event::HealthCollected(self.leader().epoch, Box::new(input)));
    }

    fn report_disk(&mut self, server_index: usize, status: DiskStatus) {
        let budget = DiskBudget {
            status,
            ..DiskBudget::UNLIMITED
        };
        self.deliver(server_index, Input::DiskMeasured(budget).into());
    }

    fn count(&self, action: &str) -> usize {
        self.recorded
            .iter()
            .filter(|recorded| recorded.starts_with(action))
            .count()
    }

    fn can_renew(&self) -> bool {
        let (id, now) = (SessionId([0; 16]), MonoTime::from_elapsed(self.now));
        self.leader()
            .timers
            .with(|timers| timers.renew(id, now))
            .is_some()
    }
}

fn hold_nothing(_: &Action) -> bool {
    false
}

fn hold_messages(action: &Action) -> bool {
    matches!(action, Action::Raft(Output::Send(_)))
}

fn hold_apply(action: &Action) -> bool {
    matches!(action, Action::Raft(Output::Apply(_)))
}

fn hold_arm_timers(action: &Action) -> bool {
    matches!(action, Action::ArmTimers(_))
}

#[test]
fn leader_serves_after_no_op_is_applied_and_timers_are_armed() {
    for should_hold in [hold_apply, hold_arm_timers] {
        let mut pair = Pair::elected(1, should_hold);
        assert_eq!((pair.count("SetRole(Leader)"), pair.can_renew()), (0, false));

        pair.release_held();

        assert_eq!((pair.count("SetRole(Leader)"), pair.can_renew()), (1, true));
    }
}

#[test]
fn former_leader_neither_renews_nor_expires_sessions_even_if_armed_late() {
    for (should_hold, epochs) in [(hold_nothing as fn(&Action) -> bool, 1), (hold_arm_timers, 0)] {
        for end in [Event::TransferLeadership(None), Event::Stop] {
            let mut pair = Pair::elected(1, should_hold);

            pair.deliver(0, end);
            pair.release_held();
            pair.advance(3000);

            assert!(!pair.can_renew() && pair.servers[1].0.role == Role::Leader);
            assert_eq!(
                (pair.count("SetRole(Leader)"), pair.count("SessionsExpired")),
                (epochs, 0)
            );
        }
    }
}

#[test]
fn expiry_under_lease_needs_no_read_index() {
    let mut pair = Pair::elected(1, hold_nothing);
    pair.advance(1880);
    assert_eq!(pair.count("SessionsExpired"), 0);

    pair.should_hold = hold_messages;
    pair.advance(60);

    assert_eq!(pair.count("SessionsExpired(1)"), 1);
}

/// A leader without a lease expires a session as soon as ReadIndex confirms its leadership. If that wait
/// counted as a stall, which extends TTLs, a loaded server would expire sessions late.
#[test]
fn expiry_without_lease_waits_for_read_index() {
    let mut pair = Pair::elected(1, hold_nothing);
    pair.advance(1500);
    pair.should_hold = hold_messages;

    for _ in 0..5 {
        pair.now += Duration::from_millis(400);
        pair.deliver(0, Event::TimerDue);
        assert!(
            pair.leader().next_deadline() > Some(pair.now),
            "next deadline must be in the future, or the Raft thread would spin"
        );
    }
    assert_eq!(pair.count("SessionsExpired"), 0);
    pair.release_held();

    assert_eq!(pair.count("SessionsExpired(1)"), 1);
}

/// The leader proposes an expiry, but a restore precedes it in the log and revives the session.
#[test]
fn expiry_from_before_a_restore_does_not_end_the_restored_session() {
    let (id, snapshot) = (SessionId([0; 16]), state(1));
    let mut pair = Pair::elected(1, hold_nothing);
    pair.should_hold = hold_apply;
    let apply_expiry = |pair: &mut Pair| {
        let Some(Action::Raft(Output::Apply(mut entries))) = pair.held.pop() else {
            panic!("the leader should have committed an expiry");
        };
        let command = Command::from_entry_bytes(entries.pop().unwrap().data)
            .unwrap()
            .unwrap();
        let index = LogIndex(pair.state.applied().0.0 + 1);
        pair.state
            .apply(index, Term(2), &command, &mut Effects::default());
    };
    pair.advance(2200);

    // The session is gone when the restore is applied, so the leader no longer knows about its expiry.
    pair.leader().timers.with(|timers| timers.on_session_removed(id));
    pair.state = pair.state.restored(snapshot, LogIndex(10), Term(2));
    let now = MonoTime::from_elapsed(pair.now);
    pair.leader().timers.restart(&pair.state, || now);
    apply_expiry(&mut pair);
    assert!(pair.state.session(id).is_some());

    pair.advance(2200);
    apply_expiry(&mut pair);
    assert!(pair.state.session(id).is_none());
}

#[test]
fn mass_expiry_is_paced_by_apply() {
    let mut pair = Pair::elected(2048, hold_nothing);
    pair.should_hold = hold_apply;

    pair.advance(3000);
    assert_eq!(pair.count("SessionsExpired(256)"), 4);
    pair.release_held();

    assert_eq!(pair.count("SessionsExpired(256)"), 8);
}

#[test]
fn expiry_overtakes_client_proposals_that_wait_for_a_slow_disk() {
    let mut pair = Pair::elected(1, hold_nothing);
    pair.should_hold = |action| matches!(action, Action::Raft(Output::Append(_)));
    pair.advance(1700);
    let before = pair.leader().raft.status().last.0;

    for id in 0..10 {
        let (id, data) = (ProposalId(id), vec![1; 600_000]);
        pair.deliver(
            0,
            Event::Propose(pair.servers[0].0.raft().status().term, Proposal { id, data }),
        );
    }
    pair.advance(300);

    assert_eq!(pair.count("SessionsExpired(1)"), 1);
    assert_eq!(pair.leader().raft.status().last.0, before + 3);
    pair.release_held();
    assert_eq!(pair.leader().raft.status().last.0, before + 11);
}

#[test]
fn mass_expiry_is_paced_by_the_locks_to_release() {
    let mut pair = Pair::elected(100, hold_nothing);
    pair.should_hold = hold_apply;
    pair.locks_per_session = CLEANUP_ROWS_MAX / 4;

    pair.advance(3000);
    assert_eq!(
        (pair.count("SessionsExpired"), pair.count("SessionsExpired(4)")),
        (1, 1)
    );
    pair.release_held();

    assert_eq!(pair.count("SessionsExpired(4)"), 25);
}

#[test]
fn one_cleanup_entry_is_in_flight_at_a_time() {
    let mut pair = Pair::elected(0, hold_nothing);
    pair.should_hold = hold_apply;
    pair.needs_cleanup = true;

    for proposed in 1..=3 {
        pair.advance(200);
        assert_eq!(
            (pair.count("Proposed"), pair.count("Proposed(1)")),
            (proposed, proposed)
        );
        let index = pair.leader().raft.status().last;
        pair.deliver(0, Input::Applied { index, conf: None }.into());
    }
}

#[test]
fn term_bound_proposal_is_rejected_in_other_terms() {
    let mut pair = Pair::elected(0, hold_nothing);
    let now = pair.leader().raft.status().term.0;

    for (id, term) in [(1, now - 1), (2, now)] {
        let (id, data) = (ProposalId(id), vec![1]);
        pair.deliver(0, Event::ProposeInTerm(Term(term), Proposal { id, data }));
    }

    assert_eq!(
        (
            pair.count("CompleteProposal(ProposalId(1), Err(NoLeader))"),
            pair.count("Proposed(1)")
        ),
        (1, 1)
    );
}

#[test]
fn reads_are_batched_at_in_flight_limit_of_their_policy() {
    let mut pair = Pair::elected(0, hold_nothing);
    pair.should_hold = hold_messages;

    for policy in [
        ReadPolicy::ReadIndex,
        ReadPolicy::ReadIndex,
        ReadPolicy::ReadIndex,
        ReadPolicy::LeaseRead,
    ] {
        pair.deliver(0, Event::Read(policy));
    }
    assert_eq!(
        (pair.count("ReadIndexStarted("), pair.count("ReadIndexFinished")),
        (3, 0)
    );
    pair.release_held();

    assert_eq!(
        (pair.count("ReadIndexStarted("), pair.count("ReadIndexFinished")),
        (4, 4)
    );
}

/// Autopilot must ignore health data collected before a membership change. Otherwise, proposing a member's
/// new address could add back a member that was just removed.
#[test]
fn autopilot_ignores_input_for_outdated_membership() {
    let mut pair = Pair::elected(0, hold_nothing);
    let membership = Arc::clone(&pair.leader().membership);

    for (membership, changes) in [(Arc::new((*membership).clone()), 0), (membership, 1)] {
        pair.report_health(membership, vec![ServerRow { port: 9, ..row(2) }]);

        assert_eq!(pair.count("Raft(ApplyConf"), changes);
    }
}

#[test]
fn snapshot_is_unpinned_on_replacement_timeout_or_leader_change() {
    let mut pair = Pair::elected(0, hold_nothing);
    let (pins, mut actions) = (&mut pair.servers[0].0.pins, Vec::new());
    for to in [3, 3, 4] {
        pins.pin(RaftId(to), pair.now, &mut actions);
    }
    assert!(matches!(actions[1], Action::UnpinSnapshot(1)));

    pair.deliver(0, Event::SnapshotFetchStarted(3));
    pair.advance(61_000);
    assert_eq!(
        (pair.count("UnpinSnapshot(2)"), pair.count("UnpinSnapshot(3)")),
        (1, 0)
    );
    pair.deliver(0, Event::TransferLeadership(None));
    assert_eq!(pair.count("UnpinSnapshot(3)"), 1);
}

/// Autopilot runs about every 2 s in this test, just often enough that the leader does not consider itself
/// stalled.
#[test]
fn leader_with_full_disk_proposes_nothing_and_transfers_leadership() {
    let mut pair = Pair::elected(1, hold_nothing);
    pair.is_disk_full = true;
    pair.report_disk(0, DiskStatus::Full);

    for _ in 0..5 {
        assert_eq!(pair.leader().role, Role::Leader);
        pair.report_health(Arc::clone(&pair.leader().membership), Vec::new());
        pair.advance(2100);
    }

    assert_eq!(
        (pair.count("Proposed"), pair.leader().role),
        (0, Role::Follower(RaftId(2)))
    );
}

#[test]
fn leader_keeps_leadership_and_expires_sessions_if_all_disks_are_nearly_full() {
    let mut pair = Pair::elected(1, hold_nothing);
    pair.report_disk(0, DiskStatus::NearlyFull);
    pair.report_disk(1, DiskStatus::NearlyFull);

    for _ in 0..5 {
        pair.report_health(Arc::clone(&pair.leader().membership), Vec::new());
        pair.advance(2100);
    }

    assert_eq!(pair.leader().role, Role::Leader);
    assert!(pair.count("SessionsExpired(1)") > 0);
}

#[test]
fn removed_server_rejoins_only_at_operator_request() {
    let mut pair = Pair::elected(0, hold_nothing);
    let context = MembersContext {
        removed_by_operator: vec![3],
        ..MembersContext::default()
    };
    let membership = &pair.leader().membership;
    let (membership, _) = membership.apply_change(
        membership.members().clone(),
        LogIndex(2),
        &context.encode_to_vec(),
    );
    pair.deliver(0, Event::MembershipChanged(Arc::new(membership)));

    for (is_operator_request, changes) in [(false, 0), (true, 1)] {
        let join = lictor_proto::v1::Join {
            server: Some(row(3)),
            is_operator_request,
        };
        pair.deliver(
            0,
            Event::ChangeMembers(ProposalId(1), Box::new(MemberRequest::Join(join))),
        );
        pair.report_health(Arc::clone(&pair.leader().membership), Vec::new());

        assert_eq!(
            (
                pair.count("CompleteProposal(ProposalId(1), Err(Refused"),
                pair.count("Raft(ApplyConf")
            ),
            (1, changes)
        );
    }
}

fn hold_acl_checks(action: &Action) -> bool {
    matches!(action, Action::CheckAcls(_))
}

#[test]
fn only_a_leader_with_acls_enabled_checks_acls_and_one_check_runs_at_a_time() {
    let mut pair = Pair::elected(0, hold_acl_checks);
    pair.advance(2000);
    assert_eq!(pair.held.len(), 0);

    pair.deliver(0, Event::EnableAcls(crate::AclConfig::default()));
    pair.advance(2000);
    assert_eq!(pair.held.len(), 1);

    pair.deliver(0, Event::AclsChecked(pair.leader().epoch, None));
    pair.advance(1000);
    assert_eq!(pair.held.len(), 2);

    pair.deliver(0, Event::AclsChecked(pair.leader().epoch, None));
    pair.deliver(0, Event::TransferLeadership(None));
    pair.advance(2000);
    assert_eq!(pair.held.len(), 2);
}

impl Pair {
    /// Steps a server only at its own deadlines, until `end`. Returns the number of steps.
    fn sleep_and_step(&mut self, servers: &[usize], end: Duration) -> [usize; 2] {
        let mut steps = [0; 2];
        loop {
            let deadlines = servers
                .iter()
                .filter_map(|&at| Some((self.servers[at].0.next_deadline()?, at)));
            let Some((deadline, at)) = deadlines.min().filter(|(deadline, _)| *deadline <= end) else {
                self.now = end;
                return steps;
            };
            (self.now, steps[at]) = (deadline.max(self.now), steps[at] + 1);
            self.deliver(at, Event::TimerDue);
        }
    }

    fn follower_has_leader(&self) -> bool {
        self.servers[1].0.raft.status().leader.is_some()
    }
}

#[test]
fn idle_leader_wakes_only_for_heartbeats_and_its_follower_never() {
    let mut pair = Pair::elected(0, hold_nothing);

    let steps = pair.sleep_and_step(&[0, 1], pair.now + 300 * TICK);

    assert_eq!(steps, [100, 0]);
    assert!(pair.leader().raft.status().is_leader && pair.follower_has_leader());
}

#[test]
fn sleeping_follower_waits_the_full_timeout_after_each_heartbeat() {
    let mut pair = Pair::elected(0, hold_nothing);
    pair.sleep_and_step(&[0, 1], pair.now + 30 * TICK);
    let heartbeat = pair.leader().next_deadline().unwrap();
    pair.sleep_and_step(&[0, 1], heartbeat);

    // From here on, no message reaches the follower. Its election timeout is 29 ticks.
    pair.should_hold = |_| true;
    pair.sleep_and_step(&[1], heartbeat + 28 * TICK);
    assert!(pair.follower_has_leader());
    pair.sleep_and_step(&[1], heartbeat + 29 * TICK);
    assert!(!pair.follower_has_leader());
}

#[test]
fn paused_follower_starts_no_election_ahead_of_the_heartbeats_that_wait_for_it() {
    let mut pair = Pair::elected(0, hold_nothing);

    pair.now += 1000 * TICK;
    pair.deliver(1, Event::TimerDue);

    assert!(pair.follower_has_leader());
}
