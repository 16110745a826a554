use anyhow::Result;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{Cli, await_file, with_each_cli};

fn watch_output(program: &Cli, args: &[&str]) -> Result<Value> {
    let all = [&["watch"], args].concat();
    Ok(serde_json::from_str(&program.output(&all)?)?)
}

#[test]
fn handler_runs_on_each_change_until_interrupted() -> Result<()> {
    with_each_cli(|server, program| {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("seen");
        server.put("/v1/kv/w/a", "1")?;
        let script = format!("cat >>{0}; echo $CONSUL_INDEX >>{0}", file.display());
        let watch = program.start(&["watch", "-type=key", "-key=w/a", &script])?;
        await_file(&file, "\"Value\":\"MQ==\"")?;

        server.put("/v1/kv/w/a", "2")?;
        await_file(&file, "\"Value\":\"Mg==\"")?;
        let index = server.get("/v1/kv/w/a")?.index()?;
        await_file(&file, &format!("}}\n{index}\n"))?;
        server.delete("/v1/kv/w/a")?;
        await_file(&file, "null\n")?;
        watch.signal(Signal::INT)?;

        assert_eq!(watch.wait()?.0, Some(0));
        Ok(())
    })
}

#[test]
fn watch_without_handler_prints_state_once() -> Result<()> {
    with_each_cli(|server, program| {
        server.put("/v1/kv/w/a", "1")?;
        server.put("/v1/kv/w/b", "2")?;
        server.put("/v1/event/fire/deploy", "x")?;
        let node = server.node();

        assert_eq!(
            watch_output(program, &["-type=key", "-key=w/a"])?["Value"],
            json!("MQ==")
        );
        assert_eq!(watch_output(program, &["-type=key", "-key=w/no"])?, Value::Null);
        let tree = watch_output(program, &["-type=keyprefix", "-prefix=w/"])?;
        assert_eq!((&tree[0]["Key"], &tree[1]["Key"]), (&json!("w/a"), &json!("w/b")));
        assert!(watch_output(program, &["-type=services"])?["consul"].is_array());
        assert_eq!(watch_output(program, &["-type=nodes"])?[0]["Node"], json!(node));
        let service = watch_output(
            program,
            &["-type=service", "-service=consul", "-passingonly=true"],
        )?;
        assert_eq!(service[0]["Node"]["Node"], json!(node));
        let checks = watch_output(program, &["-type=checks", "-state=passing"])?;
        assert_eq!(checks[0]["CheckID"], json!("serfHealth"));
        assert_eq!(
            watch_output(program, &["-type=event", "-name=deploy"])?[0]["Payload"],
            json!("eA==")
        );
        assert_eq!(watch_output(program, &["-type=event", "-name=other"])?, json!([]));
        Ok(())
    })
}

#[test]
fn failing_handler_stops_the_watch() -> Result<()> {
    with_each_cli(|server, program| {
        server.put("/v1/kv/w/a", "1")?;
        let (code, output) = program.failure(&["watch", "-type=key", "-key=w/a", "exit 3"])?;
        assert_eq!(
            (code, output.as_str()),
            (1, "Error executing handler: exit status 3\n")
        );
        Ok(())
    })
}

#[test]
fn extra_slashes_resolve_to_the_same_lock_and_keys() -> Result<()> {
    super::with_each_cli(|_, program| {
        for flags in [["-type=key", "-key=/l/m/.lock"], ["-type=keyprefix", "-prefix=/"]] {
            let cli_path = program.path.display().to_string();
            let stdout = program.output(&[
                "lock",
                "-shell=false",
                "l//./m",
                &cli_path,
                "watch",
                flags[0],
                flags[1],
            ])?;
            assert!(stdout.contains("\"l/m/.lock\""), "{stdout}");
        }
        Ok(())
    })
}
