//! Live migration with `lictor mirror`, from another Lictor server and, if available, from a real Consul.

mod cutover;

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lictor_tests::{Cli, RunningCommand, Server, ServerOptions, wait_until};
use rustix::process::Signal;
use serde_json::{Value, json};

/// Timeout for a condition that takes a few round trips.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The two servers of a `lictor mirror` test, a source and an empty target, and the CLI configured for the
/// target.
struct MirrorFixture {
    source: Server,
    target: Server,
    program: Cli,
}

impl MirrorFixture {
    fn new(source: Server) -> Result<Self> {
        let target = Server::start()?;
        let program = Cli::lictor(&target)?;
        Ok(Self {
            source,
            target,
            program,
        })
    }

    fn args<'a>(from: &'a str, extra_args: &[&'a str]) -> Vec<&'a str> {
        [&["mirror", from], extra_args].concat()
    }

    fn source_flag(&self) -> String {
        format!("-from=http://{}", self.source.http_addr())
    }

    fn start(&self, extra_args: &[&str]) -> Result<RunningCommand> {
        self.program.start(&Self::args(&self.source_flag(), extra_args))
    }

    fn output(&self, extra_args: &[&str]) -> Result<String> {
        self.program.output(&Self::args(&self.source_flag(), extra_args))
    }

    fn failure(&self, extra_args: &[&str]) -> Result<String> {
        let (code, output) = self
            .program
            .failure(&Self::args(&self.source_flag(), extra_args))?;
        ensure!(code == 1, "{code}: {output}");
        Ok(output)
    }

    /// Waits until the mirror's target server has the same keys as its source server.
    fn await_in_sync(&self) -> Result<()> {
        wait_until("the target to have the same keys as the source", TIMEOUT, || {
            Ok((keys(&self.source)? == keys(&self.target)?).then_some(()))
        })
    }
}

/// Returns the name, value and flags of every key, excluding the mirror's own state.
fn keys(server: &Server) -> Result<Vec<Value>> {
    let response = server.get("/v1/kv/?recurse")?;
    if response.status == 404 {
        return Ok(Vec::new());
    }
    let rows = response.json()?;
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
fn with_each_source(scenario: impl Fn(MirrorFixture) -> Result<()>) -> Result<()> {
    scenario(MirrorFixture::new(Server::start()?)?).context("failed with Lictor as the source")?;
    match lictor_tests::consul_binary()? {
        Some(consul) => {
            let source = Server::start_with(ServerOptions {
                program: Some(consul),
                ..ServerOptions::default()
            })?;
            scenario(MirrorFixture::new(source)?).context("failed with Consul as the source")
        }
        None => lictor_tests::skip_repetition_with_consul(),
    }
}

/// Writes `count` keys under `prefix`, in transactions.
fn fill(server: &Server, prefix: &str, count: usize) -> Result<()> {
    for first in (0..count).step_by(64) {
        let numbers = first..count.min(first + 64);
        let ops = numbers
            .map(|n| json!({"KV": {"Verb": "set", "Key": format!("{prefix}{n:05}"), "Value": "eA=="}}));
        let response = server.put("/v1/txn", Value::Array(ops.collect()).to_string())?;
        ensure!(response.status == 200, "{}", response.text());
    }
    Ok(())
}

#[test]
fn mirror_copies_follows_resumes_and_cuts_over() -> Result<()> {
    with_each_source(|fixture| {
        let source = &fixture.source;
        fill(source, "app/", 300)?;
        source.put("/v1/kv/flagged?flags=18446744073709551615", "\u{fc}\"\\")?;
        source.put("/v1/kv/empty", "")?;
        source.put("/v1/kv/long", vec![b'x'; 500_000])?;
        fill(source, "app//./", 3)?;
        let session = source.put("/v1/session/create", "")?.json()?;
        let session = session["ID"].as_str().context("the session ID is missing")?;
        source.put(&format!("/v1/kv/held?acquire={session}"), "mine")?;

        let planned = fixture.output(&["-dry-run"])?;
        assert!(
            planned.contains("Compared 307 source keys: 307 to create, 0"),
            "{planned}"
        );
        assert_eq!(keys(&fixture.target)?.len(), 0);

        let mirror = fixture.start(&[])?;
        fixture.await_in_sync()?;
        source.put("/v1/kv/app/00007", "other")?;
        source.delete("/v1/kv/app/00008")?;
        source.put("/v1/kv/new/a", "1")?;
        fixture.await_in_sync()?;
        mirror.signal(Signal::INT)?;
        let (code, out, err) = mirror.wait()?;
        assert_eq!((code, err.as_str()), (Some(0), ""), "{out}");
        assert!(out.contains("1 keys are locked"), "{out}");

        // Changes made while the mirror is stopped are detected too.
        source.delete("/v1/kv/new?recurse")?;
        source.put("/v1/kv/empty", "no more")?;
        let from = fixture.source_flag();
        let verified = fixture.program.run(&MirrorFixture::args(&from, &["-verify"]))?;
        let output = String::from_utf8(verified.stdout)?;
        assert_eq!(verified.status.code(), Some(1), "{output}");
        assert!(
            output.starts_with("different: empty\nonly in the target: new/a\n"),
            "{output}"
        );
        let mirror = fixture.start(&[])?;
        fixture.await_in_sync()?;
        assert!(
            fixture
                .output(&["-verify"])?
                .starts_with("Source and target are identical: ")
        );

        source.put("/v1/kv/last", "1")?;
        let output = fixture.output(&["-switch"])?;
        assert!(output.contains("Cutover complete"), "{output}");
        source.put("/v1/kv/too-late", "1")?;
        let (code, _, output) = mirror.wait()?;
        assert_eq!(code, Some(1));
        assert!(output.contains("this mirror is stopping"), "{output}");
        assert!(fixture.failure(&[])?.contains("was cut over at index"));
        assert_eq!(fixture.target.get("/v1/kv/last?raw")?.text(), "1");
        assert_eq!(fixture.target.get("/v1/kv/too-late")?.status, 404);
        Ok(())
    })
}

#[test]
fn changes_in_large_keyspace_are_found_by_prefix() -> Result<()> {
    with_each_source(|fixture| {
        let source = &fixture.source;
        for prefix in ["a/b/", "a/c/", "d/", "e"] {
            fill(source, prefix, 700)?;
        }
        source.put("/v1/kv/a/mixed", "1")?;
        for unusual_prefix in ["d/sub/", "d/tab\t", "d/\u{fffd}"] {
            fill(source, unusual_prefix, 1)?;
        }
        // Together these values exceed the size limit of one transaction.
        source.put("/v1/kv/0", vec![b'x'; 196_500])?;
        source.put("/v1/kv/1", vec![b'x'; 196_608])?;
        let mirror = fixture.start(&[])?;
        fixture.await_in_sync()?;

        for round in 0..3 {
            source.put("/v1/kv/a/b/00100", round.to_string())?;
            source.put("/v1/kv/a/mixed", round.to_string())?;
            source.put(&format!("/v1/kv/a/c/new/er/{round}"), "1")?;
            source.delete(&format!("/v1/kv/d/{round:05}"))?;
            fixture.await_in_sync()?;
        }
        source.delete("/v1/kv/a/c/?recurse")?;
        source.delete("/v1/kv/a/mixed")?;
        source.delete("/v1/kv/e00001")?;
        fixture.await_in_sync()?;
        source.delete("/v1/kv/d/?recurse")?;
        fixture.await_in_sync()?;

        mirror.signal(Signal::TERM)?;
        assert_eq!(mirror.wait()?.0, Some(0));
        Ok(())
    })
}

#[test]
fn target_keys_are_kept_when_source_loses_its_keys() -> Result<()> {
    let fixture = MirrorFixture::new(Server::start()?)?;
    fill(&fixture.source, "app/", 200)?;
    let copied = keys(&fixture.source)?;
    let mirror = fixture.start(&[])?;
    fixture.await_in_sync()?;

    fixture.source.delete("/v1/kv/?recurse")?;
    mirror.signal(Signal::INT)?;
    let (_, output, _) = mirror.wait()?;
    assert_eq!(keys(&fixture.target)?, copied, "{output}");
    // Advance the source server's index beyond any that the previous mirror process saw.
    fixture.source.put("/v1/kv/brief", "")?;
    fixture.source.delete("/v1/kv/brief")?;
    let index = fixture.source.get("/v1/kv/?recurse")?.index()?;
    let mirror = fixture.start(&[])?;
    wait_until("the mirror to reach the source's index", TIMEOUT, || {
        let position = fixture.target.get("/v1/kv/lictor-mirror/?raw")?.json()?;
        Ok((position["Index"].as_u64() >= Some(index)).then_some(()))
    })?;
    mirror.signal(Signal::INT)?;
    assert!(
        mirror
            .wait()?
            .1
            .contains("has no keys under the source prefix; not deleting any keys")
    );
    assert_eq!(keys(&fixture.target)?, copied);

    // Replace the source with a different cluster at the same address.
    let MirrorFixture {
        source,
        target,
        program,
    } = fixture;
    let node_config = source.node_config().clone();
    drop(source);
    let source = Server::start_with(ServerOptions {
        node_config: Some(node_config),
        ..ServerOptions::default()
    })?;
    source.put("/v1/kv/only", "1")?;
    let fixture = MirrorFixture {
        source,
        target,
        program,
    };
    let output = fixture.failure(&[])?;
    assert!(
        output.contains("was restored from a snapshot or replaced"),
        "{output}"
    );
    assert_eq!(keys(&fixture.target)?, copied);
    // The mirror must still detect that the source cluster was replaced after the new cluster's index has
    // passed the old cluster's.
    for number in 0..index {
        fixture.source.put("/v1/kv/only", number.to_string())?;
    }
    assert!(
        fixture
            .failure(&["-switch"])?
            .contains("from a snapshot or replaced")
    );
    fixture.output(&["-force", "-switch"])?;
    fixture.await_in_sync()
}

#[test]
fn mirror_rejects_configurations_that_would_harm_the_target() -> Result<()> {
    let fixture = MirrorFixture::new(Server::start()?)?;
    fill(&fixture.source, "app/", 3)?;
    fill(&fixture.source, "app/secret/", 3)?;
    fill(&fixture.source, "other/", 3)?;
    fixture.target.put("/v1/kv/mine", "1")?;
    let output = fixture.failure(&[])?;
    assert!(
        output.contains("already has keys under the prefix, such as \"mine\""),
        "{output}"
    );

    let source_program = Cli::lictor(&fixture.source)?;
    for host in ["127.0.0.1", "localhost"] {
        let from = format!("-from=http://{host}:{}", fixture.source.http_addr().port());
        let (_, output) =
            source_program.failure(&MirrorFixture::args(&from, &["-force", "-to-prefix=copy/"]))?;
        assert_eq!(output, "Error! The source and the target are the same cluster\n");
    }
    assert_eq!(fixture.source.get("/v1/kv/lictor-mirror/?recurse")?.status, 404);

    // Mirror one source prefix to a different prefix on a target server that has keys of its own, and exclude
    // a sub-prefix.
    let extra_args = [
        "-from-prefix=app/",
        "-to-prefix=copy/",
        "-exclude=app/secret/",
        "-switch",
    ];
    fixture.target.put("/v1/kv/copy/secret/own", "1")?;
    fixture.output(&extra_args)?;
    let found = fixture.target.get("/v1/kv/?keys")?.json()?;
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
fn token_with_partial_read_access_is_rejected() -> Result<()> {
    let management = "c0ffee00-1111-4222-8333-444444444444";
    let source = Server::start_with(ServerOptions {
        hcl: format!(
            r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{management}" }} }}"#
        ),
        token: management.to_owned(),
        ..ServerOptions::default()
    })?;
    let fixture = MirrorFixture::new(source)?;
    let put = |path: &str, body: &str| {
        fixture
            .source
            .put(&format!("/v1/{path}?token={management}"), body)
    };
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

    for extra_args in [&[&token, "-verify"], &[token.as_str(), "-switch"]] {
        let output = fixture.failure(extra_args)?;
        assert!(output.contains("cannot read all keys"), "{output}");
    }
    // Without a token, the mirror cannot detect hidden keys, because responses to anonymous requests do not
    // report ACL filtering. It must therefore reject the cutover.
    put(
        "acl/token/00000000-0000-0000-0000-000000000002",
        r#"{"Policies": [{"Name": "app"}]}"#,
    )?;
    assert!(fixture.failure(&["-switch"])?.contains("has ACLs enabled"));
    fixture.output(&[&token, "-from-prefix=app/", "-switch", "-allow-weaker-acls"])?;
    assert_eq!(fixture.target.get("/v1/kv/a?raw")?.text(), "1");
    Ok(())
}

#[test]
fn target_with_weaker_access_control_is_refused() -> Result<()> {
    let management = "c0ffee00-1111-4222-8333-444444444444";
    let start = |program, policy: &str| {
        Server::start_with(ServerOptions {
            program,
            hcl: format!(r#"acl {{ {policy} tokens {{ initial_management = "{management}" }} }}"#),
            token: management.to_owned(),
            ..ServerOptions::default()
        })
    };
    let deny = r#"enabled = true default_policy = "deny""#;
    let source = start(lictor_tests::consul_binary()?, deny)?;
    ensure!(
        source
            .put(&format!("/v1/kv/app/secret?token={management}"), "1")?
            .is_true()
    );
    let from = format!("-from=http://{}", source.http_addr());
    let (from_token, token) = (
        format!("-from-token={management}"),
        format!("-token={management}"),
    );
    let args = ["mirror", &from, &from_token, &token, "-switch", "-force"];
    let copied = |target: &Server| {
        anyhow::Ok(
            target
                .get(&format!("/v1/kv/app/secret?token={management}"))?
                .status
                == 200,
        )
    };

    for (policy, anonymous_rules, reason) in [
        ("enabled = false", "", "it has ACLs disabled"),
        (
            r#"enabled = true default_policy = "allow""#,
            "",
            "default policy is \"allow\"",
        ),
        (deny, r#"key_prefix "" { policy = "read" }"#, "key:read on \"\""),
        (
            deny,
            r#"key "app/secret" { policy = "read" }"#,
            "key:read on \"app/secret\"",
        ),
    ] {
        let target = start(None, policy)?;
        if !anonymous_rules.is_empty() {
            let put = |path: &str, body: Value| {
                target.put(&format!("/v1/acl/{path}?token={management}"), body.to_string())
            };
            put("policy", json!({"Name": "open", "Rules": anonymous_rules}))?;
            put(
                "token/00000000-0000-0000-0000-000000000002",
                json!({"Policies": [{"Name": "open"}]}),
            )?;
        }
        let program = Cli::lictor(&target)?;

        let (_, output) = program.failure(&args)?;

        ensure!(output.contains(reason) && !copied(&target)?, "{output}");
        program.output(&[&args[..], &["-allow-weaker-acls"]].concat())?;
        ensure!(copied(&target)?);
    }
    let equal = start(None, deny)?;
    Cli::lictor(&equal)?.output(&args)?;
    ensure!(copied(&equal)?);
    Ok(())
}

#[test]
fn target_that_lacks_a_deny_rule_of_the_source_is_refused() -> Result<()> {
    const MANAGEMENT: &str = "c0ffee00-1111-4222-8333-444444444444";
    const READ_ALL: &str = r#"key_prefix "" { policy = "read" }"#;
    let start = |program, anonymous_rules: &str| {
        let server = Server::start_with(ServerOptions {
            program,
            hcl: format!(
                r#"acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{MANAGEMENT}" }} }}"#
            ),
            token: MANAGEMENT.to_owned(),
            ..ServerOptions::default()
        })?;
        let policies = json!({"Policies": [{"Name": "open"}]});
        for (path, body) in [
            ("policy", json!({"Name": "open", "Rules": anonymous_rules})),
            ("token/00000000-0000-0000-0000-000000000002", policies),
            ("policy", json!({"Name": "keys", "Rules": READ_ALL})),
        ] {
            let response = server.put(&format!("/v1/acl/{path}?token={MANAGEMENT}"), body.to_string())?;
            ensure!(response.status == 200, "{path}: {}", response.text());
        }
        Ok(server)
    };
    let rules = format!("{READ_ALL}\nkey_prefix \"app/private/\" {{ policy = \"deny\" }}");
    let (weaker, equal) = (start(None, READ_ALL)?, start(None, &rules)?);

    for program in std::iter::once(None).chain(lictor_tests::consul_binary()?.map(Some)) {
        let is_consul = program.is_some();
        let source = start(program, &rules)?;
        let body = json!({"Policies": [{"Name": "keys"}]}).to_string();
        let reader = source
            .put(&format!("/v1/acl/token?token={MANAGEMENT}"), body)?
            .json()?;
        let reader = reader["SecretID"].as_str().context("the token has no secret")?;
        let (from, token) = (
            format!("-from=http://{}", source.http_addr()),
            format!("-token={MANAGEMENT}"),
        );

        for secret in [MANAGEMENT, reader] {
            let from_token = format!("-from-token={secret}");
            let args = ["mirror", &from, &from_token, &token, "-dry-run"];

            let (_, output) = Cli::lictor(&weaker)?.failure(&args)?;

            if is_consul && secret == reader {
                ensure!(output.contains("requires acl:read"), "{output}");
            } else {
                ensure!(output.contains("key:read on \"app/private/\""), "{output}");
                Cli::lictor(&equal)?.output(&args)?;
            }
        }
    }
    Ok(())
}

#[test]
fn exclusions_persist_and_second_mirror_must_target_excluded_prefix() -> Result<()> {
    let fixture = MirrorFixture::new(Server::start()?)?;
    fill(&fixture.source, "app/", 1)?;
    let mirror = fixture.start(&["-exclude=own/"])?;
    fixture.await_in_sync()?;
    drop(mirror);

    assert!(
        fixture
            .failure(&["-to-prefix=b/", "-switch"])?
            .contains("-exclude=b/")
    );
    fixture.output(&["-to-prefix=own/", "-switch"])?;
    fixture.output(&["-switch"])?;

    assert_eq!(fixture.target.get("/v1/kv/own/app/00000")?.status, 200);
    Ok(())
}

#[test]
fn proxy_serves_more_clients_than_source_connection_limit() -> Result<()> {
    let fixture = MirrorFixture::new(Server::start_with(ServerOptions {
        hcl: "limits { http_max_conns_per_client = 50 }".to_owned(),
        ..ServerOptions::default()
    })?)?;
    fill(&fixture.source, "", 1)?;
    let addr = SocketAddr::from(([127, 0, 0, 1], lictor_tests::free_port()?));
    let _mirror = fixture.start(&[&format!("-listen={addr}")])?;
    fixture.await_in_sync()?;

    let mut clients: Vec<_> = (0..100).map(|_| lictor_tests::Client::new(addr)).collect();
    for client in &mut clients {
        assert_eq!(client.get("/v1/kv/00000")?.status, 200);
    }
    // Even a forced cutover makes the mirror's proxy forward its clients to the target cluster.
    assert!(
        fixture
            .output(&["-force", "-switch"])?
            .contains("Clients were paused")
    );
    Ok(())
}

#[test]
fn mirror_survives_restarts_and_reports_them_in_metrics() -> Result<()> {
    let mut fixture = MirrorFixture::new(Server::start()?)?;
    fill(&fixture.source, "app/", 200)?;
    let addr = SocketAddr::from(([127, 0, 0, 1], lictor_tests::free_port()?));
    let mirror = fixture.start(&[&format!("-metrics-addr={addr}")])?;
    let await_metric = |line: &str| {
        wait_until(line, TIMEOUT, || {
            let page = lictor_tests::Client::new(addr).get("/metrics")?;
            Ok(page
                .text()
                .contains(&format!("\nlictor_mirror_{line}\n"))
                .then_some(()))
        })
    };
    await_metric("following 1")?;
    await_metric("keys_written_total 200")?;

    fixture.target.crash_and_restart()?;
    fixture.source.put("/v1/kv/app/00001", "1")?;
    fixture.await_in_sync()?;
    fixture.source.kill()?;
    await_metric("following 0")?;
    fixture.source.relaunch()?;
    fixture.source.await_ready()?;
    fixture.source.put("/v1/kv/app/00002", "1")?;
    fixture.source.delete("/v1/kv/app/00003")?;
    fixture.await_in_sync()?;
    await_metric("following 1")?;

    mirror.signal(Signal::INT)?;
    let (code, output, _) = mirror.wait()?;
    assert_eq!(code, Some(0), "{output}");
    assert!(output.contains("; retrying\nReplication resumed\n"), "{output}");
    Ok(())
}

#[test]
fn mirror_survives_proxy_that_closes_long_connections() -> Result<()> {
    let fixture = MirrorFixture::new(Server::start()?)?;
    fill(&fixture.source, "app/", 3)?;
    let (proxy, disconnects) = disconnecting_proxy(fixture.source.http_addr())?;
    let from = format!("-from=http://{proxy}");
    let mirror = fixture.program.start(&MirrorFixture::args(&from, &[]))?;
    fixture.await_in_sync()?;

    for _ in 0..2 {
        disconnects.recv_timeout(TIMEOUT)?;
        fixture
            .source
            .put("/v1/kv/app/new", format!("{:?}", std::time::Instant::now()))?;
        fixture.await_in_sync()?;
    }
    mirror.signal(Signal::INT)?;
    assert_eq!(mirror.wait()?.0, Some(0));
    Ok(())
}

/// Starts a TCP proxy that closes every connection after 3 s, and reports each close on the returned channel.
fn disconnecting_proxy(to: SocketAddr) -> Result<(SocketAddr, std::sync::mpsc::Receiver<()>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let (sender, disconnects) = std::sync::mpsc::channel();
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
            let sender = sender.clone();
            std::thread::spawn(move || {
                std::thread::sleep(Duration::from_secs(3));
                for stream in [client, server] {
                    // Ignore errors, because the connection may be closed already.
                    let _ = stream.shutdown(Shutdown::Both);
                }
                sender.send(())
            });
        }
    });
    Ok((address, disconnects))
}
