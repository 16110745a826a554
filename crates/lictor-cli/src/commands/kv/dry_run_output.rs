//! Prints the changes that `kv rollback` or `kv sync` would make, as a line diff for each key.

use std::io::Write;
use std::time::{Duration, Instant};

use lictor_kv_diff::Difference;
use similar::algorithms::{Capture, Compact, Replace, myers};
use similar::group_diff_ops;

use crate::commands::CommandResult;
use crate::commands::kv::{count, printable};

/// Time after which the diff of one value stops looking for the fewest changes. The result is still correct.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);
/// Number of unchanged lines before and after each change.
const CONTEXT_LINES: usize = 2;

/// Prints the action and the key.
pub(super) fn print_action(difference: &Difference, out: &mut impl Write) -> CommandResult {
    let action = match difference {
        Difference::Missing(_) => "create",
        Difference::Extra(_) => "delete",
        Difference::Changed { .. } => "update",
    };
    Ok(writeln!(out, "{action} {}", printable(difference.key()))?)
}

/// Prints the action and the key, followed by the lines that it removes (`-`) and adds (`+`).
pub(super) fn print(difference: &Difference, out: &mut impl Write) -> CommandResult {
    print_action(difference, out)?;
    let (current, target) = (difference.current(), difference.wanted());
    let [old_flags, new_flags] = [current, target].map(|entry| entry.map_or(0, |entry| entry.flags));
    if target.is_some() && old_flags != new_flags {
        writeln!(out, "  flags: {old_flags} -> {new_flags}")?;
    }
    let [old, new] = [current, target].map(|entry| entry.map_or(&[][..], |entry| &entry.value));
    print_values(old, new, out)
}

fn print_values(old: &[u8], new: &[u8], out: &mut impl Write) -> CommandResult {
    if old == new {
        return Ok(());
    }
    let (Ok(old_text), Ok(new_text)) = (str::from_utf8(old), str::from_utf8(new)) else {
        let (old, new) = (count(old.len(), "byte"), count(new.len(), "byte"));
        return Ok(writeln!(out, "  binary value: {old} -> {new}")?);
    };
    let (old, new) = (&lines(old_text)[..], &lines(new_text)[..]);
    // `TextDiff` would link every algorithm of the crate into the binary.
    let mut diff = Compact::new(Replace::new(Capture::new()), old, new);
    let deadline = Some(Instant::now() + DIFF_TIMEOUT);
    let Ok(()) = myers::diff_deadline(&mut diff, old, 0..old.len(), new, 0..new.len(), deadline);
    let operations = diff.into_inner().into_inner().into_ops();
    for (position, hunk) in group_diff_ops(operations, CONTEXT_LINES).iter().enumerate() {
        if position > 0 {
            writeln!(out, "  ...")?;
        }
        for change in hunk.iter().flat_map(|operation| operation.iter_changes(old, new)) {
            let line = change.value();
            // Tabs are common in configuration files, and harmless on a terminal.
            let parts: Vec<_> = line.split('\t').map(printable).collect();
            writeln!(out, "  {} {}", change.tag(), parts.join("\t"))?;
        }
    }
    Ok(())
}

/// Splits a value into lines. A final newline yields an empty last line, so that the diff shows it.
fn lines(text: &str) -> Vec<&str> {
    if text.is_empty() {
        Vec::new()
    } else {
        text.split('\n').collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_printed_as_hunks_without_control_characters() {
        for (old, new, expected) in [
            (&b""[..], &b"a"[..], "  + a\n"),
            (b"a", b"a\n", "    a\n  + \n"),
            (b"\ta", b"\x1b[2J", "  - \ta\n  + \"\\x1b[2J\"\n"),
            (b"\xff", b"ab", "  binary value: 1 byte -> 2 bytes\n"),
            (
                b"a\n1\n2\n3\n4\n5\nb",
                b"1\n2\n3\n4\n5\nc",
                "  - a\n    1\n    2\n  ...\n    4\n    5\n  - b\n  + c\n",
            ),
        ] {
            let mut out = Vec::new();

            print_values(old, new, &mut out).expect("writing to a Vec cannot fail");

            assert_eq!(String::from_utf8_lossy(&out), expected);
        }
    }
}
