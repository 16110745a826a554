//! Reads the gzip and tar container of a snapshot file in a single pass, and verifies its layout and
//! checksums.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use flate2::bufread::GzDecoder;
use lictor_proto::Sha256;

use crate::snapshot_metadata::{CONSUL_VERSION, VERSION};
use crate::{ArchiveError, SnapshotMetadata};

/// Read limit for `meta.json` and `SHA256SUMS`, which are normally a few hundred bytes.
const METADATA_MAX_BYTES: u64 = 1 << 20;
/// Maximum amount of zero padding accepted after the end of the tar archive.
const PADDING_MAX_BYTES: u64 = 64 << 10;
const BUFFER_BYTES: usize = 256 << 10;

/// The files read from the tar archive so far, with their computed checksums.
#[derive(Default)]
struct ArchiveFiles {
    meta: Option<(SnapshotMetadata, [u8; 32])>,
    state: Option<(u64, [u8; 32])>,
    sums: Option<Vec<u8>>,
}

/// Reads a snapshot file and passes `state.bin` to `parse_state`. The result of `parse_state`, including an
/// error, is returned only after the whole file has been verified. The exception is a lack of memory or disk space,
/// which does not depend on the rest of the file.
pub(crate) fn read_container<T>(
    source: impl Read,
    parse_state: impl FnOnce(&mut dyn BufRead) -> Result<T, ArchiveError>,
) -> Result<(SnapshotMetadata, T), ArchiveError> {
    let mut compressed = BufReader::with_capacity(BUFFER_BYTES, source);
    check_magic(&mut compressed)?;
    let mut tar = tar::Archive::new(GzDecoder::new(compressed));
    let mut files = ArchiveFiles::default();
    let mut parse_state = Some(parse_state);
    let mut parsed = None;
    // Raw mode stops the `tar` crate from buffering extension headers, such as long names, in memory. They
    // are rejected as unexpected files instead.
    for entry in tar.entries().map_err(tar_error)?.raw(true) {
        let mut entry = entry.map_err(tar_error)?;
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        match name.as_str() {
            "meta.json" if files.meta.is_none() => files.meta = Some(read_metadata(&mut entry)?),
            "SHA256SUMS" if files.sums.is_none() => files.sums = Some(read_small_file(&mut entry)?),
            "state.bin" => {
                let mut reader = HashingReader::new(entry);
                let parse = parse_state.take().ok_or_else(|| unexpected(&name))?;
                parsed = match parse(&mut BufReader::with_capacity(BUFFER_BYTES, &mut reader)) {
                    Err(error @ (ArchiveError::Value(_) | ArchiveError::TooLarge(_))) => return Err(error),
                    result => Some(result),
                };
                files.state = Some(reader.finish()?);
            }
            _ => return Err(unexpected(&name)),
        }
    }
    check_trailer(tar.into_inner())?;
    let meta = files.verify()?;
    let parsed = parsed.ok_or_else(|| missing("state.bin"))??;
    Ok((meta, parsed))
}

impl ArchiveFiles {
    fn verify(self) -> Result<SnapshotMetadata, ArchiveError> {
        let sums = self.sums.unwrap_or_default();
        let sums = parse_sums(&sums)?;
        let files = [
            ("meta.json", self.meta.as_ref().map(|(_, sha256)| sha256)),
            ("state.bin", self.state.as_ref().map(|(_, sha256)| sha256)),
        ];
        if let Some((name, _)) = sums
            .iter()
            .find(|(name, _)| files.iter().all(|(file, _)| file != name))
        {
            return Err(ArchiveError::Integrity(format!("list missing hash for {name:?}")));
        }
        for (name, sha256) in files {
            let listed = sums.iter().find(|(listed, _)| *listed == name);
            let (Some(sha256), Some((_, listed))) = (sha256, listed) else {
                return Err(missing(name));
            };
            if listed[..] != sha256[..] {
                return Err(ArchiveError::Integrity(format!("hash check failed for {name:?}")));
            }
        }
        let (Some((meta, _)), Some((size, _))) = (self.meta, self.state) else {
            return Err(missing("meta.json"));
        };
        if ![CONSUL_VERSION, VERSION].contains(&meta.version) {
            return Err(ArchiveError::Content(format!(
                "unsupported snapshot version {}",
                meta.version
            )));
        }
        if u64::try_from(meta.size) != Ok(size) {
            let text = format!(
                "failed to write snapshot, size didn't match ({size} != {})",
                meta.size
            );
            return Err(ArchiveError::Content(text));
        }
        Ok(meta)
    }
}

/// Parses `SHA256SUMS`. Each line has a hexadecimal checksum, two spaces and a file name.
fn parse_sums(text: &[u8]) -> Result<Vec<(&str, Vec<u8>)>, ArchiveError> {
    let integrity_error = |reason: &str| ArchiveError::Integrity(reason.to_owned());
    let text = std::str::from_utf8(text).map_err(|_| integrity_error("SHA256SUMS is not valid UTF-8"))?;
    let parse = |line| {
        let (digest, name) = str::split_once(line, "  ").ok_or_else(|| {
            integrity_error("expected a checksum and a file name on each line of SHA256SUMS")
        })?;
        let digest =
            hex::decode(digest).map_err(|_| integrity_error("checksum in SHA256SUMS is not hexadecimal"))?;
        Ok((name, digest))
    };
    text.lines().map(parse).collect()
}

fn check_magic(compressed: &mut impl BufRead) -> Result<(), ArchiveError> {
    let head = compressed.fill_buf().map_err(ArchiveError::Io)?;
    match head {
        [] => Err(ArchiveError::NotGzip("EOF")),
        _ if head.len() < 10 => Err(ArchiveError::NotGzip("unexpected EOF")),
        [0x1f, 0x8b, 8, ..] => Ok(()),
        _ => Err(ArchiveError::NotGzip("gzip: invalid header")),
    }
}

fn read_metadata(entry: &mut impl Read) -> Result<(SnapshotMetadata, [u8; 32]), ArchiveError> {
    let json = read_small_file(entry)?;
    let meta = serde_json::from_slice(&json)
        .map_err(|error| ArchiveError::Format(format!("failed to decode snapshot metadata: {error}")))?;
    Ok((meta, Sha256::digest(&json)))
}

fn read_small_file(entry: &mut impl Read) -> Result<Vec<u8>, ArchiveError> {
    let mut bytes = Vec::new();
    entry
        .take(METADATA_MAX_BYTES)
        .read_to_end(&mut bytes)
        .map_err(|error| read_error(&error))?;
    Ok(bytes)
}

/// Verifies that only padding follows the tar archive, and that the gzip stream ends with a valid checksum.
fn check_trailer<R: BufRead>(mut rest: GzDecoder<R>) -> Result<(), ArchiveError> {
    let trailer_error = |error: &io::Error| ArchiveError::Trailer(go_error_message(error));
    let mut unread = 0;
    let mut buffer = [0; 4096];
    loop {
        let len = rest.read(&mut buffer).map_err(|error| trailer_error(&error))?;
        if len == 0 {
            break;
        }
        unread += len as u64;
        if unread > PADDING_MAX_BYTES || buffer[..len].iter().any(|&byte| byte != 0) {
            return Err(ArchiveError::Trailer(format!(
                "{unread} unread uncompressed bytes remain"
            )));
        }
    }
    let mut compressed = rest.into_inner();
    match compressed.fill_buf() {
        Ok([]) => Ok(()),
        Ok(_) => Err(ArchiveError::Trailer("unexpected EOF".to_owned())),
        Err(error) => Err(ArchiveError::Io(error)),
    }
}

fn unexpected(name: &str) -> ArchiveError {
    ArchiveError::Format(format!("unexpected file {name:?} in snapshot"))
}

fn missing(name: &str) -> ArchiveError {
    ArchiveError::Integrity(format!("file missing for {name:?}"))
}

#[expect(
    clippy::needless_pass_by_value,
    reason = "passed to `map_err`, which provides the error by value"
)]
fn tar_error(error: io::Error) -> ArchiveError {
    let reason = match error.kind() {
        ErrorKind::UnexpectedEof => "unexpected EOF",
        _ => "archive/tar: invalid tar header",
    };
    ArchiveError::Format(format!("failed reading snapshot: {reason}"))
}

fn read_error(error: &io::Error) -> ArchiveError {
    ArchiveError::Format(format!(
        "failed to read or write snapshot data: {}",
        go_error_message(error)
    ))
}

/// Returns the message that Go's gzip package uses for this error.
fn go_error_message(error: &io::Error) -> String {
    match error.kind() {
        ErrorKind::UnexpectedEof => "unexpected EOF".to_owned(),
        ErrorKind::InvalidInput | ErrorKind::InvalidData => "gzip: invalid checksum".to_owned(),
        _ => error.to_string(),
    }
}

/// A reader that hashes the data it reads. It also records the first read error, because the consumer may
/// replace that error with a less specific one.
struct HashingReader<R> {
    inner: R,
    digest: Sha256,
    len: u64,
    failure: Option<ArchiveError>,
}

impl<R: Read> HashingReader<R> {
    fn new(inner: R) -> Self {
        Self {
            inner,
            digest: Sha256::default(),
            len: 0,
            failure: None,
        }
    }

    /// Reads the remaining data, and returns the total length and the SHA-256 checksum.
    fn finish(mut self) -> Result<(u64, [u8; 32]), ArchiveError> {
        if self.failure.is_none() {
            // `read` records any error in `self.failure`, which is returned below.
            let _ = io::copy(&mut self, &mut io::sink());
        }
        match self.failure {
            Some(failure) => Err(failure),
            None => Ok((self.len, self.digest.finalize())),
        }
    }
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self.inner.read(buffer) {
            Ok(len) => {
                self.digest.update(&buffer[..len]);
                self.len += len as u64;
                Ok(len)
            }
            Err(error) => {
                self.failure.get_or_insert_with(|| read_error(&error));
                Err(error)
            }
        }
    }
}
