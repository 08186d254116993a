//! A cluster with the real scheduler and the real release logic, and simulated programs.

use crate::model::history::{Author, Commit, tracks};
use crate::model::releases::{
    Advance, Chores, Cluster, Dependency, Deployment, FailureAction, Intent, Plan, ReleaseRequest,
    Route, Service, StoredFile, Target, Unrestricted, abandon, advance, secret_file, submit,
    version_directory,
};
use crate::model::run_outcome::{RestartPolicy, RunInfo, RunOutcome, task_record};
use crate::model::scheduling::decide::{Transaction, decide};
use crate::model::spec::features::LEVEL_ATTRIBUTE;
use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::fake_keyspace::FakeKeyspace;
use crate::{
    Entries, Job, JobChange, JobError, JobSnapshot, NodeOffer, PinnedImage, RunEnd, Schedule,
    TaskRecord, TaskState,
};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use synod_client::{Change, Condition};
use synod_jobs_placement::{IMAGES_ATTRIBUTE, ISOLATION_ATTRIBUTE};
use synod_kv_coordination::ROUTES;
use synod_oci::{FileAccess, Mount, MountSource};

pub const SHOP: &str = "shop";
/// The value of the secret with which `web` crashes.
pub const TYPO: &str = "typo";
const TICK_MS: u64 = 1_000;
/// How long a program that runs to completion takes, ms.
const WORK_MS: u64 = 2_000;

/// A version of the application's Compose file.
#[derive(Clone, Debug, Default)]
pub struct File {
    pub version: u64,
    /// The service that exits with an error.
    pub broken: &'static str,
    pub password: String,
    /// The only service to deploy.
    pub only: Option<&'static str>,
    pub undoes_failure: bool,
    /// Whether the services have no `failure_action`.
    pub keeps_failures: bool,
}

pub fn file(version: u64) -> File {
    File { version, password: "first".into(), ..File::default() }
}

pub fn secret() -> String {
    secret_file(SHOP, "password")
}

impl File {
    fn job(&self, name: &str, program: &str) -> Job {
        let program = if self.broken == name { "fail" } else { program };
        let version = if name == "db" { 0 } else { self.version };
        let mut job = Job {
            command: vec![program.into(), format!("{name} {version}")],
            image: Some(PinnedImage { name: "image".into(), digest: None }),
            is_service: !["migrate", "cron"].contains(&name),
            schedule: (name == "cron").then(|| Schedule::new("0 0 1 6 *")),
            ..Job::service(name)
        };
        job.min_healthy_ms = job.is_service.then_some(TICK_MS);
        job.stop_first = job.is_service;
        job.restart_limit = ["migrate", "seed"].contains(&name).then_some(0);
        job.set_application(SHOP);
        job.isolate();
        if name == "web" {
            let access = FileAccess { uid: 0, gid: 0, mode: 0o444 };
            let source = MountSource::File { name: secret(), generation: 0, access };
            let mounts = &mut job.isolation.get_or_insert_default().container.mounts;
            mounts.push(Mount { path: "/password".into(), read_only: true, source });
            job.env.insert("IS_TYPO".into(), (self.password == TYPO).to_string());
        }
        job
    }

    pub fn deployment(&self, view: &JobSnapshot) -> Deployment {
        let mut services = vec![
            ("db", "serve", None),
            ("migrate", "work", Some("db")),
            ("seed", "work", Some("migrate")),
            ("web", "serve", Some("migrate")),
            ("worker", "serve", Some("migrate")),
            ("cron", "work", None),
        ];
        let has_extra = self.version % 3 == 2;
        services.extend(has_extra.then_some(("extra", "serve", Some("web"))));
        let service = |(name, program, after): (&str, &str, Option<&str>)| Service {
            job: format!("shop-{name}"),
            spec: self.only.is_none_or(|only| only == name).then(|| self.job(name, program)),
            depends_on: Vec::from_iter(
                after.map(|one| Dependency { job: format!("shop-{one}"), needs_health: false }),
            ),
            // Otherwise the migration would keep every failed version in place.
            failure_action: (!self.keeps_failures).then_some(FailureAction::Rollback),
        };
        let route =
            Route { service: "shop-web".into(), certificate: false, options: Default::default() };
        let is_orphan = !has_extra
            && self.only.is_none()
            && view.jobs.get("shop-extra").is_some_and(|one| !one.record.stopped);
        Deployment {
            services: services.into_iter().map(service).collect(),
            stop: Vec::from_iter(is_orphan.then(|| "shop-extra".into())),
            routes: [
                ("shop.test".into(), route.clone()),
                (format!("v{}.test", self.version), route),
            ]
            .into(),
            secrets: [(secret(), Some(BASE64_STANDARD.encode(&self.password)))].into(),
            undoes_failure: self.undoes_failure,
            ..Deployment::default()
        }
    }
}

/// The writes that a node has yet to make. It makes none after one whose conditions have failed.
pub type Writes = VecDeque<Transaction>;

fn file_key(path: &str) -> String {
    format!("file/{path}")
}

fn unconditional(change: Change) -> Transaction {
    Transaction { events: Vec::new(), conditions: Vec::new(), changes: vec![change] }
}

type Runs = BTreeMap<(String, i64), (u64, Vec<String>, Option<Bytes>)>;

pub struct World {
    pub keys: FakeKeyspace,
    pub view: JobSnapshot,
    pub now: u64,
    /// The application that the requests and the leader are for.
    pub application: &'static str,
    requests: u64,
    /// By job and token: when the run began, its command, and the value of its secret.
    runs: Runs,
    /// The work that has been done, and must not be repeated.
    pub completed: BTreeSet<String>,
    /// By command: the program that it acts as for now.
    pub acts_as: BTreeMap<&'static str, &'static str>,
    /// The sender of the next writes. Without one, they have no history.
    pub author: Option<Author>,
}

impl World {
    pub fn new() -> World {
        let (keys, view) = Default::default();
        let mut world = World {
            keys,
            view,
            now: 1_000,
            application: SHOP,
            requests: 0,
            runs: BTreeMap::new(),
            completed: BTreeSet::new(),
            acts_as: BTreeMap::new(),
            author: None,
        };
        let level = synod_base::Version::CURRENT.to_string();
        let attributes =
            [IMAGES_ATTRIBUTE, ISOLATION_ATTRIBUTE, (LEVEL_ATTRIBUTE, &level), ("node", "n")];
        let offer = NodeOffer {
            machine: "m".into(),
            cores_milli: 4_000,
            memory: 2 << 30,
            ports: (1_000, 2_000),
            attributes: attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            ..NodeOffer::default()
        };
        world.write(&[], vec![Change::Put(keys::offer("n"), encode(&offer), 1)]);
        world
    }

    /// Returns what the committing node adds to a transaction.
    fn record(&self, changes: &[Change]) -> Vec<Change> {
        let Some(author) = self.author.clone() else { return Vec::new() };

        let mut writes = Vec::new();
        for change in changes {
            let (key, after) = match change {
                Change::Put(key, value, _) => (Bytes::from(key.clone()), Some(value.clone())),
                Change::Delete(key) => (Bytes::from(key.clone()), None),
                Change::DeleteAll(_) => continue,
            };
            if tracks(&key, after.as_deref().unwrap_or_default()) {
                let before = self.keys.entries.get(&key).map(|stored| stored.value.clone());
                writes.push((key, [before, after]));
            }
        }

        self.with_cluster(|Cluster { read, now_ms, .. }| {
            let commit = Commit { read, writes: &writes, author, now_ms, owner_of_name: &|_| None };
            commit.record().unwrap()
        })
    }

    pub fn write(&mut self, conditions: &[Condition], mut changes: Vec<Change>) -> bool {
        changes.extend(self.record(&changes));
        let has_held = self.keys.write(conditions, changes);
        for key in std::mem::take(&mut self.keys.changed) {
            keys::parse(&key)
                .into_iter()
                .for_each(|parsed| self.view.apply(parsed, self.keys.entries.get(&key)));
        }
        has_held
    }

    /// Makes the next of some writes.
    pub fn write_next(&mut self, writes: &mut Writes) -> bool {
        let has_held =
            writes.pop_front().is_none_or(|txn| self.write(&txn.conditions, txn.changes));
        writes.retain(|_| has_held);
        has_held
    }

    pub fn write_all(&mut self, mut writes: Writes) {
        while !writes.is_empty() {
            assert!(self.write_next(&mut writes));
        }
    }

    pub fn with_cluster<T>(&self, work: impl FnOnce(Cluster<'_>) -> T) -> T {
        let read = |from: Bytes, to: Bytes, _| -> Result<Entries, JobError> {
            Ok(self
                .keys
                .entries
                .range(from..to)
                .map(|(key, entry)| (key.clone(), entry.clone()))
                .collect())
        };
        work(Cluster { jobs: &self.view, read: &read, now_ms: self.now })
    }

    pub fn read_file(&self, path: &str) -> Option<StoredFile> {
        let entry = self.keys.entries.get(file_key(path).as_bytes())?;
        Some(StoredFile { value: entry.value.clone(), generation: entry.modified })
    }

    pub fn set_file(&mut self, path: &str, value: &str) {
        self.write(&[], vec![Change::Put(file_key(path), value.to_owned().into(), 0)]);
    }

    pub fn plan_request(&self, request: &ReleaseRequest) -> Result<(Plan, Writes), JobError> {
        let read_file = |path: &str| Ok(self.read_file(path));
        let submission = self.with_cluster(|cluster| {
            submit(cluster, (request, self.now), &Unrestricted, &read_file)
        })?;
        let files = submission
            .files
            .into_iter()
            .map(|(path, value)| unconditional(Change::Put(file_key(&path), value, 0)));
        Ok((submission.plan, files.chain(submission.transactions).collect()))
    }

    pub fn plan(&mut self, intent: Intent) -> Result<(Plan, Writes), JobError> {
        self.requests += 2;
        self.plan_request(&ReleaseRequest {
            application: self.application.into(),
            id: self.requests,
            dry_run: false,
            intent,
            seen: None,
        })
    }

    pub fn submit(&mut self, intent: Intent) -> Plan {
        let (plan, writes) = self.plan(intent).unwrap();
        self.write_all(writes);
        plan
    }

    pub fn deploy(&mut self, file: &File) -> Plan {
        self.submit(Intent::Deploy(file.deployment(&self.view).into()))
    }

    /// Returns a service's present spec with another command, such as `["serve", "web 7"]`.
    pub fn edited(&self, job: &str, command: [&str; 2]) -> Job {
        Job { command: command.map(String::from).into(), ..self.view.jobs[job].record.job.clone() }
    }

    /// Returns the number of the release that has made a service's present version.
    pub fn release_of(&self, job: &str) -> Option<u64> {
        let record = &self.view.jobs[job].record;
        record.release_of(record.rollout.version)
    }

    /// Changes a job without a release.
    pub fn change(&mut self, change: JobChange) {
        let write = self.view.prepare(&change, self.now).unwrap();
        assert!(self.write(&write.conditions, write.changes));
    }

    fn chores(&self, chores: Chores) -> Writes {
        let mut writes = Writes::new();
        for (file, version) in &chores.secrets {
            let Some(own) = self.read_file(file) else { continue };
            let value = own.clone().or_newer(self.read_file(version)).value;
            let conditions = vec![Condition::Modified(file_key(file), own.generation)];
            let write = Transaction {
                conditions,
                ..unconditional(Change::Put(file_key(file), value.clone(), 0))
            };
            writes.extend((value != own.value).then_some(write));
        }
        let paths = self
            .keys
            .entries
            .keys()
            .filter_map(|key| std::str::from_utf8(key).ok()?.strip_prefix("file/"));
        let is_unused = |path: &&str| match path.starts_with(&version_directory(SHOP)) {
            true => chores.kept_versions.as_ref().is_some_and(|kept| !kept.contains(*path)),
            false => chores.deletes_secrets,
        };
        writes.extend(
            paths.filter(is_unused).map(|path| unconditional(Change::Delete(file_key(path)))),
        );
        writes
    }

    /// Returns the writes of a leader that has just been elected.
    pub fn lead(&self) -> Writes {
        let writes =
            self.with_cluster(|cluster| advance(cluster, self.application)).and_then(|task| {
                match task {
                    None => Ok(Writes::new()),
                    Some(Advance::Commit(txn)) => Ok([txn].into()),
                    Some(Advance::Finish(chores, txn)) => {
                        Ok(self.chores(chores).into_iter().chain([txn]).collect())
                    }
                    Some(Advance::Undo(request)) => {
                        self.plan_request(&request).map(|(_, writes)| writes)
                    }
                }
            });
        writes.unwrap_or_else(|error| {
            abandon(&self.view, self.application, &error.to_string()).into_iter().collect()
        })
    }

    fn start_run(&mut self, name: &str, token: i64) {
        let job = self.view.jobs[name].record.runnable().unwrap().1;
        let version = job.secret_version(&secret()).and_then(|path| self.read_file(&path));
        let own = job.mounted_files().next().and_then(|(path, _)| self.read_file(path));
        let password = own.map(|own| own.or_newer(version).value);
        let is_typo = password.as_ref().map(|value| (value == TYPO).to_string());
        assert_eq!(is_typo.as_ref(), job.env.get("IS_TYPO"), "{name} got another release's secret");
        assert!(!self.completed.contains(&job.command[1]), "{} runs again", job.command[1]);
        self.runs.insert((name.to_owned(), token), (self.now, job.command.clone(), password));
    }

    /// Advances time, the scheduler and the programs. The instance of the job `crashing` exits.
    pub fn tick(&mut self, crashing: &str) {
        self.now += TICK_MS;
        for txn in decide(&self.view, self.now) {
            self.write(&txn.conditions, txn.changes);
        }
        for ((node, name, task), grant) in self.view.grants.clone() {
            let token = grant.created;
            let version = grant.record.version;
            let stop_reason = grant.record.stop_reason;
            if !self.runs.contains_key(&(name.clone(), token)) {
                self.start_run(&name, token);
            }
            let (since_ms, command, password) = self.runs[&(name.clone(), token)].clone();
            let program = self.acts_as.get(&*command[1]).copied().unwrap_or(&command[0]);
            let code = match program {
                _ if stop_reason.is_some() => Some(143),
                "work" => (self.now >= since_ms + WORK_MS).then_some(0),
                // It runs, but never passes its health check.
                "boot" | "sick" => None,
                "serve" if name != crashing && password.is_none_or(|value| value != TYPO) => None,
                _ => Some(1),
            };
            self.completed.extend((code == Some(0)).then(|| command[1].clone()));
            let before = self.view.task(&name, task);
            let mut changes = Vec::new();
            let record = match code {
                Some(code) => {
                    changes.push(Change::Delete(keys::grant(&node, &name, task)));
                    let run = RunOutcome::Ended {
                        end: RunEnd::Exited { code },
                        stderr: "it was me".into(),
                    };
                    let info = RunInfo {
                        node,
                        address: String::new(),
                        token,
                        since_ms,
                        at_ms: self.now,
                        version,
                    };
                    let policy = RestartPolicy::of(&self.view.jobs[&name].record.job, task);
                    task_record(run, stop_reason, before, policy, info).1
                }
                None => TaskRecord {
                    healthy_ms: (program == "serve").then_some(since_ms),
                    health_error: if program == "sick" { "refused".into() } else { String::new() },
                    ..TaskRecord::transition(
                        before,
                        TaskState::Running { node, address: String::new(), token, since_ms },
                    )
                },
            };
            if before != Some(&record) {
                changes.push(Change::Put(keys::task(&name, task), encode(&record), 0));
                self.write(&[], changes);
            }
        }
    }

    /// Runs without faults until the condition holds.
    pub fn run_until(&mut self, is_done: impl Fn(&World) -> bool) {
        for _ in 0..1_000 {
            if is_done(self) {
                return;
            }
            self.write_all(self.lead());
            self.tick("");
        }
        panic!("no end: {:#?}", self.target());
    }

    /// Runs until the leader is idle, and no rollout goes on that can end.
    pub fn settle(&mut self) {
        self.run_until(|world| {
            let view = &world.view;
            let is_settled = |record: &crate::JobRecord| match record.job.is_lasting()
                && !record.stopped
            {
                true => {
                    !record.rollout.in_progress
                        || !record.rollout.rolls_back() && view.failure(record, world.now).is_some()
                }
                false => view.has_ended(record),
            };
            view.targets.values().all(|one| !one.record.is_active())
                && view.jobs_of(world.application).all(is_settled)
        });
    }

    pub fn target(&self) -> &Target {
        &self.view.targets[self.application].record
    }

    /// Returns the commands of the services that run, and of the schedules.
    pub fn running(&self) -> BTreeSet<String> {
        let runs = self
            .view
            .grants
            .iter()
            .map(|((_, job, _), grant)| &self.runs[&(job.clone(), grant.created)].1);
        let schedules =
            self.view.jobs_of(SHOP).filter(|one| one.job.schedule.is_some() && !one.stopped);
        runs.chain(schedules.map(|one| &one.job.command))
            .map(|command| command[1].clone())
            .collect()
    }

    /// Returns the value of the secret with which `web` has last started.
    pub fn password(&self) -> Option<Bytes> {
        self.runs.iter().rfind(|((job, _), _)| job == "shop-web")?.1.2.clone()
    }

    pub fn routes(&self) -> BTreeSet<String> {
        let keys = self.keys.entries.keys().filter_map(|key| std::str::from_utf8(key).ok());
        keys.filter_map(|key| Some(key.strip_prefix(ROUTES)?.to_owned())).collect()
    }
}
