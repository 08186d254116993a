//! What was changed in a cluster, and when: found by comparing what is with what was.
//!
//! **Invariant**: what is there at the first look is no change.

use crate::judge::{ASKED_TO, told};
use crate::signals::{Node, Signals};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Changes that are kept. The most frequent kind makes room, so a busy one does not hide the others.
const CHANGES_MAX: usize = 1_000;
/// Things of one kind that are compared.
const THINGS_MAX: usize = 5_000;
/// A client's requests of one kind are a change from so many a second on.
const LOAD_RATE: f64 = 20.0;
/// They are new again after so long without them, ms.
const LOAD_AGAIN_MS: u64 = 3_600_000;
/// A clock has jumped if it moved by so much against the time that its process runs, ms.
const JUMP_MS: u64 = 2_000;

/// What a change is about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// A node started.
    Start,
    /// A node was told to stop.
    Stop,
    /// A node has other settings.
    Setting,
    /// A node runs another release.
    Version,
    /// A node shows another certificate.
    Certificate,
    /// A node's clock jumped.
    Clock,
    /// Another node leads.
    Leader,
    /// Who is a member, and where.
    Member,
    /// A cell and its quota.
    Cell,
    /// Users, roles and rights.
    Users,
    /// The releases of a registered service.
    Service,
    /// A program that the cluster keeps up.
    Deployment,
    /// A machine that is to be empty.
    Drain,
    /// A route of the balancer.
    Route,
    /// A bucket of objects.
    Bucket,
    /// A client asks for something new, and often.
    Load,
}

/// One change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Changed {
    /// When it was made or, if that is not known, seen; ms since 1970.
    pub at_ms: u64,
    /// What it is about.
    pub kind: Kind,
    /// Which one, by name.
    pub thing: String,
    /// In a sentence.
    pub what: String,
}

/// What a node told last, as far as changes of it matter.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Was {
    started_ms: u64,
    version: String,
    certificate_ends_s: i64,
    /// Its clock less the time that it runs.
    zero_ms: u64,
    stopped: bool,
}

/// The changes so far, and what the next ones are found by.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Timeline {
    /// In the order in which they were found.
    changes: Vec<Changed>,
    things: BTreeMap<Kind, BTreeMap<String, String>>,
    nodes: BTreeMap<String, Was>,
    leader: String,
    /// When each kind of load was seen last.
    loads: BTreeMap<String, u64>,
    #[serde(skip)]
    unsaved: bool,
}

impl Timeline {
    /// All changes, the newest first.
    pub fn all(&self) -> Vec<Changed> {
        let mut all = self.changes.clone();
        all.sort_by_key(|change| change.at_ms);
        all.reverse();
        all
    }

    pub(crate) fn changes(&self) -> &[Changed] {
        &self.changes
    }

    /// When the load that a change tells of was seen last.
    pub(crate) fn load_seen_ms(&self, change: &Changed) -> u64 {
        self.loads.get(&change.what).copied().unwrap_or_default()
    }

    /// Whether there is something new to keep since this was asked last.
    pub fn take_unsaved(&mut self) -> bool {
        std::mem::take(&mut self.unsaved)
    }

    pub(crate) fn note(&mut self, at_ms: u64, kind: Kind, thing: &str, what: String) {
        if self.changes.len() >= CHANGES_MAX {
            let mut counts = BTreeMap::<Kind, usize>::new();
            self.changes.iter().for_each(|change| *counts.entry(change.kind).or_default() += 1);
            let most = counts.into_iter().max_by_key(|(_, count)| *count).map(|(kind, _)| kind);
            let oldest = self.changes.iter().position(|change| Some(change.kind) == most);
            self.changes.remove(oldest.unwrap_or_default());
        }
        self.changes.push(Changed { at_ms, kind, thing: thing.into(), what });
        self.unsaved = true;
    }

    /// Takes in all things of a kind, each with its state in words.
    pub fn look(&mut self, at_ms: u64, kind: Kind, now: Vec<(String, String)>) {
        let now: BTreeMap<String, String> = now.into_iter().take(THINGS_MAX).collect();
        let Some(was) = self.things.insert(kind, now.clone()) else {
            self.unsaved = true;
            return;
        };
        let noun = format!("{kind:?}");
        // Beyond the limit, things come into sight and leave it without having changed.
        let is_whole = now.len().max(was.len()) < THINGS_MAX;
        for (thing, state) in &now {
            let name = format!("{noun} {thing}");
            let name = name.trim_end();
            let what = match was.get(thing) {
                None if !is_whole => continue,
                None if state.is_empty() => format!("{name} is new"),
                None => format!("{name} is new: {state}"),
                Some(before) if before == state => continue,
                Some(before) if before.is_empty() => format!("{name}: {state}"),
                Some(before) if state.is_empty() => format!("{name}: no longer {before}"),
                Some(before) => format!("{name}: {state} (before: {before})"),
            };
            self.note(at_ms, kind, thing, what);
        }
        // A service that has lost its instances has a fault, which nobody has made.
        let gone = was.keys().filter(|thing| !now.contains_key(*thing));
        for thing in gone.filter(|_| is_whole && kind != Kind::Service) {
            self.note(at_ms, kind, thing, format!("{noun} {thing} was removed"));
        }
    }

    /// Takes in what the members tell.
    pub fn hear(&mut self, at_ms: u64, nodes: &[Node]) {
        for node in nodes {
            match (&node.signals, &node.ended, self.nodes.get_mut(&node.name)) {
                (Some(signals), ..) => self.of_node(at_ms, node, signals),
                (None, Some(end), Some(was)) if end.why == ASKED_TO && !was.stopped => {
                    was.stopped = true;
                    let what = format!("{} was told to stop", node.name);
                    self.note(at_ms.saturating_sub(end.ago_ms), Kind::Stop, &node.name, what);
                }
                _ => {}
            }
        }
        self.nodes.retain(|name, _| nodes.is_empty() || nodes.iter().any(|n| n.name == *name));
        let leads = told(nodes).filter(|(node, signals)| signals.leader == node.id);
        if let Some((Node { name, .. }, _)) = leads.max_by_key(|(_, signals)| signals.term) {
            let before = std::mem::replace(&mut self.leader, name.clone());
            if !before.is_empty() && before != *name {
                self.note(at_ms, Kind::Leader, name, format!("{name} leads instead of {before}"));
            }
        }
        self.of_clients(at_ms, nodes);
    }

    fn of_node(&mut self, at_ms: u64, node: &Node, signals: &Signals) {
        let name = &node.name;
        let now = Was {
            started_ms: signals.started_ms,
            version: signals.version.clone(),
            certificate_ends_s: signals.certificate_ends_s,
            zero_ms: signals.clock_ms.saturating_sub(signals.up_ms),
            stopped: false,
        };
        let Some(was) = self.nodes.insert(name.clone(), now.clone()) else {
            self.unsaved = true;
            return;
        };
        let is_new = was.started_ms != now.started_ms;
        let at_ms = if is_new { at_ms.saturating_sub(signals.up_ms) } else { at_ms };
        let mut note = |kind, what: String| self.note(at_ms, kind, name, what);
        if is_new {
            note(Kind::Start, format!("{name} started"));
            if !signals.new_settings.is_empty() {
                note(
                    Kind::Setting,
                    format!("{name} started with {}", signals.new_settings.join(", ")),
                );
            }
        } else if now.zero_ms.abs_diff(was.zero_ms) >= JUMP_MS {
            let way = if now.zero_ms > was.zero_ms { "forward" } else { "back" };
            let seconds = (now.zero_ms.abs_diff(was.zero_ms) + 500) / 1_000;
            note(Kind::Clock, format!("{name}'s clock jumped {seconds} s {way}"));
        }
        if now.version != was.version {
            note(Kind::Version, format!("{name} runs {} instead of {}", now.version, was.version));
        }
        if now.certificate_ends_s != was.certificate_ends_s {
            let left_s = now.certificate_ends_s - (signals.clock_ms / 1_000) as i64;
            let which = match (now.certificate_ends_s, left_s) {
                (0, _) => "no certificate any more".into(),
                (_, ..=0) => "another certificate, which has ended".into(),
                _ => format!("another certificate, good for {} days", left_s / 86_400),
            };
            note(Kind::Certificate, format!("{name} shows {which}"));
        }
    }

    /// A new program, or a new layout of keys, shows as requests that nobody sent before.
    fn of_clients(&mut self, at_ms: u64, nodes: &[Node]) {
        self.loads.retain(|_, seen| at_ms.abs_diff(*seen) < LOAD_AGAIN_MS);
        let all = told(nodes).flat_map(|(_, signals)| &signals.asks);
        for asks in all.filter(|asks| asks.rate >= LOAD_RATE) {
            let keys =
                if asks.keys.is_empty() { String::new() } else { format!(" for {}", asks.keys) };
            let what = format!("{} began to send many {}{keys}", asks.client, asks.call);
            let has_room = self.loads.len() < THINGS_MAX || self.loads.contains_key(&what);
            if has_room && self.loads.insert(what.clone(), at_ms).is_none() {
                self.note(at_ms, Kind::Load, &asks.client, what);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::tests::cluster;
    use crate::signals::{Asks, End};

    fn words(timeline: &Timeline) -> Vec<&str> {
        timeline.changes.iter().map(|change| &*change.what).collect()
    }

    #[test]
    fn things_are_compared_with_what_they_were() {
        let mut timeline = Timeline::default();
        let mut look = |at, all: &[(&str, &str)]| {
            let all = all.iter().map(|(thing, state)| ((*thing).into(), (*state).into()));
            timeline.look(at, Kind::Deployment, all.collect());
        };
        look(1, &[("db", "version 1"), ("web", "version 1")]);
        look(2, &[("db", "version 1"), ("web", "version 1")]);
        look(3, &[("api", "version 1"), ("web", "version 2")]);
        let all = [
            "Deployment api is new: version 1",
            "Deployment web: version 2 (before: version 1)",
            "Deployment db was removed",
        ];
        assert_eq!(words(&timeline), all);
    }

    #[test]
    fn what_nodes_tell_becomes_changes_once() {
        let (mut timeline, mut nodes) = (Timeline::default(), cluster());
        timeline.hear(1_000, &nodes);
        let before = nodes[1].signals.take().expect("it answers");
        nodes[1].ended = Some(End { why: ASKED_TO.into(), ago_ms: 500 });
        (2..4).for_each(|s| timeline.hear(s * 1_000, &nodes));
        nodes[1].signals = Some(Signals {
            started_ms: 7,
            up_ms: 800,
            new_settings: vec!["election-ms 100 (before: 1000)".into()],
            asks: vec![Asks {
                client: "a".into(),
                call: "KV/Put".into(),
                rate: 90.0,
                ..Asks::default()
            }],
            ..before
        });
        nodes[2].signals.as_mut().expect("it answers").clock_ms = 37_000;
        (5..7).for_each(|s| timeline.hear(s * 1_000, &nodes));
        let all = [
            "n2 was told to stop",
            "n2 started",
            "n2 started with election-ms 100 (before: 1000)",
            "n3's clock jumped 37 s forward",
            "a began to send many KV/Put",
        ];
        assert_eq!(words(&timeline), all);
        assert_eq!((timeline.changes[0].at_ms, timeline.changes[1].at_ms), (1_500, 4_200));
    }

    #[test]
    fn a_flood_of_one_kind_leaves_the_others() {
        let mut timeline = Timeline::default();
        timeline.note(0, Kind::Member, "n4", String::new());
        (0..2 * CHANGES_MAX).for_each(|_| timeline.note(1, Kind::Bucket, "b", String::new()));
        assert_eq!((timeline.changes.len(), timeline.changes[0].kind), (CHANGES_MAX, Kind::Member));
    }
}
