//! Notifies systemd that the agent is ready, for units with `Type=notify` (see `man sd_notify`).

use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends `READY=1` to `socket`, the value of `NOTIFY_SOCKET`: a path, or `@` followed by an abstract socket
/// name.
pub(crate) fn ready(socket: &OsStr) -> io::Result<()> {
    let address = match socket.as_bytes().split_first() {
        #[cfg(target_os = "linux")]
        Some((b'@', name)) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?
        .send_to_addr(b"READY=1", &address)
        .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notify_and_receive(address: &SocketAddr, socket: &str) -> String {
        let listener = UnixDatagram::bind_addr(address).expect("failed to bind the notify socket");
        ready(socket.as_ref()).expect("failed to send the notification");
        let mut bytes = [0; 64];
        let length = listener
            .recv(&mut bytes)
            .expect("failed to receive the notification");
        String::from_utf8_lossy(&bytes[..length]).into_owned()
    }

    #[test]
    fn notifies_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join("notify");
        let path_addr = SocketAddr::from_pathname(&path).expect("socket path should fit in sun_path");
        let name = format!("lictor-test-{}", std::process::id());
        let abstract_addr =
            SocketAddr::from_abstract_name(&name).expect("socket name should fit in sun_path");

        assert_eq!(
            notify_and_receive(&path_addr, path.to_str().expect("path should be UTF-8")),
            "READY=1"
        );
        assert_eq!(notify_and_receive(&abstract_addr, &format!("@{name}")), "READY=1");
    }
}
