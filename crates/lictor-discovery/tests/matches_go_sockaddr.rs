//! Compares templates with results recorded from `hashicorp/go-sockaddr` 1.0.2 in `go_sockaddr_results.jsonl`, whose
//! format `go-reference/main.go` describes. A case without a value was rejected by that library.

#![expect(clippy::unwrap_used, reason = "an unreadable fixture should fail the test")]

use lictor_discovery::{HostNetwork, InterfaceAddress, Subnet, expand_template};
use serde_json::Value;

fn address(name: &str, flags: &str, subnet: &Value) -> InterfaceAddress {
    InterfaceAddress {
        name: name.to_owned(),
        flags: flags.to_owned(),
        subnet: Subnet::parse(subnet.as_str().unwrap()).unwrap(),
    }
}

/// Returns the recorded host and the other records.
fn records() -> (HostNetwork, Vec<Value>) {
    // `make sockaddr` sets this variable to a file with many more cases, and runs the test in the recorded namespace.
    let generated = std::env::var_os("SOCKADDR_RECORDS").map(|file| std::fs::read_to_string(file).unwrap());
    let text = generated
        .as_deref()
        .unwrap_or(include_str!("go_sockaddr_results.jsonl"));
    let mut records = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).unwrap());
    let first = records.next().unwrap();
    let addresses = first["addresses"].as_array().unwrap().iter();
    let host = HostNetwork {
        addresses: addresses
            .map(|row| address(row[0].as_str().unwrap(), row[1].as_str().unwrap(), &row[2]))
            .collect(),
        default_interface: first["default"].as_str().map(str::to_owned),
    };
    if generated.is_some() {
        assert_eq!(HostNetwork::current().unwrap(), host);
    }
    (host, records.collect())
}

#[test]
fn templates_match_go_sockaddr() {
    let (host, mut cases) = records();
    cases.retain(|case| case["template"].is_string());
    assert!(cases.len() > 250);
    let differences = cases.iter().filter_map(|case| {
        let result = expand_template(case["template"].as_str().unwrap(), &host);
        (result.as_deref().ok() != case["value"].as_str()).then(|| format!("{case}: {result:?}\n"))
    });
    let differences: String = differences.collect();
    assert!(differences.is_empty(), "{differences}");
}

#[test]
fn each_rfc_selects_the_networks_that_go_sockaddr_lists() {
    let (_, mut rfcs) = records();
    rfcs.retain(|record| record["rfc"].is_number());
    assert!(rfcs.len() > 25);
    let networks = |rfc: &Value| HostNetwork {
        addresses: rfc["networks"]
            .as_array()
            .unwrap()
            .iter()
            .map(|network| address("", "", network))
            .collect(),
        default_interface: None,
    };
    let all = HostNetwork {
        addresses: rfcs.iter().flat_map(|rfc| networks(rfc).addresses).collect(),
        default_interface: None,
    };
    for rfc in &rfcs {
        let listed: Vec<_> = rfc["networks"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(Value::as_str)
            .collect();
        // The `network` selector repeats an address that is in several networks, so compare sets.
        let select = |selector: &str, parameter: &str| {
            let template = format!("{{{{ . | include {selector:?} {parameter:?} | join `string` ` ` }}}}");
            let selected = expand_template(&template, &all).unwrap();
            selected
                .split(' ')
                .map(str::to_owned)
                .collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(
            select("rfc", &rfc["rfc"].to_string()),
            select("network", &listed.join("|")),
            "{rfc}"
        );
    }
}

#[test]
fn oversized_templates_are_rejected() {
    let (host, _) = records();
    for template in [
        format!("{{{{ {} }}}}", "(".repeat(100_000)),
        "{{ if 1 }}".repeat(100_000),
        "{{ range $ }}".repeat(20) + &"{{ end }}".repeat(20),
        format!("{{{{ . {} }}}}", "| include `type` `ip|ip`".repeat(64)),
        format!("{{{{ $a := `a` }}}}{}", "{{ $a = print $a $a }}".repeat(64)),
    ] {
        assert!(expand_template(&template, &host).is_err());
    }
}
