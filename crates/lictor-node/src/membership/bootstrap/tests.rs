//! Tests of the addresses that discovery remembers.

use crate::membership::bootstrap::*;

struct NullStore;

impl BootstrapStore for NullStore {
    fn load(&self) -> io::Result<Option<BootstrapRecord>> {
        Ok(None)
    }

    fn save(&self, _: Option<&BootstrapRecord>) -> io::Result<()> {
        Ok(())
    }
}

fn server(raft_id: u64, port: u32) -> ServerRow {
    ServerRow {
        raft_id,
        port,
        ..ServerRow::default()
    }
}

fn port_of(bootstrapper: &Bootstrapper, id: u64) -> Option<u32> {
    bootstrapper
        .state
        .lock()
        .known
        .get(&id)
        .map(|peer| peer.server.port)
}

fn age_by_one_second(bootstrapper: &Bootstrapper) {
    for peer in bootstrapper.state.lock().known.values_mut() {
        peer.last_seen = peer
            .last_seen
            .and_then(|last_seen| last_seen.checked_sub(Duration::from_secs(1)));
    }
}

#[test]
fn stale_report_does_not_overwrite_newer_address() {
    let hello = |of: ServerRow| DiscoveryRequest {
        server: Some(of),
        expect: 3,
    };
    let [informed, lagging] = [1, 2].map(|id| Bootstrapper::new(server(id, 1), 3, NullStore).unwrap());
    let exchange_hello = |from: &Bootstrapper, to: &Bootstrapper| {
        let sent_at = Instant::now();
        let reply = to.handle_hello(hello(from.me.clone()));
        from.merge_reply(&mut from.state.lock(), &reply, sent_at);
    };
    informed.handle_hello(hello(server(3, 30)));
    exchange_hello(&lagging, &informed);
    assert_eq!(port_of(&lagging, 3), Some(30));
    for bootstrapper in [&informed, &lagging] {
        age_by_one_second(bootstrapper);
    }

    informed.handle_hello(hello(server(3, 31)));
    exchange_hello(&informed, &lagging);

    assert_eq!(port_of(&informed, 3), Some(31));
    exchange_hello(&lagging, &informed);
    assert_eq!(port_of(&lagging, 3), Some(31));
    // An address of unknown age must not overwrite a known address.
    let ageless = |server| DiscoveredServer {
        server: Some(server),
        age_ms: None,
    };
    let old = DiscoveryReply {
        discovered: vec![ageless(server(3, 30)), ageless(server(4, 40))],
        ..DiscoveryReply::default()
    };
    lagging.merge_reply(&mut lagging.state.lock(), &old, Instant::now());
    assert_eq!((port_of(&lagging, 3), port_of(&lagging, 4)), (Some(31), Some(40)));
}

#[test]
fn only_valid_introductions_are_kept_and_only_until_bootstrap() {
    let bootstrapper = Bootstrapper::new(server(1, 1), 3, NullStore).unwrap();
    let too_long = format!("{}:1", "a".repeat(300));

    bootstrapper.introduce(
        ["b:8300", "no-port", "a\nb:1", &too_long]
            .map(str::to_owned)
            .into(),
    );

    assert_eq!(bootstrapper.known_addresses(), ["b:8300"]);
    bootstrapper.record_sole_member("id").unwrap();
    assert!(bootstrapper.known_addresses().is_empty());
}
