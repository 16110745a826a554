//! Anti-entropy: syncs the agent's local state to the catalog, immediately after each change and periodically
//! in full.

use std::time::Duration;

use lictor_node::{ProposeError, Topic, Waiter};
use lictor_proto::Command;
use lictor_state::{Outcome, WatchScope};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::agent::Shared;
use crate::catalog_diff::{self, DesiredState};
use crate::sync_queue::BatchResult;

/// Interval between full syncs. Matches Consul's anti-entropy interval for small clusters.
const FULL_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of proposals in flight.
const INFLIGHT_MAX: usize = 64;
/// Initial retry backoff. It doubles after each failure, up to [`RETRY_MAX`].
const RETRY_INITIAL: Duration = Duration::from_millis(50);
/// Maximum retry backoff.
const RETRY_MAX: Duration = Duration::from_secs(15);
/// How long a request waits for a sync that keeps failing. Matches Consul's `rpc_hold_timeout`.
const WAIT_TIMEOUT: Duration = Duration::from_secs(7);
/// Maximum retry backoff while a request waits for the sync.
const RETRY_MAX_WHILE_WAITED_FOR: Duration = Duration::from_millis(250);

/// The progress of the anti-entropy loop, for the requests that wait for it.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SyncProgress {
    /// The last batch of changes that succeeded, or that failed for a reason that a prompt retry cannot fix.
    settled: u64,
    /// The number of batches that failed.
    failures: u64,
}

/// Waits until the current state of `check`, or of all services and checks, is synced. Gives up only after
/// [`WAIT_TIMEOUT`] and a failure, so a leader that is merely slow does not end the wait.
pub(crate) async fn wait_for_sync(shared: &Shared, check: Option<&str>) {
    let Some(batch) = shared.local.lock().sync.batch_for(check) else {
        return;
    };
    let (mut settled, mut failed) = (shared.sync_progress.subscribe(), shared.sync_progress.subscribe());
    let failures = failed.borrow().failures;
    // After a failure, do not wait for the backoff.
    shared.wake_sync.notify_one();
    let give_up = async {
        tokio::time::sleep(WAIT_TIMEOUT).await;
        // The wait fails only if the sender was dropped, and `shared` owns it.
        let _ = failed.wait_for(|progress| progress.failures > failures).await;
    };
    tokio::select! {
        _ = settled.wait_for(|progress| progress.settled >= batch) => {}
        () = give_up => {}
        () = shared.node.servers_unreachable() => {}
    }
}

/// Runs the anti-entropy loop until the agent stops, then releases all requests that wait for it.
pub(crate) async fn run(shared: &Shared) {
    // A sync in flight must finish, or it could register the node again after the agent has left. Without a leader, it would
    // only delay the shutdown until its timeout.
    let is_stopped_without_leader = async {
        shared.stop.cancelled().await;
        if shared.node.is_client() || shared.node.leader().is_some() {
            // On a server, both futures stay pending, so its sync finishes.
            tokio::select! {
                () = shared.node.servers_unreachable() => {}
                () = shared.node.leader_contact_lost() => {}
            }
        }
    };
    tokio::select! {
        () = sync_until_stopped(shared) => {}
        () = is_stopped_without_leader => {}
    }
    shared
        .sync_progress
        .send_modify(|progress| progress.settled = u64::MAX);
}

/// A failed sync schedules a full sync, because the failed Raft command may or may not have been applied.
async fn sync_until_stopped(shared: &Shared) {
    let mut retry = RETRY_INITIAL;
    let mut full_at = Instant::now();
    // Watch for snapshot restores, because a restored catalog may lack this node's services and checks. A
    // restore fires every watch, and nothing else fires this one, since no node is named `\0`.
    let restored = shared
        .node
        .watches()
        .register(&[Topic::Row(WatchScope::Node, b"\0")]);
    let mut restored = restored.ok();
    loop {
        tokio::select! {
            () = shared.stop.cancelled() => return,
            () = tokio::time::sleep_until(full_at) => {}
            () = shared.wake_sync.notified() => {}
            () = shared.wake_full.notified() => full_at = Instant::now(),
            () = wait_for_restore(&mut restored) => full_at = Instant::now(),
        }
        let is_full = Instant::now() >= full_at;
        let mut result = sync_changes(shared, is_full).await;
        if is_full && classify(&result) != BatchResult::Unavailable {
            result = sync_full(shared).await.and(result);
        }
        match result {
            Ok(()) if is_full => {
                retry = RETRY_INITIAL;
                full_at = Instant::now() + FULL_SYNC_INTERVAL;
            }
            Ok(()) => {}
            Err(ProposeError::Stopping) => return,
            Err(error) => {
                tracing::debug!(%error, ?retry, "failed to sync local services and checks to the catalog; will retry");
                if shared.sync_progress.receiver_count() > 0 {
                    retry = retry.min(RETRY_MAX_WHILE_WAITED_FOR);
                }
                full_at = Instant::now() + retry;
                retry = (retry * 2).min(RETRY_MAX);
            }
        }
    }
}

/// Waits for the watch that signals a snapshot restore. Never returns if `waiter` is `None` (the watch
/// registry was full); the periodic full sync then repairs the catalog.
async fn wait_for_restore(waiter: &mut Option<Waiter>) {
    match waiter {
        Some(waiter) => waiter.changed().await,
        None => std::future::pending().await,
    }
}

/// Registers the agent's own node in the catalog, retrying until a leader is available.
///
/// # Errors
///
/// Returns [`ProposeError::Stopping`] if the agent or the node shuts down first.
pub(crate) async fn register_self(shared: &Shared) -> Result<(), ProposeError> {
    let mut retry = RETRY_INITIAL;
    loop {
        match sync_self(shared).await {
            Err(error) if !matches!(error, ProposeError::Stopping) => {
                tracing::debug!(%error, ?retry, "failed to register this node in the catalog; will retry");
            }
            outcome => return outcome,
        }
        tokio::select! {
            () = shared.stop.cancelled() => return Err(ProposeError::Stopping),
            () = tokio::time::sleep(retry) => retry = (retry * 2).min(RETRY_MAX),
        }
    }
}

async fn sync_self(shared: &Shared) -> Result<(), ProposeError> {
    let commands = catalog_diff::self_registration(&shared.self_entries(), &shared.node.view());
    for command in commands {
        propose(&shared.node, &shared.token_for(&command), command).await?;
    }
    Ok(())
}

async fn sync_full(shared: &Shared) -> Result<(), ProposeError> {
    let view = shared.node.view();
    let desired = DesiredState::for_node(&shared.local.lock(), &shared.self_entries(), &view);
    propose_all(shared, desired.commands(&shared.self_entries(), &view)).await
}

/// Syncs one batch of changes, after the node's own entries if `with_self` is set, and publishes the result.
async fn sync_changes(shared: &Shared, with_self: bool) -> Result<(), ProposeError> {
    let (pending, desired) = {
        let mut local = shared.local.lock();
        let pending = local.sync.start_batch();
        let desired = DesiredState::for_pending(&pending, &local);
        (pending, desired)
    };
    let result: Result<(), ProposeError> = async {
        // A rejected command, unlike an unavailable leader, must not hold back the rest of the batch.
        let unless_unavailable = |result| match classify(&result) {
            BatchResult::Unavailable => result.map(Ok),
            BatchResult::Synced | BatchResult::Rejected => Ok(result),
        };
        let own = unless_unavailable(if with_self {
            sync_self(shared).await
        } else {
            Ok(())
        })?;
        // Read the catalog after the local services and checks. An older catalog view might lack a recently
        // committed row, which would then not be updated or deregistered.
        let self_entries = shared.self_entries();
        let commands = catalog_diff::interruptions(&pending, &self_entries.node, &shared.node.view());
        let interrupted = unless_unavailable(propose_all(shared, commands).await)?;
        let commands = desired.commands(&self_entries, &shared.node.view());
        propose_all(shared, commands).await.and(interrupted).and(own)
    }
    .await;
    let summary = classify(&result);
    let has_unsynced_tags = |id: &str| desired.has_unsynced_tags(id, &shared.node.view());
    let batch = shared.local.lock().sync.finish_batch(summary, has_unsynced_tags);
    shared.sync_progress.send_modify(|progress| {
        progress.failures += u64::from(result.is_err());
        if summary != BatchResult::Unavailable {
            progress.settled = batch;
        }
    });
    result
}

fn classify(result: &Result<(), ProposeError>) -> BatchResult {
    match result {
        Ok(()) => BatchResult::Synced,
        Err(ProposeError::NoLeader | ProposeError::OutcomeUnknown | ProposeError::Overloaded) => {
            BatchResult::Unavailable
        }
        Err(_) => BatchResult::Rejected,
    }
}

/// Proposes independent commands concurrently, and returns the most severe result. Continues after a
/// rejection, so that a registration for which there is no space does not hold back a check's failure.
async fn propose_all(shared: &Shared, commands: Vec<Command>) -> Result<(), ProposeError> {
    let mut in_flight = JoinSet::new();
    let mut result = Ok(());
    let worse = |one, other| std::cmp::max_by_key(one, other, classify);
    for command in commands {
        if in_flight.len() >= INFLIGHT_MAX
            && let Some(Ok(outcome)) = in_flight.join_next().await
        {
            result = worse(result, outcome);
        }
        if classify(&result) == BatchResult::Unavailable {
            break;
        }
        let (node, token) = (shared.node.clone(), shared.token_for(&command));
        in_flight.spawn(async move { propose(&node, &token, command).await });
    }
    while let Some(outcome) = in_flight.join_next().await {
        if let Ok(outcome) = outcome {
            result = worse(result, outcome);
        }
    }
    result
}

/// Proposes one command. If it is rejected, the rejection is logged and the next full sync retries it.
async fn propose(node: &lictor_node::Node, token: &str, command: Command) -> Result<(), ProposeError> {
    let description = describe(&command);
    let reason = match node.propose_with_token(token, command).await {
        Ok(Outcome::Failed(error)) => error.to_string(),
        Err(ProposeError::Refused(reason)) => reason,
        Err(error @ ProposeError::TooLarge(_)) => error.to_string(),
        Err(error) => return Err(error),
        Ok(_) => {
            tracing::debug!(
                change = description,
                "anti-entropy synced local change to the catalog"
            );
            return Ok(());
        }
    };
    tracing::warn!(
        change = description,
        error = reason,
        "anti-entropy failed to sync local change to the catalog; will retry at the next full sync"
    );
    Ok(())
}

/// Describes a command for log messages.
fn describe(command: &Command) -> String {
    match command {
        Command::Register(register) => match (&register.service, register.checks.first()) {
            (Some(service), _) => format!("service {}", service.id),
            (None, Some(check)) => format!("check {}", check.check_id),
            (None, None) => "node".to_owned(),
        },
        Command::Deregister(deregister) if !deregister.check_id.is_empty() => {
            format!("deregister check {}", deregister.check_id)
        }
        Command::Deregister(deregister) => format!("deregister service {}", deregister.service_id),
        _ => String::new(),
    }
}
