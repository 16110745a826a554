//! Newtypes that keep indexes, terms, IDs and timestamps from being mixed up.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// The index of a Raft log entry. The first entry has index 1.
    LogIndex
}
number! {
    /// A Raft term.
    Term
}
number! {
    /// The ID of a Raft member. It is random and non-zero, is generated when the data directory is created,
    /// and is never reused.
    RaftId
}
number! {
    /// An index as clients see it (`X-Consul-Index`, `ModifyIndex`): the Raft log index plus an offset, which
    /// a snapshot restore or a migration raises so that new indexes never go backwards.
    ConsulIndex
}
number! {
    /// The sequence number of a raft-rs `Ready` (one batch of entries and state to persist), used to report
    /// that the batch is on disk.
    ReadyNo
}

number! {
    /// A reading of a monotonic clock, in milliseconds since an arbitrary origin.
    MonoTime
}

impl MonoTime {
    /// Converts the time elapsed since the clock's origin, rounding down to milliseconds.
    pub fn from_elapsed(elapsed: std::time::Duration) -> Self {
        Self(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the time `ms` milliseconds later, saturating on overflow.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Returns the milliseconds elapsed since `earlier`, or 0 if `earlier` is later than `self`.
    pub fn ms_since(self, earlier: Self) -> u64 {
        self.0.saturating_sub(earlier.0)
    }
}

/// The UUID of a session. It is displayed in lowercase 8-4-4-4-12 format.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct SessionId(pub [u8; 16]);

impl SessionId {
    /// Parses a UUID in 8-4-4-4-12 format, ignoring case. Returns `None` for any other format.
    pub fn parse(text: &str) -> Option<Self> {
        const BYTE_OFFSETS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
        let text: &[u8; 36] = text.as_bytes().try_into().ok()?;
        if [8, 13, 18, 23].into_iter().any(|at| text[at] != b'-') {
            return None;
        }
        let digit = |at: usize| char::from(text[at]).to_digit(16);
        let mut id = [0; 16];
        for (byte, at) in id.iter_mut().zip(BYTE_OFFSETS) {
            *byte = u8::try_from(digit(at)? << 4 | digit(at + 1)?).ok()?;
        }
        Some(Self(id))
    }

    /// Converts the binary form used in rows and commands. Returns `None` unless `bytes` is 16 bytes long.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the 36-character string form without allocating.
    pub fn to_text(self) -> [u8; 36] {
        const HEX: &[u8; 16] = b"0123456789abcdef";
        let mut text = [b'-'; 36];
        let mut at = 0;
        for byte in self.0 {
            if matches!(at, 8 | 13 | 18 | 23) {
                at += 1;
            }
            text[at] = HEX[usize::from(byte >> 4)];
            text[at + 1] = HEX[usize::from(byte & 15)];
            at += 2;
        }
        text
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(&self.to_text()).map_err(|_| fmt::Error)?)
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The ID that all retries of a write share, by which the leader deduplicates them. It cannot be guessed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WriteId(pub [u8; 16]);

impl WriteId {
    /// Converts the form used in log entries. Returns `None` unless `bytes` is 16 bytes long.
    pub fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }
}

/// Returns whether the cluster with the ID `later` descends from the same cluster as `earlier`, through more runs of
/// `lictor recover`. Of an ID's 16 bytes, the first ten identify the original cluster, and the next two count its recoveries.
pub fn is_recovered_cluster(later: &[u8], earlier: &[u8]) -> bool {
    let split = |id: &[u8]| {
        let (origin, rest) = id.split_first_chunk::<10>()?;
        Some((*origin, u16::from_be_bytes(*rest.first_chunk()?)))
    };
    (split(later).zip(split(earlier))).is_some_and(|(later, earlier)| {
        later.0 == earlier.0 && (1..u16::MAX / 2).contains(&later.1.wrapping_sub(earlier.1))
    })
}

#[cfg(test)]
mod tests {
    use super::SessionId;

    #[test]
    fn session_ids_parse_in_any_case_and_display_in_lowercase() {
        let id = SessionId::parse("8A3bda11-bf72-ec79-f42e-244e89801e8c").unwrap();

        assert_eq!(id.to_string(), "8a3bda11-bf72-ec79-f42e-244e89801e8c");
    }

    #[test]
    fn malformed_session_ids_are_rejected() {
        for text in [
            "",
            "x",
            "8a3bda11bf72ec79f42e244e89801e8c",
            "8a3bda11-bf72-ec79-f42e-244e89801e8g",
        ] {
            assert_eq!(SessionId::parse(text), None, "{text}");
        }
    }
}
