//! Names, records and negative responses.

use std::collections::BTreeSet;
use std::time::Duration;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RData;
use hickory_proto::rr::rdata::opt::{ClientSubnet, EdnsCode, EdnsOption};
use lictor_proto::v1::{NodeRow, ServiceAddress, ServiceRow};

use super::{Fixture, node, query, service, summary, with_edns};
use lictor_dns::Transport;

const ONE: &str = "A 10.0.0.1";
const BOTH: &str = "A 10.0.0.1, A 10.0.0.2";
const NXDOMAIN: &str = "NXDOMAIN SOA";
const NODATA: &str = "NODATA SOA";

/// Registers `web` on the nodes `a` and `b.rack`. Only the first instance has tags.
async fn web() -> Fixture {
    let fixture = Fixture::new();
    let tagged = ServiceRow {
        tags: ["Primary", "v1.2", "udp", "a=b", "a b@c"]
            .map(str::to_owned)
            .into(),
        ..service("Web", "")
    };
    fixture.register(node("a", "10.0.0.1"), Some(tagged)).await;
    fixture
        .register(node("b.rack", "10.0.0.2"), Some(service("web", "")))
        .await;
    fixture
}

#[tokio::test]
async fn names_select_services_tags_nodes_and_addresses() {
    let fixture = web().await;
    fixture
        .register(node("a", "10.0.0.1"), Some(service("my_db", "")))
        .await;
    let srv = "SRV 1 1 80 a.node.dc1.consul. + a.node.dc1.consul. A 10.0.0.1";

    let cases = [
        ("web.service.consul A", BOTH),
        ("WEB.Service.DC1.Consul A", BOTH),
        ("web.service.dc1.dc.example.test A", BOTH),
        ("_web._tcp.service.consul A", BOTH),
        ("primary.web.service.consul A", ONE),
        ("v1.2.web.service.consul A", ONE),
        ("a=b.web.service.consul A", ONE),
        ("a b@c.web.service.consul A", ONE),
        ("my_db.service.consul A", ONE),
        ("_web._udp.service.consul SRV", srv),
        ("_web._primary.consul SRV", srv),
        ("_web._primary.dc1.consul SRV", srv),
        ("a.node.dc1.dc.consul A", ONE),
        ("B.rack.node.consul A", "A 10.0.0.2"),
        ("0a000063.addr.dc9.consul A", "A 10.0.0.99"),
        (
            "20010db8000000000000000000000001.addr.consul AAAA",
            "AAAA 2001:db8::1",
        ),
        (
            "0a000063.addr.consul AAAA",
            "NODATA SOA + 0a000063.addr.consul. A 10.0.0.99",
        ),
    ];
    fixture.expect(&cases).await;
}

#[tokio::test]
async fn only_names_without_anything_below_them_are_nxdomain() {
    let fixture = web().await;

    for name in [
        "",
        "service.",
        "node.",
        "query.",
        "addr.",
        "dc1.",
        "dc.",
        "dc1.dc.",
        "service.dc1.",
        "_tcp.service.",
        "_tcp.",
    ] {
        for record_type in ["A", "SRV"] {
            fixture
                .expect(&[(&format!("{name}consul {record_type}"), NODATA)])
                .await;
        }
    }
    for name in [
        "x",
        "x.service",
        "x.web.service",
        "!x.web.service",
        "x.node",
        "x.query",
        "0a.addr",
        "web.service.dc2",
        "dc2",
    ] {
        for record_type in ["A", "MX", "SOA", "NS"] {
            fixture
                .expect(&[(&format!("{name}.consul {record_type}"), NXDOMAIN)])
                .await;
        }
    }
    for record_type in ["AAAA", "TXT", "MX", "SOA", "NS"] {
        for name in ["web.service", "a.node"] {
            fixture
                .expect(&[(&format!("{name}.consul {record_type}"), NODATA)])
                .await;
        }
    }
    assert!(fixture.ask("x.consul A").await.authoritative);
    let cases = [
        ("example.com A", "REFUSED"),
        ("consul AXFR", "NOTIMP"),
        ("consul IXFR", "NOTIMP"),
    ];
    fixture.expect(&cases).await;
}

/// A resolver that minimizes its questions asks for each parent of a name, and stops at NXDOMAIN.
#[tokio::test]
async fn every_parent_of_an_existing_name_exists() {
    let fixture = web().await;
    fixture
        .prepare(1, "my.db", r#"{"Service":{"Service":"web"}}"#)
        .await;
    fixture
        .prepare(2, "my.empty", r#"{"Service":{"Service":"web"}}"#)
        .await;
    fixture
        .prepare(3, "empty", r#"{"Service":{"Service":"none"}}"#)
        .await;

    for name in [
        "my.empty.query.consul",
        "_web._primary.service.consul",
        "_web._primary.service.dc1.consul",
        "_web._primary.consul",
        "v1.2.web.service.consul",
        "b.rack.node.dc1.consul",
        "my.db.query.consul",
    ] {
        assert!(!fixture.ask(&format!("{name} SRV")).await.answers.is_empty() || name.contains(".node."));
        let parents = name.match_indices('.').map(|(at, _)| &name[at + 1..]);
        for question in parents.flat_map(|parent| ["A", "NS", "SRV"].map(|kind| format!("{parent} {kind}"))) {
            assert_eq!(
                fixture.ask(&question).await.response_code,
                ResponseCode::NoError,
                "{question}"
            );
        }
    }
    let cases =
        ["3.web.service", "1.2.web.service", "ack.node", "b.query"].map(|name| format!("{name}.consul A"));
    for question in cases {
        fixture.expect(&[(&question, NXDOMAIN)]).await;
    }
}

#[tokio::test]
async fn only_owners_follow_the_case_of_the_question() {
    let fixture = web().await;

    let response = fixture.ask("Primary.WEB.service.EXAMPLE.test SRV").await;

    assert_eq!(
        response.answers[0].name.to_ascii(),
        "Primary.WEB.service.EXAMPLE.test."
    );
    assert_eq!(
        response.answers[0].data.to_string(),
        "1 1 80 a.node.dc1.example.test."
    );
    for question in ["example.test A", "x.EXAMPLE.TEST A"] {
        assert_eq!(
            fixture.ask(question).await.authorities[0].name.to_ascii(),
            "example.test."
        );
    }
}

#[tokio::test]
async fn health_hides_instances_at_once_and_sets_their_weight() {
    let fixture = web().await;
    let weighted = || ServiceRow {
        weight_passing: 7,
        weight_warning: 2,
        tags: vec!["b".to_owned()],
        ..service("web", "")
    };
    let b = || node("b.rack", "10.0.0.2");
    let weight = async || match &fixture.ask("b.web.service.consul SRV").await.answers[0].data {
        RData::SRV(srv) => srv.weight,
        other => panic!("{other}"),
    };

    fixture
        .register_with_check(b(), Some(weighted()), Some("passing"))
        .await;
    assert_eq!(weight().await, 7);
    fixture.register_with_check(b(), None, Some("warning")).await;
    assert_eq!(weight().await, 2);
    fixture.configure(|settings| settings.only_passing = true);
    fixture.expect(&[("web.service.consul A", ONE)]).await;
    fixture.configure(|_| {});
    fixture.expect(&[("web.service.consul A", BOTH)]).await;
    fixture
        .register_with_check(b(), Some(weighted()), Some("critical"))
        .await;

    let cases = [
        ("web.service.consul A", ONE),
        ("b.web.service.consul A", NXDOMAIN),
        ("b.rack.node.consul A", "A 10.0.0.2"),
    ];
    fixture.expect(&cases).await;
}

#[tokio::test]
async fn answers_are_shuffled_and_distinct() {
    let fixture = web().await;
    fixture
        .register(node("c", "10.0.0.3"), Some(service("web", "10.0.0.1")))
        .await;
    fixture
        .register(node("d", "10.0.0.4"), Some(service("web", "10.0.0.1")))
        .await;

    let mut first = BTreeSet::new();
    for _ in 0..200 {
        first.insert(
            fixture.ask("web.service.consul A").await.answers[0]
                .data
                .to_string(),
        );
    }

    assert_eq!(first.len(), 2);
    fixture.expect(&[("web.service.consul A", BOTH)]).await;
    let srv = fixture.ask("web.service.consul SRV").await;
    assert_eq!((srv.answers.len(), srv.additionals.len()), (3, 3));
}

#[tokio::test]
async fn dual_stack_instances_offer_both_families() {
    let fixture = Fixture::new();
    let dual = || NodeRow {
        tagged_addresses: [("lan_ipv6".to_owned(), "fd00::1".to_owned())].into(),
        ..node("a", "10.0.0.1")
    };
    let address = ServiceAddress {
        address: "fd00::2".to_owned(),
        port: 80,
    };
    let own_dual = ServiceRow {
        tagged_addresses: [("lan_ipv6".to_owned(), address)].into(),
        ..service("dual", "10.0.0.9")
    };
    for row in [service("bare", ""), service("own", "10.0.0.1"), own_dual] {
        fixture.register(dual(), Some(row)).await;
    }

    let cases = [
        ("a.node.consul ANY", "A 10.0.0.1, AAAA fd00::1"),
        ("bare.service.consul AAAA", "AAAA fd00::1"),
        (
            "bare.service.consul SRV",
            "SRV 1 1 80 a.node.dc1.consul. + a.node.dc1.consul. A 10.0.0.1, a.node.dc1.consul. AAAA fd00::1",
        ),
        ("own.service.consul AAAA", NODATA),
        (
            "own.service.consul SRV",
            "SRV 1 1 80 0a000001.addr.dc1.consul. + 0a000001.addr.dc1.consul. A 10.0.0.1",
        ),
        ("dual.service.consul ANY", "A 10.0.0.9, AAAA fd00::2"),
    ];
    fixture.expect(&cases).await;
    let srv = fixture.ask("dual.service.consul SRV").await;
    assert_eq!((srv.answers.len(), srv.additionals.len()), (2, 2));
}

#[tokio::test]
async fn host_names_are_followed_inside_the_domain() {
    let fixture = web().await;
    for (name, address) in [
        ("alias", "a.node.consul"),
        ("outside", "db.example.com"),
        ("mixed", "db.example.com"),
        ("mixed", "10.0.0.7"),
        ("itself", "itself.service.consul"),
        ("ping", "pong.service.consul"),
        ("pong", "ping.service.consul"),
        ("c1", "c2.service.consul"),
        ("c2", "c3.service.consul"),
        ("c3", "c4.service.consul"),
        ("c4", "a.node.consul"),
    ] {
        fixture
            .register(node("a", "10.0.0.1"), Some(service(name, address)))
            .await;
    }

    let cases = [
        ("alias.service.consul A", "A 10.0.0.1, CNAME a.node.consul."),
        ("alias.service.consul AAAA", "CNAME a.node.consul."),
        (
            "alias.service.consul SRV",
            "SRV 1 1 80 a.node.consul. + a.node.consul. A 10.0.0.1",
        ),
        ("outside.service.consul A", "CNAME db.example.com."),
        ("mixed.service.consul A", "A 10.0.0.7"),
        ("mixed.service.consul AAAA", NODATA),
        ("itself.service.consul A", ONE),
        (
            "ping.service.consul A",
            "CNAME ping.service.consul., CNAME pong.service.consul.",
        ),
    ];
    fixture.expect(&cases).await;
    assert!(summary(&fixture.ask("c2.service.consul A").await).contains(ONE));
    assert!(!summary(&fixture.ask("c1.service.consul A").await).contains(ONE));
}

#[tokio::test]
async fn node_metadata_becomes_txt_records() {
    let fixture = Fixture::new();
    let long = "x".repeat(300);
    let meta = [
        (" k=", "a\\b`"),
        ("long", &long),
        ("rfc1035-empty", ""),
        ("rfc1035-spf", "v=spf1"),
    ];
    let row = NodeRow {
        meta: meta.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
        ..node("a", "10.0.0.1")
    };
    fixture.register(row, Some(service("web", ""))).await;

    let answers = fixture.ask("a.node.consul TXT").await.answers;

    let texts: Vec<_> = answers.iter().map(|record| record.data.to_string()).collect();
    assert_eq!(texts, ["` k`==a\\b``", &format!("long={long}"), "", "v=spf1"]);
    let counts = async |question| {
        let response = fixture.ask(question).await;
        (response.answers.len(), response.additionals.len())
    };
    assert_eq!(counts("a.node.consul A").await, (1, 4));
    assert_eq!(counts("web.service.consul SRV").await, (1, 5));
    fixture.configure(|settings| settings.enable_additional_node_meta_txt = false);
    assert_eq!(counts("a.node.consul A").await, (1, 0));
    assert_eq!(counts("web.service.consul SRV").await, (1, 1));
    assert_eq!(counts("a.node.consul ANY").await, (5, 0));
}

#[tokio::test]
async fn reverse_lookups_name_a_node_or_else_a_service() {
    let fixture = web().await;
    fixture
        .register(node("six", "fd00:0::1"), Some(service("shadowed", "10.0.0.1")))
        .await;
    let down = Some(service("down", "10.0.0.9"));
    fixture
        .register_with_check(node("a", "10.0.0.1"), down, Some("critical"))
        .await;

    let six = format!("1.{}d.f.ip6.arpa PTR", "0.".repeat(29));
    let cases = [
        ("1.0.0.10.in-addr.arpa PTR", "PTR a.node.dc1.consul."),
        ("9.0.0.10.IN-ADDR.arpa PTR", "PTR down.service.dc1.consul."),
        (&six, "PTR six.node.dc1.consul."),
        ("1.0.0.10.in-addr.arpa A", "NODATA"),
        ("0.10.in-addr.arpa PTR", "NODATA"),
        ("8.0.0.10.in-addr.arpa PTR", "SERVFAIL"),
        ("x.in-addr.arpa PTR", "SERVFAIL"),
    ];
    fixture.expect(&cases).await;
}

#[tokio::test]
async fn ttl_comes_from_the_query_the_name_or_the_longest_prefix() {
    let fixture = web().await;
    for name in ["web-2", "db", "consul"] {
        fixture
            .register(node("a", "10.0.0.1"), Some(service(name, "")))
            .await;
    }
    fixture
        .prepare(1, "plain", r#"{"Service":{"Service":"WEB"}}"#)
        .await;
    fixture
        .prepare(2, "own", r#"{"Service":{"Service":"web"},"DNS":{"TTL":"9s"}}"#)
        .await;
    assert_eq!(fixture.ask("web.service.consul A").await.answers[0].ttl, 0);
    fixture.configure(|settings| {
        let ttls = [("*", 1), ("w*", 2), ("web*", 3), ("web", 4)];
        settings.service_ttl = ttls
            .map(|(name, secs)| (name.to_owned(), Duration::from_secs(secs)))
            .into();
        (settings.node_ttl, settings.soa.min_ttl) = (Duration::from_secs(5), 6);
    });

    for (question, ttl) in [
        ("db.service.consul A", 1),
        ("web-2.service.consul A", 3),
        ("web.service.consul SRV", 4),
        ("plain.query.consul A", 4),
        ("own.query.consul SRV", 9),
        ("a.node.consul A", 5),
        ("0a000001.addr.consul A", 5),
        ("consul NS", 5),
        ("x.consul A", 6),
        ("1.0.0.10.in-addr.arpa PTR", 0),
    ] {
        let ttls: BTreeSet<_> = fixture
            .ask(question)
            .await
            .all_sections()
            .map(|record| record.ttl)
            .collect();
        assert_eq!(ttls, [ttl].into(), "{question}");
    }
}

#[tokio::test]
async fn apex_has_the_soa_and_up_to_three_servers() {
    let fixture = Fixture::new();
    for n in 1..=5 {
        fixture
            .register(
                node(&format!("S{n}"), &format!("10.0.0.{n}")),
                Some(service("consul", "")),
            )
            .await;
    }

    let (ns, soa) = (fixture.ask("consul NS").await, fixture.ask("consul SOA").await);

    assert_eq!((ns.answers.len(), ns.additionals.len()), (3, 3));
    assert_eq!(ns.answers[0].data.to_string(), ns.additionals[0].name.to_ascii());
    assert_eq!(
        (soa.answers.len(), soa.authorities.len(), soa.additionals.len()),
        (1, 3, 3)
    );
    let text = soa.answers[0].data.to_string();
    assert!(
        text.starts_with("ns.consul. hostmaster.consul. ") && text.ends_with(" 3600 600 86400 0"),
        "{text}"
    );
}

#[tokio::test]
async fn prepared_queries_resolve_by_name_id_and_template() {
    let fixture = web().await;
    fixture
        .prepare(
            0x11,
            "my.query",
            r#"{"Service":{"Service":"web","Tags":["primary"]}}"#,
        )
        .await;
    let template = r#"{"Template":{"Type":"name_prefix_match"},"Service":{"Service":"${name.suffix}"}}"#;
    fixture.prepare(0x22, "all-", template).await;

    let cases = [
        ("my.query.query.consul A", ONE),
        ("11111111-1111-1111-1111-111111111111.query.dc1.consul A", ONE),
        ("ALL-web.query.consul A", BOTH),
        ("_all-web._tcp.query.consul A", BOTH),
        ("all-none.query.consul A", NXDOMAIN),
        ("22222222-2222-2222-2222-222222222222.query.consul A", "SERVFAIL"),
    ];
    fixture.expect(&cases).await;
}

#[tokio::test]
async fn near_keeps_an_instance_first_and_scopes_the_client_subnet() {
    let fixture = web().await;
    fixture
        .register(node("agent", "10.0.0.3"), Some(service("web", "")))
        .await;
    fixture
        .prepare(1, "ip", r#"{"Service":{"Service":"web","Near":"_ip"}}"#)
        .await;
    fixture
        .prepare(2, "agent", r#"{"Service":{"Service":"web","Near":"_agent"}}"#)
        .await;
    let subnet = |scope| EdnsOption::Subnet(ClientSubnet::new([10, 0, 0, 1].into(), 32, scope));
    let ask_for_subnet = async |question| {
        let mut query = with_edns(query(question), 1400);
        query.edns.as_mut().unwrap().options_mut().insert(subnet(0));
        fixture.send(&query, Transport::Udp).await.0
    };

    for _ in 0..20 {
        assert_eq!(
            fixture.ask("ip.query.consul A").await.answers[0].data.to_string(),
            "10.0.0.2"
        );
        assert_eq!(
            fixture.ask("agent.query.consul A").await.answers[0]
                .data
                .to_string(),
            "10.0.0.3"
        );
        assert_eq!(
            ask_for_subnet("ip.query.consul A").await.answers[0]
                .data
                .to_string(),
            "10.0.0.1"
        );
    }
    for (question, scope) in [
        ("ip.query.consul A", 32),
        ("x.query.consul A", 0),
        ("web.service.consul A", 0),
    ] {
        let edns = ask_for_subnet(question).await.edns.unwrap();
        assert_eq!(
            (edns.max_payload(), edns.option(EdnsCode::Subnet)),
            (1400, Some(&subnet(scope)))
        );
    }
}

#[tokio::test]
async fn record_that_cannot_be_encoded_is_skipped() {
    let fixture = web().await;
    fixture
        .register(node(&"n".repeat(64), "10.0.0.3"), Some(service("web", "")))
        .await;
    fixture
        .register(node("c", "bad..host"), Some(service("web", "")))
        .await;
    let bad_port = ServiceRow {
        port: 70_000,
        ..service("web", "")
    };
    fixture.register(node("d", "10.0.0.4"), Some(bad_port)).await;

    let response = fixture.ask("web.service.consul SRV").await;

    assert_eq!(
        (response.response_code, response.answers.len()),
        (ResponseCode::NoError, 2)
    );
    assert_eq!(fixture.ask("web.service.consul A").await.answers.len(), 4);
}
