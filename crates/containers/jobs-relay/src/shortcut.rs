//! The messages with which a balancer gets connections to a container that bypass the relay.
//!
//! The balancer names [`PROTOCOL`] in its handshake. A relay that has a [`Shortcut`] for it says so in
//! place of its usual reply, and the connection becomes a *line*. The balancer sends an [`Order`] on
//! the line, and keeps the line for as long as it uses the result. Then it may send the next one.

use std::io::{self, ErrorKind};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// The name in ALPN.
pub(crate) const PROTOCOL: &[u8] = b"synod-shortcut";
/// The code of [`Order::Carry`]. The other orders have the codes of their shortcuts.
const CARRY: u8 = 0;

/// A way past the relay. Its code follows those of the relay's replies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shortcut {
    /// On the same machine: the relay connects to the container, and gives its socket away.
    Handover = 2,
    /// Through WireGuard: the container's router admits one connection from the balancer.
    Pass = 3,
}

impl Shortcut {
    pub(crate) fn from_code(code: u8) -> Option<Shortcut> {
        [Shortcut::Handover, Shortcut::Pass].into_iter().find(|kind| *kind as u8 == code)
    }

    /// Offers it to a balancer.
    pub async fn offer(self, line: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        line.write_u8(self as u8).await?;
        line.flush().await
    }
}

/// A balancer's request for one connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// The line itself is to carry it, and is no line from then on.
    Carry,
    /// The socket is to go to the datagram socket with the abstract name `mailbox`. Any local process
    /// can write to that, so the datagram must consist of the `token`.
    Handover { mailbox: [u8; 16], token: [u8; 16] },
    /// The balancer has bound this port, and will connect from it.
    Pass { port: u16 },
}

impl Order {
    pub async fn send(self, line: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let bytes = match self {
            Order::Carry => vec![CARRY],
            Order::Handover { mailbox, token } => {
                [&[Shortcut::Handover as u8][..], &mailbox, &token].concat()
            }
            Order::Pass { port } => [&[Shortcut::Pass as u8][..], &port.to_be_bytes()].concat(),
        };

        line.write_all(&bytes).await?;
        line.flush().await
    }

    pub async fn read(line: &mut (impl AsyncRead + Unpin)) -> io::Result<Order> {
        let code = line.read_u8().await?;

        match Shortcut::from_code(code) {
            Some(Shortcut::Handover) => {
                let mut mailbox = [0; 16];
                let mut token = [0; 16];
                line.read_exact(&mut mailbox).await?;
                line.read_exact(&mut token).await?;
                Ok(Order::Handover { mailbox, token })
            }
            Some(Shortcut::Pass) => Ok(Order::Pass { port: line.read_u16().await? }),
            None if code == CARRY => Ok(Order::Carry),
            None => Err(ErrorKind::InvalidData.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn orders_have_the_bytes_that_other_releases_expect() {
        let handover = Order::Handover { mailbox: [b'm'; 16], token: [b't'; 16] };
        let orders: [(Order, &[u8]); 3] = [
            (Order::Carry, b"\0"),
            (handover, b"\x02mmmmmmmmmmmmmmmmtttttttttttttttt"),
            (Order::Pass { port: 0x8001 }, b"\x03\x80\x01"),
        ];

        for (order, mut bytes) in orders {
            let mut sent = Vec::new();
            order.send(&mut sent).await.unwrap();
            assert_eq!(sent, bytes);
            assert_eq!(Order::read(&mut bytes).await.unwrap(), order);
        }
        assert!(Order::read(&mut &b"\x01"[..]).await.is_err());
    }
}
