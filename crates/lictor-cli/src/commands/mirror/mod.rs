//! Implements `mirror`, which copies a running Consul cluster (the source) into another cluster (the target),
//! replicates changes, and cuts clients over to the target.
//!
//! ```text
//! source ──sorted keys──> KeyDiff <──sorted keys── target
//!                            └──differences──> TxnWriter ──transactions──> target
//! ```
//!
//! The comparison is stateless, so the next comparison repairs any interrupted step. The mirror stores its
//! state in a key on the target for safety checks: the source's index must never go backwards, and a target
//! that has been cut over must not be overwritten.
//!
//! After the initial copy, a blocking query waits for changes under the source prefix. With many keys, the
//! mirror descends only into prefixes whose index has increased. With `-listen`, the mirror also proxies
//! client requests (`proxy`), tracks their writes (`write_tracker`), and pauses them during the cutover.

mod adopt;
mod copy;
mod differences;
mod follow;
mod gate;
mod metrics;
mod parts;
mod side;
mod switch;
mod writer;
mod written;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Arc;

use differences::{Difference, Differences, Locks};
use indicatif::ProgressBar;
use metrics::Metrics;
use parts::Parts;
use side::{OWN, Side, Trouble};
use tokio::sync::Notify;
use tokio::time::Instant;
use writer::{Position, Writer};
use written::Written;

use super::kv::progress;
use super::process::Stops;
use super::{Exit, Failure, Outcome, Ui};
use crate::args::client::ClientArgs;
use crate::args::mirror::MirrorArgs;
use crate::client::Client;
use crate::client::endpoint::Endpoint;

/// Maximum number of differing keys that are listed individually.
const NAMED_MAX: u64 = 20;
/// Labels for missing, changed and extra keys, in `-verify` and `-dry-run` output.
const SIDES: [&str; 3] = ["only in the source", "different", "only in the target"];
const PLANS: [&str; 3] = ["to create", "to update", "to delete"];

impl From<Trouble> for Failure {
    fn from(trouble: Trouble) -> Self {
        match trouble {
            Trouble::Passes(why) | Trouble::Stays(why) => Self(why),
        }
    }
}

struct Mirror {
    source: Side,
    target: Side,
    writer: Writer,
    bar: ProgressBar,
    metrics: Arc<Metrics>,
    /// Values of the written and deleted counters at the last progress report.
    told: (u64, u64),
    /// Source index up to which all keys have been copied. 0 forces a full comparison.
    since: u64,
    /// Number of source keys at the last full comparison.
    size: u64,
    /// Lock state of the source keys that have ever been locked.
    locks: Locks,
    /// Copies the non-KV resources selected with `-include`.
    parts: Parts,
    /// IDs of the sessions imported into the target.
    adopted: BTreeSet<String>,
    /// Notified when a `mirror -switch` command requests the cutover.
    asked: Arc<Notify>,
    /// Tracks the writes that pass through the proxy. `None` without `-listen`.
    written: Option<Arc<Written>>,
    /// Idle connections for concurrent reads from the source.
    readers: Vec<Side>,
    /// Time of the next scan for writes that bypassed the proxy.
    look_at: Instant,
    /// Whether a sync step has started and not finished, so that its transactions may still be in flight.
    is_unsettled: bool,
    /// Whether the source had no keys at the last check.
    source_is_empty: bool,
}

pub(crate) async fn run(mut args: MirrorArgs, ui: &mut Ui<'_>) -> Exit {
    let given = [args.dry_run, args.verify, args.switch];
    if given.iter().filter(|given| **given == Some(true)).count() > 1 {
        return Err(Failure::error(
            "-dry-run, -verify and -switch are mutually exclusive",
        ));
    }
    if args.listen.is_some() && given.contains(&Some(true)) {
        return Err(Failure::error(
            "-listen cannot be combined with -dry-run, -verify or -switch; run -switch as a separate \
             command, and it finds the listening mirror automatically",
        ));
    }
    let (mut mirror, found) = Mirror::resumed(&mut args, ui).await?;
    if args.verify == Some(true) {
        mirror.source.check_token().await?;
        let differ = mirror.look(ui, SIDES).await?;
        return Ok(u8::from(differ));
    }
    if let Some(address) = &args.metrics_addr {
        let metrics = Arc::clone(&mirror.metrics);
        gate::listen(address, move |stream| Arc::clone(&metrics).serve(stream)).await?;
    }
    let force = args.force == Some(true);
    if let Some(address) = args.listen.as_deref().filter(|_| !force)
        && found
            .as_ref()
            .is_some_and(|found| found.is_switched && !found.serves.is_empty())
    {
        return mirror.serve(address, None, true, ui).await;
    }
    // Before writing anything, check that the source is reachable and that its token can read all keys.
    let is_empty = mirror.is_source_empty().await?;
    mirror.source.check_token().await?;
    mirror.check_outer().await?;
    let known = mirror.check_target(force).await?;
    if args.dry_run == Some(true) {
        if is_empty {
            ui.line("The source has no keys under the prefix; nothing to do")?;
        } else {
            mirror.look(ui, PLANS).await?;
        }
        return Ok(0);
    }
    if let Some(address) = &args.listen {
        return mirror.serve(address, known, false, ui).await;
    }
    let at_work = found
        .as_ref()
        .filter(|found| !found.is_switched && !found.serves.is_empty());
    if let Some(at_work) =
        at_work.filter(|at_work| args.switch == Some(true) && at_work.from == mirror.writer.position.from)
    {
        return mirror.ask_for_switch(&at_work.serves, ui).await;
    }
    if let Some(Position { serves: at_work, .. }) = at_work.filter(|_| !force || args.switch == Some(true)) {
        return Err(Failure(format!(
            "Error! Another mirror is proxying clients at {at_work}, and starting this one would \
             stop its replication. To replace it, start this mirror with -listen, or use -force \
             without -switch"
        )));
    }
    let mut stops = Stops::new()?;
    mirror.begin(known, ui).await?;
    if args.switch == Some(true) {
        return mirror.switch(ui).await;
    }
    tokio::select! {
        done = mirror.follow(ui) => done?,
        _ = stops.next() => mirror.tell_where(ui).await?,
    }
    Ok(0)
}

fn itself() -> Failure {
    Failure::error("The source and the target are the same cluster")
}

/// Resolves the connection settings for the source. The target's token, basic auth and TLS server name from
/// the environment are not used for the source.
fn source_endpoint(args: &MirrorArgs, ui: &Ui<'_>) -> Result<Endpoint, Failure> {
    let of_target = ["_TOKEN", "_TOKEN_FILE", "_AUTH", "_TLS_SERVER_NAME"];
    let env = |name: &str| -> Option<OsString> {
        let is_shared = !of_target.iter().any(|end| name.ends_with(end));
        is_shared.then(|| (ui.env)(name)).flatten()
    };
    let client = ClientArgs {
        http_addr: Some(args.from.clone()),
        token: args.from_token.clone(),
        token_file: args.from_token_file.clone(),
        ca_file: args.from_ca_file.clone().or_else(|| args.client.ca_file.clone()),
        ca_path: args.client.ca_path.clone(),
        client_cert: args.client.client_cert.clone(),
        client_key: args.client.client_key.clone(),
        ..ClientArgs::default()
    };
    Endpoint::resolve(&client, &env).map_err(Failure::error)
}

impl Mirror {
    /// Creates a mirror that inherits the `-include` and `-exclude` settings of earlier runs into the same
    /// prefix. Also returns the state that those runs saved, if any.
    async fn resumed(args: &mut MirrorArgs, ui: &mut Ui<'_>) -> Result<(Self, Option<Position>), Failure> {
        let mut mirror = Self::new(args, ui)?;
        if mirror.source.client.address() == mirror.target.client.address() {
            return Err(itself());
        }
        let found = mirror.writer.found().await?;
        if let Some(found) = found
            .clone()
            .filter(|found| found.from_prefix == args.from_prefix)
        {
            if args.force != Some(true) {
                args.include.extend(found.include);
            }
            // `-force` can replace the exclusions. An empty list still inherits them, so that omitting
            // `-exclude` never deletes keys.
            if args.force != Some(true) || args.exclude.is_empty() {
                args.exclude.extend(found.exclude);
            }
            mirror = Self::new(args, ui)?;
        }
        Ok((mirror, found))
    }

    fn new(args: &MirrorArgs, ui: &mut Ui<'_>) -> Result<Self, Failure> {
        if args.from.is_empty() {
            return Err(Failure::error(
                "Missing -from, the address of the source Consul cluster",
            ));
        }
        let (from, to) = (args.from_prefix.as_str(), args.to_prefix.as_str());
        // Convert the exclusions to prefixes relative to the source or target prefix. The mirror's state keys
        // are always excluded.
        let excluded = args.exclude.iter().map(String::as_str).chain([OWN]);
        let excluded = excluded.map(|name| (name, from)).chain([(OWN, to)]);
        let mut beginnings = Vec::new();
        for (name, prefix) in excluded {
            if prefix.starts_with(name) {
                return Err(Failure(format!(
                    "Error! Nothing to copy: the entire mirrored prefix is under the excluded prefix \
                     {name:?}"
                )));
            }
            beginnings.extend(name.strip_prefix(prefix).map(str::to_owned));
        }
        let source = Client::new(source_endpoint(args, ui)?).map_err(Failure::error)?;
        let target = ui.client(&ClientArgs {
            stale: None,
            ..args.client.clone()
        })?;
        let position = Position {
            from: source.address().to_string(),
            from_prefix: from.to_owned(),
            exclude: args.exclude.iter().cloned().collect(),
            include: args.include.iter().copied().collect(),
            run: uuid::Uuid::new_v4().to_string(),
            ..Position::default()
        };
        let parts = Parts::new(&args.include, &target, format!("{OWN}{to}?copied"));
        Ok(Self {
            writer: Writer::new(target.another(), format!("{OWN}{to}"), position),
            source: Side::new(source, from, &beginnings),
            target: Side::new(target, to, &beginnings),
            bar: progress(ui, None, "comparing"),
            metrics: Arc::default(),
            told: (0, 0),
            since: 0,
            size: 0,
            locks: Locks::new(),
            parts,
            adopted: BTreeSet::new(),
            asked: Arc::default(),
            written: None,
            readers: Vec::new(),
            look_at: Instant::now(),
            is_unsettled: false,
            source_is_empty: false,
        })
    }

    /// Fails if the target prefix is inside the prefix of another active mirror, which would delete the keys
    /// copied by this one.
    async fn check_outer(&mut self) -> Outcome {
        let (to, mut own) = (
            self.target.full(""),
            Side::new(self.target.client.another(), OWN, &[]),
        );
        for (outer, rest) in to.char_indices().map(|(at, _)| to.split_at(at)) {
            let entry = match own.entry(outer).await {
                Ok(Some(entry)) => entry,
                // The token may be restricted to this mirror's own prefix.
                Ok(None) | Err(Trouble::Stays(_)) => continue,
                Err(trouble) => return Err(trouble.into()),
            };
            let other: Position = serde_json::from_slice(&entry.bytes()?).unwrap_or_default();
            let there = format!("{}{rest}", other.from_prefix);
            if !other.is_switched && !other.exclude.iter().any(|left| there.starts_with(left)) {
                return Err(Failure(format!(
                    "Error! A mirror of {} writes to {outer:?} and would delete the keys under \
                     {to:?}. Cut that mirror over with -switch first, or restart it with \
                     -exclude={there}",
                    other.from
                )));
            }
        }
        Ok(())
    }

    /// Checks that the target prefix is safe to overwrite. Returns the saved state to resume from, if any.
    async fn check_target(&mut self, force: bool) -> Result<Option<Position>, Failure> {
        let known = self.writer.found().await?;
        if force {
            return Ok(None);
        }
        let own = &self.writer.position;
        if let Some(known) = known {
            if known.is_switched {
                return Err(Failure(format!(
                    "Error! The target was cut over at index {} and is now independent. Use -force \
                     to make it a copy of {} again, which discards all writes since the cutover",
                    known.index, own.from
                )));
            }
            if (&known.from, &known.from_prefix) != (&own.from, &own.from_prefix) {
                return Err(Failure(format!(
                    "Error! The target already mirrors {} (prefix {:?}). Use -force to make it a \
                     copy of {} (prefix {:?}) instead",
                    known.from, known.from_prefix, own.from, own.from_prefix
                )));
            }
            return Ok(Some(known));
        }
        match self.target.names("", None).await?.names.first() {
            None => Ok(None),
            Some(name) => Err(Failure(format!(
                "Error! The target already has keys under the prefix, such as {:?}, and mirroring \
                 would delete those that the source lacks. Use a different -to-prefix, or -force to \
                 proceed (preview with -force -dry-run)",
                self.target.full(name)
            ))),
        }
    }

    /// Claims the target by writing the mirror's state key, which fences off any earlier mirror. Then rebases
    /// the target's indexes.
    async fn begin(&mut self, known: Option<Position>, ui: &mut Ui<'_>) -> Outcome {
        if let Some(known) = known {
            self.writer.position.index = known.index;
            self.writer.position.fell_to = known.fell_to;
            self.writer.position.index_above = known.index_above;
        }
        if let Err(trouble) = self.writer.begin().await {
            // The check-and-set may have raced with the previous mirror saving its progress, so retry once.
            if self.writer.found().await?.is_none_or(|found| found.is_switched) {
                return Err(trouble.into());
            }
            self.writer.save().await?;
        }
        // If the source also has the state key that was just written, both addresses lead to the same
        // cluster. Ignore read errors, because the source token may not cover that key.
        let key = format!("{OWN}{}", self.target.full(""));
        let mut source = Side::new(self.source.client.another(), "", &[]);
        if let Ok(Some(entry)) = source.entry(&key).await
            && let Ok(value) = entry.bytes()
            && String::from_utf8_lossy(&value).contains(&self.writer.position.run)
        {
            self.writer.forget().await?;
            return Err(itself());
        }
        self.rise(ui).await
    }

    /// Compares the source with the target and prints the first differences, using one label per kind of
    /// difference. Returns `true` if there are any.
    async fn look(&mut self, ui: &mut Ui<'_>, words: [&str; 3]) -> Result<bool, Failure> {
        let (source, target) = (self.source.rows("").await?, self.target.rows("").await?);
        let mut differences = Differences::new(source, target).await?;
        let mut counts = [0; 3];
        while let Some(difference) = differences.next().await? {
            let (kind, name) = match &difference {
                Difference::Missing(entry) => (0, &entry.key),
                Difference::Changed(entry) => (1, &entry.key),
                Difference::Extra(name) => (2, name),
            };
            counts[kind] += 1;
            let side = if kind == 2 { &self.target } else { &self.source };
            if counts.iter().sum::<u64>() <= NAMED_MAX {
                let name = side.full(name);
                self.bar
                    .suspend(|| ui.line(format_args!("{}: {name}", words[kind])))?;
            }
        }
        self.bar.finish_and_clear();
        let [missing, changed, extra] = counts;
        let total = missing + changed + extra;
        if total > NAMED_MAX {
            ui.line(format_args!("and {} more", total - NAMED_MAX))?;
        }
        if total == 0 {
            ui.line(format_args!(
                "Source and target are identical: {} keys",
                differences.keys
            ))?;
        } else {
            ui.line(format_args!(
                "Compared {} source keys: {missing} {}, {changed} {}, {extra} {}",
                differences.keys, words[0], words[1], words[2]
            ))?;
        }
        Ok(total > 0)
    }

    /// Returns the number of keys written and deleted since the last progress report.
    fn untold(&self) -> (u64, u64) {
        (
            self.metrics.written.get() - self.told.0,
            self.metrics.deleted.get() - self.told.1,
        )
    }

    /// Prints a progress report and saves the synced index in the mirror's state key.
    async fn tell_where(&mut self, ui: &mut Ui<'_>) -> Outcome {
        let (written, deleted) = self.untold();
        self.told = (self.told.0 + written, self.told.1 + deleted);
        let index = self.since;
        let up_to = match index {
            0 => "Full comparison not yet complete".to_owned(),
            _ => format!("Synced to index {index}"),
        };
        self.bar
            .suspend(|| ui.tell(format_args!("{up_to}: {written} written, {deleted} deleted")))?;
        if index > self.writer.position.index {
            self.writer.position.index = index;
            match self.writer.save().await {
                // The next sync step saves the state again.
                Err(Trouble::Passes(_)) => self.is_unsettled = true,
                saved => saved?,
            }
        }
        Ok(())
    }
}
