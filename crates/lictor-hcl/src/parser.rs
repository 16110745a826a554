//! Recursive descent parser. Individual tokens are parsed with `winnow`.

use winnow::combinator::{alt, delimited, opt, preceded, repeat};
use winnow::error::ContextError;
use winnow::prelude::*;
use winnow::token::{any, take_till, take_until, take_while};

use super::{DEPTH_MAX, Error, Kind, Position, Setting, Value};

/// Maximum number of input characters that an error quotes: enough to locate the mistake, too few to leak an
/// ACL token.
const EXCERPT_CHARS_MAX: usize = 16;

/// Parses an HCL document, or a JSON document if the input starts with `{`.
pub fn parse(text: &str) -> Result<Vec<Setting>, Error> {
    let text = text.replace("\r\n", "\n");
    let start = Position { line: 1, column: 1 };
    let mut reader = Reader {
        cursor: Cursor {
            rest: &text,
            at: start,
        },
        depth: 0,
        is_json: text.trim_start().starts_with('{'),
    };
    if !reader.is_json {
        return reader.object(None);
    }
    let object = reader.value()?;
    reader.skip_trivia();
    match object.kind {
        Kind::Object(settings) if reader.cursor.rest.is_empty() => Ok(settings),
        _ => Err(reader.cursor.expected("end of input")),
    }
}

/// The remaining input and its position.
#[derive(Clone, Copy)]
struct Cursor<'t> {
    rest: &'t str,
    at: Position,
}

impl Cursor<'_> {
    fn expected(self, expected: impl Into<String>) -> Error {
        // Terminated comments were already skipped, so a comment here is unterminated.
        let is_unterminated_comment = self.rest.starts_with("/*");
        Error {
            at: self.at,
            expected: if is_unterminated_comment {
                "\"*/\" to close this comment".to_owned()
            } else {
                expected.into()
            },
            found: excerpt(self.rest),
        }
    }

    fn depth_error(self) -> Error {
        self.expected(format!(
            "at most {DEPTH_MAX} levels of nested braces and brackets"
        ))
    }
}

struct Reader<'t> {
    cursor: Cursor<'t>,
    depth: usize,
    is_json: bool,
}

impl<'t> Reader<'t> {
    /// Runs `parser` and consumes the input that it matches. Returns `None`, consuming nothing, if it does
    /// not match.
    fn take<T>(&mut self, mut parser: impl Parser<&'t str, T, ContextError>) -> Option<T> {
        let mut rest = self.cursor.rest;
        let found = parser.parse_next(&mut rest).ok()?;
        self.skip(self.cursor.rest.len() - rest.len());
        Some(found)
    }

    fn skip(&mut self, bytes: usize) -> &'t str {
        let (read, rest) = self.cursor.rest.split_at(bytes);
        let Position { line, column } = &mut self.cursor.at;
        for c in read.chars() {
            (*line, *column) = match c {
                '\n' => (line.saturating_add(1), 1),
                _ => (*line, column.saturating_add(1)),
            };
        }
        self.cursor.rest = rest;
        read
    }

    fn skip_trivia(&mut self) {
        self.take(trivia);
    }

    /// Parses settings up to the end of the input or, if `opened` is set, up to the matching closing brace.
    fn object(&mut self, opened: Option<Position>) -> Result<Vec<Setting>, Error> {
        let mut settings = Vec::new();
        loop {
            self.skip_trivia();
            match opened {
                None if self.cursor.rest.is_empty() => break,
                Some(_) if self.take('}').is_some() => break,
                Some(brace) if self.cursor.rest.is_empty() => {
                    let expected = format!("\"}}\" to close the \"{{\" on line {}", brace.line);
                    return Err(self.cursor.expected(expected));
                }
                _ => settings.push(self.setting()?),
            }
            self.skip_trivia();
            self.take(',');
        }
        settings.shrink_to_fit();
        Ok(settings)
    }

    fn setting(&mut self) -> Result<Setting, Error> {
        self.skip_trivia();
        let mut last = self.name("a setting name")?;
        let mut outer = Vec::new();
        self.skip_trivia();
        let (after_name, separator) = (self.cursor, if self.is_json { "\":\"" } else { "\"=\" or \"{\"" });
        let mut value = loop {
            self.skip_trivia();
            let has_separator = outer.is_empty() && self.take(alt(('=', ':'))).is_some();
            if has_separator || self.cursor.rest.starts_with('{') {
                break self.value()?;
            }
            // If the next token is not a block label, report the missing `=` or `{` directly after the first
            // name.
            let label = self.name(separator);
            let label = label.map_err(|error| {
                if error.expected == separator {
                    after_name.expected(separator)
                } else {
                    error
                }
            })?;
            outer.push(std::mem::replace(&mut last, label));
            if self.depth + outer.len() > DEPTH_MAX {
                return Err(self.cursor.depth_error());
            }
        };
        // Convert block labels to nested blocks: `service "web" { }` becomes `service { web { } }`.
        while let Some(before) = outer.pop() {
            let (name, at) = std::mem::replace(&mut last, before);
            let kind = Kind::Object(vec![Setting { name, at, value }]);
            value = Value { at, kind };
        }
        let (name, at) = last;
        Ok(Setting { name, at, value })
    }

    fn name(&mut self, expected: &str) -> Result<(String, Position), Error> {
        let at = self.cursor.at;
        let name = if self.cursor.rest.starts_with('"') {
            self.quoted()?
        } else {
            let word = self.take(name);
            word.ok_or_else(|| self.cursor.expected(expected))?.to_owned()
        };
        Ok((name, at))
    }

    fn value(&mut self) -> Result<Value, Error> {
        self.skip_trivia();
        let at = self.cursor.at;
        if self.depth >= DEPTH_MAX && self.cursor.rest.starts_with(['{', '[']) {
            return Err(self.cursor.depth_error());
        }
        self.depth += 1;
        let kind = if self.take('{').is_some() {
            Kind::Object(self.object(Some(at))?)
        } else if self.take('[').is_some() {
            Kind::List(self.list()?)
        } else if self.cursor.rest.starts_with('"') {
            Kind::Text(self.quoted()?)
        } else if self.cursor.rest.starts_with("<<") {
            Kind::Text(self.heredoc()?)
        } else {
            let expected = "a value (a double-quoted string, a number, true, false, a list or an object)";
            let word = self.take(word.verify_map(literal));
            word.ok_or_else(|| self.cursor.expected(expected))?
        };
        self.depth -= 1;
        Ok(Value { at, kind })
    }

    fn list(&mut self) -> Result<Vec<Value>, Error> {
        let mut values = Vec::new();
        let mut is_separated = true;
        loop {
            self.skip_trivia();
            if self.take(']').is_some() {
                break;
            }
            // Accept extra commas, which templated files often contain.
            if self.take(',').is_some() {
                is_separated = true;
            } else if is_separated {
                let value = self.value()?;
                // The comma after a nested list is optional.
                is_separated = matches!(value.kind, Kind::List(_));
                values.push(value);
            } else {
                return Err(self.cursor.expected("\",\" or \"]\""));
            }
        }
        values.shrink_to_fit();
        Ok(values)
    }

    /// Parses a double-quoted string. In HCL, `${...}` interpolations are kept verbatim, including any quotes
    /// inside them.
    fn quoted(&mut self) -> Result<String, Error> {
        let opened = self.cursor;
        // Collect bytes rather than characters, because an escape can denote a single byte.
        let mut bytes = Vec::new();
        self.take('"');
        loop {
            let plain = self.take(take_till(0.., ['"', '\\', '$', '\n']));
            bytes.extend_from_slice(plain.unwrap_or_default().as_bytes());
            let special = self.cursor;
            if self.take('"').is_some() {
                break;
            } else if !self.is_json && special.rest.starts_with("${") {
                let end = closing_brace(special.rest);
                let end = end.ok_or_else(|| special.expected("balanced braces in the interpolation"))?;
                bytes.extend_from_slice(self.skip(end).as_bytes());
            } else if self.take('$').is_some() {
                bytes.push(b'$');
            } else if self.take('\\').is_some() {
                let known = self.take(escape(&mut bytes));
                known.ok_or_else(|| special.expected(r#"one of \n \r \t \" \\ \xHH \uHHHH"#))?;
            } else {
                return Err(opened.expected("a string with a closing quote on the same line"));
            }
        }
        String::from_utf8(bytes).map_err(|_| opened.expected("a string that is valid UTF-8"))
    }

    fn heredoc(&mut self) -> Result<String, Error> {
        let opened = self.cursor;
        let head = (opt('-'), take_while(1.., is_word));
        let head = self.take(delimited("<<", head, '\n'));
        let (dash, closing) =
            head.ok_or_else(|| opened.expected("\"<<\" followed by a heredoc marker and a newline"))?;
        let mut length = 0;
        for line in self.cursor.rest.split_inclusive('\n') {
            let bare = line.trim_end_matches(['\n', '\r']);
            let indent = bare.strip_suffix(closing);
            if let Some(indent) = indent.filter(|indent| indent.trim_start().is_empty()) {
                let text = &self.cursor.rest[..length];
                self.skip(length + line.len());
                let lines = text.split_inclusive('\n');
                return Ok(if dash.is_none() {
                    // Like `hashicorp/hcl`, keep the closing line's indentation as part of the string.
                    format!("{text}{indent}")
                } else if lines.clone().all(|line| line.starts_with(indent)) {
                    lines.map(|line| &line[indent.len()..]).collect()
                } else {
                    text.to_owned()
                });
            }
            length += line.len();
        }
        Err(opened.expected(format!("a heredoc that ends with {closing} on a line of its own")))
    }
}

/// Returns the first token of `rest`, truncated for use in an error message.
fn excerpt(mut rest: &str) -> String {
    if rest.is_empty() {
        return "end of input".to_owned();
    }
    let quoted = ('"', take_till(0.., ['"', '\n']), opt('"')).take();
    let found: winnow::Result<&str> = alt((quoted, word, "/*", any.take())).parse_next(&mut rest);
    let found = found.unwrap_or_default().replace(char::is_control, "\u{fffd}");
    match found.char_indices().nth(EXCERPT_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &found[..end]),
        None => found,
    }
}

fn trivia(input: &mut &str) -> winnow::Result<()> {
    let space = take_while(1.., [' ', '\t', '\r', '\n']).void();
    let line = (alt(("#", "//")), take_till(0.., '\n')).void();
    let block = ("/*", take_until(0.., "*/"), "*/").void();
    repeat(0.., alt((space, line, block))).parse_next(input)
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

fn name<'t>(input: &mut &'t str) -> winnow::Result<&'t str> {
    let first = any.verify(|c: &char| is_word(*c) && !c.is_numeric());
    let rest = take_while(0.., |c| is_word(c) || c == '-' || c == '.');
    (first, rest).take().parse_next(input)
}

/// Parses a bare word: an identifier or a number.
fn word<'t>(input: &mut &'t str) -> winnow::Result<&'t str> {
    take_while(1.., |c| is_word(c) || "+-.".contains(c)).parse_next(input)
}

fn literal(word: &str) -> Option<Kind> {
    match word {
        "true" => Some(Kind::Bool(true)),
        "false" => Some(Kind::Bool(false)),
        "null" => Some(Kind::Null),
        _ => number(word),
    }
}

fn number(word: &str) -> Option<Kind> {
    let (sign, digits) = word.strip_prefix('-').map_or(("", word), |digits| ("-", digits));
    let hex = digits.strip_prefix("0x").or_else(|| digits.strip_prefix("0X"));
    let (radix, digits) = match hex {
        Some(digits) => (16, digits),
        None if digits.starts_with('0') => (8, digits),
        None => (10, digits),
    };
    if digits.chars().all(|c| c.is_digit(radix.max(10))) {
        let number = i64::from_str_radix(&format!("{sign}{digits}"), radix);
        return number.ok().map(Kind::Integer);
    }
    let is_decimal =
        !word.starts_with('+') && word.bytes().all(|b| b.is_ascii_digit() || b"eE.+-".contains(&b));
    let number = word
        .parse()
        .ok()
        .filter(|number: &f64| is_decimal && number.is_finite());
    number.map(Kind::Float)
}

/// Returns the offset just past the brace that matches the first opening brace.
fn closing_brace(text: &str) -> Option<usize> {
    let mut open = 0;
    text.bytes()
        .position(|byte| {
            open += i32::from(byte == b'{') - i32::from(byte == b'}');
            byte == b'}' && open == 0
        })
        .map(|at| at + 1)
}

/// Returns a parser for the escape sequence after a backslash. The parser appends the decoded bytes to
/// `bytes`.
fn escape<'t>(bytes: &mut Vec<u8>) -> impl Parser<&'t str, (), ContextError> {
    let digits = |count: usize, radix: u32| {
        take_while(count, move |c: char| c.is_digit(radix))
            .verify_map(move |digits: &str| u32::from_str_radix(digits, radix).ok())
    };
    move |input: &mut &'t str| -> winnow::Result<()> {
        let single = any.verify_map(|c| {
            let known = [
                ('a', 7),
                ('b', 8),
                ('t', 9),
                ('n', 10),
                ('v', 11),
                ('f', 12),
                ('r', 13),
            ];
            let known = known.iter().find(|(name, _)| *name == c).map(|(_, byte)| *byte);
            known.or_else(|| "\"\\/".contains(c).then_some(u32::from(c)))
        });
        let byte = alt((single, preceded('x', digits(2, 16)), digits(3, 8)));
        if let Some(byte) = opt(byte.verify_map(|byte| u8::try_from(byte).ok())).parse_next(input)? {
            bytes.push(byte);
            return Ok(());
        }
        let code = alt((preceded('u', digits(4, 16)), preceded('U', digits(8, 16))));
        let mut code = code
            .verify(|code: &u32| *code <= u32::from(char::MAX))
            .parse_next(input)?;
        // JSON encodes code points above U+FFFF as surrogate pairs.
        if (0xd800..0xdc00).contains(&code) {
            let low = preceded("\\u", digits(4, 16)).verify(|low: &u32| (0xdc00..0xe000).contains(low));
            if let Some(low) = opt(low).parse_next(input)? {
                code = 0x10000 + ((code - 0xd800) << 10) + (low - 0xdc00);
            }
        }
        let c = char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER);
        bytes.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
        Ok(())
    }
}
