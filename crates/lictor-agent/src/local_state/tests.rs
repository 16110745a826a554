use super::*;
use crate::service_definition::OUTPUT_MAX_BYTES;

const SECOND: Duration = Duration::from_secs(1);

fn ttl(id: &str, ttl: Duration, status: Option<Health>) -> CheckDefinition {
    let kind = CheckKind::Ttl(ttl.as_nanos().try_into().unwrap());
    CheckDefinition {
        id: id.into(),
        name: id.into(),
        kind,
        status,
        ..CheckDefinition::default()
    }
}

fn http(id: &str) -> CheckDefinition {
    let interval = 10_000_000_000;
    CheckDefinition {
        id: id.into(),
        kind: CheckKind::Http(<_>::default()),
        interval,
        ..CheckDefinition::default()
    }
}

fn state_with(definition: CheckDefinition, now: Instant) -> LocalState {
    let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default());
    local
        .put_check(definition, Source::Api, None, SECOND, now)
        .unwrap();
    local.sync.start_batch();
    local
}

fn health(local: &LocalState, id: &str) -> (Health, String) {
    (local.checks()[id].health(), local.checks()[id].row.output.clone())
}

fn run(local: &mut LocalState, id: &str, now: Instant) -> u64 {
    match local.fire_timers(now, 10).pop() {
        Some(Action::Run {
            id: due, generation, ..
        }) if due == id => generation,
        other => panic!("{other:?}"),
    }
}

#[test]
fn ttl_check_starts_critical_and_expires_without_updates() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", SECOND, None), now);

    assert_eq!(health(&local, "c").0, Health::Critical);
    local.update_ttl("c", Health::Passing, "", now).unwrap();
    assert!(local.fire_timers(now + SECOND / 2, 10).is_empty());
    assert_eq!(health(&local, "c").0, Health::Passing);
    local.fire_timers(now + SECOND, 10);

    assert_eq!(health(&local, "c"), (Health::Critical, "TTL expired".into()));
    assert!(local.sync.start_batch().checks.contains("c"));
}

#[test]
fn ttl_updates_extend_deadline_without_growing_heap() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", 10 * SECOND, Some(Health::Passing)), now);

    for second in 0..1000 {
        let now = now + second * SECOND;
        local.update_ttl("c", Health::Passing, "", now).unwrap();
        local.fire_timers(now, 10);
        assert_eq!(local.timers.len(), 1);
    }

    assert_eq!(health(&local, "c").0, Health::Passing);
    local.fire_timers(now + 1009 * SECOND, 10);
    assert_eq!(health(&local, "c").0, Health::Critical);
}

#[test]
fn ttl_check_without_any_update_reports_expiry() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", SECOND, None), now);

    assert_eq!(health(&local, "c"), (Health::Critical, String::new()));
    local.fire_timers(now + SECOND, 10);

    assert_eq!(health(&local, "c"), (Health::Critical, "TTL expired".into()));
}

#[test]
fn expired_check_includes_its_last_output() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", SECOND, None), now);

    local.update_ttl("c", Health::Warning, "slow", now).unwrap();
    local.fire_timers(now + SECOND, 10);

    assert_eq!(
        health(&local, "c").1,
        "TTL expired (last output before timeout follows): slow"
    );
}

/// Matches observed Consul behaviour: output from before a re-registration is not quoted in the expiry
/// message.
#[test]
fn reregistered_check_expires_without_previous_output() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", SECOND, None), now);
    local.update_ttl("c", Health::Passing, "slow", now).unwrap();
    let restored = RestoredStatus {
        health: Health::Passing,
        output: "slow".into(),
        age: Duration::ZERO,
    };
    local
        .put_check(
            ttl("c", SECOND, None),
            Source::Api,
            Some(restored),
            Duration::ZERO,
            now,
        )
        .unwrap();

    assert_eq!(health(&local, "c"), (Health::Passing, "slow".into()));
    local.fire_timers(now + SECOND, 10);

    assert_eq!(health(&local, "c"), (Health::Critical, "TTL expired".into()));
}

#[test]
fn identical_ttl_update_is_a_no_op() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", SECOND, Some(Health::Passing)), now);

    local.update_ttl("c", Health::Passing, "", now).unwrap();

    assert!(!local.sync.has_pending());
    assert!(!local.has_unsaved());
}

#[test]
fn output_only_change_is_synced_after_a_delay() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", 10 * OUTPUT_SYNC_DELAY, Some(Health::Passing)), now);

    local.update_ttl("c", Health::Passing, "1", now).unwrap();
    local.update_ttl("c", Health::Passing, "2", now).unwrap();

    assert!(!local.sync.has_pending());
    assert!(local.checks()["c"].output_is_deferred());
    local.fire_timers(now + OUTPUT_SYNC_DELAY, 10);
    assert!(local.sync.start_batch().checks.contains("c"));
    assert!(!local.checks()["c"].output_is_deferred());
}

#[test]
fn output_limit_is_minimum_of_agent_and_check_limits() {
    let now = Instant::now();
    for (agent_limit, check_limit, expected) in [(3, 0, "yyy"), (3, 2, "yy"), (3, 9, "yyy")] {
        let mut local = LocalState::new("n1", agent_limit, ScriptPolicy::default());
        let definition = CheckDefinition {
            output_max_size: check_limit,
            ..ttl("c", SECOND, None)
        };
        local
            .put_check(definition, Source::Api, None, SECOND, now)
            .unwrap();

        local.update_ttl("c", Health::Passing, "yyyy", now).unwrap();

        assert!(
            health(&local, "c")
                .1
                .starts_with(&format!("{expected} ... (captured"))
        );
    }
}

#[test]
fn long_output_is_truncated() {
    let now = Instant::now();
    let mut local = state_with(ttl("c", SECOND, None), now);

    local
        .update_ttl("c", Health::Passing, &"y".repeat(5000), now)
        .unwrap();

    let output = health(&local, "c").1;
    assert_eq!(
        output,
        format!("{} ... (captured 4096 of 5000 bytes)", "y".repeat(4096))
    );
    assert_eq!(truncate_output("aé", 2), "a ... (captured 2 of 3 bytes)");
}

#[test]
fn periodic_check_runs_again_after_its_interval() {
    let now = Instant::now();
    let mut local = state_with(http("c"), now);

    assert!(local.fire_timers(now, 10).is_empty());
    let generation = run(&mut local, "c", now + SECOND);
    local.record_result("c", generation, Health::Passing, "ok", now + 2 * SECOND);

    assert_eq!(health(&local, "c"), (Health::Passing, "ok".into()));
    assert_eq!(local.next_deadline(), Some(now + 12 * SECOND));
}

#[test]
fn repeated_registration_keeps_heap_bounded() {
    let now = Instant::now();
    let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default());

    for _ in 0..10_000 {
        let definition = ttl("c", 86_400 * SECOND, Some(Health::Passing));
        local
            .put_check(definition, Source::Api, None, SECOND, now)
            .unwrap();
        local.update_ttl("c", Health::Critical, "", now).unwrap();
        local.update_ttl("c", Health::Passing, "", now).unwrap();
    }

    assert!(local.timers.len() < 1100, "{}", local.timers.len());
}

#[test]
fn results_of_an_earlier_registration_are_dropped() {
    let now = Instant::now();
    let mut local = state_with(http("c"), now);
    let generation = run(&mut local, "c", now + SECOND);

    local
        .put_check(http("c"), Source::Api, None, SECOND, now + SECOND)
        .unwrap();
    local.record_result("c", generation, Health::Passing, "ok", now + SECOND);

    assert_eq!(health(&local, "c").0, Health::Critical);
    assert_eq!(local.timers.len(), 1);
}

#[test]
fn thresholds_delay_status_changes() {
    let now = Instant::now();
    let mut definition = http("c");
    definition.success_before_passing = 2;
    definition.failures_before_warning = 2;
    definition.failures_before_critical = 3;
    let mut local = state_with(definition, now);
    let generation = local.checks()["c"].generation;
    let mut result = |health| {
        local.record_result("c", generation, health, "", now);
        local.checks()["c"].health()
    };

    let all = [
        Health::Passing,
        Health::Passing,
        Health::Critical,
        Health::Critical,
        Health::Critical,
    ];
    assert_eq!(
        all.map(&mut result),
        [
            Health::Critical,
            Health::Passing,
            Health::Passing,
            Health::Warning,
            Health::Critical
        ]
    );
    assert_eq!(result(Health::Passing), Health::Critical);
    assert_eq!(result(Health::Passing), Health::Passing);
}

#[test]
fn service_is_deregistered_after_being_critical_too_long() {
    let now = Instant::now();
    let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default());
    let service = ServiceDefinition {
        id: "web".into(),
        name: "web".into(),
        ..ServiceDefinition::default()
    };
    local.put_service(&service, Source::Api).unwrap();
    let mut definition = ttl("c", 3600 * SECOND, Some(Health::Passing));
    definition.service_id = "web".into();
    definition.deregister_critical_service_after = 90_000_000_000;
    local
        .put_check(definition, Source::Api, None, SECOND, now)
        .unwrap();

    local.update_ttl("c", Health::Critical, "", now).unwrap();
    local
        .update_ttl("c", Health::Passing, "", now + 80 * SECOND)
        .unwrap();
    local
        .update_ttl("c", Health::Critical, "", now + 81 * SECOND)
        .unwrap();
    assert!(local.fire_timers(now + 100 * SECOND, 10).is_empty());
    let actions = local.fire_timers(now + 171 * SECOND, 10);

    assert!(
        matches!(&actions[..], [Action::Removed { service, checks }] if service == "web" && checks == &["c"])
    );
    assert!(local.services().is_empty() && local.checks().is_empty());
}

#[test]
fn check_requires_registered_service() {
    let mut definition = ttl("c", SECOND, None);
    definition.service_id = "none".into();
    let error = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default()).put_check(
        definition,
        Source::Api,
        None,
        SECOND,
        Instant::now(),
    );

    assert_eq!(
        error.unwrap_err().to_string(),
        "ServiceID \"none\" does not exist"
    );
}

#[test]
fn restored_ttl_check_keeps_only_its_remaining_time() {
    let now = Instant::now();
    let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default());
    let restored = RestoredStatus {
        health: Health::Passing,
        output: "fine".into(),
        age: 6 * SECOND,
    };
    local
        .put_check(
            ttl("c", 10 * SECOND, None),
            Source::Api,
            Some(restored),
            SECOND,
            now,
        )
        .unwrap();

    local.fire_timers(now + 3 * SECOND, 10);
    assert_eq!(health(&local, "c"), (Health::Passing, "fine".into()));
    local.fire_timers(now + 4 * SECOND, 10);
    assert_eq!(health(&local, "c").0, Health::Critical);
}

#[test]
fn moved_check_is_removed_with_its_new_service() {
    let now = Instant::now();
    let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, ScriptPolicy::default());
    let put = |local: &mut LocalState, service: &str| {
        let mut definition = ttl("c", SECOND, None);
        definition.service_id = service.into();
        local
            .put_check(definition, Source::Api, None, SECOND, now)
            .unwrap();
    };
    for id in ["a", "b"] {
        let service = ServiceDefinition {
            id: id.into(),
            name: id.into(),
            ..ServiceDefinition::default()
        };
        local.put_service(&service, Source::Api).unwrap();
    }

    put(&mut local, "a");
    put(&mut local, "b");

    assert!(local.remove_service("a").unwrap().is_empty());
    assert_eq!(local.checks()["c"].row.service_name, "b");
    assert_eq!(local.remove_service("b").unwrap(), ["c"]);
    assert!(local.checks().is_empty());
}

#[test]
fn script_checks_follow_script_policy() {
    let definition = || CheckDefinition {
        id: "c".into(),
        kind: CheckKind::Script(vec!["true".into()]),
        interval: 1,
        ..CheckDefinition::default()
    };
    for (from_clients, from_files) in [(false, false), (false, true), (true, true)] {
        let scripts = ScriptPolicy {
            allow_remote: from_clients,
            allow_local: from_files,
        };
        for (source, allowed, error) in [
            (Source::Api, from_clients, LocalError::RemoteScriptsDisabled),
            (Source::Config, from_files, LocalError::ScriptsDisabled),
        ] {
            let mut local = LocalState::new("n1", OUTPUT_MAX_BYTES, scripts);

            let put = local.put_check(definition(), source, None, SECOND, Instant::now());

            assert_eq!(put, if allowed { Ok(()) } else { Err(error) });
            assert_eq!(local.checks().len(), usize::from(allowed));
        }
    }
}
