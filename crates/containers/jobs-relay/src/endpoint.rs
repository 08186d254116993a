//! The relays that a service's name leads to.

use crate::read_reply;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// An application's service names, each with its healthy instances.
pub type Services = BTreeMap<String, Vec<Endpoint>>;

/// The relay of a service instance.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Endpoint {
    /// The relay's `HOST:PORT`.
    pub address: String,
    /// The relay's secret key for a connection without TLS.
    pub key: String,
    /// The relay's secret key for TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<String>,
    /// The instance's job, used to label request metrics.
    #[serde(default)]
    pub service: String,
    /// The instance's name in the registry.
    #[serde(default)]
    pub instance: String,
    #[serde(default)]
    pub route: Route,
    /// The container's own address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Ipv4Addr>,
    /// Whether it has yet to pass its first health check.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_starting: bool,
    /// Whether its service has `endpoint_mode: dnsrr`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_direct: bool,
}

/// Why a name leads to an instance.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug, Default)]
#[serde(rename_all = "snake_case")]
pub enum Route {
    /// It is its service's primary. Connections to it end once the name leads to another instance.
    Primary,
    /// The name is that of this replica. A connection does not wait for it, because an election waits
    /// for the connection.
    Replica,
    /// It is one of the instances that can take the call.
    #[default]
    #[serde(other)]
    Any,
}

impl Endpoint {
    /// Opens a connection without TLS to a port of the instance's container. Port 0 reaches only the
    /// relay.
    pub async fn connect(&self, port: u16) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(self.address.as_str()).await?;
        stream.write_all(&[self.key.as_bytes(), &port.to_be_bytes()[..]].concat()).await?;
        read_reply(&mut stream, Some(port)).await.map(|()| stream)
    }
}
