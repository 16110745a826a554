//! Competes for one lock with `lictor-client`, and writes to a fenced resource while it holds the guard.
//!
//! The sessions have no lock-delay, so only the guards' own deadlines keep two holders apart. One client is paused at times,
//! and then writes without looking at its guard. Before a server is isolated, the lock goes to the client that depends on it.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result};
use lictor_client::{Client, EndpointOptions, Guard, Lock, LockOptions, SessionOptions};
use lictor_tests::{Rng, wait_until};
use tokio::time::sleep;

use crate::epoch::Epoch;
use crate::history::{AGENTS, History, MS, SECOND, SERVERS, SESSION_TTL, Time};

/// The endpoints of each client, and whether it is paused at times. A client with one endpoint cannot fail over.
pub(crate) const CLIENTS: [(Range<usize>, bool); 6] = [
    (SERVERS, false),
    (AGENTS, false),
    (0..1, false),
    (1..2, false),
    (2..3, false),
    (SERVERS, true),
];
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// Lets the fault injector choose the holder. Without that, most partitions would find the lock with a client that they do
/// not affect, and a guard that reports its loss too late would go unnoticed.
#[derive(Debug, Default)]
pub(crate) struct Reservation(Mutex<Turn>);

/// Whose turn it is to hold the lock. A client is named by its endpoints.
#[derive(Debug, Default, Clone, PartialEq)]
enum Turn {
    #[default]
    Anyone,
    /// The other clients do not compete.
    Awaited(Range<usize>),
    /// The others compete again, and this client works until its guard reports a loss.
    Taken(Range<usize>),
}

impl Reservation {
    /// Waits until the client of `server` holds the lock, and calls `during`. That client does not finish its work meanwhile.
    pub(crate) fn while_held_through(
        &self,
        server: usize,
        timeout: Duration,
        during: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        *self.turn() = Turn::Awaited(server..server + 1);
        let result = wait_until("the server's client to hold the guard", timeout, || {
            Ok(matches!(*self.turn(), Turn::Taken(_)).then_some(()))
        })
        .and_then(|()| during());
        *self.turn() = Turn::Anyone;
        result
    }

    fn may_compete(&self, client: &Range<usize>) -> bool {
        !matches!(&*self.turn(), Turn::Awaited(awaited) if awaited != client)
    }

    /// Returns whether a holder must keep working. If it is the awaited client, this also takes its turn.
    fn must_keep(&self, holder: &Range<usize>) -> bool {
        let mut turn = self.turn();
        if *turn == Turn::Awaited(holder.clone()) {
            *turn = Turn::Taken(holder.clone());
        }
        *turn == Turn::Taken(holder.clone())
    }

    fn turn(&self) -> MutexGuard<'_, Turn> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One acquisition of the lock.
#[derive(Debug, Clone)]
pub(crate) struct GuardedWork {
    token: u64,
    /// The time at which the client began to wait for the lock.
    requested: Time,
    /// From the acquisition to the last time at which the guard reported no loss.
    held: Range<Time>,
}

/// A resource that refuses a token below the highest that it has seen.
#[derive(Debug, Default)]
pub(crate) struct FencedResource {
    highest_token: u64,
    /// The accepted writes, as positions in [`History::guards`]. Repeated writes of one holder are listed once.
    writers: Vec<usize>,
}

impl History {
    /// Writes to the resource on behalf of a holder. Returns whether it was accepted.
    fn write_fenced(&mut self, holder: usize) -> bool {
        let (token, resource) = (self.guards[holder].token, &mut self.fenced_resource);
        if token < resource.highest_token {
            return false;
        }
        resource.highest_token = token;
        if resource.writers.last() != Some(&holder) {
            resource.writers.push(holder);
        }
        true
    }
}

/// Takes the lock again and again, until the clients must stop.
pub(crate) fn run(epoch: &Epoch, (endpoints, pauses): (Range<usize>, bool), rng: Rng) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = runtime.map(|runtime| runtime.block_on(contend(epoch, endpoints, pauses, rng)));
    if let Err(error) = result.unwrap_or_else(|error| Err(error.into())) {
        epoch
            .history()
            .malformed
            .push(format!("a client of the library failed: {error:#}"));
    }
}

async fn contend(epoch: &Epoch, endpoints: Range<usize>, pauses: bool, mut rng: Rng) -> Result<()> {
    let addresses: Vec<_> = epoch.endpoints[endpoints.clone()]
        .iter()
        .map(ToString::to_string)
        .collect();
    let client = Client::with_options(&EndpointOptions {
        http_addr: Some(addresses.join(",")),
        ..EndpointOptions::default()
    })?;
    let session = SessionOptions {
        ttl: Duration::from_micros(SESSION_TTL),
        lock_delay: Some(Duration::ZERO),
        ..SessionOptions::default()
    };
    let lock = Lock::new(&client, &format!("guard-{}lock", epoch.prefix)).with_options(LockOptions {
        session,
        confirmation: None,
    });
    while !epoch.stop_clients.load(Ordering::Relaxed) {
        let requested = epoch.now();
        // Ignore errors, which the injected faults cause. The next iteration starts again with a new session.
        if epoch.guard_reservation.may_compete(&endpoints)
            && let Ok(Some(guard)) = lock
                .try_acquire(Duration::from_micros(rng.below(3 * SECOND)))
                .await
        {
            let duration = Duration::from_micros(rng.below(if pauses { SECOND } else { 4 * SECOND }));
            // The work does not finish while the cluster is unreachable. A client that is cut off thus stops only if
            // its guard reports the loss, which is what this test checks.
            let finished = async {
                sleep(duration).await;
                while (epoch.guard_reservation.must_keep(&endpoints)
                    || client.get("guard-probe").await.is_err())
                    && !epoch.stop_clients.load(Ordering::Relaxed)
                {
                    sleep(WRITE_INTERVAL).await;
                }
            };
            let holder = work(epoch, &guard, requested, finished).await?;
            if pauses && guard.is_held() {
                write_after_pause(epoch, holder);
            }
            let _ = guard.release().await;
        }
        sleep(Duration::from_micros(rng.below(if pauses {
            3 * SECOND
        } else {
            500 * MS
        })))
        .await;
    }
    Ok(())
}

/// Writes to the resource until `finished` completes or the lock is lost. Returns the position of this holder in the history.
async fn work(epoch: &Epoch, guard: &Guard, requested: Time, finished: impl Future) -> Result<usize> {
    let (token, acquired) = (
        guard.fencing_token().context("a guard has no token")?,
        epoch.now(),
    );
    let holder = {
        let mut history = epoch.history();
        let held = acquired..acquired;
        history.guards.push(GuardedWork {
            token,
            requested,
            held,
        });
        history.guards.len() - 1
    };
    let mut finished = std::pin::pin!(finished);
    // Read the time before checking the guard. If this thread stalled between the two in the other order, it would
    // record the lock as held at a time after its loss.
    while let now = epoch.now()
        && guard.is_held()
    {
        epoch.history().guards[holder].held.end = now;
        epoch.history().write_fenced(holder);
        tokio::select! {
            _ = guard.lost() => break,
            _ = &mut finished => break,
            () = sleep(WRITE_INTERVAL) => {}
        }
    }
    epoch.count(if guard.is_held() {
        "guard kept"
    } else {
        "guard lost"
    });
    Ok(holder)
}

/// Blocks the client's runtime, and with it the renewals, until the next holder has written. Then writes once more.
fn write_after_pause(epoch: &Epoch, holder: usize) {
    let is_last_writer = || epoch.history().fenced_resource.writers.last() == Some(&holder);
    while is_last_writer() && epoch.pace(100 * MS) {}
    let is_accepted = epoch.history().write_fenced(holder);
    if !is_accepted {
        epoch.count("stale write refused");
    }
}

/// Returns evidence of guards that overlap. Only a restore excuses that, because it takes the lock away from a running client.
pub(crate) fn overlaps(history: &History) -> Vec<String> {
    let overlap = |(one, other): (&GuardedWork, &GuardedWork)| {
        let both = one.held.start.max(other.held.start)..one.held.end.min(other.held.end);
        let mut restores = history.restores.iter().map(|restore| &restore.during);
        let has_cause = restores
            .any(|cause| cause.start <= both.start && one.requested.min(other.requested) <= cause.end);
        (!both.is_empty() && !has_cause)
            .then(|| format!("two guards were held at once: {one:?} and {other:?}"))
    };
    pairs(&history.guards).filter_map(overlap).collect()
}

/// Returns evidence that the resource has accepted a stale write, or would have: a later holder's token is not higher.
pub(crate) fn fencing_failures(history: &History) -> Vec<String> {
    let precedes = |one: &GuardedWork, other: &GuardedWork| one.held.start < other.requested;
    let tokens = pairs(&history.guards)
        .filter(|(one, other)| one.token == other.token || precedes(one, other) && one.token > other.token)
        .map(|(one, other)| format!("the token of {other:?} is not above that of {one:?}"));
    let writes = pairs(&history.fenced_resource.writers)
        .map(|(first, second)| (&history.guards[*first], &history.guards[*second]))
        .filter(|(first, second)| precedes(second, first))
        .map(|(first, second)| format!("the resource accepted a write of {second:?} after one of {first:?}"));
    tokens.chain(writes).collect()
}

/// Returns each pair of items, with the earlier one first.
fn pairs<T>(items: &[T]) -> impl Iterator<Item = (&T, &T)> {
    (items.iter().enumerate())
        .flat_map(|(at, first)| items[at + 1..].iter().map(move |second| (first, second)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Restore;

    fn history(guards: &[(u64, Range<Time>)]) -> History {
        let guards = guards.iter().map(|(token, held)| GuardedWork {
            token: *token,
            requested: held.start,
            held: held.clone(),
        });
        History {
            guards: guards.collect(),
            ..History::default()
        }
    }

    #[test]
    fn overlap_is_detected_unless_a_restore_caused_it() {
        assert_eq!(overlaps(&history(&[(1, 1..5), (2, 5..9)])).len(), 0);
        for (restored_at, expected) in [(0, 1), (4, 0), (7, 1)] {
            let mut history = history(&[(1, 1..6), (2, 5..9)]);
            history.restores.push(Restore {
                during: restored_at..restored_at,
                is_foreign: false,
            });

            assert_eq!(overlaps(&history).len(), expected);
        }
    }

    #[test]
    fn stale_write_is_detected_if_the_tokens_let_it_through() {
        for (second_token, is_accepted, failures) in [(6, false, 0), (5, true, 2), (4, true, 1)] {
            let mut history = history(&[(5, 1..2), (second_token, 5..9)]);
            history.write_fenced(0);
            history.write_fenced(1);

            assert_eq!(history.write_fenced(0), is_accepted);
            assert_eq!(fencing_failures(&history).len(), failures);
        }
    }
}
