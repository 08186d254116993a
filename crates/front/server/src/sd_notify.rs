//! systemd's `sd_notify` protocol, which units with `Type=notify` wait for. Each message is one
//! datagram to the socket in `NOTIFY_SOCKET`: a path or, after `@`, a name in Linux's abstract
//! namespace.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

const VARIABLE: &str = "NOTIFY_SOCKET";
/// Send timeout, after which a notification is dropped.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

static SOCKET: OnceLock<OsString> = OnceLock::new();

/// Removes `NOTIFY_SOCKET` from the environment so that child processes do not inherit it. Must be
/// called before any thread is started.
#[allow(unsafe_code)]
pub fn take_socket() {
    let Some(name) = std::env::var_os(VARIABLE) else { return };
    // SAFETY: the caller has started no thread yet, so nobody reads the environment meanwhile.
    unsafe { std::env::remove_var(VARIABLE) };
    if !name.is_empty() {
        let _ = SOCKET.set(name);
    }
}

/// Returns the original variable, to pass on across `exec`.
pub fn variable() -> Option<(&'static str, &'static OsStr)> {
    SOCKET.get().map(|name| (VARIABLE, name.as_os_str()))
}

/// Reports that the listeners are open.
pub fn ready() {
    notify("READY=1");
}

/// Reports the start of a requested shutdown.
pub fn stopping() {
    notify("STOPPING=1");
}

/// Asks for this much time to finish stopping, beyond the unit's timeout.
pub fn extend_timeout(time: Duration) {
    notify(&format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()));
}

/// Returns whether systemd is shutting the machine down. It sends the same signal for that as for a
/// restart of the unit.
pub fn is_machine_stopping() -> bool {
    let ask = || std::process::Command::new("systemctl").arg("is-system-running").output();
    // `synod-shutdown.service` leaves this file, because only root can ask systemd without D-Bus.
    Path::new("/run/synod-shutdown").exists()
        || Path::new("/run/systemd/system").exists()
            && ask().is_ok_and(|output| output.stdout.trim_ascii() == b"stopping")
}

fn notify(message: &str) {
    let Some(name) = SOCKET.get() else { return };
    if let Err(e) = send(name, message.as_bytes()) {
        let file = name.to_string_lossy();
        tracing::warn!(%file, error = %e, "cannot notify the service manager");
    }
}

fn send(name: &OsStr, message: &[u8]) -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    match name.as_bytes().strip_prefix(b"@") {
        Some(name) => send_abstract(&socket, name, message)?,
        None => socket.send_to(message, Path::new(name))?,
    };
    Ok(())
}

#[cfg(target_os = "linux")]
fn send_abstract(socket: &UnixDatagram, name: &[u8], message: &[u8]) -> io::Result<usize> {
    use std::os::linux::net::SocketAddrExt;
    let address = std::os::unix::net::SocketAddr::from_abstract_name(name)?;
    socket.send_to_addr(message, &address)
}

#[cfg(not(target_os = "linux"))]
fn send_abstract(_: &UnixDatagram, _: &[u8], _: &[u8]) -> io::Result<usize> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "abstract sockets require Linux"))
}
