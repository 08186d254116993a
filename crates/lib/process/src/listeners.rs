//! Lists the TCP listeners in the network namespace of a process.

use std::fmt::Display;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};

const LISTEN: &str = "0A";

/// Returns the address in a line of a socket table, if the socket listens.
fn parse_listener(line: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    let (address, port) = fields.nth(1)?.split_once(':')?;
    fields.nth(1).filter(|state| *state == LISTEN)?;
    let mut bytes = Vec::new();
    for word in address.as_bytes().chunks(8) {
        bytes.extend(u32::from_str_radix(str::from_utf8(word).ok()?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(&bytes[..]).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))
}

/// Returns the addresses that listen in the namespace of `process`, which is a PID or `self`.
pub fn listeners(process: impl Display) -> io::Result<Vec<SocketAddr>> {
    let ipv4 = File::open(format!("/proc/{process}/net/tcp"))?;
    // The kernel may lack IPv6.
    let ipv6 = File::open(format!("/proc/{process}/net/tcp6"));

    // Each table begins with the sockets that listen.
    let read = |table: File| {
        BufReader::new(table).lines().skip(1).map_while(|line| parse_listener(&line.ok()?))
    };
    Ok([ipv4].into_iter().chain(ipv6).flat_map(read).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listening_sockets_have_an_address() {
        let any = format!("0: {0:032}:0050 {0:032}:0000 0A", 0);
        assert_eq!(parse_listener(&any), "[::]:80".parse().ok());
        assert_eq!(
            parse_listener("0: 0100007F:1F90 00000000:0000 0A"),
            "127.0.0.1:8080".parse().ok()
        );
        assert_eq!(parse_listener("1: 0100007F:1F90 0100007F:9C40 01"), None);
    }
}
