//! Tells the consequences of one event, such as a lost machine, in the messages about that event.
//!
//! **Invariants**
//! - A story has only findings that its receiver would otherwise get on their own.
//! - A harm that outlasts its explanation leaves the story, and gets a message of its own.
//! - An event is told with all its details and its remedy, because it may report lost data.

use crate::incident::{AFTERMATH_MS, FADING_MS_MAX, RESOLVE_AFTER_MS};
use crate::{Finding, Presence};
use std::collections::{BTreeMap, BTreeSet};
use synod_base::is_planted;

/// How long a new part waits for others, so that one update tells them all.
const GATHER_MS: u64 = RESOLVE_AFTER_MS;
/// Maximum harms that a message names.
const NAMED_MAX: usize = 5;
/// The text of the events in one update, bytes. The shortest format cuts a longer one.
const EVENTS_BYTES_MAX: usize = 600;

struct Part {
    /// `None` if the last round lacked it.
    finding: Option<Finding>,
    joined_ms: u64,
    /// The last time at which the story's event explained it.
    explained_ms: u64,
    is_told: bool,
}

/// The findings that one finding, the *head*, explains, by their keys.
#[derive(Default)]
pub(crate) struct Story(BTreeMap<String, Part>);

/// What an update adds to a story.
#[derive(Default)]
pub(crate) struct Chapter {
    pub lines: Vec<String>,
    pub events: Vec<Finding>,
}

fn describe_event(event: &Finding) -> String {
    format!("{}: {}", event.title, event.details.join("; "))
}

/// A verdict's title has its cause. Other findings give their reason in their first detail.
fn describe_harm(harm: &Finding) -> String {
    match harm.details.first().filter(|_| !harm.is_ranked) {
        Some(reason) => format!("{}: {reason}", harm.title),
        None => harm.title.clone(),
    }
}

fn list(label: &str, harms: &[&Finding]) -> Vec<String> {
    let named =
        harms.iter().take(NAMED_MAX).map(|harm| format!("{label}: {}", describe_harm(harm)));
    let mut lines = Vec::from_iter(named);

    if harms.len() > NAMED_MAX {
        lines.push(format!("and {} more; `synod incidents` lists them", harms.len() - NAMED_MAX));
    }
    lines
}

impl Story {
    /// Continues a story whose messages have named these harms.
    pub fn resume(told: &BTreeSet<String>, now_ms: u64) -> Story {
        let part =
            || Part { finding: None, joined_ms: now_ms, explained_ms: now_ms, is_told: true };
        Story(told.iter().map(|key| (key.clone(), part())).collect())
    }

    pub fn remove(&mut self, key: &str) {
        self.0.remove(key);
    }

    /// Returns the keys of the harms that its messages have named.
    pub fn told(&self) -> BTreeSet<String> {
        self.0.iter().filter(|(_, part)| part.is_told).map(|(key, _)| key.clone()).collect()
    }

    /// Forgets the last round's findings, and returns the keys of all parts.
    pub fn begin_round(&mut self) -> impl Iterator<Item = &String> {
        self.0.values_mut().for_each(|part| part.finding = None);
        self.0.keys()
    }

    /// Drops the parts that the round has lacked, unless they may continue.
    pub fn drop_ended(&mut self, continues: impl Fn(&str) -> bool) {
        self.0.retain(|key, part| part.finding.is_some() || continues(key));
    }

    /// Returns whether a finding belongs to the story in this round. There is no `head` once its
    /// incident has ended.
    pub fn take(&mut self, finding: &Finding, head: Option<&Finding>, now_ms: u64) -> bool {
        let known = self.0.remove(&finding.key);

        // Whatever waits for an update must not be muted with the head.
        let is_told = known.as_ref().is_some_and(|part| part.is_told);
        if !is_told && head.is_some_and(|head| head.is_silenced) {
            return false;
        }

        // An update repeats the head's title, which must still be true.
        let presence = head.map_or(Presence::Absent, |head| head.presence);
        let is_new_harm = known.is_none() && presence == Presence::Absent;
        if is_new_harm || finding.is_event && presence != Presence::Present {
            return false;
        }

        let is_explained = head.is_some_and(|head| head.key == finding.part_of);
        let joined_ms = known.as_ref().map_or(now_ms, |part| part.joined_ms);
        let explained_ms = known.filter(|_| !is_explained).map_or(now_ms, |part| part.explained_ms);
        let aftermath_ms = if finding.is_measured() { FADING_MS_MAX } else { AFTERMATH_MS };
        let has_outlasted = finding.presence == Presence::Present
            && now_ms >= explained_ms + aftermath_ms
            && !is_planted("episodes: a story keeps a harm that outlasts it");
        if has_outlasted {
            return false;
        }

        // A member answers again before its tasks run, and its victims do not become news by that.
        let is_told = is_told || finding.is_foretold;
        let part = Part { finding: Some(finding.clone()), joined_ms, explained_ms, is_told };
        self.0.insert(finding.key.clone(), part);
        true
    }

    fn findings(&self) -> impl Iterator<Item = &Finding> {
        self.0.values().filter_map(|part| part.finding.as_ref())
    }

    /// Returns whether one of its harms has symptoms, or may have, so that the story is not over.
    pub fn continues(&self) -> bool {
        // A new leader has no finding for a harm that it has yet to see for itself.
        self.0.values().any(|part| match &part.finding {
            Some(finding) => !finding.is_event && finding.presence != Presence::Absent,
            None => true,
        })
    }

    /// Returns the lines of a first message, which names all present harms.
    pub fn tell_first(&mut self) -> Vec<String> {
        self.0.values_mut().for_each(|part| part.is_told = false);
        self.tell_harms()
    }

    fn tell_harms(&mut self) -> Vec<String> {
        let mut harms = Vec::new();
        for Part { finding, is_told, .. } in self.0.values_mut() {
            let Some(finding) = finding.as_ref() else { continue };
            if !*is_told && !finding.is_event && finding.presence == Presence::Present {
                *is_told = true;
                harms.push(finding);
            }
        }
        list("also", &harms)
    }

    /// Returns the next update, once a part has waited for long enough. Its events leave the story.
    pub fn tell_more(&mut self, now_ms: u64) -> Option<Chapter> {
        let is_due = |part: &Part| {
            let is_news = |finding: &Finding| finding.presence == Presence::Present;
            !part.is_told
                && part.finding.as_ref().is_some_and(is_news)
                && now_ms >= part.joined_ms + GATHER_MS
        };
        if !self.0.values().any(is_due) {
            return None;
        }

        let mut chapter = Chapter::default();
        let mut bytes = 0;
        for event in self.findings().filter(|finding| finding.is_event) {
            let line = describe_event(event);
            bytes += line.len();
            if bytes > EVENTS_BYTES_MAX && !chapter.events.is_empty() {
                break;
            }
            chapter.lines.push(line);
            chapter.events.push(event.clone());
        }
        chapter.events.iter().for_each(|event| self.remove(&event.key));

        chapter.lines.extend(self.tell_harms());
        Some(chapter)
    }

    /// Returns the lines of a resolution, which must not vouch for a harm that awaits its recovery.
    pub fn tell_last(&self) -> Vec<String> {
        let open = self.findings().filter(|finding| !finding.is_event);
        list("not yet seen to work again", &Vec::from_iter(open))
    }
}
