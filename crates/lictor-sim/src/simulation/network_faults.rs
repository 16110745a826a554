//! Partitions, and lossy or slow links.

use super::faults::FaultKind;
use super::{Event, SECOND, World};
use crate::network::Loss;
use crate::random::{choose, fork};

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
    let Some(leader) = world.leader() else {
        return Ok(());
    };
    let mut followers = world.server_ids();
    followers.retain(|id| *id != leader);
    let challenger = choose(followers.iter().copied(), random);
    followers.retain(|id| Some(*id) != challenger);
    let (Some(challenger), Some(voter)) = (challenger, choose(followers.into_iter(), random)) else {
        return Ok(());
    };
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

impl World {
    fn partition(&mut self, one: u64, other: u64) {
        self.network.block(one, other);
        self.network.block(other, one);
    }
}
