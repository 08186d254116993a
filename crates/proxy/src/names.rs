//! DNS responses: `web.service.synod` resolves to the instances that should receive the service's
//! traffic.
//!
//! **Invariant**: a truncated response contains only whole records and has the TC flag set.

use crate::directory::Directory;
use crate::listing::Listed;
use hickory_proto::op::{Edns, Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::name::{CNAME, NS};
use hickory_proto::rr::rdata::{A, AAAA, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// TTL in seconds, also for negative caching.
const TTL: u32 = 1;
/// Maximum UDP response sizes: with EDNS (safe on any network) and without.
const PACKET_MAX: usize = 1_232;
const PACKET_PLAIN: usize = 512;
/// Maximum TCP response size.
const STREAM_MAX: usize = u16::MAX as usize;
/// Maximum instances per response.
const INSTANCES_MAX: usize = 1_000;
/// Subdomains for service names and for encoded addresses.
const SERVICE: &str = "service";
const ADDRESS: &str = "addr";
/// Label of the zone's name server.
const SERVER: &str = "ns";

/// The context of a query.
#[derive(Clone, Copy)]
pub(crate) struct Came {
    pub way: Way,
    /// Local address that received the query; unspecified if unknown.
    pub to: IpAddr,
    /// Shuffle seed. It varies per query so that every instance comes first sometimes.
    pub turn: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Way {
    Packet,
    Stream,
}

/// The result of a name lookup.
enum Found {
    Instances(Vec<Listed>),
    /// Instances under a name that has only SRV records.
    Ports(Vec<Listed>),
    Address(IpAddr),
    /// The zone apex.
    Zone,
    /// The name exists but has no records.
    Nothing,
    /// The name does not exist.
    Unknown,
    /// The name is outside the zone.
    Elsewhere,
    /// The service table is not loaded yet.
    NotYet,
}

/// Answers a DNS message, or returns `None` if it is not a query.
pub(crate) fn answer(directory: &Directory, asked: &[u8], came: Came) -> Option<Vec<u8>> {
    let way = came.way;
    let asked = Message::from_vec(asked).ok()?;
    if asked.metadata.message_type != MessageType::Query {
        return None;
    }
    let mut told = Message::response(asked.metadata.id, asked.metadata.op_code);
    told.metadata = Metadata::response_from_request(&asked.metadata);
    told.add_queries(asked.queries.iter().cloned());
    let mut room = if way == Way::Stream { STREAM_MAX } else { PACKET_PLAIN };
    if let Some(theirs) = &asked.edns {
        let mut own = Edns::new();
        own.set_max_payload(PACKET_MAX as u16);
        // RFC 3225, section 3.
        own.set_dnssec_ok(theirs.flags().dnssec_ok);
        told.set_edns(own);
        if way == Way::Packet {
            room = usize::from(theirs.max_payload()).clamp(PACKET_PLAIN, PACKET_MAX);
        }
    }
    match &asked.queries[..] {
        _ if asked.metadata.op_code != OpCode::Query => {
            told.metadata.response_code = ResponseCode::NotImp;
        }
        _ if asked.edns.as_ref().is_some_and(|theirs| theirs.version() > 0) => {
            told.metadata.response_code = ResponseCode::BADVERS;
        }
        [one] if one.query_class == DNSClass::IN => {
            let found = find(directory, &one.name, came.to);
            fill(&mut told, &one.name, one.query_type, found, directory, came.turn);
        }
        [_] => told.metadata.response_code = ResponseCode::Refused,
        _ => told.metadata.response_code = ResponseCode::FormErr,
    }
    fitting(told, room)
}

/// Looks up a name. `here` is this server's address.
fn find(directory: &Directory, name: &Name, here: IpAddr) -> Found {
    let labels: Vec<String> =
        name.iter().map(|label| String::from_utf8_lossy(label).to_lowercase()).collect();
    let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
    let settings = &directory.settings;
    let rest = match labels.split_last() {
        Some((domain, [])) if *domain == settings.domain => return Found::Zone,
        Some((domain, [rest @ .., place]))
            if *domain == settings.domain && settings.is_here(place) =>
        {
            rest
        }
        Some((domain, rest)) if *domain == settings.domain => rest,
        _ => return Found::Elsewhere,
    };
    match rest {
        // Resolvers query suffixes first and stop at NXDOMAIN (RFC 8020).
        [] | [SERVICE | ADDRESS] => Found::Nothing,
        [tag] | [tag, SERVICE] if tag.starts_with('_') => Found::Nothing,
        [SERVER] if here.is_unspecified() => Found::Nothing,
        [SERVER] => Found::Address(here),
        [hex, ADDRESS] => address(hex).map_or(Found::Unknown, Found::Address),
        _ if !directory.is_known() => Found::NotYet,
        // RFC 2782 form, with a tag in place of the protocol.
        [service, tag, SERVICE] | [service, tag]
            if service.starts_with('_') && tag.starts_with('_') =>
        {
            let tag = Some(&tag[1..]).filter(|tag| *tag != "tcp");
            offered(directory, &service[1..], tag).map_or(Found::Unknown, Found::Ports)
        }
        [tag @ .., service, SERVICE] => {
            // A service name may itself contain dots.
            let whole = offered(directory, &rest[..rest.len() - 1].join("."), None);
            let tagged = || offered(directory, service, Some(&tag.join(".")));
            whole.or_else(tagged).map_or(Found::Unknown, Found::Instances)
        }
        _ => Found::Unknown,
    }
}

/// Returns the instances that should receive traffic, or `None` if the service or tag is unknown.
fn offered(directory: &Directory, service: &str, tag: Option<&str>) -> Option<Vec<Listed>> {
    let mut all = directory.listed(service)?;
    if let Some(tag) = tag {
        all.retain(|listed| listed.has_tag(tag));
        all.first()?;
    }
    all.retain(|listed| listed.offered);
    Some(all)
}

/// Decodes the address in a name such as `7f000001.addr.synod`. SRV targets must be names.
fn address(hex: &str) -> Option<IpAddr> {
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(u32::from_str_radix(hex, 16).ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(u128::from_str_radix(hex, 16).ok()?).into()),
        _ => None,
    }
}

/// Returns an instance's host name, or a name that encodes its address.
fn host(listed: &Listed, domain: &str) -> Option<Name> {
    let text = match listed.host.parse() {
        Ok(IpAddr::V4(ip)) => format!("{:08x}.{ADDRESS}.{domain}.", ip.to_bits()),
        Ok(IpAddr::V6(ip)) => format!("{:032x}.{ADDRESS}.{domain}.", ip.to_bits()),
        Err(_) => format!("{}.", listed.host.trim_end_matches('.')),
    };
    Name::from_ascii(text).ok()
}

fn of_address(name: &Name, ip: IpAddr, kind: RecordType) -> Option<Record> {
    let data = match (ip, kind) {
        (IpAddr::V4(ip), RecordType::A | RecordType::ANY) => RData::A(A(ip)),
        (IpAddr::V6(ip), RecordType::AAAA | RecordType::ANY) => RData::AAAA(AAAA(ip)),
        _ => return None,
    };
    Some(Record::from_rdata(name.clone(), TTL, data))
}

/// Adds the records and response code for a lookup result.
fn fill(
    told: &mut Message,
    name: &Name,
    kind: RecordType,
    found: Found,
    directory: &Directory,
    turn: u64,
) {
    let domain = &directory.settings.domain;
    told.metadata.authoritative = true;
    match found {
        Found::Ports(all) if matches!(kind, RecordType::SRV | RecordType::ANY) => {
            with_ports(told, name, &shuffled(all, turn), domain);
        }
        Found::Instances(all) if kind == RecordType::SRV => {
            with_ports(told, name, &shuffled(all, turn), domain);
        }
        Found::Instances(all) => {
            told.answers = addresses(name, kind, &shuffled(all, turn), directory)
        }
        Found::Zone if kind == RecordType::SOA => told.answers.extend(start_of(domain)),
        Found::Zone if kind == RecordType::NS => {
            let record = |server| Record::from_rdata(name.clone(), TTL, RData::NS(NS(server)));
            told.answers.extend(server_of(domain).map(record));
        }
        Found::Address(ip) => told.answers = of_address(name, ip, kind).into_iter().collect(),
        Found::Nothing | Found::Zone | Found::Ports(_) => {}
        Found::Unknown => told.metadata.response_code = ResponseCode::NXDomain,
        Found::Elsewhere => {
            told.metadata.authoritative = false;
            told.metadata.response_code = ResponseCode::Refused;
            return;
        }
        Found::NotYet => {
            told.metadata.response_code = ResponseCode::ServFail;
            return;
        }
    }
    if told.answers.is_empty() {
        // The SOA record carries the negative-caching TTL.
        told.authorities.extend(start_of(domain));
    }
}

/// Shuffles the instances for one query.
fn shuffled(mut all: Vec<Listed>, turn: u64) -> Vec<Listed> {
    let place =
        |l: &Listed| synod_base::hash64(&[&turn.to_le_bytes(), l.instance.instance.as_bytes()]);
    all.sort_by_cached_key(place);
    all.truncate(INSTANCES_MAX);
    all
}

fn addresses(name: &Name, kind: RecordType, all: &[Listed], directory: &Directory) -> Vec<Record> {
    // Two instances may share an address.
    let mut seen = BTreeSet::new();
    let ips = all.iter().flat_map(|listed| match listed.host.parse() {
        Ok(ip) => vec![ip],
        Err(_) => directory.hosts.of(&listed.host),
    });
    let ips = ips.filter(|ip: &IpAddr| seen.insert(*ip));
    let records = ips.filter_map(|ip| of_address(name, ip, kind)).collect();
    // Use a CNAME only if there is no address of either family: musl would follow it and fail.
    match all.first().filter(|_| seen.is_empty()).and_then(|l| host(l, &directory.settings.domain))
    {
        Some(target) => vec![Record::from_rdata(name.clone(), TTL, RData::CNAME(CNAME(target)))],
        None => records,
    }
}

fn with_ports(told: &mut Message, name: &Name, all: &[Listed], domain: &str) {
    for listed in all {
        let Some(target) = host(listed, domain) else { continue };
        let weight = listed.instance.record.weight.unwrap_or(1).min(u32::from(u16::MAX)) as u16;
        let data = RData::SRV(SRV::new(0, weight, listed.port, target.clone()));
        told.answers.push(Record::from_rdata(name.clone(), TTL, data));
        if let Ok(ip) = listed.host.parse() {
            told.additionals.extend(of_address(&target, ip, RecordType::ANY));
        }
    }
}

fn server_of(domain: &str) -> Option<Name> {
    Name::from_ascii(format!("{SERVER}.{domain}.")).ok()
}

fn start_of(domain: &str) -> Option<Record> {
    let zone = Name::from_ascii(format!("{domain}.")).ok()?;
    let person = Name::from_ascii(format!("hostmaster.{domain}.")).ok()?;
    let data = SOA::new(server_of(domain)?, person, 1, 60, 60, 86_400, TTL);
    Some(Record::from_rdata(zone, TTL, RData::SOA(data)))
}

/// Encodes the message, truncating it to `room` bytes.
fn fitting(mut told: Message, room: usize) -> Option<Vec<u8>> {
    loop {
        let bytes = told.to_vec().ok()?;
        if bytes.len() <= room {
            return Some(bytes);
        }
        if !told.additionals.is_empty() {
            // Clients can query these separately.
            told.additionals.clear();
            continue;
        }
        told.metadata.truncation = true;
        if told.answers.is_empty() {
            told.authorities.clear();
            return told.to_vec().ok();
        }
        let fit = told.answers.len() * room / bytes.len();
        told.answers.truncate(fit.min(told.answers.len() - 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Settings;
    use hickory_proto::op::Query;
    use synod_coord::InstanceRecord;

    fn instance(service: &str, name: &str, address: &str, active: bool) -> synod_coord::Instance {
        let record = InstanceRecord {
            address: address.into(),
            mode: synod_coord::ServiceMode::ActiveActive,
            healthy: Some(active),
            active,
            ..InstanceRecord::default()
        };
        let (service, instance) = (service.to_owned(), name.to_owned());
        synod_coord::Instance { service, instance, session: 1, record, ..Default::default() }
    }

    fn tagged(mut instance: synod_coord::Instance, tag: &str) -> synod_coord::Instance {
        instance.record.tags.push(tag.into());
        instance
    }

    fn came(way: Way, turn: u64) -> Came {
        Came { way, to: Ipv4Addr::new(10, 0, 0, 53).into(), turn }
    }

    fn ask(directory: &Directory, name: &str, kind: RecordType, way: Way, turn: u64) -> Message {
        let mut question = Message::query();
        question.add_query(Query::query(Name::from_ascii(name).expect("a name"), kind));
        let question = question.to_vec().expect("a question");
        let told = answer(directory, &question, came(way, turn)).expect("an answer");
        assert!(way == Way::Stream || told.len() <= PACKET_PLAIN);
        Message::from_vec(&told).expect("a message")
    }

    #[test]
    fn a_service_is_where_its_active_instances_are() {
        let directory = Directory::new(Settings::default());
        let get = |name: &str, kind| {
            let told = ask(&directory, name, kind, Way::Packet, 1);
            let data = told.answers.iter().map(|r| r.data.to_string());
            (told.metadata.response_code, data.collect::<Vec<_>>())
        };
        assert_eq!(get("web.service.synod.", RecordType::A).0, ResponseCode::ServFail);
        directory.set(vec![
            tagged(instance("web", "a", "10.0.0.1:80", true), "Primary"),
            instance("web", "b", "10.0.0.2:80", false),
            instance("web", "c", "[::1]:81", true),
            instance("Shop.Cart", "x", "cart.example:80", true),
        ]);
        let good = |data: &[&str]| {
            (ResponseCode::NoError, data.iter().map(|d| (*d).to_owned()).collect::<Vec<_>>())
        };
        assert_eq!(get("WeB.service.synod.", RecordType::A), good(&["10.0.0.1"]));
        assert_eq!(get("web.service.synod.", RecordType::AAAA), good(&["::1"]));
        assert_eq!(get("web.service.synod.", RecordType::TXT), good(&[]));
        assert_eq!(get("shop.cart.service.synod.", RecordType::A), good(&["cart.example."]));
        assert_eq!(get("0a000001.addr.synod.", RecordType::A), good(&["10.0.0.1"]));
        for name in [
            "primary.web.service.synod.",
            "web.service.dc1.synod.",
            "PRIMARY.web.service.synod.synod.",
        ] {
            assert_eq!(get(name, RecordType::A), good(&["10.0.0.1"]), "{name}");
        }
        let one = good(&["0 1 80 0a000001.addr.synod."]);
        assert_eq!(get("_web._primary.service.synod.", RecordType::SRV), one);
        assert_eq!(get("synod.", RecordType::NS), good(&["ns.synod."]));
        assert_eq!(get("ns.synod.", RecordType::A), good(&["10.0.0.53"]));
        assert!(get("synod.", RecordType::SOA).1[0].starts_with("ns.synod. hostmaster.synod. "));
        for ports in ["web.service.synod.", "_web._tcp.service.synod.", "_web._tcp.dc1.synod."] {
            let (code, mut data) = get(ports, RecordType::SRV);
            data.sort();
            let v6 = format!("0 1 81 {:032x}.addr.synod.", 1);
            assert_eq!((code, data), good(&["0 1 80 0a000001.addr.synod.", &v6]), "{ports}");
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
    fn a_name_with_an_address_is_no_alias_and_the_bit_do_is_copied() {
        let directory = Directory::new(Settings::default());
        let all = ["10.0.0.1:80", "b.example:80"].map(|at| instance("web", at, at, true));
        directory.set(all.into());
        for turn in 0..8 {
            let told = ask(&directory, "web.service.synod.", RecordType::AAAA, Way::Packet, turn);
            assert_eq!(
                (told.metadata.response_code, told.answers),
                (ResponseCode::NoError, vec![])
            );
        }
        for wanted in [false, true] {
            let (mut question, mut edns) = (Message::query(), Edns::new());
            question.add_query(Query::query(Name::root(), RecordType::A));
            edns.set_dnssec_ok(wanted);
            question.set_edns(edns);
            let question = question.to_vec().expect("a question");
            let told = answer(&directory, &question, came(Way::Packet, 1)).expect("an answer");
            let told = Message::from_vec(&told).expect("a message");
            assert_eq!(told.edns.map(|edns| edns.flags().dnssec_ok), Some(wanted));
        }
    }

    #[test]
    fn what_does_not_fit_says_so_and_changes_its_order() {
        let directory = Directory::new(Settings::default());
        let many =
            (0..200).map(|n| instance("web", &format!("i{n}"), &format!("10.0.1.{n}:80"), true));
        directory.set(many.collect());
        let get = |way, turn| ask(&directory, "web.service.synod.", RecordType::A, way, turn);
        let (some, all) = (get(Way::Packet, 1), get(Way::Stream, 1));
        assert!(some.metadata.truncation && some.answers.len() > 20, "{}", some.answers.len());
        assert!(!all.metadata.truncation && all.answers.len() == 200);
        assert_ne!(get(Way::Packet, 2).answers[0], some.answers[0]);
        // Nonsense gets no answer, and neither does an answer.
        assert_eq!(answer(&directory, b"hello", came(Way::Packet, 1)), None);
        let told = all.to_vec().expect("a message");
        assert_eq!(answer(&directory, &told, came(Way::Packet, 1)), None);
    }
}
