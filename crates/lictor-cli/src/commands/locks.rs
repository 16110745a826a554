//! Implements `locks`, which lists KV locks and fair locks with their holders, waiters and lock-delays.

use std::collections::BTreeMap;
use std::time::Duration;

use lictor_client::{ApiRequest, Client, ClientError, strip_leading_slash};
use lictor_proto::go_compat;
use lictor_proto::limits::LOCK_DELAY_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::incomplete_results::{OutageReader, warn_about_acls};
use super::kv::{count, printable};
use super::lock::contended_key;
use super::session::endings;
use super::table_output::print_table;
use super::{CommandError, CommandResult, Ui, print_json};
use crate::args::OutputFormat;
use crate::args::lock::LocksArgs;
use crate::args::units::format_duration;

/// Limit on the total length of the names in one request for remaining times.
const TIMES_REQUEST_MAX_BYTES: usize = 8192;
/// The least that a name counts toward that limit, which keeps their number below the server's limit.
const NAME_MIN_BYTES: usize = 64;

/// An element of `GET /v1/locks`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct KvLock {
    key: String,
    /// Empty during a lock-delay.
    session: String,
    /// The whole lock-delay that is in effect, in nanoseconds.
    lock_delay: u64,
    modify_index: u64,
    fencing_token: Option<u64>,
    waiting: Vec<String>,
}

/// An element of `GET /v1/fair-locks`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct FairLockEntry {
    name: String,
    index: u64,
    value: Option<String>,
    holds: bool,
    fencing_token: Option<u64>,
}

/// An element of `GET /v1/session/list`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Session {
    #[serde(rename = "ID")]
    id: String,
    name: String,
    node: String,
    #[serde(rename = "TTL")]
    ttl: String,
    /// In nanoseconds.
    lock_delay: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum LockType {
    #[default]
    Kv,
    Fair,
}

/// One lock, in the shape that `-format=json` prints.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct LockStatus {
    key: String,
    r#type: LockType,
    holder: Option<Party>,
    /// Time until the holder's session or lease expires.
    time_left_ms: Option<u64>,
    /// Whether the holder is known to have no TTL.
    #[serde(skip)]
    never_expires: bool,
    fencing_token: Option<u64>,
    waiters: Vec<Party>,
    /// The lock-delay that follows the holder's session, or the one that is in effect.
    lock_delay_ms: Option<u64>,
    lock_delay_left_ms: Option<u64>,
    /// The ending of the session that caused the lock-delay.
    ending: Option<Value>,
    /// How the previous holder ended, if the argument names this lock.
    last_holder: Option<Value>,
}

/// A holder or waiter: a session, or an entry of a fair lock with its index and value.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Party {
    #[serde(rename = "ID")]
    id: String,
    name: Option<String>,
    node: Option<String>,
}

pub(crate) async fn run(args: &LocksArgs, ui: &mut Ui<'_>) -> CommandResult {
    let mut reader = OutageReader::connect(&args.client, ui).await?;
    let query = [(
        "prefix",
        strip_leading_slash(args.prefix.as_deref().unwrap_or_default()),
    )];
    let (kv_locks, mut acls) = reader.list::<KvLock>("locks", &query, ui).await?;
    let (fair_entries, fair_acls) = reader.list("fair-locks", &query, ui).await?;
    let (sessions, session_acls) = reader.list("session/list", &[], ui).await?;
    let mut endings = Vec::new();
    if kv_locks.iter().any(|lock| lock.session.is_empty()) {
        (endings, _) = reader.list("session/ended", &[], ui).await?;
    }
    let mut locks = describe_kv_locks(kv_locks, &sessions, &endings);
    let hides_holder = locks
        .iter()
        .flat_map(|lock| &lock.holder)
        .any(|holder| holder.node.is_none());
    acls.is_filtered |= fair_acls.is_filtered || session_acls.is_filtered && hides_holder;
    locks.extend(describe_fair_locks(fair_entries));
    locks.sort_by(|a, b| a.key.cmp(&b.key));
    // Only the leader has the timers.
    if reader.has_leader
        && let Err(error) = add_times(&mut locks, &reader.client).await
    {
        ui.warn(format_args!("Warning: Some remaining times are unknown: {error}"))?;
    }
    let last_holders = last_holders(&mut reader, query[0].1, ui).await?;
    for lock in locks.iter_mut().filter(|lock| lock.r#type == LockType::Kv) {
        lock.last_holder = last_holders
            .iter()
            .find(|holder| holder["Key"] == *lock.key)
            .cloned();
    }
    match args.format {
        OutputFormat::Json => print_json(ui, &locks)?,
        OutputFormat::Pretty if locks.is_empty() => ui.warn("No locks found.")?,
        OutputFormat::Pretty => print_locks(&locks, ui)?,
    }
    let is_explained = |holder: &Value| {
        locks
            .iter()
            .any(|lock| lock.ending.is_some() && holder["Key"] == *lock.key)
    };
    for holder in last_holders
        .iter()
        .filter(|holder| matches!(args.format, OutputFormat::Pretty) && !is_explained(holder))
    {
        let is_current = |lock: &LockStatus| lock.holder.is_some() && holder["Key"] == *lock.key;
        let separator = if locks.is_empty() { "" } else { "\n" };
        ui.line(format_args!(
            "{separator}{}",
            describe_last_holder(holder, locks.iter().any(is_current))
        ))?;
    }
    warn_about_acls(&reader.client, acls, ui).await
}

/// Fetches how the last holder of `key` lost or released it. Also does so for `KEY/.lock`, which `lictor lock KEY` uses.
async fn last_holders(
    reader: &mut OutageReader,
    key: &str,
    ui: &mut Ui<'_>,
) -> Result<Vec<Value>, CommandError> {
    let mut holders = Vec::new();
    if !key.is_empty() {
        for key in [key, &format!("{}/.lock", key.trim_end_matches('/'))] {
            holders.extend(
                reader
                    .list_if_supported::<Value>("locks/ended", &[("key", key)], ui)
                    .await?,
            );
        }
    }
    Ok(holders)
}

fn describe_last_holder(holder: &Value, is_held_again: bool) -> String {
    let text = |name: &str| holder[name].as_str().filter(|text| !text.is_empty());
    let field = |name| cell(text(name));
    let which = if is_held_again { "Previous" } else { "Last" };
    let name = text("Name")
        .map(|_| format!(" ({})", field("Name")))
        .unwrap_or_default();
    let node = text("Node")
        .map(|_| format!(" on {}", field("Node")))
        .unwrap_or_default();
    let time = text("EndTime").map_or_else(|| format!("index {}", holder["EndIndex"]), |_| field("EndTime"));
    let cause = holder
        .get("SessionEnding")
        .map_or_else(|| field("Detail"), endings::explain);
    format!(
        "{which} holder of {}: session {}{name}{node}\n  Ended at {time}: {cause}",
        field("Key"),
        field("Session")
    )
}

fn describe_kv_locks(locks: Vec<KvLock>, sessions: &[Session], endings: &[Value]) -> Vec<LockStatus> {
    let by_id: BTreeMap<_, _> = sessions.iter().map(|session| (&*session.id, session)).collect();
    // A `lock` command waits with blocking queries instead of in the queue, but its session names the lock.
    let mut contenders = BTreeMap::<_, Vec<_>>::new();
    for session in sessions {
        if let Some(key) = contended_key(&session.name) {
            contenders.entry(key).or_default().push(&session.id);
        }
    }
    let mut endings_by_index = BTreeMap::<_, Vec<_>>::new();
    for ending in endings {
        endings_by_index
            .entry(ending["EndIndex"].as_u64())
            .or_default()
            .push(ending);
    }
    let party = |id: &String| Party {
        id: id.clone(),
        name: by_id.get(&**id).map(|session| session.name.clone()),
        node: by_id.get(&**id).map(|session| session.node.clone()),
    };
    let describe = |lock: KvLock| {
        let (is_held, session) = (!lock.session.is_empty(), by_id.get(&*lock.session));
        let contenders = contenders.get(&lock.key).into_iter().flatten().copied();
        let waiters = lock
            .waiting
            .iter()
            .chain(contenders.filter(|id| **id != lock.session));
        let lock_delay = if is_held {
            session.map(|session| session.lock_delay)
        } else {
            Some(lock.lock_delay)
        };
        LockStatus {
            holder: is_held.then(|| party(&lock.session)),
            never_expires: session
                .is_some_and(|session| go_compat::parse_duration(&session.ttl).unwrap_or(0) == 0),
            fencing_token: lock.fencing_token,
            waiters: waiters.map(party).collect(),
            lock_delay_ms: lock_delay.and_then(|nanos| {
                Duration::from_nanos(nanos)
                    .min(LOCK_DELAY_MAX)
                    .as_millis()
                    .try_into()
                    .ok()
            }),
            ending: cause_of_delay(&lock, &endings_by_index).cloned(),
            key: lock.key,
            ..LockStatus::default()
        }
    };
    locks.into_iter().map(describe).collect()
}

/// Finds the ending that started a lock-delay. An ending does not list all keys of a session that had many.
fn cause_of_delay<'a>(lock: &KvLock, by_index: &BTreeMap<Option<u64>, Vec<&'a Value>>) -> Option<&'a Value> {
    let candidates = by_index
        .get(&Some(lock.modify_index))
        .filter(|_| lock.session.is_empty())?;
    let lists_key = |ending: &&Value| {
        let keys = ending["Locks"].as_array();
        keys.is_some_and(|keys| keys.iter().any(|key| *key == *lock.key))
    };
    match candidates[..] {
        [only] if only["LocksOmitted"] == true => Some(only),
        _ => candidates.iter().copied().find(lists_key),
    }
}

fn describe_fair_locks(entries: Vec<FairLockEntry>) -> impl Iterator<Item = LockStatus> {
    let mut locks = BTreeMap::new();
    for entry in entries {
        let lock = locks.entry(entry.name).or_insert_with_key(|name| LockStatus {
            key: name.clone(),
            r#type: LockType::Fair,
            ..LockStatus::default()
        });
        let party = Party {
            id: entry.index.to_string(),
            name: entry.value,
            node: None,
        };
        if entry.holds {
            (lock.holder, lock.fencing_token) = (Some(party), entry.fencing_token);
        } else {
            lock.waiters.push(party);
        }
    }
    locks.into_values()
}

async fn add_times(mut locks: &mut [LockStatus], client: &Client) -> Result<(), ClientError> {
    let mut result = Ok(());
    while !locks.is_empty() {
        let mut len_bytes = 0;
        let fitting = locks.iter().take_while(|lock| {
            len_bytes += lock.timer().2.len().max(NAME_MIN_BYTES);
            len_bytes <= TIMES_REQUEST_MAX_BYTES
        });
        let (batch, rest) = locks.split_at_mut(fitting.count().max(1));
        locks = rest;
        match add_batch_of_times(batch, client).await {
            Err(error) if error.is_retryable() => return Err(error),
            // One key may be too long for a request.
            outcome => result = result.and(outcome),
        }
    }
    result
}

async fn add_batch_of_times(locks: &mut [LockStatus], client: &Client) -> Result<(), ClientError> {
    let mut request = ApiRequest::get("locks/times");
    for (parameter, _, name) in locks.iter().map(LockStatus::timer) {
        request = request.with(parameter, name);
    }
    let times: Value = client.fetch(request).await?;
    for lock in locks {
        let (_, group, name) = lock.timer();
        let left_ms = times[group][name].as_u64();
        if lock.is_delayed() {
            lock.lock_delay_left_ms = left_ms;
        } else {
            lock.time_left_ms = left_ms;
        }
    }
    Ok(())
}

impl LockStatus {
    fn is_delayed(&self) -> bool {
        self.r#type == LockType::Kv && self.holder.is_none()
    }

    /// Identifies the lock's timer in `GET /v1/locks/times`: the query parameter, the field of the response, and
    /// the name in both.
    fn timer(&self) -> (&'static str, &'static str, &str) {
        match (self.r#type, &self.holder) {
            (LockType::Fair, _) => ("fair-lock", "FairLocks", &self.key),
            (LockType::Kv, Some(holder)) => ("session", "Sessions", &holder.id),
            (LockType::Kv, None) => ("key", "LockDelays", &self.key),
        }
    }

    fn row(&self) -> [String; 9] {
        let holder = self.holder.as_ref();
        let time_left = match self.time_left_ms {
            Some(ms) => format_ms(ms),
            None if self.never_expires => "no TTL".to_owned(),
            None => cell(holder.map(|_| "unknown")),
        };
        let lock_delay = match (self.lock_delay_left_ms, self.lock_delay_ms) {
            (Some(ms), _) => format!("{} left", format_ms(ms)),
            (None, _) if self.is_delayed() => "in effect".to_owned(),
            (None, ms) => cell(ms.map(format_ms).as_deref()),
        };
        [
            cell(Some(&self.key)),
            if self.r#type == LockType::Kv { "kv" } else { "fair" }.to_owned(),
            cell(holder.map(|holder| &*holder.id)),
            cell(holder.and_then(|holder| holder.node.as_deref())),
            time_left,
            cell(self.fencing_token.map(|token| token.to_string()).as_deref()),
            self.waiters.len().to_string(),
            lock_delay,
            cell(holder.and_then(|holder| holder.name.as_deref())),
        ]
    }
}

/// Prints the table, and below it the causes of lock-delays and the waiters.
fn print_locks(locks: &[LockStatus], ui: &mut Ui<'_>) -> CommandResult {
    let header = [
        "Key",
        "Type",
        "Holder",
        "Node",
        "Time Left",
        "Fencing Token",
        "Waiters",
        "Lock-Delay",
        "Name",
    ];
    let mut rows = vec![header.map(str::to_owned)];
    rows.extend(locks.iter().map(LockStatus::row));
    print_table(ui, &rows)?;
    // The number of keys of each ending that is yet to be explained.
    let mut unexplained = BTreeMap::<_, usize>::new();
    for ending in locks.iter().flat_map(|lock| &lock.ending) {
        *unexplained.entry(ending["ID"].as_str()).or_default() += 1;
    }
    for lock in locks {
        let key = printable(&lock.key);
        if let Some(ending) = &lock.ending
            && let Some(keys) = unexplained.remove(&ending["ID"].as_str())
        {
            let subject = match keys - 1 {
                0 => format!("{key} is"),
                others => format!("{key} and {} are", count(others, "other key")),
            };
            ui.line(format_args!(
                "\n{subject} in a lock-delay: {}",
                endings::explain(ending)
            ))?;
        }
        if !lock.waiters.is_empty() {
            ui.line(format_args!("\nWaiting for {key}:"))?;
            let row = |waiter: &Party| {
                [
                    String::new(),
                    waiter.id.clone(),
                    cell(waiter.node.as_deref()),
                    cell(waiter.name.as_deref()),
                ]
            };
            print_table(ui, &lock.waiters.iter().map(row).collect::<Vec<_>>())?;
        }
    }
    Ok(())
}

fn cell(text: Option<&str>) -> String {
    printable(text.filter(|text| !text.is_empty()).unwrap_or("-")).into_owned()
}

/// Formats a time, rounded up to tenths of a second.
fn format_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms.div_ceil(100).saturating_mul(100)))
}
