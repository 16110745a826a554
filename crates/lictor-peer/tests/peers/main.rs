//! Integration tests of the peer transport over loopback sockets.

#![expect(
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a panic is the intended way for a test to fail"
)]

mod handshake;
mod key_rotation;
mod protocol_errors;
mod roles;
mod rpc;
mod streams;
mod test_server;
