//! SHA-256, backed by `ring`. It uses the CPU's SHA instructions if available, and is several times faster
//! than portable code otherwise. Speed matters because states and snapshots can be many gigabytes.

use ring::digest::{Context, SHA256};

/// An incremental SHA-256 hasher.
#[derive(Clone)]
pub struct Sha256(Context);

impl Default for Sha256 {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl std::fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sha256")
    }
}

impl Sha256 {
    /// Returns the SHA-256 digest of `bytes`.
    pub fn digest(bytes: impl AsRef<[u8]>) -> [u8; 32] {
        let mut digest = Self::default();
        digest.update(bytes);
        digest.finalize()
    }

    /// Adds `bytes` to the hashed data.
    pub fn update(&mut self, bytes: impl AsRef<[u8]>) {
        self.0.update(bytes.as_ref());
    }

    /// Returns the digest of all data added so far.
    pub fn finalize(self) -> [u8; 32] {
        let mut digest = [0; 32];
        digest.copy_from_slice(self.0.finish().as_ref());
        digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes the test vector from FIPS 180-2, both in one call and incrementally.
    #[test]
    fn digest_matches_the_fips_test_vector() {
        let mut parts = Sha256::default();
        parts.update("a");
        parts.update(b"bc");

        assert_eq!(Sha256::digest("abc")[..4], [0xba, 0x78, 0x16, 0xbf]);
        assert_eq!(parts.finalize(), Sha256::digest(b"abc"));
    }
}
