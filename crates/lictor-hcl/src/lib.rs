//! Parses HCL 1 and JSON, the formats of Consul's configuration files and ACL rules, into a tree of values.
//!
//! The parser does not interpret settings or read files. It leaves `${...}` interpolations unevaluated.
//!
//! ```text
//! object  = setting*                                at the top level, or between "{" and "}"
//! setting = name "=" value [","]
//!         | name name* "{" object "}" [","]         service "web" { } is service { web { } }
//! value   = "true" | "false" | "null" | number | text | "{" object "}" | "[" [value ("," value)*] "]"
//! number  = 10 | 0x1f | 017 (octal) | 1.5 | 1e3
//! text    = "..." | "<<WORD" line* "WORD"           <<-WORD strips the closing line's indentation from all lines
//! name    = word | "..."
//! ```
//! Whitespace and comments (`#`, `//`, `/* */`) may appear between any two tokens. Input that starts with `{`
//! is JSON. JSON uses the same grammar with `:` for `=`; only quoted strings are parsed differently.
//!
//! ```
//! let settings = lictor_hcl::parse("ports { http = 8500 }\n").expect("input should be valid HCL");
//!
//! assert_eq!(settings[0].name, "ports");
//! assert_eq!(settings[0].value.settings().expect("ports should be a block")[0].value.kind, lictor_hcl::Kind::Integer(8500));
//! ```
//!
//! The results match those of the Go library `hashicorp/hcl`; see `tests/go_parser_results.json`. This parser also
//! accepts `null`, `:` for `=`, all of JSON, and heredocs whose closing marker ends the input or, after
//! `<<-`, is not indented. It rejects input that the Go library silently drops or alters: names without a
//! value at the end of the input or of a block, and escapes that produce invalid UTF-8.

mod parser;

pub use parser::parse;

/// Maximum nesting depth, counting braces, brackets and block labels.
pub const DEPTH_MAX: usize = 100;

/// A position in the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Line number, starting at 1.
    pub line: u32,
    /// Column in characters, starting at 1.
    pub column: u32,
}

/// A name and its value. An object keeps its settings in source order and may repeat a name.
#[derive(Debug, Clone, PartialEq)]
pub struct Setting {
    /// The setting's name, without quotes.
    pub name: String,
    /// Position of the name.
    pub at: Position,
    /// The setting's value.
    pub value: Value,
}

/// A value and its source position.
#[derive(Debug, Clone, PartialEq)]
pub struct Value {
    /// Position of the value's first character.
    pub at: Position,
    /// The value's type and content.
    pub kind: Kind,
}

impl Value {
    /// Returns the settings of an object, or `None` for any other type.
    pub fn settings(&self) -> Option<&[Setting]> {
        match &self.kind {
            Kind::Object(settings) => Some(settings),
            _ => None,
        }
    }
}

/// The type and content of a value.
#[derive(Debug, Clone, PartialEq)]
pub enum Kind {
    /// The literal `null`.
    Null,
    /// A boolean: `true` or `false`.
    Bool(bool),
    /// An integer.
    Integer(i64),
    /// A finite number with a fraction or an exponent.
    Float(f64),
    /// A string, with its escapes resolved.
    Text(String),
    /// A list of values, written in brackets.
    List(Vec<Value>),
    /// An object or block, written in braces.
    Object(Vec<Setting>),
}

/// A syntax error. Its message is a single line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {}, column {}: expected {expected}, found {found}", .at.line, .at.column)]
pub struct Error {
    /// Position of the unexpected input.
    pub at: Position,
    /// Description of the input that would be valid at this position.
    pub expected: String,
    /// The unexpected input, truncated.
    pub found: String,
}
