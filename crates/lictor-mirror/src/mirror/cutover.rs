//! The cutover (`mirror -switch`), which completes a migration: copies the final changes and marks the target
//! cluster as independent of the source cluster.
//!
//! A mirror that proxies API clients must perform the cutover itself, so that it can pause them. The
//! `-switch` command sends its request to that mirror, and receives the result, through a key in the target
//! cluster.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use lictor_client::{ApiRequest, Client};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::key_sync::FULL_SYNC_MAX_KEYS;
use super::{Mirror, VERIFY_LABELS};
use crate::proxy::Proxy;
use crate::txn_writer::MirrorState;
use crate::write_tracker::WriteTracker;
use crate::{Console, MirrorError, Outcome, StepError};

/// Maximum time for which the mirror's proxy holds client requests during a cutover. A slower cutover is
/// aborted, and the clients continue on the source cluster.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// Wait time of the blocking queries on the key through which `mirror -switch` requests a cutover.
const BLOCKING_WAIT: Duration = Duration::from_secs(30);
/// Maximum time that `mirror -switch` waits for the mirror that proxies clients (`-listen`) to acknowledge
/// its cutover request.
const ACK_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay before retrying after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Value of the key through which `mirror -switch` requests a cutover from the mirror process that proxies
/// clients (`-listen`).
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct CutoverRequest {
    /// Whether the mirror that proxies clients has received the request and started the cutover.
    #[serde(rename = "IsHeard")]
    is_acknowledged: bool,
    /// Message that describes the result. Empty until the cutover has succeeded or failed.
    #[serde(rename = "Answer")]
    message: String,
    is_done: bool,
}

impl Mirror {
    /// Completes the migration to the target cluster when no mirror proxies clients. Returns
    /// [`Outcome::Failure`] if the source changed during the cutover and now differs from the target.
    pub(super) async fn cut_over_without_proxy(
        &mut self,
        console: &mut dyn Console,
    ) -> Result<Outcome, MirrorError> {
        let elapsed = self.cut_over(console, None).await?;
        self.report_key_count(console)?;
        self.report_progress(console).await?;
        let text = format!(
            "Cutover complete at index {}: the target is now independent of the source",
            self.synced_index
        );
        self.print_status(console, &text)?;
        self.print_status(
            console,
            &format!(
                "Copying the final changes from the source to the target took {} ms",
                elapsed.as_millis()
            ),
        )?;
        if self.source.list_keys("", None).await?.index <= self.synced_index {
            return Ok(Outcome::Success);
        }
        let differ = self.print_differences(console, VERIFY_LABELS).await?;
        if differ {
            self.print_status(
                console,
                "The source or the target was written to during the cutover; see the differences above",
            )?;
        }
        Ok(Outcome::failure_if(differ))
    }

    /// Runs the proxy for API clients until a shutdown signal arrives. Requests go to the source cluster
    /// while it is being mirrored, and to the target cluster after the cutover.
    pub(super) async fn serve(
        &mut self,
        address: &str,
        resume_state: Option<MirrorState>,
        is_cut_over: bool,
        console: &mut dyn Console,
    ) -> Result<Outcome, MirrorError> {
        let shutdown = console.listen_for_shutdown()?;
        let write_tracker = Arc::<WriteTracker>::default();
        let proxy = Proxy::new(
            &self.source.client,
            &self.target.client,
            &write_tracker,
            is_cut_over,
        );
        self.write_tracker = Some(write_tracker);
        let local_addr = proxy.start(address).await?;
        self.writer.state.proxy_addr = local_addr.to_string();
        let upstream = if is_cut_over { "target" } else { "source" };
        self.print_status(
            console,
            &format!("Proxying client requests on http://{local_addr} to the {upstream}"),
        )?;
        let serve = async {
            if !is_cut_over {
                self.replicate_until_cutover(&proxy, resume_state, console)
                    .await?;
            }
            std::future::pending().await
        };
        tokio::select! {
            result = serve => result,
            () = shutdown => Ok(Outcome::Success),
        }
    }

    /// Replicates until a cutover succeeds or replication fails permanently.
    async fn replicate_until_cutover(
        &mut self,
        proxy: &Proxy,
        resume_state: Option<MirrorState>,
        console: &mut dyn Console,
    ) -> Result<(), MirrorError> {
        self.claim_target(resume_state, console).await?;
        self.watch_for_cutover_request().await?;
        loop {
            let followed = self.replicate(console).await;
            self.metrics.following.set(0);
            if let Err(reason) = followed {
                let text = format!(
                    "{reason}. Replication has stopped; client requests are still proxied to the source"
                );
                return self.print_status(console, &text);
            }
            if self.handle_cutover_request(proxy, console).await? {
                return Ok(());
            }
        }
    }

    /// Performs the cutover that `mirror -switch` requested, and writes the result to the request key for
    /// that command to print. Returns `true` if the cutover succeeded.
    async fn handle_cutover_request(
        &mut self,
        proxy: &Proxy,
        console: &mut dyn Console,
    ) -> Result<bool, MirrorError> {
        let acknowledged = CutoverRequest {
            is_acknowledged: true,
            ..CutoverRequest::default()
        };
        self.publish_status(&acknowledged).await;
        let result = self.cut_over(console, Some(proxy)).await;
        let is_done = result.is_ok();
        let message = match result {
            Ok(elapsed) => format!(
                "Cutover complete at index {}: client requests now go to the target. Clients were \
                 paused for {} ms",
                self.synced_index,
                elapsed.as_millis()
            ),
            Err(reason) => {
                format!("Cutover failed; client requests still go to the source: {reason}")
            }
        };
        self.print_status(console, &message)?;
        let status = CutoverRequest {
            is_acknowledged: true,
            message,
            is_done,
        };
        self.publish_status(&status).await;
        Ok(is_done)
    }

    async fn publish_status(&mut self, status: &CutoverRequest) {
        let key = format!("kv/{}", self.cutover_request_key());
        let body = serde_json::to_vec(status).unwrap_or_default();
        // Ignore write errors: the cutover does not depend on the `mirror -switch` command seeing its status.
        let _ = self.target.client.send(ApiRequest::put(&key, body)).await;
    }

    /// Catches up with the source, pauses the clients, copies the final changes, and resumes the clients on
    /// the target. Returns the duration of the final phase. On error, the clients resume on the source.
    async fn cut_over(
        &mut self,
        console: &mut dyn Console,
        proxy: Option<&Proxy>,
    ) -> Result<Duration, StepError> {
        self.sync_keys().await?;
        self.copy_resources(console).await?;
        // Sync again to copy the changes made to the source during the first pass, so that little remains to
        // copy while clients are paused.
        self.sync_keys().await?;
        if self.source_is_empty
            && (self.resources.is_empty() || !self.target.list_keys("", None).await?.names.is_empty())
        {
            let text = "The source has no keys, so the cutover was not performed";
            return Err(StepError::Permanent(text.to_owned()));
        }
        let started = Instant::now();
        let paused = match proxy {
            Some(proxy) => Some((proxy, proxy.pause().await?)),
            None => None,
        };
        let limit = if paused.is_some() {
            PAUSE_MAX
        } else {
            Duration::MAX
        };
        let timed_out = || {
            StepError::Transient(format!(
                "copying the final changes from the source to the target timed out after {} s",
                PAUSE_MAX.as_secs()
            ))
        };
        let result = timeout(limit, self.copy_final_changes(console)).await;
        if let Err(error) = result.unwrap_or_else(|_| Err(timed_out())) {
            drop(paused);
            self.writer.state.is_switched = false;
            self.step_in_progress = true;
            self.destroy_imported_sessions().await;
            return Err(error);
        }
        if let Some((proxy, paused)) = paused {
            proxy.cut_over(paused);
        }
        Ok(started.elapsed())
    }

    async fn copy_final_changes(&mut self, console: &mut dyn Console) -> Result<(), StepError> {
        if self.write_tracker.is_some() && self.key_count >= FULL_SYNC_MAX_KEYS {
            // Copying only the writes that the proxy tracked is enough here: clients are paused, and the
            // proxy has recorded all of their earlier writes.
            let index = self.source.index().await?;
            self.sync_proxied_writes().await?;
            self.synced_index = index;
        } else {
            self.sync_keys().await?;
        }
        self.copy_resources(console).await?;
        self.import_sessions().await?;
        if self.resources.with_sessions {
            // Copy the non-KV resources again, because a prepared query that is bound to a session can be
            // created only after that session has been imported.
            self.copy_resources(console).await?;
        }
        self.writer.state.is_switched = true;
        self.writer.state.index = self.synced_index;
        self.writer.save_state().await
    }

    /// Returns the key in the target cluster through which `mirror -switch` requests a cutover.
    fn cutover_request_key(&self) -> String {
        format!("{}?switch", self.writer.state_key)
    }

    /// Deletes any cutover request left over from an earlier run, and spawns a task that notifies
    /// `cutover_requested` when a new one arrives.
    async fn watch_for_cutover_request(&mut self) -> Result<(), MirrorError> {
        let key = format!("kv/{}", self.cutover_request_key());
        let old = self.target.client.send(ApiRequest::delete(&key)).await;
        old.map_err(StepError::from)?;
        tokio::spawn(watch_request_key(
            self.target.client.clone(),
            key,
            Arc::clone(&self.cutover_requested),
        ));
        Ok(())
    }

    /// Requests a cutover from the mirror process that proxies clients (`-listen`), waits for the result, and
    /// prints it.
    pub(super) async fn request_cutover(
        &mut self,
        proxy_addr: &str,
        console: &mut dyn Console,
    ) -> Result<Outcome, MirrorError> {
        let key = format!("kv/{}", self.cutover_request_key());
        let body = serde_json::to_vec(&CutoverRequest::default()).map_err(MirrorError::Encode)?;
        let client = &mut self.target.client;
        client
            .send(ApiRequest::put(&key, body))
            .await
            .map_err(StepError::from)?;
        let (started, mut index) = (Instant::now(), None);
        let reply = loop {
            let (request, next) = read_request_key(client, &key, index).await?;
            let request = request.unwrap_or_default();
            if !request.message.is_empty() {
                break Some(request);
            }
            if !request.is_acknowledged && started.elapsed() >= ACK_TIMEOUT {
                break None;
            }
            index = next;
        };
        client
            .send(ApiRequest::delete(&key))
            .await
            .map_err(StepError::from)?;
        let Some(CutoverRequest {
            message: answer,
            is_done,
            ..
        }) = reply
        else {
            return Err(MirrorError::CutoverTimeout {
                address: proxy_addr.to_owned(),
            });
        };
        self.print_status(console, &answer)?;
        Ok(Outcome::failure_if(!is_done))
    }
}

async fn watch_request_key(client: Client, path: String, cutover_requested: Arc<Notify>) {
    let mut index = None;
    loop {
        match read_request_key(&client, &path, index).await {
            Ok((found, next)) => {
                if found.is_some_and(|request| !request.is_acknowledged) && index != next {
                    cutover_requested.notify_one();
                }
                index = next;
            }
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// Reads the cutover request key, as a blocking query if `index` is set. Returns the value and the new index.
async fn read_request_key(
    client: &Client,
    path: &str,
    index: Option<u64>,
) -> Result<(Option<CutoverRequest>, Option<u64>), StepError> {
    let query = ApiRequest::get(path)
        .with("raw", "")
        .with("wait", format!("{}s", BLOCKING_WAIT.as_secs()));
    let query = query.with_optional("index", index.map(|index| index.to_string()));
    let message = client.send(query).await?;
    let request = match message.status {
        StatusCode::OK => message.json().ok(),
        _ => None,
    };
    Ok((request, message.index))
}
