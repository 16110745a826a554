//! The functions that Go predefines for all templates, as far as they can help to build an address.

use std::cmp::Ordering;

use super::value::Value::{self, Address, Bool, Int, List, Text};
use super::{Result, fail};

/// The error for a call that matches no function.
const NO_MATCH: &str = "unknown function, or wrong number or type of arguments";

pub(super) fn call(name: &str, arguments: &[Value]) -> Result<Value> {
    Ok(match (name, arguments) {
        // The evaluator has already returned any earlier argument that decides the result.
        ("and" | "or", [.., last]) => last.clone(),
        ("not", [value]) => Bool(!value.is_true()),
        ("eq", [first, others @ ..]) if !others.is_empty() => {
            let orders: Result<Vec<_>> = others.iter().map(|other| compare(first, other)).collect();
            Bool(orders?.contains(&Ordering::Equal))
        }
        ("ne", [a, b]) => Bool(compare(a, b)?.is_ne()),
        ("lt", [a, b]) => Bool(compare(a, b)?.is_lt()),
        ("le", [a, b]) => Bool(compare(a, b)?.is_le()),
        ("gt", [a, b]) => Bool(compare(a, b)?.is_gt()),
        ("ge", [a, b]) => Bool(compare(a, b)?.is_ge()),
        ("len", [value]) => match value.len().and_then(|len| i64::try_from(len).ok()) {
            Some(len) => Int(len),
            None => return fail(NO_MATCH),
        },
        ("index", [List(list), Int(index)]) => match list.get(to_index(*index)) {
            Some(address) => Address(address.clone()),
            None => return fail(format!("index {index} is out of range")),
        },
        ("slice", [value, Int(start)]) => slice(value, to_index(*start), value.len().unwrap_or(0))?,
        ("slice", [value, Int(start), Int(end)]) => slice(value, to_index(*start), to_index(*end))?,
        ("print", _) => Text(print(arguments)?),
        ("println", _) => {
            let texts: Result<Vec<_>> = arguments.iter().map(Value::to_text).collect();
            Text(texts?.join(" ") + "\n")
        }
        ("printf", [Text(format), values @ ..]) => Text(printf(format, values)?),
        _ => return fail(NO_MATCH),
    })
}

/// Maps a negative index to one that is out of range.
fn to_index(index: i64) -> usize {
    usize::try_from(index).unwrap_or(usize::MAX)
}

fn compare(a: &Value, b: &Value) -> Result<Ordering> {
    match (a, b) {
        (Bool(a), Bool(b)) => Ok(a.cmp(b)),
        (Int(a), Int(b)) => Ok(a.cmp(b)),
        (Text(a), Text(b)) => Ok(a.cmp(b)),
        _ => fail("incompatible types for comparison"),
    }
}

fn slice(value: &Value, start: usize, end: usize) -> Result<Value> {
    let part = match value {
        Text(text) => text.get(start..end).map(|part| Text(part.to_owned())),
        List(list) => list.get(start..end).map(|part| List(part.to_vec())),
        _ => return fail(NO_MATCH),
    };
    part.map_or_else(|| fail("index is out of range"), Ok)
}

/// Concatenates the values, with a space between two neighbours of which neither is a string.
fn print(values: &[Value]) -> Result<String> {
    let (mut output, mut follows_text) = (String::new(), true);
    for value in values {
        let is_text = matches!(value, Text(_));
        if !is_text && !follows_text {
            output.push(' ');
        }
        output.push_str(&value.to_text()?);
        follows_text = is_text;
    }
    Ok(output)
}

fn printf(format: &str, values: &[Value]) -> Result<String> {
    const USAGE: &str = "the format must have one %s, %d or %v for each argument";
    let (mut output, mut chars, mut values) = (String::new(), format.chars(), values.iter());
    while let Some(c) = chars.next() {
        let verb = if c == '%' { chars.next() } else { Some('%') };
        if verb == Some('%') {
            output.push(c);
            continue;
        }
        match (verb, values.next()) {
            (Some('v'), Some(value))
            | (Some('s'), Some(value @ Text(_)))
            | (Some('d'), Some(value @ Int(_))) => {
                output.push_str(&value.to_text()?);
            }
            _ => return fail(USAGE),
        }
    }
    values.next().map_or(Ok(output), |_| fail(USAGE))
}
