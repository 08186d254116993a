//! DNS responses: `web.service.synod` resolves to the instances that should receive the service's
//! traffic.
//!
//! **Invariant**: a truncated response contains only whole records and has the TC flag set.

use crate::catalog::Catalog;
use crate::listing::ListedInstance;
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::name::{CNAME, NS};
use hickory_proto::rr::rdata::{A, AAAA, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// TTL in seconds, also for negative caching.
const TTL: u32 = 1;
/// Maximum UDP response sizes: with EDNS (safe on any network) and without.
const EDNS_BYTES_MAX: usize = 1_232;
const UDP_BYTES_MAX: usize = 512;
/// Maximum TCP response size.
const TCP_BYTES_MAX: usize = u16::MAX as usize;
/// Maximum instances per response.
const INSTANCES_MAX: usize = 1_000;
/// Subdomains for service names and for encoded addresses.
const SERVICE: &str = "service";
const ADDRESS: &str = "addr";
/// Label of the zone's name server.
const SERVER: &str = "ns";

#[derive(Clone, Copy)]
pub(crate) struct QueryContext {
    pub transport: Transport,
    /// Local address that received the query; unspecified if unknown.
    pub local_address: IpAddr,
    /// Shuffle seed. It varies per query so that every instance comes first sometimes.
    pub seed: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// The result of a name lookup.
enum Lookup {
    Instances(Vec<ListedInstance>),
    /// Instances under a name that has only SRV records.
    SrvOnly(Vec<ListedInstance>),
    Address(IpAddr),
    /// The zone apex.
    Zone,
    /// The name exists but has no records.
    NoRecords,
    /// The name does not exist.
    NxDomain,
    /// The name is outside the zone.
    OutsideZone,
    /// The service table is not loaded yet.
    NotLoaded,
}

/// Answers a DNS message, or returns `None` if it is not a query.
pub(crate) fn answer_query(
    catalog: &Catalog,
    query: &[u8],
    context: QueryContext,
) -> Option<Vec<u8>> {
    let transport = context.transport;
    let query = Message::from_vec(query).ok()?;
    if query.metadata.message_type != MessageType::Query {
        return None;
    }
    let mut response = Message::response(query.metadata.id, query.metadata.op_code);
    response.metadata = Metadata::response_from_request(&query.metadata);
    response.add_queries(query.queries.iter().cloned());
    let mut max_bytes = if transport == Transport::Tcp { TCP_BYTES_MAX } else { UDP_BYTES_MAX };
    if let Some(query_edns) = &query.edns {
        let mut response_edns = Edns::new();
        response_edns.set_max_payload(EDNS_BYTES_MAX as u16);
        // RFC 3225, section 3.
        response_edns.set_dnssec_ok(query_edns.flags().dnssec_ok);
        response.set_edns(response_edns);
        if transport == Transport::Udp {
            max_bytes = usize::from(query_edns.max_payload()).clamp(UDP_BYTES_MAX, EDNS_BYTES_MAX);
        }
    }
    match &query.queries[..] {
        _ if query.metadata.op_code != OpCode::Query => {
            response.metadata.response_code = ResponseCode::NotImp;
        }
        _ if query.edns.as_ref().is_some_and(|query_edns| query_edns.version() > 0) => {
            response.metadata.response_code = ResponseCode::BADVERS;
        }
        [one] if one.query_class == DNSClass::IN => {
            let found = look_up(catalog, &one.name, context.local_address);
            add_records(&mut response, &one.name, one.query_type, found, catalog, context.seed);
        }
        [_] => response.metadata.response_code = ResponseCode::Refused,
        _ => response.metadata.response_code = ResponseCode::FormErr,
    }
    encode_truncated(response, max_bytes)
}

/// Looks up a name. `local_ip` is this server's address.
fn look_up(catalog: &Catalog, name: &Name, local_ip: IpAddr) -> Lookup {
    let labels: Vec<String> =
        name.iter().map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let settings = &catalog.settings;
    let rest = match labels.split_last() {
        Some((domain, [])) if *domain == settings.domain => return Lookup::Zone,
        Some((domain, [rest @ .., place]))
            if *domain == settings.domain && settings.is_own_datacenter(place) =>
        {
            rest
        }
        Some((domain, rest)) if *domain == settings.domain => rest,
        _ => return Lookup::OutsideZone,
    };
    match rest {
        // Resolvers query suffixes first and stop at NXDOMAIN (RFC 8020).
        [] | [SERVICE | ADDRESS] => Lookup::NoRecords,
        [tag] | [tag, SERVICE] if tag.starts_with('_') => Lookup::NoRecords,
        [SERVER] if local_ip.is_unspecified() => Lookup::NoRecords,
        [SERVER] => Lookup::Address(local_ip),
        [hex, ADDRESS] => decode_address(hex).map_or(Lookup::NxDomain, Lookup::Address),
        _ if !catalog.is_loaded() => Lookup::NotLoaded,
        // RFC 2782 form, with a tag in place of the protocol.
        [service, tag, SERVICE] | [service, tag]
            if service.starts_with('_') && tag.starts_with('_') =>
        {
            let tag = Some(&tag[1..]).filter(|tag| *tag != "tcp");
            routable_instances(catalog, &service[1..], tag)
                .map_or(Lookup::NxDomain, Lookup::SrvOnly)
        }
        [tag @ .., service, SERVICE] => {
            // A service name may itself contain dots.
            let by_full_name = routable_instances(catalog, &rest[..rest.len() - 1].join("."), None);
            let tagged = || routable_instances(catalog, service, Some(&tag.join(".")));
            by_full_name.or_else(tagged).map_or(Lookup::NxDomain, Lookup::Instances)
        }
        _ => Lookup::NxDomain,
    }
}

/// Returns the instances that should receive traffic, or `None` if the service or tag is unknown.
fn routable_instances(
    catalog: &Catalog,
    service: &str,
    tag: Option<&str>,
) -> Option<Vec<ListedInstance>> {
    let mut instances = catalog.list_instances(service)?;
    if let Some(tag) = tag {
        instances.retain(|listed| listed.has_tag(tag));
        instances.first()?;
    }
    instances.retain(|listed| listed.routable);
    Some(instances)
}

/// Decodes the address in a name such as `7f000001.addr.synod`. SRV targets must be names.
fn decode_address(hex: &str) -> Option<IpAddr> {
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(u32::from_str_radix(hex, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(u128::from_str_radix(hex, 16).ok()?).into()),
        _ => None,
    }
}

/// Returns an instance's host name, or a name that encodes its address.
fn target_name(listed: &ListedInstance, domain: &str) -> Option<Name> {
    let text = match listed.host.parse() {
        Ok(IpAddr::V4(ip)) => format!("{:08x}.{ADDRESS}.{domain}.", ip.to_bits()),
        Ok(IpAddr::V6(ip)) => format!("{:032x}.{ADDRESS}.{domain}.", ip.to_bits()),
        Err(_) => format!("{}.", listed.host.trim_end_matches('.')),
    };
    Name::from_ascii(text).ok()
}

fn address_record(name: &Name, ip: IpAddr, kind: RecordType) -> Option<Record> {
    let data = match (ip, kind) {
        (IpAddr::V4(ip), RecordType::A | RecordType::ANY) => RData::A(A(ip)),
        (IpAddr::V6(ip), RecordType::AAAA | RecordType::ANY) => RData::AAAA(AAAA(ip)),
        _ => return None,
    };
    Some(Record::from_rdata(name.clone(), TTL, data))
}

/// Adds the records and response code for a lookup result.
fn add_records(
    response: &mut Message,
    name: &Name,
    kind: RecordType,
    found: Lookup,
    catalog: &Catalog,
    seed: u64,
) {
    let domain = &catalog.settings.domain;
    response.metadata.authoritative = true;
    match found {
        Lookup::SrvOnly(instances) if matches!(kind, RecordType::SRV | RecordType::ANY) => {
            add_srv_records(response, name, &shuffle(instances, seed), domain);
        }
        Lookup::Instances(instances) if kind == RecordType::SRV => {
            add_srv_records(response, name, &shuffle(instances, seed), domain);
        }
        Lookup::Instances(instances) => {
            response.answers = address_records(name, kind, &shuffle(instances, seed), catalog)
        }
        Lookup::Zone if kind == RecordType::SOA => response.answers.extend(soa_record(domain)),
        Lookup::Zone if kind == RecordType::NS => {
            let record = |server| Record::from_rdata(name.clone(), TTL, RData::NS(NS(server)));
            response.answers.extend(name_server(domain).map(record));
        }
        Lookup::Address(ip) => {
            response.answers = address_record(name, ip, kind).into_iter().collect()
        }
        Lookup::NoRecords | Lookup::Zone | Lookup::SrvOnly(_) => {}
        Lookup::NxDomain => response.metadata.response_code = ResponseCode::NXDomain,
        Lookup::OutsideZone => {
            response.metadata.authoritative = false;
            response.metadata.response_code = ResponseCode::Refused;
            return;
        }
        Lookup::NotLoaded => {
            response.metadata.response_code = ResponseCode::ServFail;
            return;
        }
    }
    if response.answers.is_empty() {
        // The SOA record carries the negative-caching TTL.
        response.authorities.extend(soa_record(domain));
    }
}

/// Shuffles the instances for one query.
fn shuffle(mut instances: Vec<ListedInstance>, seed: u64) -> Vec<ListedInstance> {
    let shuffle_key = |l: &ListedInstance| {
        synod_base::hash64(&[&seed.to_le_bytes(), l.instance.instance.as_bytes()])
    };
    instances.sort_by_cached_key(shuffle_key);
    instances.truncate(INSTANCES_MAX);
    instances
}

fn address_records(
    name: &Name,
    kind: RecordType,
    instances: &[ListedInstance],
    catalog: &Catalog,
) -> Vec<Record> {
    // Two instances may share an address.
    let mut seen = BTreeSet::new();
    let ips = instances.iter().flat_map(|listed| match listed.host.parse() {
        Ok(ip) => vec![ip],
        Err(_) => catalog.hosts.addresses(&listed.host),
    });
    let ips = ips.filter(|ip: &IpAddr| seen.insert(*ip));
    let records = ips.filter_map(|ip| address_record(name, ip, kind)).collect();
    // Use a CNAME only if there is no address of either family: musl would follow it and fail.
    match instances
        .first()
        .filter(|_| seen.is_empty())
        .and_then(|l| target_name(l, &catalog.settings.domain))
    {
        Some(target) => vec![Record::from_rdata(name.clone(), TTL, RData::CNAME(CNAME(target)))],
        None => records,
    }
}

fn add_srv_records(
    response: &mut Message,
    name: &Name,
    instances: &[ListedInstance],
    domain: &str,
) {
    for listed in instances {
        let Some(target) = target_name(listed, domain) else { continue };
        let weight = listed.instance.record.weight.unwrap_or(1).min(u32::from(u16::MAX)) as u16;
        let data = RData::SRV(SRV::new(0, weight, listed.port, target.clone()));
        response.answers.push(Record::from_rdata(name.clone(), TTL, data));
        if let Ok(ip) = listed.host.parse() {
            response.additionals.extend(address_record(&target, ip, RecordType::ANY));
        }
    }
}

fn name_server(domain: &str) -> Option<Name> {
    Name::from_ascii(format!("{SERVER}.{domain}.")).ok()
}

fn soa_record(domain: &str) -> Option<Record> {
    let zone = Name::from_ascii(format!("{domain}.")).ok()?;
    let mailbox = Name::from_ascii(format!("hostmaster.{domain}.")).ok()?;
    let data = SOA::new(name_server(domain)?, mailbox, 1, 60, 60, 86_400, TTL);
    Some(Record::from_rdata(zone, TTL, RData::SOA(data)))
}

/// Encodes the message, truncating it to `max_bytes` bytes.
fn encode_truncated(mut response: Message, max_bytes: usize) -> Option<Vec<u8>> {
    loop {
        let bytes = response.to_vec().ok()?;
        if bytes.len() <= max_bytes {
            return Some(bytes);
        }
        if !response.additionals.is_empty() {
            // Clients can query these separately.
            response.additionals.clear();
            continue;
        }
        response.metadata.truncation = true;
        if response.answers.is_empty() {
            response.authorities.clear();
            return response.to_vec().ok();
        }
        let fit = response.answers.len() * max_bytes / bytes.len();
        response.answers.truncate(fit.min(response.answers.len() - 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Settings;
    use hickory_proto::op::Query;
    use synod_kv_coordination::InstanceRecord;

    fn instance(
        service: &str,
        name: &str,
        address: &str,
        active: bool,
    ) -> synod_kv_coordination::Instance {
        let record = InstanceRecord {
            address: address.into(),
            mode: synod_kv_coordination::ServiceMode::ActiveActive,
            healthy: Some(active),
            active,
            ..InstanceRecord::default()
        };
        let service = service.to_owned();
        let instance = name.to_owned();
        synod_kv_coordination::Instance {
            service,
            instance,
            session: 1,
            record,
            ..Default::default()
        }
    }

    fn with_tags(
        mut instance: synod_kv_coordination::Instance,
        tag: &str,
    ) -> synod_kv_coordination::Instance {
        instance.record.tags.push(tag.into());
        instance
    }

    fn query_context(transport: Transport, seed: u64) -> QueryContext {
        QueryContext { transport, local_address: Ipv4Addr::new(10, 0, 0, 53).into(), seed }
    }

    fn send_query(
        catalog: &Catalog,
        name: &str,
        kind: RecordType,
        transport: Transport,
        seed: u64,
    ) -> Message {
        let mut question = Message::query();
        question.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        let question = question.to_vec().unwrap();
        let response = answer_query(catalog, &question, query_context(transport, seed)).unwrap();
        assert!(transport == Transport::Tcp || response.len() <= UDP_BYTES_MAX);
        Message::from_vec(&response).unwrap()
    }

    #[test]
    fn service_name_resolves_to_active_instances() {
        let catalog = Catalog::new(Settings::default());
        let get = |name: &str, kind| {
            let response = send_query(&catalog, name, kind, Transport::Udp, 1);
            let data = response.answers.iter().map(|r| r.data.to_string());
            (response.metadata.response_code, data.collect::<Vec<_>>())
        };
        assert_eq!(get("web.service.synod.", RecordType::A).0, ResponseCode::ServFail);
        catalog.set(vec![
            with_tags(instance("web", "a", "10.0.0.1:80", true), "Primary"),
            instance("web", "b", "10.0.0.2:80", false),
            instance("web", "c", "[::1]:81", true),
            instance("Shop.Cart", "x", "cart.example:80", true),
        ]);
        let success = |data: &[&str]| {
            (ResponseCode::NoError, data.iter().map(|d| (*d).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(get("WeB.service.synod.", RecordType::A), success(&["10.0.0.1"]));
        assert_eq!(get("web.service.synod.", RecordType::AAAA), success(&["::1"]));
        assert_eq!(get("web.service.synod.", RecordType::TXT), success(&[]));
        assert_eq!(get("shop.cart.service.synod.", RecordType::A), success(&["cart.example."]));
        assert_eq!(get("0a000001.addr.synod.", RecordType::A), success(&["10.0.0.1"]));
        for name in [
            "primary.web.service.synod.",
            "web.service.dc1.synod.",
            "PRIMARY.web.service.synod.synod.",
        ] {
            assert_eq!(get(name, RecordType::A), success(&["10.0.0.1"]), "{name}");
        }
        let expected = success(&["0 1 80 0a000001.addr.synod."]);
        assert_eq!(get("_web._primary.service.synod.", RecordType::SRV), expected);
        assert_eq!(get("synod.", RecordType::NS), success(&["ns.synod."]));
        assert_eq!(get("ns.synod.", RecordType::A), success(&["10.0.0.53"]));
        assert!(get("synod.", RecordType::SOA).1[0].starts_with("ns.synod. hostmaster.synod. "));
        for ports in ["web.service.synod.", "_web._tcp.service.synod.", "_web._tcp.dc1.synod."] {
            let (code, mut data) = get(ports, RecordType::SRV);
            data.sort();
            let v6 = format!("0 1 81 {:032x}.addr.synod.", 1);
            assert_eq!((code, data), success(&["0 1 80 0a000001.addr.synod.", &v6]), "{ports}");
        }
        for (name, code) in [
            ("other.service.synod.", ResponseCode::NXDomain),
            ("web.synod.", ResponseCode::NXDomain),
            ("backup.web.service.synod.", ResponseCode::NXDomain),
            ("web.service.dc2.synod.", ResponseCode::NXDomain),
            ("synod.", ResponseCode::NoError),
            ("addr.synod.", ResponseCode::NoError),
            ("_tcp.service.synod.", ResponseCode::NoError),
            ("_web._tcp.service.synod.", ResponseCode::NoError),
            ("example.com.", ResponseCode::Refused),
        ] {
            assert_eq!(get(name, RecordType::A), (code, Vec::new()), "{name}");
        }
    }

    #[test]
    fn addresses_suppress_cname_and_do_bit_is_echoed() {
        let catalog = Catalog::new(Settings::default());
        let instances =
            ["10.0.0.1:80", "b.example:80"].map(|address| instance("web", address, address, true));
        catalog.set(instances.into());
        for seed in 0..8 {
            let response =
                send_query(&catalog, "web.service.synod.", RecordType::AAAA, Transport::Udp, seed);
            assert_eq!(
                (response.metadata.response_code, response.answers),
                (ResponseCode::NoError, vec![])
            );
        }
        for wanted in [false, true] {
            let mut question = Message::query();
            let mut edns = Edns::new();
            question.add_query(Query::query(Name::root(), RecordType::A));
            edns.set_dnssec_ok(wanted);
            question.set_edns(edns);
            let question = question.to_vec().unwrap();
            let response =
                answer_query(&catalog, &question, query_context(Transport::Udp, 1)).unwrap();
            let response = Message::from_vec(&response).unwrap();
            assert_eq!(response.edns.map(|edns| edns.flags().dnssec_ok), Some(wanted));
        }
    }

    #[test]
    fn large_udp_response_is_truncated_and_shuffled() {
        let catalog = Catalog::new(Settings::default());
        let many_instances =
            (0..200).map(|n| instance("web", &format!("i{n}"), &format!("10.0.1.{n}:80"), true));
        catalog.set(many_instances.collect());
        let get = |transport, seed| {
            send_query(&catalog, "web.service.synod.", RecordType::A, transport, seed)
        };
        let over_udp = get(Transport::Udp, 1);
        let over_tcp = get(Transport::Tcp, 1);
        assert!(
            over_udp.metadata.truncation && over_udp.answers.len() > 20,
            "{}",
            over_udp.answers.len()
        );
        assert!(!over_tcp.metadata.truncation && over_tcp.answers.len() == 200);
        assert_ne!(get(Transport::Udp, 2).answers[0], over_udp.answers[0]);
        // Neither garbage nor a DNS response gets a reply.
        assert_eq!(answer_query(&catalog, b"hello", query_context(Transport::Udp, 1)), None);
        let response = over_tcp.to_vec().unwrap();
        assert_eq!(answer_query(&catalog, &response, query_context(Transport::Udp, 1)), None);
    }
}
