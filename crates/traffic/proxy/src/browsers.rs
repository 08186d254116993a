//! Keeps strangers' web pages from the services that nobody has published.
//!
//! The internal listener leads to every service, and only its address protects it. A page in a browser
//! on this machine can reach that address: under the page's own name (DNS rebinding), or from its own
//! origin, with a form or a WebSocket.

use crate::catalog::Catalog;
use crate::downstream::{ClientConnection, Trust};
use crate::error::ProxyError;
use crate::fields::Name;
use crate::listen::Audience;
use crate::message::Request;
use crate::route::without_port;
use http::HeaderMap;
use http::header::{HOST, ORIGIN};
use std::net::{IpAddr, Ipv4Addr};
use synod_http::{foreign_name, host_name};

/// Refuses a request that a stranger's page may have sent through a browser on this machine.
pub(crate) fn check(
    catalog: &Catalog,
    client: &ClientConnection,
    Request { fields, .. }: &Request,
) -> Result<(), ProxyError> {
    // A listener that other machines reach is published, and a trusted proxy has names of its own.
    if client.audience == Audience::Public
        || !client.address.is_loopback()
        || !matches!(client.trust, Trust::None)
    {
        return Ok(());
    }

    // Most callers are programs that use an address or a service's name.
    let host = fields.text(Name::Host).unwrap_or_default();
    let is_plain = without_port(host).parse::<Ipv4Addr>().is_ok() || catalog.is_service_host(host);
    if is_plain && !fields.has(Name::Origin) {
        return Ok(());
    }

    // A route's service is published under that name, and judges origins itself.
    let host = host_name(host);
    if catalog.rules().knows_host(&host) {
        return Ok(());
    }

    let is_known = |name: &str| catalog.is_service_host(name) || catalog.rules().knows_host(name);
    let headers = fields.to_map();
    // Over TLS, the certificate proves the name.
    if client.scheme == "http"
        && let Some(name) = foreign_name(&headers).filter(|name| !is_known(name))
    {
        return Err(ProxyError::foreign_page(format!(
            "a browser may not call this port as {name:?}: use the machine's address, or give that \
             host a route with `synod route set`"
        )));
    }

    match foreign_origin(&headers).filter(|origin| *origin != host && !is_known(origin)) {
        Some(origin) => Err(ProxyError::foreign_page(format!(
            "a page of {origin:?} may not call a service at this port, except under a route's host"
        ))),
        None => Ok(()),
    }
}

/// Returns the host of the page that has sent a request, unless that is this machine.
fn foreign_origin(headers: &HeaderMap) -> Option<String> {
    let origin = headers.get(ORIGIN)?;
    let name = host_name(&String::from_utf8_lossy(origin.as_bytes()));

    match name.parse::<IpAddr>() {
        Ok(address) => (!address.is_loopback()).then_some(name),
        Err(_) => {
            foreign_name(&[HOST, ORIGIN].map(|key| (key, origin.clone())).into_iter().collect())
        }
    }
}
