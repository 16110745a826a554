//! The cutover (`mirror -switch`): copies the final changes and marks the target as independent of the
//! source.
//!
//! A mirror that proxies clients must perform the cutover itself, so that it can pause them. The `-switch`
//! command sends its request and receives the result through a key on the target.

use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use super::copy::FEW_KEYS;
use super::gate::Gate;
use super::side::Trouble;
use super::writer::Position;
use super::written::Written;
use super::{Exit, Failure, Mirror, Outcome, SIDES};
use crate::client::{Call, Client};
use crate::commands::Ui;
use crate::commands::process::Stops;

/// Maximum time for which clients are paused. A slower cutover is aborted, and the clients continue on the
/// source.
const HOLD_MAX: Duration = Duration::from_secs(5);
/// Wait time of the blocking queries on the cutover request key.
const WAIT: Duration = Duration::from_secs(30);
/// Maximum time for the proxying mirror to acknowledge a cutover request.
const HEAR_MAX: Duration = Duration::from_secs(60);
/// Delay before retrying after an error.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// Value of the key through which `mirror -switch` requests a cutover from the proxying mirror.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Asked {
    /// Whether the mirror has begun with it.
    is_heard: bool,
    /// What became of it; "" before that.
    answer: String,
    is_done: bool,
}

impl Mirror {
    /// Performs a cutover without a proxy. Returns exit code 1 if the source changed during the cutover and
    /// now differs from the target.
    pub(super) async fn switch(&mut self, ui: &mut Ui<'_>) -> Exit {
        let took = self.move_over(ui, None).await?;
        self.tell_keys(ui)?;
        self.tell_where(ui).await?;
        let text = format!(
            "Cutover complete at index {}: the target is now independent of the source",
            self.since
        );
        self.say(ui, &text)?;
        self.say(
            ui,
            &format!("Copying the final changes took {} ms", took.as_millis()),
        )?;
        if self.source.names("", None).await?.index <= self.since {
            return Ok(0);
        }
        let differ = self.look(ui, SIDES).await?;
        if differ {
            self.say(
                ui,
                "The source or the target was written to during the cutover; see the differences above",
            )?;
        }
        Ok(u8::from(differ))
    }

    /// Runs the proxy until a shutdown signal arrives. Requests go to the source while it is being mirrored,
    /// and to the target after the cutover.
    pub(super) async fn serve(
        &mut self,
        address: &str,
        known: Option<Position>,
        has_moved: bool,
        ui: &mut Ui<'_>,
    ) -> Exit {
        let mut stops = Stops::new()?;
        let written = Arc::<Written>::default();
        let gate = Gate::new(&self.source.client, &self.target.client, &written, has_moved);
        self.written = Some(written);
        let at = gate.open(address).await?;
        self.writer.position.serves = at.to_string();
        let by = if has_moved { "target" } else { "source" };
        self.say(
            ui,
            &format!("Proxying client requests on http://{at} to the {by}"),
        )?;
        let serve = async {
            if !has_moved {
                self.copy_for(&gate, known, ui).await?;
            }
            std::future::pending().await
        };
        tokio::select! {
            done = serve => done,
            _ = stops.next() => Ok(0),
        }
    }

    /// Replicates until a cutover succeeds or replication fails permanently.
    async fn copy_for(&mut self, gate: &Gate, known: Option<Position>, ui: &mut Ui<'_>) -> Outcome {
        self.begin(known, ui).await?;
        self.listen_for_switch().await?;
        loop {
            let followed = self.follow(ui).await;
            self.metrics.following.set(0);
            if let Err(Failure(why)) = followed {
                let text = format!(
                    "{why}. Replication has stopped; client requests are still proxied to the source"
                );
                return self.say(ui, &text);
            }
            if self.switch_with(gate, ui).await? {
                return Ok(());
            }
        }
    }

    /// Performs a requested cutover and publishes the result. Returns `true` if the cutover succeeded.
    async fn switch_with(&mut self, gate: &Gate, ui: &mut Ui<'_>) -> Result<bool, Failure> {
        let heard = Asked {
            is_heard: true,
            ..Asked::default()
        };
        self.answer(&heard).await;
        let done = self.move_over(ui, Some(gate)).await;
        let is_done = done.is_ok();
        let answer = match done {
            Ok(took) => format!(
                "Cutover complete at index {}: client requests now go to the target. Clients were \
                 paused for {} ms",
                self.since,
                took.as_millis()
            ),
            Err(Trouble::Passes(why) | Trouble::Stays(why)) => {
                format!("Cutover failed; client requests still go to the source: {why}")
            }
        };
        self.say(ui, &answer)?;
        let answer = Asked {
            is_heard: true,
            answer,
            is_done,
        };
        self.answer(&answer).await;
        Ok(is_done)
    }

    async fn answer(&mut self, asked: &Asked) {
        let key = format!("kv/{}", self.ask_key());
        let body = serde_json::to_vec(asked).unwrap_or_default();
        // Ignore errors: the cutover does not depend on the requester seeing the result.
        let _ = self.target.client.send(Call::put(&key, body)).await;
    }

    /// Catches up with the source, pauses the clients, copies the final changes, and resumes the clients on
    /// the target. Returns the duration of the final phase. On error, the clients resume on the source.
    async fn move_over(&mut self, ui: &mut Ui<'_>, gate: Option<&Gate>) -> Result<Duration, Trouble> {
        self.catch_up().await?;
        self.copy_parts(ui).await?;
        // Sync again, because the first pass may have been slow.
        self.catch_up().await?;
        if self.source_is_empty
            && (self.parts.is_empty() || !self.target.names("", None).await?.names.is_empty())
        {
            let text = "The source has no keys, so the cutover was not performed";
            return Err(Trouble::Stays(text.to_owned()));
        }
        let began = Instant::now();
        let held = match gate {
            Some(gate) => Some((gate, gate.hold().await?)),
            None => None,
        };
        let limit = if held.is_some() { HOLD_MAX } else { Duration::MAX };
        let late = || {
            Trouble::Passes(format!(
                "copying the final changes timed out after {} s",
                HOLD_MAX.as_secs()
            ))
        };
        let done = timeout(limit, self.finish(ui)).await;
        if let Err(trouble) = done.unwrap_or_else(|_| Err(late())) {
            drop(held);
            self.writer.position.is_switched = false;
            self.is_unsettled = true;
            self.give_back().await;
            return Err(trouble);
        }
        if let Some((gate, held)) = held {
            gate.move_on(held);
        }
        Ok(began.elapsed())
    }

    async fn finish(&mut self, ui: &mut Ui<'_>) -> Result<(), Trouble> {
        if self.written.is_some() && self.size >= FEW_KEYS {
            // Clients are paused, and the proxy has tracked all of their earlier writes.
            let index = self.source.index().await?;
            self.keep_up().await?;
            self.since = index;
        } else {
            self.catch_up().await?;
        }
        self.copy_parts(ui).await?;
        self.adopt_sessions().await?;
        if self.parts.with_sessions {
            // Prepared queries that are bound to a session can be copied only after the session.
            self.copy_parts(ui).await?;
        }
        self.writer.position.is_switched = true;
        self.writer.position.index = self.since;
        self.writer.save().await
    }

    /// Returns the key on the target through which a cutover is requested.
    fn ask_key(&self) -> String {
        format!("{}?switch", self.writer.key)
    }

    /// Deletes any stale request and spawns a task that notifies `cutover_requested` when a new request
    /// arrives.
    async fn listen_for_switch(&mut self) -> Outcome {
        let key = format!("kv/{}", self.ask_key());
        let old = self.target.client.send(Call::delete(&key)).await;
        old.map_err(Trouble::from)?;
        tokio::spawn(hear(self.target.client.another(), key, Arc::clone(&self.asked)));
        Ok(())
    }

    /// Requests a cutover from the proxying mirror, waits for the result, and prints it.
    pub(super) async fn ask_for_switch(&mut self, at_work: &str, ui: &mut Ui<'_>) -> Exit {
        let key = format!("kv/{}", self.ask_key());
        let question = serde_json::to_vec(&Asked::default()).map_err(Failure::error)?;
        let client = &mut self.target.client;
        client
            .send(Call::put(&key, question))
            .await
            .map_err(Trouble::from)?;
        let (began, mut index) = (Instant::now(), None);
        let answer = loop {
            let (asked, next) = read(client, &key, index).await?;
            let asked = asked.unwrap_or_default();
            if !asked.answer.is_empty() {
                break Some(asked);
            }
            if !asked.is_heard && began.elapsed() >= HEAR_MAX {
                break None;
            }
            index = next;
        };
        client.send(Call::delete(&key)).await.map_err(Trouble::from)?;
        let Some(Asked { answer, is_done, .. }) = answer else {
            return Err(Failure(format!(
                "Error! Timed out waiting for the mirror at {at_work} to start the cutover. Check \
                 that it is running and has finished the initial copy. If not, restart it with \
                 -listen, adding -force if it has stopped replicating"
            )));
        };
        self.say(ui, &answer)?;
        Ok(u8::from(!is_done))
    }
}

async fn hear(mut client: Client, path: String, asked: Arc<Notify>) {
    let mut index = None;
    loop {
        match read(&mut client, &path, index).await {
            Ok((found, next)) => {
                if found.is_some_and(|asked| !asked.is_heard) && index != next {
                    asked.notify_one();
                }
                index = next;
            }
            Err(_) => sleep(TRY_AGAIN).await,
        }
    }
}

/// Reads the cutover request key, as a blocking query if `index` is set. Returns the value and the new index.
async fn read(
    client: &mut Client,
    path: &str,
    index: Option<u64>,
) -> Result<(Option<Asked>, Option<u64>), Trouble> {
    let call = Call::get(path)
        .with("raw", "")
        .with("wait", format!("{}s", WAIT.as_secs()));
    let call = call.with_some("index", index.map(|index| index.to_string()));
    let answer = client.send(call).await?;
    let asked = match answer.status {
        StatusCode::OK => answer.json().ok(),
        _ => None,
    };
    Ok((asked, answer.index))
}
