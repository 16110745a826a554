//! Integration tests of the peer transport over loopback sockets.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a panic is the intended way for a test to fail"
)]

mod calls;
mod handshake;
mod keys;
mod raw;
mod server;
mod streams;
