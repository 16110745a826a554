//! The configuration watches.

use anyhow::{Result, ensure};
use lictor_tests::Cluster;

use crate::in_each_language;
use crate::program::{Language, Program};

in_each_language!(watch_follows_writes_a_restore_and_a_frozen_server);

fn watch_follows_writes_a_restore_and_a_frozen_server(language: Language) -> Result<()> {
    Cluster::new(3, 3)?.run_test(|cluster| {
        cluster.start()?;
        let leader = cluster.await_leader(&cluster.all())?;
        let (server, first) = (cluster.server(leader), cluster.others(leader)[0]);
        let dir = tempfile::tempdir()?;
        let watch = Program::start(language.watch(dir.path())?, &cluster.http_addrs(&[first, leader]))?;
        watch.await_output("settings: ", 1)?;

        server.put("/v1/kv/config/color", "blue")?;
        watch.await_output("blue", 1)?;
        let snapshot = server.get("/v1/snapshot")?.body;
        server.put("/v1/kv/config/color", "green")?;
        watch.await_output("green", 1)?;

        // Restoring the snapshot lowers the key's index. The watch must report the old value nevertheless.
        ensure!(server.put("/v1/snapshot", snapshot)?.status == 200);
        watch.await_output("blue", 2)?;

        cluster.server(first).pause()?;
        server.delete("/v1/kv/config/color")?;
        watch.await_output("settings: ", 5)?;
        let output = watch.output();
        ensure!(output.matches("config/color").count() == 3, "{output}");
        Ok(())
    })
}
