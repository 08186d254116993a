//! Derives incidents and warnings from signals.

use crate::cause::Cause;
use crate::evidence::{Evidence, EvidenceKind};
use crate::quotes::QuotedError;
use crate::recovery::{Criterion, Recovery};
use crate::signals::{LeaderChange, Node, ServiceSummary, Signals};
use crate::suffering::{self, MonitorFindings};
use crate::timeline::ChangeEvent;
use crate::verdict::{ServiceVerdict, Signature, TOP_FACTS};
use crate::{
    addresses, cells, client_errors, exhaustion, jobs, links, load, lost_state, machine, restarts,
    services, sites, zookeeper,
};
use serde::{Deserialize, Serialize};
use synod_formats::format_bytes;

/// The log write latency that counts as slow, ms.
const SLOW_WRITE_MS: f64 = 100.0;
/// A slow disk is singled out if it is this many times slower than the others.
const SLOW_FACTOR: f64 = 5.0;
/// A single write outstanding for this long counts as hung, ms.
const HUNG_WRITE_MS: u64 = 500;
/// In an idle cluster, slow writes on several nodes are only a warning below this latency, ms.
const IDLE_HUNG_MS: u64 = 5_000;
/// The time allowed for an election, ms.
const ELECTION_MS: u64 = 3_000;
/// Free disk space thresholds: an incident below `FREE_BYTES_MIN` bytes or the fraction `FREE_RATIO_MIN`, a
/// warning below `FREE_RATIO_WARN`.
const FREE_BYTES_MIN: u64 = 1 << 30;
const FREE_RATIO_MIN: f64 = 0.03;
const FREE_RATIO_WARN: f64 = 0.15;
/// The exit reason of a node that was stopped gracefully.
pub const GRACEFUL_STOP: &str = synod_facts::previous::GRACEFUL_STOP;
/// How long an unexpected exit is reported after the restart.
const WARNING_TTL_MS: u64 = 3_600_000;
/// The warning period before a certificate expires.
const CERT_WARNING_S: i64 = 30 * 86_400;
/// The number of incidents with one cause at which the summary gives a count.
const SUMMARY_COUNT_MIN: usize = 4;
/// Minimum writes for a meaningful latency.
const WRITES_MIN: u64 = 3;

/// The confidence in a verdict.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Certainty {
    /// No other cause fits.
    Certain,
    /// This cause fits best.
    Likely,
    /// This cause fits, but so do others.
    Possible,
}

impl Certainty {
    /// Returns the name used in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Certainty::Certain => "certain",
            Certainty::Likely => "likely",
            Certainty::Possible => "possible",
        }
    }
}

/// A diagnosed fault.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Incident<C = Cause> {
    /// The machine-readable cause.
    pub cause: C,
    /// The affected node, link, service or client; empty for the whole cluster.
    pub node: String,
    /// A one-sentence description.
    #[serde(rename = "what")]
    pub summary: String,
    /// The confidence in the cause.
    pub certainty: Certainty,
    /// The impact on clients.
    #[serde(rename = "harm")]
    pub impact: String,
    /// The supporting observations.
    pub evidence: Vec<String>,
    /// The suggested fix.
    pub remedy: String,
    /// The time it was first observed, if known; Unix time, ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    #[serde(flatten)]
    pub context: IncidentContext,
}

/// What happened around an incident.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct IncidentContext {
    /// The latest preceding change that could have caused it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub change: Option<ChangeEvent>,
    /// The recent releases and jobs of the services involved, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<ChangeEvent>,
    /// The errors that services have logged since it began, those of the origin first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub errors: Vec<QuotedError>,
    /// The services that are harmed, unless that is only the incident's location.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub harmed: Vec<String>,
    /// The machine whose loss may explain it, or an empty string.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub lost_machine: String,
    /// The service that the summary is about, or an empty string.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The strongest errors and lines of evidence, the likeliest cause first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub top_facts: Vec<String>,
    /// Whether the first of them can explain the harm by itself.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_cause: bool,
    #[serde(skip_serializing_if = "Signature::is_empty")]
    pub signature: Signature,
    /// The observations of its verdict, from which a past incident is written anew for each reader.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub facts: Vec<Evidence>,
}

impl Incident {
    /// Fills in the subject, the top facts and the signature, as far as no verdict has.
    pub(crate) fn summarize(&mut self) {
        let context = &mut self.context;
        let errors = context.errors.iter().take(1).map(QuotedError::to_string);
        let is_ranked = self.cause == Cause::ClientsSuffer && !context.facts.is_empty();
        for line in errors.chain(self.evidence.iter().cloned()).filter(|_| !is_ranked) {
            if context.top_facts.len() < TOP_FACTS && !context.top_facts.contains(&line) {
                context.top_facts.push(line);
            }
        }

        if !self.cause.is_about_service() {
            return;
        }
        if context.subject.is_empty() && self.cause != Cause::ClientsSuffer {
            context.subject.clone_from(&self.node);
        }
        if let Some(error) = context.errors.first() {
            context.signature.error.clone_from(&error.id);
        }
        // A probe sees only where a failure ends.
        if context.signature.origin.is_empty() && self.cause != Cause::SiteFails {
            context.signature.origin.clone_from(&self.node);
        }
    }

    /// Returns where it may begin, as a message names that.
    pub fn place(&self) -> String {
        match &self.context.lost_machine[..] {
            "" => self.node.clone(),
            machine => format!("the machine {machine}"),
        }
    }

    /// Returns the services that an incident of a service harms. Unlike its location, they are no guess.
    pub fn harmed(&self) -> Vec<&str> {
        match &self.context.harmed[..] {
            [] => vec![&self.node],
            all => all.iter().map(String::as_str).collect(),
        }
    }
}

impl IncidentContext {
    /// Drops a verdict's guess, because a rule knows the cause.
    pub(crate) fn forget_cause(&mut self) {
        self.top_facts.clear();
        self.has_cause = false;
    }

    /// Returns whether there is a suspect change, and no fact says how to undo a release.
    pub fn lacks_advice_on_change(&self) -> bool {
        let advises =
            |fact: &Evidence| fact.kind == EvidenceKind::Release && !fact.remedy.is_empty();
        self.change.is_some() && !self.facts.iter().any(advises)
    }

    /// Returns the suspect change followed by the others, each once.
    pub fn all_changes(&self) -> impl Iterator<Item = &ChangeEvent> {
        let others = self.changes.iter().filter(|other| Some(*other) != self.change.as_ref());
        self.change.iter().chain(others)
    }
}

/// A condition that may become an incident.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Warning {
    /// A one-sentence description.
    #[serde(rename = "what")]
    pub summary: String,
    /// The suggested fix.
    pub remedy: String,
    /// The services and jobs that it is about.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<String>,
}

/// The cluster's health. That of a node of any release is read with [`crate::ReportedCause`] as `C`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Diagnosis<C = Cause> {
    /// A one-sentence summary.
    pub summary: String,
    /// Incidents, most severe first.
    pub incidents: Vec<Incident<C>>,
    /// Conditions without impact so far.
    #[serde(default)]
    pub warnings: Vec<Warning>,
    /// Service metrics that stand out without affecting clients. They need no action.
    #[serde(default, rename = "unusual")]
    pub anomalies: Vec<String>,
    /// For each of the anomalies, the services that it is about.
    #[serde(default, rename = "unusual_services", skip_serializing_if = "Vec::is_empty")]
    pub anomaly_services: Vec<Vec<String>>,
    /// The names of the firing alerts.
    #[serde(default)]
    pub alerts: Vec<String>,
    /// The ranked verdicts behind the incidents that affect clients.
    #[serde(default, serialize_with = "crate::verdict::with_sentences")]
    pub verdicts: Vec<ServiceVerdict>,
    /// Sentences that say which public hosts were probed, and what can be restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub coverage: Vec<String>,
    /// The member reports that were evaluated.
    #[serde(default)]
    pub nodes: Vec<Node>,
    /// Whether it covers only the caller's services, and not the cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub own_services_only: bool,
    /// The causes whose signals could not be read, so that their absence means nothing.
    #[serde(skip)]
    pub blind_to: Vec<Cause>,
    /// See [`MonitorFindings::criteria`].
    #[serde(skip)]
    pub criteria: Vec<(Criterion, Recovery)>,
    /// The names of the services that have a registered instance.
    #[serde(skip)]
    pub registered: Vec<String>,
}

impl Diagnosis {
    /// Returns whether no probe reaches a service, so that none can fail.
    pub fn lacks_probe(&self, service: &str) -> bool {
        sites::leader_sites(&self.nodes).is_none_or(|all| !all.probed_services.contains(service))
    }
}

/// Diagnoses a cluster from its members' signals and its registered services.
pub fn analyze(nodes: Vec<Node>, services: &[ServiceSummary]) -> Diagnosis {
    analyze_with(nodes, services, &MonitorFindings::default())
}

/// Like [`analyze`], but also takes into account what a node found in its monitor's series.
pub fn analyze_with(
    nodes: Vec<Node>,
    services: &[ServiceSummary],
    findings: &MonitorFindings,
) -> Diagnosis {
    let linked = (!findings.calls.is_empty()).then(|| suffering::with_calls(services, findings));
    let services = linked.as_deref().unwrap_or(services);
    let mut incidents = Vec::new();
    incidents.extend(exhaustion::certificates(&nodes));
    incidents.extend(addresses::incident(&nodes));
    incidents.extend(no_quorum(&nodes));
    incidents.extend(cells::incidents(&nodes));
    let outages = nodes.iter().filter_map(|node| links::down(node, &nodes));
    incidents
        .extend(outages.map(|one| crate::volumes::add_to_outage(one, jobs::leader_jobs(&nodes))));
    incidents.extend(sites::balancer_incidents(&nodes));
    incidents.extend(links::mtu_black_holes(&nodes));
    incidents.extend(links::partitions(&nodes));
    let slow = nodes.iter().filter_map(|node| slow_disk(node, &nodes));
    let (harmless, slow): (Vec<_>, Vec<_>) =
        slow.partition(|incident| is_harmless(incident, &nodes));
    incidents.extend(slow);
    incidents.extend(machine::incidents(&nodes));
    incidents.extend(links::slow(&nodes));
    incidents.extend(links::lossy(&nodes));
    incidents.extend(load::expired_leases(&nodes));
    incidents.extend(load::txn_conflicts(&nodes));
    incidents.extend(load::slow_watchers(&nodes));
    incidents.extend(load::deadlock(&nodes));
    incidents.extend(lost_state::incidents(&nodes));
    incidents.extend(nodes.iter().filter_map(full_disk));
    incidents.extend(nodes.iter().filter_map(exhaustion::inodes));
    incidents.extend(exhaustion::lost_objects(&nodes));
    incidents.extend(zookeeper::incidents(&nodes));
    incidents.extend(services::incidents(services));
    incidents.extend(jobs::service_incidents(&nodes, services));
    incidents.extend(jobs::incidents(&nodes));
    incidents.extend(crate::progress::incidents(&nodes));
    let mut incidents = suffering::merge(incidents, findings);
    incidents.extend(sites::route_incidents(&nodes, &incidents));
    suffering::add_inquiries(&mut incidents, findings);
    crate::volumes::explain_limits(&mut incidents, jobs::leader_jobs(&nodes));
    crate::operations::explain(&mut incidents, &nodes);
    let workers = crate::workers::incidents(&nodes, &incidents);
    incidents.extend(workers);
    let disks = jobs::leader_jobs(&nodes).into_iter().flat_map(|jobs| &jobs.full_disks);
    incidents.extend(disks.map(crate::VolumeDisk::incident));
    incidents.extend(client_errors::incidents(&nodes));
    incidents.iter_mut().for_each(Incident::summarize);
    let summary = summarize(&nodes, &incidents, services, findings);
    // A report shows only the first few warnings.
    let mut warnings = [jobs::volume_warnings(&nodes), warnings(&nodes)].concat();
    warnings.extend(harmless.into_iter().map(|slow| Warning {
        summary: format!("{}'s disk is slow, although the node is nearly idle", slow.node),
        remedy: "check what else uses the device before the load increases".into(),
        services: Vec::new(),
    }));
    warnings.extend(restarts::warnings(&nodes));
    warnings.extend(machine::warnings(&nodes));
    warnings.extend(exhaustion::old_versions(&nodes));
    warnings.extend(lost_state::warnings(&nodes));
    warnings.extend(crate::snapshots::warnings(&nodes));
    warnings.extend(zookeeper::warnings(&nodes));
    warnings.extend(services::warnings(services));
    warnings.extend(jobs::warnings(&nodes));
    warnings.extend(jobs::backup_warnings(&nodes));
    warnings.extend(crate::proxies::warnings(&nodes));
    warnings.extend(crate::certificates::warnings(&nodes));
    warnings.extend(suffering::warning(findings));
    let (anomalies, anomaly_services) = suffering::anomalies(findings);
    let verdicts = findings.verdicts.clone();
    let lacks_series = findings.is_pending || findings.problem.is_some();
    let mut blind_to = sites::blind_spots(&nodes);
    blind_to.extend(lacks_series.then_some(Cause::ClientsSuffer));
    Diagnosis {
        summary,
        incidents,
        warnings,
        anomalies,
        anomaly_services,
        alerts: findings.alerts.clone(),
        verdicts,
        coverage: [sites::coverage(&nodes), crate::backups::restorable(&nodes)].concat(),
        nodes,
        own_services_only: false,
        blind_to,
        criteria: findings.criteria.clone(),
        registered: services
            .iter()
            .filter(|one| one.instances > 0)
            .map(|one| one.name.clone())
            .collect(),
    }
}

fn summarize(
    nodes: &[Node],
    incidents: &[Incident],
    services: &[ServiceSummary],
    findings: &MonitorFindings,
) -> String {
    let responding = nodes.iter().filter(|node| node.signals.is_some()).count();
    let leader = leader(nodes);
    let leader_note = leader.map_or("no node leads".into(), |node| format!("{} leads", node.name));
    let count = format!("{responding} of {} nodes answer, {leader_note}", nodes.len());
    let may_have_services =
        !services.is_empty() || jobs::leader_jobs(nodes).is_some_and(|jobs| jobs.nodes > 0);
    match incidents.first() {
        None if responding < nodes.len() => format!("No fault is known, but only {count}."),
        None if leader.is_none() => format!("No fault is known yet: {count}."),
        None => match caveat(nodes, findings) {
            Some(reservation) => format!("No fault is known, but {reservation}: {count}."),
            None if findings.is_pending && !services.is_empty() => {
                format!("No fault is known, but the services have not been analyzed yet: {count}.")
            }
            None if findings.lacks_monitor && may_have_services => {
                format!("No fault is known, but {}: {count}.", suffering::NO_MONITOR)
            }
            None => format!("All is well: {count}."),
        },
        Some(worst) => {
            match incidents.iter().filter(|incident| incident.cause == worst.cause).count() {
                alike @ SUMMARY_COUNT_MIN.. => {
                    format!("{}, and {} more like it ({count}).", worst.summary, alike - 1)
                }
                _ => format!("{} ({count}).", worst.summary),
            }
        }
    }
}

/// Returns why all is not well, although there is no incident.
fn caveat(nodes: &[Node], findings: &MonitorFindings) -> Option<String> {
    let lacks_certificate = reporting(nodes).any(|(_, one)| !one.certificate_problems.is_empty());
    let certificate = lacks_certificate.then(|| "an HTTPS certificate cannot be obtained".into());
    let own = suffering::health_caveat(findings).or_else(|| jobs::caveat(nodes)).or(certificate);
    own.or_else(|| sites::caveat(nodes)).or_else(|| jobs::backup_caveat(nodes))
}

fn warnings(nodes: &[Node]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let mut warn = |summary: String, remedy: &str| {
        warnings.push(Warning { summary, remedy: remedy.into(), services: Vec::new() });
    };
    let mut versions: Vec<&str> =
        reporting(nodes).map(|(_, signals)| &signals.version[..]).collect();
    versions.sort_unstable();
    versions.dedup();
    if versions.len() > 1 {
        let summary = format!("The nodes run different versions: {}", versions.join(", "));
        warn(summary, "upgrade the remaining nodes one at a time");
    }
    let voters = reporting(nodes).filter(|(_, signals)| signals.is_voter).count();
    if reporting(nodes).count() == nodes.len() && voters > 0 && voters.is_multiple_of(2) {
        let summary =
            format!("The cluster has {voters} voters: an even number adds no fault tolerance");
        warn(summary, "add a member, or remove one");
    }
    let election_timeout = |(node, signals): (&Node, &Signals)| {
        (signals.election_ms > 0).then(|| (signals.election_ms, node.name.clone()))
    };
    let timings: Vec<(u64, String)> = reporting(nodes).filter_map(election_timeout).collect();
    if timings.iter().any(|(ms, _)| *ms != timings[0].0) {
        let timeouts: Vec<String> =
            timings.iter().map(|(ms, name)| format!("{name} {ms}")).collect();
        let summary =
            format!("The nodes have different election-ms settings: {}", timeouts.join(", "));
        warn(
            summary,
            "use the same value on all nodes: a node with a lower value starts elections too early",
        );
    }
    let roles = reporting(nodes).flat_map(|(_, signals)| &signals.image_bucket_roles);
    for role in roles.collect::<std::collections::BTreeSet<_>>() {
        warn(
            format!("Role {role} lets an application's team overwrite every application's images"),
            "revoke its permission on synod/s3/synod-images/; `synod role grant-application` covers the team's own images and mounted files",
        );
    }
    for (node, signals) in reporting(nodes) {
        let name = &node.name;
        let left_s = signals.certificate_expiry_s - (signals.clock_ms / 1_000) as i64;
        if signals.clock_ms > 0 && (1..CERT_WARNING_S).contains(&left_s) {
            warn(
                format!("{name}'s certificate expires in {} days", left_s / 86_400),
                "replace the certificate file; nodes reload it automatically",
            );
        }
        for receiver in &signals.failing_receivers {
            warn(
                format!("Notifications to the receiver {receiver} keep failing"),
                "`synod notify list` shows the error; to change the URL, remove the receiver and add it again",
            );
        }
        if !signals.open_addresses.is_empty() {
            let addresses = signals.open_addresses.join(", ");
            let summary = format!("Anyone who can reach {name} at {addresses} may read and write");
            warn(
                summary,
                "enable users and TLS, or set `allow-everybody = true` if this is intended; see \"TLS and users\" in the manual",
            );
        }
        let was_unexpected =
            !signals.previous_exit.is_empty() && signals.previous_exit != GRACEFUL_STOP;
        if was_unexpected && signals.up_ms < WARNING_TTL_MS {
            let minutes = signals.up_ms / 60_000;
            let summary = format!(
                "{name} started {minutes} min ago after an unexpected exit: {}",
                signals.previous_exit
            );
            warn(summary, "check the node's log from before the restart, and the system log");
        }
        if let Some((free, size)) = signals.disk
            && (free as f64) < size as f64 * FREE_RATIO_WARN
            && full_disk(node).is_none()
        {
            let free_percent = free as f64 * 100.0 / size.max(1) as f64;
            warn(
                format!("{name}'s disk has {free_percent:.0} % free space"),
                "free some space; the node stops when the disk is full",
            );
        }
    }
    warnings.extend(crate::sealing::warnings(nodes));
    warnings.extend(crate::archives::warnings(nodes));
    warnings.extend(crate::backups::warnings(nodes));
    crate::backups::supersession(nodes).into_iter().chain(warnings).collect()
}

pub(crate) fn reporting(nodes: &[Node]) -> impl Iterator<Item = (&Node, &Signals)> {
    nodes.iter().filter_map(|node| Some((node, node.signals.as_ref()?)))
}

/// Returns the leader named by the most nodes that can reach it. The leader itself may be too busy
/// to respond.
fn leader(nodes: &[Node]) -> Option<&Node> {
    let follows = |(node, signals): &(&Node, &Signals), id: &str| {
        let peer = signals.peers.iter().find(|peer| peer.id == id);
        signals.leader == id
            && (node.id == id || peer.is_some_and(|peer| peer.connected && !peer.suspected))
    };
    let follower_count =
        |id: &str| reporting(nodes).filter(|reporter| follows(reporter, id)).count();
    nodes
        .iter()
        .max_by_key(|node| follower_count(&node.id))
        .filter(|node| follower_count(&node.id) > 0)
}

fn no_quorum(nodes: &[Node]) -> Option<Incident> {
    if leader(nodes).is_some() || restarts::explain_no_leader(nodes) {
        return None;
    }
    let responding = reporting(nodes).count();
    let majority = responding > nodes.len() / 2;
    let is_new = |change: &LeaderChange| change.ago_ms < ELECTION_MS;
    if majority && reporting(nodes).any(|(_, signals)| signals.leaders.last().is_some_and(is_new)) {
        return None;
    }
    // A member that lost its data needs a quorum to rejoin, so it cannot restore one.
    let can_help = |node: &&Node| node.signals.is_none() && !links::is_rejoining(node, nodes);
    let missing: Vec<&str> = nodes.iter().filter(can_help).map(|node| &*node.name).collect();
    let (summary, mut remedy) = if majority {
        (
            "The cluster has no leader, although a quorum of nodes is running",
            "run `synod status` again in a few seconds; if there is still no leader, check the links between the \
             nodes"
                .to_owned(),
        )
    } else {
        (
            "The quorum is lost: too few nodes are running",
            match missing[..] {
                [] => "restore a snapshot, because no member that still has its data can be \
                     started (see \"Backup and restore\" in the manual)"
                    .into(),
                [one] => format!("start {one} again to restore the quorum"),
                _ => format!("start one of {} again to restore the quorum", missing.join(", ")),
            },
        )
    };
    if let Some((last, _)) = reporting(nodes).next().filter(|_| responding == 1 && !majority) {
        remedy += &format!(
            ". If the other machines are gone for good, and `synod init` has set them up, {} says what may be lost, and continues without them",
            synod_advice::machine_recover(&last.name)
        );
    }
    Some(Incident {
        cause: if majority { Cause::NoLeader } else { Cause::NoQuorum },
        node: String::new(),
        summary: summary.into(),
        certainty: Certainty::Certain,
        impact: "nothing can be written, and only serializable reads are answered".into(),
        evidence: vec![format!("{responding} of {} nodes answer", nodes.len())],
        remedy,
        since_ms: None,
        context: Default::default(),
    })
}

/// Reports a nearly full disk. A node stops when it cannot write its log.
pub(crate) fn full_disk(node: &Node) -> Option<Incident> {
    let (free, total) = node.signals.as_ref()?.disk?;
    if total == 0 || free >= FREE_BYTES_MIN && free as f64 >= total as f64 * FREE_RATIO_MIN {
        return None;
    }
    Some(Incident {
        cause: Cause::DiskNearlyFull,
        node: node.name.clone(),
        summary: format!("{}'s disk is nearly full", node.name),
        certainty: Certainty::Certain,
        impact: format!("{} stops when the disk is full", node.name),
        evidence: vec![format!("{} of {} are free", format_bytes(free), format_bytes(total))],
        remedy: format!(
            "free space on the disk that holds the data directory, or move the directory to a larger disk. {}",
            crate::volumes::move_advice()
        ),
        since_ms: None,
        context: Default::default(),
    })
}

/// Returns whether a slow disk is no outlier and delays hardly any request, as when a build or
/// backup runs next to an idle cluster.
fn is_harmless(slow: &Incident, nodes: &[Node]) -> bool {
    let completes_writes = |s: &Signals| s.pending_write_ms.max(s.write_ms as u64) < IDLE_HUNG_MS;
    slow.certainty != Certainty::Certain
        && machine::is_idle(nodes)
        && reporting(nodes).all(|(_, signals)| completes_writes(signals))
}

fn slow_disk(node: &Node, nodes: &[Node]) -> Option<Incident> {
    let node_signals = node.signals.as_ref()?;
    let hangs = node_signals.pending_write_ms >= HUNG_WRITE_MS;
    let slow = node_signals.writes >= WRITES_MIN && node_signals.write_ms >= SLOW_WRITE_MS;
    // CPU starvation also delays writes.
    if !hangs && !slow || machine::is_starved(node_signals) {
        return None;
    }
    let peers: Vec<(&Node, &Signals)> = reporting(nodes)
        .filter(|(other, signals)| other.id != node.id && signals.writes >= WRITES_MIN)
        .collect();
    let is_much_faster = |signals: &Signals| {
        signals.write_ms * SLOW_FACTOR < node_signals.write_ms.max(SLOW_WRITE_MS)
    };
    let is_outlier = !peers.is_empty() && peers.iter().all(|(_, signals)| is_much_faster(signals));
    let mut evidence = Vec::new();
    if hangs {
        evidence.push(format!(
            "a write to its consensus log has been pending for {} ms",
            node_signals.pending_write_ms
        ));
    }
    if slow {
        evidence
            .push(format!("a write to its consensus log takes {:.0} ms", node_signals.write_ms));
    }
    for (other, signals) in &peers {
        evidence.push(format!("on {} a log write takes {:.0} ms", other.name, signals.write_ms));
    }
    if node_signals.io_wait > 0.2 {
        evidence.push(format!(
            "its processes wait for I/O {:.0} % of the time",
            node_signals.io_wait * 100.0
        ));
    }
    let is_leader = node_signals.leader == node.id;
    let fastest_peer = peers.iter().min_by(|a, b| a.1.write_ms.total_cmp(&b.1.write_ms));
    let transfer_advice =
        fastest_peer.filter(|_| is_leader).map_or(String::new(), |(fastest_peer, _)| {
            format!(
                "{} is the leader: transfer leadership with {}; then ",
                node.name,
                synod_advice::member_lead(&fastest_peer.name)
            )
        });
    Some(Incident {
        cause: Cause::SlowDisk,
        node: node.name.clone(),
        summary: if is_outlier {
            format!("{}'s disk is slow", node.name)
        } else {
            format!("{}'s disk is slow, as are others", node.name)
        },
        certainty: if is_outlier { Certainty::Certain } else { Certainty::Possible },
        impact: if is_leader {
            "every write waits for this disk".into()
        } else {
            format!("only writes sent through {} are delayed", node.name)
        },
        evidence,
        remedy: format!("{transfer_advice}check the device and what else is using it"),
        since_ms: None,
        context: Default::default(),
    })
}

#[cfg(test)]
pub(crate) mod tests;
