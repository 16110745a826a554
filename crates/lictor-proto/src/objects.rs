//! Incremental splitting of a large JSON array into its objects.

use bytes::{Bytes, BytesMut};

/// Splits a streamed JSON array into its objects. The contents of each object are not validated; that is left
/// to a JSON parser.
#[derive(Debug)]
pub struct Objects {
    /// The bytes of the current object that have been read so far.
    read: BytesMut,
    max_bytes: usize,
    at: At,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    /// Before the opening bracket of the array.
    Start,
    /// After the opening bracket, before the first object.
    First,
    /// After an object.
    Behind,
    /// After a comma.
    Comma,
    /// Inside an object, at the given nesting depth.
    Within { depth: u32, text: Text },
    /// After the closing bracket of the array.
    End,
}

/// Whether the scanner is inside a JSON string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Text {
    No,
    Yes,
    Escape,
}

impl Objects {
    /// Creates a splitter that rejects objects larger than `max_bytes`.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            read: BytesMut::new(),
            max_bytes,
            at: At::Start,
        }
    }

    /// Returns the next complete object and advances `rest` past it. Returns `None` once `rest` is exhausted.
    ///
    /// # Errors
    ///
    /// Returns a one-line message if the input is not an array of objects, or if an object is too large.
    pub fn next(&mut self, rest: &mut &[u8]) -> Result<Option<Bytes>, String> {
        let bytes = *rest;
        let (mut begin, mut at) = (0, 0);
        while let Some(&byte) = bytes.get(at) {
            let was_within = matches!(self.at, At::Within { .. });
            self.at = self.at.behind(byte)?;
            let is_within = matches!(self.at, At::Within { .. });
            if is_within && !was_within {
                begin = at;
            }
            if was_within && !is_within {
                self.keep(&bytes[begin..=at])?;
                *rest = &bytes[at + 1..];
                return Ok(Some(self.read.split().freeze()));
            }
            at += 1;
            if let At::Within { text: Text::Yes, .. } = self.at {
                // Most bytes are inside strings, where only quotes and backslashes change the state.
                at = memchr::memchr2(b'"', b'\\', &bytes[at..]).map_or(bytes.len(), |next| at + next);
            }
        }
        if matches!(self.at, At::Within { .. }) {
            self.keep(&bytes[begin..])?;
        }
        *rest = &[];
        Ok(None)
    }

    fn keep(&mut self, bytes: &[u8]) -> Result<(), String> {
        if self.read.len() + bytes.len() > self.max_bytes {
            return Err(format!(
                "JSON object exceeds the size limit of {} bytes\n",
                self.max_bytes
            ));
        }
        self.read.extend_from_slice(bytes);
        Ok(())
    }

    /// Checks that the input contained a complete array.
    ///
    /// # Errors
    ///
    /// Returns a one-line message if the array is truncated.
    pub fn end(&self) -> Result<(), String> {
        match self.at {
            At::End => Ok(()),
            _ => Err("the JSON array of keys is truncated\n".to_owned()),
        }
    }
}

impl At {
    fn behind(self, byte: u8) -> Result<Self, String> {
        let within = |depth| Self::Within {
            depth,
            text: Text::No,
        };
        Ok(match (self, byte) {
            (Self::Within { depth, text }, byte) => match (text, byte) {
                (Text::Yes, b'\\') => Self::Within {
                    depth,
                    text: Text::Escape,
                },
                (Text::Yes, b'"') => within(depth),
                (Text::No, b'"') | (Text::Escape, _) => Self::Within {
                    depth,
                    text: Text::Yes,
                },
                (Text::No, b'{' | b'[') => within(depth.saturating_add(1)),
                (Text::No, b'}' | b']') if depth == 1 => Self::Behind,
                (Text::No, b'}' | b']') => within(depth - 1),
                _ => self,
            },
            (_, b' ' | b'\t' | b'\r' | b'\n') => self,
            (Self::Start, b'[') => Self::First,
            (Self::First | Self::Comma, b'{') => within(1),
            (Self::First | Self::Behind, b']') => Self::End,
            (Self::Behind, b',') => Self::Comma,
            _ => return Err("expected a JSON array of key objects\n".to_owned()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects(pieces: &[&str]) -> Result<Vec<String>, String> {
        let mut objects = Objects::new(64);
        let mut found = Vec::new();
        for piece in pieces {
            let mut rest = piece.as_bytes();
            while let Some(object) = objects.next(&mut rest)? {
                found.push(String::from_utf8(object.to_vec()).unwrap());
            }
        }
        objects.end().map(|()| found)
    }

    #[test]
    fn an_array_is_cut_wherever_its_pieces_end() {
        let whole = r#" [ {"key":"a]}\"[","x":[{}]} ,{"key":"b"}] "#;
        let expected = [r#"{"key":"a]}\"[","x":[{}]}"#, r#"{"key":"b"}"#];
        for at in 0..whole.len() {
            let (one, other) = whole.split_at(at);
            assert_eq!(objects(&[one, other]).unwrap(), expected, "{at}");
        }
        assert_eq!(objects(&["[]"]).unwrap(), [""; 0]);
    }

    #[test]
    fn what_is_no_array_of_objects_is_refused() {
        for text in [
            "", "[", "{}", "[1]", "[{}", "[{},]", "[{}{}]", "[]]", "[,{}]", "[{}] x",
        ] {
            assert!(objects(&[text]).is_err(), "{text}");
        }
        let long = format!("[{{\"key\":\"{}\"}}]", "x".repeat(80));
        assert!(objects(&[&long]).is_err());
    }
}
