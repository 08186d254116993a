//! A process's way to addresses that it cannot connect to itself, such as a tunnel through SSH.
//! TLS runs inside such a connection, so the detour is trusted no more than the network.

use std::io;
use std::pin::Pin;
use std::sync::OnceLock;
use tokio::net::TcpStream;

/// A connection that is being opened.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send>>;

static DETOUR: OnceLock<fn(&str) -> Option<Connecting>> = OnceLock::new();

/// Offers each later connection's `HOST:PORT` to `detour`. Only the first call has an effect.
pub fn install(detour: fn(&str) -> Option<Connecting>) {
    let _ = DETOUR.set(detour);
}

/// Starts a connection, or returns `None` if the caller is to connect directly.
pub fn connect(address: &str) -> Option<Connecting> {
    DETOUR.get()?(address)
}
