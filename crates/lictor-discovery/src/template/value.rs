//! The values of a template.

use super::{LIST_MAX, Result, TEXT_MAX_BYTES, fail};
use crate::host_network::InterfaceAddress;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Value {
    Bool(bool),
    Int(i64),
    Text(String),
    Address(InterfaceAddress),
    List(Vec<InterfaceAddress>),
}

impl Value {
    pub(super) fn is_true(&self) -> bool {
        !matches!(self, Self::Bool(false) | Self::Int(0)) && self.len() != Some(0)
    }

    /// Returns the length of a string or a list.
    pub(super) fn len(&self) -> Option<usize> {
        match self {
            Self::Text(text) => Some(text.len()),
            Self::List(list) => Some(list.len()),
            _ => None,
        }
    }

    /// Returns the limit on [`Self::len`].
    pub(super) fn len_max(&self) -> usize {
        match self {
            Self::List(_) => LIST_MAX,
            _ => TEXT_MAX_BYTES,
        }
    }

    /// Formats the value for the output. Go would print an interface's whole record, which no setting accepts.
    pub(super) fn to_text(&self) -> Result<String> {
        match self {
            Self::Bool(value) => Ok(value.to_string()),
            Self::Int(value) => Ok(value.to_string()),
            Self::Text(text) => Ok(text.clone()),
            Self::Address(_) | Self::List(_) => {
                fail("the result is an interface, not an IP address; append | attr \"address\"")
            }
        }
    }

    pub(super) fn field(&self, name: &str) -> Result<Self> {
        match (self, name) {
            (Self::Address(address), "Name") => Ok(Self::Text(address.name.clone())),
            (Self::Address(address), "Flags") => Ok(Self::Text(address.flags.clone())),
            (Self::Address(address), "SockAddr") => Ok(Self::Text(address.subnet.to_string())),
            _ => fail(format!("unsupported field .{name}; use attr")),
        }
    }
}
