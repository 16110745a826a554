//! Decoding a peer's byte stream must not panic. A frame that decodes must encode to the same bytes, and a log
//! entry that decodes must survive a round trip.

#![no_main]

use bytes::{Buf as _, Bytes, BytesMut};
use lictor_proto::Command;

// The module is private to its crate, and depends on nothing else in it.
#[expect(dead_code, reason = "the target does not read from sockets")]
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

/// Checks the body of a request as a log entry, which is how a follower forwards a write.
fn check_entry(body: Bytes) {
    if let Ok(Some(command)) = Command::from_entry_bytes(body) {
        let encoded = Bytes::from(command.clone().to_entry_bytes());
        let decoded = Command::from_entry_bytes(encoded.clone()).ok().flatten();
        // Compares bytes, because a command can contain a NaN.
        assert_eq!(
            decoded.map(Command::to_entry_bytes).as_deref(),
            Some(&encoded[..])
        );
    }
}
