//! Incremental splitting of a large JSON array into its objects.

use bytes::{Bytes, BytesMut};

/// Splits a streamed JSON array into its objects. The contents of each object are not validated; that is left
/// to a JSON parser.
#[derive(Debug)]
pub struct JsonArraySplitter {
    /// The bytes of the current object that have been read so far.
    buffer: BytesMut,
    max_bytes: usize,
    state: ScanState,
}

/// The reason why [`JsonArraySplitter`] rejected its input.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JsonSplitError {
    /// The input is not an array of objects.
    #[error("expected a JSON array of key objects")]
    Malformed,
    /// An object is larger than this many bytes.
    #[error("JSON object exceeds the size limit of {0} bytes")]
    TooLarge(usize),
    /// The input ends before the array is closed.
    #[error("the JSON array of keys is truncated")]
    Truncated,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanState {
    /// Before the opening bracket of the array.
    Start,
    /// After the opening bracket, before the first object.
    ArrayOpened,
    /// After an object of the array; a comma or the closing bracket must follow.
    AfterObject,
    /// After a comma between array elements; an object must follow.
    AfterComma,
    /// Inside an object, at the given nesting depth.
    InObject { depth: u32, text: StringState },
    /// After the closing bracket of the array.
    End,
}

/// Whether the scanner is inside a JSON string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StringState {
    Outside,
    Inside,
    Escape,
}

impl JsonArraySplitter {
    /// Creates a splitter that rejects objects larger than `max_bytes`.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            max_bytes,
            state: ScanState::Start,
        }
    }

    /// Returns the next complete object and advances `rest` past it. Returns `None` once `rest` is exhausted.
    ///
    /// # Errors
    ///
    /// Returns an error if the input is not an array of objects, or if an object is too large.
    pub fn next(&mut self, rest: &mut &[u8]) -> Result<Option<Bytes>, JsonSplitError> {
        let bytes = *rest;
        let (mut begin, mut offset) = (0, 0);
        while let Some(&byte) = bytes.get(offset) {
            let was_in_object = matches!(self.state, ScanState::InObject { .. });
            self.state = self.state.advance(byte)?;
            let is_in_object = matches!(self.state, ScanState::InObject { .. });
            if is_in_object && !was_in_object {
                begin = offset;
            }
            if was_in_object && !is_in_object {
                self.append(&bytes[begin..=offset])?;
                *rest = &bytes[offset + 1..];
                return Ok(Some(self.buffer.split().freeze()));
            }
            offset += 1;
            if let ScanState::InObject {
                text: StringState::Inside,
                ..
            } = self.state
            {
                // Most bytes are inside strings, where only quotes and backslashes change the state.
                offset =
                    memchr::memchr2(b'"', b'\\', &bytes[offset..]).map_or(bytes.len(), |next| offset + next);
            }
        }
        if matches!(self.state, ScanState::InObject { .. }) {
            self.append(&bytes[begin..])?;
        }
        *rest = &[];
        Ok(None)
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), JsonSplitError> {
        if self.buffer.len() + bytes.len() > self.max_bytes {
            return Err(JsonSplitError::TooLarge(self.max_bytes));
        }
        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    /// Checks that the input contained a complete array.
    pub fn finish(&self) -> Result<(), JsonSplitError> {
        match self.state {
            ScanState::End => Ok(()),
            _ => Err(JsonSplitError::Truncated),
        }
    }
}

impl ScanState {
    fn advance(self, byte: u8) -> Result<Self, JsonSplitError> {
        let in_object = |depth| Self::InObject {
            depth,
            text: StringState::Outside,
        };
        Ok(match (self, byte) {
            (Self::InObject { depth, text }, byte) => match (text, byte) {
                (StringState::Inside, b'\\') => Self::InObject {
                    depth,
                    text: StringState::Escape,
                },
                (StringState::Inside, b'"') => in_object(depth),
                (StringState::Outside, b'"') | (StringState::Escape, _) => Self::InObject {
                    depth,
                    text: StringState::Inside,
                },
                (StringState::Outside, b'{' | b'[') => in_object(depth.saturating_add(1)),
                (StringState::Outside, b'}' | b']') if depth == 1 => Self::AfterObject,
                (StringState::Outside, b'}' | b']') => in_object(depth - 1),
                _ => self,
            },
            (_, b' ' | b'\t' | b'\r' | b'\n') => self,
            (Self::Start, b'[') => Self::ArrayOpened,
            (Self::ArrayOpened | Self::AfterComma, b'{') => in_object(1),
            (Self::ArrayOpened | Self::AfterObject, b']') => Self::End,
            (Self::AfterObject, b',') => Self::AfterComma,
            _ => return Err(JsonSplitError::Malformed),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(chunks: &[&str]) -> Result<Vec<String>, JsonSplitError> {
        let mut splitter = JsonArraySplitter::new(64);
        let mut found = Vec::new();
        for chunk in chunks {
            let mut rest = chunk.as_bytes();
            while let Some(object) = splitter.next(&mut rest)? {
                found.push(String::from_utf8(object.to_vec()).unwrap());
            }
        }
        splitter.finish().map(|()| found)
    }

    #[test]
    fn array_is_split_at_any_chunk_boundary() {
        let whole = r#" [ {"key":"a]}\"[","x":[{}]} ,{"key":"b"}] "#;
        let expected = [r#"{"key":"a]}\"[","x":[{}]}"#, r#"{"key":"b"}"#];
        for at in 0..whole.len() {
            let (one, other) = whole.split_at(at);
            assert_eq!(split(&[one, other]).unwrap(), expected, "{at}");
        }
        assert_eq!(split(&["[]"]).unwrap(), [""; 0]);
    }

    #[test]
    fn input_that_is_not_an_array_of_objects_is_rejected() {
        for text in [
            "", "[", "{}", "[1]", "[{}", "[{},]", "[{}{}]", "[]]", "[,{}]", "[{}] x",
        ] {
            assert!(split(&[text]).is_err(), "{text}");
        }
        let long = format!("[{{\"key\":\"{}\"}}]", "x".repeat(80));
        assert!(split(&[&long]).is_err());
    }
}
