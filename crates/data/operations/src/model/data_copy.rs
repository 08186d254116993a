//! Plans the copy of one application's data to another: which volumes pair up, and what is refused.

mod script;
#[cfg(test)]
mod tests;

pub use script::Task;

use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::volumes::load::running_instance;
use synod_jobs_records::volumes::operations::{DataCopy, Scrub};
use synod_jobs_records::volumes::orphans::check_volume_readable;
use synod_jobs_records::volumes::replicas::sole_primary;
use synod_jobs_records::volumes::sequence_state::Directory;
use synod_jobs_records::{
    Database, Job, JobSnapshot, VolumeId, VolumeKey, VolumeMount, VolumeRecord, volume_label,
};
use synod_jobs_rules::volumes::load::volume_condition;

/// Words in the names of images whose files have the passwords of their clients.
const KEEPS_PASSWORDS: [&str; 22] = [
    "arangodb",
    "cassandra",
    "clickhouse",
    "cockroach",
    "couchbase",
    "couchdb",
    "elasticsearch",
    "grafana",
    "influxdb",
    "keycloak",
    "mariadb",
    "minio",
    "mongo",
    "mongodb",
    "mssql",
    "mysql",
    "neo4j",
    "opensearch",
    "postgres",
    "postgresql",
    "rabbitmq",
    "scylla",
];
/// A service looks for its data under these names, so both environments need the same.
const NAME_VARIABLES: [&str; 4] =
    ["POSTGRES_USER", "POSTGRES_DB", "MYSQL_DATABASE", "MARIADB_DATABASE"];
/// The words of a scrubbing step that a database's name follows, in lower case.
const BEFORE_DATABASE: [&str; 13] = [
    "--database",
    "--dbname",
    "-d",
    "\\c",
    "\\connect",
    "database",
    "dbname",
    "dropdb",
    "mariadb",
    "mysql",
    "pgdatabase",
    "psql",
    "use",
];
/// The words that may stand between the two.
const FILLERS: [&str; 5] = ["", "--force", "--if-exists", "exists", "if"];

/// The way in which data reaches the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Method {
    /// A dump from a temporary server. A database's files would still have the rows from before the scrubbing.
    Postgresql,
    Mysql,
    Files,
}

/// One instance of a service.
#[derive(Clone, Debug)]
pub struct Party {
    pub job: Job,
    pub instance: u32,
}

/// The copy of one service's data.
#[derive(Clone, Debug)]
pub struct Part {
    pub service: String,
    pub method: Method,
    pub scrub: Scrub,
    pub source: Party,
    pub target: Party,
    /// All of the source's volumes, by a path at which they are mounted.
    pub inputs: BTreeMap<String, Directory>,
    /// The volumes that the target gets anew, by the path at which both services mount them.
    pub outputs: BTreeMap<String, VolumeKey>,
}

/// Fails if an application must never get another's data.
fn check_destination(view: &JobSnapshot, application: &str) -> Result<(), String> {
    view.check_target_readable(application)?;
    let target = view.targets.get(application).map(|stored| &stored.record);
    match target.and_then(|target| target.environment.as_ref()) {
        Some(environment) if environment.is_production() => {
            return Err(format!("{application} is production, which never gets another's data"));
        }
        Some(environment) if environment.is_protected => {
            return Err(format!("{application} is protected, and so never gets another's data"));
        }
        Some(_) => {}
        None => {
            return Err(format!(
                "{application} has not been deployed as an environment, and may be a production: deploy it with --env first"
            ));
        }
    }

    if target.and_then(|target| target.release.as_ref()).is_some_and(|run| run.state.is_active()) {
        let follow = synod_advice::release_follow(application);
        return Err(format!("a release of {application} is unfinished: {follow} waits for it"));
    }
    Ok(())
}

/// Plans the copy of each service that the request names.
pub fn plan_copy(
    view: &JobSnapshot,
    application: &str,
    request: &DataCopy,
) -> Result<Vec<Part>, String> {
    if request.source == application {
        return Err(format!("{application} is both the source and the target"));
    }
    if request.services.is_empty() {
        return Err("the request names no service".into());
    }
    check_destination(view, application)?;
    view.check_jobs_readable(&request.source)?;

    let mut parts = Vec::new();
    let mut claimed = BTreeMap::new();
    for (service, scrub) in &request.services {
        let part = Part::plan(view, [&request.source, application], service, scrub);
        let part = part.map_err(|reason| format!("{service}: {reason}"))?;

        // Otherwise one service's `scrub: false` could stand in for another's script.
        for (path, key) in &part.outputs {
            for name in [&part.inputs[path].id.name, &key.0] {
                if let Some(other) =
                    claimed.insert(name.clone(), service).filter(|other| *other != service)
                {
                    return Err(format!(
                        "both {other} and {service} would copy volume {name}: keep x-synod.scrub in one of them"
                    ));
                }
            }
        }
        parts.push(part);
    }
    Ok(parts)
}

/// Lists the target's volumes that no part replaces.
pub fn kept_volumes(view: &JobSnapshot, application: &str, parts: &[Part]) -> BTreeSet<String> {
    let jobs = view.jobs_of(application).map(|live| &live.job).filter(|job| !job.is_temporary());
    let mut names = BTreeSet::from_iter(jobs.flat_map(|job| &job.volumes).map(|m| m.name.clone()));
    for (name, _) in parts.iter().flat_map(|part| part.outputs.values()) {
        names.remove(name);
    }
    names
}

/// Fails if a temporary volume is left, as one is while its node is down.
pub fn check_deleted(view: &JobSnapshot) -> Result<(), String> {
    match view.pending_loads.iter().find(|(_, mark)| mark.record.is_trial) {
        Some((key, _)) => Err(format!("volume {} is out of reach", volume_label(key))),
        None => Ok(()),
    }
}

/// Lists the databases that have rows, by the inventory of a PostgreSQL.
pub fn filled_databases(inventory: &str) -> impl Iterator<Item = &str> {
    let rows = inventory.lines().filter(|line| !line.ends_with("|0"));
    let rows = rows.filter_map(|line| line.split_once('|'));
    let data = rows.filter(|(kind, _)| ["table", "large objects"].contains(kind));
    data.filter_map(|(_, rest)| rest.split('|').next())
}

/// Returns whether a script has a name in a comment line, or where only that of a database can stand.
fn names_database(script: &str, name: &str, method: Method) -> bool {
    let is_part = |c: char| c.is_alphanumeric() || "_-\\".contains(c);
    let is_among = |list: &[&str], word: &str| list.contains(&word.to_ascii_lowercase().as_str());

    script.match_indices(name).any(|(start, _)| {
        let (before, after) = (&script[..start], &script[start + name.len()..]);
        if before.ends_with(is_part) || after.starts_with(|c: char| c != '\\' && is_part(c)) {
            return false;
        }

        let line = before.rsplit('\n').next().unwrap_or_default();
        let mut words = line.rsplit(|c| !is_part(c));
        let previous = words.find(|word| !is_among(&FILLERS, word));

        line.trim_start().starts_with('#')
            || previous.is_some_and(|word| is_among(&BEFORE_DATABASE, word))
            || method == Method::Mysql && after.starts_with('.')
    })
}

fn keeps_passwords(job: &Job, mount: &VolumeMount) -> bool {
    let image = job.image.as_ref().map_or("", |image| image.name.as_str());
    let is_known = job.image_base_name().split('-').any(|word| KEEPS_PASSWORDS.contains(&word))
        || image.contains("/mssql/");

    match job.database_in(mount) {
        Some(database) => database != Database::Redis,
        None => is_known && !job.is_read_only(mount),
    }
}

impl Method {
    fn of(job: &Job) -> Method {
        match job.volumes.iter().find_map(|mount| job.database_in(mount)) {
            Some(Database::Postgresql) => Method::Postgresql,
            Some(Database::Mysql) => Method::Mysql,
            _ => Method::Files,
        }
    }

    /// Returns the mounts whose data it copies.
    fn mounts(self, job: &Job) -> impl Iterator<Item = &VolumeMount> {
        job.volumes.iter().filter(move |mount| {
            !job.is_read_only(mount) && (self == Method::Files || job.database_in(mount).is_some())
        })
    }
}

impl Party {
    fn find(view: &JobSnapshot, application: &str, service: &str) -> Result<Party, String> {
        let live = view.record(&format!("{application}-{service}"));
        let live = live.filter(|live| live.job.application_name() == application);
        let job =
            live.ok_or_else(|| format!("{application} has no such service: deploy it first"))?;
        let job = job.job.clone();
        let name = &job.name;
        if job.isolation.is_none() {
            return Err(format!("{name} runs in no container of its own"));
        }

        let method = Method::of(&job);
        let instance = if method == Method::Postgresql && job.archives_wal() {
            let primary = sole_primary(view, &job);
            primary.ok_or_else(|| format!("{name} has no primary: see `synod explain`"))?.0
        } else if job.count > 1 && job.owns_volumes() {
            return Err(format!(
                "the instances of {name} have a volume each, which only the replicated PostgreSQL may have"
            ));
        } else {
            0
        };

        // The source says how large it is, and the target which passwords it has.
        if method != Method::Files && running_instance(view, name, instance).is_none() {
            let start = synod_advice::start(synod_advice::service(application, name));
            return Err(format!("{name} is not running: {start} starts it"));
        }
        Ok(Party { job, instance })
    }

    /// Returns a volume's directory, which must be within reach, and belong to the service's application.
    fn directory(&self, view: &JobSnapshot, key: &VolumeKey) -> Result<Directory, String> {
        check_volume_readable(view, key)?;
        let label = volume_label(key);
        let application = self.job.application_name();

        match view.volumes.get(key).map(|stored| &stored.record) {
            Some(record) if record.application_name() != application => {
                Err(format!("volume {label} does not belong to {application}"))
            }
            Some(record) if view.offers.contains_key(&record.node) => {
                Ok(Directory { node: record.node.clone(), id: VolumeId::new(key, record) })
            }
            Some(record) => Err(format!("volume {label} is on {}, which is down", record.node)),
            None => Err(format!("volume {label} does not exist: start {} first", self.job.name)),
        }
    }
}

impl Part {
    fn plan(
        view: &JobSnapshot,
        [from, to]: [&str; 2],
        service: &str,
        scrub: &Scrub,
    ) -> Result<Part, String> {
        let source = Party::find(view, from, service)?;
        let target = Party::find(view, to, service)?;
        let method = Method::of(&source.job);

        let mut inputs = BTreeMap::new();
        for mount in &source.job.volumes {
            let key = mount.key(source.instance);
            inputs.insert(mount.path.clone(), source.directory(view, &key)?);
            if view.pending_loads.contains_key(&key)
                || !volume_condition(view, &source.job.name, &key).has_data()
            {
                let label = volume_label(&key);
                return Err(format!("volume {label} has no data: see `synod volume list`"));
            }
        }

        let mut outputs = BTreeMap::new();
        for mount in method.mounts(&source.job) {
            let is_alike = |other: &&VolumeMount| {
                (&other.path, &other.subpath) == (&mount.path, &mount.subpath)
            };
            let other = method.mounts(&target.job).find(is_alike);
            let other = other.filter(|_| Method::of(&target.job) == method).ok_or_else(|| {
                format!("{to} has no volume of this kind at {}: deploy the same file", mount.path)
            })?;
            outputs.insert(mount.path.clone(), other.key(target.instance));
        }
        if outputs.is_empty() {
            return Err(
                "it writes to no volume. x-synod.scrub belongs in the service that has the data"
                    .into(),
            );
        }

        let service = service.to_owned();
        let part = Part { service, method, scrub: scrub.clone(), source, target, inputs, outputs };
        match method {
            Method::Files => part.check_files(view)?,
            _ => part.check_names()?,
        }
        part.records(view).map(|_| part)
    }

    fn check_files(&self, view: &JobSnapshot) -> Result<(), String> {
        let job = &self.source.job;
        let is_scrubbed = self.scrub != Scrub::Unneeded;

        for VolumeMount { name, subpath, .. } in self.method.mounts(job) {
            if is_scrubbed && !subpath.is_empty() {
                return Err(format!("its scrubbing step would see only a part of volume {name}"));
            }

            for other in view.jobs_of(job.application_name()).map(|live| &live.job) {
                for mount in other.volumes.iter().filter(|mount| mount.name == *name) {
                    if keeps_passwords(other, mount) {
                        return Err(format!(
                            "volume {name} may have the passwords of {}, which Synod can replace only in the \
                             official images of PostgreSQL, MySQL and MariaDB. Without x-synod.scrub, \
                             the service is left out",
                            other.name
                        ));
                    }
                    if is_scrubbed && other.database_in(mount).is_some() {
                        return Err("the files of Redis cannot be scrubbed: set x-synod.scrub to false, or remove it".into());
                    }
                }
            }
        }
        Ok(())
    }

    fn check_names(&self) -> Result<(), String> {
        let [source, target] = [&self.source.job, &self.target.job];
        match NAME_VARIABLES.iter().find(|name| source.command_in(name) != target.command_in(name))
        {
            Some(name) => Err(format!(
                "{} would not find the copied data, because its {name} differs from that of {}: use one value in both",
                target.name, source.name
            )),
            None => Ok(()),
        }
    }

    /// Fails if the scrubbing step may have overlooked one of the server's databases that have data.
    pub fn check_covers<'a>(
        &self,
        databases: impl IntoIterator<Item = &'a str>,
    ) -> Result<(), String> {
        let Scrub::Script(script) = &self.scrub else { return Ok(()) };

        let variable = |name: &&str| self.source.job.command_in(name);
        let main = match self.method {
            Method::Postgresql => {
                ["POSTGRES_DB", "POSTGRES_USER"].iter().find_map(variable).or(Some("postgres"))
            }
            _ => ["MARIADB_DATABASE", "MYSQL_DATABASE"].iter().find_map(variable),
        };

        let is_overlooked =
            |name: &&str| Some(*name) != main && !names_database(script, name, self.method);
        let overlooked = BTreeSet::from_iter(databases.into_iter().filter(is_overlooked));
        if overlooked.is_empty() {
            return Ok(());
        }
        Err(format!(
            "the scrubbing step does not enter these databases, so they would be copied as they are: {}. \
             Scrub each (`psql -d NAME`, `mysql NAME`) or drop it in the step. If it needs no scrubbing, or the step \
             reaches it in another way, name it in a line that begins with #",
            Vec::from_iter(overlooked).join(", ")
        ))
    }

    /// Returns the target's new volume records. Fails if the target no longer fits the plan.
    pub fn records(&self, view: &JobSnapshot) -> Result<BTreeMap<VolumeKey, VolumeRecord>, String> {
        let job = &self.target.job;
        check_destination(view, job.application_name())?;

        // A database's new files are made with its image and its passwords.
        let fits = |live: &Job| match self.method {
            Method::Files => live.volumes == job.volumes,
            _ => live == job,
        };
        if !view.record(&job.name).is_some_and(|live| fits(&live.job)) {
            return Err(format!("{} was changed meanwhile", job.name));
        }

        let mut records = BTreeMap::new();
        for key in self.outputs.values() {
            self.target.directory(view, key)?;
            let application = job.stored_application();
            records.insert(key.clone(), VolumeRecord { application, ..VolumeRecord::default() });
        }
        Ok(records)
    }

    /// Says what happens to the target's service.
    pub fn describe(&self) -> String {
        let volumes = BTreeSet::from_iter(self.outputs.values().map(|key| key.0.as_str()));
        let volumes = Vec::from_iter(volumes).join(", ");
        let (data, kept) = match self.method {
            Method::Files => ("files", ""),
            _ => ("databases", ", and keeps its own passwords"),
        };
        let state = if self.scrub == Scrub::Unneeded { "UNSCRUBBED" } else { "scrubbed" };

        let [target, source] = [&self.target.job.name, &self.source.job.name];
        format!("{target}: gets the {state} {data} of {source} in place of {volumes}{kept}")
    }
}
