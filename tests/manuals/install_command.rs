//! Runs `lictor install` on a private host, with a script in place of systemd. `make systemd` runs it under the real one.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Result, ensure};
use lictor_tests::repository_path;

use crate::page::Page;
use crate::runner::{Runner, await_leader, on_private_host, value_after};

/// Starts and stops the agent as the package's unit does.
const SYSTEMCTL: &str = r#"#!/bin/sh
stop() {
    [ ! -e /run/lictor.pid ] || kill "$(cat /run/lictor.pid)"
    flock /run/lictor.running rm -f /run/lictor.pid
}
case $1 in
    show) cat /run/lictor.state 2>/dev/null || echo loaded ;;
    stop) stop ;;
    restart)
        stop
        flock -F /run/lictor.running lictor agent -config-dir=/etc/lictor >/run/lictor.log 2>&1 &
        echo $! >/run/lictor.pid
        until grep -qs 'agent running' /run/lictor.log; do kill -0 $! || exit 1; sleep 0.05; done
        mv /run/lictor.log /var/log/lictor.log ;;
esac
"#;

/// Does what the Debian package does, and generates a cluster of servers at `addresses`, with a client agent at 10.0.0.9.
/// Returns the output of `init`, and makes the shell a client of the first server.
fn set_up(host: &mut Runner, addresses: &str) -> Result<String> {
    fs::write(host.file("bin/systemctl"), SYSTEMCTL)?;
    fs::set_permissions(host.file("bin/systemctl"), fs::Permissions::from_mode(0o755))?;
    // A user namespace maps no other IDs than those of root.
    host.shell
        .run("echo lictor:x:0:0::/:/bin/false >>/etc/passwd; mkdir /etc/lictor /var/lib/lictor")?;
    fs::copy(repository_path("packaging/lictor.hcl"), "/etc/lictor/lictor.hcl")?;
    host.shell.run("systemctl restart")?;
    await_leader("127.0.0.1:8500")?;
    let printed = host
        .shell
        .run(&format!("lictor init -bind={addresses} -client=10.0.0.9"))?;
    for name in ["CONSUL_HTTP_ADDR", "CONSUL_CACERT", "CONSUL_HTTP_TOKEN"] {
        let value = value_after(&printed, &format!("export {name}="))?;
        host.shell.run(&format!("export {name}={value}"))?;
    }
    Ok(printed)
}

/// Runs the agent of a bundle that belongs on another host.
fn start_elsewhere(host: &mut Runner, name: &str) -> Result<()> {
    let paths = format!("s|/etc/lictor|'$PWD'/{name}|; s|/var/lib/lictor|'$PWD'/{name}/data|");
    host.shell.run(&format!(
        "cp -r cluster/{name} . && sed -i '{paths}' {name}/lictor.hcl"
    ))?;
    let terminal = host.open_terminal(&format!("lictor agent -config-dir={name}"))?;
    terminal.await_output("agent running")?;
    host.keep(terminal);
    Ok(())
}

/// Checks that `lictor install` fails with `expected` in its message, and leaves the service and its configuration alone.
fn expect_refusal(host: &mut Runner, arguments: &str, expected: &str) -> Result<()> {
    let state =
        "cat /run/lictor.pid; cksum /etc/lictor/*.*; ls /var/lib/lictor /etc/lictor | grep replaced; true";
    let before = host.shell.run(state)?;
    let outcome = host.shell.try_run(&format!("lictor install {arguments}"))?;
    ensure!(
        outcome.status == 1 && outcome.output.contains(expected),
        "{arguments}: {outcome:?}"
    );
    ensure!(host.shell.run(state)? == before, "{arguments} changed the host");
    Ok(())
}

#[test]
#[ignore = "needs root or user namespaces"]
fn bundles_replace_an_unused_server_and_serve_dns_after_a_restart() -> Result<()> {
    on_private_host(Page::default(), |host| {
        let printed = set_up(host, "10.0.0.1,10.0.0.2,10.0.0.3")?;

        host.shell.run("lictor install cluster/server-1")?;
        for name in ["server-2", "server-3", "client-1"] {
            start_elsewhere(host, name)?;
        }
        host.shell.retry("lictor members", "client-1")?;
        host.shell.retry("lictor doctor", "No problems found.")?;
        let create_token = printed.lines().find(|line| line.contains("builtin/dns"));
        host.shell.run(create_token.unwrap_or("false").trim())?;
        let at_client = "-http-addr=http://127.0.0.1:8500";
        host.shell.run(&format!("lictor kv put {at_client} color blue"))?;
        host.shell.run(&format!(
            "lictor services register {at_client} -name=db -address=10.0.0.5"
        ))?;
        let harmless = "enable_agent_tls_for_checks = true\nauto_encrypt { allow_tls = true }\n";
        fs::write("/etc/lictor/extra.hcl", harmless)?;
        let again = host.shell.run("lictor install cluster/server-1")?;

        ensure!(again.contains("Keeping the data") && !Path::new("/var/lib/lictor/replaced-2").exists());
        ensure!(Path::new("/var/lib/lictor/replaced-1/FORMAT").exists());
        ensure!(fs::metadata("/etc/lictor/server-key.pem")?.mode() & 0o777 == 0o640);
        host.shell.retry("lictor kv get color", "blue")?;
        for agent in ["10.0.0.1", "127.0.0.1"] {
            host.shell.retry(
                &format!("dig @{agent} -p 8600 +short db.service.consul"),
                "10.0.0.5",
            )?;
        }
        expect_refusal(
            host,
            "cluster/server-2",
            "it belongs to server-1 of datacenter dc1",
        )?;
        host.shell
            .run("lictor init -bind=10.0.0.1,10.0.0.2,10.0.0.3 -out=other")?;
        expect_refusal(host, "other/server-1", "it belongs to server-1 of datacenter dc1")
    })
}

#[test]
#[ignore = "needs root or user namespaces"]
fn data_is_replaced_only_on_request_and_is_never_deleted() -> Result<()> {
    on_private_host(Page::default(), |host| {
        set_up(host, "10.0.0.1")?;
        let at_old = "-http-addr=http://127.0.0.1:8500";
        host.shell.run(&format!("lictor kv put {at_old} color blue"))?;

        expect_refusal(host, "cluster/server-1", "clients have written to its server")?;
        host.shell.run("systemctl stop")?;
        expect_refusal(host, "cluster/server-1", "connection refused")?;
        let mut other = host.start_agent("-dev")?;
        expect_refusal(host, "cluster/server-1", "another agent is listening")?;
        other.interrupt()?;
        let mut by_hand = host.start_agent("-config-dir=/etc/lictor")?;
        expect_refusal(
            host,
            "-data=replace cluster/server-1",
            "that systemd did not start",
        )?;
        by_hand.interrupt()?;
        host.shell
            .run("mount -n --bind /var/lib/lictor/raft /var/lib/lictor/raft")?;
        expect_refusal(host, "-data=replace cluster/server-1", "The data is unchanged.")?;
        host.shell
            .run("umount -n /var/lib/lictor/raft && mount -n -t tmpfs empty /var/lib/lictor")?;
        expect_refusal(host, "-data=keep cluster/server-1", "has no data to keep")?;
        host.shell.run("umount -n /var/lib/lictor")?;
        host.shell.run("lictor install -data=replace cluster/server-1")?;

        host.shell.retry("lictor kv put new key", "Success")?;
        ensure!(host.shell.run("lictor kv get -keys")? == "new");
        host.shell.run("systemctl stop")?;
        let _old =
            host.start_agent("-config-dir=/etc/lictor/replaced-1 -data-dir=/var/lib/lictor/replaced-1")?;
        host.shell
            .retry(&format!("lictor kv get {at_old} color"), "blue")
            .map(drop)
    })
}

#[test]
#[ignore = "needs root or user namespaces"]
fn single_server_that_keeps_its_data_becomes_the_new_cluster() -> Result<()> {
    on_private_host(Page::default(), |host| {
        set_up(host, "10.0.0.1,10.0.0.2,10.0.0.3")?;
        host.shell
            .run("lictor kv put -http-addr=http://127.0.0.1:8500 color blue")?;

        host.shell.run("lictor install -data=keep cluster/server-1")?;
        start_elsewhere(host, "server-2")?;
        start_elsewhere(host, "server-3")?;

        host.shell
            .retry("lictor operator raft list-peers | grep -c true", "3")?;
        host.shell
            .retry("lictor kv get -http-addr=https://10.0.0.3:8501 color", "blue")?;
        host.shell
            .retry("lictor catalog nodes | grep -c -v server-", "1")?;
        host.shell.retry("lictor doctor", "No problems found.").map(drop)
    })
}

#[test]
#[ignore = "needs root or user namespaces"]
fn client_agent_grants_locks_again_after_losing_its_data() -> Result<()> {
    on_private_host(Page::default(), |host| {
        set_up(host, "10.0.0.1")?;
        start_elsewhere(host, "server-1")?;
        let lock = "lictor lock -http-addr=http://127.0.0.1:8500 job echo ran";
        host.shell.run("lictor install cluster/client-1")?;
        host.shell.retry(lock, "ran")?;

        host.shell.run("lictor install -data=replace cluster/client-1")?;

        host.shell.retry(lock, "ran").map(drop)
    })
}

#[test]
#[ignore = "needs root or user namespaces"]
fn bundle_does_not_restore_a_token_that_may_have_been_revoked() -> Result<()> {
    on_private_host(Page::default(), |host| {
        set_up(host, "10.0.0.1")?;
        host.shell.run("lictor install cluster/server-1")?;
        host.shell.retry("lictor kv put color blue", "Success")?;

        let purge = format!(
            "rm /etc/lictor/*.*; cp {} /etc/lictor",
            repository_path("packaging/lictor.hcl").display()
        );
        for change in [
            "sed -i 's/initial_management = .*/initial_management = \"another-secret\"/' /etc/lictor/lictor.hcl",
            "sed -i /initial_management/d /etc/lictor/lictor.hcl",
            // During a rotation, the host trusts a second CA.
            "lictor tls ca create; cat consul-agent-ca.pem >>/etc/lictor/ca.pem",
            &purge,
        ] {
            host.shell.run(change)?;
            // Without its data, the server would still join the other servers.
            for data in ["keep", "replace"] {
                // A purged host that discards its data is how an operator rebuilds a lost cluster.
                if (change, data) != (purge.as_str(), "replace") {
                    expect_refusal(
                        host,
                        &format!("-data={data} cluster/server-1"),
                        "would restore acl.tokens.initial_management",
                    )?;
                }
            }
        }

        host.shell
            .run("sed -i /initial_management/d cluster/server-1/lictor.hcl")?;
        host.shell.run("lictor install -data=keep cluster/server-1")?;
        host.shell.retry("lictor kv get color", "blue").map(drop)
    })
}

#[test]
#[ignore = "needs root or user namespaces"]
fn unusable_bundles_change_nothing() -> Result<()> {
    on_private_host(Page::default(), |host| {
        set_up(host, "10.0.0.1,10.0.0.77")?;
        host.shell.run("lictor init -in-place -out=in-place")?;
        expect_refusal(host, "missing", "no such file or directory")?;
        expect_refusal(host, "/etc/lictor", "that is the installed configuration")?;
        expect_refusal(host, "cluster", "such as server-1")?;
        expect_refusal(host, "cluster/server-2", "it is for the host 10.0.0.77")?;
        expect_refusal(host, "in-place/server-1", "without -in-place")?;
        expect_refusal(
            host,
            "-data=keep cluster/client-1",
            "cannot serve the server's data",
        )?;
        host.shell.run("cp -r cluster/server-1 /var/lib/lictor")?;
        expect_refusal(
            host,
            "/var/lib/lictor/server-1",
            "it is inside the data directory",
        )?;

        for (damage, expected) in [
            ("rm bad/server-key.pem", "server-key.pem"),
            (
                "cp cluster/server-2/server-key.pem bad",
                "The HTTPS certificate or key is unusable",
            ),
            ("echo 'nope = 1' >>bad/lictor.hcl", "nope"),
            ("mkfifo bad/pipe", "is not a file"),
            (
                "mkdir /var/lib/other; sed -i s,lib/lictor,lib/other, bad/lictor.hcl",
                "has its data in /var/lib/lictor",
            ),
            (
                "cp /etc/lictor/lictor.hcl /etc/lictor/server.hcl",
                "overrides its setting bootstrap_expect",
            ),
            (
                "echo 'tls { internal_rpc { verify_incoming = false } }' >/etc/lictor/server.hcl",
                "overrides its setting tls.internal_rpc",
            ),
            (
                "echo 'domain = \"example\"' >/etc/lictor/server.hcl",
                "overrides its setting domain",
            ),
            (
                "rm /etc/lictor/server.hcl; echo 'nope = 1' >>/etc/lictor/lictor.hcl",
                "the installed configuration is invalid",
            ),
            ("cp bad/* /etc/lictor", "no agent has used it with a cluster key"),
            ("echo masked >/run/lictor.state", "systemctl unmask"),
        ] {
            host.shell
                .run(&format!("rm -rf bad; cp -r cluster/server-1 bad; {damage}"))?;
            expect_refusal(host, "bad", expected)?;
        }
        Ok(())
    })
}
