//! Tests with a leader and a follower. Actions are executed immediately unless a test holds them back.

use lictor_proto::v1::{MembersContext, NodeRow, Register, ServerRow, SessionCreate, SessionRow};
use lictor_proto::{SessionId, Term};
use lictor_raft::{Config, LogWriter as _, MemLog, MemReader, MemWriter, StateMark};
use lictor_state::{Effects, State};

use super::*;
use crate::{Heard, Nodes};

const TICK: Duration = Duration::from_millis(20);

struct Pair {
    servers: [(Server<MemReader>, MemWriter); 2],
    now: Duration,
    is_disk_full: bool,
    /// State from which the leader arms its timers. No entries are applied to it.
    state: State,
    holds: fn(&Action) -> bool,
    held: Vec<Action>,
    /// `Debug` output of the leader's remaining actions, which the harness records instead of executing.
    did: Vec<String>,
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

/// Returns a state with `sessions` sessions that expire 2 s after the election.
fn state(sessions: u128) -> State {
    let (mut state, mut effects) = (State::default(), Effects::default());
    let node = Some(NodeRow {
        node: "n".to_owned(),
        ..NodeRow::default()
    });
    let register = Command::Register(Register {
        node,
        ..Register::default()
    });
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
    fn elected(sessions: u128, holds: fn(&Action) -> bool) -> Self {
        let roster = Arc::new(Roster::founding([row(1), row(2)]));
        let servers = [(1, 15), (2, 29)].map(|(id, ticks)| {
            let config = Config {
                election_ticks_fixed: Some(ticks),
                ..Config::new(RaftId(id), 1)
            };
            let mark = StateMark::fresh(roster.members().clone());
            let (raft, log) = lictor_raft::open(MemLog::default(), config, &mark).unwrap();
            (
                Server::new(raft, TICK, Arc::clone(&roster), Arc::default(), Duration::ZERO),
                log,
            )
        });
        let (now, state) = (Duration::ZERO, state(sessions));
        let mut pair = Self {
            servers,
            now,
            is_disk_full: false,
            state,
            holds,
            held: Vec::new(),
            did: Vec::new(),
        };
        pair.pass(400);
        assert!(pair.leader().raft.status().is_leader);
        pair
    }

    fn leader(&self) -> &Server<MemReader> {
        &self.servers[0].0
    }

    fn pass(&mut self, ms: u32) {
        for _ in 0..ms / 20 {
            self.now += TICK;
            self.tell(0, Event::Due);
            self.tell(1, Event::Due);
        }
    }

    fn tell(&mut self, who: usize, event: Event) {
        let mut events = VecDeque::from([(who, event)]);
        while let Some((who, event)) = events.pop_front() {
            let moment = Moment {
                now: self.now,
                is_disk_full: who == 0 && self.is_disk_full,
                is_waited_for: &|_| false,
            };
            let mut actions = Vec::new();
            self.servers[who].0.turn([event], moment, &mut actions);
            for action in actions {
                events.extend(self.carry_out(who, action));
            }
        }
    }

    fn carry_out(&mut self, who: usize, action: Action) -> Vec<(usize, Event)> {
        let (server, log) = &mut self.servers[who];
        let to_other = |message| (1 - who, Input::Peer(message).into());
        match action {
            action if who == 0 && (self.holds)(&action) => self.held.push(action),
            Action::Raft(Output::Send(message)) => return vec![to_other(message)],
            Action::Raft(Output::Append(task)) => {
                log.append(std::slice::from_ref(&task)).unwrap();
                let persisted = [(who, Input::Persisted(task.ready_no).into())];
                return persisted
                    .into_iter()
                    .chain(task.messages.into_iter().map(to_other))
                    .collect();
            }
            Action::Raft(Output::Apply(entries)) => {
                let index = entries.last().unwrap().index;
                return vec![(who, Input::Applied { index, conf: None }.into())];
            }
            Action::Arm(reign) => {
                server.timers.arm(reign, &self.state, MonoTime::of(self.now));
                return vec![(who, Event::Armed(reign))];
            }
            action if who == 0 => self.did.push(format!("{action:?}")),
            _ => {}
        }
        Vec::new()
    }

    fn let_go(&mut self) {
        self.holds = nothing;
        for action in std::mem::take(&mut self.held) {
            for (who, event) in self.carry_out(0, action) {
                self.tell(who, event);
            }
        }
    }

    fn show(&mut self, roster: Arc<Roster>, said: Vec<ServerRow>) {
        let heard = Heard::from([(RaftId(2), Duration::ZERO)]);
        let signs = Signs {
            roster,
            autopilot: Arc::default(),
            heard,
            said,
            nodes: Nodes::default(),
        };
        self.tell(0, Event::Seen(self.leader().reign, Box::new(signs)));
    }

    fn count(&self, action: &str) -> usize {
        self.did.iter().filter(|did| did.starts_with(action)).count()
    }

    fn renews(&self) -> bool {
        let (id, now) = (SessionId([0; 16]), MonoTime::of(self.now));
        self.leader()
            .timers
            .with(|timers| timers.renew(id, now))
            .is_some()
    }
}

fn nothing(_: &Action) -> bool {
    false
}

fn messages(action: &Action) -> bool {
    matches!(action, Action::Raft(Output::Send(_)))
}

fn applying(action: &Action) -> bool {
    matches!(action, Action::Raft(Output::Apply(_)))
}

fn arming(action: &Action) -> bool {
    matches!(action, Action::Arm(_))
}

#[test]
fn a_leader_serves_once_its_no_op_is_applied_and_its_timers_are_armed() {
    for holds in [applying, arming] {
        let mut pair = Pair::elected(1, holds);
        assert_eq!((pair.count("SetRole(Leader)"), pair.renews()), (0, false));

        pair.let_go();

        assert_eq!((pair.count("SetRole(Leader)"), pair.renews()), (1, true));
    }
}

#[test]
fn r16_who_is_deposed_wrong_or_stopping_renews_and_ends_nothing_although_it_is_armed_late() {
    for (holds, reigns) in [(nothing as fn(&Action) -> bool, 1), (arming, 0)] {
        for end in [Event::Transfer(None), Event::Wrong, Event::Stop] {
            let mut pair = Pair::elected(1, holds);

            pair.tell(0, end);
            pair.let_go();
            pair.pass(3000);

            assert!(!pair.renews() && pair.servers[1].0.role == Role::Leads);
            assert_eq!(
                (pair.count("SetRole(Leader)"), pair.count("SessionsExpired")),
                (reigns, 0)
            );
        }
    }
}

#[test]
fn a_leader_whose_state_was_wrong_serves_again_once_it_is_mended() {
    let mut pair = Pair::elected(1, nothing);
    pair.holds = messages;

    pair.tell(0, Event::Wrong);
    assert_eq!((pair.leader().role, pair.count("Resync")), (Role::NoLeader, 1));
    pair.tell(0, Event::Mended);

    assert_eq!((pair.leader().role, pair.renews()), (Role::Leads, true));
}

#[test]
fn r16_under_a_lease_an_expiry_needs_no_round() {
    let mut pair = Pair::elected(1, nothing);
    pair.pass(1880);
    assert_eq!(pair.count("SessionsExpired"), 0);

    pair.holds = messages;
    pair.pass(60);

    assert_eq!(pair.count("SessionsExpired(1)"), 1);
}

/// If a slow ReadIndex request counted as a stall, a loaded server would expire sessions late.
#[test]
fn r16_without_a_lease_an_expiry_waits_for_a_round_with_the_voters_however_long() {
    let mut pair = Pair::elected(1, nothing);
    pair.pass(1500);
    pair.holds = messages;

    for _ in 0..5 {
        pair.now += Duration::from_millis(400);
        pair.tell(0, Event::Due);
        assert!(
            pair.leader().wakes_at() > Some(pair.now),
            "next deadline must be in the future, or the Raft thread would spin"
        );
    }
    assert_eq!(pair.count("SessionsExpired"), 0);
    pair.let_go();

    assert_eq!(pair.count("SessionsExpired(1)"), 1);
}

#[test]
fn a_mass_expiry_goes_at_the_pace_of_apply() {
    let mut pair = Pair::elected(2048, nothing);
    pair.holds = applying;

    pair.pass(3000);
    assert_eq!(pair.count("SessionsExpired(256)"), 4);
    pair.let_go();

    assert_eq!(pair.count("SessionsExpired(256)"), 8);
}

#[test]
fn r16_what_a_leader_concluded_is_proposed_in_its_term_only() {
    let mut pair = Pair::elected(0, nothing);
    let now = pair.leader().raft.status().term.0;

    for (id, term) in [(1, now - 1), (2, now)] {
        let (id, data) = (ProposalId(id), vec![1]);
        pair.tell(0, Event::ProposeIn(Term(term), Proposal { id, data }));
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
fn reads_gather_while_enough_rounds_of_their_proof_are_under_way() {
    let mut pair = Pair::elected(0, nothing);
    pair.holds = messages;

    for proof in [Proof::Quorum, Proof::Quorum, Proof::Quorum, Proof::Lease] {
        pair.tell(0, Event::Read(proof));
    }
    assert_eq!(
        (pair.count("ReadIndexStarted("), pair.count("ReadIndexFinished")),
        (3, 0)
    );
    pair.let_go();

    assert_eq!(
        (pair.count("ReadIndexStarted("), pair.count("ReadIndexFinished")),
        (4, 4)
    );
}

/// Proposing a member's new address would add the member back if it had just been removed.
#[test]
fn nothing_follows_from_signs_of_members_that_have_changed_since() {
    let mut pair = Pair::elected(0, nothing);
    let roster = Arc::clone(&pair.leader().roster);

    for (roster, changes) in [(Arc::new((*roster).clone()), 0), (roster, 1)] {
        pair.show(roster, vec![ServerRow { port: 9, ..row(2) }]);

        assert_eq!(pair.count("Raft(ApplyConf"), changes);
    }
}

#[test]
fn a_view_is_let_go_when_another_takes_its_place_when_nobody_comes_for_it_and_with_the_leadership() {
    let mut pair = Pair::elected(0, nothing);
    let (pins, mut actions) = (&mut pair.servers[0].0.pins, Vec::new());
    for to in [3, 3, 4] {
        pins.pin(RaftId(to), pair.now, &mut actions);
    }
    assert!(matches!(actions[1], Action::Unpin(1)));

    pair.tell(0, Event::Fetching(3));
    pair.pass(61_000);
    assert_eq!(
        (pair.count("UnpinSnapshot(2)"), pair.count("UnpinSnapshot(3)")),
        (1, 0)
    );
    pair.tell(0, Event::Transfer(None));
    assert_eq!(pair.count("UnpinSnapshot(3)"), 1);
}

/// Autopilot runs are far apart in this test, but not far enough to count as a stall.
#[test]
fn a_leader_with_a_full_disk_proposes_nothing_and_hands_over() {
    let mut pair = Pair::elected(1, nothing);
    pair.is_disk_full = true;

    for _ in 0..5 {
        assert_eq!(pair.leader().role, Role::Leads);
        pair.show(Arc::clone(&pair.leader().roster), Vec::new());
        pair.pass(2100);
    }

    assert_eq!(
        (pair.count("Proposed"), pair.leader().role),
        (0, Role::Follows(RaftId(2)))
    );
}

#[test]
fn who_was_taken_out_while_it_asked_to_join_comes_back_by_invitation_only() {
    let mut pair = Pair::elected(0, nothing);
    let context = MembersContext {
        taken_out: vec![3],
        ..MembersContext::default()
    };
    let roster = &pair.leader().roster;
    let (roster, _) = roster.changed(roster.members().clone(), LogIndex(2), &context.encode_to_vec());
    pair.tell(0, Event::Roster(Arc::new(roster)));

    for (is_invited, changes) in [(false, 0), (true, 1)] {
        let (server, heard) = (row(3), Heard::new());
        pair.tell(
            0,
            Event::TakeIn(
                ProposalId(1),
                Box::new(Joiner {
                    server,
                    is_invited,
                    heard,
                }),
            ),
        );

        assert_eq!(
            (
                pair.count("CompleteProposal(ProposalId(1), Err(Refused"),
                pair.count("Raft(ApplyConf")
            ),
            (1, changes)
        );
    }
}
