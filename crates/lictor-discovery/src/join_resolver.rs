//! Turns the entries of `retry_join` into the current addresses of the servers.
//!
//! Each lookup runs in its own task and publishes its result. A slow name server or cloud API therefore delays only
//! the first join attempt, and never a client agent's failover to a server that it already knows.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lictor_outbound::{Context as _, Environment, LookupError};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::provider::{Provider, is_provider_entry};

/// Timeout for one lookup, including all of a provider's requests.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long an attempt waits for a repeated lookup before it uses the previous result.
const REFRESH_WAIT: Duration = Duration::from_millis(500);
/// Minimum pause between two lookups of one entry.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// The pause between the lookups of a provider grows to this value, which is Consul's `retry_interval`. Cloud APIs
/// throttle a whole account, and all agents look for servers during an outage.
const PROVIDER_PAUSE_MAX: Duration = Duration::from_secs(30);
/// Minimum interval between log lines about the same failure.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of addresses from one entry.
const ADDRESSES_MAX: usize = 1024;

/// The entries of `retry_join`, with the result of the latest lookup of each.
pub struct JoinResolver {
    entries: Vec<Arc<Entry>>,
    default_port: u16,
    is_empty: bool,
}

struct Entry {
    source: Source,
    state: watch::Sender<LookupState>,
}

enum Source {
    /// A DNS name or an IP address, with an optional port.
    Host(String),
    Provider(Provider),
}

#[derive(Default)]
struct LookupState {
    /// The result of the last successful lookup.
    addresses: Vec<SocketAddr>,
    is_in_flight: bool,
    /// The end of the last lookup, or `None` before the first has ended.
    ended_at: Option<Instant>,
    pause: Duration,
    /// The last failure that was logged, and when.
    logged: Option<(String, Instant)>,
}

impl JoinResolver {
    /// Parses `entries`. Addresses without a port get `default_port`. An entry with an unknown provider or invalid
    /// syntax is logged and ignored.
    pub fn new(entries: &[String], default_port: u16) -> Self {
        let sources = entries.iter().filter_map(|entry| {
            if !is_provider_entry(entry) {
                return Some(Source::Host(entry.clone()));
            }
            let provider = Provider::parse(entry);
            let provider =
                provider.inspect_err(|error| tracing::error!(%error, "ignoring an invalid join address"));
            provider.ok().map(Source::Provider)
        });
        let entry = |source| Entry {
            source,
            state: watch::Sender::default(),
        };
        Self {
            entries: sources.map(entry).map(Arc::new).collect(),
            default_port,
            is_empty: entries.is_empty(),
        }
    }

    /// Returns whether the configuration has no entries, valid or not.
    pub fn is_empty(&self) -> bool {
        self.is_empty
    }

    /// Looks up the entries again, and returns all addresses as `IP:PORT`, without duplicates. Logs failures.
    ///
    /// The first call waits for up to 20 s, and later calls for up to 0.5 s. An entry whose lookup fails, is still in
    /// flight or is not due contributes its previous addresses. Cancelling the call does not cancel the lookups.
    pub async fn resolve(&self) -> Vec<String> {
        join_all(self.entries.iter().map(|entry| entry.refresh(self.default_port))).await;
        self.latest()
    }

    /// Returns the addresses that earlier calls of [`Self::resolve`] have found.
    pub fn latest(&self) -> Vec<String> {
        let mut addresses = Vec::new();
        for entry in &self.entries {
            addresses.extend(&entry.state.borrow().addresses);
        }
        let mut seen = std::collections::HashSet::new();
        addresses.retain(|address: &SocketAddr| seen.insert(*address));
        addresses.iter().map(ToString::to_string).collect()
    }
}

impl Entry {
    /// Starts a lookup if one is due, and waits for it.
    async fn refresh(self: &Arc<Self>, default_port: u16) {
        let mut is_first = false;
        let is_due = self.state.send_if_modified(|state| {
            is_first = state.ended_at.is_none();
            let idle = state.ended_at.map_or(Duration::MAX, |at| at.elapsed());
            if state.is_in_flight || idle < state.pause {
                return false;
            }
            let backs_off = matches!(self.source, Source::Provider(_)) && idle < 2 * PROVIDER_PAUSE_MAX;
            state.pause = if backs_off {
                (state.pause * 3 / 2).min(PROVIDER_PAUSE_MAX)
            } else {
                PAUSE_MIN
            };
            state.is_in_flight = true;
            true
        });
        if is_due {
            tokio::spawn(Arc::clone(self).look_up(default_port));
        }
        if is_due || is_first {
            let (mut state, wait) = (
                self.state.subscribe(),
                if is_first { LOOKUP_TIMEOUT } else { REFRESH_WAIT },
            );
            // After a timeout, the caller uses the previous result.
            let _ = timeout(wait, state.wait_for(|state| !state.is_in_flight)).await;
        }
    }

    async fn look_up(self: Arc<Self>, default_port: u16) {
        let (entry, result) = match &self.source {
            Source::Host(host) => (host.clone(), resolve_join_address(host, default_port).await),
            Source::Provider(provider) => {
                let environment = Environment::of_process();
                let found = timeout(
                    LOOKUP_TIMEOUT,
                    Box::pin(provider.addresses(&environment, default_port)),
                )
                .await;
                let found = found.unwrap_or_else(|_| Err(LookupError("the lookup timed out".to_owned())));
                (format!("provider={}", provider.name()), found)
            }
        };
        self.state.send_modify(|state| {
            let is_first = state.ended_at.replace(Instant::now()).is_none();
            state.is_in_flight = false;
            match result {
                Ok(mut addresses) => {
                    addresses.sort_unstable();
                    addresses.truncate(ADDRESSES_MAX);
                    let has_changed =
                        state.logged.take().is_some() || is_first || addresses != state.addresses;
                    if has_changed && parse_address(&entry, default_port).is_none() {
                        tracing::info!(entry, ?addresses, "discovered servers to join");
                    }
                    state.addresses = addresses;
                }
                Err(LookupError(error)) => {
                    let is_repeat =
                        |(last, at): &(String, Instant)| *last == error && at.elapsed() < LOG_REPEAT_INTERVAL;
                    if !state.logged.as_ref().is_some_and(is_repeat) {
                        tracing::warn!(entry, error, "failed to discover servers to join; will retry");
                        state.logged = Some((error, Instant::now()));
                    }
                }
            }
        });
    }
}

/// Returns all IPv4 and IPv6 addresses of `address`, which is `HOST` or `HOST:PORT`. As in Consul, it may start with
/// `NODE/`; the node name is ignored.
///
/// # Errors
///
/// Fails if the port is invalid, or if the name does not resolve within 20 s.
async fn resolve_join_address(address: &str, default_port: u16) -> Result<Vec<SocketAddr>, LookupError> {
    let address = address.trim();
    let address = address.split_once('/').map_or(address, |(_, address)| address);
    if let Some(literal) = parse_address(address, default_port) {
        return Ok(vec![literal]);
    }
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) => (
            host,
            port.parse().failed_to(format!("parse the port of {address}"))?,
        ),
        None => (address, default_port),
    };
    let operation = format!("resolve {host}");
    let found = timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((host, port))).await;
    Ok(found.failed_to(&operation)?.failed_to(&operation)?.collect())
}

/// Parses an IP address with an optional port.
fn parse_address(text: &str, default_port: u16) -> Option<SocketAddr> {
    let without_port = || text.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    (text.parse().ok()).or_else(|| without_port().map(|ip| SocketAddr::new(ip, default_port)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn default_port_is_added_and_invalid_entries_are_skipped() {
        let entries = [
            "10.0.0.1",
            "10.0.0.1:8301",
            "provider=gce",
            "node/10.0.0.1:99",
            "::2",
            "[::3]",
            "host:port",
            "[::4]:99",
        ];
        let resolver = JoinResolver::new(&entries.map(str::to_owned), 8301);

        let expected = [
            "10.0.0.1:8301",
            "10.0.0.1:99",
            "[::2]:8301",
            "[::3]:8301",
            "[::4]:99",
        ];
        assert_eq!(resolver.resolve().await, expected);
    }
}
