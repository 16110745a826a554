//! What the demo plays: a shop's keys, the lock of its workers, and its services.

use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::{Call, Client, ClientError};
use crate::commands::kv::Entry;
use crate::commands::{Failure, query_failed};

/// Holds all of the demo's keys.
const FOLDER: &str = "demo/";
/// Counts up.
pub(super) const ORDERS: &str = "demo/shop/orders";
/// Held by one worker at a time.
pub(super) const LOCK: &str = "demo/shop/leader";
/// Its configuration, which nobody changes but the one who watches.
const CONFIGURATION: [(&str, &str); 5] = [
    ("demo/shop/config/currency", "EUR"),
    ("demo/shop/config/features/gift-wrap", "true"),
    ("demo/shop/config/features/new-checkout", "false"),
    ("demo/shop/config/max-connections", "200"),
    (
        "demo/shop/config/mail.json",
        r#"{"from": "shop@example.com", "retries": 3}"#,
    ),
];
/// Marks a key as the demo's, so that one that was killed can be followed by another.
const FLAGS: u64 = 0xde_30;
const WORKERS: [&str; 2] = ["worker-a", "worker-b"];
/// Id, name and port. The last one fails now and then.
const SERVICES: [(&str, &str, u16); 3] = [
    ("demo-web-1", "demo-web", 8081),
    ("demo-web-2", "demo-web", 8082),
    ("demo-payments-1", "demo-payments", 8090),
];
/// Steps between two changes of the lock's holder, and between two reports of the services.
const BEAT: u64 = 4;

#[derive(Debug, Deserialize)]
struct Created {
    #[serde(rename = "ID")]
    id: String,
}

/// The shop, and what is open of it.
#[derive(Debug)]
pub(super) struct Shop {
    client: Client,
    /// The session of the worker that holds the lock.
    session: Option<String>,
}

impl Shop {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            session: None,
        }
    }

    /// Refuses a server that holds keys of others, and with `force` only those that would be written over.
    pub(super) async fn refuse_others(&mut self, force: bool) -> Result<(), Failure> {
        if !force {
            let call = Call::get("kv/")
                .with("keys", "")
                .with("separator", "/")
                .with("limit", "2");
            let answer = self.client.send(call).await.map_err(query_failed)?;
            let names: Vec<String> = if answer.status.is_success() {
                answer.json().map_err(query_failed)?
            } else {
                Vec::new()
            };
            if let Some(other) = names.iter().find(|name| *name != FOLDER) {
                return Err(Failure(format!(
                    "The server already has data ({other:?}). Run the demo against an empty server, \
                     such as one started with `lictor agent -dev`, or pass -force to run it under \
                     {FOLDER:?} without changing other keys."
                )));
            }
        }
        let call = Call::get("kv/demo/").with("recurse", "");
        let answer = self.client.send(call).await.map_err(query_failed)?;
        let entries: Vec<Entry> = if answer.status.is_success() {
            answer.json().map_err(query_failed)?
        } else {
            Vec::new()
        };
        let taken = |entry: &&Entry| entry.flags != FLAGS && keys().any(|key| key == entry.key);
        match entries.iter().find(taken) {
            None => Ok(()),
            Some(entry) => Err(Failure(format!(
                "The demo would overwrite the existing key {0:?}. If you do not need the key, delete \
                 it with: lictor kv delete {0}",
                entry.key
            ))),
        }
    }

    /// Writes the configuration and registers the services.
    pub(super) async fn open(&mut self) -> Result<(), ClientError> {
        // A worker of a demo that was killed may hold it for some time yet.
        self.client.send(Call::delete(&format!("kv/{LOCK}"))).await?;
        for (key, value) in CONFIGURATION {
            self.write(key, value).await?;
        }
        for (id, name, port) in SERVICES {
            let service = json!({
                "ID": id, "Name": name, "Port": port, "Tags": ["demo"],
                // A demo that was killed leaves nothing for long.
                "Check": { "TTL": "15s", "Status": "passing", "DeregisterCriticalServiceAfter": "1m" },
            });
            self.put("agent/service/register", &service).await?;
        }
        Ok(())
    }

    /// What happens in one second.
    pub(super) async fn step(&mut self, number: u64) -> Result<(), ClientError> {
        self.write(ORDERS, &(1000 + number).to_string()).await?;
        if !number.is_multiple_of(BEAT) {
            return Ok(());
        }
        let beat = number / BEAT;
        self.hand_over(WORKERS[usize::from(!beat.is_multiple_of(2))])
            .await?;
        let payments = if beat % 4 == 2 {
            json!({ "Status": "critical", "Output": "payment provider returned 503" })
        } else {
            json!({ "Status": "passing", "Output": "paid in 80 ms" })
        };
        let well = json!({ "Status": "passing", "Output": "200 OK" });
        for (id, name, _) in SERVICES {
            let report = if name == "demo-payments" { &payments } else { &well };
            self.put(&format!("agent/check/update/service:{id}"), report)
                .await?;
        }
        Ok(())
    }

    /// One worker gives the lock back, the other takes it.
    async fn hand_over(&mut self, next: &str) -> Result<(), ClientError> {
        self.end_session().await?;
        let session = json!({ "Name": next, "TTL": "15s", "LockDelay": "0s", "Behavior": "delete" });
        let created: Created = self
            .client
            .fetch(Call::put("session/create", session.to_string()))
            .await?;
        let path = format!("kv/{LOCK}");
        let call = Call::put(&path, next.to_owned())
            .with("flags", FLAGS.to_string())
            .with("acquire", &created.id);
        self.session = Some(created.id);
        self.client.send(call).await?;
        Ok(())
    }

    async fn end_session(&mut self) -> Result<(), ClientError> {
        if let Some(session) = &self.session {
            let path = format!("session/destroy/{session}");
            self.client.send(Call::put(&path, "")).await?;
            self.session = None;
        }
        Ok(())
    }

    /// Takes everything away again. Keys that were added beside those of the demo stay.
    pub(super) async fn close(&mut self) -> Result<(), ClientError> {
        self.end_session().await?;
        for key in keys() {
            self.client.send(Call::delete(&format!("kv/{key}"))).await?;
        }
        for (id, ..) in SERVICES {
            let path = format!("agent/service/deregister/{id}");
            match self.client.send(Call::put(&path, "")).await {
                // It was not registered yet, or is gone already.
                Ok(_) | Err(ClientError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn write(&mut self, key: &str, value: &str) -> Result<(), ClientError> {
        let path = format!("kv/{key}");
        let call = Call::put(&path, value.to_owned()).with("flags", FLAGS.to_string());
        self.client.send(call).await.map(drop)
    }

    async fn put(&mut self, path: &str, body: &Value) -> Result<(), ClientError> {
        self.client
            .send(Call::put(path, body.to_string()))
            .await
            .map(drop)
    }
}

/// All keys of the demo.
fn keys() -> impl Iterator<Item = &'static str> {
    let configuration = CONFIGURATION.into_iter().map(|(key, _)| key);
    configuration.chain([ORDERS, LOCK])
}
