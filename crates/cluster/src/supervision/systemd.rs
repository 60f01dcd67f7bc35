//! The readiness notification of `Type=notify` units (`sd_notify(3)`).

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends `READY=1` to the service manager, if it has set `NOTIFY_SOCKET`.
pub fn notify_ready() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET").filter(|socket| !socket.is_empty()) else { return };
    let send = || {
        let sender = UnixDatagram::unbound()?;
        sender.set_nonblocking(true)?;
        sender.send_to_addr(b"READY=1", &address(&socket)?)
    };
    if let Err(error) = send() {
        tracing::warn!(%error, "cannot send READY=1 to NOTIFY_SOCKET");
    }
}

/// Parses a socket's path. A leading `@` names a socket in Linux's abstract namespace.
fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        return <SocketAddr as std::os::linux::net::SocketAddrExt>::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
