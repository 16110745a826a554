//! Servers that talk over real sockets of this machine.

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
