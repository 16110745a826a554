//! Tests for catalog commands: which watchers they wake and which indexes they change.

use crate::common::*;
use lictor_proto::v1::CatalogVerb::{self, Cas, DeleteCas, Get, Set};
use lictor_proto::v1::{self, txn_op::Op};
use lictor_state::{Dirty, WatchScope};

#[test]
fn identical_registration_changes_nothing() {
    let mut harness = Harness::default();
    let command = register(
        "n",
        Some(service("n", "s", "web")),
        vec![check("n", "c", "s", "passing")],
    );
    harness.apply_ok(&command);
    let first = harness.state.table_indexes();

    harness.apply_ok(&command);

    assert!(harness.had_no_effects());
    assert_eq!(harness.state.table_indexes(), first);
}

#[test]
fn failed_registration_is_rolled_back() {
    let mut harness = Harness::default();
    let command = register(
        "n",
        Some(service("n", "s", "web")),
        vec![check("n", "c", "none", "passing")],
    );

    assert_eq!(
        harness.apply_err(&command),
        "Unknown service ID 'none' for check ID 'c'"
    );

    assert!(harness.had_no_effects());
    assert_eq!(
        (harness.state.nodes().count(), harness.state.services().count()),
        (0, 0)
    );
}

#[test]
fn catalog_changes_mark_the_affected_scopes_dirty() {
    let mut harness = Harness::default();
    let row = |scope, key: &str| Dirty::Row(scope, bytes(key));
    harness.apply_ok(&register("N", Some(service("N", "s1", "Web")), vec![]));
    let all = [
        row(WatchScope::Node, "n"),
        row(WatchScope::Nodes, ""),
        row(WatchScope::Service, "web"),
        row(WatchScope::Services, ""),
    ];
    assert_eq!(harness.effects.dirty, all);
    harness.apply_ok(&register("n", Some(service("n", "s2", "db")), vec![]));

    harness.apply_ok(&register("N", None, vec![check("n", "c", "s1", "passing")]));
    assert_eq!(
        harness.effects.dirty,
        [
            row(WatchScope::Node, "n"),
            row(WatchScope::Nodes, ""),
            row(WatchScope::Service, "db"),
            row(WatchScope::Service, "web"),
            row(WatchScope::Checks, "")
        ],
        "changing the case of the node name should also mark the node dirty"
    );
    harness.apply_ok(&register("N", None, vec![check("n", "c", "s1", "warning")]));
    assert_eq!(
        harness.effects.dirty,
        [
            row(WatchScope::Node, "n"),
            row(WatchScope::Service, "web"),
            row(WatchScope::Checks, "")
        ]
    );
    harness.apply_ok(&register("N", None, vec![check("n", "host", "", "passing")]));
    let both = [row(WatchScope::Service, "db"), row(WatchScope::Service, "web")];
    assert_eq!(
        harness.effects.dirty,
        [
            &[row(WatchScope::Node, "n")],
            &both[..],
            &[row(WatchScope::Checks, "")]
        ]
        .concat()
    );
    harness.apply_ok(&deregister("n", "s1", ""));
    let after_deregister = [
        row(WatchScope::Node, "n"),
        row(WatchScope::Service, "web"),
        row(WatchScope::Services, ""),
        row(WatchScope::Checks, ""),
    ];
    assert_eq!(harness.effects.dirty, after_deregister);
    assert_eq!(harness.state.checks().count(), 1);
}

#[test]
fn renaming_a_service_marks_both_names_dirty() {
    let mut harness = Harness::default();
    harness.apply_ok(&register("n", Some(service("n", "s", "old")), vec![]));

    let index = harness.apply_ok(&register("n", Some(service("n", "s", "new")), vec![]));

    for name in ["old", "new"] {
        assert!(
            harness
                .effects
                .dirty
                .contains(&Dirty::Row(WatchScope::Service, bytes(name))),
            "{name}"
        );
        assert_eq!(harness.state.service_index(name).0, index, "{name}");
    }
    assert_eq!(harness.state.services_named("old").count(), 0);
    assert_eq!(harness.state.service("N", "S").unwrap().create_index, 1);
}

#[test]
fn skip_node_update_preserves_an_existing_node() {
    let mut harness = Harness::default();
    harness.node("n");
    let row = v1::NodeRow {
        node: "n".to_owned(),
        address: "192.0.2.9".to_owned(),
        ..v1::NodeRow::default()
    };
    let (node, service) = (Some(row), Some(service("n", "s", "web")));
    harness.apply_ok(&lictor_proto::Command::Register(Box::new(v1::Register {
        node,
        service,
        checks: vec![],
        skip_node_update: true,
    })));

    assert_eq!(harness.state.node("n").unwrap().address, "192.0.2.1");
    assert_eq!(harness.state.services_of_node("N").count(), 1);
}

fn node_op(verb: CatalogVerb, modify_index: u64) -> Op {
    let row = v1::NodeRow {
        node: "n".to_owned(),
        modify_index,
        ..v1::NodeRow::default()
    };
    Op::Node(v1::NodeTxnOp {
        verb: verb.into(),
        node: Some(row),
    })
}

fn service_op(verb: CatalogVerb, modify_index: u64) -> Op {
    let row = v1::ServiceRow {
        modify_index,
        ..service("n", "s", "web")
    };
    Op::Service(v1::ServiceTxnOp {
        verb: verb.into(),
        service: Some(row),
    })
}

fn check_op(verb: CatalogVerb, modify_index: u64) -> Op {
    let row = v1::CheckRow {
        modify_index,
        ..check("n", "c", "s", "passing")
    };
    Op::Check(v1::CheckTxnOp {
        verb: verb.into(),
        check: Some(row),
    })
}

#[test]
fn transactions_support_catalog_operations() {
    let mut harness = Harness::default();
    let mut run = |ops: Vec<Op>| {
        let outcome = harness.txn(ops.into_iter().map(|op| v1::TxnOp { op: Some(op) }).collect());
        let errors = outcome
            .errors
            .into_iter()
            .map(|error| error.what)
            .collect::<Vec<_>>();
        (outcome.results.len(), errors.join("; "))
    };

    let missing = r#"node "n" doesn't exist; service "s" on node "n" doesn't exist; check "c" on node "n" doesn't exist"#;
    assert_eq!(
        run(vec![node_op(Get, 0), service_op(Get, 0), check_op(Get, 0)]),
        (0, missing.to_owned())
    );
    assert_eq!(
        run(vec![service_op(Set, 0)]),
        (0, "Missing node registration".to_owned())
    );
    assert_eq!(
        run(vec![node_op(Set, 0), service_op(Cas, 0), check_op(Set, 0)]),
        (3, String::new())
    );
    let stale = r#"failed to set node "n", index is stale; failed to set service "s" on node "n", index is stale; failed to delete check "c" on node "n", index is stale"#;
    assert_eq!(
        run(vec![node_op(Cas, 9), service_op(Cas, 0), check_op(DeleteCas, 9)]),
        (0, stale.to_owned())
    );
    assert_eq!(
        run(vec![node_op(Get, 0), service_op(Get, 0), check_op(Get, 0)]),
        (3, String::new())
    );
    assert_eq!(
        run(vec![
            check_op(DeleteCas, 3),
            service_op(DeleteCas, 3),
            node_op(DeleteCas, 3)
        ]),
        (0, String::new())
    );
    assert_eq!(
        harness.state.nodes().count() + harness.state.services().count() + harness.state.checks().count(),
        0
    );
}

#[test]
fn service_and_node_indexes_never_decrease() {
    let mut harness = Harness::default();
    let mut last = (0, 0);
    let mut assert_monotonic = |harness: &Harness| {
        let now = (
            harness.state.service_index("web").0,
            harness.state.node_index("n").0,
        );
        assert!(
            now.0 >= last.0 && now.1 >= last.1,
            "indexes went backwards from {last:?} to {now:?}"
        );
        last = now;
    };
    for command in [
        register(
            "n",
            Some(service("n", "1", "web")),
            vec![check("n", "c", "1", "passing")],
        ),
        register(
            "m",
            Some(service("m", "1", "web")),
            vec![check("m", "c", "1", "passing")],
        ),
        register("m", None, vec![check("m", "c", "1", "critical")]),
        register("m", Some(service("m", "2", "db")), vec![]),
        deregister("m", "1", ""),
        register("n", None, vec![check("n", "c", "1", "warning")]),
        deregister("n", "", "c"),
        deregister("n", "1", ""),
        register("x", Some(service("x", "1", "other")), vec![]),
        deregister("n", "", ""),
    ] {
        harness.apply_ok(&command);
        assert_monotonic(&harness);
    }
    assert_eq!(harness.state.services_named("WEB").count(), 0);
}

#[test]
fn registering_a_known_id_under_a_new_name_renames_the_node() {
    let mut harness = Harness::default();
    let node = |name: &str, id: &str| {
        let row = v1::NodeRow {
            node: name.to_owned(),
            id: id.to_owned(),
            ..v1::NodeRow::default()
        };
        let node = Some(row);
        lictor_proto::Command::Register(Box::new(v1::Register {
            node,
            service: None,
            checks: vec![],
            skip_node_update: false,
        }))
    };
    harness.apply_ok(&register(
        "old",
        Some(service("old", "s", "web")),
        vec![check("old", "serfHealth", "", "passing")],
    ));
    harness.apply_ok(&node("old", "id-1"));
    harness.apply_ok(&node("old", ""));
    assert!(
        harness
            .apply_err(&node("old", "id-2"))
            .contains("is reserved by node id-1")
    );

    assert_eq!(
        harness.state.node("old").unwrap().id,
        "id-1",
        "a live node keeps its ID"
    );

    harness.apply_ok(&node("new", "ID-1"));

    assert!(harness.state.node("old").is_none());
    assert_eq!(harness.state.services().count(), 0);
    assert_eq!(harness.state.node_by_id("id-1").unwrap().node, "new");
}
