//! Writing an archive.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use lictor_proto::Sha256;
use lictor_proto::v1::MetaRow;
use lictor_state::{State, snapshot};

use crate::{LICTOR_RECORD, Meta};

/// Bytes of a record.
const RECORD_BYTES: usize = 256 * 1024;
/// What goes before each.
const HEAD: [u8; 6] = [LICTOR_RECORD, 0xc6, 0, 0, 0, 0];
/// Records that are ready before the reader has taken those before them.
const AHEAD: usize = 4;
/// What a tar is made of.
const BLOCK_BYTES: usize = 512;

/// An archive that is ready to be sent.
///
/// `meta.json` and the tar say how long the rows are before they come. So they are packed twice, the first time for their
/// length alone: the same state gives the same bytes, and an archive takes no room while its client reads. Gzip only wraps
/// what is packed already.
#[derive(Debug)]
pub struct Saved {
    state: Arc<State>,
    row: MetaRow,
    meta: Meta,
}

impl Saved {
    /// Looks at the rows of `state`. `row` is as for [`snapshot::write`].
    ///
    /// # Errors
    /// When they are more than an archive can have.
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

    /// Where the state stood.
    pub fn meta(&self) -> &Meta {
        &self.meta
    }

    /// Writes the archive. Rows are packed on a thread of their own meanwhile.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn send(&self, out: impl Write) -> io::Result<()> {
        let mut out = Gzip::begin(out)?;
        files(&mut out, &self.meta, |out| self.send_rows(out))?;
        out.end()
    }

    /// Writes `state.bin`; answers its digest.
    fn send_rows(&self, out: &mut impl Write) -> io::Result<[u8; 32]> {
        let mut digest = Sha256::default();
        std::thread::scope(|scope| {
            let (sender, records) = sync_channel::<Vec<u8>>(AHEAD);
            let packing = scope.spawn(move || {
                let mut records = Records::begin(sender, self.meta.index)?;
                snapshot::write(&self.state, &self.row, &mut records)?;
                records.flush()
            });
            // When this fails the receiver is dropped with it, and the other thread ends.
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

/// Writes the tar of the three files. `state_bin` writes the second one, which has `meta.size` bytes, and answers its digest.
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

/// Writes what the tar says of a file before its bytes.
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

/// Fills the last block of a file.
fn end(out: &mut impl Write, len: u64) -> io::Result<()> {
    const BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let over = usize::try_from(len % BLOCK_BYTES as u64).unwrap_or_default();
    out.write_all(&BLOCK[..(BLOCK_BYTES - over) % BLOCK_BYTES])
}

/// The map that `state.bin` begins with.
pub(crate) fn last_index(index: u64) -> Vec<u8> {
    [&b"\x81\xa9LastIndex\xcf"[..], &index.to_be_bytes()].concat()
}

/// Cuts a stream into records, for whoever takes them.
struct Records {
    taken_by: SyncSender<Vec<u8>>,
    /// The record that is being filled, its head included.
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

/// Gzip that packs nothing, at the speed of a copy: bytes in blocks as they are (RFC 1951, 3.2.4), and their checksum.
struct Gzip<W> {
    out: W,
    checksum: crc32fast::Hasher,
    len: u64,
}

impl<W: Write> Gzip<W> {
    fn begin(mut out: W) -> io::Result<Self> {
        // Deflate, no flags, no time, of no system that matters.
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
        // Modulo 2^32.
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
