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
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use indicatif::ProgressBar;
use lictor_archive::backup_log::{BackupLogPosition, Decoder, MAGIC};
use lictor_client::{ApiRequest, Client, ClientError, ResponseStream};
use tokio::time::{sleep, timeout};

use super::CommandError;
use super::storage::{SnapshotDestination, SnapshotStorage, log_name, object_key, scratch_error};

/// Age at which a backup log segment that contains Raft entries is uploaded to S3. `IDLE_SEGMENT_MAX_AGE`
/// applies to a segment without entries.
const SEGMENT_MAX_AGE: Duration = Duration::from_secs(10);
const IDLE_SEGMENT_MAX_AGE: Duration = Duration::from_secs(60);
/// Size at which a backup log segment is uploaded to S3 regardless of its age, in bytes.
const SEGMENT_MAX_BYTES: usize = 16 << 20;
/// Maximum age of a backup log segment whose upload to S3 keeps failing. Until then, the upload is retried
/// and the local segment keeps growing.
const UPLOAD_RETRY_MAX_AGE: Duration = Duration::from_secs(30 * 60);
/// Read timeout of the server's stream of committed Raft entries. The server sends a record every few
/// seconds, so silence triggers a reconnect.
const STREAM_READ_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for the server's stream of committed Raft entries to reach the index of a newly saved
/// snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes the server's log stream to the backup logs of the current snapshots. See the [module
/// documentation](self).
pub(super) struct BackupLogWriter {
    client: Client,
    storage: SnapshotStorage,
    scratch: PathBuf,
    stream: Option<ResponseStream>,
    decoder: Decoder,
    /// Whether the first record of the current stream, which gives its starting position, has been received.
    has_first_record: bool,
    /// Position of the last record received, and the latest timestamp seen so far.
    last: Option<(BackupLogPosition, u64)>,
    /// Open backup logs: one for the latest snapshot, and one for the snapshot being saved.
    logs: Vec<OpenLog>,
}

/// A backup log that is open for writing.
struct OpenLog {
    id: u128,
    /// Index at which the backup log starts, as API clients see it in `X-Consul-Index`.
    start_index: u64,
    segment: u32,
    file: File,
    segment_bytes: usize,
    segment_started: Instant,
    has_entries: bool,
}

impl BackupLogWriter {
    pub(super) fn new(client: &Client, target: &SnapshotDestination) -> Self {
        Self {
            client: client.with_new_connection(),
            storage: target.storage.with_new_connection(),
            scratch: target.scratch.clone(),
            stream: None,
            decoder: Decoder::default(),
            has_first_record: false,
            last: None,
            logs: Vec::new(),
        }
    }

    /// Returns `true` if at least one backup log is open.
    pub(super) fn is_active(&self) -> bool {
        !self.logs.is_empty()
    }

    /// Opens the log for the snapshot `id`. Call it before saving that snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the server does not stream its log, or if the log file cannot be written.
    pub(super) async fn open_log(&mut self, id: u128) -> Result<(), CommandError> {
        let (last, time_ms) = loop {
            match self.last {
                Some(last) => break last,
                None => self.step().await?,
            }
        };
        let mut log = OpenLog {
            id,
            start_index: last.visible_index(),
            segment: 1,
            file: create_segment_file(&self.storage, &self.scratch, id)?,
            segment_bytes: 0,
            segment_started: Instant::now(),
            has_entries: false,
        };
        log.write(&segment_header(&last, time_ms))?;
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
    pub(super) async fn snapshot_saved(&mut self, id: u128, index: u64) -> Result<(), CommandError> {
        let start_index = self
            .logs
            .iter()
            .find(|log| log.id == id)
            .map(|log| log.start_index);
        if start_index.is_none_or(|start| start > index) {
            let text = "Error writing the backup log: the snapshot is older than the first Raft log entry \
             streamed for the backup; run `lictor snapshot agent` without -stale";
            return Err(CommandError(text.to_owned()));
        }
        let catching_up = async {
            while self.last.is_none_or(|(last, _)| last.visible_index() < index) {
                self.step().await?;
            }
            Ok(())
        };
        let timed_out = |_| {
            Err(CommandError(
                "Error writing the backup log: timed out waiting for the log stream to reach the \
                 snapshot's index"
                    .to_owned(),
            ))
        };
        timeout(CATCH_UP_TIMEOUT, catching_up)
            .await
            .unwrap_or_else(timed_out)?;
        self.upload_segments(|log| log.id != id).await?;
        self.logs.retain(|log| log.id == id);
        Ok(())
    }

    /// Closes the backup log of a snapshot that could not be saved. The previous snapshot's backup log
    /// continues.
    pub(super) fn snapshot_failed(&mut self, id: u128) {
        self.logs.retain(|log| log.id != id);
    }

    /// Copies the server's committed Raft entries into the open backup logs until an error occurs. This
    /// method is cancel safe.
    pub(super) async fn run(&mut self) -> CommandError {
        loop {
            if let Err(failure) = self.step().await {
                return failure;
            }
        }
    }

    /// Uploads any pending segments, then closes the stream and all logs.
    pub(super) async fn close(&mut self) -> Result<(), CommandError> {
        let stored = self.upload_segments(|_| true).await;
        (self.stream, self.last) = (None, None);
        self.logs.clear();
        stored
    }

    /// Uploads the backup log segments that are due, then reads one chunk of the server's log stream, or
    /// reconnects if the stream is closed. This method is cancel safe: the next call repeats any unfinished
    /// work.
    async fn step(&mut self) -> Result<(), CommandError> {
        if let Err(failure) = self.upload_segments(OpenLog::is_due).await
            && self
                .logs
                .iter()
                .any(|log| log.segment_started.elapsed() >= UPLOAD_RETRY_MAX_AGE)
        {
            return Err(failure);
        }
        let Some(stream) = &mut self.stream else {
            return self.connect().await;
        };
        if let Ok(Ok(Some(chunk))) = timeout(STREAM_READ_TIMEOUT, stream.next()).await {
            self.decoder.push(&chunk);
            return self.write_records();
        }
        self.stream = None;
        Ok(())
    }

    async fn connect(&mut self) -> Result<(), CommandError> {
        let from = self.last.map(|(last, _)| last.index.to_string());
        let request = ApiRequest::get("snapshot")
            .with("log", "")
            .with_optional("from", from);
        match self.client.stream(request).await {
            Ok(stream) => {
                (self.stream, self.decoder, self.has_first_record) =
                    (Some(stream), Decoder::default(), false);
                Ok(())
            }
            // Retry: this server or the next leader can resume the stream from the same index.
            Err(error) if self.last.is_some() && error.is_retryable() => {
                sleep(RETRY_INTERVAL).await;
                Ok(())
            }
            Err(ClientError::Status { status, .. }) if status == StatusCode::GONE => {
                let text = "The server cannot resume the log stream from the last backed-up index";
                Err(CommandError(text.to_owned()))
            }
            Err(error) => Err(CommandError(format!("Error streaming the server's log: {error}"))),
        }
    }

    /// Appends all complete records from the decoder to every open log.
    fn write_records(&mut self) -> Result<(), CommandError> {
        let (mut records, mut has_entries) = (Vec::new(), false);
        let failed = |reason: &dyn std::fmt::Display| {
            CommandError(format!("Error streaming the server's log: {reason}"))
        };
        while let Some(record) = self.decoder.next().map_err(|error| failed(&error))? {
            if !std::mem::replace(&mut self.has_first_record, true)
                && let Some((last, _)) = self.last
            {
                if last.matches(&record.position) {
                    continue;
                }
                return Err(failed(
                    &"the server's Raft log has diverged from the entries already backed up; a new \
                     snapshot is required",
                ));
            }
            record.encode(&mut records);
            has_entries |= record.entry.is_some();
            let time_ms = self.last.map_or(0, |(_, time_ms)| time_ms).max(record.time_ms);
            self.last = Some((record.position, time_ms));
        }
        for log in self.logs.iter_mut().filter(|_| !records.is_empty()) {
            log.write(&records)?;
            log.has_entries |= has_entries;
        }
        Ok(())
    }

    /// Uploads the current segment of each selected log and starts the next segment. Does nothing for a local
    /// directory.
    async fn upload_segments(&mut self, is_selected: impl Fn(&OpenLog) -> bool) -> Result<(), CommandError> {
        let (SnapshotStorage::Bucket { bucket, prefix }, Some((last, time_ms))) =
            (&mut self.storage, self.last)
        else {
            return Ok(());
        };
        for log in self.logs.iter_mut().filter(|log| is_selected(log)) {
            let key = object_key(prefix, &log_name(log.id, log.segment));
            bucket
                .put(&key, log.file.try_clone()?, &ProgressBar::hidden())
                .await?;
            log.file.set_len(0)?;
            log.file.rewind()?;
            log.segment += 1;
            (log.segment_bytes, log.segment_started, log.has_entries) = (0, Instant::now(), false);
            log.write(&segment_header(&last, time_ms))?;
        }
        Ok(())
    }
}

impl OpenLog {
    fn write(&mut self, records: &[u8]) -> Result<(), CommandError> {
        let written = self.file.write_all(records).and_then(|()| self.file.sync_data());
        self.segment_bytes += records.len();
        written.map_err(|error| CommandError(format!("Error writing the backup log: {error}")))
    }

    fn is_due(&self) -> bool {
        let max_age = if self.has_entries {
            SEGMENT_MAX_AGE
        } else {
            IDLE_SEGMENT_MAX_AGE
        };
        self.segment_bytes >= SEGMENT_MAX_BYTES || self.segment_started.elapsed() >= max_age
    }
}

/// Returns the header of a backup log segment: the magic bytes, and a marker record with the current log
/// position and time.
fn segment_header(position: &BackupLogPosition, time_ms: u64) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    position.write_marker(time_ms, &mut bytes);
    bytes
}

/// Creates the segment file: the final file in a local directory, or a temporary file for upload to a bucket.
fn create_segment_file(storage: &SnapshotStorage, scratch: &Path, id: u128) -> Result<File, CommandError> {
    let SnapshotStorage::Directory(dir) = storage else {
        return tempfile::tempfile_in(scratch).map_err(|error| scratch_error(scratch, &error));
    };
    let path = dir.join(log_name(id, 1));
    // The log contains token secrets and values.
    let mut options = File::options();
    let created: io::Result<File> = options
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    created.map_err(|error| CommandError(format!("Error writing {}: {error}", path.display())))
}
