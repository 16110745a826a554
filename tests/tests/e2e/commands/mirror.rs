//! Live migration with `lictor mirror`, from another Lictor server and, if available, from a real Consul.

mod moving;

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Options, Server, until};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Program, Running, SOON};

/// A source server, an empty target server, and the CLI configured for the target.
struct Pair {
    source: Server,
    target: Server,
    program: Program,
}

impl Pair {
    fn new(source: Server) -> Result<Self> {
        let target = Server::start()?;
        let program = Program::own(&target)?;
        Ok(Self {
            source,
            target,
            program,
        })
    }

    fn args<'a>(from: &'a str, more: &[&'a str]) -> Vec<&'a str> {
        [&["mirror", from], more].concat()
    }

    fn from(&self) -> String {
        format!("-from=http://{}", self.source.http())
    }

    fn start(&self, more: &[&str]) -> Result<Running> {
        self.program.start(&Self::args(&self.from(), more))
    }

    fn output(&self, more: &[&str]) -> Result<String> {
        self.program.output(&Self::args(&self.from(), more))
    }

    fn failure(&self, more: &[&str]) -> Result<String> {
        let (code, said) = self.program.failure(&Self::args(&self.from(), more))?;
        ensure!(code == 1, "{code}: {said}");
        Ok(said)
    }

    /// Waits until the target has the same keys as the source.
    fn await_alike(&self) -> Result<()> {
        until("the target to have the same keys as the source", SOON, || {
            Ok((keys(&self.source)? == keys(&self.target)?).then_some(()))
        })
    }
}

/// Returns the name, value and flags of every key, excluding the mirror's own state.
fn keys(server: &Server) -> Result<Vec<Value>> {
    let answer = server.get("/v1/kv/?recurse")?;
    if answer.status == 404 {
        return Ok(Vec::new());
    }
    let rows = answer.json()?;
    let rows = rows.as_array().context("the response is not a JSON array")?;
    let rows = rows
        .iter()
        .map(|row| json!([row["Key"], row["Value"], row["Flags"]]));
    Ok(rows
        .filter(|row| {
            !row[0]
                .as_str()
                .is_some_and(|key| key.starts_with("lictor-mirror/"))
        })
        .collect())
}

/// Runs a scenario with Lictor as the source, and then with Consul.
fn from_each(scenario: impl Fn(Pair) -> Result<()>) -> Result<()> {
    scenario(Pair::new(Server::start()?)?).context("failed with Lictor as the source")?;
    match lictor_tests::consul()? {
        Some(consul) => {
            let source = Server::with(Options {
                program: Some(consul),
                ..Options::default()
            })?;
            scenario(Pair::new(source)?).context("failed with Consul as the source")
        }
        None => crate::skip("no Consul binary found; set $CONSUL_BIN or add consul to $PATH"),
    }
}

/// Writes `count` keys under `prefix`, in transactions.
fn fill(server: &Server, folder: &str, count: usize) -> Result<()> {
    for first in (0..count).step_by(64) {
        let numbers = first..count.min(first + 64);
        let ops = numbers
            .map(|n| json!({"KV": {"Verb": "set", "Key": format!("{folder}{n:05}"), "Value": "eA=="}}));
        let answer = server.put("/v1/txn", Value::Array(ops.collect()).to_string())?;
        ensure!(answer.status == 200, "{}", answer.text());
    }
    Ok(())
}

#[test]
fn a_mirror_copies_follows_resumes_and_is_switched() -> Result<()> {
    from_each(|pair| {
        let source = &pair.source;
        fill(source, "app/", 300)?;
        source.put("/v1/kv/flagged?flags=18446744073709551615", "\u{fc}\"\\")?;
        source.put("/v1/kv/empty", "")?;
        source.put("/v1/kv/long", vec![b'x'; 500_000])?;
        fill(source, "app//./", 3)?;
        let session = source.put("/v1/session/create", "")?.json()?;
        let session = session["ID"].as_str().context("the session ID is missing")?;
        source.put(&format!("/v1/kv/held?acquire={session}"), "mine")?;

        let planned = pair.output(&["-dry-run"])?;
        assert!(planned.contains("Of 307 keys: 307 to be written, 0"), "{planned}");
        assert_eq!(keys(&pair.target)?.len(), 0);

        let mirror = pair.start(&[])?;
        pair.await_alike()?;
        source.put("/v1/kv/app/00007", "other")?;
        source.delete("/v1/kv/app/00008")?;
        source.put("/v1/kv/new/a", "1")?;
        pair.await_alike()?;
        mirror.signal(Signal::INT)?;
        let (code, out, err) = mirror.end()?;
        assert_eq!((code, err.as_str()), (Some(0), ""), "{out}");
        assert!(out.contains("1 of them are locked"), "{out}");

        // Changes made while the mirror is stopped are detected too.
        source.delete("/v1/kv/new?recurse")?;
        source.put("/v1/kv/empty", "no more")?;
        let from = pair.from();
        let verified = pair.program.run(&Pair::args(&from, &["-verify"]))?;
        let said = String::from_utf8(verified.stdout)?;
        assert_eq!(verified.status.code(), Some(1), "{said}");
        assert!(
            said.starts_with("different: empty\nonly in the target: new/a\n"),
            "{said}"
        );
        let mirror = pair.start(&[])?;
        pair.await_alike()?;
        assert!(pair.output(&["-verify"])?.starts_with("Both sides are alike: "));

        source.put("/v1/kv/last", "1")?;
        let said = pair.output(&["-switch"])?;
        assert!(said.contains("Switched over"), "{said}");
        source.put("/v1/kv/too-late", "1")?;
        let (code, _, said) = mirror.end()?;
        assert_eq!(code, Some(1));
        assert!(said.contains("this one ends"), "{said}");
        assert!(pair.failure(&[])?.contains("on its own since"));
        assert_eq!(pair.target.get("/v1/kv/last?raw")?.text(), "1");
        assert_eq!(pair.target.get("/v1/kv/too-late")?.status, 404);
        Ok(())
    })
}

#[test]
fn with_many_keys_what_changed_is_found_by_folder() -> Result<()> {
    from_each(|pair| {
        let source = &pair.source;
        for folder in ["a/b/", "a/c/", "d/", "e"] {
            fill(source, folder, 700)?;
        }
        source.put("/v1/kv/a/mixed", "1")?;
        for odd in ["d/sub/", "d/tab\t", "d/\u{fffd}"] {
            fill(source, odd, 1)?;
        }
        // Together these values exceed the size limit of one transaction.
        source.put("/v1/kv/0", vec![b'x'; 196_500])?;
        source.put("/v1/kv/1", vec![b'x'; 196_608])?;
        let mirror = pair.start(&[])?;
        pair.await_alike()?;

        for round in 0..3 {
            source.put("/v1/kv/a/b/00100", round.to_string())?;
            source.put("/v1/kv/a/mixed", round.to_string())?;
            source.put(&format!("/v1/kv/a/c/new/er/{round}"), "1")?;
            source.delete(&format!("/v1/kv/d/{round:05}"))?;
            pair.await_alike()?;
        }
        source.delete("/v1/kv/a/c/?recurse")?;
        source.delete("/v1/kv/a/mixed")?;
        source.delete("/v1/kv/e00001")?;
        pair.await_alike()?;
        source.delete("/v1/kv/d/?recurse")?;
        pair.await_alike()?;

        mirror.signal(Signal::TERM)?;
        assert_eq!(mirror.end()?.0, Some(0));
        Ok(())
    })
}

#[test]
fn nothing_is_deleted_for_a_source_that_lost_its_keys() -> Result<()> {
    let pair = Pair::new(Server::start()?)?;
    fill(&pair.source, "app/", 200)?;
    let copied = keys(&pair.source)?;
    let mirror = pair.start(&[])?;
    pair.await_alike()?;

    pair.source.delete("/v1/kv/?recurse")?;
    mirror.signal(Signal::INT)?;
    let (_, said, _) = mirror.end()?;
    assert_eq!(keys(&pair.target)?, copied, "{said}");
    // Advance the source to an index that the first mirror cannot have seen.
    pair.source.put("/v1/kv/brief", "")?;
    pair.source.delete("/v1/kv/brief")?;
    let index = pair.source.get("/v1/kv/?recurse")?.index()?;
    let mirror = pair.start(&[])?;
    until("the mirror to reach the source's index", SOON, || {
        let position = pair.target.get("/v1/kv/lictor-mirror/?raw")?.json()?;
        Ok((position["Index"].as_u64() >= Some(index)).then_some(()))
    })?;
    mirror.signal(Signal::INT)?;
    assert!(mirror.end()?.1.contains("has no keys there. Nothing is deleted"));
    assert_eq!(keys(&pair.target)?, copied);

    // Replace the source with a different cluster at the same address.
    let Pair {
        source,
        target,
        program,
    } = pair;
    let seat = source.seat().clone();
    drop(source);
    let source = Server::with(Options {
        seat: Some(seat),
        ..Options::default()
    })?;
    source.put("/v1/kv/only", "1")?;
    let pair = Pair {
        source,
        target,
        program,
    };
    let said = pair.failure(&[])?;
    assert!(said.contains("it was restored, or is another store"), "{said}");
    assert_eq!(keys(&pair.target)?, copied);
    // The replacement is still detected after its index has passed the old one.
    for number in 0..index {
        pair.source.put("/v1/kv/only", number.to_string())?;
    }
    assert!(pair.failure(&["-switch"])?.contains("is another store"));
    pair.output(&["-force", "-switch"])?;
    pair.await_alike()
}

#[test]
fn what_would_harm_the_target_is_refused() -> Result<()> {
    let pair = Pair::new(Server::start()?)?;
    fill(&pair.source, "app/", 3)?;
    fill(&pair.source, "app/secret/", 3)?;
    fill(&pair.source, "other/", 3)?;
    pair.target.put("/v1/kv/mine", "1")?;
    let said = pair.failure(&[])?;
    assert!(said.contains("keys of its own there, such as \"mine\""), "{said}");

    let own = Program::own(&pair.source)?;
    for host in ["127.0.0.1", "localhost"] {
        let from = format!("-from=http://{host}:{}", pair.source.http().port());
        let (_, said) = own.failure(&Pair::args(&from, &["-force", "-to-prefix=copy/"]))?;
        assert_eq!(said, "Error! The source and the target are the same store\n");
    }
    assert_eq!(pair.source.get("/v1/kv/lictor-mirror/?recurse")?.status, 404);

    // Mirror one prefix to another next to the target's own keys, excluding a sub-prefix.
    let more = [
        "-from-prefix=app/",
        "-to-prefix=copy/",
        "-exclude=app/secret/",
        "-switch",
    ];
    pair.target.put("/v1/kv/copy/secret/own", "1")?;
    pair.output(&more)?;
    let found = pair.target.get("/v1/kv/?keys")?.json()?;
    let expected = [
        "copy/00000",
        "copy/00001",
        "copy/00002",
        "copy/secret/own",
        "lictor-mirror/copy/",
        "mine",
    ];
    assert_eq!(found, json!(expected));
    Ok(())
}

#[test]
fn a_token_that_sees_only_a_part_is_refused() -> Result<()> {
    let management = "c0ffee00-1111-4222-8333-444444444444";
    let source = Server::with(Options {
        hcl: format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{management}" }} }}"#
        ),
        token: management.to_owned(),
        ..Options::default()
    })?;
    let pair = Pair::new(source)?;
    let put = |path: &str, body: &str| pair.source.put(&format!("/v1/{path}?token={management}"), body);
    put("kv/app/a", "1")?;
    put("kv/hidden", "1")?;
    put(
        "acl/policy",
        r#"{"Name": "app", "Rules": "key_prefix \"app/\" { policy = \"read\" }"}"#,
    )?;
    let token = put("acl/token", r#"{"Policies": [{"Name": "app"}]}"#)?.json()?;
    let token = format!(
        "-from-token={}",
        token["SecretID"]
            .as_str()
            .context("the response has no SecretID field")?
    );

    for more in [&[&token, "-verify"], &[token.as_str(), "-switch"]] {
        let said = pair.failure(more)?;
        assert!(said.contains("may read only some of the keys"), "{said}");
    }
    // Responses to anonymous requests do not report that results were filtered by ACLs.
    put(
        "acl/token/00000000-0000-0000-0000-000000000002",
        r#"{"Policies": [{"Name": "app"}]}"#,
    )?;
    assert!(pair.failure(&["-switch"])?.contains("controls access"));
    pair.output(&[&token, "-from-prefix=app/", "-switch"])?;
    assert_eq!(pair.target.get("/v1/kv/a?raw")?.text(), "1");
    Ok(())
}

#[test]
fn what_a_mirror_leaves_out_stays_left_out_and_is_the_only_place_for_another() -> Result<()> {
    let pair = Pair::new(Server::start()?)?;
    fill(&pair.source, "app/", 1)?;
    let mirror = pair.start(&["-exclude=own/"])?;
    pair.await_alike()?;
    drop(mirror);

    assert!(
        pair.failure(&["-to-prefix=b/", "-switch"])?
            .contains("-exclude=b/")
    );
    pair.output(&["-to-prefix=own/", "-switch"])?;
    pair.output(&["-switch"])?;

    assert_eq!(pair.target.get("/v1/kv/own/app/00000")?.status, 200);
    Ok(())
}

#[test]
fn more_clients_are_served_than_a_store_takes_from_one_address() -> Result<()> {
    let pair = Pair::new(Server::with(Options {
        hcl: "limits { http_max_conns_per_client = 50 }".to_owned(),
        ..Options::default()
    })?)?;
    fill(&pair.source, "", 1)?;
    let at = SocketAddr::from(([127, 0, 0, 1], lictor_tests::free_port()?));
    let _mirror = pair.start(&[&format!("-listen={at}")])?;
    pair.await_alike()?;

    let mut clients: Vec<_> = (0..100).map(|_| lictor_tests::Client::new(at)).collect();
    for client in &mut clients {
        assert_eq!(client.get("/v1/kv/00000")?.status, 200);
    }
    // Even a forced cutover moves the proxy's clients to the target.
    assert!(pair.output(&["-force", "-switch"])?.contains("Clients waited"));
    Ok(())
}

#[test]
fn either_side_may_restart_and_metrics_tell_of_it() -> Result<()> {
    let mut pair = Pair::new(Server::start()?)?;
    fill(&pair.source, "app/", 200)?;
    let at = SocketAddr::from(([127, 0, 0, 1], lictor_tests::free_port()?));
    let mirror = pair.start(&[&format!("-metrics-addr={at}")])?;
    let shows = |line: &str| {
        until(line, SOON, || {
            let page = lictor_tests::Client::new(at).get("/metrics")?;
            Ok(page
                .text()
                .contains(&format!("\nlictor_mirror_{line}\n"))
                .then_some(()))
        })
    };
    shows("following 1")?;
    shows("keys_written_total 200")?;

    pair.target.crash_and_restart()?;
    pair.source.put("/v1/kv/app/00001", "1")?;
    pair.await_alike()?;
    pair.source.kill()?;
    shows("following 0")?;
    pair.source.relaunch()?;
    pair.source.await_ready()?;
    pair.source.put("/v1/kv/app/00002", "1")?;
    pair.source.delete("/v1/kv/app/00003")?;
    pair.await_alike()?;
    shows("following 1")?;

    mirror.signal(Signal::INT)?;
    let (code, said, _) = mirror.end()?;
    assert_eq!(code, Some(0), "{said}");
    assert!(said.contains(": trying again\nGoing on\n"), "{said}");
    Ok(())
}

#[test]
fn a_proxy_that_cuts_long_queries_is_survived() -> Result<()> {
    let pair = Pair::new(Server::start()?)?;
    fill(&pair.source, "app/", 3)?;
    let (proxy, cuts) = cutting_proxy(pair.source.http())?;
    let from = format!("-from=http://{proxy}");
    let mirror = pair.program.start(&Pair::args(&from, &[]))?;
    pair.await_alike()?;

    for _ in 0..2 {
        cuts.recv_timeout(SOON)?;
        pair.source
            .put("/v1/kv/app/new", format!("{:?}", std::time::Instant::now()))?;
        pair.await_alike()?;
    }
    mirror.signal(Signal::INT)?;
    assert_eq!(mirror.end()?.0, Some(0));
    Ok(())
}

/// Starts a TCP proxy that closes every connection after 3 s, and reports each close on the returned channel.
fn cutting_proxy(to: SocketAddr) -> Result<(SocketAddr, std::sync::mpsc::Receiver<()>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let (tell, cuts) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(to) else {
                return;
            };
            for (from, to) in [(&client, &server), (&server, &client)] {
                if let (Ok(mut from), Ok(mut to)) = (from.try_clone(), to.try_clone()) {
                    std::thread::spawn(move || std::io::copy(&mut from, &mut to));
                }
            }
            let tell = tell.clone();
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_secs(3));
                for stream in [client, server] {
                    // Ignore errors, because the connection may be closed already.
                    let _ = stream.shutdown(Shutdown::Both);
                }
                tell.send(())
            });
        }
    });
    Ok((address, cuts))
}
