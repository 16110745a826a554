//! The demo scenario: a simulated shop with configuration keys, a lock shared by two workers, and services.

use lictor_client::KvEntry;
use lictor_client::{ApiRequest, Client, ClientError};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::commands::{CommandError, query_failed};

/// Prefix of all demo keys.
const KEY_PREFIX: &str = "demo/";
/// Key of the simulated shop's order counter, which the demo increments every second.
pub(super) const ORDERS: &str = "demo/shop/orders";
/// Key of the lock that the two workers hold in turn.
pub(super) const LOCK: &str = "demo/shop/leader";
/// Configuration keys. The demo writes them once, so the user can experiment with them.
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
/// KV flags value that marks a key as owned by the demo, so that a new run can reuse the keys of a killed
/// run.
const DEMO_FLAGS: u64 = 0xde_30;
const WORKERS: [&str; 2] = ["worker-a", "worker-b"];
/// ID, name and port of each service instance. The last instance fails periodically.
const SERVICES: [(&str, &str, u16); 3] = [
    ("demo-web-1", "demo-web", 8081),
    ("demo-web-2", "demo-web", 8082),
    ("demo-payments-1", "demo-payments", 8090),
];
/// Number of one-second demo steps between lock handoffs. The health checks are updated at the same interval.
const HANDOFF_STEPS: u64 = 4;

#[derive(Debug, Deserialize)]
struct CreateSessionResponse {
    #[serde(rename = "ID")]
    id: String,
}

/// State of the running demo.
#[derive(Debug)]
pub(super) struct Shop {
    client: Client,
    /// ID of the session that currently holds the lock.
    session: Option<String>,
}

impl Shop {
    pub(super) fn new(client: Client) -> Self {
        Self {
            client,
            session: None,
        }
    }

    /// Returns an error if the server has keys outside the demo prefix, or if the demo would overwrite a key
    /// that it does not own. `force` skips the first check.
    pub(super) async fn check_server_unused(&mut self, force: bool) -> Result<(), CommandError> {
        if !force {
            let request = ApiRequest::get("kv/")
                .with("keys", "")
                .with("separator", "/")
                .with("limit", "2");
            let response = self.client.send(request).await.map_err(query_failed)?;
            let names: Vec<String> = if response.status.is_success() {
                response.json().map_err(query_failed)?
            } else {
                Vec::new()
            };
            if let Some(other) = names.iter().find(|name| *name != KEY_PREFIX) {
                return Err(CommandError(format!(
                    "The server already has data ({other:?}). Run the demo against an empty server, \
                     such as one started with `lictor agent -dev`, or pass -force to run it under \
                     {KEY_PREFIX:?} without changing other keys."
                )));
            }
        }
        let request = ApiRequest::get("kv/demo/").with("recurse", "");
        let response = self.client.send(request).await.map_err(query_failed)?;
        let entries: Vec<KvEntry> = if response.status.is_success() {
            response.json().map_err(query_failed)?
        } else {
            Vec::new()
        };
        let conflicts = |entry: &&KvEntry| entry.flags != DEMO_FLAGS && keys().any(|key| key == entry.key);
        match entries.iter().find(conflicts) {
            None => Ok(()),
            Some(entry) => Err(CommandError(format!(
                "The demo would overwrite the existing key {0:?}. If you do not need the key, delete \
                 it with: lictor kv delete {0}",
                entry.key
            ))),
        }
    }

    /// Writes the configuration keys and registers the services.
    pub(super) async fn set_up(&mut self) -> Result<(), ClientError> {
        // Delete the lock key first, because the session of a killed demo run may hold it until its TTL
        // expires.
        self.client
            .send(ApiRequest::delete(&format!("kv/{LOCK}")))
            .await?;
        for (key, value) in CONFIGURATION {
            self.write(key, value).await?;
        }
        for (id, name, port) in SERVICES {
            let service = json!({
                "ID": id, "Name": name, "Port": port, "Tags": ["demo"],
                // If the demo is killed, the check expires and the service is deregistered automatically.
                "Check": { "TTL": "15s", "Status": "passing", "DeregisterCriticalServiceAfter": "1m" },
            });
            self.put("agent/service/register", &service).await?;
        }
        Ok(())
    }

    /// Increments the order counter. Every `HANDOFF_STEPS` steps, also hands off the lock and updates the
    /// health checks.
    pub(super) async fn step(&mut self, number: u64) -> Result<(), ClientError> {
        self.write(ORDERS, &(1000 + number).to_string()).await?;
        if !number.is_multiple_of(HANDOFF_STEPS) {
            return Ok(());
        }
        let cycle = number / HANDOFF_STEPS;
        self.hand_off_lock(WORKERS[usize::from(!cycle.is_multiple_of(2))])
            .await?;
        let payments = if cycle % 4 == 2 {
            json!({ "Status": "critical", "Output": "payment provider returned 503" })
        } else {
            json!({ "Status": "passing", "Output": "paid in 80 ms" })
        };
        let passing = json!({ "Status": "passing", "Output": "200 OK" });
        for (id, name, _) in SERVICES {
            let report = if name == "demo-payments" {
                &payments
            } else {
                &passing
            };
            self.put(&format!("agent/check/update/service:{id}"), report)
                .await?;
        }
        Ok(())
    }

    /// Releases the lock by destroying the current session, then acquires it for the worker `next`.
    async fn hand_off_lock(&mut self, next: &str) -> Result<(), ClientError> {
        self.destroy_session().await?;
        let session = json!({ "Name": next, "TTL": "15s", "LockDelay": "0s", "Behavior": "delete" });
        let created: CreateSessionResponse = self
            .client
            .fetch(ApiRequest::put("session/create", session.to_string()))
            .await?;
        let path = format!("kv/{LOCK}");
        let request = ApiRequest::put(&path, next.to_owned())
            .with("flags", DEMO_FLAGS.to_string())
            .with("acquire", &created.id);
        self.session = Some(created.id);
        self.client.send(request).await?;
        Ok(())
    }

    async fn destroy_session(&mut self) -> Result<(), ClientError> {
        if let Some(session) = &self.session {
            let path = format!("session/destroy/{session}");
            self.client.send(ApiRequest::put(&path, "")).await?;
            self.session = None;
        }
        Ok(())
    }

    /// Removes the demo's session, keys and services. Keys that the user added under the demo prefix are
    /// kept.
    pub(super) async fn clean_up(&mut self) -> Result<(), ClientError> {
        self.destroy_session().await?;
        for key in keys() {
            self.client.send(ApiRequest::delete(&format!("kv/{key}"))).await?;
        }
        for (id, ..) in SERVICES {
            let path = format!("agent/service/deregister/{id}");
            match self.client.send(ApiRequest::put(&path, "")).await {
                // Ignore an error status: it means that the service was never registered or is already
                // deregistered.
                Ok(_) | Err(ClientError::Status { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn write(&mut self, key: &str, value: &str) -> Result<(), ClientError> {
        let path = format!("kv/{key}");
        let request = ApiRequest::put(&path, value.to_owned()).with("flags", DEMO_FLAGS.to_string());
        self.client.send(request).await.map(drop)
    }

    async fn put(&mut self, path: &str, body: &Value) -> Result<(), ClientError> {
        self.client
            .send(ApiRequest::put(path, body.to_string()))
            .await
            .map(drop)
    }
}

/// Returns all keys that the demo writes.
fn keys() -> impl Iterator<Item = &'static str> {
    let configuration = CONFIGURATION.into_iter().map(|(key, _)| key);
    configuration.chain([ORDERS, LOCK])
}
