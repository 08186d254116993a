//! Decides what the probes' observations mean. It is pure.

use super::firewall::Firewall;
use super::probe::Arrivals;
use crate::layout::{EARLIER_S3_PORT, S3_PORT, WORKER_PORT};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use synod_join::messages::{CLIENT_PORT, PEER_PORT};

pub const NODE_PORTS: [u16; 4] = [CLIENT_PORT, PEER_PORT, S3_PORT, EARLIER_S3_PORT];
/// A worker's default range, which the containers' relay uses. Its first port stands for all.
pub const DYNAMIC_PORTS: (u16, u16) = (23_000, 26_999);
/// The difference between clocks that `synod doctor` reports.
const SKEW_WARNING_MS: i64 = 2_000;
/// Half of the time by which certificates are backdated, and for which a join token is valid.
const SKEW_MAX_MS: i64 = 1_800_000;

/// A machine that is ready to be called.
#[derive(Serialize, Deserialize)]
pub struct Station {
    pub name: String,
    pub address: IpAddr,
    pub is_member: bool,
    /// The ports on which something listens. The paths to others cannot be tested.
    pub tcp_ports: BTreeSet<u16>,
    pub has_udp_port: bool,
    /// The port of its object store, if that is known.
    pub s3_port: Option<u16>,
    pub firewall: Option<Firewall>,
}

/// A machine's clock, relative to that of this computer.
#[derive(Clone, Copy, Default)]
pub struct Clock {
    ahead_ms: i64,
    error_ms: i64,
}

/// What was seen on one machine.
pub struct Observation {
    pub station: Station,
    /// Whether the command is about it. Faults between other machines do not stop the command.
    pub is_subject: bool,
    pub clock: Clock,
    pub arrivals: Arrivals,
}

/// The findings about one machine.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Verdict {
    /// The paths to it that the cluster cannot do without.
    pub blocked: Vec<String>,
    pub wrong_clock: Option<String>,
    pub warnings: Vec<String>,
    /// The commands that would open its firewall.
    pub rules: Vec<String>,
}

impl Clock {
    /// Takes the machine's time, which it has read between this computer's `asked_ms` and `answered_ms`.
    pub fn new(asked_ms: u64, time_ms: u64, answered_ms: u64) -> Clock {
        let error_ms = (answered_ms.saturating_sub(asked_ms) / 2) as i64;
        Clock { ahead_ms: time_ms as i64 - asked_ms as i64 - error_ms, error_ms }
    }

    /// Describes the difference, if it is certain to reach `limit_ms`.
    fn skew(self, other: Clock, limit_ms: i64) -> Option<String> {
        let ahead_ms = self.ahead_ms - other.ahead_ms;
        let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
        (ahead_ms.abs() - self.error_ms - other.error_ms >= limit_ms)
            .then(|| format!("{} s {direction}", ahead_ms.abs() / 1_000))
    }
}

impl Station {
    /// Returns the addresses of `to` that this machine needs, and that can be tested.
    pub fn targets(&self, to: &Station) -> Vec<SocketAddr> {
        let is_needed = |port: &u16| match *port {
            PEER_PORT => self.is_member && to.is_member,
            CLIENT_PORT => to.is_member,
            S3_PORT | EARLIER_S3_PORT => to.is_member && to.s3_port == Some(*port),
            _ => true,
        };
        let ports = to.tcp_ports.iter().copied().filter(is_needed);
        ports.map(|port| SocketAddr::new(to.address, port)).collect()
    }
}

/// Gives the machines that have no node yet the port of a member's object store, or else `founding`.
pub fn share_s3_port(all: &mut [Observation], founding: Option<u16>) {
    let port = all.iter().find_map(|one| one.station.s3_port).or(founding);
    all.iter_mut().for_each(|one| one.station.s3_port = one.station.s3_port.or(port));
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

/// Adds the findings about one path, and returns whether it has any.
fn judge_path(from: &Observation, to: &Observation, verdict: &mut Verdict) -> bool {
    let targets = from.station.targets(&to.station).into_iter();
    let closed = targets.filter(|target| !from.arrivals.accepted.contains(target));
    let (relay, needed): (Vec<u16>, Vec<u16>) =
        closed.map(|target| target.port()).partition(|port| *port == DYNAMIC_PORTS.0);
    let lacks_udp = to.station.has_udp_port && !to.arrivals.heard.contains(&from.station.address);
    let tcp = (!needed.is_empty()).then(|| format!("TCP {}", list(&needed)));
    let ports =
        Vec::from_iter(tcp.into_iter().chain(lacks_udp.then(|| format!("UDP {PEER_PORT}"))));
    if ports.is_empty() {
        return false;
    }
    let Station { name, address, .. } = &to.station;
    let text = format!(
        "{} cannot reach {name} at {address} on {}",
        from.station.name,
        ports.join(" and ")
    );
    match needed.is_empty() && relay.is_empty() {
        true => verdict.warnings.push(format!("{text}, so containers will use the slower relay")),
        false => verdict.blocked.push(text),
    }
    true
}

/// Compares with the median, so that the odd one out is named.
fn judge_clock(one: &Observation, all: &[Observation], verdict: &mut Verdict) {
    let mut sorted = Vec::from_iter(all);
    sorted.sort_by_key(|other| other.clock.ahead_ms);
    let name = &one.station.name;
    let median = sorted[sorted.len() / 2];
    let describe = |skew: String, other: &str| {
        format!(
            "the clock of {name} is {skew} that of {other}: synchronize the wrong one, for example \
             with `timedatectl set-ntp true`"
        )
    };
    let against_median = |limit_ms| {
        one.clock.skew(median.clock, limit_ms).map(|skew| describe(skew, &median.station.name))
    };
    verdict.wrong_clock =
        against_median(SKEW_MAX_MS).filter(|_| one.is_subject || median.is_subject);
    let against_own = || one.clock.skew(Clock::default(), SKEW_MAX_MS);
    let warning = against_median(SKEW_WARNING_MS)
        .or_else(|| against_own().map(|skew| describe(skew, "this computer")));
    verdict.warnings.extend(warning.filter(|_| verdict.wrong_clock.is_none()));
}

/// Returns a verdict for each machine.
pub fn judge(all: &[Observation]) -> Vec<Verdict> {
    let judge_one = |to: &Observation| {
        let mut verdict = Verdict::default();
        let mut shut_out = Vec::new();
        for from in all.iter().filter(|from| from.station.address != to.station.address) {
            if (from.is_subject || to.is_subject) && judge_path(from, to, &mut verdict) {
                shut_out.push(from.station.address);
            }
        }
        judge_clock(to, all, &mut verdict);
        if let Some(mut firewall) = to.station.firewall {
            firewall.admits_web |= !to.is_subject;
            verdict.rules = firewall.commands(&shut_out, to.station.s3_port);
            verdict.warnings.extend((!firewall.admits_web).then(|| {
                format!("the firewall of {} has no rule for port 80 or 443", to.station.name)
            }));
        }
        verdict
    };
    all.iter().map(judge_one).collect()
}

/// Returns the ports on which the machines call each other, by protocol.
pub fn cluster_ports(s3_port: Option<u16>) -> [(&'static str, Vec<String>); 2] {
    let (first, last) = DYNAMIC_PORTS;
    let s3_ports = s3_port.map_or(vec![S3_PORT, EARLIER_S3_PORT], |port| vec![port]);
    let mut tcp = vec![format!("{WORKER_PORT}-{PEER_PORT}")];
    tcp.extend(s3_ports.iter().map(u16::to_string).chain([format!("{first}-{last}")]));
    [("tcp", tcp), ("udp", vec![PEER_PORT.to_string()])]
}

/// Returns the rules for a firewall that the command cannot see.
pub fn cloud_rules(all: &[Observation]) -> String {
    let addresses = list(all.iter().map(|one| one.station.address));
    let s3_port = all.iter().find_map(|one| one.station.s3_port);
    let [tcp, udp] = cluster_ports(s3_port).map(|(_, ports)| list(ports));
    format!(
        "In a cloud's firewall or security group, or in your own rules, admit:\n  \
         from {addresses}: TCP {tcp} and UDP {udp}\n  \
         from anywhere: TCP 80 and 443"
    )
}

#[cfg(test)]
mod tests {
    use super::super::firewall::Kind;
    use super::*;

    fn address(index: usize) -> IpAddr {
        IpAddr::from([10, 0, 0, index as u8 + 1])
    }

    /// Returns new machines between which everything passes.
    fn machines(names: &str) -> Vec<Observation> {
        let ports = BTreeSet::from([2378, 2379, 2380, 2382, 9000, 23_000]);
        let heard = BTreeSet::from_iter((0..names.len()).map(address));
        let targets = |ip: &IpAddr| Vec::from_iter(ports.iter().map(|p| SocketAddr::new(*ip, *p)));
        let machine = |(index, name): (usize, char)| Observation {
            station: Station {
                name: name.into(),
                address: address(index),
                is_member: index < 3,
                tcp_ports: ports.clone(),
                has_udp_port: true,
                s3_port: Some(9000),
                firewall: None,
            },
            is_subject: true,
            clock: Clock::default(),
            arrivals: Arrivals {
                accepted: heard.iter().flat_map(targets).collect(),
                heard: heard.clone(),
            },
        };
        names.chars().enumerate().map(machine).collect()
    }

    fn close(all: &mut [Observation], from: usize, to: usize, port: u16) {
        all[from].arrivals.accepted.remove(&SocketAddr::new(address(to), port));
    }

    fn is_clean(all: &[Observation]) -> bool {
        judge(all).iter().all(|verdict| *verdict == Verdict::default())
    }

    #[test]
    fn only_needed_and_tested_paths_of_new_machines_count() {
        let mut all = machines("abcd");
        close(&mut all, 3, 0, 2380);
        close(&mut all, 0, 3, 2379);
        close(&mut all, 0, 1, 23_000);
        close(&mut all, 0, 2, 9000);
        all[2].station.tcp_ports.remove(&9000);
        close(&mut all, 1, 0, 2379);
        (all[0].is_subject, all[1].is_subject) = (false, false);
        assert!(is_clean(&all));
        close(&mut all, 3, 0, 9000);
        assert_eq!(judge(&all)[0].blocked, ["d cannot reach a at 10.0.0.1 on TCP 9000"]);
    }

    #[test]
    fn new_machine_needs_only_the_object_store_port_of_its_cluster() {
        for (existing, needed) in [(Some(9000), 9000), (None, 2382)] {
            let mut all = machines("ab");
            (all[0].station.s3_port, all[1].station.s3_port) = (existing, None);
            share_s3_port(&mut all, Some(S3_PORT));
            close(&mut all, 0, 1, 2382);
            close(&mut all, 0, 1, 9000);
            let expected = format!("a cannot reach b at 10.0.0.2 on TCP {needed}");
            assert_eq!(judge(&all)[1].blocked, [expected]);
        }
    }

    #[test]
    fn missing_udp_stops_the_command_only_without_the_relay() {
        let mut all = machines("ab");
        all[1].arrivals.heard.clear();
        all[1].station.firewall = Some(Firewall { kind: Kind::Ufw, admits_web: true });
        let verdict = judge(&all).remove(1);
        assert!(verdict.blocked.is_empty() && verdict.warnings[0].contains("relay"));
        assert_eq!(verdict.rules[1..], ["ufw allow from 10.0.0.1 to any port 2380 proto udp"]);
        close(&mut all, 0, 1, 23_000);
        assert_eq!(judge(&all)[1].blocked, ["a cannot reach b at 10.0.0.2 on UDP 2380"]);
    }

    #[test]
    fn odd_clock_is_named_unless_the_network_could_explain_it() {
        let mut all = machines("abc");
        all[0].clock = Clock::new(10_000, 10_000, 16_000);
        assert!(is_clean(&all));
        all[0].clock = Clock::new(10_000, 5_000, 10_100);
        let verdicts = judge(&all);
        assert!(verdicts[0].warnings[0].starts_with("the clock of a is 5 s behind"));
        assert!(verdicts[0].wrong_clock.is_none() && verdicts[1] == Verdict::default());
        all[0].clock = Clock::new(0, 7_200_000, 0);
        assert!(judge(&all)[0].wrong_clock.as_ref().unwrap().contains("7200 s ahead of"));
        assert!(judge(&all[..1])[0].warnings[0].contains("this computer"));
    }
}
