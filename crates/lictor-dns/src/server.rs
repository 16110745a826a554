//! Binds the DNS sockets, and owns the threads and tasks that serve them.

use std::io;
use std::net::SocketAddr;
use std::num::NonZero;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::handler::Handler;
use crate::{tcp, udp};

/// Maximum number of threads per UDP socket. Up to it, a socket gets one for every two cores, so that a flood of
/// queries leaves cores for Raft.
const THREADS_MAX: usize = 4;

/// A UDP socket and a TCP listener on the same address and port.
#[derive(Debug)]
pub struct Listener {
    address: SocketAddr,
    udp: udp::Socket,
    tcp: TcpListener,
}

impl Listener {
    /// Binds both sockets. Port 0 selects a free port.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let tcp = TcpListener::bind(address).await?;
        let address = tcp.local_addr()?;
        let udp = udp::Socket::bind(address)?;
        Ok(Self { address, udp, tcp })
    }

    /// Returns the bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

/// A running DNS server. Dropping it closes the sockets, and must happen before its runtime shuts down.
#[must_use = "dropping the server stops it"]
pub struct Server {
    handler: Arc<Handler>,
    sockets: Vec<Arc<udp::Socket>>,
    threads: Vec<JoinHandle<()>>,
    accept_loops: JoinSet<()>,
}

impl Server {
    /// Serves queries on `listeners`, of which there may be none. Must be called within a tokio runtime.
    pub fn start(listeners: Vec<Listener>, handler: Handler) -> io::Result<Self> {
        let mut server = Self {
            handler: Arc::new(handler),
            sockets: Vec::new(),
            threads: Vec::new(),
            accept_loops: JoinSet::new(),
        };
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        for listener in listeners {
            server
                .accept_loops
                .spawn(tcp::serve(listener.tcp, Arc::clone(&server.handler)));
            let socket = Arc::new(listener.udp);
            server.sockets.push(Arc::clone(&socket));
            for _ in 0..(cores / 2).clamp(1, THREADS_MAX) {
                let (socket, handler) = (Arc::clone(&socket), Arc::clone(&server.handler));
                let runtime = tokio::runtime::Handle::current();
                let thread = std::thread::Builder::new()
                    .name("dns".to_owned())
                    .spawn(move || {
                        let _runtime = runtime.enter();
                        socket.serve(&handler);
                    })?;
                server.threads.push(thread);
            }
        }
        Ok(server)
    }

    /// Returns the handler, to change its settings or to read its metrics.
    pub fn handler(&self) -> &Arc<Handler> {
        &self.handler
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for socket in &self.sockets {
            socket.stop();
        }
        for thread in self.threads.drain(..) {
            // A panic has already ended the process, or failed the test.
            let _ = thread.join();
        }
    }
}
