//! Writes snapshot files.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use lictor_proto::Sha256;
use lictor_proto::v1::MetaRow;
use lictor_state::{State, snapshot};

use crate::{LICTOR_RECORD, Meta};

/// Payload size of a full record, in bytes.
const RECORD_BYTES: usize = 256 * 1024;
/// Record header: the type byte, the `bin 32` tag, and four bytes reserved for the payload length.
const HEAD: [u8; 6] = [LICTOR_RECORD, 0xc6, 0, 0, 0, 0];
/// Maximum number of encoded records buffered between the encoder thread and the writer.
const AHEAD: usize = 4;
/// Size of a tar block, in bytes.
const BLOCK_BYTES: usize = 512;

/// A snapshot of a state, ready to be streamed as a snapshot file.
///
/// `meta.json` and the tar header need the size of `state.bin` before its contents. The rows are therefore
/// encoded twice, first only to measure them. Encoding is deterministic, and this avoids buffering the file
/// while a client downloads it. The rows are already compressed, so the gzip layer stores them as they are.
#[derive(Debug)]
pub struct Saved {
    state: Arc<State>,
    row: MetaRow,
    meta: Meta,
}

impl Saved {
    /// Prepares a snapshot of `state` and measures its encoded size. `row` is passed to [`snapshot::write`].
    ///
    /// # Errors
    ///
    /// Returns an error if encoding fails or the size does not fit in an `i64`.
    pub fn new(state: Arc<State>, row: MetaRow, meta: Meta) -> io::Result<Self> {
        let stream_bytes = std::thread::scope(|scope| {
            let other = scope.spawn(|| snapshot::measure(&state, &row, 1, 2));
            let own = snapshot::measure(&state, &row, 0, 2)?;
            io::Result::Ok(
                own + other
                    .join()
                    .map_err(|_| io::Error::other("snapshot encoder thread panicked"))??,
            )
        })?;
        let heads = stream_bytes.div_ceil(RECORD_BYTES as u64) * HEAD.len() as u64;
        let bytes = last_index(meta.index).len() as u64 + heads + stream_bytes;
        let size = i64::try_from(bytes).map_err(io::Error::other)?;
        Ok(Self {
            meta: Meta { size, ..meta },
            state,
            row,
        })
    }

    /// Returns the snapshot's metadata.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Writes the snapshot file to `out`, while a separate thread encodes the rows.
    ///
    /// # Errors
    ///
    /// Returns an error if encoding or writing to `out` fails.
    pub fn send(&self, out: impl Write) -> io::Result<()> {
        let mut out = Gzip::begin(out)?;
        files(&mut out, &self.meta, |out| self.send_rows(out))?;
        out.end()
    }

    /// Writes `state.bin` and returns its SHA-256 checksum.
    fn send_rows(&self, out: &mut impl Write) -> io::Result<[u8; 32]> {
        let mut digest = Sha256::default();
        std::thread::scope(|scope| {
            let (sender, records) = sync_channel::<Vec<u8>>(AHEAD);
            let packing = scope.spawn(move || {
                let mut records = Records::begin(sender, self.meta.index)?;
                snapshot::write(&self.state, &self.row, &mut records)?;
                records.flush()
            });
            // A write error drops the receiver, which stops the encoder thread.
            for record in records {
                digest.update(&record);
                out.write_all(&record)?;
            }
            packing
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("snapshot encoder thread panicked")))
        })?;
        Ok(digest.finalize())
    }
}

/// Writes the tar archive of the three files. The `state_bin` callback must write exactly `meta.size` bytes
/// and return their SHA-256 checksum.
pub(crate) fn files<W: Write>(
    out: &mut W,
    meta: &Meta,
    state_bin: impl FnOnce(&mut W) -> io::Result<[u8; 32]>,
) -> io::Result<()> {
    let mut json = serde_json::to_vec(meta).map_err(io::Error::other)?;
    json.push(b'\n');
    begin(out, meta, "meta.json", json.len() as u64)?;
    out.write_all(&json)?;
    end(out, json.len() as u64)?;
    let len = u64::try_from(meta.size).map_err(io::Error::other)?;
    begin(out, meta, "state.bin", len)?;
    let rows = state_bin(out)?;
    end(out, len)?;
    let sums = format!(
        "{}  meta.json\n{}  state.bin\n",
        hex::encode(Sha256::digest(&json)),
        hex::encode(rows)
    );
    begin(out, meta, "SHA256SUMS", sums.len() as u64)?;
    out.write_all(sums.as_bytes())?;
    end(out, sums.len() as u64)?;
    out.write_all(&[0; 2 * BLOCK_BYTES])
}

/// Writes the tar header of a file.
fn begin(out: &mut impl Write, meta: &Meta, name: &str, len: u64) -> io::Result<()> {
    let at = meta.id.rsplit('-').next();
    let at = at.and_then(|ms| ms.parse::<u64>().ok());
    let mut header = tar::Header::new_ustar();
    header.set_path(name)?;
    header.set_mode(0o600);
    header.set_mtime(at.unwrap_or(0) / 1000);
    header.set_size(len);
    header.set_cksum();
    out.write_all(header.as_bytes())
}

/// Pads a file of `len` bytes to a whole number of tar blocks.
fn end(out: &mut impl Write, len: u64) -> io::Result<()> {
    const BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let over = usize::try_from(len % BLOCK_BYTES as u64).unwrap_or_default();
    out.write_all(&BLOCK[..(BLOCK_BYTES - over) % BLOCK_BYTES])
}

/// Encodes the header map at the start of `state.bin`.
pub(crate) fn last_index(index: u64) -> Vec<u8> {
    [&b"\x81\xa9LastIndex\xcf"[..], &index.to_be_bytes()].concat()
}

/// Splits a byte stream into records and sends them over a channel.
struct Records {
    taken_by: SyncSender<Vec<u8>>,
    /// The record being filled, including its header.
    record: Vec<u8>,
}

impl Records {
    fn begin(taken_by: SyncSender<Vec<u8>>, index: u64) -> io::Result<Self> {
        let mut records = Self {
            taken_by,
            record: last_index(index),
        };
        records.hand_over()?;
        Ok(records)
    }

    fn hand_over(&mut self) -> io::Result<()> {
        let mut next = Vec::with_capacity(HEAD.len() + RECORD_BYTES);
        next.extend_from_slice(&HEAD);
        let record = std::mem::replace(&mut self.record, next);
        let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        self.taken_by.send(record).map_err(gone)
    }
}

impl Write for Records {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(HEAD.len() + RECORD_BYTES - self.record.len());
        self.record.extend_from_slice(&bytes[..taken]);
        if self.record.len() == HEAD.len() + RECORD_BYTES {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let len = self.record.len() - HEAD.len();
        if len == 0 {
            return Ok(());
        }
        let len = u32::try_from(len).map_err(io::Error::other)?;
        self.record[2..6].copy_from_slice(&len.to_be_bytes());
        self.hand_over()
    }
}

/// A gzip writer that uses stored (uncompressed) blocks, as defined in RFC 1951 section 3.2.4, and so runs at
/// the speed of a copy.
struct Gzip<W> {
    out: W,
    checksum: crc32fast::Hasher,
    len: u64,
}

impl<W: Write> Gzip<W> {
    fn begin(mut out: W) -> io::Result<Self> {
        // Gzip header: deflate, no flags, no modification time, unknown operating system.
        out.write_all(&[0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff])?;
        Ok(Self {
            out,
            checksum: crc32fast::Hasher::new(),
            len: 0,
        })
    }

    fn block(&mut self, bytes: &[u8], is_last: bool) -> io::Result<()> {
        let len = u16::try_from(bytes.len()).map_err(io::Error::other)?;
        let ([a, b], [c, d]) = (len.to_le_bytes(), (!len).to_le_bytes());
        self.out.write_all(&[u8::from(is_last), a, b, c, d])?;
        self.out.write_all(bytes)
    }

    fn end(mut self) -> io::Result<()> {
        self.block(&[], true)?;
        self.out.write_all(&self.checksum.finalize().to_le_bytes())?;
        // The trailer holds the input length modulo 2^32.
        self.out.write_all(&self.len.to_le_bytes()[..4])?;
        self.out.flush()
    }
}

impl<W: Write> Write for Gzip<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.checksum.update(bytes);
        self.len += bytes.len() as u64;
        for block in bytes.chunks(u16::MAX.into()) {
            self.block(block, false)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
