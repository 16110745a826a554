//! The elections, judged by the writes that reach the database.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lictor_tests::{Cluster, Server, wait_until};
use rustix::process::Signal;
use serde_json::json;

use crate::program::{Language, Program};
use crate::report::Report;
use crate::{LOCK_PATH, TIMEOUT, in_each_language};

/// The TTL of the examples' sessions, and also their lock-delay.
const TTL: Duration = Duration::from_secs(15);
/// The flags of a lock's key.
const LOCK_FLAGS: u64 = 0x2ddc_cbc0_58a5_0c18;

in_each_language!(
    candidate_waits_for_the_leader_to_resign,
    leader_stops_when_its_key_is_deleted_or_its_token_is_refused,
    candidate_retries_during_a_lock_delay,
    leader_stops_before_its_session_can_expire_when_requests_hang,
    leader_survives_a_killed_server,
    leader_survives_a_frozen_server,
);

fn start(language: Language, report: &Report, servers: &[SocketAddr]) -> Result<Program> {
    Program::start(language.election(report.dir())?, servers)
}

/// The first leader is always the Rust program, which shows that the languages exclude each other and have comparable tokens.
fn candidate_waits_for_the_leader_to_resign(language: Language) -> Result<()> {
    let (server, report) = (Server::start()?, Report::create()?);
    let start = |language| start(language, &report, &[server.http_addr()]);
    let mut leader = start(Language::Rust)?;
    report.await_write(&leader)?;
    let mut leaders = vec![leader.pid()];

    for language in [language, language, Language::Rust] {
        let candidate = start(language)?;
        server.await_waiting_requests(2)?;
        report.await_write(&leader)?;
        ensure!(!candidate.output().contains("leading"), "{}", candidate.output());

        let interrupted_at = Instant::now();
        leader.interrupt()?;
        report.await_write(&candidate)?;
        ensure!(interrupted_at.elapsed() < TTL, "resigning started a lock-delay");
        ensure!(leader.await_exit()?.success(), "{}", leader.output());
        ensure!(!leader.output().contains("refused"), "{}", leader.output());
        leaders.push(candidate.pid());
        leader = candidate;
    }
    assert_eq!(report.leaders()?, leaders);
    Ok(())
}

fn leader_stops_when_its_key_is_deleted_or_its_token_is_refused(language: Language) -> Result<()> {
    let (server, report) = (Server::start()?, Report::create()?);
    let leader = start(language, &report, &[server.http_addr()])?;
    report.await_write(&leader)?;

    let deleted_at = Instant::now();
    server.delete(LOCK_PATH)?;
    leader.await_output("stopped leading", 1)?;
    ensure!(deleted_at.elapsed() < TTL / 2, "the leader did not watch its key");
    leader.await_output("leading with token", 2)?;
    let token = report.await_write(&leader)?;

    // Simulate a successor that has written with a higher token before the leader has noticed its loss.
    report.execute(&format!("UPDATE report SET token = {}, author = 0", token + 1))?;
    leader.await_output(&format!("the database refused token {token}"), 1)?;
    report.await_write(&leader)?;
    assert_eq!(report.leaders()?, [leader.pid(), leader.pid(), 0, leader.pid()]);
    Ok(())
}

fn candidate_retries_during_a_lock_delay(language: Language) -> Result<()> {
    let (server, report) = (Server::start()?, Report::create()?);
    let session = server.create_session(r#"{"LockDelay": "3s"}"#)?;
    ensure!(
        server
            .put(&format!("{LOCK_PATH}?acquire={session}&flags={LOCK_FLAGS}"), "")?
            .is_true()
    );
    let candidate = start(language, &report, &[server.http_addr()])?;
    server.await_waiting_requests(1)?;

    server.put(&format!("/v1/session/destroy/{session}"), "")?;

    report.await_write(&candidate).map(drop)
}

fn leader_stops_before_its_session_can_expire_when_requests_hang(language: Language) -> Result<()> {
    let (server, report) = (Server::start()?, Report::create()?);
    let leader = start(language, &report, &[server.http_addr()])?;
    report.await_write(&leader)?;

    let paused_at = Instant::now();
    server.pause()?;
    leader.await_output("stopped leading", 1)?;
    // The session expires two TTLs after its last renewal, which was at most a third of a TTL before the pause. The
    // leader must have stopped by then.
    ensure!(paused_at.elapsed() < TTL * 5 / 3, "{}", leader.output());

    server.signal(Signal::CONT)?;
    leader.await_output("leading with token", 2)?;
    report.await_write(&leader).map(drop)
}

fn leader_survives_a_killed_server(language: Language) -> Result<()> {
    leader_survives(language, Server::kill)
}

fn leader_survives_a_frozen_server(language: Language) -> Result<()> {
    leader_survives(language, |server| server.pause())
}

/// Applies `fault` to the Raft leader, at which both candidates have created their sessions.
fn leader_survives(language: Language, fault: fn(&mut Server) -> Result<()>) -> Result<()> {
    Cluster::new(3, 3)?.run_test(|cluster| {
        cluster.start()?;
        let victim = cluster.await_leader(&cluster.all())?;
        let others = cluster.others(victim);
        let (servers, report) = (
            cluster.http_addrs(&[victim, others[0], others[1]]),
            Report::create()?,
        );
        let leader = start(language, &report, &servers)?;
        report.await_write(&leader)?;
        let candidate = start(language, &report, &servers)?;
        wait_until("the session of the candidate", TIMEOUT, || {
            let sessions = cluster.server(victim).get("/v1/session/list")?.json()?;
            Ok(sessions.get(1).map(drop))
        })?;

        fault(cluster.server_mut(victim))?;
        // Keep the leader writing for a whole TTL. It can do that only if it has renewed its session at another server.
        let failed_at = Instant::now();
        while failed_at.elapsed() < TTL {
            report.await_write(&leader)?;
        }
        // Deregister the failed server's node, as autopilot does once the server is replaced. The leader's session must
        // survive that.
        let node = json!({"Node": cluster.server(victim).node()}).to_string();
        ensure!(
            cluster
                .server(others[0])
                .put("/v1/catalog/deregister", node)?
                .is_true()
        );
        ensure!(cluster.server(others[0]).get(LOCK_PATH)?.entry()?["Session"].is_string());
        report.await_write(&leader)?;

        leader.interrupt()?;
        report.await_write(&candidate)?;
        ensure!(
            report.leaders()? == [leader.pid(), candidate.pid()],
            "{}",
            leader.output()
        );
        Ok(())
    })
}
