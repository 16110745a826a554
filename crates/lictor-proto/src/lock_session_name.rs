//! The default name of a `lock` command's session: `Consul lock for 'COMMAND' at 'PREFIX'`.
//!
//! Consul puts the whole command line in the name, including any password in its arguments. Lictor's `lock` names only
//! the program, and servers shorten Consul's names in the same way before they log or record them.

use std::borrow::Cow;

const START: &str = "Consul lock for '";
const SEPARATOR: &str = "' at '";

/// Returns the name of the session that runs the shell command line `command` under the lock at `prefix`.
pub fn for_command(command: &str, prefix: &str) -> String {
    format!("{START}{}{SEPARATOR}{prefix}'", program(command))
}

/// Returns the lock's prefix, if `name` is the default name of a `lock` command's session.
pub fn prefix(name: &str) -> Option<&str> {
    Some(split(name.strip_prefix(START)?)?.1)
}

/// Reduces the command line in a default name to its program. Returns any other name unchanged.
pub fn shorten(name: &str) -> Cow<'_, str> {
    let Some(rest) = name.strip_prefix(START) else {
        return name.into();
    };
    match split(rest) {
        Some((command, prefix)) => for_command(command, prefix).into(),
        // A server of release 0.1.0 truncates a long name in its records, which removes the prefix.
        None => format!("{START}{}'", program(rest)).into(),
    }
}

/// Splits the text after [`START`] into the command line and the prefix.
fn split(rest: &str) -> Option<(&str, &str)> {
    rest.strip_suffix('\'')?.rsplit_once(SEPARATOR)
}

/// Returns the first word of a shell command line that is not of the form `NAME=value`. The result is empty if there is
/// no such word.
pub fn program(mut command: &str) -> &str {
    loop {
        command = command.trim_start_matches(|next: char| next.is_whitespace() || "({;&|!'\"".contains(next));
        let end = command.find(|next: char| next.is_whitespace() || "=;&|<>()'\"`\\".contains(next));
        let (word, rest) = command.split_at(end.unwrap_or(command.len()));
        match rest.strip_prefix('=') {
            Some(value) => command = skip_word(value),
            None => return word,
        }
    }
}

/// Returns the text after the first shell word. Quotes and substitutions can contain spaces, as in `"a b"` and `$(cat a)`.
fn skip_word(text: &str) -> &str {
    let mut closers = Vec::new();
    let mut chars = text.char_indices().peekable();
    while let Some((at, next)) = chars.next() {
        match (closers.last().copied(), next) {
            (Some(closer), _) if closer == next => drop(closers.pop()),
            (Some('\''), _) => {}
            (_, '\\') => drop(chars.next()),
            (_, '`') => closers.push('`'),
            (_, '$') if chars.next_if(|(_, next)| *next == '(').is_some() => closers.push(')'),
            (_, '$') if chars.next_if(|(_, next)| *next == '{').is_some() => closers.push('}'),
            (Some('"'), _) => {}
            (_, '\'' | '"') => closers.push(next),
            (_, '(') => closers.push(')'),
            (None, _) if next.is_whitespace() || ";&|".contains(next) => return &text[at..],
            _ => {}
        }
    }
    ""
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_has_the_program_without_arguments_or_assignments() {
        for (command, expected) in [
            ("dump", "dump"),
            ("  /usr/bin/dump --password=X", "/usr/bin/dump"),
            ("PASSWORD=X USER=X dump X", "dump"),
            ("PASSWORD='X X' dump", "dump"),
            (r#"PASSWORD="X \" X" dump"#, "dump"),
            (r"PASSWORD=X\ X dump", "dump"),
            (r#"PASSWORD="$(decode "X X" X)" dump"#, "dump"),
            ("PASSWORD=`decode X` A=${B:-X X} LIST=(X X) dump", "dump"),
            ("(PASSWORD=X; dump)", "dump"),
            ("env PASSWORD=X dump", "env"),
            ("dump<<<X", "dump"),
            ("dump;echo X", "dump"),
            ("\"dump\"\tX", "dump"),
            ("echo ' at ' X", "echo"),
            ("PASSWORD=X", ""),
            ("PASSWORD='X dump X", ""),
        ] {
            let name = format!("Consul lock for '{expected}' at 'jobs/x'");

            assert_eq!(for_command(command, "jobs/x"), name, "{command}");
            assert_eq!(shorten(&format!("Consul lock for '{command}' at 'jobs/x'")), name);
            assert_eq!((&*shorten(&name), prefix(&name)), (&*name, Some("jobs/x")));
        }
    }

    #[test]
    fn truncated_name_is_shortened_and_other_names_are_not() {
        assert_eq!(
            shorten("Consul lock for 'dump --password=X"),
            "Consul lock for 'dump'"
        );
        assert_eq!(shorten("nightly dump --full"), "nightly dump --full");
    }
}
