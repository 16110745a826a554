//! Lets the queries that allow stale reads share lookups.
//!
//! A result is reused for [`REUSE_PERIOD`], unless the local state changes first. A server therefore reflects a
//! write as soon as it has applied it. A client agent has no such state: it lags by at most that period, and sends
//! one lookup per name and period upstream, however many queries it receives.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lictor_auth::now_ns;
use lictor_proto::v1::DnsLookup;
use lictor_proto::v1::dns_lookup::Subject;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::OnceCell;

use crate::catalog::{Found, LookupError, StateVersion};
use crate::settings::Settings;

/// How long after its completion a lookup's result is given to further queries.
const REUSE_PERIOD: Duration = Duration::from_millis(10);
/// Estimated memory of an entry, and of an instance in addition to its encoded rows.
const OVERHEAD_BYTES: usize = 1024;
/// Growth after which the entries are dropped, except for last answers.
const SWEEP_AFTER_BYTES: usize = 2 * 1024 * 1024;
/// Maximum memory of the last answers that survive a sweep. Above it, they are dropped too.
const LAST_ANSWERS_MAX_BYTES: usize = 32 * 1024 * 1024;

type LookupResult = Result<Arc<Found>, LookupError>;

/// The lookups that are in flight or have completed recently.
#[derive(Default)]
pub(crate) struct LookupCache {
    entries: Mutex<Entries>,
    /// Whether `acl.down_policy` forbids serving a cached answer while no server is reachable.
    denies_without_server: bool,
}

#[derive(Default)]
struct Entries {
    by_lookup: HashMap<DnsLookup, Entry>,
    /// Estimated memory of the entries and results that were added since the last sweep.
    added_bytes: usize,
    /// When a server last rejected the agent's DNS token. No answer that was cached before then is served, for any name.
    denied_at: Option<Instant>,
}

#[derive(Default)]
struct Entry {
    /// The latest lookup's time of completion and result. Empty while it is in flight.
    latest: Arc<OnceCell<(Instant, LookupResult)>>,
    /// The version of the local state when that lookup began.
    version: StateVersion,
    /// The last result with instances. Kept only with `use_cache`.
    last_answer: Option<LastAnswer>,
}

struct LastAnswer {
    found: Arc<Found>,
    received: Instant,
    /// The node's state generation when the lookup began. A snapshot restore changes the generation, and invalidates the answer.
    generation: u64,
    len_bytes: usize,
}

impl LookupCache {
    pub(crate) fn new(denies_without_server: bool) -> Self {
        Self {
            entries: Mutex::default(),
            denies_without_server,
        }
    }

    /// Returns the result of a recent or concurrent equal lookup, or else that of `execute`.
    pub(crate) async fn get<F: Future<Output = Result<Found, LookupError>>>(
        &self,
        lookup: &DnsLookup,
        version: StateVersion,
        settings: &Settings,
        execute: impl FnOnce() -> F,
    ) -> LookupResult {
        let cell = self.entries.lock().cell(lookup, version);
        if let Some((_, result)) = cell.get() {
            return result.clone();
        }
        // The box keeps the future of a query that hits the cache small.
        let miss = Box::pin(cell.get_or_init(|| async {
            let result = execute().await.map(Arc::new);
            (Instant::now(), self.record(lookup, version.0, result, settings))
        }));
        miss.await.1.clone()
    }

    /// Accounts for a result, and replaces it with the last answer if no server could execute the lookup.
    fn record(
        &self,
        lookup: &DnsLookup,
        generation: u64,
        result: LookupResult,
        settings: &Settings,
    ) -> LookupResult {
        let len_bytes = result.as_ref().map_or(0, |found| estimated_bytes(found));
        let mut entries = self.entries.lock();
        entries.added_bytes += len_bytes;
        // Record that the server has rejected the agent's token. Two kinds of failure do not show that: a prepared
        // query can fail because of its own token or template, and another datacenter has different tokens.
        if lookup.datacenter.is_empty()
            && result.as_ref().is_err_and(|error| !error.is_unavailable())
            && !matches!(lookup.subject, Some(Subject::PreparedQuery(_)))
        {
            entries.denied_at = Some(Instant::now());
        }
        let denied_at = entries.denied_at;
        let Some(entry) = entries.by_lookup.get_mut(lookup) else {
            return result;
        };
        let is_usable = |last: &&LastAnswer| {
            settings.use_cache
                && !self.denies_without_server
                && last.generation == generation
                && denied_at.is_none_or(|denied_at| denied_at < last.received)
                && (last.found.token_expires_ns == 0 || now_ns() < last.found.token_expires_ns)
                && (settings.cache_max_age.is_zero() || last.received.elapsed() <= settings.cache_max_age)
        };
        match &result {
            Err(error) if error.is_unavailable() => {
                if let Some(last) = entry.last_answer.as_ref().filter(is_usable) {
                    return Ok(Arc::clone(&last.found));
                }
            }
            Ok(found) if settings.use_cache && !found.instances.is_empty() => {
                entry.last_answer = Some(LastAnswer {
                    found: Arc::clone(found),
                    received: Instant::now(),
                    generation,
                    len_bytes,
                });
            }
            _ => entry.last_answer = None,
        }
        result
    }
}

impl Entries {
    /// Returns the cell of a lookup that a query can share. If there is none, returns a new, empty cell.
    fn cell(&mut self, lookup: &DnsLookup, version: StateVersion) -> Arc<OnceCell<(Instant, LookupResult)>> {
        if self.added_bytes > SWEEP_AFTER_BYTES {
            self.sweep();
        }
        let Some(entry) = self.by_lookup.get_mut(lookup) else {
            self.added_bytes += OVERHEAD_BYTES;
            let entry = self.by_lookup.entry(lookup.clone()).or_default();
            entry.version = version;
            return Arc::clone(&entry.latest);
        };
        let has_expired = |(completed, _): &(Instant, _)| completed.elapsed() >= REUSE_PERIOD;
        if entry.version != version || entry.latest.get().is_some_and(has_expired) {
            (entry.latest, entry.version) = (Arc::default(), version);
        }
        Arc::clone(&entry.latest)
    }

    fn sweep(&mut self) {
        let mut kept_bytes = 0;
        self.by_lookup.retain(|_, entry| {
            kept_bytes += entry.last_answer.as_ref().map_or(0, |last| last.len_bytes);
            entry.last_answer.is_some() && kept_bytes <= LAST_ANSWERS_MAX_BYTES
        });
        self.added_bytes = 0;
    }
}

fn estimated_bytes(found: &Found) -> usize {
    let instances = found.instances.iter().map(|instance| {
        let service = instance
            .service
            .as_ref()
            .map_or(0, |service| service.encoded_len());
        OVERHEAD_BYTES + instance.node.encoded_len() + service
    });
    instances.sum()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::catalog::Instance;

    fn lookup(tag: usize) -> DnsLookup {
        DnsLookup {
            tag: tag.to_string(),
            ..DnsLookup::default()
        }
    }

    fn one_instance() -> Found {
        let mut found = Found::default();
        found.instances.push(Instance {
            node: Arc::default(),
            service: None,
            weight: 1,
            checks: None,
        });
        found
    }

    /// Executes a lookup that ends with `result`, and returns the number of instances that the query gets.
    fn count(
        cache: &LookupCache,
        (tag, version): (usize, u64),
        settings: &Settings,
        result: Result<Found, LookupError>,
    ) -> Option<usize> {
        let lookup = lookup(tag);
        let result = cache.get(&lookup, (0, version), settings, || async { result });
        Some(result.now_or_never().unwrap().ok()?.instances.len())
    }

    #[tokio::test]
    async fn concurrent_queries_share_one_lookup_until_it_expires() {
        let (cache, lookup, settings) = (LookupCache::default(), lookup(0), Settings::default());
        let executed = std::cell::Cell::new(0);
        let query = || {
            cache.get(&lookup, StateVersion::default(), &settings, || async {
                executed.set(executed.get() + 1);
                tokio::task::yield_now().await;
                Ok(one_instance())
            })
        };

        let results = futures_util::future::join_all([query(), query(), query()]).await;
        assert!(results.iter().all(Result::is_ok));
        assert_eq!(executed.get(), 1);

        tokio::time::sleep(REUSE_PERIOD).await;
        query().await.unwrap();
        assert_eq!(executed.get(), 2);
    }

    #[test]
    fn last_answer_is_used_only_with_use_cache_and_without_an_available_server() {
        let with = |use_cache, cache_max_age| Settings {
            use_cache,
            cache_max_age,
            ..Settings::default()
        };
        let enabled = with(true, Duration::ZERO);
        let upstream = |is_unavailable| LookupError::Upstream {
            message: String::new(),
            is_unavailable,
        };
        for (settings, in_between, expected) in [
            (&enabled, Ok(one_instance()), Some(1)),
            (&enabled, Ok(Found::default()), None),
            (&enabled, Err(upstream(true)), Some(1)),
            (&enabled, Err(upstream(false)), None),
            (&with(false, Duration::ZERO), Ok(one_instance()), None),
            (&with(true, Duration::from_nanos(1)), Ok(one_instance()), None),
        ] {
            let cache = LookupCache::default();
            count(&cache, (0, 1), settings, Ok(one_instance()));
            count(&cache, (0, 2), settings, in_between);

            assert_eq!(
                count(&cache, (0, 3), settings, Err(LookupError::NoServer)),
                expected
            );
        }
    }

    #[test]
    fn last_answer_ends_with_its_token_or_a_restore_and_obeys_the_down_policy() {
        let settings = Settings {
            use_cache: true,
            ..Settings::default()
        };
        let filled = |denies_without_server, token_expires_ns| {
            let (cache, mut found) = (LookupCache::new(denies_without_server), one_instance());
            found.token_expires_ns = token_expires_ns;
            count(&cache, (0, 1), &settings, Ok(found));
            cache
        };
        let is_served = |cache: &LookupCache, generation| {
            let failed = || async { Err(LookupError::NoServer) };
            cache
                .get(&lookup(0), (generation, 2), &settings, failed)
                .now_or_never()
                .unwrap()
                .is_ok()
        };

        assert!(is_served(&filled(false, u64::MAX), 0));
        assert!(!is_served(&filled(false, 1), 0), "the token has expired");
        assert!(!is_served(&filled(false, 0), 1), "a snapshot was restored");
        assert!(!is_served(&filled(true, 0), 0), "the down policy is deny");
        let cache = filled(false, 0);
        count(
            &cache,
            (1, 1),
            &settings,
            Err(lictor_auth::TokenError::NotFound.into()),
        );
        assert!(!is_served(&cache, 0), "the token was rejected for another name");
    }

    #[test]
    fn flood_of_names_is_bounded_and_unknown_names_displace_no_answer() {
        let cache = LookupCache::default();
        let settings = Settings {
            use_cache: true,
            ..Settings::default()
        };
        count(&cache, (0, 1), &settings, Ok(one_instance()));

        for tag in 1..10_000 {
            count(&cache, (tag, 1), &settings, Ok(Found::default()));
        }
        assert!(cache.entries.lock().by_lookup.len() <= SWEEP_AFTER_BYTES / OVERHEAD_BYTES + 2);
        assert_eq!(
            count(&cache, (0, 2), &settings, Err(LookupError::NoServer)),
            Some(1)
        );

        for tag in 1..50_000 {
            count(&cache, (tag, 3), &settings, Ok(one_instance()));
        }
        assert!(
            cache.entries.lock().by_lookup.len()
                <= (LAST_ANSWERS_MAX_BYTES + SWEEP_AFTER_BYTES) / OVERHEAD_BYTES
        );
    }
}
