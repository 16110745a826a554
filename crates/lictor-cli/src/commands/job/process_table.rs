//! Lists the processes of the machine, from `/proc` on Linux and with `ps` elsewhere.

use std::process::Command;

use nix::unistd::{Pid, getsid};

/// The IDs of a process, its parent, its group and its Unix session.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Process {
    pub(super) pid: i32,
    pub(super) parent: i32,
    pub(super) group: i32,
    pub(super) session: i32,
}

/// Returns the processes that this one can see. The list is not an atomic snapshot.
pub(super) fn all_processes() -> Vec<Process> {
    if cfg!(target_os = "linux") {
        read_proc()
    } else {
        run_ps()
    }
}

fn read_proc() -> Vec<Process> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let read = |entry: std::fs::DirEntry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let stat = std::fs::read(entry.path().join("stat")).ok()?;
        parse_stat(pid, &String::from_utf8_lossy(&stat))
    };
    entries.filter_map(read).collect()
}

/// Parses `/proc/PID/stat`, which starts with `pid (name) state parent group session`.
fn parse_stat(pid: i32, stat: &str) -> Option<Process> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace();
    Some(Process {
        pid,
        parent: fields.nth(1)?.parse().ok()?,
        group: fields.next()?.parse().ok()?,
        session: fields.next()?.parse().ok()?,
    })
}

/// Uses only the options that POSIX defines. They do not include the session.
fn run_ps() -> Vec<Process> {
    let output = Command::new("/bin/ps")
        .args(["-A", "-o", "pid=", "-o", "ppid=", "-o", "pgid="])
        .output();
    let table = output.map(|output| output.stdout).unwrap_or_default();
    let parse = |line: &str| {
        let mut ids = line.split_whitespace().map(|id| id.parse().ok());
        let pid = ids.next()??;
        Some(Process {
            pid,
            parent: ids.next()??,
            group: ids.next()??,
            session: getsid(Some(Pid::from_raw(pid))).ok()?.as_raw(),
        })
    };
    String::from_utf8_lossy(&table)
        .lines()
        .filter_map(parse)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_name_may_contain_spaces_and_parentheses() {
        let process = parse_stat(9, "9 (my (job) 2) S 7 8 5 0 -1 4194304");

        assert_eq!(
            process,
            Some(Process {
                pid: 9,
                parent: 7,
                group: 8,
                session: 5
            })
        );
    }

    #[test]
    fn ps_and_proc_agree_on_this_process() {
        let own = |all: Vec<Process>| {
            all.into_iter()
                .find(|process| process.pid == Pid::this().as_raw())
        };

        assert_eq!(
            own(run_ps()).expect("ps should list this process"),
            own(read_proc()).unwrap()
        );
    }
}
