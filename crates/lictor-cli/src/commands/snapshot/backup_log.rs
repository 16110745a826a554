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
//! gap. A log consists of segments. In a local directory, the last one is synced after each write. For an S3 bucket,
//! only whole segments are uploaded, so the newest entries arrive a few seconds late.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use hyper::StatusCode;
use indicatif::ProgressBar;
use lictor_archive::backup_log::{BackupLogPosition, Decoder, MAGIC};
use lictor_client::{ApiRequest, Client, ClientError, ResponseStream};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::storage::{BackupId, SnapshotDestination, SnapshotStorage, object_key, scratch_error};
use super::{CommandError, Ui};

/// Age at which a backup log segment that contains Raft entries is uploaded to S3. `IDLE_SEGMENT_MAX_AGE`
/// applies to a segment without entries.
const SEGMENT_MAX_AGE: Duration = Duration::from_secs(10);
const IDLE_SEGMENT_MAX_AGE: Duration = Duration::from_secs(60);
/// Size at which a segment ends regardless of its age. It bounds what a restore reads to find the end of a log.
const SEGMENT_MAX_BYTES: usize = 16 << 20;
/// Maximum age of a backup log segment whose upload to S3 keeps failing. Until then, the upload is retried
/// and the local segment keeps growing.
const UPLOAD_RETRY_MAX_AGE: Duration = Duration::from_secs(30 * 60);
const UPLOAD_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Read timeout of the server's stream of committed Raft entries. The server sends a record every few
/// seconds, so silence triggers a reconnect.
const STREAM_READ_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for the server's stream of committed Raft entries to reach the index of a newly saved
/// snapshot.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for uploading the last segments of the logs that are closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// Least interval between two reports of the latest restorable time.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// If the server's clock jumps by more than this, the backup log ends. A restore to a time needs record times that increase.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(3);

/// Writes the server's log stream to the backup logs of the current snapshots. See the [module
/// documentation](self).
pub(super) struct BackupLogWriter {
    client: Client,
    storage: SnapshotStorage,
    scratch: PathBuf,
    /// The ID of the cluster whose entries are in the open logs.
    cluster_id: String,
    stream: Option<ResponseStream>,
    decoder: Decoder,
    /// Whether the header of the current stream, which gives its starting position, has been received.
    has_header: bool,
    last: Option<Progress>,
    /// Open backup logs: one for the latest snapshot, and one for the snapshot being saved.
    logs: Vec<OpenLog>,
    /// While uploads fail, the time of the next attempt.
    upload_retry_at: Option<Instant>,
    /// The cause of the first of those failures, until it is printed.
    warning: Option<String>,
    /// The latest time that the stored files can restore. A task reports it to the server.
    restorable_ms: watch::Sender<u64>,
}

/// A summary of the records that have been received.
#[derive(Clone, Copy)]
struct Progress {
    position: BackupLogPosition,
    /// The latest time of an entry or of the first header.
    committed_ms: u64,
    /// The latest time of a marker.
    complete_ms: Option<u64>,
    /// The server's timestamp and the local arrival time of the record that was delayed least. The server's current
    /// time is estimated from them.
    reference: (u64, Instant),
}

impl Progress {
    /// Returns whether a record with the timestamp `time_ms` shows that the server's clock has jumped. A stall only makes
    /// records late, so a jump shows as a timestamp that is ahead of the estimate, or behind an earlier timestamp.
    fn has_clock_stepped(&mut self, time_ms: u64, now: Instant) -> bool {
        let (time, at_ms) = (Duration::from_millis(time_ms), Duration::from_millis);
        let expected = at_ms(self.reference.0) + (now - self.reference.1);
        if time > expected {
            self.reference = (time_ms, now);
        }
        time > expected + CLOCK_STEP_MAX || time + CLOCK_STEP_MAX < at_ms(self.complete_ms.unwrap_or(0))
    }
}

/// A backup log that is open for writing.
struct OpenLog {
    id: BackupId,
    /// Index at which the backup log starts, as API clients see it in `X-Consul-Index`.
    start_index: u64,
    has_snapshot: bool,
    segment: Segment,
}

struct Segment {
    number: u32,
    /// The final file in a local directory, or a temporary file for the upload to a bucket.
    file: File,
    len_bytes: usize,
    started: Instant,
    has_entries: bool,
}

impl BackupLogWriter {
    pub(super) fn new(client: &Client, target: &SnapshotDestination) -> Self {
        let (restorable_ms, reports) = watch::channel(0);
        tokio::spawn(send_reports(client.clone(), reports));
        Self {
            client: client.clone(),
            storage: target.storage.with_new_connection(),
            scratch: target.scratch.clone(),
            cluster_id: String::new(),
            stream: None,
            decoder: Decoder::default(),
            has_header: false,
            last: None,
            logs: Vec::new(),
            upload_retry_at: None,
            warning: None,
            restorable_ms,
        }
    }

    /// Returns `true` if at least one backup log is open.
    pub(super) fn is_active(&self) -> bool {
        !self.logs.is_empty()
    }

    /// Opens the log for the snapshot `id` of the cluster `cluster_id`. Call it before saving that snapshot.
    ///
    /// # Errors
    ///
    /// Returns an error if the server does not stream its log, or if the log file cannot be written.
    pub(super) async fn open_log(&mut self, id: &BackupId, cluster_id: &str) -> Result<(), CommandError> {
        if self.cluster_id != cluster_id || !self.is_active() {
            self.close().await?;
            cluster_id.clone_into(&mut self.cluster_id);
        }
        let last = loop {
            match self.last {
                Some(last) => break last,
                None => self.step().await?,
            }
        };
        self.logs.push(OpenLog {
            id: id.clone(),
            start_index: last.position.visible_index(),
            has_snapshot: false,
            segment: Segment::create(&self.storage, &self.scratch, id, 1, &last)?,
        });
        Ok(())
    }

    /// Records that the snapshot `id` was saved at `index`. Waits for the stream to reach that index, then
    /// closes the older logs.
    ///
    /// # Errors
    ///
    /// Returns an error if the snapshot's log starts after `index`, does not catch up in time, or cannot be
    /// written.
    pub(super) async fn snapshot_saved(&mut self, id: &BackupId, index: u64) -> Result<(), CommandError> {
        if !self
            .logs
            .iter()
            .any(|log| log.id == *id && log.start_index <= index)
        {
            let text = "Error writing the backup log: the snapshot is older than the first Raft log entry \
             streamed for the backup; run `lictor snapshot agent` without -stale";
            return Err(CommandError(text.to_owned()));
        }
        let catching_up = async {
            while self.last.is_none_or(|last| last.position.visible_index() < index) {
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
        self.close_logs(|log| log.id != *id).await?;
        for log in &mut self.logs {
            log.has_snapshot = true;
        }
        self.report_local_progress();
        Ok(())
    }

    /// Deletes the backup log of a snapshot that could not be saved. The previous snapshot's backup log continues.
    pub(super) async fn snapshot_failed(&mut self, id: &BackupId) {
        let Some(at) = self.logs.iter().position(|log| log.id == *id) else {
            return;
        };
        for number in 1..=self.logs.remove(at).segment.number {
            // Retention deletes what remains.
            if self.storage.remove(&id.log_name(number)).await.is_err() {
                return;
            }
        }
    }

    /// Copies the server's committed Raft entries into the open backup logs until an error occurs. Warnings wait for a
    /// call with a `ui`. This method is cancel safe.
    pub(super) async fn run(&mut self, mut ui: Option<&mut Ui<'_>>) -> CommandError {
        loop {
            if let Some(ui) = &mut ui
                && let Some(warning) = self.warning.take()
                && let Err(error) = ui.warn(warning)
            {
                return error.into();
            }
            if let Err(failure) = self.step().await {
                return failure;
            }
        }
    }

    /// Uploads any pending segments, then closes the stream and all logs.
    pub(super) async fn close(&mut self) -> Result<(), CommandError> {
        let stored = timeout(CLOSE_TIMEOUT, self.close_logs(|_| true)).await;
        (self.stream, self.last) = (None, None);
        self.logs.clear();
        stored.unwrap_or_else(|_| {
            Err(CommandError(
                "Error storing the backup log: the upload timed out".to_owned(),
            ))
        })
    }

    async fn close_logs(&mut self, is_selected: impl Fn(&OpenLog) -> bool) -> Result<(), CommandError> {
        for log in self.logs.iter().filter(|log| is_selected(log)) {
            log.upload(&mut self.storage).await?;
        }
        self.logs.retain(|log| !is_selected(log));
        Ok(())
    }

    /// Ends the backup log segments that are due, then reads one chunk of the server's log stream, or
    /// reconnects if the stream is closed. This method is cancel safe: the next call repeats any unfinished
    /// work.
    async fn step(&mut self) -> Result<(), CommandError> {
        if self.upload_retry_at.is_none_or(|at| at <= Instant::now()) {
            let has_expired = |log: &OpenLog| log.segment.started.elapsed() >= UPLOAD_RETRY_MAX_AGE;
            match self.end_due_segments().await {
                Ok(()) => self.upload_retry_at = None,
                Err(failure) if !self.is_uploading() || self.logs.iter().any(has_expired) => {
                    return Err(failure);
                }
                Err(failure) => {
                    if self
                        .upload_retry_at
                        .replace(Instant::now() + UPLOAD_RETRY_INTERVAL)
                        .is_none()
                    {
                        self.warning = Some(format!(
                            "{}; the backup log is not stored until a retry succeeds",
                            failure.0
                        ));
                    }
                }
            }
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
        let from = self.last.map(|last| last.position.index.to_string());
        let request = ApiRequest::get("snapshot")
            .with("log", "")
            .with("cluster", &self.cluster_id)
            .with_optional("from", from);
        let (reason, is_transient) = match timeout(STREAM_READ_TIMEOUT, self.client.stream(request)).await {
            Ok(Ok(stream)) => {
                (self.stream, self.decoder, self.has_header) = (Some(stream), Decoder::default(), false);
                return Ok(());
            }
            Ok(Err(ClientError::Status {
                status: StatusCode::GONE,
                ..
            })) => {
                let text = "The server cannot resume the log stream from the last backed-up index";
                return Err(CommandError(text.to_owned()));
            }
            Ok(Err(
                error @ ClientError::Status {
                    status: StatusCode::TOO_MANY_REQUESTS,
                    ..
                },
            )) => (error.to_string(), true),
            Ok(Err(error)) => (error.to_string(), error.is_retryable()),
            Err(_) => ("the server does not respond".to_owned(), true),
        };
        if self.last.is_none() || !is_transient {
            return Err(CommandError(format!(
                "Error streaming the server's log: {reason}"
            )));
        }
        // This server or the next leader can resume the stream from the same index.
        sleep(RETRY_INTERVAL).await;
        Ok(())
    }

    /// Appends all complete records from the decoder to every open log.
    fn write_records(&mut self) -> Result<(), CommandError> {
        let (mut records, mut has_entries, mut result) = (Vec::new(), false, Ok(()));
        let failed = |reason: &dyn std::fmt::Display| {
            CommandError(format!("Error streaming the server's log: {reason}"))
        };
        while let Some(record) = self.decoder.next().map_err(|error| failed(&error))? {
            let last = self.last.get_or_insert(Progress {
                position: record.position,
                committed_ms: record.time_ms,
                complete_ms: None,
                reference: (record.time_ms, Instant::now()),
            });
            if last.has_clock_stepped(record.time_ms, Instant::now()) {
                result = Err(failed(&"the server's clock has jumped"));
                break;
            }
            if !std::mem::replace(&mut self.has_header, true) {
                if last.position.matches(&record.position) {
                    continue;
                }
                return Err(failed(
                    &"the server's Raft log has diverged from the entries already backed up; a new \
                     snapshot is required",
                ));
            }
            record.encode(&mut records);
            // A stream that resumes before a restore has the offset from after it.
            last.position = BackupLogPosition {
                offset: last.position.offset,
                ..record.position
            };
            if record.entry.is_some() {
                (has_entries, last.committed_ms) = (true, last.committed_ms.max(record.time_ms));
            } else {
                last.complete_ms = last.complete_ms.max(Some(record.time_ms));
            }
        }
        let is_local = !self.is_uploading();
        for log in self.logs.iter_mut().filter(|_| !records.is_empty()) {
            log.segment.write(&records)?;
            if is_local && log.segment.file.metadata()?.nlink() == 0 {
                return Err(CommandError(
                    "Error writing the backup log: its file was deleted".to_owned(),
                ));
            }
            log.segment.has_entries |= has_entries;
        }
        self.report_local_progress();
        result
    }

    /// Starts the next segment of each log whose segment is large or, for a bucket, old.
    async fn end_due_segments(&mut self) -> Result<(), CommandError> {
        let (Some(last), is_uploading) = (self.last, self.is_uploading()) else {
            return Ok(());
        };
        for log in self
            .logs
            .iter_mut()
            .filter(|log| log.segment.is_due(is_uploading))
        {
            log.upload(&mut self.storage).await?;
            log.segment = Segment::create(
                &self.storage,
                &self.scratch,
                &log.id,
                log.segment.number + 1,
                &last,
            )?;
            if let Some(complete_ms) = last.complete_ms.filter(|_| log.has_snapshot) {
                self.restorable_ms.send_replace(complete_ms);
            }
        }
        Ok(())
    }

    fn report_local_progress(&self) {
        let is_stored = !self.is_uploading() && self.logs.iter().any(|log| log.has_snapshot);
        if let Some(complete_ms) = self.last.and_then(|last| last.complete_ms).filter(|_| is_stored) {
            self.restorable_ms.send_replace(complete_ms);
        }
    }

    fn is_uploading(&self) -> bool {
        matches!(self.storage, SnapshotStorage::Bucket { .. })
    }
}

impl OpenLog {
    /// Uploads the current segment. Does nothing for a local directory.
    async fn upload(&self, storage: &mut SnapshotStorage) -> Result<(), CommandError> {
        if let SnapshotStorage::Bucket { bucket, prefix } = storage {
            let key = object_key(prefix, &self.id.log_name(self.segment.number));
            bucket
                .put(&key, self.segment.file.try_clone()?, &ProgressBar::hidden())
                .await?;
        }
        Ok(())
    }
}

impl Segment {
    /// Creates a segment that continues from `last`.
    fn create(
        storage: &SnapshotStorage,
        scratch: &Path,
        id: &BackupId,
        number: u32,
        last: &Progress,
    ) -> Result<Self, CommandError> {
        let file = if let SnapshotStorage::Directory(dir) = storage {
            let path = dir.join(id.log_name(number));
            // The log contains token secrets and values.
            let created = File::options()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path);
            // As for a snapshot, the directory may be write-only or unable to fsync.
            let _ = lictor_fs::sync_parent(&path);
            created.map_err(|error| CommandError(format!("Error writing {}: {error}", path.display())))?
        } else {
            tempfile::tempfile_in(scratch).map_err(|error| scratch_error(scratch, &error))?
        };
        let mut segment = Self {
            number,
            file,
            len_bytes: 0,
            started: Instant::now(),
            has_entries: false,
        };
        // The latest marker follows the header, because it also holds for any later position.
        let mut start = MAGIC.to_vec();
        for time_ms in [last.committed_ms].into_iter().chain(last.complete_ms) {
            last.position.write_marker(time_ms, &mut start);
        }
        segment.write(&start)?;
        Ok(segment)
    }

    fn write(&mut self, records: &[u8]) -> Result<(), CommandError> {
        let written = self.file.write_all(records).and_then(|()| self.file.sync_data());
        self.len_bytes += records.len();
        written.map_err(|error| CommandError(format!("Error writing the backup log: {error}")))
    }

    fn is_due(&self, is_uploading: bool) -> bool {
        let max_age = if self.has_entries {
            SEGMENT_MAX_AGE
        } else {
            IDLE_SEGMENT_MAX_AGE
        };
        self.len_bytes >= SEGMENT_MAX_BYTES || is_uploading && self.started.elapsed() >= max_age
    }
}

/// Tells the cluster how far the log is stored, until the writer is dropped.
async fn send_reports(client: Client, mut restorable_ms: watch::Receiver<u64>) {
    while restorable_ms.changed().await.is_ok() {
        let report = json!({"RestorableUntilMs": *restorable_ms.borrow_and_update()}).to_string();
        // A lost report only lets the metric grow until the next one.
        let _ = timeout(
            REPORT_INTERVAL,
            client.send(ApiRequest::put("operator/backup", report)),
        )
        .await;
        sleep(REPORT_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use lictor_proto::{LogIndex, Term};

    use super::*;

    #[test]
    fn step_of_the_clock_is_told_from_a_stall() {
        let start = Instant::now();
        let has_stepped = |time_s: u64, arrived_s| {
            let mut progress = Progress {
                position: BackupLogPosition {
                    index: LogIndex(1),
                    term: Term(1),
                    offset: 0,
                    checksum: 0,
                },
                committed_ms: 1_000_000,
                complete_ms: Some(1_000_000),
                reference: (1_000_000, start),
            };
            progress.has_clock_stepped(time_s * 1000, start + Duration::from_secs(arrived_s))
        };

        assert!(!has_stepped(1_600, 600));
        assert!(!has_stepped(1_001, 600));
        assert!(has_stepped(1_600, 1));
        assert!(has_stepped(400, 1));
    }
}
