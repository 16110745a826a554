//! Every command names an unknown flag and exits with code 1. Arguments that only look like flags stay data.

use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Result, ensure};
use lictor_cli::leaf_commands;
use lictor_tests::{Server, binary};
use serde_json::json;

use super::user::{Streams, User};

#[test]
fn every_leaf_command_names_an_unknown_flag() -> Result<()> {
    let mut user = User::new(Streams::Pipes)?;
    // No server listens on this port.
    user.export("CONSUL_HTTP_ADDR", "127.0.0.1:1");
    for leaf in leaf_commands() {
        user.fail(&format!("{leaf} -timout=10s jobs/x true"), "-timout'")?;
    }
    Ok(())
}

#[test]
fn unknown_flag_of_any_form_is_not_taken_for_a_key_or_a_command() -> Result<()> {
    let (server, mut user) = (Server::start()?, User::new(Streams::Pipes)?);
    user.connect_to(&server);
    for command in [
        "kv put",
        "lock -verbose",
        "watch -type key -key=k",
        "exec -node=a",
    ] {
        for (flag, name) in [
            ("-flag=3", "-flag'"),
            ("--flag 3", "-flag'"),
            ("---flag", "-flag'"),
            ("-x", "-x'"),
            ("-12", "-12'"),
        ] {
            user.fail(&format!("{command} {flag} false"), name)?;
        }
    }
    assert_eq!(server.get("/v1/kv/?keys")?.json()?, json!([]));
    Ok(())
}

#[test]
fn unknown_flag_is_named_under_the_other_program_names() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for (name, args) in [
        ("consul", &["lock", "-nope", "p", "true"][..]),
        ("raft-kv-demo", &["-nope"]),
    ] {
        let program = dir.path().join(name);
        symlink(binary()?, &program)?;

        let output = Command::new(program).args(args).output()?;

        let is_named = String::from_utf8_lossy(&output.stderr).contains("-nope'");
        ensure!(output.status.code() == Some(1) && is_named, "{name}: {output:?}");
    }
    Ok(())
}

#[test]
fn values_and_later_arguments_may_start_with_a_dash() -> Result<()> {
    let (server, mut user) = (Server::start()?, User::new(Streams::Pipes)?);
    user.connect_to(&server);
    for (arguments, key, value) in [
        ("count -1", "count", "-1"),
        ("-flags 3 option -cas", "option", "-cas"),
        ("-- -key --help", "-key", "--help"),
        ("- dash", "-", "dash"),
    ] {
        user.run(&format!("kv put {arguments}"), "Success!")?;
        assert_eq!(server.get(&format!("/v1/kv/{key}?raw"))?.text(), value);
    }
    user.run(
        "lock -name -x -shell=false job echo a -timeout -h --",
        "a -timeout -h --\n",
    )?;
    user.fail("watch -type=key -key -key -shell=false ls --nope", "ls: ")?;
    user.run("session create -name -worker", "-")?;
    user.run("session list", "-worker")?;
    Ok(())
}
