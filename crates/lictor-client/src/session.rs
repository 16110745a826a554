//! Sessions, which are renewed in the background.

use std::time::Duration;

use hyper::StatusCode;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::clock::BootTime;
use crate::lease::Lease;
use crate::{ApiRequest, Client, ClientError, Loss, SessionEnding};

/// Delay before a request is repeated after a transient error.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Delay of a response after which an urgent request is repeated on a new connection.
pub(crate) const LATE_AFTER: Duration = Duration::from_millis(1500);
/// Timeout for giving up a lock or a session. After that, the session expires instead.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of renewals per TTL. Two thirds of the TTL are then left for a failover and an election.
const RENEWALS_PER_TTL: u32 = 3;

/// The settings of a [`Session`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionOptions {
    /// A name that operators see. Empty by default.
    pub name: String,
    /// The session counts as lost after this time without an acknowledged renewal. Servers accept 10 s to 24 h by default, and
    /// let a session expire after twice its TTL. Default: 15 s.
    pub ttl: Duration,
    /// How long the session's locks cannot be acquired if it ends without releasing them, up to 60 s. `None` selects the
    /// server's default of 15 s.
    pub lock_delay: Option<Duration>,
    /// Whether the end of the session deletes the keys that it holds, instead of releasing them. Default: `false`.
    pub deletes_keys: bool,
    /// Whether the session also ends when the agent that created it fails or leaves, as Consul's sessions do by default. It
    /// can then end before its holder notices, so keep the lock-delay at least as long as the TTL.
    ///
    /// By default, the session depends on no node. On Consul, it still ends if that agent's node is deregistered.
    pub is_bound_to_node: bool,
}

impl Default for SessionOptions {
    fn default() -> Self {
        Self {
            name: String::new(),
            ttl: Duration::from_secs(15),
            lock_delay: None,
            deletes_keys: false,
            is_bound_to_node: false,
        }
    }
}

/// A session that a background task renews. Dropping it stops the renewals, and tries to destroy the session.
#[derive(Debug)]
pub struct Session {
    client: Client,
    id: String,
    pub(crate) lease: Lease,
    renewal: AbortHandle,
    pub(crate) runtime: Handle,
    is_destroyed: bool,
}

#[derive(Debug, Deserialize)]
struct Created {
    #[serde(rename = "ID")]
    id: String,
}

impl Session {
    /// Creates a session.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Client::send`], for example if the server rejects the TTL, or [`ClientError::Setup`] if it
    /// is zero.
    pub async fn create(client: &Client, options: &SessionOptions) -> Result<Self, ClientError> {
        if options.ttl.as_millis() == 0 {
            return Err(ClientError::Setup(
                "the TTL of a session must not be zero".to_owned(),
            ));
        }
        let sent_at = BootTime::now();
        let created: Created = match client.fetch(options.request(!options.is_bound_to_node)).await {
            // Servers that are being upgraded from Lictor 0.1.0 cannot store a nodeless session yet.
            Err(ClientError::Status { body, .. }) if body.contains("cluster version") => {
                client.fetch(options.request(false)).await?
            }
            created => created?,
        };
        let lease = Lease::new(sent_at + options.ttl, Loss::NotRenewed);
        let renewal = tokio::spawn({
            let (client, id, lease, ttl) = (client.clone(), created.id.clone(), lease.clone(), options.ttl);
            async move {
                lease
                    .keep(&client, &id, renew(&client, &id, &lease, ttl, sent_at))
                    .await;
            }
        });
        Ok(Self {
            client: client.clone(),
            id: created.id,
            lease,
            renewal: renewal.abort_handle(),
            runtime: Handle::current(),
            is_destroyed: false,
        })
    }

    /// Returns the ID, with which keys are acquired.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Waits until a renewal finds that the session has ended, or until one TTL has passed since the last acknowledged
    /// renewal was sent. Cancel safe.
    pub async fn lost(&self) -> Loss {
        self.lease.lost().await
    }

    /// Destroys the session. The locks that it still holds enter their lock-delay.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Client::send`]. The session then expires instead.
    pub async fn destroy(mut self) -> Result<(), ClientError> {
        self.stop_renewing();
        let result = destroy(&self.client, &self.id).await;
        self.is_destroyed = true;
        result
    }

    pub(crate) fn stop_renewing(&self) {
        self.renewal.abort();
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.stop_renewing();
        if !self.is_destroyed {
            let (client, id) = (self.client.clone(), self.id.clone());
            self.runtime
                .spawn(async move { timeout(RELEASE_TIMEOUT, destroy(&client, &id)).await });
        }
    }
}

impl SessionOptions {
    fn request(&self, is_nodeless: bool) -> ApiRequest {
        let text = |duration: Duration| match duration.subsec_millis() {
            0 => format!("{}s", duration.as_secs()),
            _ => format!("{}ms", duration.as_millis()),
        };
        let mut body = json!({ "Name": self.name, "TTL": text(self.ttl) });
        if let Some(lock_delay) = self.lock_delay {
            body["LockDelay"] = text(lock_delay).into();
        }
        if self.deletes_keys {
            body["Behavior"] = "delete".into();
        }
        if !self.is_bound_to_node {
            body["NodeChecks"] = json!([]);
        }
        // `Nodeless` is a Lictor extension, which Consul ignores.
        if is_nodeless {
            body["Nodeless"] = true.into();
        }
        // The request is safe to retry. If it creates a second session, that one holds no locks, and expires after its TTL.
        ApiRequest::put("session/create", body.to_string()).idempotent()
    }
}

impl Client {
    /// Returns the record of a session's end. Returns `None` if the session is alive, if the record has been discarded, or if the
    /// server is Consul.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::send`].
    pub async fn session_ending(&self, id: &str) -> Result<Option<SessionEnding>, ClientError> {
        let response = self
            .send(ApiRequest::get("session/ended").with("session", id))
            .await?;
        if !response.status.is_success() {
            return Ok(None);
        }
        Ok(response.json::<Vec<_>>()?.into_iter().next())
    }

    /// Returns the loss of a session, if the cluster says that it has ended.
    pub(crate) async fn session_loss(&self, id: &str) -> Option<Loss> {
        if let Ok(Some(ending)) = self.session_ending(id).await {
            return Some(Loss::SessionEnded(Some(Box::new(ending))));
        }
        let found: Vec<IgnoredAny> = self
            .fetch(ApiRequest::get(&format!("session/info/{id}")))
            .await
            .ok()?;
        found.is_empty().then_some(Loss::SessionEnded(None))
    }
}

/// Renews a session until it is lost. The lease counts each TTL from the time at which the renewal was sent, because
/// the server may have restarted its timer as early as that.
async fn renew(client: &Client, id: &str, lease: &Lease, ttl: Duration, created_at: BootTime) -> Loss {
    let (request, interval) = (
        ApiRequest::put(&format!("session/renew/{id}"), ""),
        ttl / RENEWALS_PER_TTL,
    );
    let mut due = created_at + interval;
    loop {
        sleep(due.remaining()).await;
        // The lease may have expired while the machine was suspended, and the holder is then told to stop. Do not renew
        // the session, because that would keep locks that nobody uses.
        if !lease.is_held() {
            return lease.lost().await;
        }
        let sent_at = BootTime::now();
        match client
            .send_hedged(request.clone(), LATE_AFTER.min(interval))
            .await
        {
            Ok(_) => {
                lease.extend(sent_at + ttl);
                due = sent_at + interval;
            }
            Err(ClientError::Status { status, .. }) if status == StatusCode::NOT_FOUND => {
                return Loss::SessionEnded(None);
            }
            Err(error) => {
                lease.note((&error).into());
                due = BootTime::now() + RETRY_INTERVAL.min(interval / 2);
            }
        }
    }
}

async fn destroy(client: &Client, id: &str) -> Result<(), ClientError> {
    let request = ApiRequest::put(&format!("session/destroy/{id}"), "");
    client.send_hedged(request, LATE_AFTER).await.map(drop)
}
