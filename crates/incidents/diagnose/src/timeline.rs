//! A timeline of cluster changes, detected by comparing successive observations.
//!
//! **Invariant**: the first observation is the baseline and yields no changes.

use crate::diagnosis::{GRACEFUL_STOP, reporting};
use crate::signals::{Node, ServiceSummary, Signals};
use crate::verdict::ServiceVerdict;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum changes retained. Eviction takes from the most frequent kind, so a noisy kind cannot
/// displace the others.
const CHANGES_MAX: usize = 1_000;
/// Maximum changes of one observation whose authors are looked up.
const SIGNED_MAX: usize = 30;
/// Maximum objects tracked per kind.
const OBJECTS_MAX: usize = 5_000;
/// The requests per second at which a client's request pattern counts as a new load.
const LOAD_RATE: f64 = 20.0;
/// The uptime below which a node's rates cover so little time that its start looks like a load, ms.
const LOAD_UPTIME_MS: u64 = 5_000;
/// A load that was absent this long counts as new again, ms.
const LOAD_TTL_MS: u64 = 3_600_000;
/// The drift between wall clock and process uptime that counts as a clock jump, ms.
const CLOCK_JUMP_MS: u64 = 2_000;
/// A rollback often happens before the ranker has a verdict, so a verdict up to this much later is
/// still attached to the rollback, ms.
const VERDICT_LAG_MS: u64 = 60_000;
/// The tag before a service's stored versions. Another would look like a change after an upgrade.
const VERSIONS_TAG: &str = "release ";
/// The tag before the stored version of a deployment that no release has made.
const UNRELEASED_TAG: &str = "version ";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeKind {
    /// A node started.
    Start,
    /// A node was stopped gracefully.
    Stop,
    /// A node's settings changed.
    Setting,
    /// A node's version changed.
    Version,
    /// A node's certificate changed.
    Certificate,
    /// A node's clock jumped.
    Clock,
    /// The leader changed.
    Leader,
    /// Membership or a member's address changed.
    Member,
    /// A cell or its quota changed.
    Cell,
    /// Users, roles or permissions changed.
    Users,
    /// The versions of a registered service changed.
    Service,
    /// A deployed service changed.
    Deployment,
    /// A node drain started or ended.
    Drain,
    /// A load balancer route changed.
    Route,
    /// A bucket changed.
    Bucket,
    /// A client began a new, frequent request pattern.
    Load,
    /// A batch job was submitted.
    Job,
    /// A new version of a deployed service was rolled back.
    Rollback,
    /// A rarely written key changed.
    Key,
    /// A rarely written file changed.
    File,
    /// A rarely written object changed.
    Object,
    /// A kind of a later release.
    #[serde(other)]
    Unknown,
}

impl ChangeKind {
    /// Returns whether changes of this kind name users' data, which only root may see in full.
    pub fn reveals_user_data(self) -> bool {
        use ChangeKind::{File, Key, Object, Unknown};
        matches!(self, Key | File | Object | Unknown)
    }

    /// Describes the stored state of an object of this kind.
    fn describe(self, state: &str) -> String {
        match (self, state.strip_prefix(VERSIONS_TAG), state.strip_prefix(UNRELEASED_TAG)) {
            (ChangeKind::Service, Some(versions), _) => format!("version {versions}"),
            (ChangeKind::Deployment, _, Some(rest)) => format!("v{rest}"),
            _ => state.to_owned(),
        }
    }
}

/// Returns the stored state of a [`ChangeKind::Service`] that runs these versions.
pub fn service_state(mut versions: Vec<&str>) -> String {
    if versions.is_empty() {
        return String::new();
    }
    versions.sort_unstable();
    format!("{VERSIONS_TAG}{}", versions.join(" and "))
}

/// Says which releases the instances of a deployed service run. Returns `None` for any other service.
fn describe_releases(ServiceSummary { name, releases, .. }: &ServiceSummary) -> Option<String> {
    let labels = releases.iter().map(|release| release.label.as_deref());
    let labels = Vec::from_iter(labels.collect::<Option<BTreeSet<_>>>()?);

    Some(match labels[..] {
        [] => return None,
        [_] if releases.len() > 1 => format!("Service {name} is restarting"),
        [label] => format!("Service {name}: all instances run {label}"),
        _ => format!("Service {name}: instances run {}", labels.join(" and ")),
    })
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeEvent {
    /// The time of the change, or of its detection if that is unknown; Unix time, ms.
    pub at_ms: u64,
    pub kind: ChangeKind,
    /// The name of the changed object.
    #[serde(rename = "thing")]
    pub object: String,
    /// A one-sentence description.
    #[serde(rename = "what")]
    pub summary: String,
    /// For a rollback, the ranked verdict about the service at that time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verdict: Option<String>,
    /// The names of a service's changed settings. Only its incidents have them, because the timeline's
    /// readers need no right to see jobs.
    #[serde(skip)]
    pub settings: Vec<String>,
    /// Whether an observed object has appeared with this change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub is_new: Option<bool>,
}

impl ChangeEvent {
    /// Returns whether this is the first appearance of a service or deployment.
    pub(crate) fn is_first_release(&self) -> bool {
        matches!(self.kind, ChangeKind::Service | ChangeKind::Deployment)
            && self.is_new == Some(true)
    }
}

/// The fields of a node's last report that are tracked for changes.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct NodeBaseline {
    started_ms: u64,
    version: String,
    #[serde(rename = "certificate_ends_s")]
    certificate_expiry_s: i64,
    /// The wall clock minus the uptime.
    #[serde(rename = "zero_ms")]
    clock_base_ms: u64,
    stopped: bool,
}

/// The recorded changes, and the baseline for detecting further ones.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Timeline {
    /// In order of detection.
    changes: Vec<ChangeEvent>,
    #[serde(rename = "things")]
    objects: BTreeMap<ChangeKind, BTreeMap<String, String>>,
    nodes: BTreeMap<String, NodeBaseline>,
    leader: String,
    /// The time each load was last seen.
    loads: BTreeMap<String, u64>,
    #[serde(skip)]
    unsaved: bool,
}

impl Timeline {
    /// Returns all changes, newest first.
    pub fn all(&self) -> Vec<ChangeEvent> {
        let mut changes = self.changes.clone();
        changes.sort_by_key(|change| change.at_ms);
        changes.reverse();
        changes
    }

    /// Removes the quotes of deleted events.
    pub fn erase(&mut self, erasure: &synod_masking::Erasure) {
        for change in &mut self.changes {
            self.unsaved |= change.erase(erasure);
        }
    }

    pub(crate) fn changes(&self) -> &[ChangeEvent] {
        &self.changes
    }

    /// Returns the time the load behind a change was last seen.
    pub(crate) fn load_seen_ms(&self, change: &ChangeEvent) -> u64 {
        self.loads.get(&change.summary).copied().unwrap_or_default()
    }

    /// Returns and clears the flag for unsaved state.
    pub fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.unsaved)
    }

    pub(crate) fn record(&mut self, at_ms: u64, kind: ChangeKind, object: &str, summary: String) {
        if self.changes.len() >= CHANGES_MAX {
            let mut counts = BTreeMap::<ChangeKind, usize>::new();
            self.changes.iter().for_each(|change| *counts.entry(change.kind).or_default() += 1);
            let most_frequent =
                counts.into_iter().max_by_key(|(_, count)| *count).map(|(kind, _)| kind);
            let oldest = self.changes.iter().position(|change| Some(change.kind) == most_frequent);
            self.changes.remove(oldest.unwrap_or_default());
        }
        self.changes.push(ChangeEvent {
            at_ms,
            kind,
            object: object.into(),
            summary,
            verdict: None,
            settings: Vec::new(),
            is_new: None,
        });
        self.unsaved = true;
    }

    /// Records the changes in all objects of a kind, given as pairs of name and state description.
    pub fn observe_objects(
        &mut self,
        at_ms: u64,
        kind: ChangeKind,
        current: Vec<(String, String)>,
    ) {
        let mut current: BTreeMap<String, String> = current.into_iter().take(OBJECTS_MAX).collect();
        // A deployed service that has lost its instances is not new when they return.
        let known =
            [ChangeKind::Service, ChangeKind::Deployment].map(|kind| self.objects.get(&kind));
        if let (ChangeKind::Service, [Some(services), Some(deployed)]) = (kind, known) {
            for (name, state) in services.iter().filter(|(name, _)| deployed.contains_key(*name)) {
                current.entry(name.clone()).or_insert_with(|| state.clone());
            }
        }
        let Some(previous) = self.objects.insert(kind, current.clone()) else {
            self.unsaved = true;
            return;
        };
        let noun = format!("{kind:?}");
        // At the limit, objects enter and leave the tracked set without changing.
        let is_complete = current.len().max(previous.len()) < OBJECTS_MAX;
        for (object, state) in &current {
            let name = format!("{noun} {object}");
            let name = name.trim_end();
            let before = match previous.get(object) {
                None if !is_complete => continue,
                Some(before) if before == state => continue,
                before => before.map(|before| kind.describe(before)),
            };
            let state = kind.describe(state);
            let summary = match before {
                _ if kind == ChangeKind::Job => format!("{name} was submitted"),
                _ if kind == ChangeKind::Rollback => format!("Deployment {object} {state}"),
                None if state.is_empty() => format!("{name} is new"),
                None => format!("{name} is new: {state}"),
                Some(before) if before.is_empty() => format!("{name}: {state}"),
                Some(before) if state.is_empty() => format!("{name}: no longer {before}"),
                Some(before) => format!("{name}: {state} (before: {before})"),
            };
            self.record(at_ms, kind, object, summary);
            if let Some(change) = self.changes.last_mut() {
                change.is_new = Some(!previous.contains_key(object));
            }
        }
        // A service that lost its instances is a fault, not a deliberate change. Jobs and
        // rollbacks are events, which merely leave the observed set.
        let removed = previous.keys().filter(|object| !current.contains_key(*object));
        let ignores_removals =
            matches!(kind, ChangeKind::Service | ChangeKind::Job | ChangeKind::Rollback);
        for object in removed.filter(|_| is_complete && !ignores_removals) {
            self.record(at_ms, kind, object, format!("{noun} {object} was removed"));
        }
    }

    /// Names releases in the changes of deployed services that were just observed, at `at_ms`. Their
    /// instances register the scheduler's versions, which mean nothing to people.
    pub fn name_releases(&mut self, at_ms: u64, services: &[ServiceSummary]) {
        let new = self.changes.iter_mut().rev().take_while(|change| change.at_ms == at_ms);
        for change in new.filter(|change| change.kind == ChangeKind::Service) {
            let service = services.iter().find(|service| service.name == change.object);
            if let Some(summary) = service.and_then(describe_releases) {
                change.summary = summary;
            }
        }
    }

    /// Lets `sign` add authors and settings to the changes that were just observed, at `at_ms`.
    pub fn sign(&mut self, at_ms: u64, sign: impl Fn(&mut ChangeEvent)) {
        let new = self.changes.iter_mut().rev().take_while(|change| change.at_ms == at_ms);
        new.take(SIGNED_MAX).for_each(sign);
    }

    /// Records a write to a key, file or object, unless it is already recorded. `author` may be
    /// empty.
    pub fn observe_write(
        &mut self,
        at_ms: u64,
        kind: ChangeKind,
        name: &str,
        verb: &str,
        author: &str,
    ) {
        let is_same = |event: &ChangeEvent| {
            event.at_ms == at_ms && event.kind == kind && event.object == name
        };
        if !self.changes.iter().any(is_same) {
            let author_suffix =
                if author.is_empty() { String::new() } else { format!(" by {author}") };
            self.record(at_ms, kind, name, format!("{kind:?} {name} was {verb}{author_suffix}"));
        }
    }

    /// Attaches the current verdicts to the recent rollbacks of the services that they involve.
    pub fn observe_verdicts(&mut self, at_ms: u64, verdicts: &[ServiceVerdict]) {
        for change in &mut self.changes {
            if change.kind == ChangeKind::Rollback
                && change.verdict.is_none()
                && at_ms.abs_diff(change.at_ms) <= VERDICT_LAG_MS
                && let Some(verdict) =
                    verdicts.iter().find(|candidate| candidate.involves(&change.object))
            {
                change.verdict = Some(verdict.one_line());
                self.unsaved = true;
            }
        }
    }

    /// Records the changes in the members' reports.
    pub fn observe_nodes(&mut self, at_ms: u64, nodes: &[Node]) {
        for node in nodes {
            match (&node.signals, &node.exit, self.nodes.get_mut(&node.name)) {
                (Some(signals), ..) => self.observe_node(at_ms, node, signals),
                (None, Some(end), Some(previous))
                    if end.reason == GRACEFUL_STOP && !previous.stopped =>
                {
                    previous.stopped = true;
                    let summary = format!("{} was stopped", node.name);
                    self.record(
                        at_ms.saturating_sub(end.ago_ms),
                        ChangeKind::Stop,
                        &node.name,
                        summary,
                    );
                }
                _ => {}
            }
        }
        self.nodes.retain(|name, _| nodes.is_empty() || nodes.iter().any(|n| n.name == *name));
        let leaders = reporting(nodes).filter(|(node, signals)| signals.leader == node.id);
        if let Some((Node { name, .. }, _)) = leaders.max_by_key(|(_, signals)| signals.term) {
            let before = std::mem::replace(&mut self.leader, name.clone());
            if !before.is_empty() && before != *name {
                self.record(
                    at_ms,
                    ChangeKind::Leader,
                    name,
                    format!("{name} replaced {before} as the leader"),
                );
            }
        }
        self.observe_clients(at_ms, nodes);
    }

    fn observe_node(&mut self, at_ms: u64, node: &Node, signals: &Signals) {
        let name = &node.name;
        let current = NodeBaseline {
            started_ms: signals.started_ms,
            version: signals.version.clone(),
            certificate_expiry_s: signals.certificate_expiry_s,
            clock_base_ms: signals.clock_ms.saturating_sub(signals.up_ms),
            stopped: false,
        };
        let Some(previous) = self.nodes.insert(name.clone(), current.clone()) else {
            self.unsaved = true;
            return;
        };
        let has_restarted = previous.started_ms != current.started_ms;
        let at_ms = if has_restarted { at_ms.saturating_sub(signals.up_ms) } else { at_ms };
        let mut note = |kind, summary: String| self.record(at_ms, kind, name, summary);
        if has_restarted {
            note(ChangeKind::Start, format!("{name} started"));
            if !signals.new_settings.is_empty() {
                note(
                    ChangeKind::Setting,
                    format!("{name} started with {}", signals.new_settings.join(", ")),
                );
            }
        } else if current.clock_base_ms.abs_diff(previous.clock_base_ms) >= CLOCK_JUMP_MS {
            let direction =
                if current.clock_base_ms > previous.clock_base_ms { "forward" } else { "back" };
            let seconds = (current.clock_base_ms.abs_diff(previous.clock_base_ms) + 500) / 1_000;
            note(ChangeKind::Clock, format!("{name}'s clock jumped {seconds} s {direction}"));
        }
        if current.version != previous.version {
            note(
                ChangeKind::Version,
                format!(
                    "{name} now runs version {} instead of {}",
                    current.version, previous.version
                ),
            );
        }
        if current.certificate_expiry_s != previous.certificate_expiry_s {
            let left_s = current.certificate_expiry_s - (signals.clock_ms / 1_000) as i64;
            let description = match (current.certificate_expiry_s, left_s) {
                (0, _) => "no certificate".into(),
                (_, ..=0) => "a new certificate, which has expired".into(),
                _ => format!("a new certificate, valid for {} days", left_s / 86_400),
            };
            note(ChangeKind::Certificate, format!("{name} presents {description}"));
        }
    }

    /// Records new request patterns, which reveal a new client program or key layout.
    fn observe_clients(&mut self, at_ms: u64, nodes: &[Node]) {
        self.loads.retain(|_, seen| at_ms.abs_diff(*seen) < LOAD_TTL_MS);
        let settled = reporting(nodes).filter(|(_, one)| !(1..LOAD_UPTIME_MS).contains(&one.up_ms));
        let patterns = settled.flat_map(|(_, signals)| &signals.top_requests);
        for pattern in patterns.filter(|pattern| pattern.rate >= LOAD_RATE) {
            let keys = if pattern.keys.is_empty() {
                String::new()
            } else {
                format!(" for {}", pattern.keys)
            };
            let summary = format!("{} began to send many {}{keys}", pattern.client, pattern.call);
            let has_capacity = self.loads.len() < OBJECTS_MAX || self.loads.contains_key(&summary);
            if has_capacity && self.loads.insert(summary.clone(), at_ms).is_none() {
                self.record(at_ms, ChangeKind::Load, &pattern.client, summary);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::tests::cluster;
    use crate::signals::{ClientPattern, NodeExit, ReleaseSummary};

    fn summaries(timeline: &Timeline) -> Vec<&str> {
        timeline.changes.iter().map(|change| &*change.summary).collect()
    }

    #[test]
    fn timeline_records_added_changed_and_removed_objects() {
        let mut timeline = Timeline::default();
        let mut observe = |at_ms, all: &[(&str, &str)]| {
            let objects = all.iter().map(|(object, state)| ((*object).into(), (*state).into()));
            timeline.observe_objects(at_ms, ChangeKind::Deployment, objects.collect());
        };
        observe(1, &[("db", "version 1"), ("web", "version 1")]);
        observe(2, &[("db", "version 1"), ("web", "version 1")]);
        observe(3, &[("api", "release 1"), ("web", "release 2")]);
        let expected = [
            "Deployment api is new: release 1",
            "Deployment web: release 2 (before: v1)",
            "Deployment db was removed",
        ];
        assert_eq!(summaries(&timeline), expected);
    }

    #[test]
    fn version_of_a_service_is_not_called_a_release() {
        let mut timeline = Timeline::default();
        for state in ["release 3", "release 4"] {
            timeline.observe_objects(1, ChangeKind::Service, vec![("web".into(), state.into())]);
        }
        assert_eq!(summaries(&timeline), ["Service web: version 4 (before: version 3)"]);
    }

    #[test]
    fn instances_of_a_deployed_service_are_described_by_their_releases() {
        let mut timeline = Timeline::default();
        let steps: [&[(&str, u64)]; 4] =
            [&[("1", 4)], &[("1", 4), ("2", 7)], &[("2", 7)], &[("2", 7), ("3", 7)]];

        for (at_ms, versions) in (1..).zip(steps) {
            let releases = versions.iter().map(|(version, number)| ReleaseSummary {
                version: (*version).into(),
                label: Some(format!("release {number}")),
                ..ReleaseSummary::default()
            });
            let web = ServiceSummary {
                name: "web".into(),
                releases: releases.collect(),
                ..ServiceSummary::default()
            };

            let state = service_state(versions.iter().map(|(version, _)| *version).collect());
            timeline.observe_objects(at_ms, ChangeKind::Service, vec![("web".into(), state)]);
            timeline.name_releases(at_ms, &[web]);
        }

        let expected = [
            "Service web: instances run release 4 and release 7",
            "Service web: all instances run release 7",
            "Service web is restarting",
        ];
        assert_eq!(summaries(&timeline), expected);
    }

    #[test]
    fn stored_versions_are_no_change_and_users_text_is_kept() {
        let mut timeline = Timeline::default();
        let name = "a: release b";
        let later = [vec!["2", "1"], vec!["x: release 3"], vec![]].map(service_state);
        for state in ["release 1 and 2".to_owned()].into_iter().chain(later) {
            timeline.observe_objects(1, ChangeKind::Service, vec![(name.into(), state)]);
        }
        let expected = [
            "Service a: release b: version x: release 3 (before: version 1 and 2)",
            "Service a: release b: no longer version x: release 3",
        ];
        assert_eq!(summaries(&timeline), expected);
    }

    #[test]
    fn deployed_service_that_returns_after_a_crash_is_no_change() {
        let mut timeline = Timeline::default();
        let web = vec![("web".into(), "release 1".into())];
        timeline.observe_objects(1, ChangeKind::Deployment, web.clone());
        for services in [web.clone(), Vec::new(), web] {
            timeline.observe_objects(2, ChangeKind::Service, services);
        }
        assert_eq!(summaries(&timeline), [""; 0]);
    }

    #[test]
    fn node_signals_produce_each_change_once() {
        let mut timeline = Timeline::default();
        let mut nodes = cluster();
        timeline.observe_nodes(1_000, &nodes);
        let before = nodes[1].signals.take().expect("the node has signals");
        nodes[1].exit = Some(NodeExit { reason: GRACEFUL_STOP.into(), ago_ms: 500 });
        (2..4).for_each(|s| timeline.observe_nodes(s * 1_000, &nodes));
        nodes[1].signals = Some(Signals {
            started_ms: 7,
            up_ms: 800,
            new_settings: vec!["election-ms 100 (before: 1000)".into()],
            top_requests: vec![ClientPattern {
                client: "a".into(),
                call: "KV/Put".into(),
                rate: 90.0,
                ..ClientPattern::default()
            }],
            ..before
        });
        nodes[2].signals.as_mut().expect("the node has signals").clock_ms = 37_000;
        (5..7).for_each(|s| timeline.observe_nodes(s * 1_000, &nodes));
        let expected = [
            "n2 was stopped",
            "n2 started",
            "n2 started with election-ms 100 (before: 1000)",
            "n3's clock jumped 37 s forward",
            "a began to send many KV/Put",
        ];
        assert_eq!(summaries(&timeline), expected[..4]);
        let restarted = nodes[1].signals.as_mut().expect("the node has signals");
        restarted.up_ms += LOAD_UPTIME_MS;
        restarted.clock_ms += LOAD_UPTIME_MS;
        (11..13).for_each(|s| timeline.observe_nodes(s * 1_000, &nodes));
        assert_eq!(summaries(&timeline), expected);
        assert_eq!((timeline.changes[0].at_ms, timeline.changes[1].at_ms), (1_500, 4_200));
    }

    #[test]
    fn jobs_rollbacks_and_writes_are_recorded_once() {
        let mut timeline = Timeline::default();
        let rolled_back = "was rolled back from version 2";
        for (kind, state) in [(ChangeKind::Job, "17"), (ChangeKind::Rollback, rolled_back)] {
            for count in [0, 1, 1, 0] {
                timeline.observe_objects(1, kind, vec![("a".into(), state.into()); count]);
            }
        }
        (0..2).for_each(|_| timeline.observe_write(2, ChangeKind::File, "f", "written", "ann"));
        let expected = [
            "Job a was submitted",
            "Deployment a was rolled back from version 2",
            "File f was written by ann",
        ];
        assert_eq!(summaries(&timeline), expected);
        let verdicts = [ServiceVerdict { origin: "a".into(), ..ServiceVerdict::default() }];
        for (at_ms, count) in [(2 * VERDICT_LAG_MS, 0), (VERDICT_LAG_MS, 1)] {
            timeline.observe_verdicts(at_ms, &verdicts);
            assert_eq!(
                timeline.changes.iter().filter(|change| change.verdict.is_some()).count(),
                count
            );
        }
    }

    #[test]
    fn flood_of_one_kind_does_not_evict_others() {
        let mut timeline = Timeline::default();
        timeline.record(0, ChangeKind::Member, "n4", String::new());
        (0..2 * CHANGES_MAX)
            .for_each(|_| timeline.record(1, ChangeKind::Bucket, "b", String::new()));
        assert_eq!(
            (timeline.changes.len(), timeline.changes[0].kind),
            (CHANGES_MAX, ChangeKind::Member)
        );
    }

    #[test]
    fn first_release_is_known_without_its_words() {
        let mut timeline = Timeline::default();
        timeline.observe_objects(1, ChangeKind::Deployment, Vec::new());
        for state in ["version 1", "version 2"] {
            timeline.observe_objects(2, ChangeKind::Deployment, vec![("web".into(), state.into())]);
        }

        for (index, expected) in [(0, true), (1, false)] {
            let change = &timeline.changes[index];
            let reworded = ChangeEvent { summary: String::new(), ..change.clone() };
            assert_eq!(reworded.is_first_release(), expected);
        }
    }
}
