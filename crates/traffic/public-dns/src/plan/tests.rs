use super::*;
use crate::MachineState;

fn wanted(host: &str, addresses: &[&str]) -> Wanted {
    let addresses = addresses.iter().map(|text| text.parse().unwrap()).collect();
    Wanted {
        zone: "a.test".into(),
        owner: "1".into(),
        ttl_s: 10,
        machines: [("m".into(), MachineStatus { state: MachineState::Serving, addresses })].into(),
        hosts: [host.into()].into(),
        ..Wanted::default()
    }
}

fn record(name: &str, data: Data) -> Record {
    Record { name: name.into(), data, ttl_s: 300, id: String::new(), options: Options::default() }
}

/// Cloudflare lists the TTL of a proxied record as 1, which means automatic.
fn proxied(name: &str, data: Data) -> Record {
    let options = Options { is_proxied: true, comment: Some("shop".into()), ..Options::default() };
    Record { ttl_s: 1, options, ..record(name, data) }
}

#[derive(Default)]
struct Server {
    records: Vec<Record>,
    hosts: BTreeMap<String, HostStatus>,
}

impl Server {
    /// Applies a plan, after which nothing may be left to do.
    fn settle(&mut self, wanted: &Wanted, now: u64) -> Plan {
        for update in plan(wanted, &self.records, &self.hosts, now).updates {
            self.records.retain(|record| !update.remove.contains(record));
            self.records.extend(update.add);
        }
        let after = plan(wanted, &self.records, &self.hosts, now);
        assert!(after.updates.is_empty(), "{after:?}");
        self.hosts = after.hosts.clone();
        after
    }

    fn shows(&mut self, wanted: &Wanted) -> String {
        let status = self.settle(wanted, 0).hosts.into_values().next().unwrap();
        format!("{:?} {}", status.state, Vec::from_iter(status.records).join(" "))
    }
}

#[test]
fn addresses_follow_the_machines_but_never_run_out() {
    let mut server =
        Server { records: vec![record("a.test", Data::Delegation)], ..Server::default() };
    let both = wanted("a.test", &["192.0.2.1", "2001:db8::2"]);
    assert_eq!(server.shows(&both), "Published 192.0.2.1 2001:db8::2");
    assert_eq!(server.shows(&wanted("a.test", &["192.0.2.1"])), "Published 192.0.2.1");
    assert_eq!(server.shows(&wanted("a.test", &[])), "Pending 192.0.2.1");
}

#[test]
fn foreign_records_stay_until_they_are_taken_over() {
    for data in [Data::Address([192, 0, 2, 9].into()), Data::Alias("b.test".into())] {
        let foreign = format!("Foreign {}", data.target().unwrap());
        let mut server = Server { records: vec![record("w.a.test", data)], ..Server::default() };
        let mut wanted = wanted("w.a.test", &["192.0.2.1"]);
        assert_eq!(server.shows(&wanted), foreign);
        wanted.takeovers = wanted.hosts.clone();
        assert_eq!(server.shows(&Wanted { machines: BTreeMap::new(), ..wanted.clone() }), foreign);
        assert_eq!(server.shows(&wanted), "Published 192.0.2.1");
    }
}

#[test]
fn foreign_wildcard_keeps_a_host_until_that_is_taken_over() {
    let wildcard = record("*.a.test", Data::Alias("b.test".into()));
    let mut server = Server { records: vec![wildcard.clone()], ..Server::default() };
    let mut wanted = wanted("w.a.test", &["192.0.2.1"]);
    assert_eq!(server.shows(&wanted), "Foreign ");
    wanted.takeovers = wanted.hosts.clone();
    assert_eq!(server.shows(&wanted), "Published 192.0.2.1");
    assert!(server.records.contains(&wildcard));
}

#[test]
fn restored_cluster_and_its_original_do_not_fight() {
    let mut server = Server::default();
    let original = wanted("a.test", &["192.0.2.1"]);
    let mut copy = Wanted { owner: "2".into(), ..wanted("a.test", &["192.0.2.2"]) };
    server.settle(&original, 0);
    assert_eq!(server.shows(&copy), "Foreign 192.0.2.1");
    copy.takeovers = copy.hosts.clone();
    assert_eq!(server.shows(&copy), "Published 192.0.2.2");
    assert_eq!(server.shows(&original), "Foreign 192.0.2.2");
}

#[test]
fn delegated_host_gets_no_records() {
    let mut server =
        Server { records: vec![record("eu.a.test", Data::Delegation)], ..Server::default() };
    assert_eq!(server.shows(&wanted("w.eu.a.test", &["192.0.2.1"])), "Delegated ");
}

#[test]
fn ended_challenges_and_routes_leave_only_the_records_of_others() {
    let others =
        ["_acme-challenge.a.test", "*.a.test"].map(|name| record(name, Data::Text("x".into())));
    let mut server = Server { records: others.to_vec(), ..Server::default() };
    let mut wanted = wanted("*.a.test", &["192.0.2.1"]);
    wanted.challenges =
        ["x", "y", "z"].map(|value| (value.to_owned(), "*.a.test".to_owned())).into();
    assert_eq!(server.settle(&wanted, 0).challenges.len(), 3);
    wanted.challenges.clear();
    wanted.hosts.clear();
    for now in [1, UNROUTED_S] {
        assert_eq!(server.settle(&wanted, now).hosts["*.a.test"].records.len(), 1);
    }
    server.settle(&wanted, UNROUTED_S + 1);
    assert_eq!(server.records, others);
}

impl Server {
    fn options_of(&self, host: &str) -> Vec<Options> {
        let records = self.records.iter().filter(|record| record.name == host);
        records.map(|record| record.options.clone()).collect()
    }
}

#[test]
fn takeover_and_new_machines_keep_the_proxy() {
    for name in ["w.a.test", "*.a.test"] {
        let old = proxied(name, Data::Alias("b.test".into()));
        let mut server = Server { records: vec![old.clone()], ..Server::default() };

        let mut first = wanted("w.a.test", &["192.0.2.1"]);
        first.takeovers = first.hosts.clone();
        assert_eq!(server.shows(&first), "Published 192.0.2.1");

        let others = wanted("w.a.test", &["192.0.2.2", "2001:db8::3"]);
        assert_eq!(server.shows(&others), "Published 192.0.2.2 2001:db8::3");
        assert_eq!(server.options_of("w.a.test"), [old.options.clone(), old.options]);
    }
}

#[test]
fn owner_turns_the_proxy_on_and_off() {
    let wanted = wanted("a.test", &["192.0.2.1"]);
    let mut server = Server::default();
    let http_hosts = |server: &Server| {
        crate::ZoneStatus { hosts: server.hosts.clone(), ..Default::default() }.http_hosts()
    };
    server.settle(&wanted, 0);
    assert_eq!(http_hosts(&server), wanted.hosts);

    let edited = proxied("a.test", Data::Address([192, 0, 2, 1].into()));
    server.records[0] = edited.clone();
    assert_eq!(server.shows(&wanted), "Published 192.0.2.1");
    assert_eq!(server.records[0], edited);
    assert!(http_hosts(&server).is_empty());

    server.records[0].options.is_proxied = false;
    server.settle(&wanted, 0);
    let address = server.records.iter().find(|record| record.name == "a.test").unwrap();
    assert_eq!(address.ttl_s, wanted.ttl_s);
    assert_eq!(address.options, Options { is_proxied: false, ..edited.options });
}

#[test]
fn hosts_under_a_routed_wildcard_need_no_records() {
    let mut wanted = wanted("*.a.test", &["192.0.2.1"]);
    wanted.hosts.extend((0..34).map(|number| format!("pr-{number}.a.test")));
    let mut server = Server::default();

    let plan = server.settle(&wanted, 0);
    assert_eq!(server.records.len(), 2);
    assert_eq!(plan.hosts["pr-7.a.test"], plan.hosts["*.a.test"]);
    assert_eq!(plan.hosts["pr-7.a.test"].state, HostState::Published);

    wanted.hosts.remove("*.a.test");
    server.settle(&wanted, 0);
    assert_eq!(server.options_of("pr-7.a.test").len(), 1);
}

#[test]
fn host_for_which_no_wildcard_answers_gets_records() {
    let text = || Data::Text("x".into());

    for (existing, other_host, challenge) in [
        (Some(record("w.a.test", Data::Other)), None, None),
        (Some(record("_dmarc.w.a.test", text())), None, None),
        (None, Some("x.w.a.test"), None),
        (None, None, Some("w.a.test")),
    ] {
        let mut wanted = wanted("*.a.test", &["192.0.2.1"]);
        wanted.hosts.extend(other_host.into_iter().chain(["w.a.test"]).map(String::from));
        wanted.challenges.extend(challenge.map(|host| ("x".to_owned(), host.to_owned())));
        let mut server = Server { records: Vec::from_iter(existing), ..Server::default() };
        server.settle(&wanted, 0);

        let is_address =
            |record: &Record| record.name == "w.a.test" && matches!(record.data, Data::Address(_));
        assert!(server.records.iter().any(is_address), "{:?}", server.records);
    }
}
