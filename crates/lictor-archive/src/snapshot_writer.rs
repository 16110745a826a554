//! Writes snapshot files.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use lictor_proto::Sha256;
use lictor_proto::v1::MetaRow;
use lictor_state::{State, snapshot};

use crate::{LICTOR_RECORD, SnapshotMetadata};

/// Payload size of each record of `state.bin` except the last, in bytes.
const RECORD_BYTES: usize = 256 * 1024;
/// Record header: the type byte, the `bin 32` tag, and four bytes reserved for the payload length.
const RECORD_HEADER: [u8; 6] = [LICTOR_RECORD, 0xc6, 0, 0, 0, 0];
/// Maximum number of encoded records buffered between the encoder thread and the writer.
const RECORD_QUEUE_CAPACITY: usize = 4;
/// Size of a tar block, in bytes.
const BLOCK_BYTES: usize = 512;
/// Number of threads that measure a snapshot.
const MEASURE_THREADS: usize = 2;
/// A state with more bytes of large values is measured only after the output has begun.
const EARLY_MEASURE_MAX_BYTES: u64 = 64 << 20;
/// Interval between the empty gzip blocks that are written while a snapshot is measured.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// A snapshot of the state machine, ready to be streamed as a snapshot file.
///
/// `meta.json` and the tar header need the size of `state.bin` before its contents. The rows are therefore
/// encoded twice, first only to measure them. Encoding is deterministic, and this avoids buffering the file
/// while a client downloads it. The rows are already compressed, so the gzip layer stores them as they are.
///
/// Measuring reads every value, which can take minutes. For a large state, [`Self::write_to`] therefore does it,
/// and meanwhile writes empty gzip blocks. They keep proxies from timing out, and reveal a client that is gone.
#[derive(Debug)]
pub struct SnapshotWriter {
    state: Arc<State>,
    row: MetaRow,
    /// Its size is 0 if the state has not been measured.
    meta: SnapshotMetadata,
}

impl SnapshotWriter {
    /// Prepares a snapshot of `state`, and measures it unless it is large. `row` is the state's metadata row, which
    /// [`snapshot::write`] stores with the data.
    ///
    /// # Errors
    ///
    /// Returns an error if a value cannot be read or encoding fails.
    pub fn new(state: Arc<State>, row: MetaRow, meta: SnapshotMetadata) -> io::Result<Self> {
        let meta = SnapshotMetadata { size: 0, ..meta };
        let mut writer = Self { state, row, meta };
        if writer.state.large_value_bytes() <= EARLY_MEASURE_MAX_BYTES {
            writer.meta.size = writer.measure(|| Ok(()))?;
        }
        Ok(writer)
    }

    /// Returns the hash of the state, which is equal for equal states. Reads no value.
    pub fn state_hash(&self) -> Option<[u8; 32]> {
        self.state.state_hash(|| std::ops::ControlFlow::Continue(()))
    }

    /// Returns the snapshot's metadata. The size of a large snapshot is not known yet, and is 0.
    pub fn meta(&self) -> &SnapshotMetadata {
        &self.meta
    }

    /// Writes the snapshot file to `out`, while a separate thread encodes the rows.
    ///
    /// # Errors
    ///
    /// Returns an error if a value cannot be read, or if encoding or writing to `out` fails. The output then lacks
    /// its checksums and the gzip trailer.
    pub fn write_to(&self, out: impl Write) -> io::Result<()> {
        let mut out = StoredGzipWriter::new(out)?;
        let mut meta = self.meta.clone();
        if meta.size == 0 {
            meta.size = self.measure(|| out.block(&[], false).and_then(|()| out.flush()))?;
        }
        write_tar(&mut out, &meta, |out| self.write_state_bin(out))?;
        out.finish()
    }

    /// Returns the size of `state.bin`. Calls `on_wait` at the start and then periodically, and stops if it fails.
    fn measure(&self, mut on_wait: impl FnMut() -> io::Result<()>) -> io::Result<i64> {
        on_wait()?;
        let is_cancelled = &AtomicBool::new(false);
        let stream_bytes = std::thread::scope(|scope| {
            let (sender, shards) = mpsc::channel();
            for (shard, sender) in std::iter::repeat_n(sender, MEASURE_THREADS).enumerate() {
                scope.spawn(move || {
                    let measured =
                        snapshot::measure(&self.state, &self.row, shard, MEASURE_THREADS, is_cancelled);
                    // Sending fails only if the measurement was cancelled.
                    let _ = sender.send(measured);
                });
            }
            let mut sum = || {
                let mut total_bytes = 0;
                loop {
                    match shards.recv_timeout(KEEPALIVE_INTERVAL) {
                        Ok(measured) => total_bytes += measured?,
                        Err(RecvTimeoutError::Timeout) => on_wait()?,
                        Err(RecvTimeoutError::Disconnected) => return io::Result::Ok(total_bytes),
                    }
                }
            };
            sum().inspect_err(|_| is_cancelled.store(true, Ordering::Relaxed))
        })?;
        let header_bytes = stream_bytes.div_ceil(RECORD_BYTES as u64) * RECORD_HEADER.len() as u64;
        let bytes = encode_last_index(self.meta.index).len() as u64 + header_bytes + stream_bytes;
        i64::try_from(bytes).map_err(io::Error::other)
    }

    /// Writes `state.bin` and returns its SHA-256 checksum.
    fn write_state_bin(&self, out: &mut impl Write) -> io::Result<[u8; 32]> {
        let mut digest = Sha256::default();
        std::thread::scope(|scope| {
            let (sender, records) = sync_channel::<Vec<u8>>(RECORD_QUEUE_CAPACITY);
            let encoder = scope.spawn(move || {
                let mut records = RecordWriter::new(sender, self.meta.index)?;
                snapshot::write(&self.state, &self.row, &mut records)?;
                records.flush()
            });
            // A write error drops the receiver, which stops the encoder thread.
            for record in records {
                digest.update(&record);
                out.write_all(&record)?;
            }
            encoder
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("snapshot encoder thread panicked")))
        })?;
        Ok(digest.finalize())
    }
}

/// Writes the tar archive of the three files. The `state_bin` callback must write exactly `meta.size` bytes
/// and return their SHA-256 checksum.
pub(crate) fn write_tar<W: Write>(
    out: &mut W,
    meta: &SnapshotMetadata,
    state_bin: impl FnOnce(&mut W) -> io::Result<[u8; 32]>,
) -> io::Result<()> {
    let mut json = serde_json::to_vec(meta).map_err(io::Error::other)?;
    json.push(b'\n');
    write_tar_header(out, meta, "meta.json", json.len() as u64)?;
    out.write_all(&json)?;
    write_tar_padding(out, json.len() as u64)?;
    let len = u64::try_from(meta.size).map_err(io::Error::other)?;
    write_tar_header(out, meta, "state.bin", len)?;
    let rows = state_bin(out)?;
    write_tar_padding(out, len)?;
    let sums = format!(
        "{}  meta.json\n{}  state.bin\n",
        hex::encode(Sha256::digest(&json)),
        hex::encode(rows)
    );
    write_tar_header(out, meta, "SHA256SUMS", sums.len() as u64)?;
    out.write_all(sums.as_bytes())?;
    write_tar_padding(out, sums.len() as u64)?;
    out.write_all(&[0; 2 * BLOCK_BYTES])
}

/// Writes the tar header of a file.
fn write_tar_header(out: &mut impl Write, meta: &SnapshotMetadata, name: &str, len: u64) -> io::Result<()> {
    let saved_at = meta.id.rsplit('-').next();
    let saved_at = saved_at.and_then(|ms| ms.parse::<u64>().ok());
    let mut header = tar::Header::new_ustar();
    header.set_path(name)?;
    header.set_mode(0o600);
    header.set_mtime(saved_at.unwrap_or(0) / 1000);
    header.set_size(len);
    header.set_cksum();
    out.write_all(header.as_bytes())
}

/// Pads a file of `len` bytes to a whole number of tar blocks.
fn write_tar_padding(out: &mut impl Write, len: u64) -> io::Result<()> {
    const BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let remainder = usize::try_from(len % BLOCK_BYTES as u64).unwrap_or_default();
    out.write_all(&BLOCK[..(BLOCK_BYTES - remainder) % BLOCK_BYTES])
}

/// Encodes the header map at the start of `state.bin`.
pub(crate) fn encode_last_index(index: u64) -> Vec<u8> {
    [&b"\x81\xa9LastIndex\xcf"[..], &index.to_be_bytes()].concat()
}

/// Splits a byte stream into records and sends them over a channel.
struct RecordWriter {
    sender: SyncSender<Vec<u8>>,
    /// The record being filled, including its header.
    record: Vec<u8>,
}

impl RecordWriter {
    fn new(sender: SyncSender<Vec<u8>>, index: u64) -> io::Result<Self> {
        let mut records = Self {
            sender,
            record: encode_last_index(index),
        };
        records.send_record()?;
        Ok(records)
    }

    fn send_record(&mut self) -> io::Result<()> {
        let mut next = Vec::with_capacity(RECORD_HEADER.len() + RECORD_BYTES);
        next.extend_from_slice(&RECORD_HEADER);
        let record = std::mem::replace(&mut self.record, next);
        let disconnected = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        self.sender.send(record).map_err(disconnected)
    }
}

impl Write for RecordWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let copied = bytes
            .len()
            .min(RECORD_HEADER.len() + RECORD_BYTES - self.record.len());
        self.record.extend_from_slice(&bytes[..copied]);
        if self.record.len() == RECORD_HEADER.len() + RECORD_BYTES {
            self.flush()?;
        }
        Ok(copied)
    }

    fn flush(&mut self) -> io::Result<()> {
        let len = self.record.len() - RECORD_HEADER.len();
        if len == 0 {
            return Ok(());
        }
        let len = u32::try_from(len).map_err(io::Error::other)?;
        self.record[2..6].copy_from_slice(&len.to_be_bytes());
        self.send_record()
    }
}

/// A gzip writer that uses stored (uncompressed) blocks, as defined in RFC 1951 section 3.2.4, and so runs at
/// the speed of a copy.
struct StoredGzipWriter<W> {
    out: W,
    checksum: crc32fast::Hasher,
    len: u64,
}

impl<W: Write> StoredGzipWriter<W> {
    fn new(mut out: W) -> io::Result<Self> {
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

    fn finish(mut self) -> io::Result<()> {
        self.block(&[], true)?;
        self.out.write_all(&self.checksum.finalize().to_le_bytes())?;
        // The trailer holds the input length modulo 2^32.
        self.out.write_all(&self.len.to_le_bytes()[..4])?;
        self.out.flush()
    }
}

impl<W: Write> Write for StoredGzipWriter<W> {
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
