//! Splits a template into text and the tokens of its actions.

use super::value::Value;
use super::{Result, fail};
use crate::go_string::{parse_int, split_quoted};

const SPACES: [char; 4] = [' ', '\t', '\r', '\n'];

#[derive(Debug, PartialEq)]
pub(super) enum Token {
    /// Text outside of an action.
    Text(String),
    /// A keyword or the name of a function.
    Word(String),
    Variable(String),
    Constant(Value),
    Dot,
    /// A field of the preceding operand.
    Field(String),
    /// One of `{{`, `}}`, `|`, `(`, `)`, `,`, `:=` and `=`.
    Symbol(&'static str),
}

pub(super) fn tokenize(mut rest: &str) -> Result<Vec<Token>> {
    let mut tokens = Vec::new();
    while let Some((text, action)) = rest.split_once("{{") {
        let trimmed = action
            .strip_prefix('-')
            .and_then(|rest| rest.strip_prefix(SPACES));
        let text = trimmed.map_or(text, |_| text.trim_end_matches(SPACES));
        tokens.push(Token::Text(text.to_owned()));
        rest = trimmed.unwrap_or(action);
        if let Some(comment) = rest.strip_prefix("/*") {
            let Some(after) = comment.split_once("*/").and_then(|(_, rest)| strip_close(rest)) else {
                return fail("unclosed comment");
            };
            rest = after;
        } else {
            rest = tokenize_action(rest, &mut tokens)?;
        }
    }
    tokens.push(Token::Text(rest.to_owned()));
    Ok(tokens)
}

/// Removes `}}` from the start of `text`, or ` -}}` and the spaces after it.
fn strip_close(text: &str) -> Option<&str> {
    text.strip_prefix("}}").or_else(|| {
        let rest = text.strip_prefix(SPACES)?.strip_prefix("-}}")?;
        Some(rest.trim_start_matches(SPACES))
    })
}

/// Appends the tokens of the action whose `{{` precedes `rest`, and returns the text after its `}}`.
fn tokenize_action<'a>(mut rest: &'a str, tokens: &mut Vec<Token>) -> Result<&'a str> {
    tokens.push(Token::Symbol("{{"));
    let mut follows_operand = false;
    loop {
        if let Some(after) = strip_close(rest) {
            tokens.push(Token::Symbol("}}"));
            return Ok(after);
        }
        if let Some(after) = rest.strip_prefix(SPACES) {
            (rest, follows_operand) = (after, false);
            continue;
        }
        let token;
        (token, rest) = next_token(rest)?;
        if matches!(token, Token::Field(_)) && !follows_operand {
            tokens.push(Token::Dot);
        }
        follows_operand = !matches!(token, Token::Symbol(symbol) if symbol != ")");
        tokens.push(token);
    }
}

fn next_token(text: &str) -> Result<(Token, &str)> {
    for symbol in ["|", "(", ")", ",", ":=", "="] {
        if let Some(rest) = text.strip_prefix(symbol) {
            return Ok((Token::Symbol(symbol), rest));
        }
    }
    let mut chars = text.chars();
    let Some(first) = chars.next() else {
        return fail("unclosed action: missing }}");
    };
    let tail = chars.as_str();
    let rest = tail.trim_start_matches(|c: char| c.is_alphanumeric() || c == '_');
    let word = &text[..text.len() - rest.len()];
    let token = match first {
        '"' | '`' => {
            let raw = || {
                tail.split_once('`')
                    .map(|(raw, rest)| (raw.replace('\r', ""), rest))
            };
            let Some((string, rest)) = (if first == '"' { split_quoted(text) } else { raw() }) else {
                return fail("a string is unterminated or has an invalid escape sequence");
            };
            return Ok((Token::Constant(Value::Text(string)), rest));
        }
        '.' if word == "." => Token::Dot,
        '.' => Token::Field(word[1..].to_owned()),
        '$' => Token::Variable(word.to_owned()),
        '+' | '-' | '0'..='9' => match parse_int(word) {
            Some(number) => Token::Constant(Value::Int(number)),
            None => return fail(format!("{word:?} is not an integer")),
        },
        _ if word == "true" || word == "false" => Token::Constant(Value::Bool(word == "true")),
        _ if first.is_alphabetic() || first == '_' => Token::Word(word.to_owned()),
        _ => return fail(format!("unexpected {first:?} in an action")),
    };
    Ok((token, rest))
}
