//! Implements `kv sync`, which makes the keys under a prefix equal to a directory or an export file.
//!
//! The command reads the whole [`source`], compares it with one consistent list of the prefix, and then sends the writes with
//! check-and-set. A bad source or a protected key is therefore known before the first write.

mod source;

use lictor_client::{ApiRequest, Client, KvEntry};
use lictor_kv_diff::{Comparison, Difference, EntryStream, Listing, is_url_safe};

use self::source::Source;
use super::plan::{Plan, Wording};
use super::{CommandError, Ui, count, dry_run_output, printable, strip_leading_slash};
use crate::args::kv::SyncArgs;
use crate::commands::incomplete_results::{AclHeaders, is_anonymous, warn_about_acls};
use crate::commands::{ExitCodeResult, query_failed};

/// The exit code of a dry run that has found differences.
const DRIFT_EXIT_CODE: u8 = 2;
const WORDING: Wording = Wording {
    noun: "sync",
    participle: "synced",
};

pub(super) async fn run(args: SyncArgs, ui: &mut Ui<'_>) -> ExitCodeResult {
    let (is_dry_run, prunes) = (args.dry_run.unwrap_or(false), args.prune.unwrap_or(false));
    let prefix = parse_prefix(&args.prefix)?;
    let source = Source::read(&args.source, &prefix, ui)?;
    if prunes && source.is_empty() {
        return Err(CommandError::error(
            "Refusing to prune, because the source has no keys. To delete them all, use `lictor kv delete -recurse`.",
        ));
    }
    if args.client.stale == Some(true) {
        return Err(CommandError::error(
            "Cannot sync with -stale, because a stale list could hide a difference.",
        ));
    }
    let client = ui.client(&args.client)?;
    let current = CurrentKeys::list(&client, &prefix, prunes, ui).await?;
    let mut plan = Plan::new(WORDING, is_dry_run);
    let comparison = Comparison::new(source, current).await?;
    fill_plan(&mut plan, comparison, &args, ui).await?;

    let prefix = printable(if prefix.is_empty() { "/" } else { &prefix });
    if plan.is_empty() {
        ui.line(format_args!("Nothing to write: {prefix} is up to date."))?;
        return Ok(0);
    }
    plan.warn_about_limits(ui)?;
    let (written, deleted) = (count(plan.writes, "key"), count(plan.deletes, "key"));
    if is_dry_run {
        ui.line(format_args!(
            "Dry run: the sync would write {written} and delete {deleted}. Nothing was written."
        ))?;
        return Ok(DRIFT_EXIT_CODE);
    }
    plan.apply(&client, ui).await?;
    ui.line(format_args!(
        "Success! Synced {prefix}: wrote {written} and deleted {deleted}."
    ))?;
    Ok(0)
}

/// Returns the prefix with a final slash, so that `app` does not include `application/`. `/` is the empty prefix.
fn parse_prefix(argument: &str) -> Result<String, CommandError> {
    if argument == "/" {
        return Ok(String::new());
    }
    let name = strip_leading_slash(argument);
    let prefix = format!("{}/", name.strip_suffix('/').unwrap_or(name));
    // Reject a prefix such as `config//`, which results from `config/$APP/` with an unset variable. The server would
    // normalize it to `config/`, and the sync would then affect all applications.
    if is_url_safe(&prefix) {
        return Ok(prefix);
    }
    Err(CommandError::error(format_args!(
        "Invalid prefix {argument:?}: it has an empty segment, \".\", \"..\" or an unprintable character. For all keys, use /."
    )))
}

/// Adds the differences to the plan, and warns about those that it skips. Fails if the sync would have to overwrite a
/// protected key, such as a locked one.
async fn fill_plan(
    plan: &mut Plan,
    mut comparison: Comparison<Source, CurrentKeys>,
    args: &SyncArgs,
    ui: &mut Ui<'_>,
) -> Result<(), CommandError> {
    let (mut blocked, mut unpruned) = (0, 0);
    while let Some(difference) = comparison.next().await? {
        let Some(difference) = comparison.wanted.reduce(difference) else {
            continue;
        };
        let (key, is_extra) = (printable(difference.key()), difference.wanted().is_none());
        match difference.current().and_then(protection) {
            _ if is_extra && args.prune != Some(true) => unpruned += 1,
            Some(reason) if is_extra => ui.warn(format_args!("Not deleting {key}: {reason}."))?,
            Some(reason) => {
                blocked += 1;
                ui.warn(format_args!("Cannot sync {key}: {reason}."))?;
            }
            None => add(plan, &difference, args.dry_run == Some(true), ui)?,
        }
    }
    if blocked > 0 {
        return Err(CommandError::error(format_args!(
            "Nothing was written, because the sync must not change {} of the source.",
            count(blocked, "key")
        )));
    }
    if unpruned > 0 {
        ui.warn(format_args!(
            "Keeping {} that the source lacks. See -prune.",
            count(unpruned, "key")
        ))?;
    }
    if comparison.current.invalid_names > 0 {
        let keys = count(comparison.current.invalid_names, "key");
        ui.warn(format_args!(
            "Warning: Ignoring {keys} whose name is not valid UTF-8."
        ))?;
    }
    Ok(())
}

fn add(
    plan: &mut Plan,
    difference: &Difference,
    is_dry_run: bool,
    ui: &mut Ui<'_>,
) -> Result<(), CommandError> {
    if is_dry_run {
        dry_run_output::print(difference, &mut ui.out)?;
    } else {
        dry_run_output::print_action(difference, &mut ui.out)?;
    }
    plan.push(difference)
}

/// Returns why the sync must not change this key, if a running client depends on it. If a client locks a key after the
/// sync has listed it, the check-and-set fails instead.
fn protection(entry: &KvEntry) -> Option<String> {
    match (&entry.session, &entry.ttl) {
        (Some(session), _) => Some(format!("it is locked by session {session}")),
        (_, Some(ttl)) => Some(format!("it has a TTL of {ttl}")),
        _ if entry.key.starts_with(lictor_mirror::STATE_PREFIX) => {
            Some("it holds the state of a mirror".to_owned())
        }
        _ => entry
            .is_semaphore()
            .then(|| "it belongs to a semaphore".to_owned()),
    }
}

/// The keys under the prefix, at one index.
struct CurrentKeys {
    prefix: String,
    entries: EntryStream,
    /// The number of keys that were skipped, because their names are not valid UTF-8.
    invalid_names: usize,
}

impl CurrentKeys {
    /// Starts to read the list. With `must_be_complete`, fails if ACLs may have hidden a part of it.
    async fn list(
        client: &Client,
        prefix: &str,
        must_be_complete: bool,
        ui: &mut Ui<'_>,
    ) -> Result<Self, CommandError> {
        let refuse = |reason| {
            CommandError::error(format_args!(
                "Refusing to prune, because {reason}. Use a token that can read all keys under the prefix."
            ))
        };
        if must_be_complete && is_anonymous(client).await {
            return Err(refuse(
                "the ACL token is missing or unknown, so keys may be hidden",
            ));
        }
        let request = ApiRequest::get(&format!("kv/{prefix}")).with("recurse", "");
        let response = client
            .stream_keys(request.with("explain", "").with("consistent", ""))
            .await;
        let response = response.map_err(query_failed)?;
        if must_be_complete && response.is_filtered {
            return Err(refuse("ACLs hide some keys"));
        }
        warn_about_acls(client, AclHeaders::from(&response), ui).await?;
        Ok(Self {
            prefix: prefix.to_owned(),
            entries: EntryStream::new(response),
            invalid_names: 0,
        })
    }
}

impl Listing for CurrentKeys {
    type Error = CommandError;

    async fn next(&mut self) -> Result<Option<KvEntry>, CommandError> {
        while let Some(next) = self.entries.next().await.map_err(query_failed)? {
            // Reject keys outside the prefix. An HTTP proxy that rewrites paths may have made the server list another
            // prefix, and `-prune` would then delete those keys.
            if !next.entry.key.starts_with(&self.prefix) {
                return Err(query_failed("the response has a key outside the prefix"));
            }
            if !next.is_key_lossy {
                return Ok(Some(next.entry));
            }
            self.invalid_names += 1;
        }
        Ok(None)
    }
}
