//! The PROXY protocol, versions 1 and 2, by which a load balancer in front passes on the client's
//! address. A listener requires it on all connections or none. Auto-detection would let clients
//! spoof their address.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

/// Version 2 signature.
const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";
/// Size of the version 2 header: signature, command, family and length.
const V2_HEADER_BYTES: usize = 16;
/// Maximum version 1 line length, including CRLF.
const LINE_MAX: usize = 107;
/// Maximum version 2 payload in bytes: addresses and ignored extensions.
const V2_PAYLOAD_MAX: usize = 4 << 10;

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("no PROXY protocol: {reason}"))
}

/// Consumes the PROXY header and returns the client's address, or `direct` if the header names no
/// client.
pub(crate) async fn read(stream: &mut TcpStream, direct: SocketAddr) -> io::Result<SocketAddr> {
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
        return Ok(parse_v1(&line)
            .ok_or_else(|| invalid("cannot parse the header line"))?
            .unwrap_or(direct));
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
    Ok(client.ok_or_else(|| invalid("cannot parse the addresses in the header"))?.unwrap_or(direct))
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

    async fn parse_header(bytes: &[u8]) -> io::Result<(SocketAddr, Vec<u8>)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut client = TcpStream::connect(listener.local_addr()?).await?;
        client.write_all(&[bytes, b"rest"].concat()).await?;
        drop(client);
        let (mut stream, _) = listener.accept().await?;
        let found = read(&mut stream, "9.9.9.9:9".parse().unwrap()).await?;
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
            (b"PROXY UNKNOWN\r\n".to_vec(), "9.9.9.9:9"),
            (v2(0x21, 0x11, &v4), "10.0.0.1:80"),
            (v2(0x21, 0x21, &v6), "[::1]:80"),
            (v2(0x20, 0, &[]), "9.9.9.9:9"),
        ] {
            let (found, rest) = parse_header(&bytes).await.unwrap();
            assert_eq!((found.to_string().as_str(), &rest[..]), (client, &b"rest"[..]));
        }
        for bad in [
            b"GET / HTTP/1.1\r\n\r\n".to_vec(),
            b"PROXY TCP4 ::1 ::2 80 81\r\n".to_vec(),
            [b"PROXY TCP4 ".to_vec(), vec![b'1'; 200]].concat(),
            v2(0x21, 0x11, &[1, 2]),
            v2(0x31, 0x11, &v4),
        ] {
            assert!(parse_header(&bad).await.is_err(), "{bad:?}");
        }
    }
}
