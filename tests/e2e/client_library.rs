//! Tests of `lictor-client`. Each runs against Lictor, and against Consul if that is installed.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures_util::future::try_join_all;
use lictor_client::{
    ApiRequest, Client, Election, Endpoint, EndpointOptions, Guard, Lock, LockError, LockOptions, Loss,
    Outage, Semaphore, Session, SessionOptions, TxnOp, TxnOutcome,
};
use lictor_tests::{Cli, NodeConfig, Server, ServerOptions, consul_binary, skip};
use rustix::process::Signal;
use serde_json::Value;
use tokio::time::{sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(3);

struct Fixture {
    server: Server,
    client: Client,
    is_consul: bool,
}

/// Defines a test for each of the two servers.
macro_rules! with_both_servers {
    ($($name:ident),* $(,)?) => {$(
        mod $name {
            #[test]
            fn lictor() -> anyhow::Result<()> {
                super::run(false, super::$name)
            }

            #[test]
            fn consul() -> anyhow::Result<()> {
                super::run(true, super::$name)
            }
        }
    )*};
}

with_both_servers!(
    keys_are_written_read_and_deleted,
    transaction_applies_all_operations_or_none,
    watch_reports_changes_and_resumes_after_an_error,
    session_is_renewed_until_it_is_dropped,
    lock_has_one_holder_and_increasing_tokens,
    guard_says_why_its_lock_was_lost,
    silent_server_is_reported_within_one_ttl,
    dropped_guard_and_cancelled_wait_leave_nothing_behind,
    semaphore_admits_its_limit,
    waiter_for_a_semaphore_outlives_its_key_and_session,
    election_publishes_its_leader,
    fair_lock_is_granted_in_order_or_refused,
    locks_exclude_those_of_consuls_go_client,
    wrong_address_and_foreign_key_are_errors,
);

fn run(is_consul: bool, test: impl AsyncFnOnce(&mut Fixture) -> Result<()>) -> Result<()> {
    let program = match consul_binary()? {
        None if is_consul => return skip("needs Consul; run `make consul`"),
        consul => consul.filter(|_| is_consul),
    };
    let server = Server::start_with(ServerOptions {
        program,
        hcl: r#"session_ttl_min = "1s""#.to_owned(),
        node_config: Some(NodeConfig::standalone()?),
        ..ServerOptions::default()
    })?;
    let mut fixture = Fixture {
        client: client(&server.http_addr().to_string())?,
        is_consul: is_consul || lictor_tests::is_consul()?,
        server,
    };
    tokio::runtime::Runtime::new()?
        .block_on(async { timeout(2 * TIMEOUT, Box::pin(test(&mut fixture))).await })?
}

fn client(address: &str) -> Result<Client> {
    let options = EndpointOptions {
        http_addr: Some(address.to_owned()),
        ..EndpointOptions::default()
    };
    Ok(Client::new(Endpoint::resolve(&options, &|_| None)?)?)
}

fn short_session() -> SessionOptions {
    SessionOptions {
        ttl: TTL,
        ..SessionOptions::default()
    }
}

async fn await_list_len(
    client: &Client,
    path: &str,
    len: impl Fn(&[Value]) -> usize,
    expected: usize,
) -> Result<()> {
    while len(&client.fetch::<Vec<Value>>(ApiRequest::get(path)).await?) != expected {
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}

async fn await_sessions(client: &Client, count: usize) -> Result<()> {
    await_list_len(client, "session/list", <[Value]>::len, count).await
}

async fn keys_are_written_read_and_deleted(Fixture { client, .. }: &mut Fixture) -> Result<()> {
    client.put("a/binary", vec![0, 255]).await?;
    client.put_json("a/json ?", &[1, 2]).await?;
    client.put("b", "").await?;
    let entry = client.get("a/binary").await?.context("the key is missing")?;

    assert_eq!((&entry.value[..], &entry.session), (&[0, 255][..], &None));
    assert_eq!(client.get_json("a/json ?").await?, Some([1, 2]));
    ensure!(client.get_json::<u32>("a/binary").await.is_err());
    ensure!(
        client
            .check_and_set("a/binary", entry.modify_index, "new")
            .await?
    );
    ensure!(
        !client
            .check_and_set("a/binary", entry.modify_index, "newer")
            .await?
    );
    assert_eq!(client.list("a/").await?.len(), 2);
    client.delete_prefix("a/").await?;
    assert_eq!(client.list("").await?.len(), 1);
    client.delete("b").await?;
    assert_eq!(client.get("b").await?, None);
    Ok(())
}

async fn transaction_applies_all_operations_or_none(Fixture { client, .. }: &mut Fixture) -> Result<()> {
    let create = [
        TxnOp::check_absent("a"),
        TxnOp::put("a", "1").with_flags(7),
        TxnOp::get("a"),
    ];
    let TxnOutcome::Committed(entries) = client.txn(&create).await? else {
        bail!("the transaction was rolled back");
    };
    let (index, read) = (entries[0].modify_index, &entries[1]);
    assert_eq!((&read.value[..], read.flags), (&b"1"[..], 7));

    let outcome = client
        .txn(&[TxnOp::put("b", "2"), TxnOp::check_and_set("a", index + 1, "2")])
        .await?;
    ensure!(
        matches!(&outcome, TxnOutcome::RolledBack(failures) if failures[0].position == 1),
        "{outcome:?}"
    );
    assert_eq!(client.get("b").await?, None);

    let delete = [
        TxnOp::check_index("a", index),
        TxnOp::check_and_delete("a", index),
        TxnOp::delete_prefix("b"),
    ];
    ensure!(client.txn(&delete).await?.is_committed());
    assert_eq!(client.get("a").await?, None);
    Ok(())
}

async fn watch_reports_changes_and_resumes_after_an_error(
    Fixture { client, server, .. }: &mut Fixture,
) -> Result<()> {
    let (mut key, mut prefix) = (client.watch_key("app/a"), client.watch_prefix("app/"));
    assert_eq!(
        (key.changed().await?, prefix.changed().await?),
        (None, Vec::new())
    );
    client.put("app/a", "1").await?;
    assert_eq!(key.changed().await?.context("the key is missing")?.value, "1");
    assert_eq!(prefix.changed().await?.len(), 1);

    server.kill()?;
    ensure!(key.changed().await.is_err());
    server.relaunch()?;
    server.await_ready()?;
    ensure!(server.delete("/v1/kv/app/a")?.is_true());

    loop {
        if let Ok(entry) = key.changed().await {
            assert_eq!(entry, None);
            return Ok(());
        }
    }
}

async fn session_is_renewed_until_it_is_dropped(
    Fixture {
        client, is_consul, ..
    }: &mut Fixture,
) -> Result<()> {
    let session = Session::create(client, &short_session()).await?;

    ensure!(
        timeout(3 * TTL, session.lost()).await.is_err(),
        "the session was lost"
    );
    let listed: Value = client.fetch(ApiRequest::get("session/list")).await?;
    assert_eq!(
        (&listed[0]["ID"], listed[0]["Nodeless"] == true),
        (&session.id().into(), !*is_consul)
    );
    ensure!(
        listed[0]["NodeChecks"].as_array().is_none_or(Vec::is_empty),
        "{listed}"
    );
    let id = session.id().to_owned();
    drop(session);
    await_sessions(client, 0).await?;
    let reason = client.session_ending(&id).await?.map(|ending| ending.reason);
    assert_eq!(reason.as_deref(), (!*is_consul).then_some("destroyed"));
    Ok(())
}

async fn lock_has_one_holder_and_increasing_tokens(
    Fixture {
        client, is_consul, ..
    }: &mut Fixture,
) -> Result<()> {
    let (lock, tokens) = (Lock::new(client, "lock"), tokio::sync::Mutex::new(Vec::new()));
    let work = async || {
        for _ in 0..4 {
            let guard = lock.acquire().await?;
            let mut tokens = tokens.try_lock().context("the lock has two holders")?;
            ensure!(lock.try_acquire(Duration::ZERO).await?.is_none() && guard.is_held());
            tokens.push(guard.fencing_token());
            drop(tokens);
            guard.release().await?;
        }
        Ok(())
    };

    try_join_all([(); 4].map(|()| work())).await?;

    let tokens = tokens.into_inner();
    let is_expected =
        |one: &Option<u64>, next: &Option<u64>| if *is_consul { next.is_none() } else { one < next };
    ensure!(
        tokens.len() == 16 && tokens.is_sorted_by(is_expected),
        "{tokens:?}"
    );
    Ok(())
}

async fn guard_says_why_its_lock_was_lost(
    Fixture {
        client, is_consul, ..
    }: &mut Fixture,
) -> Result<()> {
    let lose = async |key: &str, cause: fn(&Guard) -> ApiRequest| {
        let guard = Lock::new(client, key).acquire().await?;
        ensure!(client.txn(&[guard.check()]).await?.is_committed());
        client.send(cause(&guard)).await?;
        let loss = guard.lost().await;
        ensure!(!guard.is_held() && !client.txn(&[guard.check()]).await?.is_committed());
        Ok(loss)
    };

    assert_eq!(lose("a", |_| ApiRequest::delete("kv/a")).await?, Loss::KeyDeleted);
    let release = |guard: &Guard| ApiRequest::put("kv/b", "").with("release", guard.session_id());
    assert_eq!(lose("b", release).await?, Loss::Released);
    // The guard waits only briefly for the reason why its session has ended, and can miss it on a loaded machine. So
    // try up to four times.
    for key in ["c", "d", "e", "f"] {
        let loss = lose(key, |guard| {
            ApiRequest::put(&format!("session/destroy/{}", guard.session_id()), "")
        })
        .await?;
        if let Loss::SessionEnded(ending) = loss {
            assert_eq!(
                ending.map(|ending| ending.reason).as_deref(),
                (!*is_consul).then_some("destroyed")
            );
            return Ok(());
        }
    }
    bail!("no loss named the end of the session")
}

async fn silent_server_is_reported_within_one_ttl(
    Fixture { client, server, .. }: &mut Fixture,
) -> Result<()> {
    let options = LockOptions {
        session: short_session(),
        confirmation: None,
    };
    let guard = Lock::new(client, "lock").with_options(options).acquire().await?;
    sleep(TTL).await;
    ensure!(guard.is_held());

    server.pause()?;
    let paused = Instant::now();
    let (loss, was_held) = tokio::join!(guard.lost(), async {
        sleep(TTL).await;
        guard.is_held()
    });

    assert_eq!((loss, was_held), (Loss::NotRenewed(Outage::Silent), false));
    ensure!(paused.elapsed() < 2 * TTL, "the session could have expired first");
    server.signal(Signal::CONT)?;
    Ok(guard.release().await?)
}

async fn dropped_guard_and_cancelled_wait_leave_nothing_behind(
    Fixture { client, .. }: &mut Fixture,
) -> Result<()> {
    let lock = Lock::new(client, "lock");
    let guard = lock.acquire().await?;
    tokio::select! {
        result = lock.acquire() => bail!("the wait ended with {result:?}"),
        result = await_sessions(client, 2) => result?,
    }
    let (lost, id) = (guard.lost(), guard.session_id().to_owned());

    drop(guard);

    assert_eq!(lost.await, Loss::Released);
    // Wait only for the guard's session to be destroyed. The cancelled wait may not have received its session's ID yet.
    // It then cannot destroy that session, which expires later.
    let count = |sessions: &[Value]| sessions.iter().filter(|session| session["ID"] == id).count();
    await_list_len(client, "session/list", count, 0).await?;
    ensure!(
        lock.try_acquire(Duration::from_secs(5)).await?.is_some(),
        "the lock is held, or in a lock-delay"
    );
    await_sessions(client, 0).await
}

async fn semaphore_admits_its_limit(Fixture { client, .. }: &mut Fixture) -> Result<()> {
    let semaphore = Semaphore::new(client, "pool", 2);
    let (first, second) = (semaphore.acquire().await?, semaphore.acquire().await?);

    ensure!(semaphore.try_acquire(Duration::from_millis(200)).await?.is_none());
    ensure!(first.fencing_token().is_none() && client.txn(&[first.check()]).await?.is_committed());
    let other_limit = Semaphore::new(client, "pool/", 3).acquire().await;
    ensure!(matches!(
        other_limit,
        Err(LockError::LimitConflict { theirs: 2, ours: 3 })
    ));
    let (third, ()) = tokio::try_join!(semaphore.acquire(), first.release())?;
    ensure!(second.is_held() && third.is_held());
    client.delete("pool/.lock").await?;
    assert_eq!(second.lost().await, Loss::KeyDeleted);
    Ok(())
}

async fn waiter_for_a_semaphore_outlives_its_key_and_session(
    Fixture {
        client, is_consul, ..
    }: &mut Fixture,
) -> Result<()> {
    let semaphore = Semaphore::new(client, "pool", 1);
    let holder = semaphore.acquire().await?;
    let waiter = tokio::spawn(async move { semaphore.acquire().await });
    let waiting = async |except: &str| loop {
        let mut sessions = client
            .list("pool/")
            .await?
            .into_iter()
            .filter_map(|entry| entry.session);
        if let Some(session) = sessions.find(|session| session != holder.session_id() && session != except) {
            return anyhow::Ok(session);
        }
        sleep(Duration::from_millis(20)).await;
    };

    let session = waiting("").await?;
    client.delete(&format!("pool/{session}")).await?;
    assert_eq!(waiting("").await?, session);
    client
        .send(ApiRequest::put(&format!("session/destroy/{session}"), ""))
        .await?;

    // Only Lictor tells the waiter that its session was destroyed on purpose.
    if *is_consul {
        return waiting(&session).await.map(drop);
    }
    let result = waiter.await?;
    ensure!(
        matches!(result, Err(LockError::SessionLost(Loss::SessionEnded(Some(_))))),
        "{result:?}"
    );
    Ok(())
}

async fn election_publishes_its_leader(Fixture { client, .. }: &mut Fixture) -> Result<()> {
    let election = Election::new(client, "leader");
    let mut leaders = election.observe();
    let mut next = async || anyhow::Ok(leaders.changed().await?.map(|entry| entry.value));
    assert_eq!(next().await?, None);

    let guard = election.campaign("a").await?;
    assert_eq!(next().await?, Some("a".into()));
    ensure!(election.proclaim(&guard, b"a2").await?);
    assert_eq!(next().await?, Some("a2".into()));
    let leader = election.leader().await?.context("there is no leader")?;
    ensure!(guard.is_held() && leader.fencing_token == guard.fencing_token());
    client
        .send(ApiRequest::put(
            &format!("session/destroy/{}", guard.session_id()),
            "",
        ))
        .await?;
    assert_eq!(next().await?, None);
    ensure!(!election.proclaim(&guard, b"a3").await?);
    Ok(())
}

async fn fair_lock_is_granted_in_order_or_refused(
    Fixture {
        client, is_consul, ..
    }: &mut Fixture,
) -> Result<()> {
    let lock = Lock::new(client, "lock").fair();
    if *is_consul {
        ensure!(matches!(lock.acquire().await, Err(LockError::NoQueues)));
        return await_sessions(client, 0).await;
    }
    let holder = lock
        .try_acquire(Duration::ZERO)
        .await?
        .context("a free lock was refused")?;
    ensure!(lock.try_acquire(Duration::from_millis(100)).await?.is_none());
    let mut waiters = Vec::new();
    for count in 1..=5 {
        let lock = lock.clone();
        waiters.push(tokio::spawn(async move {
            lock.acquire().await.map(|guard| guard.fencing_token())
        }));
        await_list_len(
            client,
            "locks",
            |locks| locks[0]["Waiting"].as_array().map_or(0, Vec::len),
            count,
        )
        .await?;
    }

    holder.release().await?;

    let tokens = try_join_all(waiters)
        .await?
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    ensure!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
    Ok(())
}

async fn locks_exclude_those_of_consuls_go_client(
    Fixture { client, server, .. }: &mut Fixture,
) -> Result<()> {
    let Some(path) = consul_binary()? else {
        return skip("needs Consul; run `make consul`");
    };
    let consul = Cli {
        path,
        address: server.http_addr().to_string(),
    };
    let go_acquires = |limit: &str, prefix: &str| {
        let output = consul
            .command(&["lock", "-timeout=1s", limit, prefix, "echo ran"])
            .output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success() || errors.contains("timeout"), "{errors}");
        Ok(output.status.success())
    };
    let (lock, semaphore) = (Lock::new(client, "job/.lock"), Semaphore::new(client, "pool", 2));
    let (guard, _first) = (lock.acquire().await?, semaphore.acquire().await?);

    ensure!(!go_acquires("-n=1", "job")? && go_acquires("-n=2", "pool")?);
    let _second = semaphore.acquire().await?;
    guard.release().await?;
    ensure!(go_acquires("-n=1", "job")? && !go_acquires("-n=2", "pool")?);
    let _job = consul.start(&["lock", "-pass-stdin", "job", "exec sleep 20"])?;
    let mut key = client.watch_key("job/.lock");
    while key.changed().await?.is_none_or(|entry| entry.session.is_none()) {}
    ensure!(lock.try_acquire(Duration::ZERO).await?.is_none());
    Ok(())
}

async fn wrong_address_and_foreign_key_are_errors(fixture: &mut Fixture) -> Result<()> {
    fixture.client.put("plain", "value").await?;
    let conflict = Lock::new(&fixture.client, "plain").acquire().await;
    ensure!(matches!(conflict, Err(LockError::KeyConflict)), "{conflict:?}");

    let mut options = LockOptions::default();
    options.session.ttl = Duration::from_millis(5);
    let invalid = Lock::new(&fixture.client, "lock")
        .with_options(options)
        .acquire()
        .await;
    ensure!(invalid.is_err_and(|error| error.to_string().contains("Invalid Session TTL")));

    fixture.server.kill()?;
    let unreachable = client(&fixture.server.http_addr().to_string())?;
    let error = Lock::new(&unreachable, "lock")
        .acquire()
        .await
        .err()
        .context("the lock was acquired")?;
    ensure!(error.to_string().contains("connection refused"), "{error}");
    let error = unreachable
        .put("a", "")
        .await
        .err()
        .context("the write succeeded")?;
    ensure!(!error.is_outcome_unknown(), "{error}");
    Ok(())
}
