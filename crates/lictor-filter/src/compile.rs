//! Compiles an [`Expression`] against the fields of a row type, and evaluates the result.

use std::num::IntErrorKind;

use regex::{Regex, RegexBuilder};
use serde_json::Value as Json;

use crate::MAX_REGEX_BYTES;
use crate::expression::{Comparison, Expression, Operator};
use crate::row_fields::{Field, FieldType, Row, Value};

/// A compiled filter expression. The parser limits the nesting depth, so recursion over this tree cannot
/// overflow the stack.
#[derive(Debug, Clone)]
pub(crate) enum Node {
    All(Vec<Node>),
    Any(Vec<Node>),
    Not(Box<Node>),
    Test(Test),
    /// A comparison that is invalid for the fields being filtered, such as one that names an unknown field.
    /// Holds the error message.
    Invalid(String),
}

/// A comparison with its selector resolved and its operand parsed.
#[derive(Debug, Clone)]
pub(crate) struct Test {
    steps: Vec<Step>,
    negated: bool,
    predicate: Predicate,
}

/// One segment of a selector such as `Meta.env`: a declared field or a map key.
#[derive(Debug, Clone)]
enum Step {
    Field(&'static Field),
    Key(String),
}

/// The condition that a comparison checks on the value of the selected field.
#[derive(Debug, Clone)]
enum Predicate {
    IsText(String),
    IsNumber(i64),
    IsBool(bool),
    Contains(String),
    Matches(Regex),
    IsEmpty,
}

/// Resolves an expression against the fields of a row type. An invalid comparison compiles to
/// [`Node::Invalid`].
pub(crate) fn compile(expression: &Expression, fields: &'static [Field]) -> Node {
    let regex_budget_bytes = MAX_REGEX_BYTES / count_regexes(expression).max(1);
    compile_with_budget(expression, fields, regex_budget_bytes)
}

/// Counts the regular expressions in a filter, so that the limit on their total compiled size can be divided
/// among them.
fn count_regexes(expression: &Expression) -> usize {
    match expression {
        Expression::All(items) | Expression::Any(items) => items.iter().map(count_regexes).sum(),
        Expression::Not(inner) => count_regexes(inner),
        Expression::Comparison(comparison) => usize::from(comparison.operator == Operator::Matches),
    }
}

fn compile_with_budget(expression: &Expression, fields: &'static [Field], regex_budget_bytes: usize) -> Node {
    let compile = |item: &Expression| compile_with_budget(item, fields, regex_budget_bytes);
    match expression {
        Expression::All(items) => Node::All(items.iter().map(compile).collect()),
        Expression::Any(items) => Node::Any(items.iter().map(compile).collect()),
        Expression::Not(inner) => Node::Not(Box::new(compile(inner))),
        Expression::Comparison(comparison) => {
            compile_comparison(comparison, fields, regex_budget_bytes).map_or_else(Node::Invalid, Node::Test)
        }
    }
}

fn compile_comparison(
    comparison: &Comparison,
    fields: &'static [Field],
    regex_budget_bytes: usize,
) -> Result<Test, String> {
    let (steps, kind) = resolve(comparison, fields)?;
    Ok(Test {
        steps,
        negated: comparison.negated,
        predicate: compile_predicate(comparison, kind, regex_budget_bytes)?,
    })
}

/// Resolves a selector to its path and the type of the selected value.
fn resolve(comparison: &Comparison, fields: &'static [Field]) -> Result<(Vec<Step>, FieldType), String> {
    let mut steps = Vec::with_capacity(comparison.selector.0.len());
    let mut kind = FieldType::Row(fields);
    for (at, name) in comparison.selector.0.iter().enumerate() {
        let (step, next) = match kind {
            FieldType::Row(fields) | FieldType::Rows(fields) => fields
                .iter()
                .find(|field| field.name == name)
                .map(|field| (Step::Field(field), field.kind)),
            FieldType::Map => Some((Step::Key(name.clone()), FieldType::Text)),
            FieldType::ListMap => Some((Step::Key(name.clone()), FieldType::List)),
            FieldType::RowMap(fields) => Some((Step::Key(name.clone()), FieldType::Row(fields))),
            FieldType::Text | FieldType::Number | FieldType::Bool | FieldType::List => None,
        }
        .ok_or_else(|| {
            format!(
                "Selector {:?} is not valid",
                comparison.selector.0[..=at].join(".")
            )
        })?;
        steps.push(step);
        kind = next;
    }
    Ok((steps, kind))
}

fn compile_predicate(
    comparison: &Comparison,
    kind: FieldType,
    regex_budget_bytes: usize,
) -> Result<Predicate, String> {
    let text = &comparison.value;
    let selector = comparison.selector.0.join(".");
    let coerced =
        |reason: String| format!("Failed to coerce value {text:?} for selector {selector:?}: {reason}");
    match (comparison.operator, kind) {
        (Operator::Equal, FieldType::Text) => Ok(Predicate::IsText(text.clone())),
        (Operator::Equal, FieldType::Number) => parse_go_int(text).map(Predicate::IsNumber).map_err(coerced),
        (Operator::Equal, FieldType::Bool) => match text.as_str() {
            "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(Predicate::IsBool(true)),
            "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(Predicate::IsBool(false)),
            _ => Err(coerced(format!(
                "strconv.ParseBool: parsing {text:?}: invalid syntax"
            ))),
        },
        (
            Operator::In,
            FieldType::Text | FieldType::List | FieldType::Map | FieldType::ListMap | FieldType::RowMap(_),
        ) => Ok(Predicate::Contains(text.clone())),
        (Operator::Matches, FieldType::Text) => compile_regex_with_budget(text, regex_budget_bytes)
            .map(Predicate::Matches)
            .map_err(|reason| format!("Failed to compile regular expression {text:?}: {reason}")),
        (
            Operator::IsEmpty,
            FieldType::List | FieldType::Map | FieldType::ListMap | FieldType::Rows(_) | FieldType::RowMap(_),
        ) => Ok(Predicate::IsEmpty),
        _ => Err(format!(
            "Invalid match operator {:?} for selector {:?}",
            comparison.operator_name(),
            selector
        )),
    }
}

/// A regular expression that cannot be compiled.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RegexError {
    /// The pattern has a syntax error or is nested too deeply. The cause is a single line.
    #[error("error parsing regexp: {0}")]
    Invalid(String),
    /// The compiled pattern exceeds the size budget.
    #[error("{TOO_COSTLY}")]
    TooCostly,
}

/// Compiles an untrusted regular expression in Go's syntax, with size and nesting limits.
pub fn compile_regex(text: &str) -> Result<Regex, RegexError> {
    compile_regex_with_budget(text, MAX_REGEX_BYTES)
}

/// Error message for regular expressions that exceed the size budget.
pub(crate) const TOO_COSTLY: &str = "the compiled regular expressions of the filter exceed the size limit";

/// The number of capture groups that a regular expression can have within its full size budget.
const GROUPS_PER_BUDGET: usize = 16;

/// Compiles a regular expression. Matching stores the positions of all capture groups for each state of the
/// automaton, so the budget shrinks as the number of groups grows.
fn compile_regex_with_budget(text: &str, regex_budget_bytes: usize) -> Result<Regex, RegexError> {
    let regex = build_regex(text, regex_budget_bytes)?;
    match regex.captures_len().div_ceil(GROUPS_PER_BUDGET) {
        0 | 1 => Ok(regex),
        shares => build_regex(text, regex_budget_bytes / shares),
    }
}

fn build_regex(text: &str, regex_budget_bytes: usize) -> Result<Regex, RegexError> {
    RegexBuilder::new(&crate::go_regex::translate(text))
        .size_limit(regex_budget_bytes)
        .dfa_size_limit(MAX_REGEX_BYTES)
        .nest_limit(MAX_REGEX_DEPTH)
        .build()
        .map_err(|error| match error {
            regex::Error::CompiledTooBig(_) => RegexError::TooCostly,
            error => RegexError::Invalid(one_line(&error)),
        })
}

/// Maximum nesting depth of a regular expression.
const MAX_REGEX_DEPTH: u32 = 64;

/// Returns the last line of a regex error. The preceding lines only display the pattern.
fn one_line(error: &regex::Error) -> String {
    let text = error.to_string();
    text.lines()
        .last()
        .unwrap_or_default()
        .trim_start_matches("error: ")
        .to_owned()
}

/// Parses an integer in Go syntax: decimal, or hexadecimal, octal or binary with a prefix.
fn parse_go_int(text: &str) -> Result<i64, String> {
    let (sign, digits) = match text.strip_prefix('-') {
        Some(digits) => ("-", digits),
        None => ("", text.strip_prefix('+').unwrap_or(text)),
    };
    let (radix, digits) = match digits.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &digits[2..]),
        [b'0', b'b' | b'B', ..] => (2, &digits[2..]),
        [b'0', b'o' | b'O', ..] => (8, &digits[2..]),
        [b'0', _, ..] => (8, &digits[1..]),
        _ => (10, digits),
    };
    if digits.starts_with(['+', '-']) {
        return Err(format!("strconv.ParseInt: parsing {text:?}: invalid syntax"));
    }
    i64::from_str_radix(&format!("{sign}{digits}"), radix).map_err(|error| {
        let reason = match error.kind() {
            IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
            _ => "invalid syntax",
        };
        format!("strconv.ParseInt: parsing {text:?}: {reason}")
    })
}

impl Node {
    /// Returns the error message of the first invalid comparison, in source order.
    pub(crate) fn first_error(&self) -> Option<&str> {
        match self {
            Self::All(items) | Self::Any(items) => items.iter().find_map(Self::first_error),
            Self::Not(inner) => inner.first_error(),
            Self::Test(_) => None,
            Self::Invalid(message) => Some(message),
        }
    }

    /// Evaluates the expression for a row. Evaluation short-circuits, so an invalid comparison that is not
    /// reached causes no error.
    ///
    /// # Errors
    ///
    /// Returns the error message of the first invalid comparison that is reached.
    pub(crate) fn eval(&self, row: &dyn Row) -> Result<bool, &str> {
        match self {
            Self::All(items) => short_circuit(items, false, row),
            Self::Any(items) => short_circuit(items, true, row),
            Self::Not(inner) => Ok(!inner.eval(row)?),
            Self::Test(test) => Ok(test.eval(row)),
            Self::Invalid(message) => Err(message),
        }
    }
}

/// Evaluates the operands of `and` or `or`. Returns `decisive` (`false` for `and`, `true` for `or`) as soon
/// as an operand evaluates to it, and `!decisive` if none does.
fn short_circuit<'a>(items: &'a [Node], decisive: bool, row: &dyn Row) -> Result<bool, &'a str> {
    for item in items {
        if item.eval(row)? == decisive {
            return Ok(decisive);
        }
    }
    Ok(!decisive)
}

impl Test {
    fn eval(&self, row: &dyn Row) -> bool {
        self.eval_path(Some(Value::Row(row)), &self.steps)
    }

    /// Follows the selector's remaining `steps` from `value` and applies the comparison. If the field or map
    /// entry is missing, only a negated comparison such as `!=` matches.
    fn eval_path(&self, value: Option<Value<'_>>, steps: &[Step]) -> bool {
        let Some(value) = value else { return self.negated };
        let Some((step, rest)) = steps.split_first() else {
            return self.predicate.eval(&value) != self.negated;
        };
        match (value, step) {
            (Value::Row(row), Step::Field(field)) => self.eval_path(row.field(field.name), rest),
            (Value::Json(text), _) => {
                self.eval_json_path(&serde_json::from_str(text).unwrap_or_default(), steps)
            }
            (Value::Rows(rows), Step::Field(field)) => {
                rows.iter().any(|row| self.eval_path(row.field(field.name), rest))
            }
            (Value::Map(map), Step::Key(key)) => {
                self.eval_path(map.get(key).map(|text| Value::Text(text)), rest)
            }
            (Value::ListMap(map), Step::Key(key)) => {
                self.eval_path(map.get(key).map(|list| Value::List(list)), rest)
            }
            (Value::RowMap(entries), Step::Key(key)) => {
                let entry = entries.iter().find(|(name, _)| name == key);
                self.eval_path(entry.map(|(_, row)| Value::Row(*row)), rest)
            }
            _ => self.negated,
        }
    }

    /// Evaluates the comparison within a field stored as raw JSON, matching field names regardless of case
    /// and underscores.
    fn eval_json_path(&self, row: &Json, steps: &[Step]) -> bool {
        let Some((Step::Field(field), rest)) = steps.split_first() else {
            return self.negated;
        };
        let mut fields = row.as_object().into_iter().flatten();
        let found = fields.find(|(name, _)| name.replace('_', "").eq_ignore_ascii_case(field.name));
        let found = found.map_or(&Json::Null, |(_, value)| value);
        let rows = found.as_array().map_or(&[][..], Vec::as_slice);
        let value = match field.kind {
            FieldType::Row(_) => return self.eval_json_path(found, rest),
            // A selector that ends at a list of objects can only be used with `is empty` or `is not empty`.
            FieldType::Rows(_) if rest.is_empty() => return rows.is_empty() != self.negated,
            FieldType::Rows(_) => return rows.iter().any(|row| self.eval_json_path(row, rest)),
            FieldType::Number => Value::Number(found.as_i64().unwrap_or_default()),
            FieldType::Bool => Value::Bool(found.as_bool().unwrap_or_default()),
            _ => Value::Text(found.as_str().unwrap_or_default()),
        };
        self.eval_path(Some(value), rest)
    }
}

impl Predicate {
    fn eval(&self, value: &Value<'_>) -> bool {
        match (self, value) {
            (Self::IsText(expected), Value::Text(text)) => text == expected,
            (Self::IsNumber(expected), Value::Number(number)) => number == expected,
            (Self::IsBool(expected), Value::Bool(truth)) => truth == expected,
            (Self::Contains(part), Value::Text(text)) => text.contains(part.as_str()),
            (Self::Contains(item), Value::List(items)) => items.contains(item),
            (Self::Contains(key), Value::Map(map)) => map.contains_key(key),
            (Self::Contains(key), Value::ListMap(map)) => map.contains_key(key),
            (Self::Contains(key), Value::RowMap(entries)) => entries.iter().any(|(name, _)| name == key),
            (Self::Matches(regex), Value::Text(text)) => regex.is_match(text),
            (Self::IsEmpty, Value::List(items)) => items.is_empty(),
            (Self::IsEmpty, Value::Map(map)) => map.is_empty(),
            (Self::IsEmpty, Value::ListMap(map)) => map.is_empty(),
            (Self::IsEmpty, Value::Rows(rows)) => rows.is_empty(),
            (Self::IsEmpty, Value::RowMap(entries)) => entries.is_empty(),
            _ => false,
        }
    }
}
