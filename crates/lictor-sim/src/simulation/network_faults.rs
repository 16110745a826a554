//! Partitions, and lossy or slow links.

use lictor_proto::RaftId;
use lictor_raft::SplitMix;

use super::faults::FaultKind;
use super::{Event, SECOND, World};
use crate::network::Loss;
use crate::random::{choose, fork};
use crate::server::Micros;

/// Partitions one server from all others.
pub(super) const ISOLATE: FaultKind = FaultKind::new("isolate", |world, random| {
    let id = world.pick(random);
    world.trace(|| format!("isolating server {id}"));
    for other in world.server_ids().into_iter().filter(|&other| other != id) {
        world.partition(id, other);
    }
    Ok(())
});

/// Blocks up to three links in one direction.
pub(super) const ONE_WAY_PARTITION: FaultKind = FaultKind::new("one-way partition", |world, random| {
    for _ in 0..=random.below(3) {
        let (from, to) = (world.pick(random), world.pick(random));
        world.trace(|| format!("dropping all packets from server {from} to server {to}"));
        world.network.block(from, to);
    }
    Ok(())
});

/// Ends all partitions.
pub(super) const RECONNECT: FaultKind = FaultKind::new("reconnect", |world, _| {
    world.trace(|| "removing all network partitions".to_owned());
    world.network.reconnect();
    Ok(())
});

/// Sets new rates at which packets are dropped, duplicated and reordered.
pub(super) const LOSSY_NETWORK: FaultKind = FaultKind::new("lossy network", |world, random| {
    let loss = Loss {
        dropped_permille: choose([0, 10, 100, 300].into_iter(), random).unwrap_or(0),
        duplicated_permille: random.below(100),
        delayed_permille: random.below(200),
        max_delay: 1 + random.below(SECOND / 2),
        random: fork(random),
    };
    world.trace(|| format!("degrading the network: {loss:?}"));
    world.network.loss = Some(loss);
    Ok(())
});

/// Periodically gives all links a delay of 80 to 300 ms.
pub(super) const SLOW_LINKS: FaultKind = FaultKind::new("slow links", |world, random| {
    let delay = 80_000 + random.below(220_000);
    world.trace(|| format!("periodically delaying all packets by {} ms", delay / 1000));
    world.network.slow_link_delay = delay;
    Ok(())
});

/// Tries to elect a second leader while the first still holds its leader lease. A follower is partitioned
/// from the leader and campaigns. A voter that rejects it because of recent contact with the leader is
/// then restarted, so that it forgets that contact. Clients stay idle, so that the campaigning follower's
/// log remains up to date.
pub(super) const RIVAL_ELECTION: FaultKind = FaultKind::new("rival election", |world, random| {
    let Some([leader, challenger, voter]) = world.leader_and_two_followers(random) else {
        return Ok(());
    };
    if world.now < world.quiet_until {
        return Ok(());
    }
    world.trace(|| format!("provoking server {challenger} to campaign against leader {leader}"));
    let after = 500_000 + random.below(600_000);
    world.quiet_until = world.now + 2 * after;
    // Delay the partition, so that in-flight client requests can finish first.
    world.later(100_000, random, move |world, _| {
        if !world.healed {
            world.network.reconnect();
            world.partition(leader, challenger);
        }
        Ok(())
    });
    world.later(after, random, move |world, random| {
        if world.healed || !world.servers.contains_key(&voter) {
            return Ok(());
        }
        world.trace(|| format!("restarting server {voter}, partitioned from leader {leader}"));
        world.partition(leader, voter);
        world.kill(voter, false, random)?;
        world.schedule(500 + random.below(10_000), Event::Start(voter));
        Ok(())
    });
    Ok(())
});

/// Tries to elect a second leader with late messages. Two followers take turns losing contact with the leader, which
/// keeps its quorum and its lease. The link between them delivers the messages of one turn in a later turn. Clients
/// stay idle, so that the logs remain equal.
pub(super) const LATE_ELECTION: FaultKind = FaultKind::new("late election", |world, random| {
    /// Longer than any election timeout.
    const TURN: Micros = 700_000;
    let Some([leader, challenger, voter]) = world.leader_and_two_followers(random) else {
        return Ok(());
    };
    if world.now < world.quiet_until {
        return Ok(());
    }
    world.trace(|| {
        format!("making servers {challenger} and {voter} campaign in turn against leader {leader}")
    });
    world.stats.late_elections += 1;
    // In-flight client requests finish before the first turn.
    let start = 100_000;
    world.quiet_until = world.now + start + 3 * TURN + 100_000;
    let turns = [
        vec![challenger],
        vec![voter],
        vec![challenger],
        vec![challenger, voter],
    ];
    for (turn, cut_off) in (0..).zip(turns) {
        world.later(start + turn * TURN, random, move |world, _| {
            if world.healed {
                return Ok(());
            }
            world.network.reconnect();
            for follower in cut_off {
                world.partition(leader, follower);
            }
            if turn == 0 {
                world
                    .network
                    .stall(challenger, voter, world.now + 2 * TURN - 10_000);
                world.network.stall(voter, challenger, world.now + 3 * TURN);
            }
            Ok(())
        });
    }
    Ok(())
});

/// Starts a leadership transfer whose messages are lost. The leader stays in office, but may have no lease for the rest
/// of its term.
pub(super) const LOST_TRANSFER: FaultKind = FaultKind::new("lost transfer", |world, random| {
    let Some([leader, target, _]) = world.leader_and_two_followers(random) else {
        return Ok(());
    };
    world.trace(|| format!("losing a leadership transfer from server {leader} to server {target}"));
    world.stats.lost_transfers += 1;
    world.network.block(leader, target);
    // The leader has given up the transfer by then.
    world.later(700_000, random, move |world, _| {
        world.network.unblock(leader, target);
        Ok(())
    });
    world.with_process(leader, |process| {
        process.node().members().transfer_leadership(Some(RaftId(target)));
    })
});

impl World {
    pub(super) fn leader_and_two_followers(&self, random: &mut SplitMix) -> Option<[u64; 3]> {
        let leader = self.leader()?;
        let mut followers = self.server_ids();
        followers.retain(|id| *id != leader);
        let first = choose(followers.iter().copied(), random)?;
        followers.retain(|id| *id != first);
        Some([leader, first, choose(followers.into_iter(), random)?])
    }

    pub(super) fn partition(&mut self, one: u64, other: u64) {
        self.network.block(one, other);
        self.network.block(other, one);
    }
}
