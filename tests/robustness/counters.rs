//! Counters that reveal a write that is applied twice, and the check that a fault of one server or link fails no request elsewhere.
//!
//! Each counter has a single client. A check-and-set can therefore fail only if it was retried after its first attempt
//! had succeeded. A counter can go back only if an earlier write is applied again.

use std::ops::Range;

use anyhow::{Result, ensure};
use lictor_tests::{Client, Response, Rng};

use crate::epoch::Epoch;
use crate::history::{Cursor, DELIVERY_TIME, History, MS, Time, overlap};
use crate::remote::in_dc1;

/// An increment that did not go as expected.
#[derive(Debug)]
pub(crate) struct Anomaly {
    endpoint: usize,
    during: Range<Time>,
    /// Whether a request has failed. Otherwise it has returned a wrong result.
    is_failure: bool,
    description: String,
}

/// A period in which only one process, or only the link between the datacenters, was faulty.
#[derive(Debug)]
pub(crate) struct SingleFault {
    /// The endpoints at which requests may fail.
    pub(crate) affected: Vec<usize>,
    pub(crate) during: Range<Time>,
}

/// Increments counters through `endpoint`. After an anomaly, it continues with a new counter.
pub(crate) fn run(epoch: &Epoch, endpoint: usize, mut rng: Rng) {
    let mut client = epoch.client(endpoint);
    loop {
        let target = format!("/v1/kv/counters-{}{}", epoch.prefix, epoch.new_value());
        let mut previous_start = epoch.now();
        for count in 0.. {
            if !epoch.pace(rng.below(40 * MS)) {
                return;
            }
            let start = epoch.now();
            let (is_failure, description) = match increment(&mut client, endpoint, &target, count) {
                Ok(None) => {
                    epoch.count_at(endpoint, "increment");
                    previous_start = start;
                    continue;
                }
                Ok(Some(wrong)) => (false, wrong),
                Err(error) => (true, format!("{error:#}")),
            };
            epoch.history().anomalies.push(Anomaly {
                endpoint,
                during: if is_failure { start } else { previous_start }..epoch.now(),
                is_failure,
                description: format!("{target}: {description}"),
            });
            break;
        }
    }
}

/// Reads a counter that must be at `count`, and writes the next number. Returns a description of a wrong result.
fn increment(client: &mut Client, endpoint: usize, target: &str, count: u64) -> Result<Option<String>> {
    let accept = |response: Response| {
        ensure!(
            matches!(response.status, 200 | 404),
            "{} {}",
            response.status,
            response.text()
        );
        Ok(response)
    };
    let read = accept(client.get(&in_dc1(endpoint, target))?)?;
    let (found, index) = match read.status {
        404 => (b"0".to_vec(), 0.into()),
        _ => (read.value()?, read.entry()?["ModifyIndex"].clone()),
    };
    if found != count.to_string().as_bytes() {
        return Ok(Some(format!(
            "read {} after {count} increments",
            String::from_utf8_lossy(&found)
        )));
    }
    // Make every fourth write unconditional. A late duplicate of a check-and-set has no effect, so only a plain write
    // would reveal that duplicates are applied.
    let cas = if count.is_multiple_of(4) {
        String::new()
    } else {
        format!("?cas={index}")
    };
    let written = accept(client.put(
        &in_dc1(endpoint, &format!("{target}{cas}")),
        (count + 1).to_string(),
    )?)?;
    Ok((!written.is_true()).then(|| format!("the check-and-set of increment {} failed", count + 1)))
}

/// Returns the wrong results that no restore explains.
pub(crate) fn wrong_results(history: &History) -> Vec<String> {
    let is_restored = |anomaly: &Anomaly| {
        history
            .restores
            .iter()
            .any(|it| overlap(&it.during, &anomaly.during))
    };
    let wrong = history
        .anomalies
        .iter()
        .filter(|it| !it.is_failure && !is_restored(it));
    wrong
        .map(|it| {
            format!(
                "{} at endpoint {} in {:?}",
                it.description, it.endpoint, it.during
            )
        })
        .collect()
}

/// Returns the requests that failed at a healthy endpoint, during a single fault. Streams may end.
pub(crate) fn failed_requests(history: &History) -> Vec<String> {
    let of_counters = history.anomalies.iter().filter(|it| it.is_failure);
    let of_counters = of_counters.map(|it| (it.endpoint, it.during.clone(), &it.description));
    let reads = history.reads.iter().filter(|read| read.cursor != Cursor::Event);
    let of_reads =
        reads.filter_map(|read| Some((read.endpoint, read.sent..read.received, read.error.as_ref()?)));
    let failures = of_counters
        .chain(of_reads)
        .filter_map(|(endpoint, during, error)| {
            let fault = history.single_faults.iter().find(|fault| {
                // Skip a request that started well before this fault, because the previous fault may have made it fail.
                let is_recent = during.start + DELIVERY_TIME >= fault.during.start;
                !fault.affected.contains(&endpoint) && is_recent && fault.during.contains(&during.end)
            })?;
            Some(format!(
                "{error}: at endpoint {endpoint} in {during:?}, under {fault:?}"
            ))
        });
    failures.collect()
}

#[test]
fn only_a_restore_or_the_faulty_server_excuses_an_anomaly() {
    let mut history = History::default();
    for (endpoint, is_failure) in [(0, true), (1, true), (1, false)] {
        let (during, description) = (10..20, String::new());
        history.anomalies.push(Anomaly {
            endpoint,
            during,
            is_failure,
            description,
        });
    }
    assert_eq!(
        (wrong_results(&history).len(), failed_requests(&history).len()),
        (1, 0)
    );

    history.single_faults.push(SingleFault {
        affected: vec![0],
        during: 15..30,
    });
    history.restores.push(crate::history::Restore {
        during: 5..12,
        is_foreign: false,
    });
    assert_eq!(
        (wrong_results(&history).len(), failed_requests(&history).len()),
        (0, 1)
    );
}
