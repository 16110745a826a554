//! The runner task. It sleeps until the earliest timer of any check, then runs the check, expires its TTL or
//! deregisters its service. All checks share this task and one timer; only runs in flight have their own
//! task.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use crate::agent::Shared;
use crate::definition::{CheckDefinition, CheckKind};
use crate::local::Action;
use crate::run::{self, Finding};

/// Maximum number of concurrent check runs.
const RUNS_MAX: usize = 128;
/// How long a due check is postponed when [`RUNS_MAX`] runs are in flight.
const BUSY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of timers fired before the local state lock is released.
const DEADLINES_PER_TURN: usize = 256;

/// A completed check run: check ID, generation and result.
type Ran = (String, u64, Finding);

/// Runs until the agent stops, then cancels the check runs in flight.
pub(crate) async fn run(shared: &Shared) {
    let mut runs: JoinSet<Ran> = JoinSet::new();
    loop {
        let actions = shared.change(|local| local.due(Instant::now(), DEADLINES_PER_TURN));
        for action in actions {
            act(shared, &mut runs, action).await;
        }
        let next = shared.local.lock().arm();
        let sleep = async {
            match next {
                Some(next) => tokio::time::sleep_until(next.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = shared.stop.cancelled() => return,
            () = sleep => {}
            () = shared.wake_runner.notified() => {}
            Some(ran) = runs.join_next() => {
                if let Ok((id, generation, Finding { health, output })) = ran {
                    shared.change(|local| local.ran(&id, generation, health, &output, Instant::now()));
                }
            }
        }
    }
}

async fn act(shared: &Shared, runs: &mut JoinSet<Ran>, action: Action) {
    match action {
        Action::Run { id, generation, .. } if runs.len() >= RUNS_MAX => {
            shared.change(|local| local.run_later(id, generation, Instant::now() + BUSY_DELAY));
        }
        Action::Run {
            id,
            generation,
            definition,
        } => {
            if let CheckKind::Alias(alias) = &definition.kind {
                let Finding { health, output } = shared.follow(&id, alias);
                shared.change(|local| local.ran(&id, generation, health, &output, Instant::now()));
                return;
            }
            runs.spawn(one(id, generation, definition, shared.output_max_bytes));
        }
        Action::Removed { service, checks } => {
            tracing::info!(
                service,
                "deregistered service: check was critical for longer than DeregisterCriticalServiceAfter"
            );
            let _turn = shared.registrations.lock().await;
            shared.services_changed();
            // If the service was registered again in the meantime, the files belong to the new registration.
            if shared.local.lock().services().contains_key(&service) {
                return;
            }
            if let Err(error) = shared.forget_service(service, checks).await {
                tracing::error!(%error, "failed to delete state files of deregistered service");
            }
        }
    }
}

async fn one(id: String, generation: u64, definition: Arc<CheckDefinition>, output_max_bytes: usize) -> Ran {
    let finding = run::run(&definition, output_max_bytes).await;
    (id, generation, finding)
}
