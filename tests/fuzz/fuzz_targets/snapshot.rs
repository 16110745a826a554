//! Reading a snapshot file must not panic or use unbounded memory.
//!
//! Random bytes never pass the file's checksums, so the input is also wrapped in a valid container as its
//! `state.bin`. That reaches the decoders of Consul's and Lictor's records.

#![no_main]
#![expect(clippy::expect_used, reason = "writes to memory cannot fail")]

use flate2::Compression;
use flate2::write::GzEncoder;
use lictor_proto::Sha256;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let _ = lictor_archive::read(data);

    let file = wrap(data);
    let inspected = lictor_archive::inspect(&file[..], None);
    if lictor_archive::read(&file[..]).is_ok() {
        inspected.expect("a snapshot that can be restored can also be inspected");
    }
});

/// Returns a snapshot file that contains `state` and has correct checksums.
fn wrap(state: &[u8]) -> Vec<u8> {
    let meta = format!(
        r#"{{"Version":1,"ID":"2-30-1","Index":30,"Term":2,"Size":{}}}"#,
        state.len()
    );
    let (meta_sum, state_sum) = (
        hex::encode(Sha256::digest(&meta)),
        hex::encode(Sha256::digest(state)),
    );
    let sums = format!("{meta_sum}  meta.json\n{state_sum}  state.bin\n");

    let mut tar = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::none()));
    for (name, content) in [
        ("meta.json", meta.as_bytes()),
        ("state.bin", state),
        ("SHA256SUMS", sums.as_bytes()),
    ] {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        tar.append_data(&mut header, name, content)
            .expect("failed to append to the archive");
    }
    tar.into_inner()
        .and_then(GzEncoder::finish)
        .expect("failed to finish the archive")
}
