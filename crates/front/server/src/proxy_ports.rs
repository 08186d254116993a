//! Reports the ports that are in use on a public balancer's machine, so that a plan can refuse them.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use synod_client::{Change, Client, Error};
use synod_jobs::model::releases::PortReport;
use synod_proxy::Catalog;

const INTERVAL: Duration = Duration::from_secs(5);
/// The kernel's tables. Each begins with the sockets that listen.
const SOCKET_TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];
const LISTEN: &str = "0A";
/// The first port that nodes assign by default. Higher ports come and go with each task.
const DYNAMIC_PORTS_START: u16 = 23_000;
/// Maximum addresses in a report.
const ADDRESSES_MAX: usize = 512;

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

fn listeners() -> Vec<SocketAddr> {
    let read = |table: File| {
        BufReader::new(table).lines().skip(1).map_while(|line| parse_listener(&line.ok()?))
    };
    SOCKET_TABLES.into_iter().flat_map(File::open).flat_map(read).collect()
}

/// Completes and stores `own` whenever the ports change, and returns the error that ends that.
pub(crate) async fn report(
    client: &Client,
    catalog: &Catalog,
    own: &PortReport,
    session: i64,
) -> Error {
    let (mut reported, mut open) = (None, catalog.open_ports.subscribe());
    loop {
        let mut found = synod_task::spawn_blocking(listeners).await.unwrap_or_default();
        let routed = catalog.routed_ports();
        found.retain(|one| one.port() < DYNAMIC_PORTS_START && !routed.contains(&one.port()));
        let listening = found.into_iter().take(ADDRESSES_MAX).collect();
        let routed = open.borrow_and_update().clone();
        let report = PortReport { listening, routed, ..own.clone() };
        if reported.as_ref() != Some(&report) {
            let value = serde_json::json!(report).to_string();
            let put = Change::Put(PortReport::key(session), value.into(), session);
            if let Err(e) = client.write_if(Vec::new(), vec![put], None).await {
                return e;
            }
            reported = Some(report);
        }
        let _ = tokio::time::timeout(INTERVAL, open.changed()).await;
    }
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
