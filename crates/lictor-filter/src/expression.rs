//! The syntax tree of a filter expression, and its canonical text form.

use std::fmt::{self, Display, Formatter, Write as _};

/// A filter expression. The parser bounds its depth, so recursion over it is safe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Expression {
    /// `a and b and c`, with at least two operands.
    All(Vec<Expression>),
    /// `a or b or c`, with at least two operands.
    Any(Vec<Expression>),
    /// The negation `not a`.
    Not(Box<Expression>),
    /// A single comparison.
    Comparison(Comparison),
}

/// A comparison of the form `selector operator value`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// Path to a field or map entry.
    pub(crate) selector: Selector,
    /// The comparison operator.
    pub(crate) operator: Operator,
    /// Whether the result is negated, as in `!=` or `not in`.
    pub(crate) negated: bool,
    /// The operand. Empty for [`Operator::IsEmpty`].
    pub(crate) value: String,
}

/// A non-empty path from a row to a field. Printed as a JSON pointer if its first segment is not an
/// identifier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Selector(pub(crate) Vec<String>);

/// A comparison operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Operator {
    /// `selector == value`.
    Equal,
    /// `value in selector`, also written `selector contains value`.
    In,
    /// `selector matches regex`.
    Matches,
    /// `selector is empty`.
    IsEmpty,
}

impl Comparison {
    /// Returns the operator name used in error messages.
    pub(crate) fn operator_name(&self) -> &'static str {
        match (self.operator, self.negated) {
            (Operator::Equal, false) => "Equal",
            (Operator::Equal, true) => "Not Equal",
            (Operator::In, false) => "In",
            (Operator::In, true) => "Not In",
            (Operator::Matches, false) => "Matches",
            (Operator::Matches, true) => "Not Matches",
            (Operator::IsEmpty, false) => "Is Empty",
            (Operator::IsEmpty, true) => "Is Not Empty",
        }
    }
}

/// Returns `true` if `name` can appear in a selector without brackets.
pub(crate) fn is_identifier(name: &str) -> bool {
    let mut chars = name.chars();
    chars.next().is_some_and(|first| first.is_ascii_alphabetic())
        && chars.all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Displays a string in double quotes, with escapes.
struct Quoted<'a>(&'a str);

impl Display for Quoted<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for c in self.0.chars() {
            match c {
                '\\' => f.write_str("\\\\")?,
                c if c == '"' || c.is_control() => write!(f, "\\U{:08x}", u32::from(c))?,
                c => f.write_char(c)?,
            }
        }
        f.write_char('"')
    }
}

impl Display for Selector {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if !self.0.first().is_some_and(|first| is_identifier(first)) {
            let escaped = self
                .0
                .iter()
                .map(|name| format!("/{}", name.replace('~', "~0").replace('/', "~1")));
            return Display::fmt(&Quoted(&escaped.collect::<String>()), f);
        }
        for (at, name) in self.0.iter().enumerate() {
            match (at, is_identifier(name)) {
                (0, _) => f.write_str(name)?,
                (_, true) => write!(f, ".{name}")?,
                (_, false) => write!(f, "[{}]", Quoted(name))?,
            }
        }
        Ok(())
    }
}

impl Display for Comparison {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Self { selector, value, .. } = self;
        let not = if self.negated { "not " } else { "" };
        match self.operator {
            Operator::Equal => {
                write!(
                    f,
                    "{selector} {} {}",
                    if self.negated { "!=" } else { "==" },
                    Quoted(value)
                )
            }
            Operator::In => write!(f, "{} {not}in {selector}", Quoted(value)),
            Operator::Matches => write!(f, "{selector} {not}matches {}", Quoted(value)),
            Operator::IsEmpty => write!(f, "{selector} is {not}empty"),
        }
    }
}

impl Display for Expression {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (items, word) = match self {
            Self::Comparison(comparison) => return Display::fmt(comparison, f),
            Self::Not(inner) => return write!(f, "not ({inner})"),
            Self::All(items) => (items, " and "),
            Self::Any(items) => (items, " or "),
        };
        for (at, item) in items.iter().enumerate() {
            f.write_str(if at == 0 { "" } else { word })?;
            match item {
                Self::All(_) | Self::Any(_) => write!(f, "({item})")?,
                Self::Comparison(_) | Self::Not(_) => Display::fmt(item, f)?,
            }
        }
        Ok(())
    }
}
