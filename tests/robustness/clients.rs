//! Clients that write, read and lock, and the probes that measure the health of the endpoints.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use lictor_proto::SessionId;
use lictor_sim::invariants::linearizability::Action;
use lictor_tests::{Response, Rng};
use serde_json::json;

use crate::epoch::{Epoch, empty_view};
use crate::history::{
    AGENTS, ENDPOINTS, Group, Hold, Key, MS, PROBE_INTERVAL, REMOTE, Read, SECOND, SESSION_TTL, Time,
};
use crate::remote::in_dc1;

/// The query parameters of the three consistency modes.
pub(crate) const MODES: [&str; 3] = ["default", "consistent", "stale"];

/// Sends random writes and reads for one group to random endpoints, with pauses of up to `pause_max`.
pub(crate) fn write_and_read(epoch: &Epoch, mut rng: Rng, group: Group, pause_max: Time) {
    while epoch.pace(rng.below(pause_max)) {
        let (endpoint, key) = (rng.pick(ENDPOINTS), (group, rng.below(Group::KEYS)));
        let (target, new) = (format!("/v1/kv/{}", epoch.name(key)), epoch.new_value());
        let (value, mode) = (new.to_string(), MODES[rng.pick(0..MODES.len())]);
        let read = || {
            let read = Read {
                target: format!("{target}?{mode}"),
                endpoint,
                is_stale: mode == "stale",
                ..Read::default()
            };
            epoch.read(&mut epoch.client(endpoint), read, empty_view([key]))
        };
        let write = |request, actions: &[(Key, Action)]| epoch.write(endpoint, request, actions);
        let (kind, is_acknowledged) = match rng.below(20) {
            choice if choice < 4 || epoch.is_quiet.load(Ordering::Relaxed) => ("get", read().is_some()),
            4..10 => (
                "put",
                write(("PUT", &target, &value), &[(key, Action::Write(new))]),
            ),
            10..14 => {
                let Some(row) = read().map(|read| read.view[&key]) else {
                    continue;
                };
                // Give other writers time to make the CAS fail.
                epoch.pace(rng.below(100 * MS));
                let target = format!("{target}?cas={}", row.map_or(0, |row| row.index));
                let (expected, done) = (row.map(|row| row.value), None);
                (
                    "cas",
                    write(
                        ("PUT", &target, &value),
                        &[(key, Action::Cas { expected, new, done })],
                    ),
                )
            }
            14..16 => ("delete", write(("DELETE", &target, ""), &[(key, Action::Delete)])),
            16 => {
                let target = format!("/v1/kv/{}{group:?}/?recurse", epoch.prefix);
                let actions: Vec<_> = group.keys().map(|key| (key, Action::Delete)).collect();
                ("recursive delete", write(("DELETE", &target, ""), &actions))
            }
            choice => {
                let second = if choice == 17 {
                    Action::Delete
                } else {
                    Action::Write(epoch.new_value())
                };
                let actions = [
                    (key, Action::Write(new)),
                    ((group, (key.1 + 1) % Group::KEYS), second),
                ];
                (
                    "txn",
                    write(("PUT", "/v1/txn", &epoch.transaction(&actions)), &actions),
                )
            }
        };
        if is_acknowledged {
            epoch.count_at(endpoint, kind);
        }
    }
}

/// Writes a key and then lists its large prefix with `?index=0`. All such clients start each round at about the
/// same time and on the same client agent, so that their identical queries overlap.
pub(crate) fn list_own_write(epoch: &Epoch, mut rng: Rng, key: Key) {
    while epoch.pace(SECOND - epoch.now() % SECOND + rng.below(10 * MS)) {
        let endpoint = AGENTS.start + usize::from(epoch.now() / SECOND % 2 == 1);
        let (target, value) = (format!("/v1/kv/{}", epoch.name(key)), epoch.new_value());
        let read = Read {
            target: format!("/v1/kv/{}{:?}/?recurse&index=0", epoch.prefix, key.0),
            endpoint,
            ..Read::default()
        };
        if epoch.write(
            endpoint,
            ("PUT", &target, &value.to_string()),
            &[(key, Action::Write(value))],
        ) && epoch
            .read(&mut epoch.client(endpoint), read, empty_view(key.0.keys()))
            .is_some()
        {
            epoch.count("list after own write");
        }
    }
}

/// Competes for the epoch's lock through the endpoints of one datacenter, with a new session for each turn.
pub(crate) fn lock(epoch: &Epoch, mut rng: Rng, endpoints: &Range<usize>) {
    while epoch.pace(rng.below(500 * MS)) {
        if let Some(hold) = hold_lock(epoch, &mut rng, endpoints) {
            epoch.history().holds.push(hold);
        }
    }
}

fn hold_lock(epoch: &Epoch, rng: &mut Rng, endpoints: &Range<usize>) -> Option<Hold> {
    let put = |rng: &mut Rng, target: &str, body: &str| -> (Range<Time>, Option<Response>) {
        let endpoint = rng.pick(endpoints.clone());
        let mut client = epoch.client(endpoint).with_timeout(Duration::from_secs(2));
        let sent = epoch.now();
        let response = client.put(&in_dc1(endpoint, target), body).ok();
        (sent..epoch.now(), response)
    };
    // The request has no `Node`, so a session that is created from `dc2` is nodeless, and only its TTL ends it.
    let settings = json!({"TTL": format!("{SESSION_TTL}us"), "LockDelay": "0s", "NodeChecks": []});
    let (created, response) = put(rng, "/v1/session/create", &settings.to_string());
    let session = SessionId::parse(response?.json().ok()?["ID"].as_str()?)?;
    let lock = format!("/v1/kv/lock-{}", epoch.prefix);
    let destroy = format!("/v1/session/destroy/{session}");
    let (kind, queue) = [("acquire", ""), ("queued acquire", "&queue&wait=1s")][rng.pick(0..2)];
    let (acquire, response) = put(rng, &format!("{lock}?acquire={session}&explain{queue}"), "");
    let Some(response) = response.filter(Response::is_true) else {
        put(rng, &destroy, "");
        return None;
    };
    epoch.count_at(endpoints.start, kind);
    let mut hold = Hold {
        session,
        is_remote: *endpoints == REMOTE,
        token: response
            .header("X-Lictor-Fencing-Token")
            .and_then(|token| token.parse().ok()),
        lifetime: created.start..acquire.end,
        acquire,
        renewed: created.start,
        released: None,
        expired: None,
    };
    // Most turns are short, but some outlast the TTL.
    let renewals = if rng.below(30) == 0 { 40 } else { 1 };
    for _ in 0..renewals {
        epoch.pace(rng.below(SESSION_TTL / 8));
        let (during, response) = put(rng, &format!("/v1/session/renew/{session}"), "");
        hold.lifetime.end = during.end;
        match response.map(|response| response.status) {
            Some(200) => {
                hold.renewed = during.start;
                epoch.count_at(endpoints.start, "renew");
            }
            Some(404) => {
                hold.expired = Some(during.end);
                return Some(hold);
            }
            _ => {}
        }
    }
    let release = match rng.below(30) {
        0 => return Some(hold),
        1..10 => destroy,
        _ => format!("{lock}?release={session}"),
    };
    hold.released = Some(put(rng, &release, "").0.start);
    Some(hold)
}

/// Records the periods in which an endpoint serves consistent reads promptly.
pub(crate) fn probe_health(epoch: &Epoch, endpoint: usize) {
    let mut previous = None;
    let target = in_dc1(endpoint, "/v1/kv/probe?consistent");
    probe(epoch, endpoint, &target, |during, status| {
        let is_delayed = during.start < epoch.delayed_until[endpoint].load(Ordering::Relaxed);
        let next = (status == Some(404) && !is_delayed).then_some(during);
        if let (Some(previous), Some(next)) = (&previous, &next) {
            epoch.history().health[endpoint].on_probes(previous, next);
        }
        previous = next;
    });
}

/// Records the periods in which an endpoint or this process was paused or starved of CPU. A killed process is
/// not stalled, because its connections fail at once.
pub(crate) fn probe_stalls(epoch: &Epoch, endpoint: usize) {
    let mut previous_end = 0;
    probe(epoch, endpoint, "/v1/agent/services", |during, _| {
        if during.end - previous_end > PROBE_INTERVAL + 50 * MS {
            epoch.history().health[endpoint]
                .stalls
                .push(previous_end..during.end);
        }
        previous_end = during.end;
    });
}

fn probe(epoch: &Epoch, endpoint: usize, target: &str, mut record: impl FnMut(Range<Time>, Option<u16>)) {
    let mut client = epoch.client(endpoint);
    loop {
        let is_last = epoch.stop_probes.load(Ordering::Relaxed);
        let sent = epoch.now();
        let status = client.get(target).ok().map(|response| response.status);
        record(sent..epoch.now(), status);
        if is_last {
            return;
        }
        std::thread::sleep(Duration::from_micros(PROBE_INTERVAL));
    }
}
