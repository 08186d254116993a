//! The fault catalogue: each fault's expected verdict, and how to inject and repair it.

use super::harness::Stage;

pub struct Fault {
    pub name: &'static str,
    /// The expected cause and location. The location is `leader`, `follower`, `link` (between the
    /// followers), or a name.
    pub cause: &'static str,
    pub location: &'static str,
    pub make: fn(&mut Stage),
    pub mend: fn(&mut Stage),
}

const fn fault(
    name: &'static str,
    (cause, place): (&'static str, &'static str),
    inject: fn(&mut Stage),
    mend: fn(&mut Stage),
) -> Fault {
    Fault { name, cause, location: place, make: inject, mend }
}

/// The faults that run by default.
pub const DEFAULT_CASES: [&str; 5] =
    ["slow disk", "killed leader", "paused follower", "cut link", "service with its database"];

pub const FAULTS: &[Fault] = &[
    fault(
        "slow disk",
        ("slow disk", "follower"),
        |s| s.inject_faults(s.follower, [250, 0, 0]),
        Stage::recover,
    ),
    fault(
        "slow disk of the leader",
        ("slow disk", "leader"),
        |s| s.inject_faults(s.leader, [250, 0, 0]),
        Stage::recover,
    ),
    fault(
        "disk that fails a sync",
        ("node ended", "follower"),
        |s| s.inject_faults(s.follower, [0, 1, 0]),
        Stage::started_again,
    ),
    fault(
        "disk nearly full",
        ("disk nearly full", "follower"),
        |s| s.disks[s.follower].resize("900m"),
        |s| s.disks[s.follower].resize("16g"),
    ),
    fault(
        "clock that jumps",
        ("clock differs", "follower"),
        |s| s.inject_faults(s.follower, [0, 0, 37]),
        Stage::recover,
    ),
    fault("cut link", ("link cut", "link"), |s| s.link(1.0, 0), Stage::recover),
    fault(
        "link cut in one direction",
        ("link cut", "link"),
        |s| s.cluster.wire().rule(s.follower, s.other, 1.0, 0),
        Stage::recover,
    ),
    fault("link that loses packets", ("packets lost", "link"), |s| s.link(0.1, 0), Stage::recover),
    fault(
        "node whose network loses packets",
        ("packets lost", "follower"),
        |s| {
            s.link(0.1, 0);
            s.cluster.wire().rule_both(s.follower, s.leader, 0.1, 0);
        },
        Stage::recover,
    ),
    fault(
        "link that loses large packets",
        ("large packets lost", "link"),
        |s| s.cluster.wire().limit_mtu(s.follower, s.other, 1_000),
        Stage::recover,
    ),
    fault(
        "followers with each other's address",
        ("wrong address", "link"),
        Stage::swap,
        Stage::swap,
    ),
    fault(
        "all clocks go back",
        ("clocks went back", ""),
        |s| (0..3).for_each(|i| s.inject_faults(i, [0, 0, -300])),
        Stage::recover,
    ),
    fault("inodes used up", ("inodes used up", "follower"), Stage::exhaust_inodes, Stage::tidy),
    fault(
        "check that flaps",
        ("check flaps", "web"),
        |s| s.service("web", "w1", "test $(($(date +%s%N) / 1300000000 % 2)) = 0", &[]),
        Stage::stop_fault,
    ),
    fault("slow link", ("slow link", "link"), |s| s.link(0.0, 90), Stage::recover),
    fault(
        "leader that is cut off",
        ("leader down", "leader"),
        |s| {
            s.cluster.wire().rule_both(s.leader, s.follower, 1.0, 0);
            s.cluster.wire().rule_both(s.leader, s.other, 1.0, 0);
        },
        Stage::recover,
    ),
    fault(
        "paused follower",
        ("node stands still", "follower"),
        |s| s.cluster.signal(s.follower, "-STOP"),
        |s| s.cluster.signal(s.follower, "-CONT"),
    ),
    fault(
        "paused leader",
        ("node stands still", "leader"),
        |s| s.cluster.signal(s.leader, "-STOP"),
        |s| s.cluster.signal(s.leader, "-CONT"),
    ),
    fault(
        "killed follower",
        ("node down", "follower"),
        |s| s.cluster.kill(s.follower),
        Stage::started_again,
    ),
    fault(
        "killed leader",
        ("leader down", "leader"),
        |s| s.cluster.kill(s.leader),
        Stage::started_again,
    ),
    fault(
        "two nodes killed",
        ("no quorum", ""),
        |s| {
            s.cluster.kill(s.leader);
            s.cluster.kill(s.follower);
        },
        Stage::started_again,
    ),
    fault(
        "node that may use little of a processor",
        ("short of CPU", "follower"),
        |s| s.starve_cpu(s.follower),
        Stage::remove_cgroup,
    ),
    fault(
        "client that does not read",
        ("client does not read", "leader"),
        Stage::deaf,
        Stage::stop_fault,
    ),
    fault(
        "client that dies with its leases",
        ("leases ended", ""),
        Stage::leases,
        Stage::stop_fault,
    ),
    fault(
        "client that renews too late",
        ("leases renewed late", "client"),
        Stage::renew_late,
        Stage::stop_fault,
    ),
    fault(
        "many writers of one counter",
        ("writes collide", "counter"),
        Stage::collide,
        Stage::stop_fault,
    ),
    fault(
        "locks taken in different orders",
        ("deadlock", ""),
        |s| {
            s.locks("left", "right");
            s.locks("right", "left");
        },
        Stage::stop_fault,
    ),
    fault("keyspace at its quota", ("quota used up", ""), Stage::fill, Stage::empty),
    fault(
        "service with its database",
        ("service down", "db"),
        |s| {
            s.service("db", "d1", "false", &[]);
            s.service("web", "w1", "false", &["--needs", "db"]);
        },
        Stage::stop_fault,
    ),
    fault(
        "bad version",
        ("bad version", "web"),
        |s| {
            s.service("web", "w1", "false", &["--release", "1.8"]);
            s.service("web", "w2", "false", &["--release", "1.8"]);
            s.service("web", "w3", "true", &["--release", "1.7"]);
        },
        Stage::stop_fault,
    ),
];
