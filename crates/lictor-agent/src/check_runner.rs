//! The runner task. It sleeps until the earliest timer of any check, then runs the check, expires its TTL or
//! deregisters its service. All checks share this task and one timer; only runs in flight have their own
//! task.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_peer::{Certificates, CheckTls};
use tokio::task::JoinSet;

use crate::agent::Shared;
use crate::local_state::Action;
use crate::probe::{self, CheckResult};
use crate::service_definition::{CheckDefinition, CheckKind};

/// Maximum number of concurrent check runs.
const RUNS_MAX: usize = 128;
/// How long a due check is postponed when [`RUNS_MAX`] runs are in flight.
const BUSY_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of timers fired before the local state lock is released.
const TIMERS_PER_BATCH: usize = 256;

/// A completed check run: check ID, generation and result.
type CompletedRun = (String, u64, CheckResult);

/// Runs health checks as their timers fire until the agent stops, then cancels the check runs in flight.
pub(crate) async fn run(shared: &Shared) {
    let mut runs: JoinSet<CompletedRun> = JoinSet::new();
    loop {
        let actions = shared.update_local(|local| local.fire_timers(Instant::now(), TIMERS_PER_BATCH));
        for action in actions {
            handle_action(shared, &mut runs, action).await;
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
            Some(completed) = runs.join_next() => {
                if let Ok((id, generation, CheckResult { health, output })) = completed {
                    shared.update_local(|local| local.record_result(&id, generation, health, &output, Instant::now()));
                }
            }
        }
    }
}

async fn handle_action(shared: &Shared, runs: &mut JoinSet<CompletedRun>, action: Action) {
    match action {
        Action::Run { id, generation, .. } if runs.len() >= RUNS_MAX => {
            shared.update_local(|local| local.postpone_run(id, generation, Instant::now() + BUSY_DELAY));
        }
        Action::Run {
            id,
            generation,
            definition,
        } => {
            if let CheckKind::Alias(alias) = &definition.kind {
                if let Some(result) = shared.evaluate_alias(&id, alias) {
                    runs.spawn(async move { (id, generation, result.await) });
                } else {
                    shared.update_local(|local| {
                        local.postpone_run(id, generation, Instant::now() + BUSY_DELAY);
                    });
                }
                return;
            }
            let agent_tls = shared.node.certificates().and_then(Certificates::for_checks);
            runs.spawn(run_check(
                id,
                generation,
                definition,
                shared.output_max_bytes,
                agent_tls,
            ));
        }
        Action::Removed { service, checks } => {
            tracing::info!(
                service,
                "deregistered service: check was critical for longer than DeregisterCriticalServiceAfter"
            );
            let _guard = shared.registrations.lock().await;
            shared.notify_services_changed();
            // If the service was registered again in the meantime, keep its state files: they belong to the
            // new registration.
            if shared.local.lock().services().contains_key(&service) {
                return;
            }
            if let Err(error) = shared.delete_service_files(service, checks).await {
                tracing::error!(%error, "failed to delete state files of deregistered service");
            }
        }
    }
}

async fn run_check(
    id: String,
    generation: u64,
    definition: Arc<CheckDefinition>,
    output_max_bytes: usize,
    agent_tls: Option<CheckTls>,
) -> CompletedRun {
    let result = probe::run(&definition, output_max_bytes, agent_tls.as_ref()).await;
    (id, generation, result)
}
