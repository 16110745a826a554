//! Implements `lictor recover` and Consul's `peers.json` recovery, which restart a cluster from one surviving
//! server after permanent quorum loss.

use std::collections::BTreeSet;
use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, bail};
use lictor_cli::RecoverArgs;
use lictor_peer::ClusterId;
use lictor_proto::RaftId;
use lictor_proto::v1::ServerRow;
use lictor_store::{DataDir, SurvivingServer};
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_gid, set_thread_groups, set_thread_uid};
use uuid::Uuid;

/// Reports the contents of the data directories, and makes the server with the most up-to-date log the only
/// member of a new cluster.
pub(crate) fn run(args: &RecoverArgs, out: &mut dyn Write) -> anyhow::Result<()> {
    lictor_agent::umask::restrict_to_owner();
    if let Some(first) = args.data_dirs.first() {
        become_owner(first)
            .with_context(|| format!("failed to switch to the user that owns {}", first.display()))?;
    }
    let mut named = BTreeSet::new();
    for path in args
        .data_dirs
        .iter()
        .filter_map(|path| fs::canonicalize(path).ok())
    {
        if let Some(path) = named.replace(path) {
            bail!("data directory {} is specified more than once", path.display());
        }
    }
    let dirs = args.data_dirs.iter().map(|path| DataDir::open_existing(path));
    let dirs: Vec<_> = dirs.collect::<Result<_, _>>()?;
    recover_from(&dirs, args, out)
}

/// If running as root, switches to the directory's owner, so that the server can later access the files
/// written here. Applies to this thread and the threads that it starts.
fn become_owner(dir: &Path) -> anyhow::Result<()> {
    let owner = match fs::metadata(dir) {
        Ok(owner) if geteuid().is_root() && owner.uid() != 0 => owner,
        // A missing directory is reported later, when it is opened.
        _ => return Ok(()),
    };
    let group = Gid::from_raw(owner.gid());
    set_thread_groups(&[group])?;
    set_thread_gid(group)?;
    set_thread_uid(Uid::from_raw(owner.uid()))?;
    Ok(())
}

fn recover_from(dirs: &[DataDir], args: &RecoverArgs, out: &mut dyn Write) -> anyhow::Result<()> {
    let inspect = |dir| {
        SurvivingServer::inspect(dir, args.discard_corrupt_log == Some(true))
            .with_context(|| format!("failed to inspect data directory {}", dir.path().display()))
    };
    let survivors: Vec<_> = dirs.iter().map(inspect).collect::<Result<_, _>>()?;
    for (dir, survivor) in dirs.iter().zip(&survivors) {
        writeln!(
            out,
            "{}: server {}, log ends with {}, applied index {}, members: {}",
            dir.path().display(),
            survivor.server.name,
            survivor.last,
            survivor.applied,
            names(survivor.membership.servers())
        )?;
    }
    let newest = survivors.iter().max_by_key(|survivor| {
        (
            survivor.last.term,
            survivor.last.index,
            survivor.missing_values.is_none(),
        )
    });
    let newest =
        newest.context("no data directory specified; list the data directory of each surviving server")?;
    if survivors
        .iter()
        .any(|survivor| survivor.cluster_id != newest.cluster_id)
    {
        bail!(
            "the data directories belong to different clusters; specify those of one cluster only \
         (nothing was changed)"
        );
    }
    report_data_loss(newest, &survivors, out)?;
    if args.dry_run == Some(true) {
        writeln!(out, "Nothing was changed (-dry-run).")?;
        return Ok(());
    }
    newest
        .force_new_cluster(&new_cluster_id(newest)?)
        .context("quorum recovery did not complete; run `lictor recover` again")?;
    writeln!(
        out,
        "\n{} is now the only member of the cluster. Start it with its usual configuration. Empty \
         the data directories of all other servers before starting them; they will rejoin and \
         receive its data.",
        newest.server.name
    )?;
    Ok(())
}

/// Returns the ID of the recovered cluster. Client agents recognize it as the successor of their cluster.
fn new_cluster_id(survivor: &SurvivingServer<'_>) -> anyhow::Result<String> {
    let old = Uuid::parse_str(&survivor.cluster_id).context("cluster ID is not a valid UUID")?;
    Ok(ClusterId(old).after_recovery().to_string())
}

/// Prints which writes and sessions are or may be lost if the cluster is recovered from `newest`, the server
/// with the most up-to-date log.
fn report_data_loss(
    newest: &SurvivingServer<'_>,
    survivors: &[SurvivingServer<'_>],
    out: &mut dyn Write,
) -> std::io::Result<()> {
    let (stale, current): (Vec<_>, Vec<_>) = survivors
        .iter()
        .partition(|survivor| survivor.has_stale_data_dir(survivors));
    for survivor in stale {
        writeln!(
            out,
            "The data directory of {} is stale: it lacks entries that the server had acknowledged.",
            survivor.server.name
        )?;
    }
    let surviving_ids: Vec<_> = current
        .iter()
        .filter(|survivor| !survivor.discards_log())
        .map(|survivor| RaftId(survivor.server.raft_id))
        .collect();
    writeln!(
        out,
        "\n{} has the most up-to-date log. All entries in it will be treated as committed.",
        newest.server.name
    )?;
    let lost = newest
        .membership
        .servers()
        .filter(|server| !surviving_ids.contains(&RaftId(server.raft_id)));
    if newest.may_have_lost_writes(&surviving_ids) {
        writeln!(
            out,
            "Acknowledged writes may be lost: the unavailable servers ({}) formed a quorum and could \
             commit writes without the survivors. Only writes after {} are affected.",
            names(lost),
            newest.last
        )?;
    } else if newest.missing_values.is_none() {
        writeln!(out, "No acknowledged write is lost.")?;
    }
    if let Some(cause) = &newest.missing_values {
        writeln!(
            out,
            "Large values will be unreadable: {cause}. Keep copies of the other data directories, which may have them."
        )?;
    }
    writeln!(
        out,
        "Sessions that were created through the other servers will be invalidated, and their locks \
         released."
    )
}

fn names<'a>(servers: impl Iterator<Item = &'a ServerRow>) -> String {
    servers
        .map(|server| server.name.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

/// If `raft/peers.json` exists at server startup, makes this server the only member of a new cluster, as
/// `lictor recover` does. Consul uses the same file for outage recovery.
pub(crate) fn recover_from_peers_json(dir: &DataDir) -> anyhow::Result<()> {
    let path = dir.raft_log_path().join("peers.json");
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        text => text.with_context(|| format!("failed to read {}", path.display()))?,
    };
    let peers: Vec<serde_json::Value> = serde_json::from_slice(&text)
        .with_context(|| format!("failed to parse {} as a JSON list of servers", path.display()))?;
    let survivor = SurvivingServer::inspect(dir, false).with_context(|| path.display().to_string())?;
    let me = &survivor.server;
    let address = survivor
        .membership
        .address(RaftId(me.raft_id))
        .unwrap_or_default();
    let is_me = |peer: &serde_json::Value| {
        peer["id"] == me.node_id.as_str() || peer["address"] == address.as_str() || *peer == address.as_str()
    };
    if !matches!(&peers[..], [peer] if is_me(peer)) {
        bail!(
            "{}: recovery supports only a single surviving server. If `lictor recover -dry-run` \
             shows that this server has the most up-to-date log, list only this server (id {}, \
             address {address}); otherwise remove the file and empty the data directory",
            path.display(),
            me.node_id
        );
    }
    survivor
        .force_new_cluster(&new_cluster_id(&survivor)?)
        .with_context(|| path.display().to_string())?;
    fs::remove_file(&path).with_context(|| format!("failed to remove {}", path.display()))?;
    tracing::warn!(
        "recovered from peers.json and removed the file; this server is now the only member of its \
         cluster"
    );
    Ok(())
}
