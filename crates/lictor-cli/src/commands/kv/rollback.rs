//! Implements `kv rollback`, which restores keys to their state at an earlier index.
//!
//! The command works in two phases. It first compares the state at the target index with the state at the start
//! of the command ([`listing`]), and stores the resulting writes in a [`Plan`]. It then sends them with
//! check-and-set. A key that cannot be rolled back is therefore known before the first write, and the
//! writes no longer depend on the history, which they could push beyond its size limit.

mod listing;

use lictor_client::{Client, KvEntry};

use self::listing::Comparison;
use super::plan::{Plan, Wording};
use super::{
    CommandError, CommandResult, Ui, count, dry_run_output, missing_key, optional_argument, printable,
    strip_leading_slash,
};
use crate::args::kv::RollbackArgs;
use crate::commands::incomplete_results::is_anonymous;

const WORDING: Wording = Wording {
    noun: "rollback",
    participle: "rolled back",
};

pub(super) async fn run(mut args: RollbackArgs, ui: &mut Ui<'_>) -> CommandResult {
    let key = strip_leading_slash(optional_argument(&args.key)?.unwrap_or_default());
    let (is_recursive, is_dry_run) = (args.recurse.unwrap_or(false), args.dry_run.unwrap_or(false));
    if key.is_empty() && !is_recursive {
        return Err(missing_key());
    }
    // A stale read could miss the very write that is to be undone.
    args.client.stale = None;
    let client = ui.client(&args.client)?;
    let mut comparison = if is_recursive {
        warn_if_anonymous(&client, ui).await?;
        listing::compare_prefix(&client, key, args.to).await?
    } else {
        listing::compare_key(&client, key, args.to).await?
    };
    if !is_recursive && !comparison.has_wanted() && !comparison.has_current() {
        ui.warn(format_args!(
            "Warning: The key {} exists neither now nor at index {}. To roll back a prefix, use -recurse.",
            printable(key),
            args.to
        ))?;
    } else if !is_recursive && key.ends_with('/') {
        ui.warn(
            "Warning: This rolls back only the folder's own key. To include the keys under it, use -recurse.",
        )?;
    }
    let mut plan = Plan::new(WORDING, is_dry_run);
    let is_complete = fill_plan(&mut plan, &mut comparison, is_dry_run, ui).await?;
    if !is_complete && args.partial != Some(true) {
        return Err(CommandError::error(
            "Some keys cannot be rolled back, so nothing was written. Use -partial to roll back the other keys.",
        ));
    }
    let (to, outcome) = (
        args.to,
        if is_complete {
            ""
        } else {
            ", except for the skipped keys"
        },
    );
    if plan.is_empty() {
        return Ok(ui.line(format_args!("Nothing differs from index {to}{outcome}."))?);
    }
    plan.warn_about_limits(ui)?;
    let (restored, deleted) = (count(plan.writes, "key"), count(plan.deletes, "key"));
    if is_dry_run {
        return Ok(ui.line(format_args!(
            "Dry run: the rollback would restore {restored} and delete {deleted}. Nothing was written."
        ))?);
    }
    plan.apply(&client, ui).await?;
    ui.line(format_args!(
        "Success! Rolled back to index {to}{outcome}: restored {restored} and deleted {deleted}."
    ))?;
    Ok(())
}

/// Adds each difference to the plan, or reports why it cannot be rolled back. Returns whether the plan is complete.
async fn fill_plan(
    plan: &mut Plan,
    comparison: &mut Comparison,
    is_dry_run: bool,
    ui: &mut Ui<'_>,
) -> Result<bool, CommandError> {
    let mut is_complete = true;
    let mut skip = |ui: &mut Ui<'_>, subject: &str, reason: &str| {
        is_complete = false;
        ui.warn(format_args!("Cannot roll back {}: {reason}", printable(subject)))
    };
    while let Some(difference) = comparison.next().await? {
        // A delete would end the lock, and a write would change the value that the holder relies on. A lock that
        // is acquired later changes the key's `ModifyIndex`, so the check-and-set detects it.
        if let Some(session) = difference.current().and_then(|entry| entry.session.as_ref()) {
            skip(
                ui,
                difference.key(),
                &format!("the key is locked by session {session}"),
            )?;
            continue;
        }
        if is_dry_run {
            dry_run_output::print(&difference, &mut ui.out)?;
        }
        if let Some(target) = difference.wanted()
            && target.session.is_some()
        {
            ui.warn(format_args!(
                "Warning: {} was locked at the target index. A rollback does not restore the lock.",
                printable(&target.key)
            ))?;
        }
        let expires = |entry: &KvEntry| entry.ttl.is_some() || entry.had_ttl;
        if difference
            .wanted()
            .is_some_and(|target| expires(target) || difference.current().is_some_and(expires))
        {
            ui.warn(format_args!(
                "Warning: {} has or had a TTL, and the rollback makes it permanent. To set a TTL again, use \
                 `lictor kv put -ttl`.",
                printable(difference.key())
            ))?;
        }
        plan.push(&difference)?;
    }
    for name in listing::unaddressable_keys(comparison) {
        skip(ui, name, "the key's name is not valid UTF-8, or contains U+FFFD")?;
    }
    if comparison.wanted.is_filtered || comparison.current.is_filtered {
        skip(
            ui,
            "the keys that ACLs hide",
            "the token lacks the permission to read them",
        )?;
    }
    Ok(is_complete)
}

/// Warns if ACLs are enabled and the client has no token. The server does not tell such a client that it omitted
/// keys from a list.
async fn warn_if_anonymous(client: &Client, ui: &mut Ui<'_>) -> CommandResult {
    if is_anonymous(client).await {
        ui.warn(
            "Warning: Without a valid ACL token, the rollback cannot detect keys that ACLs hide, and leaves \
             them unchanged.",
        )?;
    }
    Ok(())
}
