//! Recovers services: their specs, their routes, and the data in their volumes.

use super::{Counts, Recovery};
use crate::CliResult;
use crate::backup::progress_printer;
use crate::backup::volumes::{RESTORE_VARIABLE, RemoteCommand, command_from_env};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use synod_backup::{Dump, InstanceVolumes, read_keys};
use synod_client::{Change, Condition, Entry};
use synod_jobs::{Job, JobClient, JobSnapshot, VolumeKey};
use synod_kv_coordination::JOBS;
use synod_kv_state::KeyValue;
use synod_proxy::{ROUTES, RouteTarget};
use synod_supervisor::access::connect as connect_client;
use synod_supervisor::{note, printable};

/// How long to wait until the next instance is healthy.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// How long to wait for a volume's node to come back before abandoning the volume.
const NODE_GRACE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A dump that waits for its instance.
struct PendingDump<'a> {
    volumes: &'a InstanceVolumes,
    dump: &'a Dump,
    /// The volumes that still hold the data that they had when the command started.
    with_data: BTreeSet<VolumeKey>,
    /// When the volumes' node was first seen to be down.
    down_since: Option<Instant>,
}

impl PendingDump<'_> {
    fn instance(&self) -> (&str, u32) {
        (&self.volumes.service, self.volumes.instance)
    }

    fn label(&self) -> String {
        printable(&format!("volume {}", self.volumes.labels().join(", ")))
    }
}

fn is_active(snapshot: &JobSnapshot, name: &str) -> bool {
    snapshot.jobs.get(name).is_some_and(|stored| !stored.record.stopped)
}

/// Checks that no other application has taken the name of a saved service, or of one of its volumes.
/// That application would get the dump, or lose its data.
fn check_owner(saved: &JobSnapshot, live: &JobSnapshot, service: &str) -> CliResult {
    let job = saved.jobs.get(service).map(|stored| &stored.record.job);
    let job = job.ok_or_else(|| format!("the backup has no spec of service {service}"))?;
    let application = job.application_name();
    let owner_conflict = |subject: String, owner: &str| {
        Err(format!(
            "{subject} now belongs to application {owner:?}, but belonged to {application:?} in the backup"
        ))
    };
    let owner = live.jobs.get(service).map(|stored| stored.record.job.application_name());
    if let Some(owner) = owner.filter(|owner| *owner != application) {
        return owner_conflict(format!("service {service}"), owner);
    }
    for (key, stored) in &live.volumes {
        let owner = stored.record.application_name();
        let saved_owner = saved.volumes.get(key).map(|stored| stored.record.application_name());
        let is_mounted = job.volumes.iter().any(|mount| mount.name == key.0);
        if is_mounted && owner != application && Some(owner) != saved_owner {
            return owner_conflict(format!("volume {}/{}", key.0, key.1), owner);
        }
    }
    Ok(())
}

struct Services<'a> {
    recovery: &'a Recovery<'a>,
    jobs: JobClient,
    /// A snapshot of the jobs from when the command started.
    initial_snapshot: JobSnapshot,
}

impl<'a> Services<'a> {
    fn open(recovery: &'a Recovery<'a>) -> CliResult<Services<'a>> {
        let jobs = JobClient::new(recovery.call(connect_client(&recovery.connect.endpoints))?);
        let initial_snapshot = recovery.call(jobs.view())?;
        Ok(Services { recovery, jobs, initial_snapshot })
    }

    /// Returns the dumps of the services that `is_wanted` accepts, after verifying their data.
    fn dumps(&self, is_wanted: impl Fn(&str) -> bool) -> CliResult<Vec<PendingDump<'a>>> {
        let (recovery, mut pending) = (self.recovery, Vec::new());
        for (volumes, dump) in recovery.manifest.dumps().filter(|(v, _)| is_wanted(&v.service)) {
            dump.verify(&recovery.repository).map_err(|e| e.to_string())?;
            let keys = volumes.names.iter().map(|name| (name.clone(), volumes.instance));
            let with_data =
                keys.filter(|key| self.initial_snapshot.volumes.contains_key(key)).collect();
            pending.push(PendingDump { volumes, dump, with_data, down_since: None });
        }
        Ok(pending)
    }

    /// Lets an instance start with empty volumes if their node or their data is gone.
    fn replace_lost_volumes(&self, view: &JobSnapshot, pending: &mut PendingDump<'_>) -> CliResult {
        let mut is_down = false;
        for key in pending.with_data.clone() {
            let Some(stored) = view.volumes.get(&key) else {
                pending.with_data.remove(&key);
                continue;
            };
            let node = &stored.record.node;
            if !view.offers.contains_key(node) {
                is_down = true;
                if pending.down_since.get_or_insert_with(Instant::now).elapsed() < NODE_GRACE {
                    continue;
                }
                self.recovery.call(self.jobs.remove_volume(&key, stored.created, true))?;
                note(&format!(
                    "abandoned volume {}/{} because its node {node:?} is down",
                    key.0, key.1
                ));
            } else if view.lacks_volume_data(&pending.volumes.service, &key) {
                self.recovery.call(self.jobs.recreate_volume(&key, stored))?;
            } else {
                continue;
            }
            pending.with_data.remove(&key);
        }
        pending.down_since = pending.down_since.filter(|_| is_down);
        Ok(())
    }

    /// Fails unless the instance is healthy. After a restore, its record still says healthy for a
    /// few seconds although its machine is gone, so this also runs a no-op command in the instance.
    fn check_ready(&self, view: &JobSnapshot, pending: &mut PendingDump<'_>) -> CliResult {
        self.replace_lost_volumes(view, pending)?;
        let (service, number) = pending.instance();
        if view.task(service, number).is_none_or(|task| task.healthy_ms.is_none()) {
            return Err(format!(
                "the instance that uses this volume is not healthy: see `synod job status {service}`"
            ));
        }
        RemoteCommand::start(self.recovery.connect, view, (service, number), ":")?.finish()
    }

    fn load(
        &self,
        view: &JobSnapshot,
        pending: &PendingDump<'_>,
        counts: &mut Counts,
    ) -> CliResult {
        let (Recovery { repository, connect, replace, .. }, label) =
            (self.recovery, pending.label());
        if !pending.with_data.is_empty() && !replace {
            note(&format!("{label} already contains data; pass --replace to overwrite it"));
            counts.existing += 1;
            return Ok(());
        }
        note(&format!("loading the dump of {label}"));
        let command = command_from_env(view, &pending.volumes.service, RESTORE_VARIABLE);
        let command = command.ok_or_else(|| missing_command(&pending.volumes.service))?;
        let running = RemoteCommand::start(connect, view, pending.instance(), command);
        let loaded = running.and_then(|r| r.load(repository, pending.dump, &progress_printer()));
        counts.recovered += 1;
        loaded.map_err(|reason| {
            let reason = printable(&reason);
            format!("the restore command of {label} failed: {reason}; retry with --replace")
        })
    }

    /// Loads each dump as soon as its instance is ready. Instances may wait for each other.
    fn load_all(&self, mut waiting: Vec<PendingDump<'_>>) -> CliResult<Counts> {
        let (mut counts, mut since) = (Counts::default(), Instant::now());
        while !waiting.is_empty() {
            let mut reasons = Vec::new();
            for mut pending in std::mem::take(&mut waiting) {
                let view = self.recovery.call(self.jobs.view());
                match view.and_then(|view| self.check_ready(&view, &mut pending).map(|()| view)) {
                    Ok(view) => {
                        self.load(&view, &pending, &mut counts)?;
                        since = Instant::now();
                    }
                    Err(reason) => {
                        reasons.push(format!("{}: {reason}", pending.label()));
                        waiting.push(pending);
                    }
                }
            }
            if since.elapsed() > READY_TIMEOUT {
                return Err(format!("these dumps were not loaded:\n  {}", reasons.join("\n  ")));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(counts)
    }

    fn start(&self, job: &Job, counts: &mut Counts) -> CliResult {
        if is_active(&self.initial_snapshot, &job.name) {
            counts.existing += 1;
            return Ok(());
        }
        let started = if job.is_service {
            self.recovery.call(self.jobs.deploy(&job.name, false, |_| Ok(job.clone()))).map(drop)
        } else {
            self.recovery.call(self.jobs.submit(job))
        };
        counts.recovered += 1;
        started.map_err(|reason| format!("cannot start {}: {reason}", job.name))
    }

    fn write_route(&self, route: KeyValue, counts: &mut Counts) -> CliResult {
        let key = String::from_utf8_lossy(&route.key).into_owned();
        let absent = (!self.recovery.replace).then(|| Condition::Created(key.clone(), 0));
        let (client, put) = (self.jobs.client(), Change::Put(key, route.value, 0));
        match self.recovery.call(client.write_if(Vec::from_iter(absent), vec![put], None))? {
            Some(_) => counts.recovered += 1,
            None => counts.existing += 1,
        }
        Ok(())
    }
}

fn missing_command(service: &str) -> String {
    format!(
        "service {service} has no restore command: set it with `synod deploy {service} --env \
         {RESTORE_VARIABLE}=COMMAND`"
    )
}

/// Checks that each dump has an instance and a command to load it, in the specs that will run.
fn check_specs<'a>(
    dumps: &[PendingDump<'_>],
    view_of: impl Fn(&str) -> &'a JobSnapshot,
) -> CliResult {
    for (service, number) in dumps.iter().map(PendingDump::instance) {
        let view = view_of(service);
        if view.jobs.get(service).is_none_or(|stored| number >= stored.record.job.count) {
            return Err(format!("service {service} has no instance {number}: raise its --count"));
        }
        command_from_env(view, service, RESTORE_VARIABLE)
            .ok_or_else(|| missing_command(service))?;
    }
    Ok(())
}

/// Loads the dumps of all deployed services that are not stopped.
pub(super) fn recover_volumes(recovery: &Recovery<'_>) -> CliResult<Counts> {
    crate::backup::report_left_out(&recovery.manifest);
    let services = Services::open(recovery)?;
    let (saved, _) = read_saved(recovery)?;
    let mut service_names = BTreeSet::new();
    for (volumes, _) in recovery.manifest.dumps() {
        let service = volumes.service.as_str();
        if !is_active(&services.initial_snapshot, service) {
            note(&format!(
                "service {service} is not deployed: recover it with `--service {service}`"
            ));
        } else if let Err(reason) = check_owner(&saved, &services.initial_snapshot, service) {
            note(&printable(&format!("skipped a dump: {reason}")));
        } else {
            service_names.insert(service);
        }
    }
    let dumps = services.dumps(|service| service_names.contains(service))?;
    check_specs(&dumps, |_| &services.initial_snapshot)?;
    services.load_all(dumps)
}

/// Reads the jobs and the routes in the backup.
fn read_saved(recovery: &Recovery<'_>) -> CliResult<(JobSnapshot, Vec<KeyValue>)> {
    let main = recovery.manifest.cells.first().ok_or("the backup has no cells")?;
    let (mut entries, mut routes) = (BTreeMap::<Bytes, Entry>::new(), Vec::new());
    let read = read_keys(&recovery.repository, main, b"", |pairs| {
        for pair in pairs {
            if pair.key.starts_with(JOBS.as_bytes()) {
                let (created, modified) = (pair.create_revision, pair.mod_revision);
                let entry = Entry { value: pair.value, created, modified, session: pair.lease };
                entries.insert(pair.key, entry);
            } else if pair.key.starts_with(ROUTES.as_bytes()) {
                routes.push(pair);
            }
        }
        Ok(())
    });
    read.map_err(|e| e.to_string())?;
    Ok((JobSnapshot::from_entries(&entries), routes))
}

/// Recovers the services and scheduled jobs of an application, or a single one.
pub(super) fn recover(
    recovery: &Recovery<'_>,
    application: Option<&str>,
    service: Option<&str>,
) -> CliResult<Vec<(&'static str, Counts)>> {
    let (saved, mut routes) = read_saved(recovery)?;
    let active = saved.jobs.values().filter(|stored| !stored.record.stopped);
    let mut jobs: Vec<&Job> = active.map(|stored| &stored.record.job).collect();
    jobs.retain(|job| {
        let is_named =
            application == Some(job.application_name()) || service == Some(job.name.as_str());
        is_named && (job.is_service || job.schedule.is_some())
    });
    if jobs.is_empty() {
        let name = application.or(service).unwrap_or_default();
        return Err(format!("nothing was deployed as {name:?} when the backup was made"));
    }
    let is_wanted = |service: &str| jobs.iter().any(|job| job.name == service);
    for volumes in recovery.manifest.volumes.iter().filter(|v| is_wanted(&v.service)) {
        crate::backup::warn_if_left_out(volumes);
    }
    routes.retain(|route| {
        serde_json::from_slice::<RouteTarget>(&route.value).is_ok_and(|to| is_wanted(&to.service))
    });
    let services = Services::open(recovery)?;
    let live = &services.initial_snapshot;
    let checked = jobs.iter().try_for_each(|job| check_owner(&saved, live, &job.name));
    checked.map_err(|reason| format!("nothing was recovered: {reason}"))?;
    let dumps = services.dumps(is_wanted)?;
    check_specs(&dumps, |service| if is_active(live, service) { live } else { &saved })?;
    // The other services start only after the data is restored.
    let has_dump = |job: &&Job| dumps.iter().any(|dump| dump.volumes.service == job.name);
    let (first, rest): (Vec<&Job>, Vec<&Job>) = jobs.iter().copied().partition(has_dump);
    let (mut started, mut routed) = (Counts::default(), Counts::default());
    first.into_iter().try_for_each(|job| services.start(job, &mut started))?;
    let loaded = services.load_all(dumps)?;
    rest.into_iter().try_for_each(|job| services.start(job, &mut started))?;
    routes.into_iter().try_for_each(|route| services.write_route(route, &mut routed))?;
    Ok(vec![("services", started), ("dumps", loaded), ("routes", routed)])
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::{JobRecord, Stored, VolumeMount, VolumeRecord};

    fn stored<T>(record: T) -> Stored<T> {
        Stored { record, created: 1, modified: 1, session: 0 }
    }

    /// Returns a state in which these applications own the service `db` and its volume.
    fn owned_by(service: Option<&str>, volume: Option<&str>) -> JobSnapshot {
        let mut view = JobSnapshot::default();
        if let Some(application) = service {
            let volumes = vec![VolumeMount { name: "data".into(), path: String::new() }];
            let job = Job { application: application.into(), volumes, ..Job::default() };
            let record = serde_json::json!({ "job": job, "submitted_ms": 1 });
            let record: JobRecord = serde_json::from_value(record).unwrap();
            view.jobs.insert("db".into(), stored(record));
        }
        if let Some(application) = volume {
            let record =
                VolumeRecord { application: application.into(), ..VolumeRecord::default() };
            view.volumes.insert(("data".into(), 0), stored(record));
        }
        view
    }

    #[test]
    fn names_owned_by_another_application_are_not_recovered() {
        let (shop, blog) = (Some("shop"), Some("blog"));
        let check = |live: JobSnapshot| check_owner(&owned_by(shop, shop), &live, "db");
        assert_eq!((check(owned_by(None, None)), check(owned_by(shop, shop))), (Ok(()), Ok(())));
        for (live, taken) in
            [(owned_by(blog, None), "service db"), (owned_by(None, blog), "volume")]
        {
            let error = check(live).expect_err(taken);
            assert!(error.starts_with(taken) && error.contains("\"blog\""), "{error}");
        }
        // An administrator may have given the service a volume of another application.
        assert_eq!(check_owner(&owned_by(shop, blog), &owned_by(shop, blog), "db"), Ok(()));
    }
}
