//! Tests of a server's own membership. The simulator covers bootstrap under faults.

use std::sync::atomic::{AtomicU64, Ordering};

use lictor_proto::LogIndex;
use lictor_raft::Membership;

use super::*;

static INCARNATIONS: AtomicU64 = AtomicU64::new(1);

/// A server's machine and its environment.
struct Server {
    member: LocalMember,
    now: Duration,
    membership: ClusterMembership,
    leader: Option<RaftId>,
    /// The state of every connection, except the one to `down`.
    link: Link,
    down: Option<RaftId>,
}

fn row(raft_id: u64, host: &str) -> ServerRow {
    ServerRow {
        raft_id,
        name: format!("server-{raft_id}"),
        node_id: raft_id.to_string(),
        address: host.to_owned(),
        port: 1,
        ..ServerRow::default()
    }
}

fn new_server(me: ServerRow, settings: JoinSettings) -> Server {
    Server {
        member: LocalMember::new(me, 0, settings, None),
        now: Duration::ZERO,
        membership: ClusterMembership::default(),
        leader: None,
        link: Link::default(),
        down: None,
    }
}

/// Returns a member of a cluster of `size` servers, which server 1 leads. Each server is listed at the host `h<ID>`.
fn member(raft_id: u64, host: &str, size: u64, uptime_secs: u64) -> Server {
    let servers: Vec<_> = (1..=size).map(|id| row(id, &format!("h{id}"))).collect();
    let record = BootstrapRecord {
        cluster_id: "x".to_owned(),
        coordinator: 1,
        servers: servers.clone(),
        is_complete: true,
    };
    Server {
        member: LocalMember::new(
            row(raft_id, host),
            INCARNATIONS.fetch_add(1, Ordering::Relaxed),
            JoinSettings::default(),
            Some(record),
        ),
        now: Duration::from_secs(uptime_secs),
        membership: ClusterMembership::initial(servers),
        leader: Some(RaftId(1)),
        link: Link {
            is_connected: true,
            since_contact: Some(Duration::ZERO),
        },
        down: None,
    }
}

impl Server {
    fn call<T>(&mut self, call: impl FnOnce(&mut LocalMember, MemberContext<'_>) -> T) -> T {
        let context = MemberContext {
            now: self.now,
            membership: &self.membership,
            leader: self.leader,
            link: &|id| {
                if Some(id) == self.down {
                    Link::default()
                } else {
                    self.link
                }
            },
            new_cluster_id: &|| "new".to_owned(),
        };
        call(&mut self.member, context)
    }

    /// Ticks for `duration`, and returns the greetings. All of them fail, except those to `responding`.
    fn run_for(&mut self, duration: Duration, responding: &str) -> Vec<(String, Hello)> {
        let (until, mut greetings) = (self.now + duration, Vec::new());
        while self.now < until {
            self.now += MEMBER_TICK;
            self.call(LocalMember::tick);
            for effect in self.member.take_effects() {
                let MemberEffect::Greet(to, hello) = effect else {
                    continue;
                };
                let result = if to == responding {
                    Ok(None)
                } else {
                    Err(String::new())
                };
                self.call(|member, context| member.handle_hello_result(&to, result, context));
                greetings.push((to, *hello));
            }
        }
        greetings
    }

    fn greet(&mut self, other: &mut Self, is_invitation: bool) {
        let hello = self.call(|member, context| member.hello(is_invitation, context));
        let response = other.call(|member, context| member.handle_hello(&hello, context));
        self.call(|member, context| member.handle_hello_result("", Ok(Some(response)), context));
    }

    fn greet_if_due(&mut self, other: &mut Self) {
        self.call(LocalMember::tick);
        if self.member.contacts.contains_key(&address(&other.member.me)) {
            self.greet(other, false);
        }
    }

    fn hello(&mut self) -> Hello {
        self.call(|member, context| member.hello(false, context))
    }

    fn asks_to_join(&mut self) -> bool {
        self.member
            .take_effects()
            .iter()
            .any(|effect| matches!(effect, MemberEffect::Join(..)))
    }
}

#[test]
fn new_server_joins_only_a_cluster_that_it_greeted_or_that_invited_it() {
    let (mut leader, new) = (member(1, "h1", 3, 9), || {
        new_server(row(9, "h9"), JoinSettings::default())
    });
    let (mut greeted, mut invited, mut asking) = (new(), new(), new());

    leader.greet(&mut greeted, false);
    leader.greet(&mut invited, true);
    asking.greet(&mut leader, false);

    assert_eq!(greeted.member.take_effects(), []);
    let response = greeted.hello();
    assert_eq!(response.servers, [], "another new server would greet the leader");
    assert!(invited.asks_to_join() && asking.asks_to_join());
}

#[test]
fn new_server_greets_no_other_member_than_the_leader() {
    let mut new = new_server(row(9, "h9"), JoinSettings::default());

    new.greet(&mut member(2, "h2", 3, 9), false);

    let greeted: Vec<_> = new
        .run_for(MEMBER_TICK, "")
        .into_iter()
        .map(|(to, _)| to)
        .collect();
    assert_eq!(greeted, ["h1:1", "h2:1"]);
}

#[test]
fn new_server_retries_a_join_address_that_led_to_itself() {
    let mut new = new_server(row(9, "h9"), JoinSettings::default());
    new.member.join_addresses = Some(vec!["balancer:1".to_owned()]);

    assert_eq!(new.run_for(3 * MEMBER_TICK, "balancer:1").len(), 3);
}

#[test]
fn member_without_a_leader_rejoins_unless_it_is_leaving() {
    for is_leaving in [false, true] {
        let mut lost = Server {
            leader: None,
            ..member(2, "h2", 3, 9)
        };
        lost.member.is_leaving = is_leaving;

        lost.greet(&mut member(3, "h3", 3, 9), false);
        assert!(!lost.asks_to_join(), "only the leader takes the request");
        lost.greet(&mut member(1, "h1", 3, 9), false);

        assert_eq!(lost.asks_to_join(), !is_leaving);
    }
}

#[test]
fn healthy_member_greets_nobody() {
    assert_eq!(member(2, "h2", 3, 9).run_for(Duration::from_secs(5), ""), []);
}

#[test]
fn only_a_founder_invites_and_only_until_shortly_after_the_first_response() {
    let invitations_after_a_minute = |size, responding| {
        let mut server = member(1, "h1", size, 0);
        server.member.join_addresses = Some(vec!["dead:1".to_owned(), "h1:1".to_owned()]);
        server.run_for(Duration::from_secs(60), responding);
        server.leader = None;
        let greetings = server.run_for(Duration::from_secs(2), responding);
        greetings
            .iter()
            .filter(|(to, _)| to == "dead:1")
            .map(|(_, hello)| hello.is_founder_invitation)
            .next_back()
    };

    assert_eq!(invitations_after_a_minute(1, ""), Some(true));
    assert_eq!(invitations_after_a_minute(1, "h1:1"), Some(false));
    assert_eq!(invitations_after_a_minute(3, ""), Some(false));
}

#[test]
fn founder_invites_only_a_server_without_bootstrap_expect() {
    for (expect, is_invited) in [(0, true), (3, false)] {
        let settings = JoinSettings {
            expect,
            ..JoinSettings::default()
        };
        let mut new = new_server(row(9, "h9"), settings);
        let invitation = Hello {
            is_founder_invitation: true,
            ..member(1, "h1", 1, 9).hello()
        };

        new.call(|member, context| member.handle_hello(&invitation, context));

        assert_eq!(new.asks_to_join(), is_invited);
    }
}

/// Lets two processes of server 2 meet, with either address order and either as the first to greet. `prepare` receives the
/// process that must prevail, and the one that must halt.
fn assert_prevails(prepare: impl Fn(&mut Server, &mut Server)) {
    for (host, does_clone_greet) in [("a", true), ("a", false), ("z", true), ("z", false)] {
        let (mut original, mut clone) = (member(2, "h2", 3, 30), member(2, host, 3, 30));
        prepare(&mut original, &mut clone);

        if does_clone_greet {
            clone.greet(&mut original, false);
        } else {
            original.greet(&mut clone, false);
        }
        original.greet_if_due(&mut clone);
        clone.greet_if_due(&mut original);

        assert_eq!(clone.member.original(), Some("h2:1"));
        assert!(clone.member.effects.contains(&MemberEffect::Halt));
        clone.greet(&mut original, false);
        assert_eq!(original.member.original(), None);
        assert_eq!(
            original.member.clone_address(original.now),
            Some(&*format!("{host}:1"))
        );
        let mut restarted = member(2, "h2", 3, 0);
        clone.greet(&mut restarted, false);
        assert_eq!(
            restarted.member.original(),
            None,
            "a known clone must not displace the original"
        );
    }
}

#[test]
fn younger_of_two_processes_halts() {
    assert_prevails(|_, clone| clone.now = Duration::from_secs(1));
}

#[test]
fn older_process_that_never_had_a_leader_halts() {
    assert_prevails(|original, clone| {
        (original.leader, original.member.has_had_leader) = (None, true);
        (clone.leader, clone.now) = (None, Duration::from_secs(60));
    });
}

#[test]
fn older_process_halts_if_the_quorum_has_accepted_the_other() {
    assert_prevails(|_, former| {
        (former.now, former.link) = (Duration::from_secs(60), Link::default());
        former.member.has_had_leader = true;
    });
}

/// One server is down, and the other has restarted and accepted the clone first.
#[test]
fn clone_with_a_quorum_but_no_leader_halts() {
    assert_prevails(|original, clone| (original.link, clone.leader) = (Link::default(), None));
}

#[test]
fn older_clone_from_a_single_server_cluster_halts() {
    for is_original_connected in [true, false] {
        assert_prevails(|original, clone| {
            original.link.is_connected = is_original_connected;
            clone.membership = ClusterMembership::initial([row(2, "h2")]);
            (clone.now, clone.member.has_had_leader) = (Duration::from_secs(60), true);
        });
    }
}

/// All servers were cloned and have found each other, while one of the originals is down.
#[test]
fn clone_with_a_larger_quorum_halts() {
    assert_prevails(|original, clone| {
        original.down = Some(RaftId(3));
        clone.now = Duration::from_secs(1);
    });
}

#[test]
fn clone_from_before_the_cluster_shrank_to_one_server_halts() {
    assert_prevails(|original, clone| {
        let alone = Membership::from_voters([RaftId(2)]);
        (original.membership, _) = original.membership.apply_change(alone, LogIndex(9), &[]);
        clone.now = Duration::from_secs(1);
    });
}

#[test]
fn decision_does_not_apply_to_a_later_process_at_the_same_address() {
    for host in ["a", "z"] {
        let (mut hung, mut refused) = (member(2, "h2", 3, 60), member(2, host, 3, 1));
        refused.greet(&mut hung, false);
        refused.greet(&mut hung, false);
        assert!(hung.member.clone_address(hung.now).is_some());
        let mut accepted = member(2, host, 3, 1);
        hung.link = Link::default();

        hung.greet(&mut accepted, false);

        assert!(hung.member.original().is_some() && accepted.member.original().is_none());
    }
}

#[test]
fn stalled_process_does_not_decide_on_a_greeting_that_waited_for_it() {
    let (mut stalled, mut clone) = (member(2, "a", 3, 60), member(2, "b", 3, 1));
    let link = std::mem::take(&mut clone.link);
    let greeting = clone.hello();
    (stalled.link, clone.link) = (Link::default(), link);

    let response = stalled.call(|member, context| member.handle_hello(&greeting, context));
    stalled.greet_if_due(&mut clone);

    assert_eq!(response.clone_incarnation, None);
    assert_eq!(stalled.member.original(), Some("b:1"));
}

#[test]
fn resumed_process_does_not_prevail_with_connections_that_only_look_alive() {
    for (host, has_ticked) in [("a", false), ("a", true), ("z", false), ("z", true)] {
        let (mut hung, mut clone) = (member(2, "h2", 3, 60), member(2, host, 3, 2));
        hung.call(LocalMember::tick);
        hung.now += Duration::from_secs(3);
        if has_ticked {
            hung.call(LocalMember::tick);
        }

        clone.greet(&mut hung, false);
        hung.greet(&mut clone, false);
        hung.link = Link::default();
        hung.run_for(Duration::from_secs(3), "");
        hung.greet(&mut clone, false);
        clone.greet(&mut hung, false);

        assert_eq!(clone.member.original(), None);
        assert_eq!(hung.member.original(), Some(&*format!("{host}:1")));
    }
}

#[test]
fn decision_that_a_stall_put_off_is_taken_up_again() {
    let (mut original, mut clone) = (member(2, "a", 3, 60), member(2, "z", 3, 2));
    original.call(LocalMember::tick);
    original.now += Duration::from_secs(1);

    clone.greet(&mut original, false);
    original.greet(&mut clone, false);
    original.run_for(Duration::from_secs(3), "");
    assert_eq!(original.hello().clone_incarnation, None);
    let greetings = original.run_for(Duration::from_secs(3), "");
    assert!(greetings.iter().any(|(to, _)| to == "z:1"));
    original.greet(&mut clone, false);
    original.greet(&mut clone, false);

    assert_eq!(clone.member.original(), Some("a:1"));
}

#[test]
fn exactly_one_process_halts_if_their_greetings_cross() {
    let mut servers = [member(2, "a", 3, 9), member(2, "b", 3, 9)];
    let mut messages = servers.each_mut().map(Server::hello);

    for is_response in [false, true] {
        messages.reverse();
        for (server, message) in servers.iter_mut().zip(&mut messages) {
            server.now += Duration::from_millis(5);
            server.call(|member, context| {
                if is_response {
                    member.handle_hello_result("", Ok(Some(message.clone())), context);
                } else {
                    *message = member.handle_hello(message, context);
                }
            });
        }
    }

    assert_eq!(
        servers.map(|server| server.member.original().is_some()),
        [false, true]
    );
}

#[test]
fn process_is_refused_only_while_another_with_its_id_is_running() {
    for (is_connected, silence_ms, is_admitted) in [(true, 900, false), (true, 1000, true), (false, 0, true)]
    {
        let mut server = member(1, "h1", 3, 9);
        server.link = Link {
            is_connected,
            since_contact: Some(Duration::from_millis(silence_ms)),
        };
        let mut admit = |process_id, host| {
            server.call(|member, context| member.admit(process_id, row(2, host), true, context))
        };

        assert_eq!(admit(1, "h2"), Ok(()));
        assert_eq!(admit(2, "moved").is_ok(), is_admitted);

        let current = server.member.peers.current_record(&row(2, "h2"));
        assert_eq!(current.address, if is_admitted { "moved" } else { "h2" });
    }
}

#[test]
fn silence_counts_only_while_this_server_runs_and_has_a_leader() {
    let mut server = member(1, "h1", 3, 0);
    server.link.since_contact = Some(Duration::from_secs(100));
    server.call(LocalMember::tick);
    let silence_ms =
        |server: &mut Server| server.call(|member, context| member.peers.silences(context))[1].with_quorum_ms;

    server.run_for(Duration::from_secs(3), "");
    server.leader = None;
    server.run_for(Duration::from_secs(20), "");
    (server.leader, server.now) = (Some(RaftId(3)), server.now + Duration::from_secs(20));
    server.call(LocalMember::tick);
    server.run_for(Duration::from_secs(1), "");
    assert_eq!(silence_ms(&mut server), 4000);

    server.link.since_contact = Some(Duration::from_millis(100));
    server.run_for(MEMBER_TICK, "");
    assert_eq!(silence_ms(&mut server), 100);
}

#[test]
fn number_of_addresses_to_greet_is_bounded() {
    let mut server = new_server(row(1, "h1"), JoinSettings::default());

    server
        .member
        .add_contacts((0..2 * CONTACTS_MAX).map(|host| format!("{host}:1")));

    assert_eq!(server.run_for(MEMBER_TICK, "").len(), CONTACTS_MAX);
}
