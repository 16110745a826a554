//! Manages the process umask. New files are private to the owner, except for Unix sockets and files created
//! by script checks.
//!
//! The umask is process-wide. While it is temporarily relaxed, a file that another thread creates may get
//! wider permissions, but its parent directory is normally private, and files with secrets have an explicit mode.

use std::sync::{Mutex, OnceLock, PoisonError};

use rustix::fs::{Mode, RawMode};
use rustix::process::umask;

const OWNER_ONLY: Mode = Mode::RWXG.union(Mode::RWXO);

/// The umask that the process inherited at startup.
static INHERITED: OnceLock<Mode> = OnceLock::new();

/// Sets the umask so that new files are accessible only to their owner.
pub fn restrict_to_owner() {
    INHERITED.get_or_init(|| umask(OWNER_ONLY));
}

/// Runs `create` with a umask that yields exactly `mode`, or with the inherited umask if `mode` is `None`.
pub fn with_mode<T>(mode: Option<u32>, create: impl FnOnce() -> T) -> T {
    static UMASK_LOCK: Mutex<()> = Mutex::new(());
    let _guard = UMASK_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    // The raw mode has 16 bits on macOS, and 32 on Linux.
    let bits = mode.and_then(|mode| u16::try_from(!mode & 0o777).ok());
    let mask = bits.map(|bits| Mode::from_raw_mode(RawMode::from(bits)));
    let Some(mask) = mask.or(INHERITED.get().copied()) else {
        return create();
    };
    let before = umask(mask);
    let result = create();
    umask(before);
    result
}
