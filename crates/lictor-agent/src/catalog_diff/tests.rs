use std::time::{Duration, Instant};

use lictor_proto::{LogIndex, Term};
use lictor_state::{Effects, Outcome};

use super::*;
use crate::local_state::{ScriptPolicy, Source};
use crate::service_definition::{CheckDefinition, CheckKind, Health, OUTPUT_MAX_BYTES, ServiceDefinition};
use crate::sync_queue::BatchResult;

/// An in-memory catalog that applies the computed commands.
#[derive(Default)]
struct Catalog {
    state: State,
    index: u64,
}

impl Catalog {
    fn apply(&mut self, commands: Vec<Command>) {
        for command in commands {
            self.index += 1;
            let outcome = self
                .state
                .apply(LogIndex(self.index), Term(1), &command, &mut Effects::default());
            assert!(!matches!(outcome, Outcome::Failed(_)), "{command:?}: {outcome:?}");
        }
    }

    /// Performs a full anti-entropy sync and returns the number of commands applied.
    fn reconcile(&mut self, local: &LocalState) -> usize {
        let registration = self_registration(&self_entries(), &self.state);
        let mut count = registration.len();
        self.apply(registration);
        let commands = DesiredState::for_node(local, &self_entries(), &self.state)
            .commands(&self_entries(), &self.state);
        count += commands.len();
        self.apply(commands);
        count
    }

    fn services(&self) -> Vec<&str> {
        self.state
            .services_of_node("n1")
            .map(|service| service.id.as_str())
            .collect()
    }

    fn checks(&self) -> Vec<(&str, &str)> {
        let checks = self.state.checks_of_node("n1");
        checks
            .map(|check| (check.check_id.as_str(), check.status.as_str()))
            .collect()
    }
}

fn self_entries() -> SelfEntries {
    let node = NodeRow {
        node: "n1".into(),
        address: "192.0.2.1".into(),
        ..NodeRow::default()
    };
    let service = ServiceRow {
        node: "n1".into(),
        id: "consul".into(),
        service: "consul".into(),
        ..<_>::default()
    };
    let check = CheckRow {
        node: "n1".into(),
        check_id: "serfHealth".into(),
        status: "passing".into(),
        ..<_>::default()
    };
    SelfEntries {
        node,
        services: vec![Arc::new(service)],
        checks: vec![Arc::new(check)],
    }
}

fn service(id: &str) -> ServiceDefinition {
    ServiceDefinition {
        id: id.into(),
        name: "web".into(),
        ..ServiceDefinition::default()
    }
}

fn put_check(local: &mut LocalState, id: &str, service_id: &str, status: Health) {
    let definition = CheckDefinition {
        id: id.into(),
        name: id.into(),
        service_id: service_id.into(),
        status: Some(status),
        kind: CheckKind::Ttl(60_000_000_000),
        ..CheckDefinition::default()
    };
    local
        .put_check(definition, Source::Api, None, Duration::ZERO, Instant::now())
        .unwrap();
}

/// Builds a local state with two services, one service check and one node check.
fn local() -> LocalState {
    let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default());
    local.put_service(&service("a"), Source::Api).unwrap();
    local.put_service(&service("b"), Source::Api).unwrap();
    put_check(&mut local, "of-a", "a", Health::Passing);
    put_check(&mut local, "of-node", "", Health::Warning);
    local
}

#[test]
fn empty_catalog_converges_in_one_sync() {
    let mut catalog = Catalog::default();
    let local = local();

    assert_eq!(catalog.reconcile(&local), 4);

    assert_eq!(catalog.services(), ["a", "b", "consul"]);
    assert_eq!(
        catalog.checks(),
        [
            ("of-a", "passing"),
            ("of-node", "warning"),
            ("serfHealth", "passing")
        ]
    );
    assert_eq!(catalog.reconcile(&local), 0);
}

#[test]
fn service_and_its_checks_are_registered_at_one_index() {
    let mut catalog = Catalog::default();

    catalog.reconcile(&local());

    let (service, check) = (
        catalog.state.service("n1", "a").unwrap(),
        catalog.state.check("n1", "of-a").unwrap(),
    );
    assert_eq!(service.modify_index, check.modify_index);
}

#[test]
fn rows_unknown_to_the_agent_are_deregistered() {
    let mut catalog = Catalog::default();
    let mut stale = local();
    stale.put_service(&service("stray"), Source::Api).unwrap();
    put_check(&mut stale, "of-stray", "stray", Health::Passing);
    put_check(&mut stale, "stray-of-a", "a", Health::Passing);
    catalog.reconcile(&stale);

    // The checks of a removed service need no command of their own.
    assert_eq!(catalog.reconcile(&local()), 2);

    assert_eq!(catalog.services(), ["a", "b", "consul"]);
    assert_eq!(
        catalog.checks(),
        [
            ("of-a", "passing"),
            ("of-node", "warning"),
            ("serfHealth", "passing")
        ]
    );
}

#[test]
fn other_nodes_are_not_modified() {
    let mut catalog = Catalog::default();
    let node = NodeRow {
        node: "n2".into(),
        address: "192.0.2.2".into(),
        ..NodeRow::default()
    };
    let foreign = ServiceRow {
        node: "n2".into(),
        id: "x".into(),
        service: "web".into(),
        ..<_>::default()
    };
    catalog.apply(vec![register(&node, Some(foreign), Vec::new())]);

    catalog.reconcile(&local());

    assert!(catalog.state.service("n2", "x").is_some());
}

#[test]
fn one_check_change_produces_one_command() {
    let mut catalog = Catalog::default();
    let mut local = local();
    catalog.reconcile(&local);
    local.sync.start_batch();

    local
        .update_ttl("of-a", Health::Critical, "down", Instant::now())
        .unwrap();
    let commands = DesiredState::for_pending(&local.sync.start_batch(), &local)
        .commands(&self_entries(), &catalog.state);

    let [Command::Register(register)] = &commands[..] else {
        panic!("{commands:?}")
    };
    assert!(register.service.is_none() && register.skip_node_update);
    assert_eq!(
        (
            register.checks[0].check_id.as_str(),
            register.checks[0].status.as_str()
        ),
        ("of-a", "critical")
    );
}

#[test]
fn checks_are_split_into_commands_that_fit_in_an_entry() {
    let check = CheckRow {
        output: "o".repeat(OUTPUT_MAX_BYTES),
        ..CheckRow::default()
    };

    let commands = register_in_chunks(&self_entries().node, None, vec![check; 1500]);

    let count = |command: &Command| match command {
        Command::Register(register) => register.checks.len(),
        _ => 0,
    };
    assert_eq!(commands.iter().map(count).sum::<usize>(), 1500);
    assert!(
        commands
            .into_iter()
            .all(|command| Command::fits_in_entry(command.to_entry_bytes().len()))
    );
}

#[test]
fn local_removals_are_deregistered_by_id() {
    let mut catalog = Catalog::default();
    let mut local = local();
    catalog.reconcile(&local);
    local.sync.start_batch();

    local.remove_service("a").unwrap();
    local.remove_check("of-node").unwrap();
    let commands = DesiredState::for_pending(&local.sync.start_batch(), &local)
        .commands(&self_entries(), &catalog.state);
    assert_eq!(commands.len(), 2);
    catalog.apply(commands);

    assert_eq!(catalog.services(), ["b", "consul"]);
    assert_eq!(catalog.checks(), [("serfHealth", "passing")]);
}

#[test]
fn deferred_output_is_not_proposed() {
    let mut catalog = Catalog::default();
    let mut local = local();
    catalog.reconcile(&local);

    local
        .update_ttl("of-a", Health::Passing, "still fine", Instant::now())
        .unwrap();

    assert_eq!(catalog.reconcile(&local), 0);
}

#[test]
fn tag_override_preserves_catalog_tags() {
    let mut catalog = Catalog::default();
    let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default());
    let mut overridable = service("a");
    overridable.enable_tag_override = true;
    local.put_service(&overridable, Source::Api).unwrap();
    put_check(&mut local, "of-a", "a", Health::Passing);
    catalog.reconcile(&local);
    let mut tagged = (**catalog.state.service("n1", "a").unwrap()).clone();
    tagged.tags = vec!["from-outside".into()];
    catalog.apply(vec![register(&self_entries().node, Some(tagged), Vec::new())]);

    catalog.reconcile(&local);

    assert_eq!(catalog.state.service("n1", "a").unwrap().tags, ["from-outside"]);
    assert_eq!(catalog.reconcile(&local), 0);
}

#[test]
fn external_tag_changes_are_reverted() {
    let mut catalog = Catalog::default();
    let local = local();
    catalog.reconcile(&local);
    let mut tagged = (**catalog.state.service("n1", "a").unwrap()).clone();
    tagged.tags = vec!["from-outside".into()];
    catalog.apply(vec![register(&self_entries().node, Some(tagged), Vec::new())]);

    assert_eq!(catalog.reconcile(&local), 1);

    assert!(catalog.state.service("n1", "a").unwrap().tags.is_empty());
}

#[test]
fn full_sync_repairs_the_service_tags_of_checks() {
    let mut catalog = Catalog::default();
    let mut local = local();
    catalog.reconcile(&local);
    let mut tagged = service("a");
    tagged.tags = vec!["new".into()];
    local.put_service(&tagged, Source::Api).unwrap();

    catalog.reconcile(&local);

    assert_eq!(catalog.state.check("n1", "of-a").unwrap().service_tags, ["new"]);
    assert_eq!(catalog.reconcile(&local), 0);
}

#[test]
fn only_the_rejected_registration_is_retried() {
    let mut catalog = Catalog::default();
    let mut local = local();
    catalog.reconcile(&local);
    for id in ["a", "b"] {
        let mut tagged = service(id);
        (tagged.tags, tagged.enable_tag_override) = (vec!["old".into()], true);
        local.put_service(&tagged, Source::Api).unwrap();
        catalog.apply(vec![register(
            &self_entries().node,
            Some(tagged.to_row("n1")),
            Vec::new(),
        )]);
        tagged.tags = vec!["new".into()];
        local.put_service(&tagged, Source::Api).unwrap();
    }
    let desired = DesiredState::for_pending(&local.sync.start_batch(), &local);
    let mut commands = desired.commands(&self_entries(), &catalog.state);
    let rejected = commands.remove(1);
    catalog.apply(commands);

    local.sync.finish_batch(BatchResult::Rejected, |id| {
        desired.has_unsynced_tags(id, &catalog.state)
    });

    let retry = DesiredState::for_pending(&local.sync.start_batch(), &local);
    assert_eq!(retry.commands(&self_entries(), &catalog.state), [rejected]);
}

#[test]
fn full_sync_does_not_publish_a_recovery_before_its_failure() {
    let (mut catalog, mut local) = (Catalog::default(), local());
    put_check(&mut local, "new", "", Health::Critical);
    local
        .update_ttl("new", Health::Passing, "", Instant::now())
        .unwrap();

    catalog.reconcile(&local);

    // A session that was created now would be invalidated by these commands.
    let replayed = interruptions(&local.sync.start_batch(), &self_entries().node, &catalog.state);
    assert_eq!(replayed, []);
    catalog.reconcile(&local);
    assert!(catalog.checks().contains(&("new", "passing")));
}
