//! Checks the `lictor` commands in code that is not run, with the parser of the binary.

use std::ffi::OsString;

use anyhow::{Context as _, Result, bail, ensure};
use lictor_cli::{Invocation, UsageError};
use regex::Regex;

use crate::page::Page;

/// Matches `lictor` where a command starts, and captures it with its arguments up to the next shell operator.
const COMMAND: &str = r#"(?mx)
    (?: ^ | [|;&(] ) \ * (?: (?: sudo | exec | \w+=\S* ) \ + )*
    ( (?: lictor | raft-kv-demo ) (?: \ (?: '[^']*' | "[^"]*" | \\\n | [^'"|;&()<>\n] )* | $ ) )"#;

/// Parses each `lictor` command in the page's code spans and `not run` blocks. Returns their number.
pub(crate) fn check(page: &Page) -> Result<usize> {
    let command = Regex::new(COMMAND)?;
    let descriptor = Regex::new(r" [0-9]>")?;
    let mut count = 0;
    for (line, code) in &page.unrun_code {
        for found in command.captures_iter(&descriptor.replace_all(code, " >")) {
            check_command(&found[1]).with_context(|| format!("{}:{line}: {}", page.path, &found[1]))?;
            count += 1;
        }
    }
    Ok(count)
}

fn check_command(text: &str) -> Result<()> {
    // The parser accepts any text for the other placeholders.
    let text = text
        .replace("=INDEX", "=1")
        .replace("lictor COMMAND", "lictor kv");
    let mut words = shlex::split(&text).context("invalid quoting")?;
    let Err(error) = parse(&words) else {
        return Ok(());
    };
    if error.code() == 0 {
        return Ok(());
    }
    if words.iter().any(|word| word.starts_with('-')) {
        bail!("{error}");
    }
    // Prose often names a command without its arguments, as in "after `lictor recover`".
    words.push("-h".to_owned());
    ensure!(parse(&words).is_err_and(|help| help.code() == 0), "{error}");
    Ok(())
}

fn parse(words: &[String]) -> Result<Invocation, UsageError> {
    Invocation::parse(words.iter().map(OsString::from))
}
