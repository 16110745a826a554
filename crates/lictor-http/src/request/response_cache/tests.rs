use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::FutureExt as _;

use super::*;
use crate::response::json_list_encoder::{ListWriter, json_array};

const MAX_BYTES: usize = 8 << 20;

struct Fixture {
    cache: ResponseCache,
    pool: WriterPool,
    reader: RequestAuthorizer,
    is_woken: bool,
}

impl Fixture {
    fn new() -> Self {
        Self {
            cache: ResponseCache::default(),
            pool: WriterPool::start(None).unwrap(),
            reader: RequestAuthorizer::default(),
            is_woken: true,
        }
    }

    /// Returns the body for the version `index` of the query `name`.
    async fn get(&self, name: u32, index: u64, render: impl FnOnce() -> Reply) -> Option<Bytes> {
        let lookup = Lookup {
            key: QueryKey {
                route: "/",
                target: name.to_le_bytes().into(),
                indent: Indent::None,
                visibility: Visibility::default(),
                replaced_at: LogIndex(0),
            },
            version: Version { index, variant: 0 },
            reader: &self.reader,
            is_woken: self.is_woken,
            accepts_gzip: false,
            base: None,
            max_bytes: MAX_BYTES,
        };
        Some(self.cache.get(lookup, &self.pool, render).await?.body_bytes())
    }

    async fn is_cached(&self, name: u32, index: u64) -> bool {
        self.get(name, index, || Reply::json(&"again")).await.unwrap() != "\"again\""
    }
}

/// Returns the list `[1]`, whose rendering continues until `is_released` is set.
fn held_list(is_released: &Arc<AtomicBool>) -> Reply {
    let is_released = Arc::clone(is_released);
    json_array(async move |mut out: ListWriter| {
        while !is_released.load(Ordering::Relaxed) {
            out.yield_now().await;
        }
        out.entry(|text| text.push(b'1')).await;
        out
    })
}

fn filler(len: usize) -> Reply {
    Reply::raw(vec![0; len].into())
}

#[tokio::test]
async fn rendering_outlives_the_request_that_started_it() {
    let (fixture, is_released) = (Fixture::new(), Arc::default());
    let mut first = Box::pin(fixture.get(0, 1, || held_list(&is_released)));
    let mut second = pin!(fixture.get(0, 1, || unreachable!()));
    assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());

    drop(first);
    is_released.store(true, Ordering::Relaxed);

    assert_eq!(second.await.unwrap(), "[1]");
}

#[tokio::test]
async fn rendering_stops_when_no_request_waits() {
    let (fixture, is_released) = (Fixture::new(), Arc::default());

    assert!(
        fixture
            .get(0, 1, || held_list(&is_released))
            .now_or_never()
            .is_none()
    );

    let stopped = async {
        while Arc::strong_count(&is_released) > 1 || !fixture.cache.queries.lock().by_key.is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), stopped)
        .await
        .unwrap();
}

#[tokio::test]
async fn list_above_the_limit_is_not_cached_or_tried_again() {
    let fixture = Fixture::new();
    let endless = json_array(async |mut out: ListWriter| {
        loop {
            out.entry(|text| text.resize(text.len() + 100_000, b'0')).await;
        }
    });

    assert_eq!(fixture.get(0, 1, || endless).await, None);

    assert_eq!(fixture.get(0, 2, || unreachable!()).await, None);
}

#[tokio::test]
async fn full_cache_evicts_superseded_versions_first() {
    let fixture = Fixture::new();
    // Each counts as a little more than 16 MiB, so the eighth exceeds the limit.
    let versions = [(0, 1), (1, 1), (2, 1), (2, 2), (3, 1), (3, 2), (4, 1), (5, 1)];
    for (at, (name, index)) in versions.into_iter().enumerate() {
        fixture.get(name, index, || filler(MAX_BYTES + at)).await;
    }

    assert!(fixture.cache.memory.total() < 7 * MAX_BYTES);
    let mut evicted = Vec::new();
    for (name, index) in versions {
        if !fixture.is_cached(name, index).await {
            evicted.push((name, index));
        }
    }
    assert_eq!(evicted, [(2, 1), (3, 1)]);
}

#[tokio::test]
async fn bodies_that_slow_clients_hold_count_against_the_limit_and_leave_room_for_watched_lists() {
    const POLLED: u32 = u32::MAX;
    let (mut fixture, mut held) = (Fixture::new(), Vec::new());
    fixture.is_woken = false;

    for name in 0.. {
        assert!(
            fixture
                .get(POLLED, name.into(), || filler(SHARED_MIN_BYTES))
                .await
                .is_some()
        );
        let Some(body) = fixture.get(name, 1, || filler(MAX_BYTES)).await else {
            break;
        };
        held.push(body);
        assert!(held.len() <= NEW_LISTS_MAX_BYTES / MAX_BYTES);
    }

    assert!(fixture.get(POLLED, u64::MAX, || filler(10)).await.is_some());
    fixture.is_woken = true;
    assert!(fixture.get(POLLED - 1, 1, || filler(10)).await.is_some());
    held.clear();
    fixture.is_woken = false;
    assert!(fixture.get(POLLED - 2, 1, || filler(MAX_BYTES)).await.is_some());
}

#[tokio::test]
async fn new_list_that_grows_into_the_reserve_is_refused_and_counted() {
    let (mut fixture, is_released) = (Fixture::new(), Arc::default());
    fixture.is_woken = false;
    let mut response = pin!(fixture.get(0, 1, || held_list(&is_released)));
    assert!(response.as_mut().now_or_never().is_none());

    let _others = fixture.cache.memory.charge(None, NEW_LISTS_MAX_BYTES);

    assert_eq!(
        tokio::time::timeout(Duration::from_secs(60), response).await,
        Ok(None)
    );
    assert_eq!(fixture.cache.memory.stats("", 0).rejected, Some(1));
}

#[tokio::test(start_paused = true)]
async fn unused_versions_expire() {
    let fixture = Fixture::new();
    fixture.get(0, 1, || filler(10)).await;
    fixture.get(1, 1, || filler(10)).await;

    for _ in 0..2 {
        tokio::time::advance(KEEP_FOR / 2).await;
        assert!(fixture.is_cached(1, 1).await);
        fixture.cache.expire();
    }

    assert_eq!(fixture.cache.memory.total(), 10);
}
