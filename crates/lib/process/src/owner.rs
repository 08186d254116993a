//! Tells the owner of a local cluster from the machine's other users, by the user that the kernel
//! records for the other end of a TCP connection.
//!
//! **Invariant**: a peer whose user is unknown is a stranger. That covers other machines, containers
//! with a network of their own, and a client that has closed its socket.

use crate::sockets::{self, Activity, TcpSocket};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::OnceLock;

static OWNER: OnceLock<u32> = OnceLock::new();

/// Makes everybody a stranger to this process, except this user, root and the process's own user.
pub fn set(uid: u32) -> io::Result<()> {
    let probe = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    if listener_at(probe.local_addr()?).is_none() {
        return Err(io::Error::other(
            "cannot tell this machine's users apart: the kernel lacks the module tcp_diag",
        ));
    }

    OWNER.get_or_init(|| uid);
    Ok(())
}

/// Returns whether this process has an owner. Without one, nobody is a stranger.
pub fn is_set() -> bool {
    OWNER.get().is_some()
}

/// Returns whether root, this process's user or its owner holds the `client` end of a connection.
fn is_own_client(client: SocketAddr, server: SocketAddr) -> bool {
    connected(client, server).is_some_and(is_own)
}

/// Returns whether this process has an owner, and somebody else has connected from `client`.
pub fn is_strange_client(client: SocketAddr, server: SocketAddr) -> bool {
    is_set() && !is_own_client(client, server)
}

/// Like [`is_strange_client`], also without an owner. A kernel that lists no sockets refuses nobody.
pub fn is_other_user(client: SocketAddr, server: SocketAddr) -> bool {
    !is_own_client(client, server) && listener_at(server).is_some()
}

/// Returns whether this process has an owner, and has reached somebody else at `server`.
pub fn is_strange_server(client: SocketAddr, server: SocketAddr) -> bool {
    // Until the server accepts the connection, only its listener has a user.
    let accepted = || connected(server, client);
    is_set() && !accepted().or_else(|| listener_at(server)).is_some_and(is_own)
}

fn is_own(socket: TcpSocket) -> bool {
    let own = rustix::process::geteuid().as_raw();
    socket.uid == 0 || socket.uid == own || OWNER.get() == Some(&socket.uid)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Returns the socket at the end `local` of a connection, if a process holds it.
fn connected(local: SocketAddr, remote: SocketAddr) -> Option<TcpSocket> {
    let socket = sockets::find(canonical(local), canonical(remote))?;

    // The kernel reports a closed socket as root's, and a listener in place of a missing one.
    (socket.inode != 0 && socket.activity != Activity::Listening).then_some(socket)
}

fn listener_at(address: SocketAddr) -> Option<TcpSocket> {
    let address = canonical(address);
    let nobody: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };

    sockets::find(address, (nobody, 0).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpStream;

    #[test]
    fn only_an_open_socket_vouches_for_its_user() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let client = stream.local_addr().unwrap();
        assert!(is_own_client(client, server));
        assert!(listener_at(server).is_some_and(is_own));

        let elsewhere = SocketAddr::from(([192, 0, 2, 1], client.port()));
        assert!(!is_own_client(elsewhere, server));
        assert!(!is_own_client(server, elsewhere), "a listener is no client");

        drop(stream);
        // A test that forks meanwhile holds the socket until its child has started.
        while connected(client, server).is_some_and(|socket| socket.inode != 0) {
            std::thread::yield_now();
        }
        assert!(!is_own_client(client, server));
    }
}
