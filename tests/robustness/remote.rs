//! The second datacenter, `dc2`. Its clients are those of the other modules, with `?dc=dc1`. This module starts it, and has the
//! checks that apply only to its clients: they get the lock, and a failure never looks like missing data.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use lictor_tests::{Client, Cluster, Rng, join_address, wait_until, wan_address};
use serde_json::json;

use crate::clients::MODES;
use crate::epoch::Epoch;
use crate::history::{History, LOCAL, MS, REMOTE, REMOTE_AGENT, REMOTE_SERVERS, SERVERS, Time};

/// The name of a key prefix, a node and a service that every state of `dc1` has, and `dc2` has not.
const PERMANENT: &str = "permanent";
/// The reads whose results must contain [`PERMANENT`].
const PERMANENT_TARGETS: [&str; 6] = [
    "/v1/kv/permanent/key?",
    "/v1/kv/permanent/?recurse&",
    "/v1/kv/permanent/?keys&",
    "/v1/catalog/services?",
    "/v1/catalog/node/permanent?",
    "/v1/health/service/permanent?",
];

/// One response to a read of data that always exists.
#[derive(Debug, Default)]
pub(crate) struct PermanentRead {
    pub(crate) target: String,
    pub(crate) endpoint: usize,
    pub(crate) during: Range<Time>,
    pub(crate) status: u16,
    pub(crate) body: String,
}

/// Returns the target with which a request at `endpoint` is executed in `dc1`.
pub(crate) fn in_dc1(endpoint: usize, target: &str) -> String {
    match (REMOTE.contains(&endpoint), target.contains('?')) {
        (false, _) => target.to_owned(),
        (true, false) => format!("{target}?dc=dc1"),
        (true, true) => format!("{target}&dc=dc1"),
    }
}

/// Divides the processes of `cluster` into two datacenters, and launches those of the second. None may be running yet.
pub(crate) fn launch_dc2(cluster: &mut Cluster, hcl: &str) -> Result<()> {
    for (members, servers) in [(LOCAL, SERVERS), (REMOTE, REMOTE_SERVERS)] {
        let join: Vec<_> = (members.clone())
            .map(|member| join_address(cluster.node_config_mut(member)))
            .collect();
        for member in members {
            let node = cluster.node_config_mut(member);
            (node.retry_join, node.bootstrap_expect) = (join.clone(), servers.len());
        }
    }
    let hcl = format!("{hcl} datacenter = \"dc2\"");
    let seed = wan_address(cluster.node_config_mut(SERVERS.start));
    for server in REMOTE_SERVERS {
        cluster.launch_with(server, |options| {
            options.hcl = format!("{hcl} retry_join_wan = [{seed:?}]");
        })?;
    }
    cluster.launch_with(REMOTE_AGENT, |options| {
        (options.hcl, options.client) = (hcl, true);
    })
}

/// Writes the permanent data, and waits until every server of `dc1` has it and `dc2` knows all of them.
pub(crate) fn prepare(cluster: &Cluster) -> Result<()> {
    write_permanent_data(&mut cluster.server(SERVERS.start).client())?;
    cluster.await_convergence(&SERVERS.collect::<Vec<_>>())?;
    wait_until("the datacenters to federate", Duration::from_secs(60), || {
        for server in REMOTE_SERVERS {
            let members = cluster.server(server).get("/v1/agent/members?wan=1")?.json()?;
            let count = members.as_array().map(Vec::len);
            ensure!(count == Some(SERVERS.len() + REMOTE_SERVERS.len()), "{members}");
        }
        Ok(Some(()))
    })
}

/// Writes the data that [`read_permanent_data`] expects. Every snapshot that is restored must have it too.
pub(crate) fn write_permanent_data(client: &mut Client) -> Result<()> {
    let node = json!({"Node": PERMANENT, "Address": "192.0.2.1", "Service": {"Service": PERMANENT}});
    for (target, body) in [
        ("/v1/catalog/register", node.to_string()),
        ("/v1/kv/permanent/key", String::new()),
    ] {
        let response = client.put(target, body)?;
        ensure!(response.is_true(), "PUT {target}: {}", response.text());
    }
    Ok(())
}

/// Reads data that always exists, in every consistency mode. Half of the reads repeat the previous one as a blocking query.
pub(crate) fn read_permanent_data(epoch: &Epoch, endpoint: usize, mut rng: Rng) {
    let (mut client, mut blocking) = (epoch.client(endpoint), None);
    while epoch.pace(rng.below(100 * MS)) {
        let route = PERMANENT_TARGETS[rng.pick(0..PERMANENT_TARGETS.len())];
        let is_first = blocking.is_none();
        let target = blocking
            .take()
            .unwrap_or_else(|| in_dc1(endpoint, &format!("{route}{}", MODES[rng.pick(0..MODES.len())])));
        let sent = epoch.now();
        let Ok(response) = client.get(&target) else {
            continue;
        };
        if is_first && let Ok(index) = response.index() {
            blocking = Some(format!("{target}&index={index}&wait=500ms"));
        }
        let read = PermanentRead {
            target,
            endpoint,
            during: sent..epoch.now(),
            status: response.status,
            body: response.text(),
        };
        let outcome = if read.is_error() { " that failed" } else { "" };
        epoch.count_at(endpoint, &format!("permanent read{outcome}"));
        epoch.history().permanent_reads.push(read);
    }
}

impl PermanentRead {
    fn is_error(&self) -> bool {
        matches!(self.status, 429 | 500..)
    }
}

/// Returns the responses that have neither the permanent data nor the status of an error.
pub(crate) fn false_absences(history: &History) -> Vec<String> {
    let has_data = |read: &PermanentRead| read.status == 200 && read.body.contains(PERMANENT);
    let wrong = (history.permanent_reads.iter()).filter(|read| !read.is_error() && !has_data(read));
    wrong
        .map(|it| {
            format!(
                "{} at endpoint {} in {:?}: {} {:?}",
                it.target, it.endpoint, it.during, it.status, it.body
            )
        })
        .collect()
}

/// Returns whether a client in `dc2` has got the lock with a request that it sent at `time` or later.
pub(crate) fn has_acquired_since(history: &History, time: Time) -> bool {
    (history.holds.iter()).any(|hold| hold.is_remote && hold.acquire.start >= time)
}

/// Counts the grants of the lock whose previous holder was in the other datacenter.
pub(crate) fn count_handovers(epoch: &Epoch) {
    let mut holds = epoch.history().holds.clone();
    holds.sort_by_key(|hold| hold.token);
    for pair in holds.windows(2) {
        match (pair[0].is_remote, pair[1].is_remote) {
            (true, false) => epoch.count("lock passed to dc1"),
            (false, true) => epoch.count("lock passed to dc2"),
            _ => {}
        }
    }
}

/// Describes the contention between the datacenters, from the counts of a run.
pub(crate) fn summary(counts: &BTreeMap<String, u64>) -> String {
    let sum = |kinds: [&str; 2]| -> u64 { kinds.iter().filter_map(|kind| counts.get(*kind)).sum() };
    format!(
        "dc1 acquired the lock {} times and dc2 {} times, with {} handovers between them, \
         through {} cuts of the link and {} cuts of one server's link",
        sum(["acquire", "queued acquire"]),
        sum(["remote acquire", "remote queued acquire"]),
        sum(["lock passed to dc1", "lock passed to dc2"]),
        sum(["CutLink", "CutLinkBriefly"]),
        sum(["CutDestinationServer", "CutOriginServer"]),
    )
}

#[test]
fn neither_a_local_nor_an_earlier_grant_counts_as_progress() {
    let hold = |is_remote, at| crate::history::Hold {
        session: lictor_proto::SessionId([1; 16]),
        is_remote,
        token: Some(at),
        lifetime: at..at + 20,
        acquire: at..at + 20,
        renewed: at,
        released: None,
        expired: None,
    };
    let mut history = History {
        holds: vec![hold(true, 10), hold(false, 40)],
        ..History::default()
    };
    assert!(!has_acquired_since(&history, 20));
    history.holds.push(hold(true, 70));
    assert!(has_acquired_since(&history, 20));
}
