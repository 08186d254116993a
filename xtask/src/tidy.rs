//! Checks beyond the compiler: crate layering, banned calls in pure crates,
//! `ARCHITECTURE.md`, log statements and links.

mod advice;
mod facts;
mod versions;

use crate::log_lint;
use crate::manual::links;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The layers from the bottom up, with their crates. A crate may depend on those of any earlier layer.
#[rustfmt::skip]
const LAYERS: &[(&str, &[&str])] = &[
    // Libraries that all others may use.
    ("0", &[
        "advice", "base", "facts", "formats", "masking", "task",
    ]),
    // Pure cores.
    ("1", &[
        "call-parser", "consensus", "diagnose", "diagnose-comparison", "diagnose-databases", "diagnose-ranker",
        "events", "forecast", "jobs-logs", "jobs-network", "jobs-placement", "jobs-samples", "kv-coordination",
        "kv-state", "kv-twophase",
        "logql", "mapreduce", "monitor-rules", "notify", "oci", "promql", "proxy-balance",
        "public-dns", "s3-md5", "s3-placement",
    ]),
    // Storage, formats and the machine.
    ("2", &[
        "api-proto", "clock", "diagnose-recorder", "disk", "event-store", "http-client", "kv-store", "metrics",
        "monitor-config", "process", "s3-records", "tls", "tsdb", "volume-archive", "wal",
    ]),
    // The replicated keyspace, the HTTP server, and the clients of the keyspace and of S3.
    ("3", &[
        "client", "health", "http", "jobs-relay", "jobs-router", "kv-replica", "kv-runtime",
        "kv-services", "s3-client",
    ]),
    // Records: what commands and nodes exchange. They call nothing.
    ("4a", &[
        "api-records", "jobs-records",
    ]),
    // Clients: they call a cluster, and decide nothing.
    ("4b", &[
        "cli-base", "event-client", "jobs-client", "jobs-images",
    ]),
    // Decisions: pure code that turns records into writes.
    ("4c", &[
        "adoption", "availability", "compose", "jobs", "jobs-rules", "remedies", "sim",
    ]),
    // Parts: stores and work that services use.
    ("4d", &[
        "backup", "changes", "diagnose-collector", "event-service", "jobs-containers", "jobs-output", "jobs-sampler",
        "jobs-secrets", "migrations", "monitor", "resources", "s3", "supervisor",
    ]),
    // Services: APIs, loops and operations. Only programs use them.
    ("4e", &[
        "api-consul", "api-etcd", "api-jobs", "api-loki", "api-otlp", "api-zookeeper",
        "backup-service", "console", "diagnose-services", "forecast-service", "jobs-agent", "join",
        "mapreduce-runner", "monitor-service", "notify-service", "operations", "proxy", "public-dns-service",
        "testkit",
    ]),
    // Programs: commands, and the wiring of a node.
    ("5", &[
        "bench", "cli", "cli-backup", "cli-operations", "cli-tools", "mcp", "server", "setup",
        "synod",
    ]),
    // The automation.
    ("6", &[
        "xtask",
    ]),
];

/// The dependencies within one layer.
const WITHIN_LAYERS: &[(&str, &[&str])] = &[
    ("facts", &["advice", "base"]),
    ("diagnose", &["forecast"]),
    ("diagnose-comparison", &["call-parser", "diagnose", "events", "jobs-logs"]),
    ("diagnose-databases", &["call-parser"]),
    ("diagnose-ranker", &["diagnose"]),
    ("events", &["logql"]),
    ("jobs-samples", &["events"]),
    ("kv-coordination", &["kv-state"]),
    ("kv-twophase", &["kv-state"]),
    ("logql", &["promql"]),
    ("monitor-rules", &["logql", "promql"]),
    ("diagnose-recorder", &["disk"]),
    ("event-store", &["disk"]),
    ("http-client", &["tls"]),
    ("kv-store", &["disk"]),
    ("s3-records", &["clock"]),
    ("tsdb", &["wal"]),
    ("kv-runtime", &["kv-replica"]),
    ("kv-services", &["kv-replica", "kv-runtime"]),
    ("adoption", &["compose"]),
    ("jobs", &["jobs-rules"]),
    ("remedies", &["jobs"]),
    ("backup", &["s3"]),
    ("event-service", &["jobs-secrets"]),
    ("jobs-sampler", &["jobs-containers"]),
    ("cli", &["cli-operations"]),
    ("cli-backup", &["cli", "cli-tools", "server", "setup"]),
    ("cli-tools", &["cli", "server"]),
    ("setup", &["cli-operations"]),
    ("synod", &["bench", "cli", "cli-backup", "cli-tools", "mcp", "server", "setup"]),
];

/// Crates that use no clock, entropy, socket, file or thread.
pub const PURE: &[&str] = &[
    "base",
    "advice",
    "formats",
    "facts",
    "masking",
    "consensus",
    "kv-state",
    "kv-coordination",
    "promql",
    "logql",
    "monitor-rules",
    "kv-replica",
    "sim",
    "events",
    "jobs-logs",
    "jobs-network",
    "jobs-placement",
    "jobs-records",
    "jobs-rules",
    "jobs-samples",
    "s3-placement",
    "s3-md5",
    "oci",
    "compose",
    "adoption",
    "availability",
    "kv-twophase",
    "diagnose",
    "diagnose-comparison",
    "diagnose-databases",
    "diagnose-ranker",
    "forecast",
    "remedies",
    "resources",
    "notify",
    "proxy-balance",
    "public-dns",
    "call-parser",
    "mapreduce",
];

/// Names banned in pure crates, with the reasons.
const BANNED: [(&str, &str); 13] = [
    ("Timestamp::now", "time comes in as a Tick"),
    ("Zoned::now", "time comes in as a Tick"),
    ("std::time", "time comes in as a Tick"),
    ("Instant::now", "time comes in as a Tick"),
    ("SystemTime", "time comes in as a Tick"),
    ("std::fs", "files belong to the host"),
    ("std::net", "sockets belong to the host"),
    ("std::thread", "threads belong to the host"),
    ("synod_task::", "runtimes belong to the host"),
    ("tokio", "runtimes belong to the host"),
    ("HashMap::new", "its order differs from run to run: BTreeMap"),
    ("thread_rng", "randomness is seeded: synod_base::Rng"),
    ("getrandom::", "randomness is seeded: synod_base::Rng"),
];

/// The pure core of `crates/apps/jobs`. It also leaves logging to its callers.
const JOBS_MODEL: &str = "crates/apps/jobs/src/model/";

/// The pure core of `crates/data/operations`.
const OPERATIONS_MODEL: &str = "crates/data/operations/src/model/";

/// The records leave logging to their callers too, who use the one function in [`JOBS_EVENT_LOG`].
const JOBS_RECORDS: &str = "crates/apps/jobs-records/src/";
const JOBS_EVENT_LOG: &str = "crates/apps/jobs-records/src/event_log.rs";

/// The root of the job client. `crates/apps/jobs` re-exports it, and its model must not import from it.
const JOBS_CLIENT: &str = "crates/apps/jobs-client/src/lib.rs";

/// Crates that the client must not contain. Each server's crate is one of these, or depends on one.
const NOT_FOR_CLIENTS: [&str; 8] = [
    "synod-consensus",
    "synod-jobs",
    "synod-jobs-output",
    "synod-jobs-router",
    "synod-kv-store",
    "synod-mapreduce",
    "synod-metrics",
    "synod-wal",
];

/// Runs all checks. The error lists every finding.
pub fn run(root: &Path) -> Result<(), String> {
    let mut findings = Vec::new();
    check_layers(root, &mut findings)?;
    check_shared_build(root, &mut findings)?;
    check_client(root, &mut findings)?;
    let fields = log_lint::documented_fields(root)?;
    let mut used = BTreeSet::new();
    let jobs_client = std::fs::read_to_string(root.join(JOBS_CLIENT))
        .map_err(|e| format!("{JOBS_CLIENT}: {e}"))?;
    let pages = links::read_pages(root)?;
    for file in sources(root) {
        let text =
            std::fs::read_to_string(&file).map_err(|e| format!("{}: {e}", file.display()))?;
        let name = file.strip_prefix(root).unwrap_or(&file).display().to_string();
        check_banned(&name, &text, &mut findings);
        check_jobs_imports(&name, &text, &jobs_client, &mut findings);
        advice::check(&name, &text, &mut findings);
        facts::check(&name, &text, &mut findings);
        findings.extend(links::broken_mentions(&name, &text, &pages));
        log_lint::check(&name, &text, &fields, &mut used, &mut findings);
    }
    log_lint::check_unused(&fields, &used, &mut findings);
    check_architecture(root, &mut findings)?;
    check_traps(root, &mut findings)?;
    versions::check(root, &mut findings)?;
    crate::licences::check(root, &mut findings)?;
    links::check(root, &pages, &mut findings)?;
    findings.extend(crate::manual::settings::write(root, true).err());
    findings.extend(crate::dashboards::write(root, true).err());
    findings.extend(crate::proto::check(root).err());
    if findings.is_empty() {
        return Ok(());
    }
    Err(format!("tidy found {}:\n  {}", findings.len(), findings.join("\n  ")))
}

/// Returns each crate's directory, relative to the root, by the directory's name.
pub fn crate_dirs(root: &Path) -> Result<BTreeMap<String, String>, String> {
    let mut crates = BTreeMap::new();
    let mut groups = vec!["crates".to_owned()];

    while let Some(group) = groups.pop() {
        let entries = std::fs::read_dir(root.join(&group)).map_err(|e| format!("{group}: {e}"))?;
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let dir = format!("{group}/{name}");
            if entry.path().join("Cargo.toml").exists() {
                crates.insert(name, dir);
            } else if entry.path().is_dir() {
                groups.push(dir);
            }
        }
    }

    Ok(crates)
}

fn sources(root: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for dir in ["benches", "crates", "xtask", "peers", "fuzz"] {
        walk(&root.join(dir), &mut files);
    }
    files.sort();
    files
}

fn walk(dir: &Path, files: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.ends_with("target") || path.ends_with("generated") {
            // Skip generated code, and the build output of packages outside the workspace.
        } else if path.is_dir() {
            walk(&path, files);
        } else if path.extension().is_some_and(|e| e == "rs") {
            files.push(path);
        }
    }
}

fn check_layers(root: &Path, findings: &mut Vec<String>) -> Result<(), String> {
    let out = Command::new("cargo")
        .args(["metadata", "--format-version", "1", "--no-deps", "--locked"])
        .current_dir(root)
        .output()
        .map_err(|e| format!("cannot run cargo metadata: {e}"))?;
    let meta: serde_json::Value = serde_json::from_slice(&out.stdout)
        .map_err(|e| format!("cargo metadata: {e}: {}", String::from_utf8_lossy(&out.stderr)))?;
    let crates = crate_dirs(root)?;
    for name in PURE.iter().filter(|name| !crates.contains_key(**name)) {
        findings.push(format!("xtask/src/tidy.rs calls {name} pure, which does not exist"));
    }
    let packages = || meta["packages"].as_array().into_iter().flatten();
    let run: Vec<_> = packages().filter_map(|p| p["default_run"].as_str()).collect();
    if run != ["synod"] {
        findings.push(format!("`cargo run`, as the README has it, would run {run:?}: not synod"));
    }
    for package in packages() {
        let dependencies = package["dependencies"].as_array().into_iter().flatten();
        let dependencies: Vec<&str> = dependencies
            .filter(|dependency| dependency["kind"].as_str() != Some("dev"))
            .filter_map(|dependency| dependency["name"].as_str()?.strip_prefix("synod-"))
            .collect();
        let name = package["name"].as_str().unwrap_or("");
        check_dependencies(name.strip_prefix("synod-").unwrap_or(name), &dependencies, findings);
    }
    Ok(())
}

/// Returns the height and the name of a crate's layer.
fn layer_of(name: &str) -> Option<(usize, &'static str)> {
    let height = LAYERS.iter().position(|(_, crates)| crates.contains(&name))?;
    Some((height, LAYERS[height].0))
}

fn check_dependencies(name: &str, dependencies: &[&str], findings: &mut Vec<String>) {
    let Some((height, layer)) = layer_of(name) else {
        findings.push(format!("crate {name} has no layer in xtask/src/tidy.rs"));
        return;
    };
    let listed = WITHIN_LAYERS.iter().find(|(from, _)| *from == name);
    let listed: &[&str] = listed.map_or(&[], |(_, to)| to);

    for to in dependencies {
        let Some((its_height, its_layer)) = layer_of(to) else { continue };
        if its_height > height || its_height == height && !listed.contains(to) {
            findings.push(format!(
                "{name} (layer {layer}) must not depend on {to} (layer {its_layer})"
            ));
        }
    }

    for to in listed.iter().filter(|to| !dependencies.contains(to)) {
        findings
            .push(format!("{name} does not depend on {to}: remove that from xtask/src/tidy.rs"));
    }
}

/// Returns a line for each crate of a build, with its name, version and features.
fn crates_of(root: &Path, args: &[&str]) -> Result<BTreeSet<String>, String> {
    let output = Command::new("cargo")
        .args(["tree", "--locked", "--prefix", "none", "--format", "{p} {f}"])
        .args(args)
        .current_dir(root)
        .output()
        .map_err(|e| format!("cannot run cargo tree: {e}"))?;
    if !output.status.success() {
        return Err(format!("cargo tree: {}", String::from_utf8_lossy(&output.stderr)));
    }
    let text = String::from_utf8_lossy(&output.stdout).replace(" (*)", "");
    Ok(text.lines().map(str::to_owned).collect())
}

/// Checks that no dependency brings a server into the client.
fn check_client(root: &Path, findings: &mut Vec<String>) -> Result<(), String> {
    let args = ["-p", "synod", "--no-default-features", "--edges", "normal"];
    for line in crates_of(root, &args)? {
        if let Some(name) = line.split(' ').next().filter(|name| NOT_FOR_CLIENTS.contains(name)) {
            let command = format!("cargo tree {} --invert {name}", args.join(" "));
            findings
                .push(format!("the client must not contain {name}: `{command}` shows why it does"));
        }
    }
    Ok(())
}

/// Checks that tests enable no feature that `cargo run` lacks, which would compile crates twice.
fn check_shared_build(root: &Path, findings: &mut Vec<String>) -> Result<(), String> {
    let features = |edges: &str| crates_of(root, &["--workspace", "--edges", edges]);
    let run = features("normal,build")?;
    let test = features("normal,build,dev")?;
    for line in run.difference(&test) {
        let name = line.split(' ').next().unwrap_or_default();
        findings
            .push(format!("tests add features to {name}: enable them in crates/lib/testkit too"));
    }
    Ok(())
}

fn check_banned(name: &str, text: &str, findings: &mut Vec<String>) {
    let is_model = name.starts_with(JOBS_MODEL)
        || name.starts_with(OPERATIONS_MODEL)
        || name.starts_with(JOBS_RECORDS) && name != JOBS_EVENT_LOG;
    let logging = is_model.then_some(("tracing", "return a JobEvent for the caller to log"));
    let pure = is_model || PURE.iter().any(|p| name.contains(&format!("/{p}/src/")));
    // The conformance suite is test code that stores outside the crate also run.
    if !pure || name.ends_with("conformance.rs") {
        return;
    }
    let lines: Vec<&str> = text.lines().collect();
    for (number, line) in lines.iter().enumerate() {
        // Stop at an inline test module, but not at a `mod tests;` declaration.
        let next = lines.get(number + 1).is_some_and(|next| next.trim_end().ends_with('{'));
        if line.trim_start().starts_with("#[cfg(test)]") && next {
            break;
        }
        let code = line.split("//").next().unwrap_or("");
        for (call, why) in BANNED.into_iter().chain(logging) {
            if code.contains(call) {
                findings.push(format!("{name}:{}: {call} in pure code: {why}", number + 1));
            }
        }
    }
}

/// Checks that the job model imports nothing that `client`, the text of [`JOBS_CLIENT`], exports.
fn check_jobs_imports(name: &str, text: &str, client: &str, findings: &mut Vec<String>) {
    if !name.starts_with(JOBS_MODEL) {
        return;
    }

    let mut banned = BTreeSet::new();
    for export in client.split("\npub ").skip(1) {
        let path = export.split(';').next().unwrap_or("");
        let names = path.rsplit("::").next().unwrap_or("");
        banned.extend(identifiers(names.trim_start_matches("mod ")));
    }

    let lines: Vec<&str> = text.lines().map(|line| line.split("//").next().unwrap_or("")).collect();
    let code = lines.join("\n");
    let mut report = |at: usize, word: &str| {
        let line = code[..at].matches('\n').count() + 1;
        findings.push(format!("{name}:{line}: must not import from the job client: {word}"));
    };

    for (at, word) in code.match_indices("synod_jobs_client") {
        report(at, word);
    }
    for (at, prefix) in code.match_indices("crate::").chain(code.match_indices("super::")) {
        let path = code[at + prefix.len()..].split(';').next().unwrap_or("");
        let count = if path.starts_with('{') { usize::MAX } else { 1 };
        if let Some(word) = identifiers(path).take(count).find(|word| banned.contains(word)) {
            report(at, word);
        }
    }
}

fn identifiers(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Checks that every path in `ARCHITECTURE.md` exists, and that it names each directory of crates.
fn check_architecture(root: &Path, findings: &mut Vec<String>) -> Result<(), String> {
    let mut text = String::new();
    for page in
        ["ARCHITECTURE.md", "docs/internals/invariants.md", "docs/internals/request-paths.md"]
    {
        text += &std::fs::read_to_string(root.join(page)).map_err(|e| format!("{page}: {e}"))?;
    }
    let mentioned_paths: BTreeSet<&str> = text
        .split('`')
        .skip(1)
        .step_by(2)
        .filter(|p| p.contains('/') && !p.contains(' ') && !p.starts_with('/') && !p.contains("::"))
        .collect();
    for path in &mentioned_paths {
        if !root.join(path.trim_end_matches('/')).exists() {
            findings.push(format!("the architecture pages name `{path}`, which does not exist"));
        }
    }
    for dir in crate_dirs(root)?.into_values() {
        let subsystem = dir.split('/').take(2).collect::<Vec<_>>().join("/");
        if !mentioned_paths.contains(subsystem.as_str()) {
            findings.push(format!("ARCHITECTURE.md does not mention `{subsystem}`"));
        }
    }
    Ok(())
}

/// Checks that every test, planted bug and transcript named on the known-traps page exists.
fn check_traps(root: &Path, findings: &mut Vec<String>) -> Result<(), String> {
    let page = "docs/internals/known-traps.md";
    let text = std::fs::read_to_string(root.join(page)).map_err(|e| format!("{page}: {e}"))?;
    let mut files = Vec::new();
    walk(&root.join("crates"), &mut files);
    let code: String = files.iter().filter_map(|f| std::fs::read_to_string(f).ok()).collect();
    let transcripts = root.join("crates/keyspace/consensus/tests/golden");
    let rows = text.lines().filter_map(|line| line.strip_suffix(" |")?.rsplit_once(" | "));
    for name in rows.flat_map(|(_, here)| here.split('`').skip(1).step_by(2)) {
        let transcript = |p: &&str| transcripts.join(p).join(format!("{name}.txt")).exists();
        let exists = code.contains(&format!("fn {name}("))
            || code.contains(&format!("(\"{name}\", "))
            || ["raft", "paxos", "zab"].iter().any(transcript);
        if !exists {
            findings.push(format!("{page} names `{name}`, which does not exist"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn jobs_layering_violations_are_reported() {
        let lib = "\npub mod exec;\npub use client::{JobClient, JobError};\npub use clock::now_ms;";
        for (path, text, expected) in [
            (
                "jobs/src/model/x",
                "use crate::{Job, model::keys};\nfn f(now_ms: u64, node: u8) {}",
                0,
            ),
            ("jobs/src/model/x", "use crate::{\n    Job, JobClient,\n};", 1),
            ("jobs/src/model/x", "let now = crate::now_ms();", 1),
            ("jobs/src/model/x", "use super::super::exec::SOCKET;", 1),
            ("jobs/src/model/x", "use synod_jobs_client::dry_run;", 1),
            ("jobs/src/model/x", "use tracing::Level;\nuse tokio::sync;", 2),
            ("jobs-records/src/x", "use tracing::Level;\nuse tokio::sync;", 2),
            ("jobs-records/src/event_log", "use tracing::Level;\nuse tokio::sync;", 1),
            ("jobs-client/src/x", "use crate::now_ms;\nuse tracing::Level;", 0),
        ] {
            let name = format!("crates/apps/{path}.rs");
            let mut findings = Vec::new();
            super::check_banned(&name, text, &mut findings);
            super::check_jobs_imports(&name, text, lib, &mut findings);
            assert_eq!(findings.len(), expected, "{text}: {findings:?}");
        }
    }

    #[test]
    fn dependencies_lead_down_unless_they_are_listed() {
        let cases: [(&str, &[&str], usize); 6] = [
            ("jobs-client", &["client", "jobs-records"], 0),
            ("jobs-records", &["jobs-client"], 1),
            ("console", &["api-jobs"], 1),
            ("remedies", &["jobs"], 0),
            ("remedies", &[], 1),
            ("unknown", &[], 1),
        ];
        for (name, dependencies, expected) in cases {
            let mut findings = Vec::new();
            super::check_dependencies(name, dependencies, &mut findings);
            assert_eq!(findings.len(), expected, "{name}: {findings:?}");
        }
    }

    #[test]
    fn banned_calls_are_reported() {
        let mut findings = Vec::new();
        super::check_banned(
            "crates/keyspace/kv-replica/src/x.rs",
            "let t = Instant::now();",
            &mut findings,
        );
        super::check_banned(
            "crates/keyspace/kv-runtime/src/x.rs",
            "let t = Instant::now();",
            &mut findings,
        );
        assert_eq!(findings.len(), 1, "{findings:?}");
        let after_test_mod = "#[cfg(test)]\nmod tests;\nlet t = Instant::now();";
        super::check_banned("crates/keyspace/kv-replica/src/x.rs", after_test_mod, &mut findings);
        assert_eq!(findings.len(), 2, "{findings:?}");
    }
}
