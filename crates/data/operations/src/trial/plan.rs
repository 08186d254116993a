//! Decides which services try a copy, with which specs, and what may be expected of them. It is pure.

use super::archive::Archive;
use crate::model::trial::TrialNeeds;
use crate::summary::kind_of;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;
use synod_backup::trials::{Sample, Trials, WAL_KIND};
use synod_backup::{Manifest, VolumeCopy};
use synod_jobs_records::{
    CommandCheck, DEFAULT_APPLICATION, Database, ExtraResources, Isolation, Job, JobSnapshot,
    NetworkMembership, Port, StopSettings, TRIAL_VARIABLE, VolumeKey, VolumeMount,
};
use synod_jobs_rules::volumes::coverage::job_excluding;
use synod_jobs_rules::volumes::status::volume_bytes;

/// The variable that holds a service's own check of a copy, or `off` for no trials.
pub(super) const CHECK_VARIABLE: &str = "SYNOD_BACKUP_CHECK";
/// The variable whose value `off` leaves a service's SQLite databases unchecked.
pub(super) const SQLITE_VARIABLE: &str = "SYNOD_BACKUP_CHECK_SQLITE";
/// It has no guaranteed share, with which a trial could preempt other tasks.
const QUEUE: &str = "backup-trials";
const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// The least and the most time that a service gets to become healthy.
const PATIENCE_MIN: Duration = Duration::from_secs(10);
pub(super) const PATIENCE_MAX: Duration = Duration::from_secs(600);
/// The time that a database gets to unpack its base backup, and to replay a day of WAL.
pub(super) const REPLAY_PATIENCE: Duration = Duration::from_secs(6 * 3_600);

/// A service that tries a copy.
pub(super) struct Subject<'a> {
    pub service: &'a Job,
    /// The temporary service.
    pub job: Job,
    pub database: Option<Database>,
    /// Whether it has all of the service's mounts, and needs neither peers nor the cluster's APIs.
    pub is_complete: bool,
    /// Whether the copy has all of the service's volumes that are in backups.
    pub has_all_data: bool,
    /// The names of the application's other services.
    pub neighbours: Vec<&'a str>,
    /// What is known in advance not to be tested.
    pub gap: Option<&'static str>,
}

/// The trial of one copy.
pub(super) struct Plan<'a> {
    pub copy: VolumeCopy<'a>,
    /// The names under which the results are kept.
    pub labels: Vec<String>,
    pub application: &'a str,
    pub subjects: Vec<Subject<'a>>,
    pub is_off: bool,
    /// If set, the data comes from this WAL archive, and the copy only names the volumes.
    pub archive: Option<Archive<'a>>,
    /// The space that the volumes took when they were copied.
    pub original_bytes: u64,
    /// Makes the names of the temporary volumes unique.
    id: u64,
}

fn temporary_name(volume: &str, id: u64) -> String {
    let hash = synod_base::hash64(&[volume.as_bytes(), &id.to_le_bytes()]);
    format!("{volume:.80}-verify-{:08x}", hash as u32)
}

/// Returns a copy of a service that has its own volumes, has no clients, and can reach nothing. It gets
/// only the settings that are named here, so that a new one cannot lead it to the real service's data.
pub(crate) fn temporary_service(service: &Job, instance: u32, id: u64) -> Option<Job> {
    let real = service.isolation.as_ref()?;
    let name = format!("{:.90}-verify", service.name);
    let mut env = service.env.clone();
    let mut volumes = Vec::<VolumeMount>::new();
    env.insert(TRIAL_VARIABLE.into(), "1".into());
    for mount in &service.volumes {
        env.insert(mount.variable(), mount.path.clone());
        let name = temporary_name(&mount.name, id);
        let shared = volumes.iter().any(|earlier| earlier.name == name);
        let subpath = mount.subpath.clone();
        volumes.push(VolumeMount { shared, subpath, ..VolumeMount::new(name, &mount.path) });
    }
    let mut container = real.container.clone();
    container.mounts.retain(|mount| mount.host_path().is_none());
    // A service without a command for its health is checked on these ports.
    let ports = service.extras.ports.iter().map(|port| Port { number: None, ..port.clone() });
    let ports = Vec::from_iter(ports);
    let isolation = Isolation {
        application: real.application.clone(),
        // RabbitMQ and others look for their data under this name.
        hostname: Some(real.hostname_of(&service.name, &instance.to_string())),
        domainname: real.domainname.clone(),
        discards_output: real.discards_output,
        extra_hosts: real.all_names().map(|name| (name.clone(), LOOPBACK)).collect(),
        networks: vec![NetworkMembership { name: name.clone(), ..NetworkMembership::default() }],
        internal: true,
        published: real.published.clone(),
        published_udp: real.published_udp.clone(),
        addresses: ports.iter().map(|port| (port.name.clone(), LOOPBACK)).collect(),
        container,
        health_check: real.health_check.clone(),
        ..Isolation::default()
    };
    Some(Job {
        image: service.image.clone(),
        command: service.command.clone(),
        env,
        env_from: service.env_from.clone(),
        user: service.user.clone(),
        cores_milli: service.cores_milli,
        memory: service.memory,
        memory_max: service.memory_max,
        constraints: service.constraints.clone(),
        extras: ExtraResources { ports, ..ExtraResources::default() },
        priority: 0,
        queue: QUEUE.into(),
        stop: StopSettings { signal: Some("SIGKILL".into()), grace_ms: None },
        volumes,
        isolation: Some(isolation),
        ..Job::service(&name)
    })
}

/// Returns a job that runs a script instead of its program, and has no health check.
pub(crate) fn with_script(job: &Job, script: &str) -> Job {
    let mut job = Job { command: vec![script.into()], extras: Default::default(), ..job.clone() };
    if let Some(isolation) = &mut job.isolation {
        isolation.container.entrypoint = Some(vec!["sh".into(), "-c".into()]);
        isolation.health_check = CommandCheck { test: vec!["NONE".into()], ..Default::default() };
    }
    job
}

/// Returns a job that runs a replica's PostgreSQL without Patroni, which would need the keys and the
/// peers of the real database.
pub(crate) fn without_patroni(job: &Job, starts_empty: bool) -> Job {
    let setup = if starts_empty { include_str!("new_replica.sh") } else { "" };
    with_script(job, &[setup, include_str!("lone_postgres.sh")].concat())
}

fn services(saved: &JobSnapshot) -> impl Iterator<Item = &Job> {
    let running = saved.jobs.values().map(|stored| &stored.record).filter(|one| !one.stopped);
    running.map(|one| &one.job).filter(|job| job.is_service && !saved.is_finished(job))
}

impl<'a> Subject<'a> {
    fn new(
        saved: &'a JobSnapshot,
        service: &'a Job,
        copy: VolumeCopy<'_>,
        id: u64,
    ) -> Option<Self> {
        let mut job = temporary_service(service, copy.volumes.instance, id)?;
        let mut mounts = service.volumes.iter().filter(|mount| copy.volumes.has(&mount.name));
        let guessed = mounts.find_map(|mount| service.database_in(mount));
        let mut own = copy.backup.volumes.iter().filter(|one| one.service == service.name);
        let dumped = own.find_map(|one| Database::from_name(one.database.as_deref()?));
        // A dump needs a new data directory, whose settings are known only for `deploy/postgres.yaml`.
        let is_lone_replica = (copy.volumes.is_files || service.archives_wal())
            && guessed == Some(Database::Postgresql)
            && service.primary_check().is_some()
            && service.env.contains_key("PGDATA");
        let mut gap = service.check_path.as_ref().map(|_| "its HTTP health check was not run");
        if is_lone_replica {
            job = without_patroni(&job, !copy.volumes.is_files);
            gap =
                Some("PostgreSQL ran without its failover manager, whose health check was not run");
        }
        let has_data = |mount: &VolumeMount| {
            copy.volumes.has(&mount.name) || job_excluding(saved, &mount.key(0)).is_some()
        };
        let has_all_data = service.volumes.iter().all(has_data);
        let is_single = service.count == 1 && !service.uses_gateway();
        let others = services(saved).filter(|other| {
            other.application_name() == service.application_name() && other.name != service.name
        });
        let names = others.flat_map(|other| &other.isolation).flat_map(Isolation::all_names);
        Some(Subject {
            service,
            job,
            // A container that only mounts a database's directory may run anything.
            database: dumped.or(guessed.filter(|_| service.starts_database() || is_lone_replica)),
            is_complete: service.confined().is_some()
                && has_all_data
                && (is_single || is_lone_replica),
            has_all_data,
            neighbours: names.map(String::as_str).collect(),
            gap,
        })
    }

    /// Identifies the spec of a service that has no reason to fare worse in one trial than in another.
    /// An application with neighbours may have been set up to use them meanwhile.
    pub fn lone_spec(&self) -> Option<u32> {
        let json = serde_json::json!(self.service).to_string();
        (self.database.is_some() || self.is_complete && self.neighbours.is_empty())
            .then(|| synod_base::crc32c(json.as_bytes()))
    }

    /// Returns the time after which Docker would call the service unhealthy.
    pub fn patience(&self) -> Duration {
        let check = self.job.isolation.as_ref().map(|own| own.health_check.clone());
        let CommandCheck { start_period_ms, interval_ms, retries, .. } = check.unwrap_or_default();
        let retrying_ms = interval_ms.unwrap_or(30_000).saturating_mul(retries.unwrap_or(3).into());
        let total_ms = retrying_ms.saturating_add(start_period_ms.unwrap_or(0));
        Duration::from_millis(total_ms).clamp(PATIENCE_MIN, PATIENCE_MAX)
    }

    /// Returns whether an error is about a service that is out of reach.
    pub fn blames_neighbour(&self, error: &str) -> bool {
        let mut words = error.split(|c: char| c.is_whitespace() || "'\":,()".contains(c));
        self.database.is_none() && words.any(|word| self.neighbours.contains(&word))
    }
}

impl<'a> Plan<'a> {
    /// Plans a trial of each copy that a restore could take. Standbys and host paths are left out.
    pub fn all(backup: &'a Manifest, saved: &'a JobSnapshot, id: u64) -> Vec<Plan<'a>> {
        let mut copies = Vec::from_iter(backup.dumps().filter(|(copy, _)| !copy.is_of_host()));
        copies.sort_by_key(|(volumes, _)| !volumes.is_primary);
        let mut plans = BTreeMap::new();
        for ((volumes, dump), id) in copies.into_iter().zip((id..).step_by(2)) {
            let copy = VolumeCopy { backup, volumes, dump };
            let replay = Plan::of_archive(copy, saved, id + 1);

            for plan in [Plan::new(copy, saved, id)].into_iter().chain(replay) {
                let order = (plan.labels.clone(), plan.archive.is_some(), !plan.has_files());
                plans.entry(order).or_insert(plan);
            }
        }
        plans.into_values().collect()
    }

    /// Plans the replay of the archive of a copy's database, by the script that a restore runs.
    fn of_archive(copy: VolumeCopy<'a>, saved: &'a JobSnapshot, id: u64) -> Option<Plan<'a>> {
        let mut plan = Plan::new(copy, saved, id);
        plan.subjects.retain(|subject| subject.service.archives_wal());
        let [subject] = &mut plan.subjects[..] else { return None };
        let database = subject.service;

        subject.job = with_script(&subject.job, "exec sh /etc/patroni/start.sh copy");
        // The server that replays listens on no address.
        subject.job.isolation.as_mut()?.health_check = CommandCheck {
            test: ["CMD", "pg_isready", "--host=127.0.0.1"].map(String::from).into(),
            start_period_ms: Some(REPLAY_PATIENCE.as_millis() as u64),
            start_interval_ms: Some(2_000),
            ..CommandCheck::default()
        };
        subject.database = Some(Database::Postgresql);
        subject.is_complete = database.confined().is_some();
        subject.gap = None;

        plan.archive = Some(Archive { database, saved });
        Some(plan)
    }

    pub fn kind(&self) -> &'static str {
        if self.archive.is_some() { WAL_KIND } else { kind_of(self.copy.volumes) }
    }

    /// Returns whether the volumes get their data before the service starts.
    pub fn has_files(&self) -> bool {
        self.archive.is_some() || self.copy.volumes.is_files
    }

    /// An archive has the sample of its database's copy, which shows how much of the data is new.
    pub fn sample(&self) -> Option<Sample> {
        let specs = Vec::from_iter(self.subjects.iter().map(|subject| subject.service));
        let specs = synod_base::crc32c(serde_json::json!(specs).to_string().as_bytes());
        Sample::of(self.copy.dump, specs)
    }

    pub fn may_rest(&self, trials: &Trials, now_ms: u64) -> bool {
        let Some(sample) = self.sample() else { return false };

        self.labels.iter().all(|label| trials.may_rest(label, self.kind(), &sample, now_ms))
    }

    fn new(copy: VolumeCopy<'a>, saved: &'a JobSnapshot, id: u64) -> Plan<'a> {
        let volumes = copy.volumes;
        let keys: Vec<VolumeKey> =
            volumes.names.iter().map(|name| (name.clone(), volumes.instance)).collect();
        let users = Vec::from_iter(services(saved).filter(|job| match volumes.is_files {
            true => job.mounted_keys(volumes.instance).any(|key| keys.contains(&key)),
            false => job.name == volumes.service,
        }));
        let wanted = || users.iter().filter(|job| job.command_in(CHECK_VARIABLE) != Some("off"));
        let mut subjects =
            Vec::from_iter(wanted().filter_map(|job| Subject::new(saved, job, copy, id)));
        subjects.sort_by_key(|subject| subject.database.is_none());
        let owner =
            keys.iter().find_map(|key| Some(saved.volumes.get(key)?.record.application_name()));
        let application = users.first().map(|job| job.application_name()).or(owner);
        let is_replicated = users.iter().any(|job| job.is_replicated_database());
        Plan {
            copy,
            labels: if is_replicated { volumes.names.clone() } else { volumes.labels() },
            application: application.unwrap_or(DEFAULT_APPLICATION),
            subjects,
            is_off: !users.is_empty() && wanted().next().is_none(),
            archive: None,
            original_bytes: keys
                .iter()
                .filter_map(|key| volume_bytes(&saved.offers, &saved.volumes, key))
                .sum(),
            id,
        }
    }

    /// Returns whether the application still has one of the volumes. Removed data must not come back to life.
    pub fn is_current(&self, live: &JobSnapshot) -> bool {
        live.volumes.iter().any(|((name, _), volume)| {
            self.copy.volumes.created_ms.get(name) == Some(&volume.record.data_id())
                || self.copy.volumes.has(name)
                    && !volume.record.loaded_from.is_empty()
                    && volume.record.application_name() == self.application
        }) || self.copy.volumes.created_ms.is_empty()
    }

    /// Returns the temporary volumes that get the copy's data, in the order of its names.
    pub fn targets(&self) -> impl Iterator<Item = VolumeKey> {
        self.copy.volumes.names.iter().map(|name| (temporary_name(name, self.id), 0))
    }

    pub fn needs(&self) -> TrialNeeds<'_> {
        let jobs = Vec::from_iter(self.subjects.iter().map(|subject| &subject.job));
        let mounted = jobs.iter().flat_map(|job| job.mounted_keys(0)).map(|key| (key, false));
        let is_files = self.has_files();
        let mut volumes = BTreeMap::from_iter(mounted);
        volumes.extend(self.targets().map(|key| (key, is_files)));
        // A database also logs all that it loads, and unpacks an archive beside its files.
        let size = self.original_bytes.max(self.copy.dump.content_bytes());
        let disk_bytes = size + if is_files && self.archive.is_none() { size / 4 } else { size };
        TrialNeeds { application: self.application, volumes, jobs, disk_bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::PinnedImage;

    #[test]
    fn temporary_service_shares_no_name_network_or_access_with_the_real_one() {
        let shared = |path| VolumeMount { shared: true, ..VolumeMount::new("shop_db", path) };
        let image = Some(PinnedImage { name: "postgres:17".into(), digest: None });
        let volumes = vec![shared("/data"), shared("/again")];
        let mut db = Job { volumes, image, count: 3, ..Job::service("shop-db") };
        assert_eq!(temporary_service(&db, 0, 0), None);
        let application = "shop".into();
        let names = vec!["db".into()];
        db.isolation =
            Some(Isolation { application, names, etcd: true, s3: true, ..Isolation::default() });
        let copy = temporary_service(&db, 2, 0).unwrap();
        assert_eq!((copy.validate(), copy.count, copy.priority), (Ok(()), 1, 0));
        assert!(copy.volumes.iter().all(|mount| mount.name.starts_with("shop_db-verify-")));
        assert!(copy.owns_volumes() && !copy.uses_gateway());
        let isolation = copy.isolation.unwrap();
        assert!(isolation.internal && isolation.names.is_empty() && isolation.networks.len() == 1);
        assert_eq!(isolation.hostname.as_deref(), Some("shop-db-2"));
    }
}
