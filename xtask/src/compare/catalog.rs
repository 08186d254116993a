//! The list of benchmarks, and the command that runs one or all of them.

use super::{
    baseline, consul, containers, dashboards, deletion, deploys, etcd, etcd_extras, idle, locks,
    many_keys, mapreduce, objects, outages, protocols, proxies, recording, restic, scheduler,
    series, sizes, standby, summary, takeover, word_count, zookeeper,
};
use Runner::{Plain, WithArgs};
use std::path::Path;
use std::time::Instant;

enum Runner {
    Plain(fn(&Path) -> Result<(), String>),
    /// The usage of the optional arguments, and the function that takes them.
    WithArgs(&'static str, fn(&Path, &[&str]) -> Result<(), String>),
}

/// A name, a description, and the code.
type Benchmark = (&'static str, &'static str, Runner);

const SECONDS: &str = "[--seconds S]";
const ETCD: &str = "[--short] [--seconds S]";
const RESTIC: &str = "[--nodes N --keys N --objects N --mib N --runs N --seconds S]";
const INTERFACES: &str = "[--applications FEW MANY --top N --save FILE]";
const EVENTS: &str = "[--lines N... --rounds N --skip-merges --save FILE]";
const SCHEDULER: &str = "[--workers N --tasks N --deploys N --placements N]";

/// Each of these writes the section of the same name on the performance page.
const BENCHMARKS: &[Benchmark] = &[
    ("etcd", "keys vs. etcd, also with TLS and users", WithArgs(ETCD, etcd::etcd)),
    ("etcd-extras", "restarts and failovers", Plain(etcd_extras::etcd_extras)),
    ("many-keys", "ten million keys vs. etcd", WithArgs(SECONDS, many_keys::many_keys)),
    ("deletion", "deleting a million keys vs. etcd", Plain(deletion::deletion)),
    ("sizes", "large workloads vs. etcd", WithArgs("[ROW...]", sizes::sizes)),
    ("takeover", "migrating from etcd and back", Plain(takeover::takeover)),
    ("zookeeper", "znodes vs. ZooKeeper", WithArgs(SECONDS, zookeeper::zookeeper)),
    ("locks", "Synod's lock API vs. ZooKeeper", WithArgs(SECONDS, locks::locks)),
    ("consul", "keys vs. Consul", WithArgs(SECONDS, consul::consul)),
    ("objects", "objects vs. MinIO", Plain(objects::objects)),
    ("restic", "backups vs. restic", WithArgs(RESTIC, restic::restic)),
    ("proxies", "load balancing vs. HAProxy and nginx", Plain(proxies::proxies)),
    ("docker", "an application and Redis vs. Docker (needs root)", Plain(containers::docker)),
    ("visitors", "HTTPS vs. HAProxy and Traefik (needs root)", Plain(containers::visitors)),
    ("containers", "container calls vs. HAProxy (needs root)", Plain(containers::containers)),
    ("machines", "container calls between machines (needs root)", Plain(containers::machines)),
    ("footprint", "the cost of applications vs. Docker (needs root)", Plain(containers::footprint)),
    ("sampling", "the cost of sampling threads (needs root)", Plain(containers::sampling)),
    ("redeploy", "a large image's update vs. Swarm (needs root)", Plain(containers::redeploy)),
    ("deploys", "updates and faults vs. Docker Swarm (needs root)", Plain(deploys::deploys)),
    ("outages", "load balancing while an instance fails", Plain(outages::outages)),
    ("standby", "failover of an active/passive service", Plain(standby::standby)),
    ("series", "monitoring vs. Prometheus and VictoriaMetrics", Plain(series::series)),
    ("dashboards", "dashboard queries vs. Prometheus", Plain(dashboards::dashboards)),
    ("events", "events vs. VictoriaLogs (needs root)", WithArgs(EVENTS, containers::events)),
    ("sort", "MapReduce vs. sort", WithArgs("[MIB]", mapreduce::sort)),
    ("words", "MapReduce vs. Hadoop and Spark", WithArgs("[MB...]", word_count::word_count)),
    ("scheduler", "placing tasks vs. Nomad", WithArgs(SCHEDULER, scheduler::scheduler)),
    ("recording", "the cost of service metrics", WithArgs(SECONDS, recording::recording)),
    ("idle", "the cost of an idle `synod up`", Plain(idle::idle)),
    ("age", "a machine after a year's work (needs root)", Plain(containers::age)),
    (
        "interfaces",
        "all that users call (needs root)",
        WithArgs(INTERFACES, containers::interfaces),
    ),
    ("sessions", "the cost of idle sessions", Plain(idle::sessions)),
    ("summary", "the summary and chart of the other tables", Plain(summary::summary)),
];

/// `cargo xtask compare`.
pub fn run(root: &Path, args: &[&str]) -> Result<(), String> {
    match args {
        [] => {
            print!("{}", usage());
            Ok(())
        }
        ["all"] => run_all(root, BENCHMARKS),
        ["older", program] => baseline::older(root, program),
        ["protocols", rest @ ..] => protocols::protocols(root, rest),
        [name, rest @ ..] => match BENCHMARKS.iter().find(|(known, ..)| known == name) {
            Some(benchmark) => run_one(root, benchmark, rest),
            None => Err(format!("cannot run {:?}. Usage:\n\n{}", args.join(" "), usage())),
        },
    }
}

fn run_one(root: &Path, (name, _, runner): &Benchmark, args: &[&str]) -> Result<(), String> {
    match runner {
        WithArgs(_, run) => run(root, args),
        Plain(run) if args.is_empty() => run(root),
        Plain(_) => Err(format!("compare {name} takes no arguments")),
    }
}

/// Continues after a failure, so that one missing peer does not waste an unattended run.
fn run_all(root: &Path, benchmarks: &[Benchmark]) -> Result<(), String> {
    let mut failed = Vec::new();
    for benchmark @ (name, ..) in benchmarks {
        let started = Instant::now();
        match run_one(root, benchmark, &[]) {
            Ok(()) => eprintln!("compare {name} took {} s", started.elapsed().as_secs()),
            Err(error) => {
                eprintln!("compare {name} failed: {error}");
                failed.push(*name);
            }
        }
    }
    match failed.is_empty() {
        true => Ok(()),
        false => Err(format!("these tables were not updated: {}", failed.join(", "))),
    }
}

fn usage() -> String {
    let line = |(name, description, runner): &Benchmark| match runner {
        Plain(_) => format!("  {name:<14} {description}\n"),
        WithArgs(args, _) => format!("  {name:<14} {description} {args}\n"),
    };
    format!(
        "cargo xtask compare NAME\n\nThese rewrite their tables in {}:\n\n{}  \
         all            all of the above\n\nOther benchmarks:\n\n  \
         protocols      the three consensus protocols, for docs/internals/protocols.md {SECONDS}\n  \
         older PROGRAM  the cost of a request vs. another Synod binary\n",
        super::PAGES_DIR,
        BENCHMARKS.iter().map(line).collect::<String>()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn benchmarks_match_the_sections_of_the_page() {
        let dir = crate::root().join(crate::compare::PAGES_DIR);
        let pages =
            crate::compare::PAGES.map(|name| std::fs::read_to_string(dir.join(name)).unwrap());
        let markers = pages
            .iter()
            .flat_map(|page| page.lines())
            .filter_map(|line| line.strip_prefix("<!-- compare "));
        let sections: BTreeSet<_> = markers.filter_map(|m| m.strip_suffix(": begin -->")).collect();
        assert_eq!(sections, BENCHMARKS.iter().map(|(name, ..)| *name).collect());
    }

    #[test]
    fn all_continues_after_a_failure_and_names_each() {
        let fail = || Plain(|_| Err("no peer".into()));
        let benchmarks = [("a", "", fail()), ("b", "", Plain(|_| Ok(()))), ("c", "", fail())];
        let error = run_all(Path::new("."), &benchmarks).unwrap_err();
        assert_eq!(error, "these tables were not updated: a, c");
    }
}
