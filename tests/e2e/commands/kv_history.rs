//! The commands for the history of keys: `kv retention`, `kv history`, `kv get -at`, and the manual's guide.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Server, ServerOptions, binary};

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

/// Splits a text into runs of digits and runs of other characters, with each run of spaces reduced to one.
fn tokens(text: &str) -> Vec<String> {
    let mut chars: Vec<char> = text.chars().collect();
    chars.dedup_by(|a, b| *a == ' ' && *b == ' ');
    let runs = chars.chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit());
    runs.map(String::from_iter).collect()
}

#[test]
fn the_guide_undoes_a_recursive_delete() -> Result<()> {
    let page = include_str!("../../../docs/operations/history.md");
    let mut steps: Vec<(&str, String)> = Vec::new();
    for block in page.split("```sh\n").skip(1) {
        for line in block.lines().take_while(|line| *line != "```") {
            match (line.strip_prefix("# "), steps.last_mut()) {
                (Some(output), Some((_, expected))) => expected.extend([output, "\n"]),
                _ => steps.push((line, String::new())),
            }
        }
    }
    ensure!(
        steps
            .iter()
            .any(|(line, _)| line.contains("rollback -recurse -to"))
    );
    let server = Server::start()?;
    // Like a reader, the test replaces each index in a command with the one that it saw in an earlier output.
    // The indexes are the only numbers with four digits.
    let mut indexes = BTreeMap::<String, String>::new();
    let is_index = |token: &str| token.len() == 4 && token.parse::<u64>().is_ok();

    for (line, expected) in steps {
        let with_real_index = |token: String| indexes.get(&token).cloned().unwrap_or(token);
        let command: String = tokens(line).into_iter().map(with_real_index).collect();
        let output = Command::new("sh")
            .args(["-c", &format!("lictor() {{ \"$0\" \"$@\"; }}; {command} 2>&1")])
            .arg(binary()?)
            .env("CONSUL_HTTP_ADDR", server.http_addr().to_string())
            .output()?;
        let printed = String::from_utf8(output.stdout)?;
        ensure!(output.status.success(), "{command}: {printed}");

        let (actual, mut expected) = (tokens(&printed), tokens(&expected));
        for (documented, real) in expected
            .iter_mut()
            .zip(&actual)
            .filter(|(token, _)| is_index(token))
        {
            *documented = indexes
                .entry(documented.clone())
                .or_insert_with(|| real.clone())
                .clone();
        }
        assert_eq!(actual.concat(), expected.concat(), "{command}");
    }

    let restored = server.get("/v1/kv/app/db/host")?;
    assert_eq!(restored.value()?, b"db1.example.com");
    assert_eq!(restored.entry()?["Flags"], 7);
    assert_eq!(
        server.get("/v1/kv/app/?keys")?.text().trim(),
        r#"["app/color","app/db/host"]"#
    );
    Ok(())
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
        assert!(code == 1 && tokens(&error).contains(&floor), "{args:?}: {error}");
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
