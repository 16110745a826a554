//! The state of one mirror run, the safety checks before it writes to the target cluster, and its progress
//! reports.

mod cutover;
mod key_sync;
mod replication;
mod session_migration;

use std::collections::BTreeSet;
use std::sync::Arc;

use indicatif::ProgressBar;
use lictor_client::Client;
use lictor_kv_diff::{Comparison, Difference};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::access_control::{acl_primary, target_weakness};
use crate::metrics::MirrorMetrics;
use crate::non_kv_resources::ResourceMirror;
use crate::proxy;
use crate::remote_store::LockStates;
use crate::remote_store::{RemoteStore, STATE_PREFIX};
use crate::txn_writer::{MirrorState, TxnWriter};
use crate::write_tracker::WriteTracker;
use crate::{Console, MirrorDataKind, MirrorError, MirrorOptions, Mode, Outcome, StepError};

/// Maximum number of differing keys that are listed individually.
const LISTED_DIFFERENCES_MAX: u64 = 20;
/// Labels for missing, changed and extra keys, in `-verify` and `-dry-run` output.
const VERIFY_LABELS: [&str; 3] = ["only in the source", "different", "only in the target"];
const DRY_RUN_LABELS: [&str; 3] = ["to create", "to update", "to delete"];

/// One run of `lictor mirror`, which copies keys from a source cluster to a target cluster. Its methods are
/// grouped by subject in the submodules.
struct Mirror {
    source: RemoteStore,
    target: RemoteStore,
    writer: TxnWriter,
    bar: ProgressBar,
    metrics: Arc<MirrorMetrics>,
    /// Numbers of keys written and deleted as of the last progress report.
    reported_counts: (u64, u64),
    /// The source cluster's KV index up to which all keys have been copied. 0 forces a comparison of all
    /// keys.
    synced_index: u64,
    /// Number of keys in the source cluster when all keys were last compared.
    key_count: u64,
    /// Lock holder and `LockIndex` of each source key that has ever been locked.
    locks: LockStates,
    /// Copies the non-KV resources selected with `-include`.
    resources: ResourceMirror,
    /// IDs of the sessions imported into the target cluster.
    imported_sessions: BTreeSet<String>,
    /// Wakes the replication loop when a `mirror -switch` command requests the cutover to the target cluster.
    cutover_requested: Arc<Notify>,
    /// Tracks the keys that API clients write through the mirror's proxy. `None` without `-listen`.
    write_tracker: Option<Arc<WriteTracker>>,
    /// Idle connections for concurrent reads from the source.
    readers: Vec<RemoteStore>,
    /// Time of the next scan of the source cluster for writes that bypassed the mirror's proxy.
    next_scan_at: Instant,
    /// Whether a sync step has started and not finished, so that its transactions may still be in flight.
    step_in_progress: bool,
    /// Whether the source cluster had no keys under the mirrored prefix at the last check.
    source_is_empty: bool,
}

/// Runs a mirror from `source` to `target` until its [`Mode`] is finished or a shutdown is requested.
/// Output goes to `console`, and `bar` shows the progress of a comparison.
///
/// # Errors
///
/// Returns an error if a safety check or a request fails. Once the mirror is replicating, it retries transient
/// failures instead.
pub async fn run(
    mut options: MirrorOptions,
    source: &Client,
    target: &Client,
    bar: &ProgressBar,
    console: &mut dyn Console,
) -> Result<Outcome, MirrorError> {
    let (mut mirror, saved_state) = Mirror::resume(&mut options, source, target, bar).await?;
    if options.mode == Mode::Verify {
        mirror.source.check_token().await?;
        let differ = mirror.print_differences(console, VERIFY_LABELS).await?;
        return Ok(Outcome::failure_if(differ));
    }
    if let Some(address) = &options.metrics_addr {
        let metrics = Arc::clone(&mirror.metrics);
        proxy::listen(address, move |stream| Arc::clone(&metrics).serve(stream)).await?;
    }
    let force = options.force;
    if let Mode::Proxy(address) = &options.mode
        && !force
        && saved_state
            .as_ref()
            .is_some_and(|saved_state| saved_state.is_switched && !saved_state.proxy_addr.is_empty())
    {
        return mirror.serve(address, None, true, console).await;
    }
    // Before writing anything, check that the source is reachable and that its token can read all keys.
    let is_empty = mirror.is_source_empty().await?;
    mirror.source.check_token().await?;
    if !options.allow_weaker_acls
        && let Some(reason) =
            target_weakness(&mut mirror.source, &mut mirror.target, options.include.is_empty()).await?
    {
        return Err(MirrorError::WeakerAccessControl { reason });
    }
    mirror.check_owns_acls(&options.include).await?;
    mirror.check_no_enclosing_mirror().await?;
    let resume_state = mirror.check_target(force).await?;
    if options.mode == Mode::DryRun {
        if is_empty {
            console.line("The source has no keys under the prefix; nothing to do")?;
        } else {
            mirror.print_differences(console, DRY_RUN_LABELS).await?;
        }
        return Ok(Outcome::Success);
    }
    if let Mode::Proxy(address) = &options.mode {
        return mirror.serve(address, resume_state, false, console).await;
    }
    let active_proxy = saved_state
        .as_ref()
        .filter(|saved_state| !saved_state.is_switched && !saved_state.proxy_addr.is_empty());
    if let Some(active_proxy) = active_proxy
        .filter(|active_proxy| options.mode == Mode::Cutover && active_proxy.from == mirror.writer.state.from)
    {
        return mirror.request_cutover(&active_proxy.proxy_addr, console).await;
    }
    if let Some(MirrorState {
        proxy_addr: active_proxy,
        ..
    }) = active_proxy.filter(|_| !force || options.mode == Mode::Cutover)
    {
        return Err(MirrorError::OtherProxy {
            address: active_proxy.clone(),
        });
    }
    let shutdown = console.listen_for_shutdown()?;
    mirror.claim_target(resume_state, console).await?;
    if options.mode == Mode::Cutover {
        return mirror.cut_over_without_proxy(console).await;
    }
    tokio::select! {
        result = mirror.replicate(console) => result?,
        () = shutdown => mirror.report_progress(console).await?,
    }
    Ok(Outcome::Success)
}

impl Mirror {
    /// Creates a mirror that inherits the `-include` and `-exclude` settings of earlier runs into the same
    /// prefix. Also returns the state that those runs saved, if any.
    async fn resume(
        options: &mut MirrorOptions,
        source: &Client,
        target: &Client,
        bar: &ProgressBar,
    ) -> Result<(Self, Option<MirrorState>), MirrorError> {
        let mut mirror = Self::new(options, source, target, bar)?;
        if mirror.source.client.address() == mirror.target.client.address() {
            return Err(MirrorError::SameCluster);
        }
        let saved_state = mirror.writer.load_state().await?;
        if let Some(saved_state) = saved_state
            .clone()
            .filter(|saved_state| saved_state.from_prefix == options.from_prefix)
        {
            if !options.force {
                options.include.extend(saved_state.include);
            }
            // Inherit the previous run's exclusions unless `-force` comes with a new `-exclude` list.
            // Forgetting `-exclude` must never delete the excluded keys from the target cluster.
            if !options.force || options.exclude.is_empty() {
                options.exclude.extend(saved_state.exclude);
            }
            mirror = Self::new(options, source, target, bar)?;
        }
        Ok((mirror, saved_state))
    }

    async fn check_owns_acls(&mut self, include: &[MirrorDataKind]) -> Result<(), MirrorError> {
        if (include.iter()).any(|kind| matches!(kind, MirrorDataKind::Tokens | MirrorDataKind::All))
            && let Some(primary) = acl_primary(&mut self.target).await?
        {
            return Err(MirrorError::SecondaryTarget { primary });
        }
        Ok(())
    }

    fn new(
        options: &MirrorOptions,
        source: &Client,
        target: &Client,
        bar: &ProgressBar,
    ) -> Result<Self, MirrorError> {
        let (from, to) = (options.from_prefix.as_str(), options.to_prefix.as_str());
        // Convert the exclusions to prefixes relative to the source or target prefix. The keys in which
        // mirrors save their own state are always excluded.
        let excluded = options.exclude.iter().map(String::as_str).chain([STATE_PREFIX]);
        let excluded = excluded.map(|name| (name, from)).chain([(STATE_PREFIX, to)]);
        let mut excluded_prefixes = Vec::new();
        for (name, prefix) in excluded {
            if prefix.starts_with(name) {
                return Err(MirrorError::NothingToCopy {
                    excluded: name.to_owned(),
                });
            }
            excluded_prefixes.extend(name.strip_prefix(prefix).map(str::to_owned));
        }
        let (source, target) = (source.clone(), target.clone());
        let state = MirrorState {
            from: source.address().to_string(),
            from_prefix: from.to_owned(),
            exclude: options.exclude.iter().cloned().collect(),
            include: options.include.iter().copied().collect(),
            run: uuid::Uuid::new_v4().to_string(),
            ..MirrorState::default()
        };
        let resources = ResourceMirror::new(&options.include, &target, format!("{STATE_PREFIX}{to}?copied"));
        Ok(Self {
            writer: TxnWriter::new(target.clone(), format!("{STATE_PREFIX}{to}"), state),
            source: RemoteStore::new(source, from, &excluded_prefixes),
            target: RemoteStore::new(target, to, &excluded_prefixes),
            bar: bar.clone(),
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
    async fn check_no_enclosing_mirror(&mut self) -> Result<(), MirrorError> {
        let (to, mut state_keys) = (
            self.target.full_key(""),
            RemoteStore::new(self.target.client.clone(), STATE_PREFIX, &[]),
        );
        for (outer, rest) in to.char_indices().map(|(at, _)| to.split_at(at)) {
            let entry = match state_keys.entry(outer).await {
                Ok(Some(entry)) => entry,
                // Ignore a permission error, because the target cluster's token may cover only this mirror's
                // own prefix.
                Ok(None) | Err(StepError::Permanent(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            let other: MirrorState = serde_json::from_slice(&entry.value).unwrap_or_default();
            let source_prefix = format!("{}{rest}", other.from_prefix);
            if !other.is_switched
                && !other
                    .exclude
                    .iter()
                    .any(|excluded| source_prefix.starts_with(excluded))
            {
                return Err(MirrorError::EnclosingMirror {
                    from: other.from,
                    outer_prefix: outer.to_owned(),
                    prefix: to.clone(),
                    exclude: source_prefix,
                });
            }
        }
        Ok(())
    }

    /// Checks that the mirrored prefix in the target cluster is safe to overwrite. Returns the state that an
    /// earlier run saved, if any.
    async fn check_target(&mut self, force: bool) -> Result<Option<MirrorState>, MirrorError> {
        let resume_state = self.writer.load_state().await?;
        if force {
            return Ok(None);
        }
        let current = &self.writer.state;
        if let Some(resume_state) = resume_state {
            if resume_state.is_switched {
                return Err(MirrorError::AlreadyCutOver {
                    index: resume_state.index,
                    from: current.from.clone(),
                });
            }
            if (&resume_state.from, &resume_state.from_prefix) != (&current.from, &current.from_prefix) {
                return Err(MirrorError::DifferentSource {
                    saved_from: resume_state.from,
                    saved_prefix: resume_state.from_prefix,
                    from: current.from.clone(),
                    prefix: current.from_prefix.clone(),
                });
            }
            return Ok(Some(resume_state));
        }
        match self.target.list_keys("", None).await?.names.first() {
            None => Ok(None),
            Some(name) => Err(MirrorError::TargetNotEmpty {
                key: self.target.full_key(name),
            }),
        }
    }

    /// Takes ownership of the target prefix by rewriting the key that holds the mirror's saved state, which
    /// makes the transactions of any earlier mirror fail. Then raises the target cluster's indexes above the
    /// source's.
    async fn claim_target(
        &mut self,
        resume_state: Option<MirrorState>,
        console: &mut dyn Console,
    ) -> Result<(), MirrorError> {
        if let Some(resume_state) = resume_state {
            self.writer.state.index = resume_state.index;
            self.writer.state.regressed_to_index = resume_state.regressed_to_index;
            self.writer.state.index_above = resume_state.index_above;
        }
        if let Err(error) = self.writer.fence().await {
            // The check-and-set on the saved mirror state may have raced with the previous mirror saving its
            // progress, so retry once.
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
        // If the mirror state that was just written to the target is also visible in the source, both
        // addresses lead to the same cluster. Ignore read errors, because the source token may not cover that
        // key.
        let key = format!("{STATE_PREFIX}{}", self.target.full_key(""));
        let mut source = RemoteStore::new(self.source.client.clone(), "", &[]);
        if let Ok(Some(entry)) = source.entry(&key).await
            && String::from_utf8_lossy(&entry.value).contains(&self.writer.state.run)
        {
            self.writer.delete_state().await?;
            return Err(MirrorError::SameCluster);
        }
        self.rebase_target_indexes(console).await
    }

    /// Compares the source with the target and prints the first differences, using one label per kind of
    /// difference. Returns `true` if there are any.
    async fn print_differences(
        &mut self,
        console: &mut dyn Console,
        labels: [&str; 3],
    ) -> Result<bool, MirrorError> {
        let (source, target) = (
            self.source.stream_entries("").await?,
            self.target.stream_entries("").await?,
        );
        let mut diff = Comparison::new(source, target).await?;
        let mut counts = [0; 3];
        while let Some(difference) = diff.next().await? {
            let kind = match difference {
                Difference::Missing(_) => 0,
                Difference::Changed { .. } => 1,
                Difference::Extra(_) => 2,
            };
            counts[kind] += 1;
            let store = if kind == 2 { &self.target } else { &self.source };
            if counts.iter().sum::<u64>() <= LISTED_DIFFERENCES_MAX {
                let name = store.full_key(difference.key());
                self.bar
                    .suspend(|| console.line(&format!("{}: {name}", labels[kind])))?;
            }
        }
        self.bar.finish_and_clear();
        let [missing, changed, extra] = counts;
        let total = missing + changed + extra;
        if total > LISTED_DIFFERENCES_MAX {
            console.line(&format!("and {} more", total - LISTED_DIFFERENCES_MAX))?;
        }
        if total == 0 {
            console.line(&format!(
                "Source and target are identical: {} keys",
                diff.wanted.count
            ))?;
        } else {
            console.line(&format!(
                "Compared {} source keys: {missing} {}, {changed} {}, {extra} {}",
                diff.wanted.count, labels[0], labels[1], labels[2]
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

    /// Prints a progress report, and saves in the target cluster the source index up to which keys have been
    /// copied.
    async fn report_progress(&mut self, console: &mut dyn Console) -> Result<(), MirrorError> {
        let (written, deleted) = self.unreported_counts();
        self.reported_counts = (self.reported_counts.0 + written, self.reported_counts.1 + deleted);
        let index = self.synced_index;
        let status = match index {
            0 => "The comparison of source and target keys is not yet complete".to_owned(),
            _ => format!("Target is synced to source index {index}"),
        };
        self.bar
            .suspend(|| console.flush_line(&format!("{status}: {written} written, {deleted} deleted")))?;
        if index > self.writer.state.index {
            self.writer.state.index = index;
            match self.writer.save_state().await {
                // Tolerate a transient failure to save the mirror's state: marking the step as interrupted
                // makes the next sync step save it again.
                Err(StepError::Transient(_)) => self.step_in_progress = true,
                saved => saved?,
            }
        }
        Ok(())
    }
}
