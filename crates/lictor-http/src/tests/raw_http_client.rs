//! A minimal HTTP/1.1 test client that exposes the raw bytes on the wire.

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs};

/// One HTTP/1.1 connection.
pub(super) struct Connection<S = TcpStream> {
    stream: S,
    /// Received bytes that have not been parsed yet.
    rest: Vec<u8>,
}

/// A response as received on the wire.
#[derive(Debug)]
pub(super) struct RawResponse {
    pub(super) status: u16,
    /// Status line and headers, with their original capitalization.
    pub(super) head: String,
    pub(super) body: Vec<u8>,
}

impl RawResponse {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let lines = self.head.lines().skip(1).filter_map(|line| line.split_once(": "));
        lines
            .filter(|(key, _)| *key == name)
            .map(|(_, value)| value)
            .next()
    }

    pub(super) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub(super) fn index(&self) -> u64 {
        self.header("X-Consul-Index").unwrap().parse().unwrap()
    }
}

impl Connection {
    pub(super) async fn open(address: impl ToSocketAddrs) -> Self {
        Self::over(TcpStream::connect(address).await.unwrap())
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    pub(super) fn over(stream: S) -> Self {
        Self {
            stream,
            rest: Vec::new(),
        }
    }

    pub(super) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.stream.write_all(bytes.as_ref()).await.unwrap();
    }

    /// Shuts down the write half of the connection.
    pub(super) async fn half_close(&mut self) {
        self.stream.shutdown().await.unwrap();
    }

    /// Sends a request and waits for its response.
    pub(super) async fn request(&mut self, method: &str, target: &str, body: &str) -> RawResponse {
        self.send_request(method, target, body).await;
        self.read_response().await
    }

    pub(super) async fn get(&mut self, target: &str) -> RawResponse {
        self.request("GET", target, "").await
    }

    pub(super) async fn put(&mut self, target: &str, body: &str) -> RawResponse {
        self.request("PUT", target, body).await
    }

    /// Sends a request with additional headers and waits for its response.
    pub(super) async fn request_with(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> RawResponse {
        self.send_request_with(method, target, headers, body).await;
        self.read_response().await
    }

    /// Sends a request without waiting for its response.
    pub(super) async fn send_request(&mut self, method: &str, target: &str, body: &str) {
        self.send_request_with(method, target, &[], body).await;
    }

    pub(super) async fn send_request_with(
        &mut self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) {
        let len = body.len();
        let lines = headers.iter().map(|(name, value)| [name, ": ", value, "\r\n"]);
        let headers: String = lines.flatten().collect();
        self.send(format!(
            "{method} {target} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {len}\r\n\r\n{body}"
        ))
        .await;
    }

    /// Reads the next response, which must have a `Content-Length` or be chunked.
    pub(super) async fn read_response(&mut self) -> RawResponse {
        let mut response = self.head().await;
        if response.header("Transfer-Encoding") == Some("chunked") {
            loop {
                match self.chunk().await {
                    end if end.is_empty() => break,
                    chunk => response.body.extend_from_slice(&chunk),
                }
            }
        } else {
            let len = response.header("Content-Length").unwrap().parse().unwrap();
            response.body = self.read_exact(len).await;
        }
        response
    }

    /// Reads the status line and headers of the next response.
    pub(super) async fn head(&mut self) -> RawResponse {
        let head_len = loop {
            if let Some(at) = self.rest.windows(4).position(|w| w == b"\r\n\r\n") {
                break at + 4;
            }
            assert!(
                self.fill().await,
                "connection closed in the middle of the response headers: {:?}",
                String::from_utf8_lossy(&self.rest)
            );
        };
        let head = String::from_utf8(self.rest.drain(..head_len).collect()).unwrap();
        RawResponse {
            status: head[9..12].parse().unwrap(),
            head,
            body: Vec::new(),
        }
    }

    /// Reads the next body chunk. The final chunk is empty.
    pub(super) async fn chunk(&mut self) -> Vec<u8> {
        let line = loop {
            match self.rest.windows(2).position(|w| w == b"\r\n") {
                Some(at) => break self.read_exact(at + 2).await,
                None => assert!(self.fill().await, "connection closed before the next chunk"),
            }
        };
        let len = usize::from_str_radix(std::str::from_utf8(&line).unwrap().trim(), 16).unwrap();
        let mut chunk = self.read_exact(len + 2).await;
        chunk.truncate(len);
        chunk
    }

    async fn read_exact(&mut self, len: usize) -> Vec<u8> {
        while self.rest.len() < len {
            assert!(
                self.fill().await,
                "connection closed in the middle of the response body"
            );
        }
        self.rest.drain(..len).collect()
    }

    /// Waits for the server to close the connection. Panics if it sends more data.
    pub(super) async fn closed(&mut self) {
        while self.fill().await {}
        assert_eq!(String::from_utf8_lossy(&self.rest), "");
    }

    /// Returns all bytes that arrive until the server closes the connection.
    pub(super) async fn read_until_closed(&mut self) -> Vec<u8> {
        while self.fill().await {}
        std::mem::take(&mut self.rest)
    }

    async fn fill(&mut self) -> bool {
        // Treat a reset as EOF; it occurs if the server closes while data is in flight.
        self.stream.read_buf(&mut self.rest).await.unwrap_or(0) > 0
    }
}
