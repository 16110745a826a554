//! Streams the server's committed log entries into a backup log next to each snapshot, for
//! `snapshot restore -at`.
//!
//! ```text
//! log 1: ─────────────────────────┐
//! snapshot 1       log 2: ────────┼──────────────────────...
//!                          snapshot 2 (started after log 2 opens, saved before log 1 closes)
//! ```
//!
//! Consecutive logs overlap, so each snapshot and its log cover every state up to the next snapshot without a
//! gap. In a local directory, a log is one file that is synced after each write. In an S3 bucket, it is
//! uploaded in segments, so the newest entries arrive a few seconds late.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use indicatif::ProgressBar;
use lictor_archive::log::{Decoder, HEAD, Place as LogPlace};
use tokio::time::{sleep, timeout};

use super::Failure;
use super::target::{Place, Target, below, log_name, unscratched};
use crate::client::{Call, Client, ClientError, Stream};

/// Age at which a segment with entries is uploaded. `IDLE_SEGMENT_MAX_AGE` applies to a segment without
/// entries.
const PART_AFTER: Duration = Duration::from_secs(10);
const IDLE_PART_AFTER: Duration = Duration::from_secs(60);
/// Size at which a segment is uploaded regardless of its age, in bytes.
const PART_BYTES: usize = 16 << 20;
/// Failed uploads are retried until the segment reaches this age. Meanwhile the local segment keeps growing.
const PART_LATE_MAX: Duration = Duration::from_secs(30 * 60);
/// Read timeout of the log stream. The server sends a record every few seconds, so silence triggers a
/// reconnect.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// Maximum time for the log stream to reach the index of a new snapshot.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// Writes the server's log stream to the backup logs of the current snapshots. See the [module
/// documentation](self).
pub(super) struct LogKeeper {
    client: Client,
    place: Place,
    scratch: PathBuf,
    stream: Option<Stream>,
    decoder: Decoder,
    /// Whether the first record of the current stream, which gives its starting position, has been received.
    has_joined: bool,
    /// Position of the last record received, and the latest timestamp seen so far.
    last: Option<(LogPlace, u64)>,
    /// Open logs: one for the latest snapshot, and one for the snapshot being saved.
    logs: Vec<Log>,
}

/// A backup log that is open for writing.
struct Log {
    id: u128,
    /// Client-visible index at which the log starts.
    begin: u64,
    part: u32,
    file: File,
    part_bytes: usize,
    part_since: Instant,
    has_entries: bool,
}

impl LogKeeper {
    pub(super) fn new(client: &Client, target: &Target) -> Self {
        Self {
            client: client.another(),
            place: target.place.another(),
            scratch: target.scratch.clone(),
            stream: None,
            decoder: Decoder::default(),
            has_joined: false,
            last: None,
            logs: Vec::new(),
        }
    }

    /// Returns `true` if at least one log is open.
    pub(super) fn is_kept(&self) -> bool {
        !self.logs.is_empty()
    }

    /// Opens the log for the snapshot `id`. Call it before saving that snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the server does not stream its log, or if the log file cannot be written.
    pub(super) async fn begin(&mut self, id: u128) -> Result<(), Failure> {
        let (last, time_ms) = loop {
            match self.last {
                Some(last) => break last,
                None => self.step().await?,
            }
        };
        let mut log = Log {
            id,
            begin: last.visible(),
            part: 1,
            file: part_file(&self.place, &self.scratch, id)?,
            part_bytes: 0,
            part_since: Instant::now(),
            has_entries: false,
        };
        log.write(&opening(&last, time_ms))?;
        self.logs.push(log);
        Ok(())
    }

    /// Records that the snapshot `id` was saved at `index`. Waits for the stream to reach that index, then
    /// closes the older logs.
    ///
    /// # Errors
    ///
    /// Returns an error if the snapshot's log starts after `index`, does not catch up in time, or cannot be
    /// written.
    pub(super) async fn settle(&mut self, id: u128, index: u64) -> Result<(), Failure> {
        let begin = self.logs.iter().find(|log| log.id == id).map(|log| log.begin);
        if begin.is_none_or(|begin| begin > index) {
            let text = "Error writing the backup log: the snapshot is older than the start of its log; run the \
             agent without -stale";
            return Err(Failure(text.to_owned()));
        }
        let catching_up = async {
            while self.last.is_none_or(|(last, _)| last.visible() < index) {
                self.step().await?;
            }
            Ok(())
        };
        let late = |_| {
            Err(Failure(
                "Error writing the backup log: timed out waiting for the log stream to reach the \
                 snapshot's index"
                    .to_owned(),
            ))
        };
        timeout(CATCH_UP_MAX, catching_up).await.unwrap_or_else(late)?;
        self.store_parts(|log| log.id != id).await?;
        self.logs.retain(|log| log.id == id);
        Ok(())
    }

    /// Closes the log of a snapshot that failed. The previous snapshot's log continues.
    pub(super) fn give_up(&mut self, id: u128) {
        self.logs.retain(|log| log.id != id);
    }

    /// Streams the log until an error occurs. This method is cancel safe.
    pub(super) async fn run(&mut self) -> Failure {
        loop {
            if let Err(failure) = self.step().await {
                return failure;
            }
        }
    }

    /// Uploads any pending segments, then closes the stream and all logs.
    pub(super) async fn end(&mut self) -> Result<(), Failure> {
        let stored = self.store_parts(|_| true).await;
        (self.stream, self.last) = (None, None);
        self.logs.clear();
        stored
    }

    /// Uploads the segments that are due, then either reconnects or reads one chunk. This method is cancel
    /// safe: the next call repeats any unfinished work.
    async fn step(&mut self) -> Result<(), Failure> {
        if let Err(failure) = self.store_parts(Log::is_due).await
            && self
                .logs
                .iter()
                .any(|log| log.part_since.elapsed() >= PART_LATE_MAX)
        {
            return Err(failure);
        }
        let Some(stream) = &mut self.stream else {
            return self.connect().await;
        };
        if let Ok(Ok(Some(piece))) = timeout(SILENCE_MAX, stream.next()).await {
            self.decoder.push(&piece);
            return self.take();
        }
        self.stream = None;
        Ok(())
    }

    async fn connect(&mut self) -> Result<(), Failure> {
        let from = self.last.map(|(last, _)| last.index.to_string());
        let call = Call::get("snapshot").with("log", "").with_some("from", from);
        match self.client.stream(call).await {
            Ok(stream) => {
                (self.stream, self.decoder, self.has_joined) = (Some(stream), Decoder::default(), false);
                Ok(())
            }
            // Retry: this server or the next leader can resume the stream from the same index.
            Err(error) if self.last.is_some() && error.may_pass() => {
                sleep(RETRY_PAUSE).await;
                Ok(())
            }
            Err(ClientError::Refused { status, .. }) if status == StatusCode::GONE => {
                let text = "The server cannot resume the log stream from the last backed-up index";
                Err(Failure(text.to_owned()))
            }
            Err(error) => Err(Failure(format!("Error streaming the server's log: {error}"))),
        }
    }

    /// Appends all complete records from the decoder to every open log.
    fn take(&mut self) -> Result<(), Failure> {
        let (mut records, mut has_entries) = (Vec::new(), false);
        let failed =
            |what: &dyn std::fmt::Display| Failure(format!("Error streaming the server's log: {what}"));
        while let Some(record) = self.decoder.next().map_err(|error| failed(&error))? {
            if !std::mem::replace(&mut self.has_joined, true)
                && let Some((last, _)) = self.last
            {
                if last.is_same(&record.place) {
                    continue;
                }
                return Err(failed(
                    &"the log has diverged from the backup; a new snapshot is required",
                ));
            }
            record.put(&mut records);
            has_entries |= record.entry.is_some();
            let time_ms = self.last.map_or(0, |(_, time_ms)| time_ms).max(record.time_ms);
            self.last = Some((record.place, time_ms));
        }
        for log in self.logs.iter_mut().filter(|_| !records.is_empty()) {
            log.write(&records)?;
            log.has_entries |= has_entries;
        }
        Ok(())
    }

    /// Uploads the current segment of each selected log and starts the next segment. Does nothing for a local
    /// directory.
    async fn store_parts(&mut self, which: impl Fn(&Log) -> bool) -> Result<(), Failure> {
        let (Place::Bucket { bucket, prefix }, Some((last, time_ms))) = (&mut self.place, self.last) else {
            return Ok(());
        };
        for log in self.logs.iter_mut().filter(|log| which(log)) {
            let key = below(prefix, &log_name(log.id, log.part));
            bucket
                .put(&key, log.file.try_clone()?, &ProgressBar::hidden())
                .await?;
            log.file.set_len(0)?;
            log.file.rewind()?;
            log.part += 1;
            (log.part_bytes, log.part_since, log.has_entries) = (0, Instant::now(), false);
            log.write(&opening(&last, time_ms))?;
        }
        Ok(())
    }
}

impl Log {
    fn write(&mut self, records: &[u8]) -> Result<(), Failure> {
        let written = self.file.write_all(records).and_then(|()| self.file.sync_data());
        self.part_bytes += records.len();
        written.map_err(|error| Failure(format!("Error writing the backup log: {error}")))
    }

    fn is_due(&self) -> bool {
        let after = if self.has_entries {
            PART_AFTER
        } else {
            IDLE_PART_AFTER
        };
        self.part_bytes >= PART_BYTES || self.part_since.elapsed() >= after
    }
}

/// Returns the start of a segment: the magic bytes and a marker for the current position.
fn opening(at: &LogPlace, time_ms: u64) -> Vec<u8> {
    let mut bytes = HEAD.to_vec();
    at.put_mark(time_ms, &mut bytes);
    bytes
}

/// Creates the segment file: the final file in a local directory, or a temporary file for upload to a bucket.
fn part_file(place: &Place, scratch: &Path, id: u128) -> Result<File, Failure> {
    let Place::Folder(folder) = place else {
        return tempfile::tempfile_in(scratch).map_err(|error| unscratched(scratch, &error));
    };
    let path = folder.join(log_name(id, 1));
    let made: io::Result<File> = File::create_new(&path);
    made.map_err(|error| Failure(format!("Error writing {}: {error}", path.display())))
}
