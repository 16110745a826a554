//! Keeps the job from outliving the lock.
//!
//! The supervisor runs as a task of its own and only queues its messages. A closed or stalled output therefore
//! cannot keep it from stopping the job.

use std::convert::Infallible;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use lictor_client::Loss;
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::commands::job::{Job, JobSignals, Received, Shutdown, resume_process_group};

/// Time that a job has to exit after it is signalled, before it is killed.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Delay before a job that the terminal has stopped is continued. A program may need time to stop itself, and one
/// that reads the terminal from the background is stopped again at once.
const RESUME_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of messages that wait to be printed. Further messages are dropped.
pub(super) const MESSAGES_MAX: usize = 16;
/// The response to Ctrl-Z.
pub(super) const SUSPEND_REFUSED: &str =
    "Cannot suspend the lock command, because its session would expire. Press Ctrl-C to end it.";

/// A line for the user.
#[derive(Debug)]
pub(super) enum Message {
    /// A step that `-verbose` prints.
    Step(String),
    Warning(&'static str),
}

/// How a job ended.
#[derive(Debug)]
pub(super) struct JobEnd {
    /// The exit status of the child.
    pub(super) status: ExitStatus,
    /// Whether the lock was lost or a signal arrived. The status then does not count as a failure.
    pub(super) was_terminated: bool,
    /// Why the lock was lost, if it was.
    pub(super) loss: Option<Loss>,
}

/// Waits until the child exits, `lost` completes, or a shutdown signal arrives. Returns only after the child's
/// descendants have exited too.
pub(super) async fn supervise(
    mut job: Job,
    signals: JobSignals,
    lost: impl Future<Output = Loss>,
    messages: mpsc::Sender<Message>,
) -> io::Result<JobEnd> {
    let step = |text: &str| drop(messages.try_send(Message::Step(text.to_owned())));
    let mut loss = None;
    let shutdown = tokio::select! {
        // Ctrl-C reaches the job too. Its exit then counts as a shutdown.
        biased;
        cause = lost => {
            step("Lock lost, killing child");
            loss = Some(cause);
            Some(Shutdown::TERMINATE)
        }
        shutdown = next_shutdown(&signals, &messages) => {
            step("Shutdown triggered, killing child");
            Some(shutdown)
        }
        status = job.wait() => {
            status?;
            None
        }
    };
    let status = tokio::select! {
        status = finish(&mut job, shutdown, &step) => status?,
        never = refuse_suspension(&signals, &messages) => match never {},
    };
    Ok(JobEnd {
        status,
        was_terminated: shutdown.is_some(),
        loss,
    })
}

/// Waits for a signal that ends the job. Meanwhile, continues the job whenever the terminal stops it.
async fn next_shutdown(signals: &JobSignals, messages: &mpsc::Sender<Message>) -> Shutdown {
    let mut is_resume_due = false;
    loop {
        tokio::select! {
            biased;
            received = signals.next() => match received {
                Received::Shutdown(shutdown) => {
                    if is_resume_due {
                        resume_process_group();
                    }
                    return shutdown;
                }
                Received::Suspend(signal) => {
                    is_resume_due = true;
                    if signal == Signal::TSTP {
                        let _ = messages.try_send(Message::Warning(SUSPEND_REFUSED));
                    }
                }
            },
            // The shell does not know that the job is stopped, so it would never continue it.
            () = sleep(RESUME_DELAY), if is_resume_due => {
                resume_process_group();
                is_resume_due = false;
            }
        }
    }
}

/// Keeps a job that is shutting down from being stopped. Further shutdown signals have no effect.
async fn refuse_suspension(signals: &JobSignals, messages: &mpsc::Sender<Message>) -> Infallible {
    loop {
        next_shutdown(signals, messages).await;
    }
}

/// Ends the job with `shutdown`, or what is left of it after the child has exited. Returns the child's status.
async fn finish(
    job: &mut Job,
    shutdown: Option<Shutdown>,
    step: &(impl Fn(&str) + Sync),
) -> io::Result<ExitStatus> {
    let status = if let Some(shutdown) = shutdown {
        if let Some(pid) = job.child_id() {
            step(&format!("Terminating child pid {pid}"));
        }
        let status = stop(job, shutdown, step).await?;
        step("Child terminated");
        status
    } else {
        if job.has_descendants() {
            step("Child left processes running, terminating them");
        }
        let status = stop(job, Shutdown::TERMINATE, step).await?;
        step("Child terminated, releasing lock");
        status
    };
    Ok(status)
}

/// Signals all processes of the job, and kills those that do not exit within the grace period.
async fn stop(job: &mut Job, shutdown: Shutdown, step: &(impl Fn(&str) + Sync)) -> io::Result<ExitStatus> {
    if let Ok(status) = timeout(GRACE_PERIOD, job.signal_and_wait(shutdown)).await {
        return status;
    }
    let grace = GRACE_PERIOD.as_secs();
    step(&format!("Child did not exit after grace period of {grace}s"));
    match job.child_id() {
        Some(pid) => step(&format!("Killing child pid {pid}")),
        None => step("Killing the remaining processes"),
    }
    job.signal_and_wait(Shutdown::KILL).await
}
