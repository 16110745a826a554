//! Client scripts. A script produces requests and validates responses, and does no I/O.
//!
//! A [`Script`] is a closed loop with one request in flight. One *operation* may consist of several requests;
//! a session cycle has three. The load generator times whole operations and does not inspect them.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context, Result, ensure};

use crate::http_client::{Protocol, Response, request};

/// The state of the current operation after a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationStatus {
    /// The operation needs another request.
    More,
    /// The operation is complete.
    Done,
}

/// The behaviour of one benchmark client: a sequence of requests, each sent after the response to the
/// previous one.
pub(crate) trait Script: Send {
    fn protocol(&self) -> Protocol {
        Protocol::Http
    }

    /// Returns the next request to send, or `None` if the script has finished.
    fn next(&mut self) -> Option<&[u8]>;

    /// Validates the response to the last request. An error aborts the measurement.
    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus>;
}

/// A xorshift64* random number generator. It is cheap enough not to affect the measurement.
#[derive(Debug, Clone)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(client: usize) -> Self {
        Self((client as u64 + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15))
    }

    /// Returns a random number generator with a seed that no other client uses. Written values must not
    /// repeat, because the server treats rewriting an identical value as a no-op.
    pub(crate) fn unique() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(1 << 24);
        Self::new(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    fn next_u64(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Fills `bytes` with random data, which the server cannot compress.
    pub(crate) fn fill(&mut self, bytes: &mut [u8]) {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&self.next_u64().to_le_bytes()[..part.len()]);
        }
    }

    /// Fills `text` with random base64 characters.
    fn fill_base64(&mut self, text: &mut [u8]) {
        const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
        self.fill(text);
        for byte in text {
            *byte = DIGITS[usize::from(*byte % 64)];
        }
    }

    /// Returns a random number in `0..bound`.
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        let wide = u128::from(self.next_u64()) * bound as u128;
        // The high half of the product is less than `bound`, so it fits in a `usize`.
        #[expect(
            clippy::cast_possible_truncation,
            reason = "the value is less than a usize bound"
        )]
        let number = (wide >> 64) as usize;
        number
    }
}

/// Size of each written value.
pub(crate) const VALUE_BYTES: usize = 100;
/// Number of operations in one transaction.
pub(crate) const TXN_OPS: usize = 64;
/// Length of a base64-encoded value of `VALUE_BYTES` bytes.
const VALUE_BASE64_BYTES: usize = VALUE_BYTES.div_ceil(3) * 4;

/// Writes `number` in decimal over the digits in `buf`, leaving slashes in place.
fn write_number(buf: &mut [u8], mut number: usize) {
    for digit in buf.iter_mut().rev().filter(|byte| **byte != b'/') {
        // A remainder modulo 10 is a single digit, so the cast cannot truncate it.
        #[expect(clippy::cast_possible_truncation, reason = "a decimal digit fits in a u8")]
        let value = (number % 10) as u8;
        *digit = b'0' + value;
        number /= 10;
    }
}

pub(crate) fn expect_true(response: &Response<'_>) -> Result<()> {
    ensure!(
        response.status == 200 && response.body.trim_ascii() == b"true",
        "write was not acknowledged with \"true\": HTTP status {}: {}",
        response.status,
        response.excerpt()
    );
    Ok(())
}

pub(crate) fn expect_ok(response: &Response<'_>) -> Result<()> {
    ensure!(
        response.status == 200,
        "benchmark request failed with HTTP status {}: {}",
        response.status,
        response.excerpt()
    );
    Ok(())
}

/// A range of numbered keys under a common prefix.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyRange {
    pub(crate) prefix: &'static str,
    /// Template of the key's number: zeros for digits, and slashes as path separators.
    pub(crate) digits: &'static str,
    pub(crate) count: usize,
}

impl KeyRange {
    pub(crate) const fn flat(prefix: &'static str, count: usize) -> Self {
        Self {
            prefix,
            digits: "0000000",
            count,
        }
    }

    /// Returns keys that are grouped under sub-prefixes of 100 keys each.
    pub(crate) const fn nested(prefix: &'static str, count: usize) -> Self {
        Self {
            prefix,
            digits: "00000/00",
            count,
        }
    }

    pub(crate) fn name(&self, n: usize) -> String {
        let mut digits = self.digits.as_bytes().to_vec();
        write_number(&mut digits, n);
        self.prefix
            .chars()
            .chain(digits.into_iter().map(char::from))
            .collect()
    }

    /// Returns the byte range of the number in a key name that ends at offset `end`.
    fn number_range(&self, end: usize) -> Range<usize> {
        end - self.digits.len()..end
    }
}

/// A script that writes a new random value to a random key.
pub(crate) struct Put {
    pub(crate) bytes: Vec<u8>,
    key: Range<usize>,
    keys: KeyRange,
    rng: Rng,
}

impl Put {
    pub(crate) fn new(keys: KeyRange) -> Self {
        Self::with_query(keys, "")
    }

    /// Creates the script. `query` must be empty or start with `?`.
    pub(crate) fn with_query(keys: KeyRange, query: &str) -> Self {
        let path = format!("/v1/kv/{}", keys.name(0));
        let key = keys.number_range("PUT ".len() + path.len());
        Self {
            bytes: request("PUT", &(path + query), &[0; VALUE_BYTES]),
            key,
            keys,
            rng: Rng::unique(),
        }
    }
}

impl Script for Put {
    fn next(&mut self) -> Option<&[u8]> {
        write_number(&mut self.bytes[self.key.clone()], self.rng.below(self.keys.count));
        let value_at = self.bytes.len() - VALUE_BYTES;
        self.rng.fill(&mut self.bytes[value_at..]);
        Some(&self.bytes)
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        expect_true(response)?;
        Ok(OperationStatus::Done)
    }
}

/// A script that reads a random key.
pub(crate) struct Get {
    pub(crate) bytes: Vec<u8>,
    key: Range<usize>,
    keys: KeyRange,
    rng: Rng,
}

impl Get {
    /// Creates the script. `query` must be empty or start with `?`.
    pub(crate) fn new(keys: KeyRange, query: &str, client: usize) -> Self {
        let path = format!("/v1/kv/{}", keys.name(0));
        let key = keys.number_range("GET ".len() + path.len());
        Self {
            bytes: request("GET", &(path + query), b""),
            key,
            keys,
            rng: Rng::new(client),
        }
    }
}

impl Script for Get {
    fn next(&mut self) -> Option<&[u8]> {
        write_number(&mut self.bytes[self.key.clone()], self.rng.below(self.keys.count));
        Some(&self.bytes)
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        expect_ok(response)?;
        Ok(OperationStatus::Done)
    }
}

/// A script that randomly mixes 90 % GET and 10 % PUT requests.
pub(crate) struct Mixed {
    get: Get,
    put: Put,
    rng: Rng,
    putting: bool,
}

impl Mixed {
    pub(crate) fn new(keys: KeyRange, client: usize) -> Self {
        let (get, put) = (Get::new(keys, "", client), Put::new(keys));
        Self {
            get,
            put,
            rng: Rng::new(client + 1000),
            putting: false,
        }
    }
}

impl Script for Mixed {
    fn next(&mut self) -> Option<&[u8]> {
        self.putting = self.rng.below(10) == 0;
        if self.putting {
            self.put.next()
        } else {
            self.get.next()
        }
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        if self.putting {
            self.put.check_response(response)
        } else {
            self.get.check_response(response)
        }
    }
}

/// A script that repeats one list request and checks that the response has `expected` items.
pub(crate) struct List {
    pub(crate) bytes: Vec<u8>,
    expected: usize,
}

impl List {
    /// Creates a script that requests the URL `target` and expects a list of `expected` items. Items are
    /// counted by their separators, which is cheaper than parsing JSON.
    pub(crate) fn new(target: &str, expected: usize) -> Self {
        Self {
            bytes: request("GET", target, b""),
            expected,
        }
    }
}

impl Script for List {
    fn next(&mut self) -> Option<&[u8]> {
        Some(&self.bytes)
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        expect_ok(response)?;
        // Keys and base64 values contain no commas, so every item except the last ends in `",` or `},`.
        let separators = memchr::memmem::find_iter(response.body, b"\",\"").count();
        let objects = memchr::memmem::find_iter(response.body, b"},{").count();
        let found = if response.body.starts_with(b"[{") {
            objects
        } else {
            separators
        } + 1;
        ensure!(
            found == self.expected,
            "list response has {found} items, expected {}",
            self.expected
        );
        Ok(OperationStatus::Done)
    }
}

/// A script that sends transactions of [`TXN_OPS`] writes over this client's share of the keys, either once
/// or in an endless loop.
pub(crate) struct Txn {
    bytes: Vec<u8>,
    keys: KeyRange,
    /// For each operation, the offsets in `bytes` of the end of its key and the start of its value.
    offsets: Vec<(usize, usize)>,
    /// Number of the first key in the next transaction. It advances by `stride`.
    next_key: usize,
    stride: usize,
    endless: bool,
    rng: Rng,
}

impl Txn {
    /// Creates a script that writes this client's share of `keys` once. The keys are split into blocks of one
    /// transaction each, and client number `client` takes every `clients`-th block.
    pub(crate) fn load(keys: KeyRange, client: usize, clients: usize) -> Self {
        Self::new(keys, client, clients, false)
    }

    /// Creates a script like [`Self::load`] that starts over after the last key.
    pub(crate) fn endless(keys: KeyRange, client: usize, clients: usize) -> Self {
        Self::new(keys, client, clients, true)
    }

    fn new(keys: KeyRange, client: usize, clients: usize, endless: bool) -> Self {
        let value = "A".repeat(VALUE_BASE64_BYTES - 2) + "==";
        let mut body = String::from("[");
        let mut offsets = Vec::with_capacity(TXN_OPS);
        for op in 0..TXN_OPS {
            body.push_str(if op == 0 { "" } else { "," });
            body.push_str("{\"KV\":{\"Verb\":\"set\",\"Key\":\"");
            body.push_str(&keys.name(0));
            let key_end = body.len();
            body.push_str("\",\"Value\":\"");
            offsets.push((key_end, body.len()));
            body.push_str(&value);
            body.push_str("\"}}");
        }
        body.push(']');
        let bytes = request("PUT", "/v1/txn", body.as_bytes());
        let body_at = bytes.len() - body.len();
        for (key_end, value_at) in &mut offsets {
            *key_end += body_at;
            *value_at += body_at;
        }
        let (next_key, stride) = (client * TXN_OPS, clients * TXN_OPS);
        Self {
            bytes,
            keys,
            offsets,
            next_key,
            stride,
            endless,
            rng: Rng::unique(),
        }
    }
}

impl Script for Txn {
    fn next(&mut self) -> Option<&[u8]> {
        if self.next_key >= self.keys.count {
            if !self.endless {
                return None;
            }
            self.next_key %= self.stride;
        }
        for (op, &(key_end, value_at)) in self.offsets.iter().enumerate() {
            // If the last transaction would extend past the key range, its surplus operations rewrite the
            // last key.
            let key = (self.next_key + op).min(self.keys.count - 1);
            write_number(&mut self.bytes[self.keys.number_range(key_end)], key);
            let value_end = value_at + VALUE_BASE64_BYTES - "A==".len();
            self.rng.fill_base64(&mut self.bytes[value_at..value_end]);
        }
        self.next_key += self.stride;
        Some(&self.bytes)
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        expect_ok(response)?;
        Ok(OperationStatus::Done)
    }
}

/// A script that creates this client's share of `count` objects, such as services or ACL tokens. `make`
/// builds the request for each object number.
pub(crate) struct Register {
    make: fn(usize) -> Vec<u8>,
    bytes: Vec<u8>,
    next: usize,
    stride: usize,
    count: usize,
}

impl Register {
    pub(crate) fn new(make: fn(usize) -> Vec<u8>, client: usize, clients: usize, count: usize) -> Self {
        Self {
            make,
            bytes: Vec::new(),
            next: client,
            stride: clients,
            count,
        }
    }
}

impl Script for Register {
    fn next(&mut self) -> Option<&[u8]> {
        if self.next >= self.count {
            return None;
        }
        self.bytes = (self.make)(self.next);
        self.next += self.stride;
        Some(&self.bytes)
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        expect_ok(response)?;
        Ok(OperationStatus::Done)
    }
}

/// Extracts the session ID from a response body of the form `{"ID":"..."}`.
pub(crate) fn session_id(body: &[u8]) -> Result<String> {
    let text = std::str::from_utf8(body)?;
    let id = text.split('"').nth(3).filter(|id| id.len() == 36);
    Ok(id
        .with_context(|| format!("no session ID in response: {text}"))?
        .to_owned())
}

/// A script that creates, renews and destroys a session.
#[derive(Default)]
pub(crate) struct SessionCycle {
    bytes: Vec<u8>,
    step: usize,
    id: String,
}

impl Script for SessionCycle {
    fn next(&mut self) -> Option<&[u8]> {
        self.bytes = match self.step {
            0 => request("PUT", "/v1/session/create", b"{\"TTL\":\"60s\"}"),
            1 => request("PUT", &format!("/v1/session/renew/{}", self.id), b""),
            _ => request("PUT", &format!("/v1/session/destroy/{}", self.id), b""),
        };
        Some(&self.bytes)
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        expect_ok(response)?;
        if self.step == 0 {
            self.id = session_id(response.body)?;
        }
        self.step = (self.step + 1) % 3;
        Ok(if self.step == 0 {
            OperationStatus::Done
        } else {
            OperationStatus::More
        })
    }
}

/// A script that acquires and releases a lock on an uncontended key.
pub(crate) struct LockCycle {
    acquire: Vec<u8>,
    release: Vec<u8>,
    held: bool,
}

impl LockCycle {
    /// Creates the script. The lock's key is named after the session, because sessions of an earlier
    /// measurement round may still hold the locks on their keys.
    pub(crate) fn new(session: &str) -> Self {
        let target = |verb: &str| format!("/v1/kv/lock/{session}?{verb}={session}");
        let bytes = |verb: &str| request("PUT", &target(verb), b"holder");
        Self {
            acquire: bytes("acquire"),
            release: bytes("release"),
            held: false,
        }
    }
}

impl Script for LockCycle {
    fn next(&mut self) -> Option<&[u8]> {
        Some(if self.held { &self.release } else { &self.acquire })
    }

    fn check_response(&mut self, response: &Response<'_>) -> Result<OperationStatus> {
        expect_true(response)?;
        self.held = !self.held;
        Ok(if self.held {
            OperationStatus::More
        } else {
            OperationStatus::Done
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: KeyRange = KeyRange::flat("t/", 1000);
    const KEY_DIGITS: usize = 7;

    fn response(body: &str) -> Response<'_> {
        Response {
            status: 200,
            index: Some(7),
            body: body.as_bytes(),
        }
    }

    fn text(script: &mut dyn Script) -> String {
        script.next().unwrap().iter().copied().map(char::from).collect()
    }

    #[test]
    fn put_writes_unique_values_to_keys_in_range() {
        let mut put = Put::new(KEYS);
        let mut values = std::collections::HashSet::new();

        for _ in 0..100 {
            let request = text(&mut put);
            let (head, value) = request.split_once("\r\n\r\n").unwrap();
            let key = head
                .strip_prefix("PUT /v1/kv/t/")
                .unwrap()
                .split(' ')
                .next()
                .unwrap();
            assert!(key.len() == KEY_DIGITS && key.parse::<usize>().unwrap() < 1000);
            assert_eq!(value.chars().count(), VALUE_BYTES);
            assert!(values.insert(value.to_owned()));
        }
    }

    #[test]
    fn nested_keys_have_100_keys_per_prefix() {
        assert_eq!(KeyRange::nested("t/", 100_000).name(12_345), "t/00123/45");
        assert_eq!(KEYS.name(12), "t/0000012");
    }

    #[test]
    fn load_writes_every_key_once_across_clients() {
        let mut seen = vec![0; 1000];
        for client in 0..3 {
            let mut txn = Txn::load(KEYS, client, 3);
            while let Some(bytes) = txn.next() {
                let request = String::from_utf8(bytes.to_vec()).unwrap();
                for op in request.split("\"Key\":\"t/").skip(1) {
                    seen[op[..KEY_DIGITS].parse::<usize>().unwrap()] += 1;
                }
            }
        }

        // The last transaction is filled up with repeated writes of the last key, so only that key is written
        // more than once.
        assert!(seen[..999].iter().all(|&times| times == 1));
        assert_eq!(seen[999], 1 + (1000_usize.next_multiple_of(TXN_OPS) - 1000));
    }

    #[test]
    fn register_sends_every_request_once_across_clients() {
        let mut produced = Vec::new();
        for client in 0..3 {
            let mut register = Register::new(|n| n.to_string().into_bytes(), client, 3, 100);
            while let Some(bytes) = register.next() {
                produced.push(std::str::from_utf8(bytes).unwrap().parse::<usize>().unwrap());
            }
        }

        produced.sort_unstable();
        assert_eq!(produced, (0..100).collect::<Vec<_>>());
    }

    #[test]
    fn session_cycle_creates_renews_and_destroys() {
        let id = "4ca8e74b-6350-7587-addf-a18084928f3c";
        let mut cycle = SessionCycle::default();

        assert!(text(&mut cycle).starts_with("PUT /v1/session/create "));
        assert_eq!(
            cycle
                .check_response(&response(&format!("{{\"ID\":\"{id}\"}}")))
                .unwrap(),
            OperationStatus::More
        );
        assert!(text(&mut cycle).starts_with(&format!("PUT /v1/session/renew/{id} ")));
        assert_eq!(
            cycle.check_response(&response("[]")).unwrap(),
            OperationStatus::More
        );
        assert!(text(&mut cycle).starts_with(&format!("PUT /v1/session/destroy/{id} ")));
        assert_eq!(
            cycle.check_response(&response("true")).unwrap(),
            OperationStatus::Done
        );
    }

    #[test]
    fn list_with_wrong_length_is_an_error() {
        let mut list = List::new("/v1/kv/?keys", 3);

        assert!(list.check_response(&response("[\"a\",\"b\",\"c\"]")).is_ok());
        assert!(list.check_response(&response("[\"a\",\"b\"]")).is_err());
        assert!(
            List::new("/", 2)
                .check_response(&response("[{\"Key\":\"a\",\"Value\":\"dg==\"},{\"Key\":\"b\"}]"))
                .is_ok()
        );
    }

    #[test]
    fn rng_covers_range_below_bound() {
        let mut rng = Rng::new(1);
        let mut seen = [0; 10];
        for _ in 0..10_000 {
            seen[rng.below(10)] += 1;
        }
        assert!(seen.iter().all(|&times| times > 800));
    }
}
