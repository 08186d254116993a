//! The socket at which a keeper asks its node's agent to bring the router's rules up to date.
//!
//! It is in the router's namespace, so no container can reach it. The agent answers by closing the
//! connection.

use crate::Namespace;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};

const NAME: &[u8] = b"synod-agent";
/// The most keepers that wait for the agent. Further ones go on without it.
const BACKLOG: i32 = 512;

fn open(router: &Namespace) -> io::Result<(OwnedFd, SocketAddrUnix)> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let create = || rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None);

    let socket = router.enter(|| Ok(create()?))?;
    Ok((socket, SocketAddrUnix::new_abstract_name(NAME)?))
}

/// Returns the agent's end, which does not block.
pub(crate) fn listen(router: &Namespace) -> io::Result<UnixListener> {
    let (socket, address) = open(router)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Wakes the agent. The result does not block, and ends once the agent has applied the rules.
pub fn ring_agent(router: &Namespace) -> io::Result<UnixStream> {
    let (socket, address) = open(router)?;
    rustix::net::connect(&socket, &address)?;
    Ok(socket.into())
}
