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

/// Interval between full syncs. Matches Consul's anti-entropy interval for small clusters.
const FULL_SYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of proposals in flight.
const INFLIGHT_MAX: usize = 64;
/// Initial retry backoff. It doubles after each failure, up to [`RETRY_MAX`].
const RETRY_INITIAL: Duration = Duration::from_millis(50);
/// Maximum retry backoff.
const RETRY_MAX: Duration = Duration::from_secs(15);

/// Runs the anti-entropy loop until the agent stops. A failed sync schedules a full sync, because the failed
/// Raft command may or may not have been applied.
pub(crate) async fn run(shared: &Shared) {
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
        match if is_full {
            sync_full(shared).await
        } else {
            sync_changes(shared).await
        } {
            Ok(()) if is_full => {
                retry = RETRY_INITIAL;
                full_at = Instant::now() + FULL_SYNC_INTERVAL;
            }
            Ok(()) => {}
            Err(ProposeError::Stopping) => return,
            Err(error) => {
                tracing::debug!(%error, ?retry, "failed to sync local services and checks to the catalog; will retry");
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
    sync_self(shared).await?;
    let view = shared.node.view();
    let desired = {
        let mut local = shared.local.lock();
        // A full sync covers all pending changes.
        local.take_pending();
        DesiredState::for_node(&local, &shared.self_entries(), &view)
    };
    propose_all(shared, desired.commands(&shared.self_entries(), &view)).await
}

async fn sync_changes(shared: &Shared) -> Result<(), ProposeError> {
    let desired = {
        let mut local = shared.local.lock();
        let pending = local.take_pending();
        DesiredState::for_pending(&pending, &local)
    };
    // Read the catalog after the local services and checks. An older catalog view might lack a recently
    // committed row, which would then not be updated or deregistered.
    propose_all(
        shared,
        desired.commands(&shared.self_entries(), &shared.node.view()),
    )
    .await
}

/// Proposes independent commands concurrently. Returns the first error after all proposals in flight have
/// completed.
async fn propose_all(shared: &Shared, commands: Vec<Command>) -> Result<(), ProposeError> {
    let mut in_flight = JoinSet::new();
    let mut result = Ok(());
    for command in commands {
        if in_flight.len() >= INFLIGHT_MAX
            && let Some(Ok(outcome)) = in_flight.join_next().await
        {
            result = result.and(outcome);
        }
        if result.is_err() {
            break;
        }
        let (node, token) = (shared.node.clone(), shared.token_for(&command));
        in_flight.spawn(async move { propose(&node, &token, command).await });
    }
    while let Some(outcome) = in_flight.join_next().await {
        if let Ok(outcome) = outcome {
            result = result.and(outcome);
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
        outcome => {
            tracing::debug!(
                change = description,
                "anti-entropy synced local change to the catalog"
            );
            return outcome.map(drop);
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
