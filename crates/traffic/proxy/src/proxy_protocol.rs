//! The PROXY protocol, versions 1 and 2, by which a load balancer in front passes on the client's
//! address. A peer must send it on all connections or none. Auto-detection would let the clients of
//! a balancer that does not send it spoof their address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use synod_jobs_relay::PROXY_PROTOCOL_TAG;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// Version 2 signature.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Size of the version 2 header: signature, command, family and length.
const V2_HEADER_BYTES: usize = 16;
/// Maximum version 1 line length, including CRLF.
const LINE_MAX: usize = 107;
/// Maximum version 2 payload in bytes: addresses and extensions.
const V2_PAYLOAD_MAX: usize = 4 << 10;
/// The extension that describes the client's TLS connection, and its flag that there is one.
const PP2_TYPE_SSL: u8 = 0x20;
const PP2_CLIENT_SSL: u8 = 0x01;

/// The content of a PROXY header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ProxyHeader {
    /// `None` for the sender's own connection, such as a health check, and for an unknown client.
    pub client: Option<SocketAddr>,
    /// Whether the sender has terminated the client's TLS.
    pub is_secure: bool,
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("no PROXY protocol: {reason}"))
}

/// Returns the public ports at which an instance with these tags expects a header.
pub(crate) fn requested_ports(tags: &[String]) -> Vec<u16> {
    tags.iter().filter_map(|tag| tag.strip_prefix(PROXY_PROTOCOL_TAG)?.parse().ok()).collect()
}

/// Returns a header of version 1, which every receiver reads.
pub(crate) fn line(client: SocketAddr, server: SocketAddr) -> String {
    let source = client.ip().to_canonical();

    // Behind another proxy, the two addresses can be of different families.
    let (family, destination) = match (source, server.ip().to_canonical()) {
        (IpAddr::V4(_), own @ IpAddr::V4(_)) => ("TCP4", own),
        (IpAddr::V4(_), IpAddr::V6(_)) => ("TCP4", Ipv4Addr::UNSPECIFIED.into()),
        (IpAddr::V6(_), own @ IpAddr::V6(_)) => ("TCP6", own),
        (IpAddr::V6(_), IpAddr::V4(own)) => ("TCP6", own.to_ipv6_mapped().into()),
    };
    format!("PROXY {family} {source} {destination} {} {}\r\n", client.port(), server.port())
}

/// Consumes the PROXY header.
pub(crate) async fn read(stream: &mut TcpStream) -> io::Result<ProxyHeader> {
    let mut first = [0; SIGNATURE.len()];
    stream.read_exact(&mut first).await?;
    if first != *SIGNATURE {
        let mut line = first.to_vec();
        while !line.ends_with(b"\r\n") {
            if line.len() == LINE_MAX {
                return Err(invalid("the header line is not terminated"));
            }
            // Read byte by byte so as not to consume the data after the header.
            line.push(stream.read_u8().await?);
        }
        let client = parse_v1(&line).ok_or_else(|| invalid("cannot parse the header line"))?;
        return Ok(ProxyHeader { client, is_secure: false });
    }
    let mut head = [0; V2_HEADER_BYTES - SIGNATURE.len()];
    stream.read_exact(&mut head).await?;
    let length = usize::from(u16::from_be_bytes([head[2], head[3]]));
    if length > V2_PAYLOAD_MAX {
        return Err(invalid("the header is too long"));
    }
    let mut rest = vec![0; length];
    stream.read_exact(&mut rest).await?;
    let client = parse_v2(head[0], head[1], &rest);
    let client = client.ok_or_else(|| invalid("cannot parse the addresses in the header"))?;
    let extensions = client.and_then(|client| rest.get(if client.is_ipv4() { 12 } else { 36 }..));
    Ok(ProxyHeader { client, is_secure: extensions.is_some_and(reports_tls) })
}

/// Returns whether the extensions of a version 2 header say that the client uses TLS.
fn reports_tls(mut extensions: &[u8]) -> bool {
    while let [kind, high, low, rest @ ..] = extensions {
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        let Some((value, later)) = rest.split_at_checked(length) else { break };
        if *kind == PP2_TYPE_SSL {
            return value.first().is_some_and(|flags| flags & PP2_CLIENT_SSL != 0);
        }
        extensions = later;
    }
    false
}

/// Parses `PROXY TCP4 CLIENT SERVER PORT PORT`. Returns `None` if invalid, `Some(None)` if the
/// client is unknown.
fn parse_v1(line: &[u8]) -> Option<Option<SocketAddr>> {
    let line = std::str::from_utf8(line).ok()?.strip_suffix("\r\n")?;
    let fields: Vec<&str> = line.split(' ').collect();
    match fields[..] {
        ["PROXY", "UNKNOWN", ..] => Some(None),
        ["PROXY", family @ ("TCP4" | "TCP6"), client, _, port, _] => {
            let client: IpAddr = client.parse().ok()?;
            let family_matches = client.is_ipv4() == (family == "TCP4");
            family_matches.then_some(Some(SocketAddr::new(client, port.parse().ok()?)))
        }
        _ => None,
    }
}

/// Parses a version 2 header, with results as for `parse_v1`.
fn parse_v2(command: u8, family: u8, rest: &[u8]) -> Option<Option<SocketAddr>> {
    let port =
        |offset: usize| Some(u16::from_be_bytes(rest.get(offset..offset + 2)?.try_into().ok()?));
    match (command, family >> 4) {
        // LOCAL: the load balancer's own connection, such as a health check.
        (0x20, _) => Some(None),
        (0x21, 1) => {
            let ip: [u8; 4] = rest.get(..4)?.try_into().ok()?;
            Some(Some(SocketAddr::new(Ipv4Addr::from(ip).into(), port(8)?)))
        }
        (0x21, 2) => {
            let ip: [u8; 16] = rest.get(..16)?.try_into().ok()?;
            Some(Some(SocketAddr::new(Ipv6Addr::from(ip).into(), port(32)?)))
        }
        (0x21, _) => Some(None),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    async fn parse_header(bytes: &[u8]) -> io::Result<(ProxyHeader, Vec<u8>)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut client = TcpStream::connect(listener.local_addr()?).await?;
        client.write_all(&[bytes, b"rest"].concat()).await?;
        drop(client);
        let (mut stream, _) = listener.accept().await?;
        let found = read(&mut stream).await?;
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).await?;
        Ok((found, rest))
    }

    #[tokio::test]
    async fn client_address_comes_from_the_proxy_protocol_header() {
        let v2 = |command: u8, family: u8, rest: &[u8]| {
            let length = (rest.len() as u16).to_be_bytes();
            [&SIGNATURE[..], &[command, family], &length, rest].concat()
        };
        let v4 = [&[10, 0, 0, 1, 10, 0, 0, 2, 0, 80, 0, 81][..], &[1, 2, 3]].concat();
        let v6 = [&[0; 15][..], &[1], &[0; 16], &[0, 80, 0, 81]].concat();
        for (bytes, client) in [
            (b"PROXY TCP4 10.0.0.1 10.0.0.2 80 81\r\n".to_vec(), "10.0.0.1:80"),
            (b"PROXY TCP6 ::1 ::2 80 81\r\n".to_vec(), "[::1]:80"),
            (b"PROXY UNKNOWN\r\n".to_vec(), ""),
            (v2(0x21, 0x11, &v4), "10.0.0.1:80"),
            (v2(0x21, 0x21, &v6), "[::1]:80"),
            (v2(0x20, 0, &[]), ""),
        ] {
            let (found, rest) = parse_header(&bytes).await.unwrap();
            assert_eq!(found, ProxyHeader { client: client.parse().ok(), is_secure: false });
            assert_eq!(rest, b"rest");
        }
        for flags in [0, PP2_CLIENT_SSL] {
            let extensions = [1, 0, 2, b'h', b'2', PP2_TYPE_SSL, 0, 5, flags, 0, 0, 0, 0];
            let bytes = v2(0x21, 0x21, &[&v6[..], &extensions].concat());
            assert_eq!(parse_header(&bytes).await.unwrap().0.is_secure, flags != 0);
        }
        for bad in [
            b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::2 80 81\r\n".to_vec(),
            [b"PROXY TCP4 ".to_vec(), vec![b'1'; 200]].concat(),
            v2(0x21, 0x11, &[1, 2]),
            v2(0x31, 0x11, &v4),
            v2(0x21, 0x11, &[0; V2_PAYLOAD_MAX + 1]),
        ] {
            assert!(parse_header(&bad).await.is_err(), "{bad:?}");
        }
    }
}
