//! Tests of a server's own membership. The simulator covers bootstrap under faults.

use super::*;

/// A server's machine and its environment.
struct Server {
    member: LocalMember,
    now: Duration,
    membership: ClusterMembership,
    leader: Option<RaftId>,
    /// The state of every connection.
    link: Link,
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
        member: LocalMember::new(me, settings, None),
        now: Duration::ZERO,
        membership: ClusterMembership::default(),
        leader: None,
        link: Link::default(),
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
        member: LocalMember::new(row(raft_id, host), JoinSettings::default(), Some(record)),
        now: Duration::from_secs(uptime_secs),
        membership: ClusterMembership::initial(servers),
        leader: Some(RaftId(1)),
        link: Link {
            is_connected: true,
            since_contact: Some(Duration::ZERO),
        },
    }
}

impl Server {
    fn call<T>(&mut self, call: impl FnOnce(&mut LocalMember, MemberContext<'_>) -> T) -> T {
        let context = MemberContext {
            now: self.now,
            membership: &self.membership,
            leader: self.leader,
            link: &|_| self.link,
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
    let response = greeted.call(|member, context| member.hello(false, context));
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
            .map(|(_, hello)| hello.is_invitation)
            .next_back()
    };

    assert_eq!(invitations_after_a_minute(1, ""), Some(true));
    assert_eq!(invitations_after_a_minute(1, "h1:1"), Some(false));
    assert_eq!(invitations_after_a_minute(3, ""), Some(false));
}

#[test]
fn younger_of_two_processes_halts_whichever_greets_first() {
    for does_copy_greet in [true, false] {
        let (mut original, mut copy) = (member(2, "h2", 3, 60), member(2, "copy", 3, 1));

        if does_copy_greet {
            copy.greet(&mut original, false);
        } else {
            original.greet(&mut copy, false);
        }

        assert_eq!(
            (
                original.member.original(),
                original.member.copy_address(original.now)
            ),
            (None, Some("copy:1"))
        );
        assert_eq!(copy.member.original(), Some("h2:1"));
        assert!(copy.member.take_effects().contains(&MemberEffect::Halt));
        let mut restarted = member(2, "h2", 3, 0);
        copy.greet(&mut restarted, false);
        assert_eq!(
            restarted.member.original(),
            None,
            "a known copy must not displace the original"
        );
    }
}

#[test]
fn older_process_that_never_had_a_leader_is_the_copy() {
    let (mut original, mut copy) = (member(2, "h2", 3, 1), member(2, "copy", 3, 60));
    original.call(LocalMember::tick);
    (original.leader, copy.leader) = (None, None);

    copy.greet(&mut original, false);

    assert_eq!(
        (original.member.original(), copy.member.original()),
        (None, Some("h2:1"))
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
