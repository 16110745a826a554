//! Parses the subset of YAML that occurs in kubeconfig files: JSON, or block and flow collections of scalars.
//!
//! Anchors and tags are not supported. Numbers are returned as strings.

use serde_json::{Map, Value};

use super::{Result, fail};
use crate::go_string::split_quoted;

/// Maximum nesting of collections.
const DEPTH_MAX: usize = 32;

/// Parses the first document in `text`. An error contains a line number, but no content, which may be secret.
pub(super) fn parse(text: &str) -> Result<Value> {
    if let Ok(json) = serde_json::from_str(text) {
        return Ok(json);
    }
    let lines = (1..)
        .zip(text.trim_start_matches('\u{feff}').lines())
        .map(|(number, line)| Line {
            number,
            indent: line.len() - line.trim_start_matches(' ').len(),
            text: line.trim(),
        });
    let lines = lines.filter(|line| !line.text.is_empty() && !line.text.starts_with('#'));
    let lines = lines.skip_while(|line| line.text == "---");
    let mut parser = Parser {
        lines: lines
            .take_while(|line| !matches!(line.text, "---" | "..."))
            .collect(),
        next: 0,
    };
    match (
        parser.block(0),
        parser.lines.get(parser.next).or(parser.lines.last()),
    ) {
        (Some(value), _) if parser.next == parser.lines.len() => Ok(value),
        (_, line) => fail(format!(
            "invalid or unsupported YAML near line {}",
            line.map_or(1, |line| line.number)
        )),
    }
}

#[derive(Clone, Copy)]
struct Line<'a> {
    number: usize,
    indent: usize,
    text: &'a str,
}

impl Line<'_> {
    fn is_item(&self) -> bool {
        self.text == "-" || self.text.starts_with("- ")
    }
}

struct Parser<'a> {
    lines: Vec<Line<'a>>,
    next: usize,
}

impl<'a> Parser<'a> {
    fn peek(&self, accept: impl Fn(&Line<'a>) -> bool) -> Option<Line<'a>> {
        self.lines.get(self.next).copied().filter(accept)
    }

    /// Parses the value that starts on the next line.
    fn block(&mut self, depth: usize) -> Option<Value> {
        let first = self.peek(|_| depth < DEPTH_MAX)?;
        if first.is_item() {
            let mut items = Vec::new();
            while let Some(line) = self.peek(|line| line.indent == first.indent && line.is_item()) {
                // Treat the rest of the line as a line of its own, at its column.
                let text = line.text[1..].trim_start();
                let indent = line.indent + line.text.len() - text.len();
                self.lines[self.next] = Line { indent, text, ..line };
                items.push(match split_key(text) {
                    Some(_) => self.block(depth + 1)?,
                    None => self.value(text, first.indent, depth)?,
                });
            }
            return Some(Value::Array(items));
        }
        if split_key(first.text).is_none() {
            return self.value(first.text, first.indent, depth);
        }
        let mut map = Map::new();
        while let Some(line) = self.peek(|line| line.indent == first.indent && !line.is_item()) {
            let (key, rest) = split_key(line.text)?;
            let mut value = self.value(rest, first.indent, depth)?;
            // A list may have the same indentation as its key.
            if value.is_null()
                && self
                    .peek(|line| line.indent == first.indent && line.is_item())
                    .is_some()
            {
                value = self.block(depth + 1)?;
            }
            map.insert(key, value);
        }
        Some(Value::Object(map))
    }

    /// Consumes the next line, whose remainder is `text`, and the lines that are indented by more than `indent`.
    fn value(&mut self, text: &str, indent: usize, depth: usize) -> Option<Value> {
        self.next += 1;
        if is_blank(text) {
            let has_content = self.peek(|line| line.indent > indent).is_some();
            return if has_content {
                self.block(depth + 1)
            } else {
                Some(Value::Null)
            };
        }
        let mut parts = vec![text];
        while let Some(line) = self.peek(|line| line.indent > indent) {
            parts.push(line.text);
            self.next += 1;
        }
        match text.chars().next() {
            Some('|') => Some(parts[1..].join("\n").into()),
            Some('>') => Some(parts[1..].join(" ").into()),
            _ => {
                let folded = parts.join(" ");
                let (value, rest) = flow(&folded, &[], depth)?;
                is_blank(rest).then_some(value)
            }
        }
    }
}

fn is_blank(text: &str) -> bool {
    text.is_empty() || text.starts_with('#')
}

/// Splits `KEY: REST`.
fn split_key(text: &str) -> Option<(String, &str)> {
    let (key, rest) = match flow(text, &[':'], DEPTH_MAX - 1)? {
        (Value::String(key), rest) => (key, rest.strip_prefix(':')?),
        _ => return None,
    };
    (rest.is_empty() || rest.starts_with([' ', '\t'])).then(|| (key, rest.trim_start()))
}

/// Parses the scalar or flow collection at the start of `text`. A plain scalar ends at a comment or one of `ends`.
fn flow<'a>(text: &'a str, ends: &[char], depth: usize) -> Option<(Value, &'a str)> {
    let (value, rest) = match text.chars().next()? {
        '&' | '*' | '!' => return None,
        '[' | '{' if depth >= DEPTH_MAX => return None,
        '"' => split_quoted(text).map(|(string, rest)| (string.into(), rest))?,
        '\'' => {
            let (mut parts, mut rest) = (Vec::new(), text);
            while let Some(open) = rest.strip_prefix('\'') {
                let part;
                (part, rest) = open.split_once('\'')?;
                parts.push(part);
            }
            (parts.join("'").into(), rest)
        }
        open @ ('[' | '{') => collection(&text[1..], open == '{', depth + 1)?,
        _ => {
            let end = text.find(ends).into_iter().chain(text.find(" #")).min();
            let (plain, rest) = text.split_at(end.unwrap_or(text.len()));
            let value = match plain.trim_end() {
                "null" | "~" => Value::Null,
                "true" | "True" | "yes" => true.into(),
                "false" | "False" | "no" => false.into(),
                plain => plain.into(),
            };
            (value, rest)
        }
    };
    Some((value, rest.trim_start()))
}

/// Parses the elements of a flow collection, and its closing bracket.
fn collection(mut rest: &str, is_map: bool, depth: usize) -> Option<(Value, &str)> {
    let (mut keys, mut values) = (Vec::new(), Vec::new());
    let close = if is_map { '}' } else { ']' };
    loop {
        rest = rest.trim_start();
        if let Some(rest) = rest.strip_prefix(close) {
            let value = if is_map {
                Value::Object(keys.into_iter().zip(values).collect())
            } else {
                values.into()
            };
            return Some((value, rest));
        }
        if is_map {
            let (key, after) = flow(rest, &[':'], depth)?;
            keys.push(key.as_str()?.to_owned());
            rest = after.strip_prefix(':')?.trim_start();
        }
        let (value, after) = flow(rest, &[',', close], depth)?;
        values.push(value);
        rest = after
            .strip_prefix(',')
            .or(after.starts_with(close).then_some(after))?;
    }
}
