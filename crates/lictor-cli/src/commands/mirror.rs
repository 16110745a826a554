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

mod cutover;
mod diff;
mod key_sync;
mod metrics;
mod proxy;
mod remote_store;
mod replication;
mod resources;
mod session_migration;
mod txn_writer;
mod write_tracker;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Arc;

use indicatif::ProgressBar;
use lictor_client::Client;
use lictor_client::Endpoint;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::kv::progress_bar;
use super::signals::ShutdownSignals;
use super::{CommandError, CommandResult, ExitCodeResult, Ui};
use crate::args::client::ClientArgs;
use crate::args::mirror::MirrorArgs;
use diff::{Difference, KeyDiff, LockStates};
use metrics::MirrorMetrics;
use remote_store::{MirrorError, RemoteStore, STATE_PREFIX};
use resources::ResourceMirror;
use txn_writer::{MirrorState, TxnWriter};
use write_tracker::WriteTracker;

/// Maximum number of differing keys that are listed individually.
const LISTED_DIFFERENCES_MAX: u64 = 20;
/// Labels for missing, changed and extra keys, in `-verify` and `-dry-run` output.
const VERIFY_LABELS: [&str; 3] = ["only in the source", "different", "only in the target"];
const DRY_RUN_LABELS: [&str; 3] = ["to create", "to update", "to delete"];

impl From<MirrorError> for CommandError {
    fn from(error: MirrorError) -> Self {
        match error {
            MirrorError::Transient(reason) | MirrorError::Permanent(reason) => Self(reason),
        }
    }
}

struct Mirror {
    source: RemoteStore,
    target: RemoteStore,
    writer: TxnWriter,
    bar: ProgressBar,
    metrics: Arc<MirrorMetrics>,
    /// Values of the written and deleted counters at the last progress report.
    reported_counts: (u64, u64),
    /// Source index up to which all keys have been copied. 0 forces a full comparison.
    synced_index: u64,
    /// Number of source keys at the last full comparison.
    key_count: u64,
    /// Lock state of the source keys that have ever been locked.
    locks: LockStates,
    /// Copies the non-KV resources selected with `-include`.
    resources: ResourceMirror,
    /// IDs of the sessions imported into the target.
    imported_sessions: BTreeSet<String>,
    /// Notified when a `mirror -switch` command requests the cutover.
    cutover_requested: Arc<Notify>,
    /// Tracks the writes that pass through the proxy. `None` without `-listen`.
    write_tracker: Option<Arc<WriteTracker>>,
    /// Idle connections for concurrent reads from the source.
    readers: Vec<RemoteStore>,
    /// Time of the next scan for writes that bypassed the proxy.
    next_scan_at: Instant,
    /// Whether a sync step has started and not finished, so that its transactions may still be in flight.
    step_in_progress: bool,
    /// Whether the source had no keys at the last check.
    source_is_empty: bool,
}

pub(crate) async fn run(mut args: MirrorArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let modes = [args.dry_run, args.verify, args.switch];
    if modes.iter().filter(|modes| **modes == Some(true)).count() > 1 {
        return Err(CommandError::error(
            "-dry-run, -verify and -switch are mutually exclusive",
        ));
    }
    if args.listen.is_some() && modes.contains(&Some(true)) {
        return Err(CommandError::error(
            "-listen cannot be combined with -dry-run, -verify or -switch; run -switch as a separate \
             command, and it finds the listening mirror automatically",
        ));
    }
    let (mut mirror, saved_state) = Mirror::resume(&mut args, ui).await?;
    if args.verify == Some(true) {
        mirror.source.check_token().await?;
        let differ = mirror.print_differences(ui, VERIFY_LABELS).await?;
        return Ok(u8::from(differ));
    }
    if let Some(address) = &args.metrics_addr {
        let metrics = Arc::clone(&mirror.metrics);
        proxy::listen(address, move |stream| Arc::clone(&metrics).serve(stream)).await?;
    }
    let force = args.force == Some(true);
    if let Some(address) = args.listen.as_deref().filter(|_| !force)
        && saved_state
            .as_ref()
            .is_some_and(|saved_state| saved_state.is_switched && !saved_state.proxy_addr.is_empty())
    {
        return mirror.serve(address, None, true, ui).await;
    }
    // Before writing anything, check that the source is reachable and that its token can read all keys.
    let is_empty = mirror.is_source_empty().await?;
    mirror.source.check_token().await?;
    mirror.check_no_enclosing_mirror().await?;
    let resume_state = mirror.check_target(force).await?;
    if args.dry_run == Some(true) {
        if is_empty {
            ui.line("The source has no keys under the prefix; nothing to do")?;
        } else {
            mirror.print_differences(ui, DRY_RUN_LABELS).await?;
        }
        return Ok(0);
    }
    if let Some(address) = &args.listen {
        return mirror.serve(address, resume_state, false, ui).await;
    }
    let active_proxy = saved_state
        .as_ref()
        .filter(|saved_state| !saved_state.is_switched && !saved_state.proxy_addr.is_empty());
    if let Some(active_proxy) = active_proxy
        .filter(|active_proxy| args.switch == Some(true) && active_proxy.from == mirror.writer.state.from)
    {
        return mirror.request_cutover(&active_proxy.proxy_addr, ui).await;
    }
    if let Some(MirrorState {
        proxy_addr: active_proxy,
        ..
    }) = active_proxy.filter(|_| !force || args.switch == Some(true))
    {
        return Err(CommandError(format!(
            "Error! Another mirror is proxying clients at {active_proxy}, and starting this one \
             would stop its replication. To replace it, start this mirror with -listen, or use \
             -force without -switch"
        )));
    }
    let mut signals = ShutdownSignals::new()?;
    mirror.claim_target(resume_state, ui).await?;
    if args.switch == Some(true) {
        return mirror.cut_over_without_proxy(ui).await;
    }
    tokio::select! {
        result = mirror.follow(ui) => result?,
        _ = signals.next() => mirror.report_progress(ui).await?,
    }
    Ok(0)
}

fn same_cluster_error() -> CommandError {
    CommandError::error("The source and the target are the same cluster")
}

/// Resolves the connection settings for the source. The target's token, basic auth and TLS server name from
/// the environment are not used for the source.
fn source_endpoint(args: &MirrorArgs, ui: &Ui<'_>) -> Result<Endpoint, CommandError> {
    let target_only_suffixes = ["_TOKEN", "_TOKEN_FILE", "_AUTH", "_TLS_SERVER_NAME"];
    let env = |name: &str| -> Option<OsString> {
        let is_shared = !target_only_suffixes.iter().any(|suffix| name.ends_with(suffix));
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
    Endpoint::resolve(&client.to_options(), &env).map_err(CommandError::error)
}

impl Mirror {
    /// Creates a mirror that inherits the `-include` and `-exclude` settings of earlier runs into the same
    /// prefix. Also returns the state that those runs saved, if any.
    async fn resume(
        args: &mut MirrorArgs,
        ui: &mut Ui<'_>,
    ) -> Result<(Self, Option<MirrorState>), CommandError> {
        let mut mirror = Self::new(args, ui)?;
        if mirror.source.client.address() == mirror.target.client.address() {
            return Err(same_cluster_error());
        }
        let saved_state = mirror.writer.load_state().await?;
        if let Some(saved_state) = saved_state
            .clone()
            .filter(|saved_state| saved_state.from_prefix == args.from_prefix)
        {
            if args.force != Some(true) {
                args.include.extend(saved_state.include);
            }
            // `-force` can replace the exclusions. An empty list still inherits them, so that omitting
            // `-exclude` never deletes keys.
            if args.force != Some(true) || args.exclude.is_empty() {
                args.exclude.extend(saved_state.exclude);
            }
            mirror = Self::new(args, ui)?;
        }
        Ok((mirror, saved_state))
    }

    fn new(args: &MirrorArgs, ui: &mut Ui<'_>) -> Result<Self, CommandError> {
        if args.from.is_empty() {
            return Err(CommandError::error(
                "Missing -from, the address of the source Consul cluster",
            ));
        }
        let (from, to) = (args.from_prefix.as_str(), args.to_prefix.as_str());
        // Convert the exclusions to prefixes relative to the source or target prefix. The mirror's state keys
        // are always excluded.
        let excluded = args.exclude.iter().map(String::as_str).chain([STATE_PREFIX]);
        let excluded = excluded.map(|name| (name, from)).chain([(STATE_PREFIX, to)]);
        let mut excluded_prefixes = Vec::new();
        for (name, prefix) in excluded {
            if prefix.starts_with(name) {
                return Err(CommandError(format!(
                    "Error! Nothing to copy: the entire mirrored prefix is under the excluded prefix \
                     {name:?}"
                )));
            }
            excluded_prefixes.extend(name.strip_prefix(prefix).map(str::to_owned));
        }
        let source = Client::new(source_endpoint(args, ui)?).map_err(CommandError::error)?;
        let target = ui.client(&ClientArgs {
            stale: None,
            ..args.client.clone()
        })?;
        let state = MirrorState {
            from: source.address().to_string(),
            from_prefix: from.to_owned(),
            exclude: args.exclude.iter().cloned().collect(),
            include: args.include.iter().copied().collect(),
            run: uuid::Uuid::new_v4().to_string(),
            ..MirrorState::default()
        };
        let resources = ResourceMirror::new(&args.include, &target, format!("{STATE_PREFIX}{to}?copied"));
        Ok(Self {
            writer: TxnWriter::new(target.with_new_connection(), format!("{STATE_PREFIX}{to}"), state),
            source: RemoteStore::new(source, from, &excluded_prefixes),
            target: RemoteStore::new(target, to, &excluded_prefixes),
            bar: progress_bar(ui, None, "comparing"),
            metrics: Arc::default(),
            reported_counts: (0, 0),
            synced_index: 0,
            key_count: 0,
            locks: LockStates::new(),
            resources,
            imported_sessions: BTreeSet::new(),
            cutover_requested: Arc::default(),
            write_tracker: None,
            readers: Vec::new(),
            next_scan_at: Instant::now(),
            step_in_progress: false,
            source_is_empty: false,
        })
    }

    /// Fails if the target prefix is inside the prefix of another active mirror, which would delete the keys
    /// copied by this one.
    async fn check_no_enclosing_mirror(&mut self) -> CommandResult {
        let (to, mut state_keys) = (
            self.target.full_key(""),
            RemoteStore::new(self.target.client.with_new_connection(), STATE_PREFIX, &[]),
        );
        for (outer, rest) in to.char_indices().map(|(at, _)| to.split_at(at)) {
            let entry = match state_keys.entry(outer).await {
                Ok(Some(entry)) => entry,
                // The token may be restricted to this mirror's own prefix.
                Ok(None) | Err(MirrorError::Permanent(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            let other: MirrorState =
                serde_json::from_slice(&entry.bytes().map_err(|error| CommandError(error.to_string()))?)
                    .unwrap_or_default();
            let source_prefix = format!("{}{rest}", other.from_prefix);
            if !other.is_switched
                && !other
                    .exclude
                    .iter()
                    .any(|excluded| source_prefix.starts_with(excluded))
            {
                return Err(CommandError(format!(
                    "Error! A mirror of {} writes to {outer:?} and would delete the keys under \
                     {to:?}. Cut that mirror over with -switch first, or restart it with \
                     -exclude={source_prefix}",
                    other.from
                )));
            }
        }
        Ok(())
    }

    /// Checks that the target prefix is safe to overwrite. Returns the saved state to resume from, if any.
    async fn check_target(&mut self, force: bool) -> Result<Option<MirrorState>, CommandError> {
        let resume_state = self.writer.load_state().await?;
        if force {
            return Ok(None);
        }
        let current = &self.writer.state;
        if let Some(resume_state) = resume_state {
            if resume_state.is_switched {
                return Err(CommandError(format!(
                    "Error! The target was cut over at index {} and is now independent. Use -force \
                     to make it a copy of {} again, which discards all writes since the cutover",
                    resume_state.index, current.from
                )));
            }
            if (&resume_state.from, &resume_state.from_prefix) != (&current.from, &current.from_prefix) {
                return Err(CommandError(format!(
                    "Error! The target already mirrors {} (prefix {:?}). Use -force to make it a \
                     copy of {} (prefix {:?}) instead",
                    resume_state.from, resume_state.from_prefix, current.from, current.from_prefix
                )));
            }
            return Ok(Some(resume_state));
        }
        match self.target.list_keys("", None).await?.names.first() {
            None => Ok(None),
            Some(name) => Err(CommandError(format!(
                "Error! The target already has keys under the prefix, such as {:?}, and mirroring \
                 would delete those that the source lacks. Use a different -to-prefix, or -force to \
                 proceed (preview with -force -dry-run)",
                self.target.full_key(name)
            ))),
        }
    }

    /// Claims the target by writing the mirror's state key, which fences off any earlier mirror. Then rebases
    /// the target's indexes.
    async fn claim_target(&mut self, resume_state: Option<MirrorState>, ui: &mut Ui<'_>) -> CommandResult {
        if let Some(resume_state) = resume_state {
            self.writer.state.index = resume_state.index;
            self.writer.state.regressed_to_index = resume_state.regressed_to_index;
            self.writer.state.index_above = resume_state.index_above;
        }
        if let Err(error) = self.writer.fence().await {
            // The check-and-set may have raced with the previous mirror saving its progress, so retry once.
            if self
                .writer
                .load_state()
                .await?
                .is_none_or(|saved_state| saved_state.is_switched)
            {
                return Err(error.into());
            }
            self.writer.save_state().await?;
        }
        // If the source also has the state key that was just written, both addresses lead to the same
        // cluster. Ignore read errors, because the source token may not cover that key.
        let key = format!("{STATE_PREFIX}{}", self.target.full_key(""));
        let mut source = RemoteStore::new(self.source.client.with_new_connection(), "", &[]);
        if let Ok(Some(entry)) = source.entry(&key).await
            && let Ok(value) = entry.bytes()
            && String::from_utf8_lossy(&value).contains(&self.writer.state.run)
        {
            self.writer.delete_state().await?;
            return Err(same_cluster_error());
        }
        self.rebase_target_indexes(ui).await
    }

    /// Compares the source with the target and prints the first differences, using one label per kind of
    /// difference. Returns `true` if there are any.
    async fn print_differences(&mut self, ui: &mut Ui<'_>, labels: [&str; 3]) -> Result<bool, CommandError> {
        let (source, target) = (
            self.source.stream_entries("").await?,
            self.target.stream_entries("").await?,
        );
        let mut diff = KeyDiff::new(source, target).await?;
        let mut counts = [0; 3];
        while let Some(difference) = diff.next().await? {
            let (kind, name) = match &difference {
                Difference::Missing(entry) => (0, &entry.key),
                Difference::Changed(entry) => (1, &entry.key),
                Difference::Extra(name) => (2, name),
            };
            counts[kind] += 1;
            let store = if kind == 2 { &self.target } else { &self.source };
            if counts.iter().sum::<u64>() <= LISTED_DIFFERENCES_MAX {
                let name = store.full_key(name);
                self.bar
                    .suspend(|| ui.line(format_args!("{}: {name}", labels[kind])))?;
            }
        }
        self.bar.finish_and_clear();
        let [missing, changed, extra] = counts;
        let total = missing + changed + extra;
        if total > LISTED_DIFFERENCES_MAX {
            ui.line(format_args!("and {} more", total - LISTED_DIFFERENCES_MAX))?;
        }
        if total == 0 {
            ui.line(format_args!(
                "Source and target are identical: {} keys",
                diff.keys
            ))?;
        } else {
            ui.line(format_args!(
                "Compared {} source keys: {missing} {}, {changed} {}, {extra} {}",
                diff.keys, labels[0], labels[1], labels[2]
            ))?;
        }
        Ok(total > 0)
    }

    /// Returns the number of keys written and deleted since the last progress report.
    fn unreported_counts(&self) -> (u64, u64) {
        (
            self.metrics.written.get() - self.reported_counts.0,
            self.metrics.deleted.get() - self.reported_counts.1,
        )
    }

    /// Prints a progress report and saves the synced index in the mirror's state key.
    async fn report_progress(&mut self, ui: &mut Ui<'_>) -> CommandResult {
        let (written, deleted) = self.unreported_counts();
        self.reported_counts = (self.reported_counts.0 + written, self.reported_counts.1 + deleted);
        let index = self.synced_index;
        let status = match index {
            0 => "Full comparison not yet complete".to_owned(),
            _ => format!("Synced to index {index}"),
        };
        self.bar
            .suspend(|| ui.flush_line(format_args!("{status}: {written} written, {deleted} deleted")))?;
        if index > self.writer.state.index {
            self.writer.state.index = index;
            match self.writer.save_state().await {
                // The next sync step saves the state again.
                Err(MirrorError::Transient(_)) => self.step_in_progress = true,
                saved => saved?,
            }
        }
        Ok(())
    }
}
