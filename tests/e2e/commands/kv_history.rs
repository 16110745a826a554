//! The commands for the history of keys: `kv retention`, `kv history` and `kv get -at`.

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions};

use super::Cli;

/// Starts a server with a retention rule for `app/`.
pub(super) fn start(hcl: &str) -> Result<(Server, Cli)> {
    let server = Server::start_with(ServerOptions {
        hcl: hcl.to_owned(),
        ..ServerOptions::default()
    })?;
    let cli = Cli::lictor(&server)?;
    cli.output(&["kv", "retention", "set", "-max-age=1h", "app/"])?;
    Ok((server, cli))
}

/// Writes a key, and returns the index of the write. `target` is the percent-encoded key with any query.
pub(super) fn put(server: &Server, target: &str, value: impl AsRef<[u8]>) -> Result<u64> {
    let separator = if target.contains('?') { '&' } else { '?' };
    let response = server.put(&format!("/v1/kv/{target}{separator}explain"), value)?;
    ensure!(response.is_true(), "{target}: {}", response.text());
    let index = response.header("X-Lictor-Modify-Index");
    Ok(index.context("the response has no index")?.parse()?)
}

#[test]
fn get_at_reads_an_earlier_state_in_every_mode() -> Result<()> {
    let (server, cli) = start("")?;
    let first = put(&server, "app/a?flags=3", "old")?;
    let at = format!("-at={}", put(&server, "app/dir/b", "2")?);
    put(&server, "app/a", "new")?;
    server.delete("/v1/kv/app/dir/?recurse")?;
    put(&server, "app/later", "3")?;
    let get = |args: &[&str]| cli.output(&[&["kv", "get", &at], args].concat());

    assert_eq!(get(&["app/a"])?, "old\n");
    assert_eq!(get(&["-recurse", "app/"])?, "app/a:old\napp/dir/b:2\n");
    assert_eq!(get(&["-keys", "app/"])?, "app/a\napp/dir/\n");
    assert_eq!(get(&["-recurse", "app/none/"])?, "");
    let details = get(&["-detailed", "app/a"])?;
    assert!(details.contains("Flags            3\n"), "{details}");
    assert!(
        details.contains(&format!("ModifyIndex      {first}\n")),
        "{details}"
    );
    let (_, error) = cli.failure(&["kv", "get", &at, "app/later"])?;
    assert!(error.contains("did not exist at index"), "{error}");
    let (_, error) = cli.failure(&["kv", "get", &at, "other"])?;
    assert!(error.contains("retention rule"), "{error}");
    Ok(())
}

#[test]
fn history_lists_versions_across_pages_with_their_time() -> Result<()> {
    let (server, cli) = start("audit { modified_by = true }")?;
    let mut indexes = Vec::new();
    for version in 0..70 {
        indexes.push(put(&server, "app/a", format!("v{version}"))?);
    }
    server.delete("/v1/kv/app/a")?;

    let all = cli.output(&["kv", "history", "app/a"])?;
    let limited = cli.run(&["kv", "history", "-limit=2", "app/a"])?;

    let rows: Vec<Vec<_>> = all
        .lines()
        .skip(1)
        .map(|row| row.split_whitespace().collect())
        .collect();
    assert_eq!((rows.len(), rows[0][4]), (71, "(deleted)"), "{all}");
    for (row, (version, index)) in rows[1..].iter().zip(indexes.iter().enumerate().rev()) {
        assert_eq!([row[0], row[4]], [index.to_string(), format!("v{version}")]);
        assert!(row[1].ends_with('Z'), "{row:?}");
    }
    assert_eq!(String::from_utf8(limited.stdout)?.lines().count(), 3);
    assert!(String::from_utf8(limited.stderr)?.contains("Older versions are not shown"));
    let (_, error) = cli.failure(&["kv", "history", "app/never"])?;
    assert!(error.contains("No versions are retained"), "{error}");
    Ok(())
}

#[test]
fn an_index_below_the_floor_fails_with_the_oldest_available_one() -> Result<()> {
    let (server, cli) = start("")?;
    let old = put(&server, "app/a", "secret")?;
    put(&server, "app/a", "public")?;
    cli.output(&["kv", "retention", "purge", "app/"])?;
    let floor = server.get("/v1/kv-retention/app/")?.json()?[0]["Floor"].to_string();
    let (at, to) = (format!("-at={old}"), format!("-to={old}"));

    for args in [
        &["kv", "get", &at, "app/a"][..],
        &["kv", "rollback", &to, "app/a"],
        &["kv", "rollback", "-recurse", &to, "app/"],
    ] {
        let (code, error) = cli.failure(args)?;
        let mut numbers = error.split(|letter: char| !letter.is_ascii_digit());
        assert!(
            code == 1 && numbers.any(|number| number == floor),
            "{args:?}: {error}"
        );
    }
    assert_eq!(server.get("/v1/kv/app/a")?.value()?, b"public");
    Ok(())
}

#[test]
fn a_delete_that_exceeds_the_history_needs_nohistory() -> Result<()> {
    let (server, cli) = start("")?;
    cli.output(&[
        "kv",
        "retention",
        "set",
        "-max-age=90m",
        "-max-bytes=100000",
        "app/",
    ])?;
    let rules = cli.output(&["kv", "retention", "list", "app/a"])?;
    assert!(rules.contains("1h30m0s  100000"), "{rules}");
    put(&server, "app/a", vec![b'x'; 200_000])?;

    let (_, error) = cli.failure(&["kv", "delete", "-recurse", "app/"])?;
    assert!(error.contains("nohistory"), "{error}");
    let (_, error) = cli.failure(&["kv", "delete", "-nohistory", "app/a"])?;
    assert!(error.contains("without -recurse"), "{error}");
    assert_eq!(server.get("/v1/kv/app/a")?.status, 200);

    cli.output(&["kv", "delete", "-recurse", "-nohistory", "app/"])?;
    assert_eq!(server.get("/v1/kv/app/a")?.status, 404);
    Ok(())
}
