use serde_json::json;

use super::*;

fn error_message(value: Value) -> String {
    ServiceDefinition::from_json(value).unwrap_err().to_string()
}

#[test]
fn service_requires_only_a_name() {
    let service = ServiceDefinition::from_json(json!({"Name": "web"})).unwrap();

    assert_eq!(service.id, "web");
    let row = service.to_row("n1");
    assert_eq!((row.weight_passing, row.weight_warning), (1, 1));
    assert!(row.tagged_addresses.is_empty());
}

#[test]
fn ip_address_provides_default_tagged_addresses() {
    let service = ServiceDefinition::from_json(json!({
        "Name": "web", "Port": 80, "Address": "192.0.2.3",
        "TaggedAddresses": {"wan_ipv4": {"Address": "198.51.100.1", "Port": 8080}}
    }));

    let tagged = service.unwrap().to_row("n1").tagged_addresses;

    assert_eq!(
        tagged["lan_ipv4"],
        ServiceAddress {
            address: "192.0.2.3".into(),
            port: 80
        }
    );
    assert_eq!(
        tagged["wan_ipv4"],
        ServiceAddress {
            address: "198.51.100.1".into(),
            port: 8080
        }
    );
}

#[test]
fn field_spellings_of_different_clients_are_equivalent() {
    let check = json!({"CheckID": null, "Args": null, "Interval": null, "TTL": "60s"});
    for body in [
        json!({"name": "web", "id": "w1", "port": 1, "tags": ["t"], "checks": [{"ttl": "60s"}]}),
        json!({"Name": "web", "Id": "w1", "Port": 1, "Tags": ["t"], "Address": null, "Check": check}),
        json!({"Name": "web", "ID": "w1", "Port": 1, "Tags": ["t"], "Check": {"TTL": 60_000_000_000_i64}}),
    ] {
        let service = ServiceDefinition::from_json(body).unwrap();

        assert_eq!((service.id.as_str(), service.port), ("w1", 1));
        assert_eq!(service.checks[0].kind, CheckKind::Ttl(60_000_000_000));
        assert_eq!(service.checks[0].id, "service:w1");
        assert_eq!(service.checks[0].name, "Service 'web' check");
    }
}

#[test]
fn multiple_checks_get_numbered_ids() {
    let checks = json!([{"TTL": "30s"}, {"TTL": "40s", "Name": "second"}]);
    let service = ServiceDefinition::from_json(json!({"Name": "web", "Checks": checks})).unwrap();

    let names: Vec<_> = service
        .checks
        .iter()
        .map(|c| (c.id.as_str(), c.name.as_str()))
        .collect();

    assert_eq!(
        names,
        [
            ("service:web:1", "Service 'web' check"),
            ("service:web:2", "second")
        ]
    );
}

#[test]
fn named_ports_and_ai_are_stored_and_port_defaults_from_named_ports() {
    let port = |body: Value| {
        let service = ServiceDefinition::from_json(body).unwrap();
        service.to_row("n1").port
    };
    let ports = json!([{"Name": "a", "Port": 80}, {"name": "b", "port": 81, "default": true}]);

    assert_eq!(port(json!({"Name": "w", "Ports": ports})), 81);
    assert_eq!(port(json!({"Name": "w", "Ports": ports, "Port": 9})), 9);
    assert_eq!(
        port(json!({"Name": "w", "Ports": [{"Name": "a", "Port": 80}]})),
        80
    );
    assert_eq!(port(json!({"Name": "w", "Ports": []})), 0);
    let service = ServiceDefinition::from_json(json!({"Name": "w", "AI": {"Role": "agent"}, "Ports": ports}));
    let row = service.unwrap().to_row("n1");
    assert_eq!(
        (row.ai_json.as_str(), row.ports_json),
        (r#"{"Role":"agent"}"#, ports.to_string())
    );
}

#[test]
fn config_files_allow_unnamed_checks_and_wildcard_addresses() {
    let check = CheckDefinition::from_file(json!({"id": "c", "ttl": "10s"})).unwrap();
    assert_eq!((check.id.as_str(), check.name.as_str()), ("c", ""));
    assert!(CheckDefinition::from_file(json!({"ttl": "10s"})).is_err());

    let service = ServiceDefinition::from_file(json!({"name": "w", "address": "0.0.0.0"})).unwrap();
    assert_eq!(service.address, "0.0.0.0");
}

#[test]
fn standalone_checks_report_zero_durations() {
    let service = ServiceDefinition::from_json(json!({"Name": "w", "Check": {"TTL": "9s"}})).unwrap();
    let row = service.to_row("n1");
    let standalone = CheckDefinition::from_json(json!({"Name": "c", "ServiceID": "w", "TTL": "9s"})).unwrap();

    for (check, expected) in [(&service.checks[0], ""), (&standalone, "0s")] {
        let check = check.to_row("n1", Some(&row), Health::Passing, "");
        assert_eq!(
            (check.interval.as_str(), check.timeout.as_str()),
            (expected, expected)
        );
    }
}

#[test]
fn invalid_services_get_consul_error_messages() {
    assert_eq!(error_message(json!({})), "Missing service name");
    assert_eq!(
        error_message(json!({"Name": "w", "Foo": 1})),
        "Request decode failed: json: unknown field \"Foo\""
    );
    let ttl = "Invalid check: TTL must be > 0 for TTL checks";
    assert_eq!(error_message(json!({"Name": "w", "Check": {"Name": "x"}})), ttl);
    let duration = "Request decode failed: time: invalid duration \"junk\"";
    assert_eq!(
        error_message(json!({"Name": "w", "Check": {"TTL": "junk"}})),
        duration
    );
    assert!(error_message(json!({"Name": "w", "Port": "x"})).starts_with("Request decode failed: "));
    assert_eq!(
        error_message(json!({"Name": "w", "Address": "0.0.0.0"})),
        "Invalid service address"
    );
    let weights = "Invalid Weights: Passing must be greater than 0";
    assert_eq!(
        error_message(json!({"Name": "w", "Weights": {"Passing": 0, "Warning": 1}})),
        weights
    );
    let meta =
        "Invalid Service Meta: Couldn't load metadata pair ('a b', 'c'): Key contains invalid characters";
    assert_eq!(error_message(json!({"Name": "w", "Meta": {"a b": "c"}})), meta);
    let reserved = "Invalid Service Meta: Couldn't load metadata pair ('consul-a', 'c'): \
                    Key prefix 'consul-' is reserved for internal use";
    assert_eq!(
        error_message(json!({"Name": "w", "Meta": {"consul-a": "c"}})),
        reserved
    );
}

#[test]
fn invalid_checks_get_consul_error_messages() {
    for (body, text) in [
        (json!({}), "Missing check name"),
        (
            json!({"Name": "c"}),
            "Invalid check: TTL must be > 0 for TTL checks",
        ),
        (
            json!({"Name": "c", "TTL": "10s", "Status": "junk"}),
            "Bad check status",
        ),
        (
            json!({"Name": "c", "TTL": "10s", "Interval": "5s"}),
            "Invalid check: Interval and TTL cannot both be specified",
        ),
        (
            json!({"Name": "c", "HTTP": "http://127.0.0.1:1/"}),
            "Invalid check: Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks",
        ),
        (
            json!({"Name": "c", "Script": "true", "Interval": "5s"}),
            "Request decode failed: json: unknown field \"Script\"",
        ),
    ] {
        assert_eq!(CheckDefinition::from_json(body).unwrap_err().to_string(), text);
    }
}

#[test]
fn check_kind_is_inferred_from_fields() {
    let target = |address: &str, use_tls| CheckTarget {
        address: address.to_owned(),
        use_tls,
        tls_server_name: "n".to_owned(),
        tls_skip_verify: true,
    };
    let alias = |node: &str, service: &str| {
        CheckKind::Alias(Alias {
            node: node.to_owned(),
            service: service.to_owned(),
            reader: None,
        })
    };
    let script = CheckKind::Script(vec!["sh".to_owned(), "-c".to_owned()]);
    for (fields, kind, name) in [
        (json!({"TCP": "a:1"}), CheckKind::Tcp(target("a:1", false)), "tcp"),
        (
            json!({"TCP": "a:1", "TCPUseTLS": true}),
            CheckKind::Tcp(target("a:1", true)),
            "tcp",
        ),
        (json!({"UDP": "a:1"}), CheckKind::Udp("a:1".to_owned()), "udp"),
        (
            json!({"GRPC": "a:1/s", "grpc_use_tls": true}),
            CheckKind::Grpc(target("a:1/s", true)),
            "grpc",
        ),
        (
            json!({"H2PING": "a:1"}),
            CheckKind::H2ping(target("a:1", true)),
            "h2ping",
        ),
        (
            json!({"H2PING": "a:1", "H2PingUseTLS": false}),
            CheckKind::H2ping(target("a:1", false)),
            "h2ping",
        ),
        (json!({"Args": ["sh", "-c"]}), script.clone(), "script"),
        (
            json!({"ScriptArgs": ["sh", "-c"], "Args": ["x"]}),
            script,
            "script",
        ),
        (json!({"AliasNode": "n"}), alias("n", ""), "alias"),
        (json!({"alias_service": "s"}), alias("", "s"), "alias"),
    ] {
        let mut body = json!({"Name": "c", "Interval": "1s", "TLSServerName": "n", "TLSSkipVerify": true});
        for (key, value) in fields.as_object().unwrap() {
            body[key] = value.clone();
        }

        let check = CheckDefinition::from_json(body).unwrap();

        assert_eq!((check.kind.name(), check.kind), (name, kind), "{fields}");
    }
    let text = |body| CheckDefinition::from_json(body).unwrap_err().to_string();
    assert_eq!(
        text(json!({"Name": "c", "AliasNode": "n", "TTL": "1s"})),
        "Invalid check: TTL must be not be set for Alias checks"
    );
    assert!(text(json!({"Name": "c", "Args": ["true"]})).starts_with("Invalid check: Interval must be > 0"));
    assert!(CheckDefinition::from_json(json!({"Name": "c", "AliasNode": "n"})).is_ok());
}
