//! The lock that the README shows.

use std::process::Command;

use anyhow::{Result, ensure};
use lictor_tests::Server;

use crate::LOCK_PATH;
use crate::program::{Program, path_with_script};
use crate::report::Report;

fn command(report: &Report) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_distributed_lock"));
    command.current_dir(report.dir());
    command
}

#[test]
fn lock_excludes_a_second_process_and_stops_work_when_it_is_lost() -> Result<()> {
    let (server, report) = (Server::start()?, Report::create()?);
    let mut stalling = command(&report);
    stalling.env(
        "PATH",
        path_with_script(report.dir(), "sqlite3", "exec sleep 120")?,
    );
    let mut holder = Program::start(stalling, &[server.http_addr()])?;
    server.await_waiting_requests(1)?;
    let mut contender = Program::start(command(&report), &[server.http_addr()])?;
    server.await_waiting_requests(2)?;
    ensure!(report.leaders()?.is_empty());

    server.delete(LOCK_PATH)?;

    ensure!(!holder.await_exit()?.success());
    holder.await_output("lost the lock", 1)?;
    ensure!(contender.await_exit()?.success(), "{}", contender.output());
    assert_eq!(report.leaders()?, [contender.pid()]);
    assert_eq!(server.get("/v1/session/list")?.json()?.get(0), None);
    Ok(())
}
