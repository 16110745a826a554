//! The background task that completes each metrics interval and sends metrics to statsd servers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use lictor_telemetry::MetricsEncoder;
use tokio::time::{Instant, MissedTickBehavior};

use crate::statsd_sinks::{Protocol, Sink};
use crate::{Collector, CompletedInterval, INTERVAL, Source, add_status, collect_activity};

/// The interval between samples of the followers, and between transmissions of counters and timers.
const TICK: Duration = Duration::from_secs(1);

/// Runs until it is cancelled. A slow statsd server delays only its own transmissions.
pub(crate) async fn run(collector: &Collector, source: &impl Source) {
    tokio::join!(
        sample_followers(source),
        complete_intervals(collector, source),
        send_to(source, Protocol::Statsd),
        send_to(source, Protocol::Statsite),
        send_to(source, Protocol::DogStatsd),
    );
}

fn ticker(period: Duration) -> tokio::time::Interval {
    let mut ticker = tokio::time::interval_at(Instant::now() + period, period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticker
}

async fn sample_followers(source: &impl Source) {
    let mut ticker = ticker(TICK);
    loop {
        ticker.tick().await;
        source.node().sample_followers().await;
    }
}

async fn complete_intervals(collector: &Collector, source: &impl Source) {
    let mut ticker = ticker(INTERVAL);
    let mut start = (SystemTime::now(), MetricsEncoder::default());
    let mut refused = HashMap::new();
    loop {
        ticker.tick().await;
        log_refusals(source, &mut refused);
        let end = (SystemTime::now(), collect_activity(source).await);
        let events = end.1.clone().since(&start.1);
        let (started, baseline) = std::mem::replace(&mut start, end);
        let interval = CompletedInterval {
            started,
            baseline,
            events,
        };
        collector.last_interval.store(Some(Arc::new(interval)));
    }
}

/// Logs each limit that has refused work since `totals` were recorded, and updates them.
fn log_refusals(source: &impl Source, totals: &mut HashMap<&'static str, u64>) {
    for queue in source.node().queues().into_iter().chain(source.queues()) {
        let total = queue.rejected.unwrap_or(0);
        let refused = total.saturating_sub(totals.insert(queue.name, total).unwrap_or(0));
        if refused > 0 {
            tracing::warn!(
                limit = queue.name,
                capacity = queue.limit,
                refused,
                "a limit was reached and work was refused during the last 10 s; see \"Limits\" in the sizing guide"
            );
        }
    }
}

/// Sends the new events at each tick and the gauges once per [`INTERVAL`], while `protocol` has an address.
async fn send_to(source: &impl Source, protocol: Protocol) {
    let (mut ticker, mut sink) = (ticker(TICK), Sink::new(protocol));
    // `None` after a tick without an address, so that a reload does not send all earlier events at once.
    let mut sent = Some(MetricsEncoder::default());
    let mut gauges_due = Instant::now();
    loop {
        let now = ticker.tick().await;
        if protocol.address(&source.settings()).is_none() {
            sent = None;
            continue;
        }
        let mut current = collect_activity(source).await;
        let Some(earlier) = sent.replace(current.clone()) else {
            continue;
        };
        let batch = if now >= gauges_due {
            gauges_due = now + INTERVAL;
            add_status(&mut current, source).await;
            current
        } else {
            MetricsEncoder::default().with_events_of(&current)
        };
        let settings = source.settings();
        sink.send(&batch.since(&earlier), &settings).await;
    }
}
