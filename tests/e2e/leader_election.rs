//! Consul's leader election recipe: read the key, try to acquire it, and watch it.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use lictor_tests::{Client, Server, wait_until};
use serde_json::{Value, json};

const KEY: &str = "/v1/kv/service/leader";
const SESSION: &str = r#"{"Name":"candidate","TTL":"30s","LockDelay":"1s","Behavior":"release"}"#;

/// Outcome of one election round.
#[derive(Debug, PartialEq, Eq)]
enum Role {
    Leader,
    /// The candidate is not the leader, and should watch the key from this index.
    Follower(u64),
}

struct Candidate {
    name: String,
    session: Option<String>,
    client: Client,
}

impl Candidate {
    fn new(server: &Server, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            session: None,
            client: server.client(),
        }
    }

    /// Runs one round: reads the key, and tries to acquire it if no session holds it.
    fn round(&mut self) -> Result<Role> {
        let response = self.client.get(KEY)?;
        let index = response.index()?;
        let entry = if response.status == 404 {
            Value::Null
        } else {
            response.entry()?
        };
        match entry["Session"].as_str() {
            None => Ok(if self.try_acquire()? {
                Role::Leader
            } else {
                Role::Follower(index)
            }),
            // A restarted candidate has forgotten its session, and recovers the ID from the key.
            Some(session) if response.value()? == self.name.as_bytes() => {
                let renewed = self.client.put(&format!("/v1/session/renew/{session}"), "")?;
                ensure!(renewed.status == 200, "{}", renewed.text());
                self.session = Some(session.to_owned());
                Ok(Role::Leader)
            }
            Some(_) => Ok(Role::Follower(index)),
        }
    }

    fn try_acquire(&mut self) -> Result<bool> {
        let session = if let Some(session) = self.session.take() {
            session
        } else {
            let created = self.client.put("/v1/session/create", SESSION)?;
            created.json()?["ID"]
                .as_str()
                .with_context(|| created.text())?
                .to_owned()
        };
        let acquired = self.client.put(&format!("{KEY}?acquire={session}"), &self.name)?;
        self.session = Some(session);
        Ok(acquired.is_true())
    }

    /// Waits until the key changes or `wait` elapses. The timeout is needed because a lock-delay expires
    /// without changing the key.
    fn watch(&mut self, index: u64, wait: &str) -> Result<()> {
        let response = self.client.get(&format!("{KEY}?index={index}&wait={wait}"))?;
        ensure!(
            response.status == 200 || response.status == 404,
            "{}",
            response.text()
        );
        Ok(())
    }

    fn resign(&mut self) -> Result<()> {
        let session = self.session.as_ref().context("the leader has no session")?;
        let released = self.client.put(&format!("{KEY}?release={session}"), &self.name)?;
        ensure!(released.is_true(), "the leader failed to release the key");
        Ok(())
    }
}

#[test]
fn first_candidate_leads_and_second_follows() -> Result<()> {
    let server = Server::start()?;
    let (mut a, mut b) = (Candidate::new(&server, "a"), Candidate::new(&server, "b"));

    assert_eq!(a.round()?, Role::Leader);
    assert!(matches!(b.round()?, Role::Follower(_)));
    assert_eq!(a.round()?, Role::Leader);

    assert_eq!(server.get(KEY)?.value()?, b"a");
    Ok(())
}

#[test]
fn restarted_leader_recovers_its_session() -> Result<()> {
    let server = Server::start()?;
    let mut first = Candidate::new(&server, "a");
    first.round()?;

    let mut restarted = Candidate::new(&server, "a");
    assert_eq!(restarted.round()?, Role::Leader);

    assert_eq!(restarted.session, first.session);
    Ok(())
}

#[test]
fn follower_takes_over_after_session_destroy_and_lock_delay() -> Result<()> {
    let server = Server::start()?;
    let (mut a, mut b) = (Candidate::new(&server, "a"), Candidate::new(&server, "b"));
    a.round()?;
    let Role::Follower(index) = b.round()? else {
        bail!("two candidates are leaders at the same time")
    };

    let session = a.session.clone().context("the session ID is missing")?;
    server.put(&format!("/v1/session/destroy/{session}"), "")?;
    b.watch(index, "30s")?;
    assert!(
        matches!(b.round()?, Role::Follower(_)),
        "the lock-delay should prevent an immediate takeover"
    );
    wait_until(
        "the follower to become the leader",
        Duration::from_secs(10),
        || Ok((b.round()? == Role::Leader).then_some(())),
    )?;

    assert_eq!(server.get(KEY)?.value()?, b"b");
    Ok(())
}

/// Twenty candidates compete until each has been the leader once. There must never be two leaders.
#[test]
fn at_most_one_of_twenty_candidates_leads_at_a_time() -> Result<()> {
    const CANDIDATES: usize = 20;
    let server = Server::start()?;
    let leading = AtomicUsize::new(0);
    let elected = Mutex::new(BTreeSet::new());

    let results: Vec<Result<()>> = std::thread::scope(|scope| {
        let campaigns: Vec<_> = (0..CANDIDATES)
            .map(|n| {
                let (server, leading, elected) = (&server, &leading, &elected);
                scope.spawn(move || -> Result<()> {
                    let mut candidate = Candidate::new(server, &n.to_string());
                    loop {
                        match candidate.round()? {
                            Role::Leader => {
                                ensure!(
                                    leading.fetch_add(1, Ordering::SeqCst) == 0,
                                    "two candidates are leaders at the same time"
                                );
                                let holder = server.get(KEY)?.entry()?["Session"].clone();
                                ensure!(
                                    holder == json!(candidate.session),
                                    "the leader key is held by another session: {holder}"
                                );
                                elected
                                    .lock()
                                    .map_err(|_| anyhow!("a client thread panicked"))?
                                    .insert(n);
                                leading.fetch_sub(1, Ordering::SeqCst);
                                return candidate.resign();
                            }
                            Role::Follower(index) => candidate.watch(index, "1s")?,
                        }
                    }
                })
            })
            .collect();
        campaigns
            .into_iter()
            .map(|c| c.join().unwrap_or_else(|_| bail!("a client thread panicked")))
            .collect()
    });

    results.into_iter().collect::<Result<()>>()?;
    assert_eq!(
        elected
            .lock()
            .map_err(|_| anyhow!("a client thread panicked"))?
            .len(),
        CANDIDATES
    );
    Ok(())
}
