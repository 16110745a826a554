//! The session that holds a lock, with background renewal.

use std::time::Duration;

use hyper::StatusCode;
use lictor_client::{ApiRequest, Client, ClientError};
use serde::Deserialize;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::{LATE_AFTER, LockError, LossMonitor, RETRY_INTERVAL};

/// Session TTL. Long enough to survive a leader election, and short enough that a crashed holder is replaced
/// quickly.
const TTL: Duration = Duration::from_secs(15);
const RENEW_INTERVAL: Duration = TTL
    .checked_div(2)
    .expect("dividing the session TTL by 2 cannot fail");

#[derive(Debug, Deserialize)]
struct CreateSessionResponse {
    #[serde(rename = "ID")]
    id: String,
}

/// A session that is renewed in the background until this value is dropped.
#[derive(Debug)]
pub(super) struct Session {
    id: String,
    renewal: LossMonitor,
}

impl Session {
    /// Creates a session. If `delete` is set, the keys that the session holds are deleted when it is
    /// invalidated.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Client`] if the request fails.
    pub(super) async fn create(client: &mut Client, name: &str, delete: bool) -> Result<Self, LockError> {
        let mut body = json!({ "Name": name, "TTL": format!("{}s", TTL.as_secs()) });
        if delete {
            body["Behavior"] = json!("delete");
        }
        let request = ApiRequest::put("session/create", body.to_string());
        let sent_at = Instant::now();
        let created: CreateSessionResponse = client
            .fetch(request)
            .await
            .map_err(LockError::context("create session"))?;
        let renewal = LossMonitor::new(renew(client.with_new_connection(), created.id.clone(), sent_at));
        Ok(Self {
            id: created.id,
            renewal,
        })
    }

    pub(super) fn id(&self) -> String {
        self.id.clone()
    }

    /// Waits until the session is invalidated, or may have expired because renewals failed.
    pub(super) fn lost(&self) -> impl Future<Output = ()> + use<> {
        self.renewal.lost()
    }

    /// Waits until the cluster is available again, by reading the session until a server responds with
    /// success or a 4xx status.
    pub(super) async fn wait_for_server(&self, client: &mut Client) {
        let path = format!("session/info/{}", self.id);
        loop {
            match timeout(TTL, client.send(ApiRequest::get(&path))).await {
                Ok(Ok(_)) => return,
                Ok(Err(ClientError::Status { status, .. })) if status.is_client_error() => return,
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Destroys the session. Errors are ignored, because the session expires through its TTL anyway.
    pub(super) async fn destroy(&self, client: &Client) {
        let path = format!("session/destroy/{}", self.id);
        let _ = client
            .with_new_connection()
            .send(ApiRequest::put(&path, ""))
            .await;
    }
}

/// Renews the session until the server reports it as not found, or until one TTL passes without a successful
/// renewal. The TTL is measured from before the request was sent, because the server may restart its timer as
/// early as that.
async fn renew(mut client: Client, id: String, mut last_renewed: Instant) {
    let path = format!("session/renew/{id}");
    let mut delay = RENEW_INTERVAL;
    loop {
        sleep(delay).await;
        let remaining = TTL.saturating_sub(last_renewed.elapsed());
        if remaining.is_zero() {
            return;
        }
        let sent_at = Instant::now();
        match timeout(
            remaining,
            client.send_hedged(ApiRequest::put(&path, ""), LATE_AFTER),
        )
        .await
        {
            Ok(Ok(_)) => (last_renewed, delay) = (sent_at, RENEW_INTERVAL),
            Ok(Err(ClientError::Status {
                status: StatusCode::NOT_FOUND,
                ..
            })) => return,
            Ok(Err(_)) | Err(_) => delay = RETRY_INTERVAL,
        }
    }
}
