//! The interface between filters and rows: named, typed fields.

use std::collections::BTreeMap;
use std::fmt;

/// A row field that expressions can select.
pub struct Field {
    /// The field name, which is case-sensitive.
    pub name: &'static str,
    /// The field's type.
    pub kind: FieldType,
}

/// The type of a field, which determines the operators that it supports.
#[derive(Clone, Copy)]
pub enum FieldType {
    /// A string. Supports equality, substring (`in`) and regular expression tests.
    Text,
    /// An integer. Supports equality.
    Number,
    /// A boolean. Supports equality.
    Bool,
    /// A list of strings. Supports membership and emptiness tests.
    List,
    /// A map of strings. Supports key membership and emptiness tests; each entry is a string.
    Map,
    /// A map of string lists. Supports key membership and emptiness tests; each entry is a list.
    ListMap,
    /// A nested row.
    Row(&'static [Field]),
    /// A list of rows. Supports emptiness tests; a comparison on a nested field matches if any row matches.
    Rows(&'static [Field]),
    /// A map of rows. Supports key membership and emptiness tests; each entry is a row.
    RowMap(&'static [Field]),
}

/// The value of a field in one row.
pub enum Value<'a> {
    /// Value of a [`FieldType::Text`] field.
    Text(&'a str),
    /// Value of a [`FieldType::Number`] field.
    Number(i64),
    /// Value of a [`FieldType::Bool`] field.
    Bool(bool),
    /// Value of a [`FieldType::List`] field.
    List(&'a [String]),
    /// Value of a [`FieldType::Map`] field.
    Map(&'a BTreeMap<String, String>),
    /// Value of a [`FieldType::ListMap`] field.
    ListMap(&'a BTreeMap<String, Vec<String>>),
    /// Value of a [`FieldType::Row`] field.
    Row(&'a dyn Row),
    /// Value of a [`FieldType::Row`] field that is stored as raw JSON. Missing fields have their zero value.
    Json(&'a str),
    /// Value of a [`FieldType::Rows`] field.
    Rows(Vec<&'a dyn Row>),
    /// Value of a [`FieldType::RowMap`] field.
    RowMap(Vec<(&'a str, &'a dyn Row)>),
}

/// A record that filter expressions can be evaluated against.
pub trait Row {
    /// Returns the value of the named field, or `None` if it is absent. Only a negated comparison such as
    /// `!=` matches an absent field.
    fn field(&self, name: &str) -> Option<Value<'_>>;
}

impl Field {
    /// Declares a field with the given name and type.
    pub const fn new(name: &'static str, kind: FieldType) -> Self {
        Self { name, kind }
    }
}

impl fmt::Debug for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
