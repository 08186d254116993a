//! Derives the entries of a transaction from the values that it replaces.

use super::store::{
    application_in, application_of_job, close, get, insert, scan, service_of_route,
};
use super::tenure::{self, Sides, Write};
use super::{Author, Entry, History, Kind, Verb};
use crate::releases::{Target, release_key};
use crate::state::keys::{self, Key};
use crate::state::records::decode;
use crate::volumes::operations::{ACTIVE, Command, ENDED, Operation, State};
use crate::{
    DEFAULT_APPLICATION, Grant, JobError, JobRecord, PendingLoad, Preemptor, ReadRange, StopReason,
    TRIAL_VARIABLE, VolumeRecord,
};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use synod_facts::Change;
use synod_jobs_placement::validate_name;
use synod_jobs_rules::changed_settings::{is_size, of_jobs, of_plain, of_routes, shorten};
use synod_kv_coordination::{RELEASES, ROUTES};

/// The prefix of the records of the hosts' certificates.
pub const CERTIFICATES: &str = "synod/acme/host/";
/// The prefix of the files that are as deep as `APPLICATION/secrets/NAME`.
const SECRET_FILES: &str = "synod/file/node/03/";

/// How far the clocks of two members may differ, ms.
const CLOCK_MARGIN_MS: u64 = 60_000;

/// The prefixes of which all keys are tracked.
pub const TRACKED_PREFIXES: &[&str] = &[
    keys::JOBS,
    keys::TARGETS,
    keys::APPLICATIONS,
    keys::VOLUMES,
    keys::PENDING_LOADS,
    ROUTES,
    CERTIFICATES,
    ACTIVE,
    ENDED,
];

/// Returns the application and the name of the secret at a key.
fn secret_at(key: &[u8]) -> Option<(&str, &str)> {
    std::str::from_utf8(key.strip_prefix(SECRET_FILES.as_bytes())?).ok()?.split_once("/secrets/")
}

/// Returns whether a write can change an application.
pub fn tracks(key: &[u8], value: &[u8]) -> bool {
    if !key.starts_with(b"synod/") {
        return false;
    }

    // The scheduler writes too many grants to decode them all.
    if key.starts_with(keys::GRANTS.as_bytes()) {
        let marks = ["restart\"", "\"rebalancing\":"];
        return std::str::from_utf8(value)
            .is_ok_and(|json| marks.iter().any(|mark| json.contains(mark)));
    }

    // A new release says what kind of request has begun its run.
    if let Some(rest) = key.strip_prefix(RELEASES.as_bytes()) {
        let folder = rest.split(|byte| *byte == b'/').nth(1);
        return !value.is_empty() && folder == Some(b"release".as_slice());
    }

    TRACKED_PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
        || secret_at(key).is_some()
}

/// An unreadable side is `None`, so [`verb_of`] has to tell a removal.
pub(super) fn readable<T: DeserializeOwned>(sides: &Sides) -> [Option<T>; 2] {
    sides.each_ref().map(|side| decode(side.as_ref()?))
}

fn verb_of(sides: &Sides) -> Verb {
    match sides {
        [None, _] => Verb::Added,
        [_, None] => Verb::Removed,
        _ => Verb::Changed,
    }
}

fn job_entry(record: &JobRecord, verb: Verb) -> Entry {
    let job = &record.job;
    let kind = if job.is_lasting() { Kind::Service } else { Kind::Job };
    let mut entry = Entry::new(job.application_name(), kind, &job.name, verb);
    entry.job = Some(job.name.clone());

    if verb == Verb::Added {
        let image = job.image.as_ref().map(|image| &image.name);
        let outline = json!({ "image.name": image, "instances": job.count });
        entry.settings = of_plain([Value::Null, outline]);
    }
    entry
}

/// The tracked writes of a transaction that is about to be committed.
pub struct Commit<'a> {
    /// Reads the state before it.
    pub read: ReadRange<'a>,
    pub writes: &'a [Write],
    pub author: Author,
    pub now_ms: u64,
    /// Returns the application for which a service's name is reserved.
    pub owner_of_name: &'a dyn Fn(&str) -> Option<String>,
}

impl Commit<'_> {
    /// Returns the changes that add the transaction to the histories.
    pub fn record(&self) -> Result<Vec<Change>, JobError> {
        let mut entries = Vec::new();
        for (key, sides) in self.writes.iter().filter(|(_, [before, after])| before != after) {
            entries.extend(self.describe(key, sides)?);
        }

        let removed = self.removed_applications()?;
        entries.retain(|entry| !removed.contains(&entry.application));
        for name in &removed {
            entries.push(Entry::new(name, Kind::Application, name, Verb::Removed));
        }

        // The name becomes a part of a key.
        entries.retain(|entry| validate_name("application", &entry.application).is_ok());
        self.sign(&mut entries)?;

        let named = entries.iter().map(|entry| entry.application.clone()).collect();
        let mut changes = self.renew_tenures(named, &removed)?;
        for removal in entries.extract_if(.., |entry| removed.contains(&entry.application)) {
            changes.extend(close(self.read, &removal)?);
        }
        changes.extend(insert(self.read, entries)?);
        Ok(changes)
    }

    /// Returns only those changes of [`Commit::record`] that separate the owners of a name.
    pub fn record_owners(&self) -> Result<Vec<Change>, JobError> {
        let removed = self.removed_applications()?;
        let mut changes = self.renew_tenures(BTreeSet::new(), &removed)?;
        for name in removed {
            let mut removal = Entry::new(&name, Kind::Application, &name, Verb::Removed);
            removal.at_ms = self.now_ms;
            removal.author = self.author.clone();
            changes.extend(close(self.read, &removal)?);
        }
        Ok(changes)
    }

    /// Returns the changes for a full keyspace, which refuses a transaction unless it only deletes.
    pub fn record_without_space(&self) -> Result<Vec<Change>, JobError> {
        let mut changes = self.record_owners()?;
        for name in self.removed_applications()? {
            // Among stopped jobs, the next deployment is no creation. So this removal must wait for space.
            if self.keeps_a_job(&name)? {
                return Ok(changes);
            }
        }

        // Space may have been freed meanwhile, so a creation must still bring its tenure.
        if self.writes.iter().all(|(_, [_, after])| after.is_none()) {
            changes.retain(|change| !matches!(change, Change::Put(..)));
            return Ok(changes);
        }
        self.record()
    }

    /// Renews the tenures of the `named` applications, and of those that gain or lose a possible anchor.
    fn renew_tenures(
        &self,
        mut named: BTreeSet<String>,
        removed: &BTreeSet<String>,
    ) -> Result<Vec<Change>, JobError> {
        for (key, sides) in self.writes {
            match keys::parse(key) {
                Some(Key::Target(name)) if sides.contains(&None) => {
                    named.insert(name);
                }
                Some(Key::Job(_)) => {
                    let owners = sides.each_ref().map(|side| application_in(side.as_ref()?));
                    if owners[0] != owners[1] {
                        named.extend(owners.into_iter().flatten());
                    }
                }
                _ => {}
            }
        }

        let mut changes = Vec::new();
        for name in named.difference(removed) {
            if validate_name("application", name).is_ok() {
                changes.extend(tenure::renew(self.read, self.writes, name, self.now_ms)?);
            }
        }
        Ok(changes)
    }

    pub(super) fn written(&self, key: &[u8]) -> Option<&Sides> {
        self.writes.iter().find(|(written, _)| written[..] == *key).map(|(_, sides)| sides)
    }

    fn describe(&self, key: &[u8], sides: &Sides) -> Result<Vec<Entry>, JobError> {
        let text = String::from_utf8_lossy(key);
        if let Some(route) = text.strip_prefix(ROUTES) {
            return self.route(route, sides);
        }
        if let Some(host) = text.strip_prefix(CERTIFICATES) {
            return self.certificate(host, sides);
        }
        if let Some((application, name)) = secret_at(key) {
            return Ok(vec![Entry::new(application, Kind::Secret, name, verb_of(sides))]);
        }

        let entry = match keys::parse(key) {
            Some(Key::Job(_)) => return Ok(self.job(sides)),
            Some(Key::Target(application)) => return self.runs(&application, sides),
            Some(Key::Grant(node, job, task)) => {
                self.instance((node.as_str(), job, task), sides)?
            }
            // A load begins by dropping the record. The data stays as an orphan, and the mark has the entry.
            Some(Key::Volume(name, number))
                if sides[1].is_none() && self.begins_load(&name, number) =>
            {
                None
            }
            Some(Key::Volume(name, number)) => self.volume(&keys::label(&(name, number)), sides),
            Some(Key::PendingLoad(name, number)) => load(&keys::label(&(name, number)), sides),
            Some(Key::Application(name)) => limits(&name, sides),
            _ if text.starts_with(ACTIVE) => return operation(self.read, key, sides),
            _ if text.starts_with(ENDED) => return outcome(self.read, key, sides),
            _ => None,
        };
        Ok(Vec::from_iter(entry))
    }

    fn job(&self, sides: &Sides) -> Vec<Entry> {
        let records = readable::<JobRecord>(sides);
        let is_routine = |JobRecord { job, .. }: &JobRecord| {
            if job.is_lasting() {
                return self.author.is_synod && job.env.contains_key(TRIAL_VARIABLE);
            }

            // Runs of schedules and the pruning of finished jobs change nothing, unlike a migration.
            let is_step = self.written(keys::target(job.application_name()).as_bytes()).is_some();
            job.application_name() == DEFAULT_APPLICATION
                || sides[1].is_none()
                || self.author.is_synod && !is_step
        };
        if records.iter().flatten().all(is_routine) {
            return Vec::new();
        }

        match &records {
            // Neither team may see the other's settings.
            [Some(old), Some(new)] if old.job.application_name() != new.job.application_name() => {
                vec![job_entry(old, Verb::Removed), job_entry(new, Verb::Added)]
            }
            [Some(old), Some(new)] => Vec::from_iter(self.update(old, new)),
            [None, Some(new)] => {
                vec![Entry { reason: self.release_of(new), ..job_entry(new, verb_of(sides)) }]
            }
            _ => records.iter().flatten().map(|record| job_entry(record, verb_of(sides))).collect(),
        }
    }

    /// Names the release that is submitted together with a service's record, or whose upgrade writes it.
    fn release_of(&self, record: &JobRecord) -> Option<String> {
        let application = record.job.released_as();
        let [_, target] = readable::<Target>(self.written(keys::target(&application).as_bytes())?);
        let run = target?.release?;
        let number = run.number();

        let is_submitted = self.written(release_key(&application, number).as_bytes()).is_some();
        let is_upgraded = run.open_upgrades().any(|open| open.request.service == record.job.name);
        (is_submitted || is_upgraded).then(|| format!("release {number}"))
    }

    /// Returns `None` for the progress of a rollout or a schedule.
    fn update(&self, old: &JobRecord, new: &JobRecord) -> Option<Entry> {
        let settings = of_jobs(&old.job, &new.job);
        let has_new_version = old.rollout.version != new.rollout.version;
        let verb = match (old.stopped, new.stopped) {
            (false, true) => Verb::Stopped,
            (true, false) => Verb::Started,
            _ if !new.job.is_lasting() && old.submitted_ms != new.submitted_ms => Verb::Started,
            _ if new.rollout.version < old.rollout.version => Verb::RolledBack,
            _ if settings.is_empty() && has_new_version => Verb::Restarted,
            _ if settings.is_empty() => return None,
            _ if settings.iter().all(is_size) => Verb::Scaled,
            _ if has_new_version && new.rollout.has_returned() => Verb::RolledBack,
            _ => Verb::Changed,
        };

        // The text of a failure can quote the program, and with it a secret.
        let reason = match verb {
            _ if !self.author.is_synod => self.release_of(new),
            Verb::RolledBack => Some(format!("{} failed", old.version_label(old.rollout.version))),
            Verb::Scaled if new.job.every_node => Some("the machines have changed".into()),
            Verb::Scaled if new.job.scaling.is_some() => Some("autoscaling".into()),
            _ => None,
        };
        Some(Entry { settings, reason, ..job_entry(new, verb) })
    }

    /// Describes the restart or the move of an instance.
    fn instance(
        &self,
        (node, job, task): (&str, String, u32),
        sides: &Sides,
    ) -> Result<Option<Entry>, JobError> {
        let [Some(old), Some(new)] = readable::<Grant>(sides) else { return Ok(None) };
        let changed_move = new.rebalancing.filter(|new| old.rebalancing.as_ref() != Some(new));
        let restart = Some(StopReason::Preempted { preemptor: Preemptor::Restart });
        if changed_move.is_none() && (new.stop_reason != restart || old.stop_reason == restart) {
            return Ok(None);
        }

        let Some(application) = application_of_job(self.read, &job)? else { return Ok(None) };
        let name = format!("{job}/{task}");
        let mut entry = Entry::new(&application, Kind::Instance, &name, Verb::Restarted);
        match changed_move {
            Some(begun) if begun.is_active() => {
                let machines = [json!({ "machine": node }), json!({ "machine": begun.to })];
                entry.verb = Verb::Moved;
                entry.move_reason = Some(begun.reason);
                entry.settings = of_plain(machines);
            }
            Some(_) => {
                entry.verb = Verb::Cancelled;
                entry.reason =
                    Some("its move was withdrawn: the replacement has not stayed healthy".into());
            }
            None => {}
        }
        Ok(Some(Entry { job: Some(job), ..entry }))
    }

    /// Returns the application whose target the transaction writes.
    fn released_application(&self) -> Option<String> {
        self.writes.iter().find_map(|(key, _)| match keys::parse(key)? {
            Key::Target(application) => Some(crate::owner_of_releases(&application).to_owned()),
            _ => None,
        })
    }

    fn owner_of_route(&self, value: Option<&Bytes>) -> Result<Option<String>, JobError> {
        let Some(service) = value.and_then(|value| service_of_route(value)) else {
            return Ok(None);
        };

        // A route may be older than its service.
        let owner = application_of_job(self.read, &service)?;
        Ok(owner.or_else(|| self.released_application()).or_else(|| (self.owner_of_name)(&service)))
    }

    fn route(&self, route: &str, sides: &Sides) -> Result<Vec<Entry>, JobError> {
        let owners =
            [self.owner_of_route(sides[0].as_ref())?, self.owner_of_route(sides[1].as_ref())?];

        let mut entries = Vec::new();
        for owner in BTreeSet::from_iter(owners.iter().flatten()) {
            // If a route changes hands, each team sees only its own side.
            let own: Sides = std::array::from_fn(|side| {
                sides[side].clone().filter(|_| owners[side].as_ref() == Some(owner))
            });
            entries.push(Entry {
                job: own.iter().rev().flatten().find_map(|value| service_of_route(value)),
                settings: of_routes(readable::<Value>(&own).map(|side| json!(side))),
                ..Entry::new(owner, Kind::Route, route, verb_of(&own))
            });
        }

        entries.retain(|entry| !entry.settings.is_empty());
        Ok(entries)
    }

    fn certificate(&self, host: &str, sides: &Sides) -> Result<Vec<Entry>, JobError> {
        let [old, new] = readable::<Value>(sides).map(|side| Some(side?["generation"].clone()));
        if old == new {
            return Ok(Vec::new());
        }

        let key = format!("{ROUTES}{host}");
        let paths = scan(self.read, &format!("{key}/"), 0)?.into_values();
        let mut owners = BTreeSet::from_iter(self.released_application());
        for route in paths.map(|stored| stored.value).chain(get(self.read, &key)?) {
            owners.extend(self.owner_of_route(Some(&route))?);
        }

        let entry = |owner: &String| Entry::new(owner, Kind::Certificate, host, verb_of(sides));
        Ok(owners.iter().map(entry).collect())
    }

    fn begins_load(&self, volume: &str, instance: u32) -> bool {
        let mark = keys::pending_load(volume, instance);
        self.writes.iter().any(|(key, [_, after])| *key == mark && after.is_some())
    }

    fn volume(&self, label: &str, sides: &Sides) -> Option<Entry> {
        let records = readable::<VolumeRecord>(sides);
        let [earlier_failover, failover] =
            records.each_ref().map(|side| Some(side.as_ref()?.last_failover.as_ref()?.at_ms));
        let is_failover = failover > earlier_failover;

        let verb = match &records {
            // The node deletes the record after the removal that someone has asked for.
            [Some(old), None] if old.removing => return None,
            // A first placement follows from its service's entry.
            [None, _] if self.author.is_synod => return None,
            [Some(old), Some(new)] if new.removing && !old.removing => Verb::Removed,
            // A restore after the loss of a machine changes the node too.
            [Some(old), Some(new)] if new.replaced_ms > old.replaced_ms && !is_failover => {
                Verb::Restored
            }
            [Some(old), Some(new)] if old.node != new.node => Verb::Moved,
            // An upgrade of PostgreSQL converts the data.
            [Some(old), Some(new)] if old.former_major != new.former_major => Verb::Changed,
            [Some(old), Some(new)] if old.created_ms != new.created_ms => Verb::Restored,
            [Some(old), Some(new)] if old.loaded_from != new.loaded_from => Verb::Restored,
            [Some(_), Some(_)] => return None,
            _ => verb_of(sides),
        };

        let outline = |side: &Option<VolumeRecord>| {
            let Some(record) = side else { return Value::Null };
            let backup = Some(&record.loaded_from).filter(|backup| !backup.is_empty());
            json!({ "machine": record.node, "backup": backup })
        };
        let application = records.iter().flatten().next()?.application_name();
        Some(Entry {
            settings: of_plain(records.each_ref().map(outline)),
            reason: is_failover.then(|| "a failover to its standby".into()),
            ..Entry::new(application, Kind::Volume, label, verb)
        })
    }

    /// Returns the applications that lose their target or, if they have none, their last job.
    fn removed_applications(&self) -> Result<BTreeSet<String>, JobError> {
        let mut removed = BTreeSet::<String>::new();
        let mut shrunk = BTreeSet::<String>::new();
        for (key, sides) in self.writes {
            match (keys::parse(key), sides) {
                // Discarding an unreadable target repairs an application that goes on running.
                (Some(Key::Target(name)), [Some(old), None])
                    if decode::<Target>(old).is_some() || !self.keeps_a_job(&name)? =>
                {
                    removed.insert(name);
                }
                (Some(Key::Job(_)), [Some(old), None]) => shrunk.extend(application_in(old)),
                _ => {}
            }
        }

        shrunk.remove(DEFAULT_APPLICATION);
        for name in shrunk {
            if get(self.read, &keys::target(&name))?.is_none() && !self.keeps_a_job(&name)? {
                removed.insert(name);
            }
        }

        removed.retain(|name| validate_name("application", name).is_ok());
        Ok(removed)
    }

    fn keeps_a_job(&self, application: &str) -> Result<bool, JobError> {
        // Most jobs are named after their application, which spares reading all.
        let likely = (keys::job(application), self.writes.len() + 1);
        for (prefix, limit) in [likely, (keys::JOBS.to_owned(), 0)] {
            for (key, stored) in scan(self.read, &prefix, limit)? {
                let is_deleted = self.written(&key).is_some_and(|[_, after]| after.is_none());
                let owner = application_in(&stored.value);
                if !is_deleted && owner.is_none_or(|owner| owner == application) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

fn limits(application: &str, sides: &Sides) -> Option<Entry> {
    let settings = of_plain(readable::<Value>(sides).map(|side| json!(side)));
    let entry = Entry::new(application, Kind::Application, application, Verb::Changed);
    (!settings.is_empty()).then_some(Entry { settings, ..entry })
}

fn load(label: &str, sides: &Sides) -> Option<Entry> {
    let marks = readable::<PendingLoad>(sides);
    let mark = marks.iter().flatten().find(|mark| !mark.is_trial)?;

    let backups = marks.each_ref().map(|side| side.as_ref().map(|mark| &mark.backup));
    let settings = of_plain(backups.map(|backup| json!({ "pending load": backup })));
    let entry = Entry::new(&mark.application, Kind::Volume, label, Verb::Changed);
    (!settings.is_empty()).then_some(Entry { settings, ..entry })
}

/// A request to recover one service does not name its application.
pub(super) fn application_of_operation(
    read: ReadRange<'_>,
    operation: &Operation,
) -> Result<Option<String>, JobError> {
    if operation.request.application.is_none()
        && let Command::BackupRecover(recovery) = &operation.request.command
        && let Some(service) = &recovery.service
    {
        return application_of_job(read, service);
    }
    Ok(operation.request.application.clone())
}

fn operation(read: ReadRange<'_>, key: &[u8], sides: &Sides) -> Result<Vec<Entry>, JobError> {
    let [before, Some(after)] = sides else { return Ok(Vec::new()) };
    let new = Operation::decode(ACTIVE, key, after);
    let verb = match before.as_ref().map(|value| Operation::decode(ACTIVE, key, value)) {
        _ if new.request.is_read_only() => return Ok(Vec::new()),
        None => Verb::Requested,
        Some(old) if new.status.is_cancelled && !old.status.is_cancelled => Verb::Cancelled,
        Some(_) => return Ok(Vec::new()),
    };

    let title = shorten(&new.request.title());
    let mut applications = BTreeSet::from_iter(application_of_operation(read, &new)?);
    if applications.is_empty() {
        applications = recovered_applications(read, &new.request.command)?;
    }

    Ok(applications.iter().map(|name| Entry::new(name, Kind::Operation, &title, verb)).collect())
}

/// Describes the end of an operation, in the histories that have its request.
fn outcome(read: ReadRange<'_>, key: &[u8], sides: &Sides) -> Result<Vec<Entry>, JobError> {
    let [None, Some(after)] = sides else { return Ok(Vec::new()) };
    let ended = Operation::decode(ENDED, key, after);
    let (verb, reason) = match ended.status.state {
        _ if ended.request.is_read_only() => return Ok(Vec::new()),
        State::Succeeded => (Verb::Succeeded, None),
        // The error may quote a program, or name another team's volumes.
        State::Failed => {
            let details = synod_advice::backup_operation(&ended.request.id);
            (Verb::Failed, Some(format!("{details} says why")))
        }
        _ => return Ok(Vec::new()),
    };

    let mut applications = BTreeSet::from_iter(application_of_operation(read, &ended)?);
    if applications.is_empty() && recovers_many(&ended.request.command) {
        // The volumes have left the node that the request names.
        let volumes = scan(read, keys::VOLUMES, 0)?.into_values();
        let records = volumes.filter_map(|stored| decode::<VolumeRecord>(&stored.value));
        applications.extend(records.map(|record| record.application_name().to_owned()));
    }

    let title = shorten(&ended.request.title());
    let is_request = |entry: &Entry| {
        (entry.kind, entry.verb) == (Kind::Operation, Verb::Requested)
            && entry.name == title
            && entry.at_ms + CLOCK_MARGIN_MS >= ended.submitted_ms
    };

    let mut entries = Vec::new();
    for application in applications {
        if History::read(read, &application)?.0.iter().any(is_request) {
            let entry = Entry::new(&application, Kind::Operation, &title, verb);
            entries.push(Entry { reason: reason.clone(), ..entry });
        }
    }
    Ok(entries)
}

/// Returns the applications whose volumes a recovery of a node, or of the whole cluster, looks at.
fn recovered_applications(
    read: ReadRange<'_>,
    command: &Command,
) -> Result<BTreeSet<String>, JobError> {
    let mut applications = BTreeSet::new();
    if !recovers_many(command) {
        return Ok(applications);
    }

    for (key, stored) in scan(read, keys::VOLUMES, 0)? {
        let Some(Key::Volume(name, number)) = keys::parse(&key) else { continue };
        let Some(volume) = decode::<VolumeRecord>(&stored.value) else { continue };

        if let Command::VolumeRecover(recovery) = command {
            let label = keys::label(&(name, number));
            let is_selected = recovery.only.is_empty() || recovery.only.contains(&label);
            if volume.node != recovery.node || !is_selected {
                continue;
            }
        }
        applications.insert(volume.application_name().to_owned());
    }
    Ok(applications)
}

/// Returns whether a command recovers volumes without naming their applications.
pub(super) fn recovers_many(command: &Command) -> bool {
    match command {
        Command::VolumeRecover(recovery) => !recovery.dry_run,
        Command::BackupRecover(recovery) => recovery.volumes && !recovery.dry_run,
        _ => false,
    }
}
