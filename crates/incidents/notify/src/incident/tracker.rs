//! Turns each round of symptoms into incidents.

use super::record::Criteria;
use super::{Ending, Endings, IncidentRecord};
use crate::signature::NEWS_AFTER_MS;
use crate::{Finding, Presence, Signature};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use synod_base::is_planted;

/// How long a harm must be absent to have ended. This bridges the gaps in a crash loop.
pub(crate) const RESOLVE_AFTER_MS: u64 = 30_000;
/// How long an incident without symptoms waits for its recovery to be observed.
const CLOSE_AFTER_MS: u64 = 600_000;
/// How long an incident takes new companions. One fault shows in some services later than in others.
const JOIN_MS: u64 = 120_000;
/// How long symptoms may outlast their cause, because measurements have windows. What remains after
/// that is another problem.
pub(crate) const AFTERMATH_MS: u64 = 120_000;
/// How long symptoms may linger after the requests have recovered: the longest window of a measurement,
/// and the rounds in which its samples are compared.
pub(crate) const FADING_MS_MAX: u64 = AFTERMATH_MS + 60_000;
/// A harm that began at most this long before an outage was noticed is that outage.
const OUTAGE_LAG_MS: u64 = 60_000;
/// The most time that one round counts for, so that neither a pause nor a step of the clock ends a harm.
const ROUND_MS_MAX: u64 = 5_000;
/// The least time between two writes of revised evidence. It grows with the incident's age.
const REVISION_MS_MIN: u64 = 10_000;
/// Maximum open incidents, and maximum harms of each. Other harms wait for room.
const OPEN_MAX: usize = 500;
const HARMS_MAX: usize = 100;
/// Maximum ended incidents that wait to be stored, and maximum records in one write.
const UNSAVED_MAX: usize = 500;
const WRITE_MAX: usize = 20;

/// A restart, a release, a rollback or a scaling, which causes symptoms of its own.
#[derive(Clone, Debug)]
pub struct Intervention {
    /// Unix time, ms.
    pub at_ms: u64,
    /// A sentence without a full stop, such as `shop-web was restarted`.
    pub summary: String,
    /// Whether it was aimed at this harm, which is observed anew and not merely lingers in a window.
    pub is_futile: bool,
}

/// One sign of the harm that its finding's key names.
#[derive(Clone, Debug, Default)]
pub struct Symptom {
    pub finding: Finding,
    /// The finding as the team of its application may see it.
    pub team_view: Option<Finding>,
    /// The key of the harm from which it may stem, or empty. Linked harms can share an incident.
    pub link: String,
    /// How long the harm must last to be an incident. With `u64::MAX`, it only keeps one open.
    pub delay_ms: u64,
    /// How bad it is. An incident keeps the evidence of its heaviest symptom.
    pub weight: u32,
    /// An incident keeps the first criterion of each name.
    pub criteria: Criteria,
    /// Whether its service crashes or cannot be reached. What fails because of that needs no criteria.
    pub is_outage: bool,
    /// Whether the latest requests succeed, so that it may only linger in the windows of measurements.
    pub is_fading: bool,
    /// The latest one in its application.
    pub intervention: Option<Intervention>,
}

impl Symptom {
    fn links(&self) -> impl Iterator<Item = &String> {
        [&self.finding.key, &self.link].into_iter().filter(|key| !key.is_empty())
    }

    fn findings_mut(&mut self) -> impl Iterator<Item = &mut Finding> {
        self.team_view.iter_mut().chain([&mut self.finding])
    }

    /// Returns it with a warning that an intervention may have caused its evidence.
    fn after(&self, intervention: &Intervention) -> Symptom {
        let note = format!(
            "It continues after {}, which may explain the following.",
            intervention.summary
        );

        let mut symptom = self.clone();
        for finding in symptom.findings_mut() {
            finding.notes.push(note.clone());
            if intervention.is_futile {
                finding.signature = finding.signature.outlasting(intervention.at_ms);
            }
        }
        symptom
    }
}

impl IncidentRecord {
    /// Returns whether a symptom gives the same sort of harm another explanation.
    fn is_outdated_by(&self, Symptom { finding, is_fading, .. }: &Symptom) -> bool {
        let are_explained = !self.worst.lacks_cause && !finding.lacks_cause;
        let is_alike = are_explained && !is_fading && self.worst.cause == finding.cause;
        is_alike && self.worst.signature.is_outdated_by(finding.signature)
    }

    /// `news_ms` is the time for which the record has been outdated. Receivers hear of another explanation
    /// only once that has lasted, so the record waits as long.
    fn revise_cause(&mut self, symptom: &Symptom, news_ms: Option<u64>) {
        let Symptom { finding, team_view, weight, .. } = symptom;
        let is_worse = (!finding.lacks_cause, *weight) > (!self.worst.lacks_cause, self.weight);
        let is_replaced = news_ms.map_or(is_worse, |ms| ms >= NEWS_AFTER_MS);
        if is_replaced || finding.application != self.worst.application {
            self.worst = finding.bounded();
            self.team_view = team_view.as_ref().map(Finding::bounded);
            self.weight = *weight;
        }

        self.worst.seen_by.clone_from(&finding.seen_by);

        // The last symptoms to fade are often those of a victim, and know no origin.
        let views = self.team_view.iter_mut().zip(team_view);
        for (stored, current) in views.chain([(&mut self.worst, finding)]) {
            if !current.origin.is_empty() {
                stored.origin.clone_from(&current.origin);
            }
        }
    }
}

/// Returns the symptom that describes the others: the first that has a cause, or else the first.
fn speaker<'a>(symptoms: impl Iterator<Item = &'a Symptom>) -> Option<&'a Symptom> {
    symptoms.filter(|one| one.delay_ms != u64::MAX).min_by_key(|one| one.finding.lacks_cause)
}

/// The current state of an incident.
#[derive(Clone, Debug)]
pub struct OpenIncident {
    pub finding: Finding,
    pub team_view: Option<Finding>,
    /// Whether the last round had a symptom of it.
    pub is_seen: bool,
    /// Whether any round of this tracker had one. Until then it is not news, because its end may have
    /// been sent, but not stored.
    pub is_confirmed: bool,
}

/// What the rounds have shown of one harm.
#[derive(Default)]
struct Sighting {
    causes: BTreeSet<String>,
    criteria: Criteria,
    /// Until when an outage explains its measurements; Unix time, ms.
    explained_until_ms: u64,
    /// The start that its first symptom gave, which may lie in an earlier incident; Unix time, ms.
    /// A successor does not know it, so no outage spares an adopted harm its criteria.
    onset_ms: Option<u64>,
    /// When it began, and when it was last seen; Unix time, ms.
    since_ms: u64,
    seen_ms: u64,
    /// The time for which it was present in all, and for which it has been absent since.
    present_ms: u64,
    absent_ms: u64,
    /// The time for which all its symptoms have been fading, if they are.
    fading_ms: Option<u64>,
    is_seen: bool,
    is_unknown: bool,
}

impl Sighting {
    /// Symptoms that never finish fading are those of a harm that is too rare for the latest requests.
    fn is_present(&self) -> bool {
        let is_fading = self.fading_ms.is_some_and(|ms| ms < FADING_MS_MAX);
        self.is_seen && (!is_fading || is_planted("episodes: fading symptoms raise an alarm"))
    }
}

struct Tracked {
    record: IncidentRecord,
    stored: Option<IncidentRecord>,
    /// The speaker of the last round that had one, unless an intervention had just disturbed it.
    latest: Option<Symptom>,
    is_confirmed: bool,
    /// The keys by which new harms may join. They are those of its first message and of its first cause,
    /// because a later guess must not hide a new harm behind an old message.
    links: BTreeSet<String>,
    /// How it ends if its symptoms stay away, or `None` while it awaits a recovery.
    ending: Option<Ending>,
    age_ms: u64,
    /// The age from which revised evidence is written.
    revision_due_ms: u64,
    /// The age since which its symptoms have had another explanation than its record.
    outdated_ms: Option<u64>,
}

impl Tracked {
    fn new(record: IncidentRecord, links: BTreeSet<String>) -> Tracked {
        let ending = record.criteria.is_empty().then_some(Ending::Recovered);
        Tracked {
            record,
            stored: None,
            latest: None,
            is_confirmed: false,
            links,
            ending,
            age_ms: 0,
            revision_due_ms: 0,
            outdated_ms: None,
        }
    }

    fn takes(&self, symptom: &Symptom) -> bool {
        self.age_ms < JOIN_MS
            && self.record.harms.len() < HARMS_MAX
            && self.record.worst.application == symptom.finding.application
            && symptom.links().any(|key| self.links.contains(key))
    }

    fn revise(
        &mut self,
        symptoms: &[Symptom],
        sightings: &BTreeMap<String, Sighting>,
        now_ms: u64,
    ) {
        let record = &mut self.record;
        let own = || record.harms.keys().filter_map(|key| sightings.get(key));
        record.is_unknown = own().any(|one| one.is_unknown) && !own().any(|one| one.is_seen);
        if own().any(|one| one.is_seen) {
            record.quiet_since_ms = None;
        } else if own().all(|one| one.absent_ms >= RESOLVE_AFTER_MS) {
            record.quiet_since_ms = own().map(|one| one.seen_ms).max();
        }
        for (key, causes) in &mut record.harms {
            causes.extend(sightings.get(key).into_iter().flat_map(|one| one.causes.clone()));
        }
        let measured = record.harms.keys().filter_map(|key| {
            let criteria = &sightings.get(key)?.criteria;
            (!criteria.is_empty()).then(|| (key.clone(), criteria.clone()))
        });
        record.criteria = measured.collect();
        // An alert can fire before the service that it names is deployed.
        let lacks_owner = record.harm.starts_with("alert/") && record.worst.application.is_empty();
        // A job of another application may have taken the name.
        let is_own = |one: &&Symptom| {
            record.harms.contains_key(&one.finding.key)
                && (lacks_owner || one.finding.application == record.worst.application)
        };
        let Some(symptom) = speaker(symptoms.iter().filter(is_own)) else { return };
        self.is_confirmed = true;

        let opened_ms = record.opened_ms.max(record.since_ms);
        let intervention = symptom.intervention.as_ref().filter(|change| {
            change.at_ms >= opened_ms && !is_planted("episodes: the repair is the cause")
        });
        match intervention {
            None => {
                if record.worst.lacks_cause && !symptom.finding.lacks_cause {
                    self.links.extend(symptom.links().cloned());
                }
                let outdated_ms = self.outdated_ms.unwrap_or(self.age_ms);
                self.outdated_ms = record.is_outdated_by(symptom).then_some(outdated_ms);
                record.revise_cause(symptom, self.outdated_ms.map(|ms| self.age_ms - ms));
                self.latest = Some(symptom.clone());
            }
            // What was about to be news is outdated, and its advice may just have been followed.
            Some(change) if now_ms < change.at_ms + AFTERMATH_MS => {
                let views = self.latest.iter_mut().flat_map(Symptom::findings_mut);
                views.for_each(|finding| finding.signature = Signature::default());
            }
            Some(change) => self.latest = Some(symptom.after(change)),
        }
    }

    /// Parts from the companions that have ended, and returns the incident's end if it is over.
    fn end(&mut self, sightings: &BTreeMap<String, Sighting>) -> Option<u64> {
        let IncidentRecord { harm, harms, former_harms, .. } = &mut self.record;
        let all = || harms.keys().filter_map(|key| sightings.get(key));
        let may_end = self.ending.is_some()
            || sightings.get(harm).is_none_or(|own| own.absent_ms >= CLOSE_AFTER_MS);
        if may_end && all().all(|one| one.absent_ms >= RESOLVE_AFTER_MS) {
            return all().map(|one| one.seen_ms).max();
        }
        // The companions then get an incident of their own, whose message names them.
        let own = sightings.get(harm)?;
        if may_end
            && own.absent_ms >= AFTERMATH_MS
            && !all().any(|one| one.is_unknown)
            && !is_planted("incidents: companions outlast their harm")
        {
            return Some(own.seen_ms);
        }
        let has_ended = |key: &String, _: &mut BTreeSet<String>| {
            key != harm && sightings.get(key).is_none_or(|one| one.absent_ms >= AFTERMATH_MS)
        };
        former_harms.extend(harms.extract_if(.., has_ended).map(|(key, _)| key));
        None
    }

    fn is_unsaved(&self) -> bool {
        self.stored.as_ref().is_none_or(|stored| {
            stored.harms != self.record.harms
                || stored.worst.application != self.record.worst.application
                || stored.worst.seen_by != self.record.worst.seen_by
                || stored.criteria != self.record.criteria
                || stored.quiet_since_ms != self.record.quiet_since_ms
                || self.age_ms >= self.revision_due_ms && *stored != self.record
        })
    }
}

/// The open incidents, and the harms that may become one.
#[derive(Default)]
pub struct Tracker {
    sightings: BTreeMap<String, Sighting>,
    /// Oldest first.
    open: Vec<Tracked>,
    /// The incidents whose end is not stored yet.
    ended: VecDeque<IncidentRecord>,
    round_ms: Option<u64>,
    pub endings: Endings,
}

impl Tracker {
    /// Continues the stored open incidents that it does not know.
    pub fn adopt(&mut self, stored: Vec<IncidentRecord>, now_ms: u64) {
        for record in stored {
            let mut known = self.open.iter().map(|one| &one.record).chain(&self.ended);
            if known.any(|one| one.id == record.id) {
                continue;
            }
            let absent_ms = u64::from(is_planted("incidents: a successor trusts its first round"));
            for (key, causes) in &record.harms {
                self.sightings.entry(key.clone()).or_insert_with(|| Sighting {
                    causes: causes.clone(),
                    since_ms: record.since_ms,
                    criteria: record.criteria.get(key).cloned().unwrap_or_default(),
                    seen_ms: record.quiet_since_ms.unwrap_or(now_ms),
                    absent_ms: absent_ms * RESOLVE_AFTER_MS,
                    ..Sighting::default()
                });
            }
            let stored = Some(record.clone());
            self.open.push(Tracked { stored, ..Tracked::new(record, BTreeSet::new()) });
        }
    }

    /// Asks how each open incident would end now; `None` makes it wait. Call it before each
    /// [`Tracker::observe`]. A recovery counts until the next symptom.
    pub fn review(&mut self, ending: impl Fn(&IncidentRecord) -> Option<Ending>) {
        for one in &mut self.open {
            let own = self.sightings.get(&one.record.harm);
            let is_absent = own.is_some_and(|own| own.absent_ms > 0);
            let earlier = one.ending.filter(|known| is_absent && *known == Ending::Recovered);
            one.ending = ending(&one.record).or(earlier);
        }
    }

    /// Takes all current symptoms, those that say most first. `is_unknown` says whether the source of
    /// a key's symptoms with a cause cannot be read.
    pub fn observe(
        &mut self,
        symptoms: &[Symptom],
        is_unknown: impl Fn(&str, &str) -> bool,
        now_ms: u64,
    ) {
        let last_ms = self.round_ms.replace(now_ms).unwrap_or(now_ms);
        let step_ms = now_ms.saturating_sub(last_ms).min(ROUND_MS_MAX);
        self.sight(symptoms, is_unknown, step_ms, now_ms);
        self.open.retain_mut(|one| {
            one.age_ms += step_ms;
            let Some(end_ms) = one.end(&self.sightings) else { return true };
            let until_ms = Some(end_ms.max(one.record.since_ms));
            let record = IncidentRecord {
                until_ms,
                is_unknown: false,
                criteria: BTreeMap::new(),
                quiet_since_ms: None,
                ending: one.ending.or(Some(Ending::Unobserved)),
                ..one.record.clone()
            };
            self.endings.add(&record);
            if self.ended.len() < UNSAVED_MAX {
                self.ended.push_back(record);
            }
            false
        });
        let mut taken: BTreeSet<String> =
            self.open.iter().flat_map(|one| one.record.harms.keys().cloned()).collect();
        self.sightings.retain(|key, one| one.absent_ms < RESOLVE_AFTER_MS || taken.contains(key));

        // A story needs its head as soon as one of its parts is due.
        let is_due = |symptom: &&Symptom| {
            let key = &symptom.finding.key;
            !taken.contains(key) && self.sightings[key].present_ms >= symptom.delay_ms
        };
        let due = symptoms.iter().filter(is_due);
        let heads = BTreeSet::from_iter(due.map(|symptom| &symptom.finding.part_of));

        for symptom in symptoms {
            let key = &symptom.finding.key;
            if taken.contains(key) {
                continue;
            }
            if let Some(incident) = self.open.iter_mut().find(|one| one.takes(symptom)) {
                incident.record.harms.insert(key.clone(), BTreeSet::new());
                taken.insert(key.clone());
            } else if (self.sightings[key].present_ms >= symptom.delay_ms || heads.contains(key))
                && self.open.len() < OPEN_MAX
            {
                self.begin(symptom, symptoms, &mut taken, now_ms);
            }
        }
        self.open.iter_mut().for_each(|one| one.revise(symptoms, &self.sightings, now_ms));
    }

    fn sight(
        &mut self,
        symptoms: &[Symptom],
        is_unknown: impl Fn(&str, &str) -> bool,
        step_ms: u64,
        now_ms: u64,
    ) {
        let mut seen = BTreeSet::new();
        let mut acute = BTreeSet::new();
        for Symptom { finding, criteria, is_outage, is_fading, .. } in symptoms {
            let onset_ms = if finding.since_ms > 0 { finding.since_ms.min(now_ms) } else { now_ms };
            // The diagnosis can take two faults in a row for one, and date the second from the first.
            let recurs = !finding.is_event && self.endings.get(&finding.key, onset_ms).is_some();
            let since_ms = if recurs { now_ms } else { onset_ms };
            let new = || Sighting { onset_ms: Some(onset_ms), since_ms, ..Sighting::default() };
            let sighting = self.sightings.entry(finding.key.clone()).or_insert_with(new);
            sighting.causes.insert(finding.cause.clone());
            if *is_outage {
                sighting.explained_until_ms = now_ms + AFTERMATH_MS;
                if sighting.onset_ms.is_some_and(|onset_ms| now_ms < onset_ms + OUTAGE_LAG_MS) {
                    sighting.criteria.clear();
                }
            } else if now_ms >= sighting.explained_until_ms {
                for (name, criterion) in criteria {
                    sighting.criteria.entry(name.clone()).or_insert_with(|| criterion.clone());
                }
            }
            seen.insert(&finding.key);
            if !is_fading {
                acute.insert(&finding.key);
            }
        }
        for (key, one) in &mut self.sightings {
            let was_seen = std::mem::replace(&mut one.is_seen, seen.contains(key));
            one.is_unknown = !one.is_seen
                && one.causes.iter().any(|cause| is_unknown(key, cause))
                && !is_planted("incidents: unknown counts as absent");
            if one.is_seen {
                one.seen_ms = now_ms;
                one.present_ms += if was_seen { step_ms } else { 0 };
                let fading_ms = one.fading_ms.map_or(0, |ms| ms + step_ms);
                one.fading_ms = (!acute.contains(key)).then_some(fading_ms);
            } else if is_planted("incidents: a gap restarts the delay") {
                one.present_ms = 0;
            }
            one.absent_ms = if one.is_seen || one.is_unknown { 0 } else { one.absent_ms + step_ms };
        }
    }

    /// Opens an incident for a symptom that is due, and for the harms that are linked to it.
    fn begin(
        &mut self,
        due: &Symptom,
        symptoms: &[Symptom],
        taken: &mut BTreeSet<String>,
        now_ms: u64,
    ) {
        let is_free = |one: &&Symptom| {
            one.finding.application == due.finding.application && !taken.contains(&one.finding.key)
        };
        let free: Vec<&Symptom> = symptoms.iter().filter(is_free).collect();
        let mut keys = BTreeSet::from([&due.finding.key]);
        let mut links: BTreeSet<String> = due.links().cloned().collect();
        loop {
            let before = (keys.len(), links.len());
            for one in &free {
                let has_room = keys.len() < HARMS_MAX || keys.contains(&one.finding.key);
                if has_room && one.links().any(|key| links.contains(key)) {
                    keys.insert(&one.finding.key);
                    links.extend(one.links().cloned());
                }
            }
            if (keys.len(), links.len()) == before {
                break;
            }
        }
        let members = free.iter().copied().filter(|one| keys.contains(&one.finding.key));
        let Symptom { finding, team_view, weight, link, .. } = speaker(members).unwrap_or(due);
        let by_origin = is_planted("incidents: the origin is the identity") && !link.is_empty();
        let hash = synod_base::hash64(&[finding.key.as_bytes(), &now_ms.to_le_bytes()]);
        // A companion that began much earlier had another cause then.
        let own_ms = self.sightings[&finding.key].since_ms;
        let starts = keys.iter().map(|key| self.sightings[*key].since_ms);
        let record = IncidentRecord {
            id: format!("{:010x}", hash >> 24),
            harm: if by_origin { link.clone() } else { finding.key.clone() },
            harms: keys.iter().map(|key| ((*key).clone(), BTreeSet::new())).collect(),
            former_harms: BTreeSet::new(),
            since_ms: starts.filter(|ms| ms + JOIN_MS >= own_ms).fold(own_ms, u64::min),
            until_ms: None,
            opened_ms: now_ms,
            is_unknown: false,
            criteria: BTreeMap::new(),
            quiet_since_ms: None,
            ending: None,
            worst: finding.bounded(),
            team_view: team_view.as_ref().map(Finding::bounded),
            weight: *weight,
        };
        taken.extend(record.harms.keys().cloned());
        self.open.push(Tracked::new(record, links));
    }

    /// Returns the open incidents, oldest first. The key of each finding is the incident's harm.
    pub fn open(&self) -> Vec<OpenIncident> {
        let describe = |Tracked { record, latest, is_confirmed, .. }: &Tracked| {
            let own = || record.harms.keys().filter_map(|key| self.sightings.get(key));
            let presence = if record.worst.is_event || own().any(Sighting::is_present) {
                Presence::Present
            } else if record.quiet_since_ms.is_some() {
                Presence::Absent
            } else {
                Presence::Uncertain
            };

            let complete = |finding: &Finding| Finding {
                key: record.harm.clone(),
                page: format!("incidents/{}", record.id),
                companions: record
                    .harms
                    .keys()
                    .filter(|key| **key != record.harm)
                    .cloned()
                    .collect(),
                // An event that recurs is news to a receiver that was added meanwhile.
                since_ms: record.since_ms.max(if finding.is_event { finding.since_ms } else { 0 }),
                seen_ms: own().map(|one| one.seen_ms).max().unwrap_or(record.since_ms),
                presence,
                ..finding.clone()
            };
            let (finding, team_view) = match latest {
                Some(symptom) => (&symptom.finding, &symptom.team_view),
                None => (&record.worst, &record.team_view),
            };
            OpenIncident {
                finding: complete(finding),
                team_view: team_view.as_ref().map(complete),
                is_seen: own().any(|one| one.is_seen),
                is_confirmed: *is_confirmed,
            }
        };
        self.open.iter().map(describe).collect()
    }

    /// Returns the keys of the harms that have not ended, with those that are no incident yet.
    pub fn harms(&self) -> BTreeSet<String> {
        self.sightings.keys().cloned().collect()
    }

    /// Returns the records to store next. Pass them to [`Tracker::mark_saved`] afterwards.
    pub fn unsaved(&self) -> Vec<IncidentRecord> {
        let open = self.open.iter().filter(|one| one.is_unsaved()).map(|one| &one.record);
        self.ended.iter().chain(open).take(WRITE_MAX).cloned().collect()
    }

    /// Removes the quotes of deleted events, so that no later write brings them back.
    pub fn erase(&mut self, erasure: &synod_masking::Erasure) {
        for Tracked { record, latest, .. } in &mut self.open {
            record.erase(erasure);
            for finding in latest.iter_mut().flat_map(Symptom::findings_mut) {
                finding.erase(erasure);
            }
        }
        for record in &mut self.ended {
            record.erase(erasure);
        }
    }

    pub fn mark_saved(&mut self, records: Vec<IncidentRecord>) {
        self.ended.retain(|one| !records.contains(one));
        for record in records {
            if let Some(one) = self.open.iter_mut().find(|one| one.record.id == record.id) {
                one.revision_due_ms = one.age_ms + REVISION_MS_MIN.max(one.age_ms / 4);
                one.stored = Some(record);
            }
        }
    }
}
