//! Merges two sorted lists of keys into their differences. Only one entry of each list is held in memory.

use std::cmp::Ordering;

use lictor_client::KvEntry;

/// A list of entries in the order of their keys.
pub trait Listing {
    /// The reason why the list cannot be read.
    type Error;

    /// Returns the next entry. `None` means that the list is complete: a truncated list must return an error instead.
    fn next(&mut self) -> impl Future<Output = Result<Option<KvEntry>, Self::Error>>;
}

/// A [`Listing`] has returned a key that is not greater than the one before it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("Key listing is not sorted: {key:?} was returned after {previous:?}")]
pub struct UnsortedError {
    key: String,
    previous: String,
}

/// How the current state of a key differs from the wanted one.
#[derive(Debug)]
pub enum Difference {
    /// The key does not exist. Holds the wanted entry.
    Missing(KvEntry),
    /// The key is not wanted. Holds its current entry.
    Extra(KvEntry),
    /// The key has another value, or other flags.
    Changed {
        /// The entry as it should be.
        wanted: KvEntry,
        /// The entry as it is.
        current: KvEntry,
    },
}

impl Difference {
    /// Compares the two entries of one key. Returns `None` if their values and flags are equal.
    pub fn between(wanted: Option<KvEntry>, current: Option<KvEntry>) -> Option<Self> {
        match (wanted, current) {
            (None, None) => None,
            (Some(wanted), None) => Some(Self::Missing(wanted)),
            (None, Some(current)) => Some(Self::Extra(current)),
            (Some(wanted), Some(current)) => (wanted.flags != current.flags || wanted.value != current.value)
                .then_some(Self::Changed { wanted, current }),
        }
    }

    /// Returns the key that differs.
    pub fn key(&self) -> &str {
        let (Self::Missing(entry) | Self::Extra(entry) | Self::Changed { current: entry, .. }) = self;
        &entry.key
    }

    /// Returns the entry to write, or `None` if the key is to be deleted.
    pub fn wanted(&self) -> Option<&KvEntry> {
        match self {
            Self::Missing(wanted) | Self::Changed { wanted, .. } => Some(wanted),
            Self::Extra(_) => None,
        }
    }

    /// Returns the entry that exists now.
    pub fn current(&self) -> Option<&KvEntry> {
        match self {
            Self::Extra(current) | Self::Changed { current, .. } => Some(current),
            Self::Missing(_) => None,
        }
    }
}

/// The differences between a wanted and a current list.
#[derive(Debug)]
pub struct Comparison<W, C> {
    /// The list of the keys as they should be.
    pub wanted: W,
    /// The list of the keys as they are.
    pub current: C,
    next_wanted: Option<KvEntry>,
    next_current: Option<KvEntry>,
}

impl<E: From<UnsortedError>, W: Listing<Error = E>, C: Listing<Error = E>> Comparison<W, C> {
    /// Reads the first entry of each list.
    pub async fn new(mut wanted: W, mut current: C) -> Result<Self, E> {
        Ok(Self {
            next_wanted: wanted.next().await?,
            next_current: current.next().await?,
            wanted,
            current,
        })
    }

    /// Returns whether a wanted entry remains to be compared.
    pub fn has_wanted(&self) -> bool {
        self.next_wanted.is_some()
    }

    /// Returns whether a current entry remains to be compared.
    pub fn has_current(&self) -> bool {
        self.next_current.is_some()
    }

    /// Returns the next difference, in the order of the keys. A key is extra only after the wanted list has passed it or is
    /// complete, so a truncated list never causes a deletion.
    ///
    /// # Errors
    ///
    /// Returns the error of either list, or an [`UnsortedError`].
    pub async fn next(&mut self) -> Result<Option<Difference>, E> {
        loop {
            let order = match (&self.next_wanted, &self.next_current) {
                (None, None) => return Ok(None),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(wanted), Some(current)) => wanted.key.cmp(&current.key),
            };
            let (mut wanted, mut current) = (None, None);
            if order.is_le() {
                wanted = advance(&mut self.wanted, &mut self.next_wanted).await?;
            }
            if order.is_ge() {
                current = advance(&mut self.current, &mut self.next_current).await?;
            }
            if let Some(difference) = Difference::between(wanted, current) {
                return Ok(Some(difference));
            }
        }
    }
}

/// Returns the `buffered` entry, and reads the next one into its place.
async fn advance<L>(listing: &mut L, buffered: &mut Option<KvEntry>) -> Result<Option<KvEntry>, L::Error>
where
    L: Listing<Error: From<UnsortedError>>,
{
    let next = listing.next().await?;
    if let (Some(previous), Some(next)) = (&*buffered, &next)
        && previous.key >= next.key
    {
        let (key, previous) = (next.key.clone(), previous.key.clone());
        return Err(UnsortedError { key, previous }.into());
    }
    Ok(std::mem::replace(buffered, next))
}

#[cfg(test)]
mod tests {
    use std::str::SplitWhitespace;

    use super::*;

    /// Each word is an entry, with its first letter as the key.
    impl Listing for SplitWhitespace<'static> {
        type Error = UnsortedError;

        fn next(&mut self) -> impl Future<Output = Result<Option<KvEntry>, UnsortedError>> {
            std::future::ready(Ok(Iterator::next(self).map(|word| KvEntry {
                key: word[..1].to_owned(),
                value: word.into(),
                ..KvEntry::default()
            })))
        }
    }

    async fn compare(wanted: &'static str, current: &'static str) -> Result<Vec<String>, UnsortedError> {
        let mut comparison = Comparison::new(wanted.split_whitespace(), current.split_whitespace()).await?;
        let mut found = Vec::new();
        while let Some(difference) = comparison.next().await? {
            let [removed, added] = [
                difference.current().map(|_| "-"),
                difference.wanted().map(|_| "+"),
            ];
            found.push([removed.unwrap_or(""), added.unwrap_or(""), difference.key()].concat());
        }
        Ok(found)
    }

    #[tokio::test]
    async fn only_differences_are_returned_and_disorder_is_an_error() {
        assert_eq!(
            compare("a1 c1 d1 f1", "b1 c1 d2 e1").await.unwrap(),
            ["+a", "-b", "-+d", "-e", "+f"]
        );
        assert!(compare("b1 a1", "a1 b1").await.is_err());
        assert!(compare("", "a1 a1").await.is_err());
    }
}
