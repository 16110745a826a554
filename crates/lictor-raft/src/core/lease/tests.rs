use lictor_proto::{LogIndex, RaftId};
use raft::eraftpb::{Message, MessageType};

use crate::core::test_cluster::{TestCluster, config};
use crate::log::SplitMix;
use crate::{Config, Input, MemberChange, MonoTime, Output, PeerMessage, ProposalId, ReadId};

/// The expected duration of the leader lease: the election timeout (15 ticks of 20 ms), minus one tick, minus
/// 10% for clock drift.
const LEASE_MS: u64 = 300 - 20 - 30;

#[test]
fn lease_is_election_timeout_minus_one_tick_and_drift_margin() {
    assert_eq!(Config::new(RaftId(1), 1).lease_ms(), LEASE_MS);
}

/// A voter with a shorter tick interval than the leader's may vote for another candidate sooner, so the lease
/// must not grow with the leader's tick interval.
#[test]
fn longer_ticks_do_not_extend_the_lease_and_still_renew_it() {
    for factor in [1, 2, 5, 10] {
        let config = Config::new(RaftId(1), 1).with_tick_multiplier(factor);

        assert_eq!(config.lease_ms(), LEASE_MS, "tick multiplier {factor}");
        let interval_ms = config.heartbeat_ticks as u64 * config.tick_ms;
        assert!(
            interval_ms < LEASE_MS,
            "tick multiplier {factor}: the heartbeat interval of {interval_ms} ms is too long to renew \
         the lease"
        );
    }
}

#[test]
fn lease_counts_from_round_send_time_and_is_renewed() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.tick_until(|cluster| cluster.has_lease(1));
    let first = cluster.node(1).lease.unwrap();

    // From here on, responses take up to 40 ms.
    for _ in 0..20 {
        cluster.tick();
        cluster.tick();
        cluster.settle();
    }

    let until = cluster.node(1).lease.unwrap();
    assert!(until > first);
    // Heartbeats are sent every 60 ms and acknowledged 20 or 40 ms later.
    let remaining_ms = until.0 - cluster.now.0;
    assert!(
        (LEASE_MS - 100..=LEASE_MS).contains(&remaining_ms),
        "{remaining_ms} ms of the {LEASE_MS} ms lease remain"
    );
}

#[test]
fn lease_needs_no_messages_beyond_heartbeats() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(9);
    cluster.sent.clear();

    cluster.ticks(12);

    // Expect 4 heartbeats to each of 2 followers, plus one round that raft-rs sends on its own.
    let heartbeats = cluster.sent(MessageType::MsgHeartbeat).len();
    assert!(
        (8..=10).contains(&heartbeats),
        "the leader sent {heartbeats} heartbeats"
    );
}

#[test]
fn sole_voter_has_unbounded_lease_once_its_no_op_is_applied() {
    let mut cluster = TestCluster::new(1);
    cluster.node(1).stall_apply = true;
    cluster.settle();
    assert_eq!(cluster.node(1).lease, None);

    cluster.node(1).stall_apply = false;
    cluster.settle();

    assert_eq!(cluster.node(1).lease, Some(MonoTime(u64::MAX)));
}

#[test]
fn lease_expires_without_a_quorum() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(5);
    assert!(cluster.has_lease(1));

    cluster.isolated.extend([2, 3]);
    cluster.ticks(14);

    assert!(
        cluster.node(1).core.status().is_leader,
        "the leader should not have stepped down yet"
    );
    assert!(!cluster.has_lease(1));
}

#[test]
fn one_way_partition_never_renews_a_lease() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(5);
    // Member 1 receives messages, but its own messages are dropped.
    cluster.blocked_links.extend([(1, 2), (1, 3)]);

    for _ in 0..60 {
        cluster.ticks(1);
        cluster.check_leases().unwrap();
    }

    assert_eq!(cluster.node(1).lease, None);
    assert!(
        cluster.has_lease(2),
        "the other members should elect a new leader"
    );
}

#[test]
fn restarted_voter_cannot_break_a_lease() {
    for delay in 0..40 {
        let mut cluster = TestCluster::with_leader(3);
        // Member 2 campaigns, but member 3 is in contact with the leader and does not vote for it.
        cluster.blocked_links.extend([(1, 2), (2, 1)]);
        cluster.ticks(20 + delay);
        assert!(cluster.has_lease(1));

        let disk = cluster.node(3).disk.clone();
        cluster.start(config(3, 2), disk);
        cluster.blocked_links.extend([(1, 3), (3, 1)]);

        for _ in 0..60 {
            cluster.ticks(1);
            cluster
                .check_leases()
                .unwrap_or_else(|error| panic!("delay {delay}: {error}"));
        }
        assert_eq!(cluster.node(1).lease, None);
        let next = [2, 3].map(|id| cluster.node(id).core.status().is_leader);
        assert!(
            next.contains(&true),
            "delay {delay}: the other members should elect a new leader"
        );
    }
}

#[test]
fn voter_restarted_after_a_snapshot_withholds_its_vote() {
    let mut cluster = TestCluster::with_leader(3);
    // Give member 3 a snapshot, so that its log is empty and starts at the installed state.
    cluster.isolated.insert(3);
    cluster.ticks(60);
    cluster.propose(1, 0..100);
    cluster.settle();
    cluster.flush(1);
    cluster.isolated.clear();
    cluster.tick_until(|cluster| cluster.node(3).installs == 1);
    cluster.ticks(5);

    let (disk, recovered) = cluster.crash(3, 1);
    assert_eq!(recovered.truncated, recovered.last);
    cluster.start(config(3, 2), disk);

    assert!(cluster.node(3).core.is_withholding_votes());
}

#[test]
fn late_response_from_higher_term_does_not_release_a_vote() {
    for kind in [
        MessageType::MsgRequestPreVoteResponse,
        MessageType::MsgRequestVoteResponse,
        MessageType::MsgAppendResponse,
        MessageType::MsgHeartbeatResponse,
    ] {
        let mut cluster = TestCluster::with_leader(3);
        cluster.ticks(5);
        assert!(cluster.has_lease(1));
        let last = cluster.node(2).core.status().last;
        let term = cluster.node(2).core.status().term.0;
        let from_third = |kind| {
            let mut message = Message {
                from: 3,
                to: 2,
                term: term + 1,
                log_term: term,
                index: last.0,
                reject: true,
                ..Message::default()
            };
            message.set_msg_type(kind);
            Input::Peer(PeerMessage::from_raft(&message))
        };

        cluster.sent.clear();
        cluster.input(2, from_third(kind));
        cluster.input(2, from_third(MessageType::MsgRequestVote));
        cluster.settle();

        let votes = cluster.sent(MessageType::MsgRequestVoteResponse);
        assert!(votes.is_empty(), "{kind:?}: {votes:?}");
        // Control case: once the lease has expired, the same vote request is granted.
        cluster.isolated.insert(1);
        cluster.ticks(14);
        cluster.input(2, from_third(MessageType::MsgRequestVote));
        cluster.settle();
        let votes = cluster.sent(MessageType::MsgRequestVoteResponse);
        assert!(
            votes.iter().any(|vote| vote.from == 2 && !vote.reject),
            "{kind:?}"
        );
    }
}

#[test]
fn lease_ends_before_timeout_now_is_sent() {
    let mut cluster = TestCluster::with_leader(3);
    // Member 2 lags, so raft-rs sends `MsgTimeoutNow` only when its append response arrives.
    cluster.node(2).stall_disk = true;
    cluster.propose(1, 0..1);
    cluster.ticks(5);
    cluster.input(1, Input::TransferLeadership(RaftId(2)));
    cluster.ticks(2);
    assert!(
        cluster.has_lease(1),
        "the lease should hold until MsgTimeoutNow is sent"
    );

    cluster.node(2).stall_disk = false;
    let mut outputs = Vec::new();
    while outputs.is_empty() {
        assert!(cluster.step());
        while let Some(at) = cluster.network.iter().position(|message| message.to == RaftId(1)) {
            let message = cluster.network.remove(at).unwrap();
            let now = cluster.now;
            cluster
                .node(1)
                .core
                .handle(Input::Peer(message), now, &mut outputs);
        }
        if !outputs
            .iter()
            .any(|output| matches!(output, Output::Lease { until: None }))
        {
            outputs.clear();
        }
    }

    let at = |found: &dyn Fn(&Output) -> bool| outputs.iter().position(found).unwrap();
    let ended = at(&|output| matches!(output, Output::Lease { until: None }));
    let sent =
        at(&|output| matches!(output, Output::Send(message) if message.to == RaftId(2) && message.urgent));
    assert!(ended < sent);
}

#[test]
fn timeout_now_disables_lease_for_the_term_but_not_read_index() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(5);
    cluster.blocked_links.insert((1, 2));
    cluster.input(1, Input::TransferLeadership(RaftId(2)));
    cluster.settle();
    cluster.blocked_links.clear();

    for _ in 0..60 {
        cluster.ticks(1);
        assert!(!cluster.has_lease(1));
    }

    assert!(
        cluster.node(1).core.status().is_leader,
        "the leadership transfer should have failed"
    );
    cluster.input(
        1,
        Input::ReadIndex {
            id: ReadId(7),
            allow_lease: false,
        },
    );
    cluster.settle();
    assert_eq!(cluster.node(1).reads.len(), 1);
}

#[test]
fn delayed_timeout_now_cannot_break_a_lease() {
    for ticks in 0..40 {
        let mut cluster = TestCluster::with_leader(3);
        cluster.ticks(5);
        cluster.input(1, Input::TransferLeadership(RaftId(2)));
        // Delay `MsgTimeoutNow`. Meanwhile the leader aborts the transfer, and it does not see the election
        // that follows.
        cluster.blocked_links.insert((2, 1));
        let held = std::mem::take(&mut cluster.network);
        cluster.ticks(ticks);
        cluster.network.extend(held);

        for _ in 0..20 {
            while cluster.step() {
                cluster
                    .check_leases()
                    .unwrap_or_else(|error| panic!("with a delay of {ticks} ticks: {error}"));
            }
            cluster.tick();
        }
    }
}

#[test]
fn lease_ends_at_each_applied_conf_change() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(5);
    cluster.node(1).stall_apply = true;
    let changes = vec![MemberChange::AddLearner(RaftId(9))];
    let id = ProposalId(0);
    let context = Vec::new();
    cluster.input(1, Input::ChangeMembers { id, changes, context });
    cluster.ticks(1);
    assert!(cluster.has_lease(1));
    // Delay any heartbeats sent before the membership change is applied, so that they arrive after the lease
    // has ended.
    cluster.ticks(3);
    let held = std::mem::take(&mut cluster.network);

    cluster.node(1).stall_apply = false;
    while cluster.node(1).lease.is_some() {
        assert!(cluster.step(), "the lease did not end");
    }

    cluster.network.extend(held);
    cluster.ticks(4);
    assert!(cluster.has_lease(1), "the leader should acquire a new lease");
}

#[test]
fn new_leader_has_no_lease_before_its_no_op_is_applied() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..5);
    cluster.settle();
    cluster.node(2).stall_apply = true;
    cluster.isolated.insert(1);
    cluster.tick_until(|cluster| cluster.leader() == Some(2));
    cluster.ticks(10);
    let status = cluster.node(2).core.status();
    assert!(status.commit >= cluster.node(2).roles.last().unwrap().no_op);
    assert!(!cluster.has_lease(2));

    cluster.node(2).stall_apply = false;
    cluster.settle();

    assert!(cluster.has_lease(2));
}

#[test]
fn paused_leader_resumes_without_a_lease() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.ticks(5);
    assert!(cluster.has_lease(1));

    cluster.node(1).paused = true;
    let ticks = cluster.tick_until(|cluster| cluster.node(2).core.status().is_leader);
    assert!(ticks < 40);
    cluster.propose(2, 0..1);
    cluster.ticks(3);

    // The paused member still considers itself leader, but its lease has expired.
    assert!(cluster.node(1).core.status().is_leader);
    assert!(!cluster.has_lease(1));
    cluster.node(1).paused = false;
    cluster.ticks(5);
    assert_eq!(cluster.node(1).lease, None);
    assert_eq!(cluster.node(1).core.status().leader, Some(RaftId(2)));
}

/// Runs random partitions with these clock rates. Returns the number of leader changes, or the first lease
/// violation.
fn run_with_drift(rates: [u64; 3], seed: u64) -> Result<usize, String> {
    let mut random = SplitMix(seed);
    let mut cluster = TestCluster::with_leader(3);
    for (id, rate) in (1..).zip(rates) {
        cluster.node(id).clock_rate = rate;
    }
    let mut elections = 0;
    let mut leader = cluster.leader();
    for _ in 0..4000 {
        cluster.advance(1 + random.below(4));
        if random.below(200) == 0 {
            cluster.blocked_links.clear();
            for _ in 0..random.below(6) {
                cluster
                    .blocked_links
                    .insert((1 + random.below(3), 1 + random.below(3)));
            }
        }
        cluster.settle();
        cluster.check_leases()?;
        elections += usize::from(cluster.leader() != leader);
        leader = cluster.leader();
    }
    Ok(elections)
}

#[test]
fn clock_drift_within_bounds_never_breaks_a_lease() {
    let mut elections = 0;
    for seed in 0..6 {
        for rates in [[95, 105, 105], [100, 110, 110], [105, 95, 100]] {
            elections +=
                run_with_drift(rates, seed).unwrap_or_else(|error| panic!("seed {seed}, {rates:?}: {error}"));
        }
    }
    assert!(elections > 20, "only {elections} leader changes occurred");
}

#[test]
fn checker_detects_lease_violation_under_excessive_drift() {
    let broken = (0..10).filter(|&seed| run_with_drift([50, 200, 200], seed).is_err());

    assert!(broken.count() > 0);
}

#[test]
fn commit_index_is_visible_before_any_message_carries_it() {
    let mut cluster = TestCluster::with_leader(3);
    cluster.propose(1, 0..1);
    let mut carried = LogIndex(0);

    for _ in 0..50 {
        let before = cluster.sent.len();
        if !cluster.step() {
            break;
        }
        let commit = cluster.node(1).core.status().commit;
        let sent = cluster.sent[before..].iter().filter(|message| message.from == 1);
        carried = sent
            .map(|message| LogIndex(message.commit))
            .max()
            .unwrap_or(carried);
        assert!(carried <= commit);
    }

    assert_eq!(carried, cluster.node(1).core.status().commit);
}
