//! The commands that read and write keys, sessions, snapshots and the catalog.

use std::fs;

use anyhow::{Result, ensure};
use lictor_tests::{Server, wait_until};

use super::user::{TIMEOUT, User};

fn value(server: &Server, key: &str) -> Result<String> {
    Ok(server.get(&format!("/v1/kv/{key}?raw"))?.text())
}

pub(super) fn keys(user: &mut User) -> Result<()> {
    let server = Server::start()?;
    user.connect_to(&server);
    user.run(
        "kv retention set -max-age=1h app/",
        "Success! Retention rule set for: app/",
    )?;
    user.run("kv retention list", "app/")?;
    user.run("kv put app/color blue", "Success! Data written to: app/color")?;
    let blue_index = server.get("/v1/kv/app/color")?.index()?;
    user.run("kv export app/", "\t\t\"key\": \"app/color\",\n")?;
    user.run_with_progress("kv export app/ > backup.json", "exported 1 key", "")?;
    user.start("kv put app/color -")?
        .enter("red\n")?
        .finish(0, "Success!")?;
    user.run("kv get app/color", "red\n")?;
    user.run("kv du", "app/")?;
    user.run("kv history app/color", "blue")?;
    let rollback = format!("kv rollback -to={blue_index} app/color");
    user.run_with_progress(&rollback, "/1 keys", "restored 1 key")?;
    ensure!(value(&server, "app/color")? == "blue");
    user.run("kv delete app/color", "Success! Deleted key: app/color")?;
    user.run_with_progress("kv import @backup.json", "/1 keys", "Imported: app/color")?;
    ensure!(value(&server, "app/color")? == "blue");
    server.put("/v1/kv/app/color", "red")?;
    user.run_with_progress("kv sync backup.json app/", "/1 keys", "wrote 1 key")?;
    ensure!(value(&server, "app/color")? == "blue");
    let import = user.start("kv import -prefix=copy -")?;
    import
        .enter(&fs::read_to_string(user.path("backup.json"))?)?
        .finish(0, "Imported: copy/app/color")?;
    user.run("kv retention purge app/", "Success! Purged")?;
    user.run("kv retention delete app/", "Success! Deleted")?;
    sessions(user, &server)?;
    jobs(user, &server)
}

fn sessions(user: &mut User, server: &Server) -> Result<()> {
    let id = user.run("session create -name=worker -ttl=5m", "-")?;
    let id = id.trim();
    user.run(&format!("session info {id}"), "worker")?;
    user.run(&format!("session renew {id}"), id)?;
    user.run("session list", "worker")?;
    user.run(&format!("session node {}", server.node()), "worker")?;
    user.run(&format!("session destroy {id}"), "Session destroyed")?;
    Ok(())
}

fn jobs(user: &mut User, server: &Server) -> Result<()> {
    let lock = user.start("lock -pass-stdin job 'echo name?; read name; echo hello $name'")?;
    lock.await_text("name?")?;
    lock.enter("world\n")?.finish(0, "hello world")?;
    let lock = user.start("lock job 'echo held; exec sleep 120'")?;
    lock.await_text("held")?;
    user.run("locks", "job/.lock")?;
    lock.interrupt()?.finish(0, "held")?;
    ensure!(server.get("/v1/kv/job/.lock")?.status == 404);

    user.run("watch -type=key -key=app/color", "\"Value\": \"Ymx1ZQ==\"")?;
    let watch = user.start("watch -type=key -key=app/color cat")?;
    watch.await_text("Ymx1ZQ==")?;
    server.put("/v1/kv/app/color", "red")?;
    watch.await_text("cmVk")?;
    watch.interrupt()?.finish(0, "cmVk").map(drop)
}

pub(super) fn copies(user: &mut User) -> Result<()> {
    let (server, target) = (Server::start()?, Server::start()?);
    user.connect_to(&server);
    server.put("/v1/kv/app/color", "blue")?;
    user.run_with_progress("snapshot save all.snap", "/s)", "Saved and verified snapshot")?;
    user.run("snapshot inspect -kvdetails all.snap", "app/color")?;
    server.put("/v1/kv/app/color", "red")?;
    user.run_with_progress("snapshot restore all.snap", "/s, ", "Restored snapshot")?;
    ensure!(value(&server, "app/color")? == "blue");
    let agent = user.start("snapshot agent -log -interval=1h -local-path=new/backups")?;
    agent.await_text("Saved and verified new/backups/lictor-")?;
    agent.interrupt()?.finish(0, "Acquired lock")?;

    user.connect_to(&target);
    let mirror = format!(
        "mirror -from={} -from-prefix=app/ -to-prefix=app/",
        server.http_addr()
    );
    user.run_with_progress(&format!("{mirror} -dry-run"), "comparing", "app/color")?;
    let running = user.start(&mirror)?;
    wait_until("the mirror to copy the key", TIMEOUT, || {
        Ok((value(&target, "app/color")? == "blue").then_some(()))
    })?;
    running.interrupt()?.finish(0, " written, 0 deleted")?;
    user.run_with_progress(&format!("{mirror} -verify"), "comparing", "identical: 1 keys")
}

pub(super) fn catalog(user: &mut User) -> Result<()> {
    let server = Server::start()?;
    user.connect_to(&server);
    let demo = user.start("demo")?;
    demo.await_text("-state=critical cat")?;
    ensure!(server.get("/v1/kv/demo/?keys")?.status == 200);
    demo.interrupt()?.finish(0, "Demo finished")?;

    user.run(
        "services register -name=web -port=80 -tag=v1",
        "Registered service: web",
    )?;
    user.run("catalog services -tags", "v1")?;
    user.run("catalog nodes -service=web", server.node())?;
    user.run("catalog datacenters", "dc1")?;
    user.run("maint -enable -service=web -reason='new disk'", "is now enabled")?;
    user.run("maint", "Reason: new disk")?;
    // Lictor has no config entries, so this command works only against Consul.
    user.fail("services export -name=web -consumer-peers=other", "config entry")?;
    user.run("services deregister -id=web", "Deregistered service: web")?;
    user.run("event -name=deploy 'version 7'", "Event ID: ")?;
    user.run(&format!("rtt {}", server.node()), " ms (using LAN coordinates)")?;
    Ok(())
}
