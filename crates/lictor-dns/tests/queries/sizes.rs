//! Limits on the number of answers and on the size of a response.

use futures_util::future::join_all;
use hickory_proto::op::Message;
use hickory_proto::rr::RData;
use lictor_proto::v1::NodeRow;

use super::{Fixture, node, query, service, with_edns};
use lictor_dns::Transport::{Tcp, Udp};

const A: &str = "big.service.consul A";
const SRV: &str = "big.service.consul SRV";

/// Registers `count` instances of `big`, each with its own address.
async fn big(count: u16) -> Fixture {
    let fixture = Fixture::new();
    let registrations = (0..count).map(|n| {
        let [high, low] = n.to_be_bytes();
        fixture.register(
            node("a", "10.0.0.1"),
            Some(service("big", &format!("10.1.{high}.{low}"))),
        )
    });
    join_all(registrations).await;
    fixture
}

fn assert_targets_are_resolved(response: &Message) {
    assert_eq!(response.answers.len(), response.additionals.len());
    for (answer, additional) in response.answers.iter().zip(&response.additionals) {
        assert!(
            matches!(&answer.data, RData::SRV(srv) if srv.target == additional.name),
            "{answer} {additional}"
        );
    }
}

#[tokio::test]
async fn udp_response_is_trimmed_and_sets_tc_only_if_enabled() {
    let fixture = big(100).await;
    let count = async |query: Message| {
        let (response, len_bytes) = fixture.send(&query, Udp).await;
        assert!(len_bytes <= query.max_payload().into());
        assert_eq!(response.edns.is_some(), query.edns.is_some());
        (response.answers.len(), response.truncation)
    };

    assert_eq!(count(query(A)).await, (3, false));
    assert_eq!(count(with_edns(query(A), 512)).await, (3, false));
    assert_eq!(count(with_edns(query(A), 1232)).await, (74, false));
    let srv = fixture.send(&with_edns(query(SRV), 1232), Udp).await.0;
    assert_eq!(srv.answers.len(), 19);
    assert_targets_are_resolved(&srv);

    fixture.configure(|settings| (settings.enable_truncate, settings.udp_answer_limit) = (true, 20));
    assert_eq!(count(query(A)).await, (8, true));
    assert_eq!(count(with_edns(query(A), 1232)).await, (74, true));
    assert_eq!(count(with_edns(query(A), 4096)).await, (100, false));

    fixture.configure(|settings| settings.disable_compression = true);
    assert_eq!(count(with_edns(query(A), 1232)).await, (34, false));
}

#[tokio::test]
async fn a_record_limit_caps_addresses_only_and_sets_no_tc() {
    let fixture = big(10).await;
    fixture.configure(|settings| (settings.enable_truncate, settings.a_record_limit) = (true, 2));

    for (question, transport, count) in [(A, Udp, 2), (A, Tcp, 2), (SRV, Tcp, 10)] {
        let response = fixture.send(&query(question), transport).await.0;
        assert_eq!((response.answers.len(), response.truncation), (count, false));
    }
}

#[tokio::test]
async fn tcp_response_holds_thousands_of_answers() {
    let fixture = big(2500).await;

    let (addresses, (srv, len_bytes)) = (fixture.ask(A).await, fixture.send(&query(SRV), Tcp).await);

    assert_eq!(addresses.answers.len(), 2500);
    assert!(
        srv.answers.len() > 800 && len_bytes > 65_000,
        "{} in {len_bytes} bytes",
        srv.answers.len()
    );
    // The targets carry their addresses in their names, so answers take precedence over additional records.
    assert!(srv.answers.len() > srv.additionals.len());
}

#[tokio::test]
async fn tcp_response_never_sets_tc_and_drops_addresses_before_answers() {
    let fixture = Fixture::new();
    fixture.configure(|settings| settings.enable_truncate = true);
    let mut registered = 0;

    for (instances, answers_min) in [(100_u16, 100), (650, 650), (1200, 650)] {
        let registrations = (registered..instances).map(|n| {
            let [high, low] = n.to_be_bytes();
            let name = format!("worker-{n:04}-production-eu-central-1a-0123456789abcdef");
            fixture.register(
                node(&name, &format!("10.1.{high}.{low}")),
                Some(service("big", "")),
            )
        });
        join_all(registrations).await;
        registered = instances;

        let response = fixture.ask(SRV).await;

        assert!(!response.truncation, "{instances}");
        assert!(
            response.answers.len() >= answers_min,
            "{} of {instances}",
            response.answers.len()
        );
        if instances == 100 {
            assert_targets_are_resolved(&response);
        }
    }
}

#[tokio::test]
async fn additional_txt_is_dropped_before_any_answer() {
    let fixture = Fixture::new();
    let row = NodeRow {
        meta: [("k".to_owned(), "v".repeat(500))].into(),
        ..node("a", "10.0.0.1")
    };
    fixture.register(row, Some(service("big", ""))).await;
    fixture.configure(|settings| settings.enable_truncate = true);
    let shape = async |question| {
        let (response, len_bytes) = fixture.send(&query(question), Udp).await;
        assert!(len_bytes <= 512);
        (
            response.answers.len(),
            response.additionals.len(),
            response.truncation,
        )
    };

    assert_eq!(shape("a.node.consul A").await, (1, 0, false));
    assert_eq!(shape(SRV).await, (1, 1, false));
    fixture.configure(|_| {});
    assert_eq!(shape("a.node.consul TXT").await, (0, 0, true));
}
