//! Measures the handoff latency of a contended lock whose clients wait with blocking queries, or in the
//! server's queue.
//!
//! `n` contenders compete for one key. The holder keeps the lock until all others watch the key, then
//! releases it. The others wake and try to acquire the lock, and one succeeds. The latency runs from sending
//! the release to receiving the successful acquire response. It includes the load from the failed attempts,
//! but not the wait for those clients to block again. With a queue, only the next holder wakes.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::timeout_at;

use crate::http_client::{Connection, Response, request};

/// Interval at which the lock holder checks whether all other contenders have sent a blocking query for the
/// lock's key. Once they have, the holder waits one more interval for the queries to reach the server.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Time for the contenders to finish their last turn after a measurement.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Measurement state shared by the clients that contend for the lock. It has no influence on which client
/// acquires the lock.
struct Contention {
    key: String,
    contenders: usize,
    /// The end of the measurement.
    end: Instant,
    watching: Cell<usize>,
    released: Cell<Option<Instant>>,
    latencies: RefCell<Vec<Duration>>,
}

/// One client of a lock whose server queues the waiters.
pub(crate) trait QueuedLock {
    /// Waits until this client holds the lock.
    async fn acquire(&mut self) -> Result<()>;
    async fn release(&mut self) -> Result<()>;
}

/// One client of a KV lock that waits with `?queue`.
pub(crate) struct KvQueuedLock {
    connection: Connection,
    acquire: Vec<u8>,
    release: Vec<u8>,
}

impl KvQueuedLock {
    pub(crate) async fn connect(addr: SocketAddr, key: &str, session: &str) -> Result<Self> {
        let put = |query: String| request("PUT", &format!("/v1/kv/{key}?{query}"), session.as_bytes());
        Ok(Self {
            connection: Connection::open(addr).await?,
            acquire: put(format!("acquire={session}&queue")),
            release: put(format!("release={session}")),
        })
    }
}

impl QueuedLock for KvQueuedLock {
    async fn acquire(&mut self) -> Result<()> {
        let response = self.connection.round_trip(&self.acquire).await?;
        ensure!(is_true(&response)?, "timed out waiting for the lock");
        Ok(())
    }

    async fn release(&mut self) -> Result<()> {
        let response = self.connection.round_trip(&self.release).await?;
        ensure!(is_true(&response)?, "server rejected the lock release");
        Ok(())
    }
}

/// Lets the sessions contend for one lock with blocking queries for the duration of `window`. Returns the
/// latency of each handoff.
pub(crate) fn measure(addr: SocketAddr, sessions: &[String], window: Duration) -> Result<Vec<Duration>> {
    run(sessions.len(), window, |n, contention| {
        let (session, end) = (sessions[n].clone(), contention.end);
        async move {
            let contending = contend(addr, session, contention);
            timeout_at(end.into(), contending).await.unwrap_or(Ok(()))
        }
    })
}

/// Like [`measure`], for clients that wait in the server's queue. `connect` receives a client's number and the
/// name of the lock. Every client finishes its turn, so the queue is empty when this returns.
pub(crate) fn measure_queued<L: QueuedLock, F: Future<Output = Result<L>> + 'static>(
    contenders: usize,
    window: Duration,
    connect: impl Fn(usize, String) -> F,
) -> Result<Vec<Duration>> {
    run(contenders, window, |n, contention| {
        let lock = connect(n, contention.key.clone());
        async move {
            let mut lock = lock.await?;
            while !contention.has_ended() {
                contention.watching.set(contention.watching.get() + 1);
                lock.acquire().await?;
                contention.watching.set(contention.watching.get() - 1);
                contention.hold().await;
                lock.release().await?;
            }
            Ok(())
        }
    })
}

fn run<F: Future<Output = Result<()>> + 'static>(
    contenders: usize,
    window: Duration,
    contender: impl Fn(usize, Rc<Contention>) -> F,
) -> Result<Vec<Duration>> {
    // Use a new key for each measurement, because the last holder of an earlier key may not have released it.
    static MEASUREMENTS: AtomicUsize = AtomicUsize::new(0);
    let contention = Rc::new(Contention {
        key: format!("bench/handoff/{}", MEASUREMENTS.fetch_add(1, Ordering::Relaxed)),
        contenders,
        end: Instant::now() + window,
        watching: Cell::new(0),
        released: Cell::new(None),
        latencies: RefCell::default(),
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    LocalSet::new().block_on(&runtime, async {
        let mut tasks = JoinSet::new();
        for n in 0..contenders {
            tasks.spawn_local(contender(n, Rc::clone(&contention)));
        }
        let deadline = (contention.end + FINISH_TIMEOUT).into();
        while let Some(ended) = timeout_at(deadline, tasks.join_next())
            .await
            .context("a contender still waits for the lock")?
        {
            ended??;
        }
        anyhow::Ok(())
    })?;
    let latencies = contention.latencies.take();
    ensure!(
        !latencies.is_empty(),
        "no lock handoff completed within the measurement window"
    );
    Ok(latencies)
}

async fn contend(addr: SocketAddr, session: String, contention: Rc<Contention>) -> Result<()> {
    let mut connection = Connection::open(addr).await?;
    let verb = |verb: &str| {
        request(
            "PUT",
            &format!("/v1/kv/{}?{verb}={session}", contention.key),
            session.as_bytes(),
        )
    };
    let (acquire, release) = (verb("acquire"), verb("release"));
    loop {
        if is_true(&connection.round_trip(&acquire).await?)? {
            contention.hold().await;
            ensure!(
                is_true(&connection.round_trip(&release).await?)?,
                "server rejected the lock release"
            );
            // Read the key's index after the release and block on that index, so that this contender's own
            // release does not wake its blocking query.
            let index = read_key(&mut connection, &contention, 0).await?.0;
            watch(&mut connection, &contention, index).await?;
        } else {
            let (index, free) = read_key(&mut connection, &contention, 0).await?;
            if !free {
                watch(&mut connection, &contention, index).await?;
            }
        }
    }
}

/// Waits until the key changes after `index` and is unlocked.
async fn watch(connection: &mut Connection, contention: &Contention, mut index: u64) -> Result<()> {
    loop {
        contention.watching.set(contention.watching.get() + 1);
        let seen = read_key(connection, contention, index).await;
        contention.watching.set(contention.watching.get() - 1);
        let free;
        (index, free) = seen?;
        if free {
            return Ok(());
        }
    }
}

/// Reads the lock's key, as a blocking query if `index` is above 0. Returns the response's `X-Consul-Index`
/// and whether the key is unlocked.
async fn read_key(connection: &mut Connection, contention: &Contention, index: u64) -> Result<(u64, bool)> {
    let target = format!("/v1/kv/{}?index={index}&wait=60s", contention.key);
    let response = connection.round_trip(&request("GET", &target, b"")).await?;
    ensure!(
        response.status == 200,
        "failed to read the lock's key: HTTP status {}: {}",
        response.status,
        response.excerpt()
    );
    let free = memchr::memmem::find(response.body, b"\"Session\"").is_none();
    Ok((
        response.index.context("response has no X-Consul-Index header")?,
        free,
    ))
}

fn is_true(response: &Response<'_>) -> Result<bool> {
    ensure!(
        response.status == 200,
        "failed to acquire or release the lock: HTTP status {}: {}",
        response.status,
        response.excerpt()
    );
    Ok(response.body.trim_ascii() == b"true")
}

impl Contention {
    fn has_ended(&self) -> bool {
        Instant::now() >= self.end
    }

    /// Records the handoff that just ended, and returns when the holder should release the lock.
    async fn hold(&self) {
        if self.has_ended() {
            return;
        }
        if let Some(released) = self.released.take() {
            self.latencies.borrow_mut().push(released.elapsed());
        }
        self.wait_for_watchers().await;
        self.released.set(Some(Instant::now()));
    }

    async fn wait_for_watchers(&self) {
        while !self.has_ended() {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.watching.get() == self.contenders - 1 {
                tokio::time::sleep(POLL_INTERVAL).await;
                if self.watching.get() == self.contenders - 1 {
                    return;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::{Mutex, OwnedMutexGuard};

    use super::*;

    /// A fair lock in memory, which counts the clients that wait for it or hold it.
    struct LocalLock {
        mutex: Arc<Mutex<()>>,
        guard: Option<OwnedMutexGuard<()>>,
        queued: Rc<Cell<usize>>,
    }

    impl QueuedLock for LocalLock {
        async fn acquire(&mut self) -> Result<()> {
            self.queued.set(self.queued.get() + 1);
            self.guard = Some(Arc::clone(&self.mutex).lock_owned().await);
            Ok(())
        }

        async fn release(&mut self) -> Result<()> {
            self.guard = None;
            self.queued.set(self.queued.get() - 1);
            Ok(())
        }
    }

    #[test]
    fn measurement_leaves_no_client_in_the_queue() {
        let (mutex, queued) = (Arc::new(Mutex::new(())), Rc::new(Cell::new(0)));

        let latencies = measure_queued(10, Duration::from_secs(2), |_, _| {
            std::future::ready(Ok(LocalLock {
                mutex: Arc::clone(&mutex),
                guard: None,
                queued: Rc::clone(&queued),
            }))
        });

        latencies.unwrap();
        assert_eq!(queued.get(), 0);
    }
}
