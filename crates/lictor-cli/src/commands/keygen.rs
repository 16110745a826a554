//! Implements `keygen`, which generates a key for the `encrypt` setting.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::{CommandError, CommandResult, Ui};

/// Length of an encryption key, in bytes.
const KEY_BYTES: usize = 32;

pub(crate) fn run(ui: &mut Ui<'_>) -> CommandResult {
    ui.line(new_key()?)?;
    Ok(())
}

/// Generates a random encryption key and returns it Base64-encoded.
pub(super) fn new_key() -> Result<String, CommandError> {
    let mut key = [0; KEY_BYTES];
    rustls::crypto::ring::default_provider()
        .secure_random
        .fill(&mut key)
        .map_err(|_| {
            CommandError("Error reading random data: the system random number generator failed".to_owned())
        })?;
    Ok(STANDARD.encode(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::run;

    #[test]
    fn keys_are_unique_and_32_bytes_long() {
        let (one, two) = (
            run("lictor keygen", "", &[]).out,
            run("lictor keygen", "", &[]).out,
        );

        assert_ne!(one, two);
        assert_eq!(
            STANDARD
                .decode(one.trim())
                .expect("the key should be valid Base64")
                .len(),
            KEY_BYTES
        );
    }
}
