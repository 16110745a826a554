//! A blocking HTTP/1.1 client that exposes the wire format: header names keep their case, and bodies are not
//! decoded.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base64::Engine as _;
use serde_json::Value;

/// Default read and write timeout.
const TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP response as received, with a chunked body reassembled.
#[derive(Debug, Clone)]
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    /// Header names and values, in their original order and case.
    pub headers: Vec<(String, String)>,
    /// The raw response body.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns the value of a header. The name is matched case-sensitively.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(n, _)| n == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns the body as text, replacing invalid UTF-8.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Parses the body as JSON.
    pub fn json(&self) -> Result<Value> {
        serde_json::from_slice(&self.body)
            .with_context(|| format!("response body is not JSON: {} {:?}", self.status, self.text()))
    }

    /// Returns the only element of a JSON array, the form in which most single-item reads respond.
    ///
    /// # Errors
    ///
    /// Returns an error if the body is not an array with exactly one element.
    pub fn entry(&self) -> Result<Value> {
        match self.json()? {
            Value::Array(mut list) if list.len() == 1 => Ok(list.remove(0)),
            other => bail!("expected a JSON array with one element: {} {other}", self.status),
        }
    }

    /// Returns the `X-Consul-Index` header.
    pub fn index(&self) -> Result<u64> {
        let text = self
            .header("X-Consul-Index")
            .with_context(|| format!("no X-Consul-Index header in {:?}", self.headers))?;
        Ok(text.parse()?)
    }

    /// Returns whether the response is 200 with the body `true`.
    pub fn is_true(&self) -> bool {
        self.status == 200 && self.body.trim_ascii() == b"true"
    }

    /// Returns the value of `series`, with its labels, on a page in the Prometheus format.
    pub fn metric<T: std::str::FromStr>(&self, series: &str) -> Result<T> {
        let page = self.text();
        let value = page
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        let value = value.with_context(|| format!("the metric {series} is missing"))?;
        value
            .parse()
            .ok()
            .with_context(|| format!("the metric {series} has the unexpected value {value}"))
    }

    /// Returns whether the response is 200 with the body `false`.
    pub fn is_false(&self) -> bool {
        self.status == 200 && self.body.trim_ascii() == b"false"
    }

    /// Returns the decoded value of the KV entry in the body.
    pub fn value(&self) -> Result<Vec<u8>> {
        let entry = self.entry()?;
        let text = entry["Value"]
            .as_str()
            .with_context(|| format!("KV entry has no Value field: {entry}"))?;
        Ok(base64::engine::general_purpose::STANDARD.decode(text)?)
    }
}

/// An HTTP client with one keep-alive connection. It connects on the first request, and reconnects after an
/// error or `Connection: close`.
#[derive(Debug)]
pub struct Client {
    addr: SocketAddr,
    stream: Option<TcpStream>,
    timeout: Duration,
    /// The ACL token to send with every request, if any.
    token: Option<&'static str>,
}

impl Client {
    /// Creates a client without connecting.
    pub fn new(addr: SocketAddr) -> Self {
        Self {
            addr,
            stream: None,
            timeout: TIMEOUT,
            token: None,
        }
    }

    /// Sets the read and write timeout for subsequent connections.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    pub(crate) fn with_token(mut self, token: Option<&'static str>) -> Self {
        self.token = token;
        self
    }

    /// Returns the header line with the ACL token that this client sends, or an empty string if it sends none.
    /// Tests that write raw requests include it.
    pub fn token_header(&self) -> String {
        self.token
            .map_or_else(String::new, |token| format!("Authorization: Bearer {token}\r\n"))
    }

    /// Sends a GET request.
    ///
    /// # Errors
    ///
    /// Returns an error on I/O failure or a malformed response. An HTTP error status is returned as `Ok`.
    pub fn get(&mut self, target: &str) -> Result<Response> {
        self.request("GET", target, &[], b"")
    }

    /// Sends a PUT request.
    pub fn put(&mut self, target: &str, body: impl AsRef<[u8]>) -> Result<Response> {
        self.request("PUT", target, &[], body.as_ref())
    }

    /// Writes pairs of a key and its value in transactions of up to 128 keys. Each key's flags are its position.
    pub fn put_all<V: AsRef<[u8]>>(&mut self, entries: impl IntoIterator<Item = (String, V)>) -> Result<()> {
        let mut entries = entries.into_iter().enumerate().peekable();
        let (mut ops, mut len_bytes) = (Vec::new(), 0);
        while let Some((flags, (key, value))) = entries.next() {
            len_bytes += key.len() + value.as_ref().len();
            let value = base64::engine::general_purpose::STANDARD.encode(value);
            ops.push(serde_json::json!({"KV": {"Verb": "set", "Key": key, "Flags": flags, "Value": value}}));
            if ops.len() == 128 || len_bytes >= 256 << 10 || entries.peek().is_none() {
                let response = self.put("/v1/txn", Value::from(std::mem::take(&mut ops)).to_string())?;
                anyhow::ensure!(response.status == 200, "{}", response.text());
                len_bytes = 0;
            }
        }
        Ok(())
    }

    /// Sends a DELETE request.
    pub fn delete(&mut self, target: &str) -> Result<Response> {
        self.request("DELETE", target, &[], b"")
    }

    /// Sends a request with any method, adding the `Host` and `Content-Length` headers.
    pub fn request(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response> {
        let mut bytes = format!("{method} {target} HTTP/1.1\r\nHost: localhost\r\n").into_bytes();
        bytes.extend_from_slice(self.token_header().as_bytes());
        for (name, value) in headers {
            bytes.extend_from_slice(format!("{name}: {value}\r\n").as_bytes());
        }
        if method != "GET" || !body.is_empty() {
            bytes.extend_from_slice(format!("Content-Length: {}\r\n", body.len()).as_bytes());
        }
        bytes.extend_from_slice(b"\r\n");
        bytes.extend_from_slice(body);
        self.send_raw(&bytes)
    }

    /// Sends `bytes` unchanged and reads one response.
    pub fn send_raw(&mut self, bytes: &[u8]) -> Result<Response> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.connect()?,
        };
        let response = exchange(&mut stream, bytes)?;
        if response.header("Connection") != Some("close") {
            self.stream = Some(stream);
        }
        Ok(response)
    }

    /// Opens a new TCP connection, for tests that write raw bytes.
    pub fn connect(&self) -> Result<TcpStream> {
        let stream = TcpStream::connect_timeout(&self.addr, Duration::from_secs(5))?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(self.timeout))?;
        stream.set_write_timeout(Some(self.timeout))?;
        Ok(stream)
    }
}

/// Writes a request to a stream and reads one response.
pub fn exchange(stream: &mut (impl Read + Write), request: &[u8]) -> Result<Response> {
    // The server may respond and close before reading the whole request, so read the response even if the
    // write fails.
    let sent = stream.write_all(request).and_then(|()| stream.flush());
    match read_response(stream, request.starts_with(b"HEAD ")) {
        Ok(response) => Ok(response),
        Err(error) => {
            sent?;
            Err(error)
        }
    }
}

fn read_response(stream: &mut impl Read, without_body: bool) -> Result<Response> {
    let mut reader = Reader {
        stream,
        bytes: Vec::new(),
    };
    let head = loop {
        let head = String::from_utf8(reader.take_until(b"\r\n\r\n")?)?;
        // The final response follows `100 Continue`.
        if !head.starts_with("HTTP/1.1 100") {
            break head;
        }
    };
    let mut lines = head.split("\r\n");
    let status_line = lines.next().unwrap_or_default();
    let status = status_line
        .strip_prefix("HTTP/1.")
        .and_then(|rest| rest.split(' ').nth(1)?.parse().ok())
        .with_context(|| format!("invalid HTTP status line: {status_line:?}"))?;
    let headers: Vec<(String, String)> = lines
        .filter_map(|line| line.split_once(':'))
        .map(|(name, value)| (name.to_owned(), value.trim().to_owned()))
        .collect();
    let find = |header_name: &str| {
        headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case(header_name))
            .map(|(_, v)| v.as_str())
    };
    let body = if without_body || status == 204 || status == 304 {
        Vec::new()
    } else if find("transfer-encoding") == Some("chunked") {
        reader.take_chunks()?
    } else if let Some(length) = find("content-length") {
        reader.take(length.parse()?)?
    } else {
        reader.take_rest()?
    };
    Ok(Response {
        status,
        headers,
        body,
    })
}

struct Reader<'a, S> {
    stream: &'a mut S,
    bytes: Vec<u8>,
}

impl<S: Read> Reader<'_, S> {
    fn fill_buffer(&mut self) -> Result<()> {
        let mut chunk = [0; 16 * 1024];
        let bytes_read = loop {
            match self.stream.read(&mut chunk) {
                // `SIGSTOP` followed by `SIGCONT` interrupts the read without losing data, so retry.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                bytes_read => break bytes_read?,
            }
        };
        if bytes_read == 0 {
            let received = String::from_utf8_lossy(&self.bytes).into_owned();
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("the connection closed after receiving {received:?}"),
            )
            .into());
        }
        self.bytes.extend_from_slice(&chunk[..bytes_read]);
        Ok(())
    }

    fn take(&mut self, count: usize) -> Result<Vec<u8>> {
        while self.bytes.len() < count {
            self.fill_buffer()?;
        }
        let rest = self.bytes.split_off(count);
        Ok(std::mem::replace(&mut self.bytes, rest))
    }

    /// Consumes input through `delimiter` and returns the bytes before it.
    fn take_until(&mut self, delimiter: &[u8]) -> Result<Vec<u8>> {
        loop {
            if let Some(at) = self
                .bytes
                .windows(delimiter.len())
                .position(|window| window == delimiter)
            {
                let taken = self.bytes.drain(..at).collect();
                self.bytes.drain(..delimiter.len());
                return Ok(taken);
            }
            self.fill_buffer()?;
        }
    }

    fn take_chunks(&mut self) -> Result<Vec<u8>> {
        let mut body = Vec::new();
        loop {
            let length = String::from_utf8(self.take_until(b"\r\n")?)?;
            let length = usize::from_str_radix(length.trim(), 16)?;
            body.extend(self.take(length)?);
            self.take_until(b"\r\n")?;
            if length == 0 {
                return Ok(body);
            }
        }
    }

    fn take_rest(&mut self) -> Result<Vec<u8>> {
        self.stream.read_to_end(&mut self.bytes)?;
        Ok(std::mem::take(&mut self.bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream that returns fixed bytes on read and discards writes.
    struct CannedStream<'a>(&'a [u8]);

    impl Read for CannedStream<'_> {
        fn read(&mut self, buf: &mut [u8]) -> std::io::Result<usize> {
            // Return one byte per read, because parsing must not depend on packet boundaries.
            self.0.read(&mut buf[..1])
        }
    }

    impl Write for CannedStream<'_> {
        fn write(&mut self, buf: &[u8]) -> std::io::Result<usize> {
            Ok(buf.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn header_case_is_preserved_and_chunks_are_reassembled() {
        let wire = b"HTTP/1.1 200 OK\r\nx-Consul-INDEX: 7\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nab\r\n1\r\nc\r\n0\r\n\r\n";

        let response = exchange(&mut CannedStream(wire), b"GET / HTTP/1.1\r\n\r\n").unwrap();

        assert_eq!(response.body, b"abc");
        assert_eq!(response.header("x-Consul-INDEX"), Some("7"));
        assert_eq!(response.header("X-Consul-Index"), None);
    }

    #[test]
    fn truncated_response_is_an_error() {
        assert!(
            exchange(
                &mut CannedStream(b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\n\r\nab"),
                b""
            )
            .is_err()
        );
        assert!(exchange(&mut CannedStream(b""), b"").is_err());
    }
}
