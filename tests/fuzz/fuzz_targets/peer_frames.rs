//! Decoding a peer's byte stream must not panic. A frame that decodes must encode to the same bytes, and a log
//! entry that decodes must survive a round trip.

#![no_main]

use bytes::{Buf as _, Bytes, BytesMut};
use lictor_proto::Command;

// Include the source file by path, because the module is private to `lictor-peer`. It depends on nothing else
// in that crate.
#[expect(
    dead_code,
    reason = "the fuzz target does not use the functions that read from sockets"
)]
#[path = "../../../crates/lictor-peer/src/wire.rs"]
mod wire;

const FRAME_MAX_BYTES: usize = 1 << 16;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut stream = BytesMut::from(data);
    while let Ok(Some(bytes)) = wire::split_frame(&mut stream, FRAME_MAX_BYTES) {
        let Some(frame) = wire::Frame::decode(bytes.clone()) else {
            continue;
        };
        if let wire::Frame::Request { body, .. } = &frame {
            check_entry(body.clone());
        }
        let mut encoded = wire::WriteBuf::default();
        frame.encode(&mut encoded);
        encoded.advance(wire::LENGTH_BYTES);
        assert_eq!(encoded.copy_to_bytes(encoded.remaining()), bytes);
    }
});

/// Checks that a peer request body survives a round trip as a Raft log entry. Followers forward writes to the
/// leader in that encoding.
fn check_entry(body: Bytes) {
    if let Ok(Some(command)) = Command::from_entry_bytes(body) {
        let encoded = Bytes::from(command.clone().to_entry_bytes());
        let decoded = Command::from_entry_bytes(encoded.clone()).ok().flatten();
        // Compare the encoded bytes instead of the commands, because a command can contain a NaN, which is
        // not equal to itself.
        assert_eq!(
            decoded.map(Command::to_entry_bytes).as_deref(),
            Some(&encoded[..])
        );
    }
}
