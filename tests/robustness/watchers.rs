//! Clients that keep a cache of some keys up to date, in every form that the API offers.

use std::io::{BufRead as _, BufReader, Write as _};
use std::sync::atomic::Ordering;

use anyhow::{Result, bail, ensure};
use lictor_tests::Rng;

use crate::clients::MODES;
use crate::epoch::{Epoch, empty_view};
use crate::history::{
    AGENTS, Cursor, ENDPOINTS, Group, MS, REMOTE_SERVERS, Read, SECOND, SERVERS, Time, View,
};
use crate::remote::in_dc1;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Route {
    Key,
    Recurse,
    KvWatch,
}

/// A form of watch: its route, whether it uses `?changed`, and its cursor.
pub(crate) type Form = (Route, bool, Cursor);

pub(crate) const FORMS: [Form; 10] = [
    (Route::Key, false, Cursor::Index),
    (Route::Key, false, Cursor::Event),
    (Route::Recurse, false, Cursor::Index),
    (Route::Recurse, false, Cursor::Event),
    (Route::Recurse, true, Cursor::Index),
    (Route::Recurse, true, Cursor::Position),
    (Route::Recurse, true, Cursor::Event),
    (Route::KvWatch, false, Cursor::Index),
    (Route::KvWatch, true, Cursor::Position),
    (Route::KvWatch, true, Cursor::Event),
];

/// The values of `?wait`. The longest exceeds the time for which a request waits for a leader.
const WAITS: [Time; 3] = [SECOND, 3 * SECOND, 10 * SECOND];

/// Returns the name under which the responses to a form of watch are counted.
pub(crate) fn kind((route, is_changed, cursor): Form, endpoint: usize) -> String {
    let changed = if is_changed { " ?changed" } else { "" };
    let place = if SERVERS.contains(&endpoint) {
        "server"
    } else if AGENTS.contains(&endpoint) {
        "agent"
    } else if REMOTE_SERVERS.contains(&endpoint) {
        "remote server"
    } else {
        "remote agent"
    };
    format!("watch {route:?}{changed} by {cursor:?} at {place}")
}

pub(crate) struct Watcher<'a> {
    epoch: &'a Epoch,
    rng: Rng,
    form: Form,
    mode: &'static str,
    /// The fields that all requests of this watcher have in common.
    template: Read,
    view: View,
    last: Option<Read>,
}

impl<'a> Watcher<'a> {
    pub(crate) fn new(
        epoch: &'a Epoch,
        mut rng: Rng,
        number: usize,
        form: Form,
        endpoint: usize,
        group: Group,
    ) -> Self {
        let (route, is_changed, cursor) = form;
        let (key, other) = (
            (group, rng.below(Group::KEYS)),
            (Group::Cold, rng.below(Group::KEYS)),
        );
        let prefix = format!("{}{group:?}/", epoch.prefix);
        let (path, view) = match route {
            Route::Key => (format!("kv/{}?", epoch.name(key)), empty_view([key])),
            Route::Recurse => (format!("kv/{prefix}?recurse&"), empty_view(group.keys())),
            Route::KvWatch => (
                format!("kv-watch?prefix={prefix}&key={}&", epoch.name(other)),
                empty_view(group.keys().chain([other])),
            ),
        };
        let mode = MODES[rng.pick(0..MODES.len())];
        let template = Read {
            target: format!("/v1/{path}{mode}{}", if is_changed { "&changed" } else { "" }),
            endpoint,
            watcher: Some(number),
            cursor,
            is_stale: mode == "stale",
            is_replayed: is_changed,
            wait: match group {
                // Different waits keep these watchers out of step, so a fault interrupts some of them late.
                Group::Idle => 7 * SECOND + rng.below(4 * SECOND),
                _ => WAITS[rng.pick(0..WAITS.len())],
            },
            ..Read::default()
        };
        Self {
            epoch,
            rng,
            form,
            mode,
            template,
            view,
            last: None,
        }
    }

    pub(crate) fn run(mut self) {
        let mut connected_to = self.template.endpoint;
        let mut client = self.epoch.client(connected_to);
        // The pause lets changes and restores happen between two requests too.
        while self.epoch.pace(self.rng.below(600 * MS)) {
            if self.is_suspended() {
                continue;
            }
            let mut read = self.template.clone();
            if self.last.is_some() {
                read.held = self.view.clone();
            }
            // A cursor is valid on every endpoint, but stale reads are monotonic only on one.
            if !read.is_stale && self.rng.below(10) == 0 {
                read.endpoint = self.rng.pick(ENDPOINTS);
            }
            if read.cursor == Cursor::Event {
                if let Err(error) = self.stream(&mut read) {
                    (read.received, read.error) = (self.epoch.now(), Some(error.to_string()));
                    self.epoch.history().reads.push(read);
                }
                continue;
            }
            match self.last.as_ref().map(|last| (last.index, &last.position)) {
                Some((_, Some(position))) if read.cursor == Cursor::Position => {
                    read.target = format!("{}&wait={}us&position={position}", read.target, read.wait);
                }
                Some((Some(index), _)) => {
                    read.target = format!("{}&wait={}us&index={index}", read.target, read.wait);
                    read.cursor = Cursor::Index;
                }
                _ => read.cursor = Cursor::None,
            }
            // Open a new connection when the watcher changes endpoints. An old idle connection may lead to a process
            // that has been killed since, and its failure would be blamed on a later fault.
            if std::mem::replace(&mut connected_to, read.endpoint) != read.endpoint {
                client = self.epoch.client(read.endpoint);
            }
            if let Some(read) = self.epoch.read(&mut client, read, self.view.clone()) {
                self.accept(read);
            }
        }
    }

    fn is_suspended(&self) -> bool {
        self.epoch.suspend_watchers.load(Ordering::Relaxed)
    }

    fn accept(&mut self, read: Read) {
        if read.cursor == self.form.2 {
            self.epoch.count(kind(self.form, read.endpoint));
            self.epoch.count(format!("watch ?{}", self.mode));
        }
        self.view = read.view.clone();
        self.last = Some(read);
    }

    /// Opens or resumes a stream, and records its events. Returns `Ok` if the client disconnects after an event.
    /// After an error, `read` describes the wait that the error ended.
    fn stream(&mut self, read: &mut Read) -> Result<()> {
        read.sent = self.epoch.now();
        read.waiting_since = read.sent;
        let mut stream = self.epoch.client(read.endpoint).connect()?;
        let last_id = self.last.as_ref().and_then(|last| last.position.as_ref());
        let resume = last_id
            .map(|id| format!("Last-Event-ID: {id}\r\n"))
            .unwrap_or_default();
        // With HTTP/1.0, the body is not chunked.
        let request = format!(
            "GET {} HTTP/1.0\r\nHost: localhost\r\nAccept: text/event-stream\r\n{resume}\r\n",
            in_dc1(read.endpoint, &read.target)
        );
        stream.write_all(request.as_bytes())?;
        let mut lines = BufReader::new(stream).lines();
        let status = lines.next().transpose()?.unwrap_or_default();
        ensure!(status.contains(" 200 "), "{status}");
        let (mut id, mut name, mut data) = (None, String::new(), None);
        for line in lines {
            let line = line?;
            match line.split_once(": ") {
                Some(("id", text)) => id = Some(text.to_owned()),
                Some(("event", "error")) => bail!("the stream ended with an error event"),
                Some(("event", text)) => text.clone_into(&mut name),
                Some(("data", text)) => {
                    data = Some(if name == "missing" {
                        String::new()
                    } else {
                        text.to_owned()
                    });
                }
                _ => {}
            }
            let Some(data) = data.take_if(|_| line.is_empty()) else {
                ensure!(line != ":" || self.epoch.pace(0), "the epoch ended");
                continue;
            };
            let event = Read {
                received: self.epoch.now(),
                position: id.take(),
                is_replayed: std::mem::take(&mut name).is_empty() && read.is_replayed,
                ..read.clone()
            };
            let view = self
                .epoch
                .apply(self.view.clone(), data.as_bytes(), event.is_replayed);
            let Some(event) = self.epoch.finish(event, view) else {
                return Ok(());
            };
            (read.waiting_since, read.held) = (event.received, event.view.clone());
            self.accept(event);
            if self.rng.below(20) == 0 || self.is_suspended() || !self.epoch.pace(0) {
                return Ok(());
            }
        }
        bail!("the stream ended")
    }
}
