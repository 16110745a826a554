//! Tests of retried writes at a leader that has restarted, and so no longer remembers their first attempts.

use lictor_node::{RequestWrite, WriteIdentity};

use super::*;

/// Stops the server at `at`, and starts it from its applied state, as from a checkpoint.
async fn restart(servers: &mut Vec<Server>, specs: &[ServerSpec], at: usize) {
    let (spec, old) = (&specs[at], servers.remove(at));
    let node = old.node.clone();
    old.stop().await;
    let initial = InitialState {
        state: State::clone(&node.view()),
        membership: (*node.membership()).clone(),
        installed: false,
        ..InitialState::bootstrap(Config::new(spec.id, 2), [])
    };
    let listener = TcpListener::bind(("127.0.0.1", spec.identity.server_port)).await;
    servers.insert(at, spec.start_from(listener.unwrap(), initial, NullCheckpoint));
}

/// Sends an attempt of the write that creates `key`, as a client agent would.
async fn create(node: &Node, key: u8, since: LogIndex, attempt: u32) -> Result<Outcome, ProposeError> {
    let identity = WriteIdentity {
        nonce: [key; 16],
        since,
        sent_at: since,
        attempt,
    };
    let command = Command::KvSet(KvSet {
        key: vec![key].into(),
        cas: Some(0),
        ..KvSet::default()
    });
    RequestWrite::new(Some(identity), "", false)
        .scope(node.propose(command))
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_leader_resolves_repeats_with_the_memory_of_other_servers() {
    let dir = tempfile::tempdir().unwrap();
    let (specs, _, mut servers) = cluster(dir.path()).await;
    let deduplicates = |server: &Server| server.node.membership().cluster_version() >= 2;
    wait_until("cluster version 2", || servers.iter().all(deduplicates)).await;
    let since = servers[0].node.view().applied().0;
    assert!(matches!(
        create(&servers[0].node, b'a', since, 0).await,
        Ok(Outcome::Bool(true))
    ));
    assert!(get(&servers[0].node, "a").await.is_some());

    restart(&mut servers, &specs, 0).await;
    make_leader(&servers, 0).await;

    // Both retries must succeed. The write of `a` was applied, and would fail its check-and-set if it were applied again. The
    // first attempt of `b` never arrived.
    for key in [b'a', b'b'] {
        let result = create(&servers[0].node, key, since, 2).await;
        assert!(matches!(result, Ok(Outcome::Bool(true))), "{result:?}");
    }
    assert!(get(&servers[0].node, "b").await.is_some());

    for at in [1, 2] {
        assert!(get(&servers[at].node, "b").await.is_some());
        restart(&mut servers, &specs, at).await;
    }
    make_leader(&servers, 0).await;
    let result = create(&servers[0].node, b'a', since, 2).await;
    assert!(matches!(result, Err(ProposeError::OutcomeUnknown)), "{result:?}");
}
