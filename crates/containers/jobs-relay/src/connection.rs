//! The two ends of a connection to a relay.

use crate::keys::{RelayKeys, derive_key};
use crate::pinned::{client_config, server_config};
use crate::shortcut::{PROTOCOL, Shortcut};
use rustls::ServerConfig;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use synod_tls::Stream;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};

/// A relay's reply codes.
const CONNECTED: u8 = 0;
const REFUSED: u8 = 1;
/// The server names by which a caller says which key it has.
const CONTAINER: &str = "container";
const BALANCER: &str = "balancer";
/// The prefix of a balancer's name for [`Request::Routed`]. The number follows.
const ROUTED: &str = "balancer-";
/// The name in ALPN of a balancer's connection that begins with its visitor's address, as IPv6.
const VISITOR: &[u8] = b"synod-visitor";

/// Tells a caller whether the container has accepted its connection.
pub async fn send_reply(
    stream: &mut (impl AsyncWrite + Unpin),
    is_connected: bool,
) -> io::Result<()> {
    stream.write_u8(if is_connected { CONNECTED } else { REFUSED }).await?;
    stream.flush().await
}

/// Reads a relay's reply to a request for this port, or for the port that balancers get.
pub async fn read_reply(
    stream: &mut (impl AsyncRead + Unpin),
    port: Option<u16>,
) -> io::Result<()> {
    check_reply(stream.read_u8().await?, port)
}

fn check_reply(code: u8, port: Option<u16>) -> io::Result<()> {
    let message = match (code, port) {
        (CONNECTED, _) => return Ok(()),
        (_, Some(port)) => format!("nothing in the container listens on 0.0.0.0:{port}"),
        (_, None) => "the container refused the connection".to_owned(),
    };
    Err(io::Error::new(ErrorKind::ConnectionRefused, message))
}

fn connector(shared_key: &str) -> io::Result<TlsConnector> {
    Ok(Arc::new(client_config(shared_key).map_err(io::Error::other)?).into())
}

async fn dial(
    connector: &TlsConnector,
    name: &str,
    protocol: Option<&[u8]>,
    address: &str,
) -> io::Result<Stream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;

    let connector = connector.with_alpn(Vec::from_iter(protocol.map(Vec::from)));
    match connector.connect(name.to_owned().try_into().map_err(io::Error::other)?, stream).await {
        Ok(stream) => Ok(Stream::Dialled(Box::new(stream))),
        Err(e) if e.kind() == ErrorKind::InvalidData => Err(io::Error::new(
            ErrorKind::PermissionDenied,
            format!("{address} does not have the key of the instance's relay"),
        )),
        Err(e) => Err(e),
    }
}

/// Connects a relay to another one. Its clones resume each other's sessions.
#[derive(Clone)]
pub struct ContainerDialer(TlsConnector);

impl ContainerDialer {
    /// `key` is the other relay's [`RelayKeys::containers`].
    pub fn new(key: &str) -> io::Result<ContainerDialer> {
        connector(key).map(ContainerDialer)
    }

    /// Opens a connection to a port of the container whose relay is at `address`.
    pub async fn connect(&self, address: &str, port: u16) -> io::Result<Stream> {
        let mut stream = dial(&self.0, CONTAINER, None, address).await?;
        stream.write_all(&port.to_be_bytes()).await?;
        stream.flush().await?;
        read_reply(&mut stream, Some(port)).await.map(|()| stream)
    }
}

/// Connects a balancer or a monitor to one relay. Its clones resume each other's sessions.
#[derive(Clone)]
pub struct BalancerDialer(TlsConnector);

impl BalancerDialer {
    /// `secret` is the [`crate::balancer_secret`], and `id` the relay's public ID.
    pub fn new(secret: &str, id: &str) -> io::Result<BalancerDialer> {
        connector(&derive_key(secret, id)).map(BalancerDialer)
    }

    /// Opens a connection to the port that the container serves to balancers. Fails with
    /// [`ErrorKind::PermissionDenied`] if the relay at `address` has another key.
    pub async fn connect(&self, address: &str) -> io::Result<Stream> {
        let mut stream = dial(&self.0, BALANCER, None, address).await?;
        read_reply(&mut stream, None).await.map(|()| stream)
    }

    /// Like [`BalancerDialer::connect`]. With a port of the balancer, asks for [`Request::Routed`].
    /// If the relay offers a shortcut, the result is a line for orders instead of that connection.
    /// The relay carries the connection of a `visitor` itself, and the container sees that address.
    pub async fn connect_for(
        &self,
        address: &str,
        routed: Option<u16>,
        visitor: Option<IpAddr>,
    ) -> io::Result<(Stream, Option<Shortcut>)> {
        let name = routed.map_or(BALANCER.to_owned(), |port| format!("{ROUTED}{port}"));
        let protocol = if visitor.is_some() { VISITOR } else { PROTOCOL };
        let mut stream = dial(&self.0, &name, Some(protocol), address).await?;

        if let Some(visitor) = visitor {
            let visitor = match visitor {
                IpAddr::V4(visitor) => visitor.to_ipv6_mapped(),
                IpAddr::V6(visitor) => visitor,
            };
            stream.write_all(&visitor.octets()).await?;
            stream.flush().await?;
        }

        let code = stream.read_u8().await?;
        match Shortcut::from_code(code) {
            None => check_reply(code, None).map(|()| (stream, None)),
            offered => Ok((stream, offered)),
        }
    }
}

/// The port that an authenticated caller may reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// Another relay asks for this container port.
    Port(u16),
    /// A balancer or a monitor asks for the port behind the instance's registered address.
    Served,
    /// A balancer passes on a connection that it has accepted at this public port.
    Routed(u16),
}

/// A connection from an authenticated caller.
pub type Accepted<S> = tokio_rustls::server::TlsStream<S>;

/// Returns whether the caller is a balancer that understands the offer of a [`Shortcut`].
pub fn takes_shortcuts<S>(stream: &Accepted<S>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(PROTOCOL)
}

/// Reads the address of the visitor for whom a balancer has connected, if it names one.
pub async fn read_visitor<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut Accepted<S>,
) -> io::Result<Option<IpAddr>> {
    if stream.get_ref().1.alpn_protocol() != Some(VISITOR) {
        return Ok(None);
    }
    Ok(Some(Ipv6Addr::from(stream.read_u128().await?).to_canonical()))
}

/// A relay's end of its connections.
#[derive(Clone)]
pub struct Acceptor {
    containers: Arc<ServerConfig>,
    balancers: Arc<ServerConfig>,
}

impl Acceptor {
    pub fn new(keys: &RelayKeys) -> io::Result<Acceptor> {
        let config = |key| server_config(key).map_err(io::Error::other);
        let containers = config(&keys.containers)?;
        let mut balancers = config(&keys.balancers)?;
        balancers.alpn_protocols = vec![PROTOCOL.into(), VISITOR.into()];

        Ok(Acceptor { containers: containers.into(), balancers: balancers.into() })
    }

    /// Authenticates a caller, and reads its request. Answer that with [`send_reply`].
    pub async fn accept<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
    ) -> io::Result<(Request, Accepted<S>)> {
        let start = LazyConfigAcceptor::new(Default::default(), stream).await?;
        let of_balancer = start.client_hello().server_name().and_then(|name| match name {
            BALANCER => Some(Request::Served),
            _ => name.strip_prefix(ROUTED)?.parse().ok().map(Request::Routed),
        });
        if let Some(request) = of_balancer {
            return Ok((request, start.into_stream(self.balancers.clone()).await?));
        }
        let mut stream = start.into_stream(self.containers.clone()).await?;
        Ok((Request::Port(stream.read_u16().await?), stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer_secret;
    use rustls::HandshakeKind;
    use tokio::net::TcpListener;

    /// Starts a relay that answers the end of its input with the request, and with that input.
    async fn relay(keys: &RelayKeys) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let acceptor = Acceptor::new(keys).unwrap();
        synod_task::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let answer = async {
                    let (request, mut stream) = acceptor.accept(stream).await?;
                    send_reply(&mut stream, request != Request::Port(9)).await?;
                    let mut text = format!("{request:?} ");
                    stream.read_to_string(&mut text).await?;
                    stream.write_all(text.as_bytes()).await?;
                    stream.shutdown().await
                };
                let _ = answer.await;
            }
        });
        address.to_string()
    }

    async fn exchange(mut stream: Stream, text: &str) -> (String, Option<HandshakeKind>) {
        stream.write_all(text.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        let Stream::Dialled(tls) = stream else { panic!("the stream is not encrypted") };
        (answer, tls.get_ref().1.handshake_kind())
    }

    #[tokio::test]
    async fn container_reaches_any_port_and_resumes_its_session() {
        let keys = RelayKeys::derive("secret", "id");
        let address = relay(&keys).await;
        let dialer = ContainerDialer::new(&keys.containers).unwrap();
        for (port, kind) in [(5_432, HandshakeKind::Full), (80, HandshakeKind::Resumed)] {
            let stream = dialer.connect(&address, port).await.unwrap();
            assert_eq!(exchange(stream, "a").await, (format!("Port({port}) a"), Some(kind)));
        }
        let refused = dialer.connect(&address, 9).await.err().unwrap();
        assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);

        // The sessions that it has saved do not outlast a rotation.
        let rotated = relay(&RelayKeys::derive("new", "id")).await;
        let denied = dialer.connect(&rotated, 80).await.err().unwrap();
        assert_eq!(denied.kind(), ErrorKind::PermissionDenied);
    }

    #[tokio::test]
    async fn balancer_cannot_name_a_port() {
        let keys = RelayKeys::derive("secret", "id");
        let address = relay(&keys).await;
        let dialer = BalancerDialer::new(&balancer_secret("secret"), "id").unwrap();
        let stream = dialer.connect(&address).await.unwrap();
        assert_eq!(exchange(stream, "\x15\x38").await.0, "Served \x15\x38");

        for key in [&keys.balancers, &balancer_secret("secret"), &derive_key("secret", "id")] {
            assert!(ContainerDialer::new(key).unwrap().connect(&address, 80).await.is_err());
        }
        let for_other_relay = BalancerDialer::new(&balancer_secret("secret"), "other").unwrap();
        assert!(for_other_relay.connect(&address).await.is_err());
    }

    #[tokio::test]
    async fn relay_refuses_a_caller_that_only_trusts_it() {
        let keys = RelayKeys::derive("secret", "id");
        let address = relay(&keys).await;
        let stranger = |key: &str| Arc::new(crate::pinned::tests::stranger(key)).into();
        assert!(ContainerDialer(stranger(&keys.containers)).connect(&address, 80).await.is_err());
        assert!(BalancerDialer(stranger(&keys.balancers)).connect(&address).await.is_err());
    }
}
