//! The headers that tell an instance who the client is, and which peers may supply them.

use crate::fields::{Fields, Name, NameSet};
use crate::headers::FORWARDING_HEADERS;
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use synod_api_records::routes::parse_network;

/// Headers that many proxies pass on from their clients unchecked, so no peer may supply them.
const NEVER_TRUSTED: NameSet = NameSet::from_names(&[Name::ForwardedPrefix, Name::RealIp]);

/// A set of addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Networks(Vec<IpNet>);

impl FromStr for Networks {
    type Err = String;

    /// Parses addresses and CIDR blocks, separated by commas or spaces.
    fn from_str(text: &str) -> Result<Networks, String> {
        let parse = |item: &str| {
            let address = || item.parse::<IpAddr>().map(|ip| ip.to_canonical().into());
            item.parse::<IpNet>().or_else(|_| address()).map_err(|_| {
                format!("{item:?}: expected an IP address or a CIDR block such as 10.0.0.0/8")
            })
        };
        let items = text.split([',', ' ']).filter(|item| !item.is_empty());
        items.map(parse).collect::<Result<_, _>>().map(Networks)
    }
}

impl Networks {
    /// Reads a list that has been validated.
    pub(crate) fn from_list(list: &[String]) -> Networks {
        let parsed = list.iter().filter_map(|text| parse_network(text));
        Networks(parsed.flat_map(|(address, length)| IpNet::new(address, length)).collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// Returns the client of a request from the trusted proxy `peer`: the last address in
    /// `X-Forwarded-For` that is not a trusted proxy. The client may have made up those before it.
    pub(crate) fn client_of(&self, peer: IpAddr, fields: &Fields) -> IpAddr {
        let hops: Vec<&[u8]> = fields.tokens(Name::ForwardedFor).collect();
        let mut client = peer;
        for hop in hops.into_iter().rev().filter(|hop| !hop.is_empty()).map_while(parse_hop) {
            client = hop;
            if !self.contains(hop) {
                break;
            }
        }
        client.to_canonical()
    }
}

/// Parses an entry of `X-Forwarded-For`. Some proxies add the client's port.
pub(crate) fn parse_hop(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?;
    let with_port = text.parse::<SocketAddr>().map(|address| address.ip());
    with_port.or_else(|_| text.trim_matches(['[', ']']).parse()).ok()
}

/// Returns whether the first proxy received the request over TLS, if the headers say.
pub(crate) fn was_secure(fields: &Fields) -> Option<bool> {
    let standard = || {
        let mut pairs = str::from_utf8(fields.tokens(Name::Forwarded).next()?).ok()?.split(';');
        pairs.find_map(|pair| {
            let (name, value) = pair.trim().split_once('=')?;
            name.eq_ignore_ascii_case("proto").then(|| value.trim_matches('"').as_bytes())
        })
    };
    let scheme = fields.tokens(Name::ForwardedProto).next().or_else(standard)?;
    Some(scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss"))
}

/// The sender of a request.
#[derive(Clone, Copy)]
pub(crate) struct Peer<'a> {
    pub address: &'a str,
    /// The scheme of its connection: `http` or `https`.
    pub scheme: &'a str,
    /// The client's address, if the sender is a trusted proxy.
    pub client: Option<&'a str>,
}

/// Extends the forwarding headers of a trusted proxy, and replaces those of anyone else.
pub(crate) fn write_headers(fields: &mut Fields, peer: Peer<'_>) {
    let Peer { address, scheme, client } = peer;
    fields.remove(Name::Lookalike);
    let Some(client) = client else {
        fields.remove(FORWARDING_HEADERS);
        fields.add(Name::ForwardedFor, address);
        // nginx's `set_real_ip_from` reads this one, and else takes the balancer for the visitor.
        fields.add(Name::RealIp, address);
        fields.add(Name::ForwardedProto, scheme);
        fields.copy(Name::Host, Name::ForwardedHost);
        return;
    };
    fields.remove(NEVER_TRUSTED);
    fields.add(Name::RealIp, client);
    extend(fields, Name::ForwardedFor, address);
    if !fields.has(Name::ForwardedProto) {
        let original = was_secure(fields).map(|secure| if secure { "https" } else { "http" });
        fields.add(Name::ForwardedProto, original.unwrap_or(scheme));
    }
    if !fields.has(Name::ForwardedHost) {
        fields.copy(Name::Host, Name::ForwardedHost);
    }
    if fields.has(Name::Forwarded) {
        // RFC 7239, section 6.
        let node = if address.contains(':') { format!("\"[{address}]\"") } else { address.into() };
        extend(fields, Name::Forwarded, &format!("for={node};proto={scheme}"));
    }
}

/// Appends to a list, and joins its lines, since many servers read only one.
fn extend(fields: &mut Fields, name: Name, last: &str) {
    let earlier = fields.values(name).filter(|value| !value.is_empty());
    let joined = earlier.chain([last.as_bytes()]).collect::<Vec<_>>().join(&b", "[..]);
    fields.set(name, joined);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_are_parsed_and_matched() {
        let trusted: Networks = "10.0.0.0/8, 192.0.2.7,fd00::/8".parse().unwrap();
        let contains = |address: &str| trusted.contains(address.parse().unwrap());
        assert!(["10.9.9.9", "::ffff:10.0.0.1", "192.0.2.7", "fd00::1"].into_iter().all(contains));
        assert!(!["11.0.0.0", "192.0.2.8", "::1"].into_iter().any(contains));
        assert!("".parse::<Networks>().unwrap().is_empty());
        for bad in ["10.0.0.0/33", "lb.example", "10.0.0", "*"] {
            assert!(bad.parse::<Networks>().unwrap_err().contains(bad));
        }
    }

    #[test]
    fn client_is_the_last_untrusted_hop() {
        let trusted: Networks = "10.0.0.0/8".parse().unwrap();
        for (lines, client) in [
            (&[][..], "10.0.0.1"),
            (&["192.0.2.1"], "192.0.2.1"),
            (&["198.51.100.6, 192.0.2.1, 10.0.0.2"], "192.0.2.1"),
            (&["198.51.100.6", "192.0.2.1:4711,", "10.0.0.2"], "192.0.2.1"),
            (&["10.0.0.3, 10.0.0.2"], "10.0.0.3"),
            (&["198.51.100.6, unknown, 10.0.0.2"], "10.0.0.2"),
            (&["[2001:db8::1]:80"], "2001:db8::1"),
            (&["::ffff:192.0.2.1"], "192.0.2.1"),
        ] {
            let pairs: Vec<_> = lines.iter().map(|line| ("x-forwarded-for", *line)).collect();
            let found = trusted.client_of([10, 0, 0, 1].into(), &Fields::from_pairs(&pairs));
            assert_eq!(found.to_string(), client, "{lines:?}");
        }
    }

    #[test]
    fn standard_header_is_extended_and_supplies_the_scheme() {
        let standard = ("forwarded", "for=192.0.2.1;Proto=\"https\"");
        let mut fields = Fields::from_pairs(&[("host", "x"), standard]);
        let peer = Peer { address: "fd00::1", scheme: "http", client: Some("fd00::1") };
        write_headers(&mut fields, peer);
        assert_eq!(fields.text(Name::ForwardedProto), Some("https"));
        assert_eq!(fields.text(Name::ForwardedHost), Some("x"));
        let extended = format!("{}, for=\"[fd00::1]\";proto=http", standard.1);
        assert_eq!(fields.text(Name::Forwarded), Some(extended.as_str()));
    }
}
