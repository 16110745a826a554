//! Long JSON arrays, an object at a time.

use bytes::{Bytes, BytesMut};

/// Cuts a JSON array of objects into its objects, as the bytes come. What is within them is left to a parser.
#[derive(Debug)]
pub struct Objects {
    /// Of the object that is being read.
    read: BytesMut,
    max_bytes: usize,
    at: At,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum At {
    /// Before the array.
    Start,
    /// Behind its bracket.
    First,
    /// Behind an object.
    Behind,
    /// Behind a comma.
    Comma,
    /// Within so many brackets of an object.
    Within { depth: u32, text: Text },
    /// Behind the array.
    End,
}

/// Whether a byte is part of a string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Text {
    No,
    Yes,
    Escape,
}

impl Objects {
    /// `max_bytes` is the most that one object may have.
    pub fn new(max_bytes: usize) -> Self {
        Self {
            read: BytesMut::new(),
            max_bytes,
            at: At::Start,
        }
    }

    /// The next object that ends within `rest`, which goes on behind it; `None` when `rest` is used up.
    ///
    /// # Errors
    /// A line that says why this is no such array, or that an object is too long.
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
                // Most bytes are within strings, where only these two matter.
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

    /// Whether the array was whole.
    ///
    /// # Errors
    /// A line that says that it is not.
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
