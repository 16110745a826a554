//! The log kept beside archives, for `restore -at`: what the server gives out is written as it comes.
//!
//! ```text
//! log 1: ─────────────────────────┐
//! archive 1        log 2: ────────┼──────────────────────...
//!                          archive 2 (begun after log 2, saved before the end of log 1)
//! ```
//! So each archive and its own log make all states up to the next archive, and nothing lies between two of them. In a folder
//! a log is one file, synced as it grows. A bucket gets it in parts, the last of them some seconds late.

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

/// A part of a log that has entries goes to its bucket after this time, one without after the longer one.
const PART_AFTER: Duration = Duration::from_secs(10);
const IDLE_PART_AFTER: Duration = Duration::from_secs(60);
/// It also goes when it is as long as this.
const PART_BYTES: usize = 16 << 20;
/// A store that cannot be reached is tried again for so long: the part stays here meanwhile, and grows.
const PART_LATE_MAX: Duration = Duration::from_secs(30 * 60);
/// A server says something every few seconds. One that does not is asked again.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long the log may take to come to where an archive stands.
const CATCH_UP_MAX: Duration = Duration::from_secs(60);

/// See the [module](self).
pub(super) struct LogKeeper {
    client: Client,
    place: Place,
    scratch: PathBuf,
    stream: Option<Stream>,
    decoder: Decoder,
    /// Whether the stream has said where it goes on.
    has_joined: bool,
    /// What was written last, and the latest time.
    last: Option<(LogPlace, u64)>,
    /// The log of the last archive, and that of the one that is being saved.
    logs: Vec<Log>,
}

/// A log that is being written.
struct Log {
    id: u128,
    /// Where it began, as clients see the index.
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

    /// Whether a log is being written.
    pub(super) fn is_kept(&self) -> bool {
        !self.logs.is_empty()
    }

    /// Begins the log of an archive that is to be saved after this.
    ///
    /// # Errors
    /// When the server gives out no log, or it cannot be written.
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

    /// The archive is saved, up to this index: the logs before its own end, but not before they have come so far.
    ///
    /// # Errors
    /// When its log is of no use, or cannot be written.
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

    /// The archive could not be saved: the log of the one before goes on alone.
    pub(super) fn give_up(&mut self, id: u128) {
        self.logs.retain(|log| log.id != id);
    }

    /// Keeps the log until that fails. May be dropped and called again.
    pub(super) async fn run(&mut self) -> Failure {
        loop {
            if let Err(failure) = self.step().await {
                return failure;
            }
        }
    }

    /// What was written counts, and nothing is kept from now on.
    pub(super) async fn end(&mut self) -> Result<(), Failure> {
        let stored = self.store_parts(|_| true).await;
        (self.stream, self.last) = (None, None);
        self.logs.clear();
        stored
    }

    /// Does one thing that takes time. May be dropped at any point: what was not done is done again.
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
            // Its log, or that of the next leader, goes on from there.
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

    /// Writes the records that are there.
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

    /// Brings the parts of some logs to their bucket, and begins the next ones.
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

/// What a part begins with.
fn opening(at: &LogPlace, time_ms: u64) -> Vec<u8> {
    let mut bytes = HEAD.to_vec();
    at.put_mark(time_ms, &mut bytes);
    bytes
}

/// The file of a part: in its place, or on its way there.
fn part_file(place: &Place, scratch: &Path, id: u128) -> Result<File, Failure> {
    let Place::Folder(folder) = place else {
        return tempfile::tempfile_in(scratch).map_err(|error| unscratched(scratch, &error));
    };
    let path = folder.join(log_name(id, 1));
    let made: io::Result<File> = File::create_new(&path);
    made.map_err(|error| Failure(format!("Error writing {}: {error}", path.display())))
}
