use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, anyhow};
use lictor_tests::{Server, Terminal, skip, wait_until};
use rustix::process::Signal;
use serde_json::json;

use super::{Cli, TIMEOUT, await_file, with_each_cli};

/// Returns a shell script that appends `held` to the file `name`, then waits until the file `release` exists.
fn hold_script(dir: &std::path::Path, name: &str) -> String {
    let dir = dir.display();
    format!("echo held >>{dir}/{name}; while [ ! -e {dir}/release ]; do sleep 0.1; done")
}

fn holder(server: &Server, key: &str) -> Result<Option<String>> {
    let response = server.get(&format!("/v1/kv/{key}"))?;
    if response.status == 404 {
        return Ok(None);
    }
    Ok(response.entry()?["Session"].as_str().map(str::to_owned))
}

#[test]
fn lock_runs_child_exclusively_and_cleans_up() -> Result<()> {
    with_each_cli(|server, program| {
        let dir = tempfile::tempdir()?;
        let first = program.start(&["lock", "job", &hold_script(dir.path(), "a")])?;
        await_file(&dir.path().join("a"), "held")?;
        assert!(holder(server, "job/.lock")?.is_some());

        let (code, output) = program.failure(&["lock", "-timeout=1s", "job", "true"])?;
        let mut expected = "Shutdown triggered or timeout during lock acquisition\n".to_owned();
        if program.path == lictor_tests::binary()? {
            let holder = holder(server, "job/.lock")?.unwrap_or_default();
            expected = format!("{expected}Reason: the lock is held by session {holder}\n");
        }
        assert_eq!((code, output), (1, expected));
        let second = program.start(&["lock", "-verbose", "job", "echo $CONSUL_LOCK_HELD"])?;
        std::fs::write(dir.path().join("release"), "")?;

        assert_eq!(first.wait()?.0, Some(0));
        let (code, output, errors) = second.wait()?;
        let expected = "Setting up lock at path: job/.lock\nAttempting lock acquisition\nStarting handler\ntrue\n\
                        Child terminated, releasing lock\nCleanup succeeded\n";
        assert_eq!((code, output.as_str(), errors.as_str()), (Some(0), expected, ""));
        assert_eq!(server.get("/v1/kv/job/?recurse")?.status, 404);
        // Consul's CLI may leak its session after a timeout.
        if program.path == lictor_tests::binary()? {
            assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
        }
        Ok(())
    })
}

#[test]
fn shortest_timeout_runs_the_child_only_if_the_lock_is_free() -> Result<()> {
    with_each_cli(|server, program| {
        for (number, flags) in [
            ["-n=1", "-timeout=1ms"],
            ["-n=1", "-try=1ns"],
            ["-n=2", "-timeout=1ns"],
        ]
        .iter()
        .enumerate()
        {
            let output =
                program.output(&["lock", flags[0], flags[1], &format!("free/{number}"), "echo ran"])?;
            assert_eq!(output, "ran\n", "{flags:?}");
        }
        let session = server.create_session(r#"{"LockDelay":"60s"}"#)?;
        let flags = 0x2ddc_cbc0_58a5_0c18_u64;
        server.put(&format!("/v1/kv/busy/.lock?acquire={session}&flags={flags}"), "")?;
        assert_eq!(program.failure(&["lock", "-timeout=1ms", "busy", "true"])?.0, 1);
        // Consul's CLI waits five seconds for the lock-delay, whatever the timeout.
        if program.path == lictor_tests::binary()? {
            server.put(&format!("/v1/session/destroy/{session}"), "")?;
            assert_eq!(program.failure(&["lock", "-timeout=1ms", "busy", "true"])?.0, 1);
            assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
        }
        Ok(())
    })
}

#[test]
fn session_invalidation_terminates_child() -> Result<()> {
    with_each_cli(|server, program| {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("said");
        let script = format!(
            "trap 'echo term >>{0}; exit 0' TERM; echo held >>{0}; while :; do sleep 0.1; done",
            file.display()
        );
        let lock = program.start(&["lock", "-verbose", "lost", &script])?;
        await_file(&file, "held")?;
        let session = holder(server, "lost/.lock")?.context("no session holds the lock")?;

        server.put(&format!("/v1/session/destroy/{session}"), "")?;

        let (code, output, _) = lock.wait()?;
        assert_eq!(code, Some(0));
        assert!(
            output.contains("Lock lost, killing child\nTerminating child pid "),
            "{output}"
        );
        assert!(
            output.ends_with("Child terminated\nCleanup succeeded\n"),
            "{output}"
        );
        await_file(&file, "term")
    })
}

/// A server without a leader fails the monitor's query, and then holds its retries.
#[test]
fn child_is_terminated_when_the_monitors_retries_get_no_response() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul does not limit the duration of the retries");
    }
    let server = Server::start()?;
    let address = stalling_proxy(server.http_addr(), "consistent", 1)?;

    let output = lictor_tests::run_binary(&[
        "lock",
        "-verbose",
        "-monitor-retry=1",
        &address,
        "job",
        "sleep 25",
    ])?;

    let output = String::from_utf8(output.stdout)?;
    assert!(output.contains("Lock lost, killing child"), "{output}");
    Ok(())
}

#[test]
fn timeout_ends_an_attempt_that_gets_no_response() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's lock command waits for the response without a limit");
    }
    let server = Server::start()?;
    let locks = ["status/leader", "session/create", "wait="].map(|request| {
        let address = stalling_proxy(server.http_addr(), request, 0)?;
        Terminal::spawn(Cli::lictor(&server)?.command(&["lock", "-timeout=1ms", &address, "job", "true"]))
    });

    for lock in locks {
        let mut lock = lock?;
        lock.await_text("timeout during lock acquisition")?;
        assert_eq!(lock.await_exit()?.code(), Some(1));
    }
    Ok(())
}

#[test]
fn signal_is_forwarded_to_child_and_lock_is_released() -> Result<()> {
    with_each_cli(|server, program| {
        for (signal, name) in [(Signal::TERM, "TERM"), (Signal::INT, "INT")] {
            let expected_line = format!("got {name}");
            let dir = tempfile::tempdir()?;
            let file = dir.path().join("said");
            let script = format!(
                "for s in TERM INT; do trap \"echo got $s >>{0}; exit 0\" $s; done; echo held >>{0}; while :; do sleep 0.1; done",
                file.display()
            );
            // Use a separate lock per signal, because Consul's CLI may leave a lock-delay behind.
            let lock = program.start(&["lock", "-verbose", &format!("told/{name}"), &script])?;
            await_file(&file, "held")?;

            lock.signal(signal)?;

            let (code, output, _) = lock.wait()?;
            assert_eq!(code, Some(0));
            assert!(output.contains("Shutdown triggered, killing child\n"), "{output}");
            // Consul's CLI also sends `SIGTERM`, and the child handles whichever signal arrives first.
            let is_lictor = program.path == lictor_tests::binary()?;
            await_file(&file, if is_lictor { &expected_line } else { "got " })?;
            assert_eq!(holder(server, &format!("told/{name}/.lock"))?, None);
            assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
        }
        Ok(())
    })
}

#[test]
fn child_that_ignores_sigterm_is_killed() -> Result<()> {
    with_each_cli(|_, program| {
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("said");
        let script = format!(
            "trap '' TERM; echo held >>{}; while :; do sleep 0.1; done",
            file.display()
        );
        let lock = program.start(&["lock", "-verbose", "-child-exit-code", "deaf", &script])?;
        await_file(&file, "held")?;

        lock.signal(Signal::TERM)?;

        let (code, output, errors) = lock.wait()?;
        let message = "Error running handler: signal: killed\n";
        if program.path == lictor_tests::binary()? {
            assert_eq!(errors, message);
        } else {
            // Consul's CLI exits without waiting for the goroutine that prints the message.
            assert!(message.starts_with(&errors), "{errors}");
        }
        assert_eq!(code, Some(0));
        assert!(
            output.contains("Child did not exit after grace period of 5s\nKilling child pid "),
            "{output}"
        );
        Ok(())
    })
}

#[test]
fn signal_interrupts_lock_acquisition() -> Result<()> {
    with_each_cli(|server, program| {
        let session = server.create_session(r#"{"LockDelay":"0s"}"#)?;
        let flags = 0x2ddc_cbc0_58a5_0c18_u64;
        server.put(&format!("/v1/kv/busy/.lock?acquire={session}&flags={flags}"), "")?;
        let lock = program.start(&["lock", "busy", "true"])?;
        wait_until("the waiting command to create its session", TIMEOUT, || {
            let sessions = server.get("/v1/session/list")?.json()?;
            Ok((sessions.as_array().map_or(0, Vec::len) == 2).then_some(()))
        })?;

        lock.signal(Signal::INT)?;

        // Consul's CLI prints one of two messages here, depending on timing.
        let (_, _, errors) = lock.wait()?;
        assert!(errors.starts_with("Shutdown triggered "), "{errors}");
        assert_eq!(holder(server, "busy/.lock")?, Some(session));
        Ok(())
    })
}

#[test]
fn child_exit_status_is_reported() -> Result<()> {
    with_each_cli(|_, program| {
        let exit_of = |args: &[&str]| -> Result<(Option<i32>, String)> {
            let output = program.run(args)?;
            Ok((output.status.code(), String::from_utf8(output.stderr)?))
        };
        let exit_3_message = "Error running handler: exit status 3\n".to_owned();
        assert_eq!(
            exit_of(&["lock", "e", "exit 3"])?,
            (Some(0), exit_3_message.clone())
        );
        assert_eq!(
            exit_of(&["lock", "-child-exit-code", "e", "exit 3"])?,
            (Some(2), exit_3_message)
        );
        let missing =
            "Error starting handler: exec: \"no-such-program\": executable file not found in $PATH\n";
        assert_eq!(
            exit_of(&["lock", "-shell=false", "e", "no-such-program"])?,
            (Some(0), missing.to_owned())
        );
        assert_eq!(
            program.output(&["lock", "-shell=false", "e", "echo", "-n", "a  b"])?,
            "a  b"
        );
        let piped = program.run_with_stdin(&["lock", "-pass-stdin", "e", "cat"], "from a pipe")?;
        assert_eq!(piped.stdout, b"from a pipe");
        let closed = program.run_with_stdin(&["lock", "e", "cat"], "from a pipe")?;
        assert_eq!(closed.stdout, b"");
        Ok(())
    })
}

#[test]
fn conflicting_lock_keys_are_not_modified() -> Result<()> {
    with_each_cli(|server, program| {
        server.put("/v1/kv/plain/.lock", "x")?;
        let rejected = "Lock acquisition failed: Existing key does not match lock use\n".to_owned();
        assert_eq!(program.failure(&["lock", "plain", "true"])?, (1, rejected));
        let flags = 0xe0f6_9a2b_aa41_4de0_u64;
        server.put(
            &format!("/v1/kv/other/.lock?flags={flags}"),
            r#"{"Limit":3,"Holders":{}}"#,
        )?;
        let rejected = "Lock acquisition failed: semaphore limit conflict (lock: 3, local: 2)\n".to_owned();
        assert_eq!(
            program.failure(&["lock", "-n=2", "other", "true"])?,
            (1, rejected)
        );
        assert_eq!(server.get("/v1/kv/plain/.lock?raw")?.text(), "x");
        Ok(())
    })
}

#[test]
fn semaphore_enforces_its_limit() -> Result<()> {
    with_each_cli(|server, program| {
        let dir = tempfile::tempdir()?;
        let script = hold_script(dir.path(), "held");
        let args = ["lock", "-n=2", "sem", &script];
        let (one, two) = (program.start(&args)?, program.start(&args)?);
        await_file(&dir.path().join("held"), "held\nheld\n")?;

        let (code, _) = program.failure(&["lock", "-n=2", "-timeout=1s", "sem", "true"])?;
        assert_eq!(code, 1);
        let third = program.start(&["lock", "-n=2", "-verbose", "sem", "echo third"])?;
        std::fs::write(dir.path().join("release"), "")?;

        let (code, output, _) = third.wait()?;
        assert_eq!(code, Some(0));
        assert!(
            output.starts_with("Setting up semaphore (limit 2) at prefix: sem\n")
                && output.contains("third\n"),
            "{output}"
        );
        assert_eq!((one.wait()?.0, two.wait()?.0), (Some(0), Some(0)));
        // Check the cleanup only for Lictor's CLI. Consul's CLI leaks its session after a timeout, and
        // semaphore holders that exit simultaneously may each expect another to delete the key.
        if program.path == lictor_tests::binary()? {
            assert_eq!(server.get("/v1/kv/sem/?recurse")?.status, 404);
            assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs Consul in CONSUL_BIN or on PATH"]
fn lictor_and_consul_lock_commands_exclude_each_other() -> Result<()> {
    let server = Server::start()?;
    let lictor = Cli::lictor(&server)?;
    let Some(consul) = Cli::consul(&server)? else {
        return skip("needs Consul in CONSUL_BIN or on PATH");
    };
    for n in ["-n=1", "-n=2"] {
        for (first, second) in [(&lictor, &consul), (&consul, &lictor)] {
            let dir = tempfile::tempdir()?;
            let script = hold_script(dir.path(), "held");
            let one = first.start(&["lock", n, "both", &script])?;
            await_file(&dir.path().join("held"), "held\n")?;
            if n == "-n=2" {
                let output = second.output(&["lock", n, "both", "echo ran"])?;
                assert_eq!(output, "ran\n");
                let two = second.start(&["lock", n, "both", &script])?;
                await_file(&dir.path().join("held"), "held\nheld\n")?;
                assert_eq!(first.failure(&["lock", n, "-timeout=1s", "both", "true"])?.0, 1);
                std::fs::write(dir.path().join("release"), "")?;
                assert_eq!(two.wait()?.0, Some(0));
            } else {
                assert_eq!(second.failure(&["lock", n, "-timeout=1s", "both", "true"])?.0, 1);
                std::fs::write(dir.path().join("release"), "")?;
            }
            assert_eq!(one.wait()?.0, Some(0));
        }
    }
    Ok(())
}

#[test]
fn session_is_renewed_while_child_runs() -> Result<()> {
    let server = Server::start()?;
    let (address, recorded) = recording_proxy(server.http_addr())?;
    let dir = tempfile::tempdir()?;
    let program = Cli {
        address: address.to_string(),
        ..Cli::lictor(&server)?
    };
    let lock = program.start(&["lock", "renewed", &hold_script(dir.path(), "held")])?;

    wait_until("the lock command to renew its session", TIMEOUT, || {
        let recorded = recorded.lock().map_err(|_| anyhow!("a proxy thread panicked"))?;
        Ok(recorded.contains("PUT /v1/session/renew/").then_some(()))
    })?;

    std::fs::write(dir.path().join("release"), "")?;
    assert_eq!(lock.wait()?.0, Some(0));
    Ok(())
}

#[test]
fn command_does_not_start_if_its_lock_was_lost_while_the_response_was_delayed() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's lock command trusts a response of any age");
    }
    let (server, dir) = (Server::start()?, tempfile::tempdir()?);
    let (gate, address) = delaying_proxy(server.http_addr())?;
    let closed = gate.lock().map_err(|_| anyhow!("the gate is poisoned"))?;
    let started = dir.path().join("started");
    let _lock =
        Cli::lictor(&server)?.start(&["lock", &address, "job", &format!(": >{}", started.display())])?;
    let first = wait_until("the lock to be acquired", TIMEOUT, || {
        holder(&server, "job/.lock")
    })?;
    server.delete("/v1/kv/job/.lock")?;
    let (second, flags) = (server.create_session("{}")?, 0x2ddc_cbc0_58a5_0c18_u64);
    assert!(
        server
            .put(&format!("/v1/kv/job/.lock?acquire={second}&flags={flags}"), "")?
            .is_true()
    );

    // This sleep is the fault under test: the proxy holds back the response that granted the lock for 5 s.
    std::thread::sleep(std::time::Duration::from_secs(5));
    drop(closed);

    server.await_waiting_requests(1)?;
    assert!(
        !started.exists(),
        "the command ran although session {first} had lost the lock"
    );
    server.put(&format!("/v1/kv/job/.lock?release={second}&flags={flags}"), "")?;
    wait_until("the command to start", TIMEOUT, || {
        Ok(started.exists().then_some(()))
    })
}

#[test]
fn second_signal_ends_the_cleanup_at_a_stalled_agent() -> Result<()> {
    if lictor_tests::is_consul()? {
        return skip("Consul's lock command does not clean up after a signal");
    }
    let server = Server::start()?;
    let (session, flags) = (server.create_session("{}")?, 0x2ddc_cbc0_58a5_0c18_u64);
    server.put(&format!("/v1/kv/busy/.lock?acquire={session}&flags={flags}"), "")?;
    let mut lock = Terminal::spawn(Cli::lictor(&server)?.command(&["lock", "busy", "true"]))?;
    server.await_waiting_requests(1)?;
    server.pause()?;

    lock.type_keys("\x03")?;
    lock.await_text("interrupt again to exit at once")?;
    lock.type_keys("\x03")?;

    lock.await_text("Shutdown triggered")?;
    assert_eq!(lock.await_exit()?.code(), Some(1));
    Ok(())
}

/// Starts a proxy that holds back each successful response to a write while the returned mutex is locked. Also returns the
/// flag that selects the proxy.
fn delaying_proxy(upstream: SocketAddr) -> Result<(Arc<Mutex<()>>, String)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (gate, address) = (
        Arc::new(Mutex::new(())),
        format!("-http-addr={}", listener.local_addr()?),
    );
    let shared = Arc::clone(&gate);
    std::thread::spawn(move || -> Result<()> {
        for client in listener.incoming() {
            let (mut client, mut server) = (client?, TcpStream::connect(upstream)?);
            let (requests, to_server, gate) = (client.try_clone()?, server.try_clone()?, Arc::clone(&shared));
            std::thread::spawn(move || copy_stream(requests, to_server, None));
            std::thread::spawn(move || -> Result<()> {
                let mut buffer = [0; 4096];
                while let len @ 1.. = server.read(&mut buffer)? {
                    if buffer[..len].trim_ascii_end().ends_with(b"\ntrue") {
                        drop(gate.lock());
                    }
                    client.write_all(&buffer[..len])?;
                }
                Ok(())
            });
        }
        Ok(())
    });
    Ok((gate, address))
}

/// Starts a proxy that fails the first `failures` requests that contain `text`, and never responds to later ones.
/// Returns the flag that selects it.
fn stalling_proxy(upstream: SocketAddr, text: &'static str, failures: usize) -> Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = format!("-http-addr={}", listener.local_addr()?);
    std::thread::spawn(move || -> Result<()> {
        let matched = Arc::new(AtomicUsize::new(0));
        for client in listener.incoming() {
            let (mut client, mut server) = (client?, TcpStream::connect(upstream)?);
            let (responses, to_client) = (server.try_clone()?, client.try_clone()?);
            std::thread::spawn(move || copy_stream(responses, to_client, None));
            let matched = Arc::clone(&matched);
            std::thread::spawn(move || -> Result<()> {
                let mut buffer = [0; 4096];
                while let len @ 1.. = client.read(&mut buffer)? {
                    if !String::from_utf8_lossy(&buffer[..len]).contains(text) {
                        server.write_all(&buffer[..len])?;
                    } else if matched.fetch_add(1, Ordering::Relaxed) < failures {
                        client
                            .write_all(b"HTTP/1.1 500 Internal Server Error\r\nContent-Length: 0\r\n\r\n")?;
                    }
                }
                Ok(())
            });
        }
        Ok(())
    });
    Ok(address)
}

/// Starts a TCP proxy to `server` that records the bytes sent by clients.
fn recording_proxy(server: SocketAddr) -> Result<(SocketAddr, Arc<Mutex<String>>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let recorded = Arc::new(Mutex::new(String::new()));
    let recording = Arc::clone(&recorded);
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(upstream) = TcpStream::connect(server) else {
                return;
            };
            let (Ok(from), Ok(to)) = (client.try_clone(), upstream.try_clone()) else {
                return;
            };
            let recording = Arc::clone(&recording);
            std::thread::spawn(move || copy_stream(from, to, Some(&recording)));
            std::thread::spawn(move || copy_stream(upstream, client, None));
        }
    });
    Ok((address, recorded))
}

fn copy_stream(mut from: TcpStream, mut to: TcpStream, recording: Option<&Mutex<String>>) {
    let mut buffer = [0; 4096];
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        if let Some(recording) = recording {
            let text = String::from_utf8_lossy(&buffer[..count]);
            match recording.lock() {
                Ok(mut recording) => recording.push_str(&text),
                Err(_) => return,
            }
        }
        if to.write_all(&buffer[..count]).is_err() {
            return;
        }
    }
    // Ignore errors, because the peer may have closed the connection already.
    let _ = to.shutdown(std::net::Shutdown::Write);
}
