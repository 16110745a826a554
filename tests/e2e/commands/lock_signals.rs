//! No catchable signal leaves the job of `lictor lock` running without the lock, and the job can use the terminal.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use lictor_tests::{RunningCommand, Server, Terminal, wait_until};
use rustix::process::{Signal, kill_process};
use serde_json::json;

use super::lock_descendants::{Worker, holder, is_running};
use super::{Cli, TIMEOUT, await_file};

/// The signals that end the job.
const ENDING: [Signal; 13] = [
    Signal::QUIT,
    Signal::HUP,
    Signal::INT,
    Signal::TERM,
    Signal::ABORT,
    Signal::BUS,
    Signal::FPE,
    Signal::ILL,
    Signal::SEGV,
    Signal::STKFLT,
    Signal::SYS,
    Signal::TRAP,
    Signal::XCPU,
];

fn await_release(server: &Server) -> Result<()> {
    wait_until("the lock to be released", TIMEOUT, || {
        Ok(holder(server)?.is_none().then_some(()))
    })
}

/// Returns the fields of `/proc/PID/stat` after the name: state, parent, group, session, terminal, foreground group.
fn process_status(pid: &str) -> Result<Vec<String>> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(')').next().context("the status has no fields")?;
    Ok(fields.split_whitespace().map(str::to_owned).collect())
}

/// Returns a command that starts with the default action for every signal, even if the tests run under `nohup`.
fn with_default_signals(server: &Server, args: &[&str]) -> Result<Command> {
    let cli = Cli::lictor(server)?;
    let env = Cli {
        path: "env".into(),
        address: cli.address,
    };
    let mut command = env.command(&["--default-signal"]);
    command.arg(cli.path).args(args).stdin(Stdio::null());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(command)
}

/// Starts an interactive shell with job control, in which `$LICTOR` is the binary.
fn shell(server: &Server) -> Result<Terminal> {
    let cli = Cli::lictor(server)?;
    let mut bash = Command::new("bash");
    bash.args(["--norc", "--noediting", "-i"]);
    bash.env("LICTOR", &cli.path)
        .env("CONSUL_HTTP_ADDR", &cli.address);
    bash.env("SHELL", "/bin/sh").env("HISTFILE", "");
    Terminal::spawn(bash)
}

#[test]
fn ending_signals_stop_the_job_before_the_lock_is_released() -> Result<()> {
    let server = Server::start()?;
    for signal in ENDING {
        let worker = Worker::new("ulimit -c 0")?;
        let script = format!("ulimit -c 0; {}; true", worker.command());
        let lock = RunningCommand::from(with_default_signals(&server, &["lock", "job", &script])?.spawn()?);
        let pid = worker.await_pid()?;

        lock.signal(signal)?;

        await_release(&server).with_context(|| format!("{signal:?}"))?;
        assert!(!is_running(pid), "{signal:?} left the job running");
        assert_eq!(lock.wait()?.0, Some(0), "{signal:?}");
    }
    Ok(())
}

#[test]
fn all_other_catchable_signals_leave_the_job_running_with_its_lock() -> Result<()> {
    let server = Server::start()?;
    let excluded = ENDING.into_iter().chain([Signal::KILL, Signal::STOP]);
    let excluded: Vec<_> = excluded.map(Signal::as_raw).collect();
    // C libraries reserve 32 to 34.
    let numbers = (1..32).chain(35..=64).filter(|number| !excluded.contains(number));
    let kills: Vec<_> = numbers.map(|number| format!("kill -{number} $PPID")).collect();
    let check = r#""$LICTOR" kv get -detailed job/.lock | grep -c '^Session  *[0-9a-f]'"#;
    let cli = Cli::lictor(&server)?;
    let mut lock = cli.command(&["lock", "job", &format!("{}; {check}", kills.join("; "))]);

    // SIGTSTP makes the command continue its process group, in which other tests pause their servers.
    let output = lock.env("LICTOR", &cli.path).process_group(0).output()?;

    assert_eq!((output.status.code(), &output.stdout[..]), (Some(0), &b"1\n"[..]));
    assert_eq!(holder(&server)?, None);
    Ok(())
}

#[test]
fn job_starts_without_blocked_signals() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;

    let output = cli.output(&[
        "lock",
        "-shell=false",
        "job",
        "grep",
        "SigBlk",
        "/proc/self/status",
    ])?;

    assert_eq!(output, "SigBlk:\t0000000000000000\n");
    Ok(())
}

#[test]
fn sigquit_during_the_wait_for_the_lock_destroys_the_session() -> Result<()> {
    let server = Server::start()?;
    let (cli, worker) = (Cli::lictor(&server)?, Worker::new("")?);
    let first = cli.start(&["lock", "job", &worker.command()])?;
    worker.await_pid()?;
    let second = cli.start(&["lock", "job", "echo ran"])?;
    // One blocking query monitors the lock, and the other waits for it.
    server.await_waiting_requests(2)?;

    second.signal(Signal::QUIT)?;

    let (code, output, _) = second.wait()?;
    assert_eq!((code, output.as_str()), (Some(1), ""));
    first.signal(Signal::TERM)?;
    first.wait()?;
    assert_eq!(server.get("/v1/session/list")?.json()?, json!([]));
    Ok(())
}

/// Writes to a closed terminal fail in the same way as those to a closed pipe.
#[test]
fn hangup_with_closed_output_lets_the_job_clean_up_and_releases_the_lock() -> Result<()> {
    let server = Server::start()?;
    let cleaned = server.temp_dir().join("cleaned");
    let worker = Worker::new(&format!("trap 'echo yes >{}; exit 3' HUP", cleaned.display()))?;
    let script = format!("exec {}", worker.command());
    let mut child = with_default_signals(&server, &["lock", "-verbose", "job", &script])?.spawn()?;
    let pipes = (child.stdout.take(), child.stderr.take());
    let lock = RunningCommand::from(child);
    worker.await_pid()?;
    drop(pipes);

    lock.signal(Signal::HUP)?;

    lock.wait()?;
    assert_eq!(holder(&server)?, None);
    await_file(&cleaned, "yes")
}

#[test]
fn ctrl_z_suspends_neither_the_lock_command_nor_its_job() -> Result<()> {
    let server = Server::start()?;
    let mut shell = shell(&server)?;
    shell.type_keys("$LICTOR lock job 'echo step-$((1)); read word </dev/tty; echo got-$word'\n")?;
    shell.await_text("step-1")?;

    shell.type_keys("\x1a")?;

    shell.await_text("Cannot suspend the lock command")?;
    ensure!(holder(&server)?.is_some());
    shell.type_keys("input\n")?;
    shell.await_text("got-input")?;
    await_release(&server)
}

#[test]
fn ctrl_z_leaves_no_command_of_the_pipeline_stopped() -> Result<()> {
    let server = Server::start()?;
    let mut shell = shell(&server)?;
    shell.type_keys("$LICTOR lock job 'echo step-$((1)); read word </dev/tty; echo got-$word' | cat\n")?;
    shell.await_text("step-1")?;

    shell.type_keys("\x1a")?;

    shell.await_text("Cannot suspend the lock command")?;
    shell.type_keys("input\n")?;
    shell.await_text("got-input").map(drop)
}

#[test]
fn ctrl_z_does_not_stop_the_cleanup_of_a_job() -> Result<()> {
    let server = Server::start()?;
    let mut shell = shell(&server)?;
    let cleanup = "echo step-$((2)); read word </dev/tty; echo got-\\$word; exit";
    let job = format!("trap \"{cleanup}\" INT; echo step-$((1)); while :; do sleep 0.1; done");
    shell.type_keys(&format!("$LICTOR lock job '{job}'\n"))?;
    shell.await_text("step-1")?;
    shell.type_keys("\x03")?;
    shell.await_text("step-2")?;

    shell.type_keys("\x1a")?;

    shell.await_text("Cannot suspend the lock command")?;
    shell.type_keys("input\n")?;
    shell.await_text("got-input").map(drop)
}

/// Bash ignores SIGQUIT, so that signal would end only the script's current command.
#[test]
fn sigquit_does_not_make_a_bash_script_run_its_next_command() -> Result<()> {
    let server = Server::start()?;
    let worker = Worker::new("ulimit -c 0")?;
    let script = format!("{}; echo next", worker.command());
    let lock = Cli::lictor(&server)?.start(&["lock", "-shell=false", "job", "bash", "-c", &script])?;
    worker.await_pid()?;

    lock.signal(Signal::QUIT)?;

    assert_eq!(lock.wait()?.1, "");
    Ok(())
}

#[test]
fn hangup_under_nohup_ends_neither_the_lock_command_nor_its_job() -> Result<()> {
    let server = Server::start()?;
    let cli = Cli::lictor(&server)?;
    let job = r#"kill -HUP $PPID $$; "$LICTOR" kv get -detailed job/.lock | grep -c '^Session  *[0-9a-f]'"#;
    let mut nohup = Command::new("nohup");
    nohup.arg(&cli.path).args(["lock", "job", job]);
    nohup
        .env("LICTOR", &cli.path)
        .env("CONSUL_HTTP_ADDR", &cli.address);

    let output = nohup.env("SHELL", "/bin/sh").stdin(Stdio::null()).output()?;

    assert_eq!((output.status.code(), &output.stdout[..]), (Some(0), &b"1\n"[..]));
    Ok(())
}

#[test]
fn background_job_that_reads_the_terminal_waits_for_fg_without_stopping_the_renewals() -> Result<()> {
    let server = Server::start()?;
    let mut shell = shell(&server)?;
    shell
        .type_keys("$LICTOR lock -pass-stdin job 'echo pid-$((1)) $$ end; read word; echo got-$word' &\n")?;
    shell.await_text("pid-1 ")?;
    let job = shell.await_text(" end")?;

    let stopped = wait_until("the terminal to stop the job", TIMEOUT, || {
        Ok(Some(process_status(&job)?).filter(|status| status[0] == "T"))
    })?;

    assert_ne!(
        process_status(&stopped[1])?[0],
        "T",
        "the lock command is stopped"
    );
    shell.type_keys("fg\n")?;
    wait_until("the job to be in the foreground", TIMEOUT, || {
        Ok(Some(process_status(&job)?).filter(|status| status[2] == status[5]))
    })?;
    shell.type_keys("input\n")?;
    shell.await_text("got-input")?;
    await_release(&server)
}

#[test]
fn ctrl_c_reaches_the_job_of_lock_and_watch_once() -> Result<()> {
    let server = Server::start()?;
    // The command continues its job after it has forwarded a signal.
    let script = "trap 'echo interrupted' INT; trap 'exit 0' CONT; echo ready; while :; do sleep 0.1; done";
    for args in [
        &["lock", "job", script][..],
        &["watch", "-type=key", "-key=k", script],
    ] {
        let mut terminal = Terminal::spawn(Cli::lictor(&server)?.command(args))?;
        terminal.await_text("ready")?;

        // Pause the command, because the kernel would merge two signals that arrive together.
        kill_process(terminal.pid(), Signal::STOP)?;
        terminal.type_keys("\x03")?;
        terminal.await_text("interrupted")?;
        kill_process(terminal.pid(), Signal::CONT)?;

        assert_eq!(terminal.await_exit()?.code(), Some(0), "{}", args[0]);
        assert_eq!(terminal.output().matches("interrupted").count(), 1, "{}", args[0]);
    }
    Ok(())
}

#[test]
fn sigquit_to_watch_ends_the_descendants_of_its_handler() -> Result<()> {
    let server = Server::start()?;
    let worker = Worker::new("ulimit -c 0")?;
    let script = format!("ulimit -c 0; {}; true", worker.command());
    let watch = Cli::lictor(&server)?.start(&["watch", "-type=key", "-key=k", &script])?;
    let pid = worker.await_pid()?;

    watch.signal(Signal::QUIT)?;

    wait_until("the handler to exit", TIMEOUT, || {
        Ok((!is_running(pid)).then_some(()))
    })?;
    assert_eq!(watch.wait()?.0, Some(0));
    Ok(())
}
