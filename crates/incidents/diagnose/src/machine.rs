//! Detects problems with a node's machine: CPU, memory, file descriptors and clocks.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, Warning, reporting};
use crate::load;
use crate::signals::{Node, Signals};

/// The fraction of time by which the core's ticks are late when the process is CPU-starved. It is
/// 0.02 with one compiler per CPU, and 0.5 with eight programs per CPU.
const STARVED_RATIO: f64 = 0.3;
/// A node that uses less of one CPU than this is not the source of its machine's load.
const OWN_LOAD: f64 = 0.25;
/// A cluster is idle below these rates: log writes per three seconds, and requests per second.
const IDLE_WRITES: u64 = 10;
const IDLE_WRITES_IN_MS: u64 = 3_000;
const IDLE_REQUESTS: f64 = 20.0;
/// The memory pressure (fraction of time stalled) that indicates swapping.
const MEMORY_WAIT: f64 = 0.2;
/// Memory pressure counts only below this available fraction, since a small cgroup also causes
/// stalls.
const MEMORY_SCARCE: f64 = 0.25;
/// The available fraction below which memory is short.
const MEMORY_FREE_MIN: f64 = 0.03;
/// The fraction of the file descriptor limit that triggers an incident.
const FD_USAGE_MAX: f64 = 0.9;
/// A stall this long means that the process or its machine was paused.
const STALL_MS: u64 = 2_000;
/// The clock skew that triggers an incident.
const CLOCK_SKEW_MS: i64 = 2_000;

/// Returns all machine incidents.
pub(crate) fn incidents(nodes: &[Node]) -> Vec<Incident> {
    let mut found = cpu(nodes);
    found.extend(reporting(nodes).filter_map(memory));
    found.extend(reporting(nodes).filter_map(stall));
    found.extend(reporting(nodes).filter_map(open_files));
    found.extend(clock_skew(nodes));
    found.extend(clocks_back(nodes));
    found
}

/// Returns whether any node is CPU-starved.
pub(crate) fn any_starved(nodes: &[Node]) -> bool {
    reporting(nodes).any(|(_, signals)| is_starved(signals))
}

/// Returns whether a node is CPU-starved.
pub(crate) fn is_starved(signals: &Signals) -> bool {
    signals.tick_lateness >= STARVED_RATIO
}

fn incident(cause: Cause, node: &str, summary: String, impact: &str) -> Incident {
    Incident {
        cause,
        node: node.into(),
        summary,
        certainty: Certainty::Certain,
        impact: impact.into(),
        evidence: Vec::new(),
        remedy: String::new(),
        since_ms: None,
        context: Default::default(),
    }
}

/// Reports descriptor exhaustion, which stops a node from accepting clients and writing its state.
fn open_files((node, signals): (&Node, &Signals)) -> Option<Incident> {
    let (open, allowed) = signals.files?;
    if allowed == 0 || (open as f64) < allowed as f64 * FD_USAGE_MAX {
        return None;
    }
    let name = &node.name;
    let summary = format!("{name} is near its limit of open files");
    let impact = "new clients are refused, and the node exits if it cannot open its own files";
    Some(Incident {
        evidence: vec![format!("{open} of {allowed} files and connections are open")],
        remedy: format!(
            "check which client holds the connections (`ss -tnp` on the node's machine), \
             and give {name} a higher limit (LimitNOFILE in its unit, or `ulimit -n`)"
        ),
        ..incident(Cause::OpenFiles, name, summary, impact)
    })
}

fn percent(fraction: f64) -> String {
    format!("{:.0} %", fraction * 100.0)
}

/// Returns whether the process is known to use little CPU.
fn uses_little_cpu(signals: &Signals) -> bool {
    signals.cpu_used.is_some_and(|used| used < OWN_LOAD)
}

/// Returns whether the cluster is nearly idle, so that a busy machine has no impact yet.
pub(crate) fn is_idle(nodes: &[Node]) -> bool {
    let writes =
        |s: &Signals| s.writes * IDLE_WRITES_IN_MS / s.writes_window_ms.max(IDLE_WRITES_IN_MS);
    reporting(nodes)
        .all(|(_, s)| uses_little_cpu(s) && writes(s) < IDLE_WRITES && s.requests < IDLE_REQUESTS)
}

/// Reports CPU starvation per node, or one overload incident if most nodes are starved.
fn cpu(nodes: &[Node]) -> Vec<Incident> {
    if is_idle(nodes) {
        return Vec::new();
    }
    let starved: Vec<(&Node, &Signals)> = reporting(nodes).filter(|(_, s)| is_starved(s)).collect();
    let evidence = |(node, signals): &(&Node, &Signals)| {
        let starved = percent(signals.tick_lateness);
        let waits = percent(signals.cpu_wait);
        format!(
            "{} waits for a CPU {starved} of the time; CPU pressure on its machine is {waits}",
            node.name
        )
    };
    if starved.len() > 1 && starved.len() * 2 > reporting(nodes).count() {
        let caused_by_other_programs = starved.iter().all(|(_, signals)| uses_little_cpu(signals));
        let summary = if caused_by_other_programs {
            "Other programs are using the nodes' CPUs"
        } else {
            "The load exceeds the nodes' CPU capacity"
        };
        let impact = "all requests are slow, and the leader may change";
        let (client_evidence, remedy) = load::dominant_client(&reporting(nodes).collect::<Vec<_>>()).filter(|_| !caused_by_other_programs).unwrap_or_else(|| {
            let remedy = "check the requests with `synod top`, and what else runs on these machines; or add CPUs";
            (Vec::new(), remedy.into())
        });
        return vec![Incident {
            evidence: starved.iter().map(evidence).chain(client_evidence).collect(),
            remedy,
            ..incident(Cause::Overload, "", summary.into(), impact)
        }];
    }
    let to_incident = |reporter: &(&Node, &Signals)| {
        let name = &reporter.0.name;
        let summary = format!("{name} is short of CPU");
        let impact =
            format!("requests through {name} are slow; if it is the leader, all writes are");
        // On an idle node, any client would account for all of the request time.
        let client_evidence =
            load::dominant_client(&[*reporter]).filter(|_| reporter.1.requests >= load::RATE_MIN);
        let client_evidence = client_evidence.map_or(Vec::new(), |(lines, _)| lines);
        Incident {
            evidence: [vec![evidence(reporter)], client_evidence].concat(),
            remedy: format!(
                "see what else runs on {name}'s machine, or raise the limit of its container"
            ),
            ..incident(Cause::ShortOfCpu, name, summary, &impact)
        }
    };
    starved.iter().map(to_incident).collect()
}

fn memory((node, signals): (&Node, &Signals)) -> Option<Incident> {
    let available_ratio =
        signals.memory.map_or(1.0, |(free, total)| free as f64 / total.max(1) as f64);
    let is_swapping = signals.memory_wait >= MEMORY_WAIT && available_ratio < MEMORY_SCARCE;
    if !is_swapping && available_ratio >= MEMORY_FREE_MIN {
        return None;
    }
    let name = &node.name;
    Some(Incident {
        certainty: if is_swapping { Certainty::Certain } else { Certainty::Likely },
        evidence: vec![
            format!("only {} of the machine's memory is available", percent(available_ratio)),
            format!("its processes wait for memory {} of the time", percent(signals.memory_wait)),
        ],
        remedy: format!(
            "stop other programs that use memory on {name}'s machine, or lower its cache-bytes"
        ),
        ..incident(
            Cause::ShortOfMemory,
            name,
            format!("{name}'s machine is short of memory"),
            "the machine swaps or kills processes, possibly including this node",
        )
    })
}

fn stall((node, signals): (&Node, &Signals)) -> Option<Incident> {
    let name = &node.name;
    // CPU starvation also causes occasional stalls.
    (signals.stall_ms >= STALL_MS && !is_starved(signals)).then(|| Incident {
        evidence: vec![format!("its whole process was stalled for {:.1} s", signals.stall_ms as f64 / 1e3)],
        remedy: format!(
            "check what pauses {name} or its machine, such as a debugger, a VM snapshot or a live migration"
        ),
        ..incident(
            Cause::NodeStoodStill,
            name,
            format!("{name} stalled a moment ago"),
            "clients were delayed, and if the node was the leader it lost leadership",
        )
    })
}

/// Reports clock skew. Wall clocks matter for people and monitoring; leases do not depend on them.
fn clock_skew(nodes: &[Node]) -> Vec<Incident> {
    let mut offsets_ms: Vec<i64> = reporting(nodes).map(|(node, _)| node.ahead_ms).collect();
    offsets_ms.sort_unstable();
    let Some(&median) = offsets_ms.get(offsets_ms.len().saturating_sub(1) / 2) else {
        return Vec::new();
    };
    let to_incident = |(node, _): (&Node, &Signals)| {
        let skew_ms = node.ahead_ms - median;
        let name = &node.name;
        let seconds = skew_ms.abs() as f64 / 1e3;
        let direction = if skew_ms > 0 { "ahead of" } else { "behind" };
        (skew_ms.abs() >= CLOCK_SKEW_MS).then(|| Incident {
            evidence: vec![format!(
                "its clock is {seconds:.1} s {direction} the other nodes' clocks"
            )],
            remedy: format!("check the time service (NTP) on {name}"),
            ..incident(
                Cause::ClockDiffers,
                name,
                format!("{name}'s clock is wrong"),
                "its metric samples and log lines have wrong timestamps; certificates may appear expired",
            )
        })
    };
    reporting(nodes).filter_map(to_incident).collect()
}

/// Returns the nodes whose clocks went backwards, and by how many seconds.
fn clocks_set_back(nodes: &[Node]) -> Vec<(&str, u64)> {
    let set_back = reporting(nodes)
        .filter(|(_, signals)| signals.clock_back_ms >= CLOCK_SKEW_MS.unsigned_abs());
    set_back.map(|(node, signals)| (&*node.name, signals.clock_back_ms / 1_000)).collect()
}

/// Reports when most clocks jump backwards together, which the skew check cannot detect.
fn clocks_back(nodes: &[Node]) -> Option<Incident> {
    let set_back = clocks_set_back(nodes);
    let longest = set_back.iter().map(|(_, seconds)| *seconds).max()?;
    let describe = |(name, seconds): &(&str, u64)| {
        format!("{name}'s clock is {seconds} s behind the latest time it has reported")
    };
    (set_back.len() * 2 > reporting(nodes).count()).then(|| Incident {
        evidence: set_back.iter().map(describe).collect(),
        remedy: format!(
            "check the time service (NTP) that the nodes share. If the clocks \
             are now correct, wait {longest} s until samples are accepted again"
        ),
        ..incident(
            Cause::ClocksWentBack,
            "",
            "The nodes' clocks went back".into(),
            "new metric samples are refused as too old, so graphs and alerts are not updated; keys and leases are not affected",
        )
    })
}

pub(crate) fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let starved = reporting(nodes).filter(|(_, signals)| is_starved(signals) && is_idle(nodes));
    let starved = starved.map(|(node, _)| Warning {
        summary: format!("{} is short of CPU, although it is nearly idle", node.name),
        remedy: "check what else runs on its machine before the load increases".into(),
        services: Vec::new(),
    });
    // A single clock that went backwards was probably corrected.
    let set_back = clocks_set_back(nodes).into_iter().filter(|_| clocks_back(nodes).is_none());
    let set_back = set_back.map(|(name, seconds)| Warning {
        summary: format!(
            "{name}'s clock went back: the node refuses new samples for another {seconds} s"
        ),
        remedy:
            "if its time is now correct, wait; the other nodes store the metrics in the meantime"
                .into(),
        services: Vec::new(),
    });
    starved.chain(set_back).collect()
}

#[cfg(test)]
mod tests {
    use crate::diagnosis::analyze;
    use crate::diagnosis::tests::cluster;

    #[test]
    fn write_rate_accounts_for_longer_sampling_window() {
        let count_with = |writes_in_ms| {
            let mut nodes = cluster();
            for signals in nodes.iter_mut().filter_map(|node| node.signals.as_mut()) {
                (signals.tick_lateness, signals.cpu_used) = (0.9, Some(0.04));
                (signals.writes, signals.writes_window_ms) = (15, writes_in_ms);
            }
            analyze(nodes, &[]).incidents.len()
        };
        assert_eq!([count_with(3_000), count_with(12_000)], [1, 0]);
    }

    #[test]
    fn busy_host_is_an_incident_only_under_load() {
        let diagnose_with = |writes, cpu_used| {
            let mut nodes = cluster();
            for signals in nodes.iter_mut().flat_map(|node| &mut node.signals) {
                (signals.tick_lateness, signals.writes, signals.cpu_used) =
                    (0.6, writes, Some(cpu_used));
                signals.peers.iter_mut().for_each(|peer| (peer.sent, peer.loss_rate) = (100, 0.05));
            }
            analyze(nodes, &[])
        };
        let idle = diagnose_with(0, 0.05);
        assert_eq!((idle.incidents.len(), idle.warnings.len()), (0, 3));
        assert!(diagnose_with(100, 0.05).summary.starts_with("Other programs are using"));
        assert!(diagnose_with(0, 0.9).summary.starts_with("The load exceeds"));
    }
}
