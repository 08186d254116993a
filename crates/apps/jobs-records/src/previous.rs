//! Speaks the formats of version 0.5, which has marks in names, errors, variables and constraints where
//! the model has types.
//!
//! A worker or a command cannot know the version of whoever reads what it sends. So the model's types
//! read both forms, and are always sent in the previous one. Only the members know the cluster's version:
//! once that has risen, they store each record as [`to_current`] returns it.
//!
//! **Invariants**
//! - A spec is sent as the very bytes that 0.5 gives it, because releases store the hashes of specs.
//! - A conversion keeps the fields that it does not know.
//!
//! The derived functions of a type with `#[serde(remote = "Self")]`, such as `Job::serialize`, have only
//! the current form. Everything else calls the traits, which are implemented here.

use crate::spec::private;
use crate::state::keys;
use crate::{Job, JobConstraint, JobRecord, Preemptor, Rollout, RunEnd, ScheduleState};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};
use synod_jobs_placement::{IMAGES_ATTRIBUTE, ISOLATION_ATTRIBUTE};
use synod_kv_coordination::RELEASES;

/// The prefixes of the records that [`to_current`] may change.
pub const PREFIXES: &[&str] = &[keys::JOBS, RELEASES, keys::TASKS, keys::GRANTS];

/// The variable that holds a job's upload as JSON.
pub(crate) const UPLOAD_VARIABLE: &str = "SYNOD_UPLOAD";
/// Begins the error of an unhealthy run that its node has killed.
const KILLED: &str = "killed: ";
/// Follows the volume and its directory, in the error of a run that has not started for lack of data.
const DATA_MISSING: &str = ": its data is missing, and the instance will not start";
const DATA_MISSING_ADVICE: &str = " with an empty volume. Put the directory back, or load its dump \
                                   with `synod backup recover --volumes`";
/// Separates the service from the version, in the name of the job that preempts for an update.
const VERSION_SEPARATOR: &str = ", version ";

/// The names of the jobs that stand for the other preemptors.
const PSEUDO_JOBS: [(&str, Preemptor); 6] = [
    ("~drain", Preemptor::Drain),
    ("~shutdown", Preemptor::Shutdown),
    ("~restart", Preemptor::Restart),
    ("~hang", Preemptor::Hang),
    ("~leak", Preemptor::Leak),
    ("a change of its volume", Preemptor::VolumeChange),
];

/// The other names of [`JobRecord::job`].
const SPEC_NAMES: [&str; 5] = ["job_v2", "job_v3", "job_v4", "job_v5", "job_v6"];
/// The fields of a spec in which the forms differ.
const SPEC_FIELDS: [&str; 4] = ["attached", "constraints", "env", "upload"];

const ATTACH: &str = "synod.attach";
const HOST: &str = "synod.host";
const PROXY_PROTOCOL: &str = "synod.proxy-protocol";
const SERVICES: &str = "synod.services";
const SHARING: &str = "synod.sharing";
const UPLOAD: &str = "synod.upload";
const VOLUMES: &str = "synod.volumes";

/// The attributes that 0.5 expects of every node, with the value [`SUPPORTED`].
const CAPABILITIES: [&str; 9] = [
    ATTACH,
    HOST,
    PROXY_PROTOCOL,
    SERVICES,
    SHARING,
    UPLOAD,
    VOLUMES,
    "synod.restore-points",
    // Without this one, its relays would accept clear text.
    "synod.relay-tls",
];
const SUPPORTED: &str = "1";

/// Returns a stored record in the current form, or `None` if it has that, or cannot be decoded.
pub fn to_current(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    convert(key, value, Form::Current)
}

/// Returns a stored record as a client of any version reads it, or `None` if it can be sent as it is.
pub(crate) fn to_previous(key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
    convert(key, value, Form::Previous)
}

/// The format of a record.
#[derive(Clone, Copy, Default)]
pub enum Form {
    /// That of 0.5, which every client reads.
    #[default]
    Previous,
    /// That of this version.
    Current,
}

fn convert(key: &[u8], value: &[u8], form: Form) -> Option<Vec<u8>> {
    let convert_record: fn(&mut Value, Form) = if private::holds_specs(key) {
        convert_specs
    } else if may_have_marked_end(key, value) {
        convert_ends
    } else {
        return None;
    };

    synod_facts::edit(value, &|fields| {
        let mut record = Value::Object(std::mem::take(fields));
        convert_record(&mut record, form);
        if let Value::Object(converted) = record {
            *fields = converted;
        }
    })
}

/// The scheduler and the workers write too many grants and tasks to decode them all.
fn may_have_marked_end(key: &[u8], value: &[u8]) -> bool {
    let tags = [
        r#""preempted""#,
        r#""unhealthy""#,
        r#""killed""#,
        r#""not_started""#,
        r#""data_missing""#,
    ];
    [keys::TASKS, keys::GRANTS].iter().any(|prefix| key.starts_with(prefix.as_bytes()))
        && std::str::from_utf8(value).is_ok_and(|json| tags.iter().any(|tag| json.contains(tag)))
}

/// Decodes a value of either form, and returns it in `form`. `derived` writes the current one.
fn in_form<T: Serialize + DeserializeOwned>(
    value: &Value,
    form: Form,
    derived: impl Fn(&T, serde_json::value::Serializer) -> serde_json::Result<Value>,
) -> Option<Value> {
    let decoded = T::deserialize(value).ok()?;
    match form {
        Form::Previous => serde_json::to_value(decoded).ok(),
        Form::Current => derived(&decoded, serde_json::value::Serializer).ok(),
    }
}

fn convert_specs(record: &mut Value, form: Form) {
    if let Some(fields) = record.as_object_mut()
        && !fields.contains_key("job")
        && let Some(spec) = SPEC_NAMES.iter().find_map(|name| fields.remove(*name))
    {
        fields.insert("job".into(), spec);
    }

    for spec in private::specs_in(record) {
        let converted = in_form::<Job>(spec, form, Job::serialize);
        let Some((mut converted, fields)) = converted.zip(spec.as_object_mut()) else { continue };

        for name in SPEC_FIELDS {
            fields.remove(name);
            fields.extend(converted.get_mut(name).map(|value| (name.to_owned(), value.take())));
        }
    }
}

/// Converts each [`RunEnd`] and [`crate::StopReason`] in a task's record or in a grant.
fn convert_ends(value: &mut Value, form: Form) {
    match value["why"].as_str() {
        Some("preempted") => {
            if let Some(by) = in_form::<Preemptor>(&value["by"], form, Preemptor::serialize) {
                value["by"] = by;
            }
        }
        Some("unhealthy" | "killed" | "not_started" | "data_missing") => {
            if let Some(end) = in_form::<RunEnd>(value, form, RunEnd::serialize) {
                *value = end;
            }
        }
        _ => match value {
            Value::Object(fields) => fields.values_mut().for_each(|it| convert_ends(it, form)),
            Value::Array(items) => items.iter_mut().for_each(|it| convert_ends(it, form)),
            _ => {}
        },
    }
}

impl Serialize for Preemptor {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Preemptor::Job { name } => name.serialize(serializer),
            Preemptor::Update { job, version } => {
                format!("{job}{VERSION_SEPARATOR}{version}").serialize(serializer)
            }
            other => match PSEUDO_JOBS.iter().find(|(_, known)| known == other) {
                Some((name, _)) => name.serialize(serializer),
                None => Preemptor::serialize(other, serializer),
            },
        }
    }
}

impl<'de> Deserialize<'de> for Preemptor {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Preemptor, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::String(name) => Ok(preemptor_named(name)),
            current => Preemptor::deserialize(current).map_err(D::Error::custom),
        }
    }
}

fn preemptor_named(name: String) -> Preemptor {
    if let Some((_, known)) = PSEUDO_JOBS.into_iter().find(|(pseudo, _)| *pseudo == name) {
        return known;
    }

    let update = name.split_once(VERSION_SEPARATOR).and_then(|(job, version)| {
        Some(Preemptor::Update { job: job.into(), version: version.parse().ok()? })
    });
    update.unwrap_or(Preemptor::Job { name })
}

/// The end that stands for a kill too.
#[derive(Serialize)]
#[serde(tag = "why", rename = "unhealthy")]
struct Unhealthy {
    error: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_own_limit: bool,
}

impl Serialize for RunEnd {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            RunEnd::Killed { reason, is_own_limit } => {
                let error = format!("{KILLED}{reason}");
                Unhealthy { error, is_own_limit: *is_own_limit }.serialize(serializer)
            }
            RunEnd::DataMissing { volume: (name, number), dir } => {
                let error =
                    format!("volume {name}/{number}: {dir}{DATA_MISSING}{DATA_MISSING_ADVICE}");
                RunEnd::serialize(&RunEnd::NotStarted { error }, serializer)
            }
            other => RunEnd::serialize(other, serializer),
        }
    }
}

impl<'de> Deserialize<'de> for RunEnd {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<RunEnd, D::Error> {
        let end = Value::deserialize(deserializer)?;
        match marked_end(&end) {
            Some(marked) => Ok(marked),
            None => RunEnd::deserialize(&end).map_err(D::Error::custom),
        }
    }
}

/// Returns the end that an error stands for, if it has a mark.
fn marked_end(end: &Value) -> Option<RunEnd> {
    let text = end["error"].as_str()?;
    match end["why"].as_str()? {
        "unhealthy" => Some(RunEnd::Killed {
            reason: text.strip_prefix(KILLED)?.into(),
            is_own_limit: end["is_own_limit"].as_bool().unwrap_or(false),
        }),
        "not_started" => {
            let (subject, _) = text.strip_prefix("volume ")?.split_once(DATA_MISSING)?;
            let (label, dir) = subject.split_once(": ")?;
            let (name, number) = label.rsplit_once('/')?;
            Some(RunEnd::DataMissing {
                volume: (name.into(), number.parse().ok()?),
                dir: dir.into(),
            })
        }
        _ => None,
    }
}

impl Serialize for Job {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut job = Job { constraints: with_capabilities(self), ..self.clone() };
        job.is_attached = false;
        if let Some(content) = job.upload.take() {
            job.env.insert(UPLOAD_VARIABLE.into(), json!(content).to_string());
        }

        Job::serialize(&job, serializer)
    }
}

impl<'de> Deserialize<'de> for Job {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Job, D::Error> {
        let mut job = Job::deserialize(deserializer)?;
        job.is_attached |= job.constraints.contains(&requiring(ATTACH));
        job.is_attached &= !job.is_service;
        job.constraints.retain(|constraint| !is_capability(constraint));

        // A job that has got an image since keeps the variable, but not the files.
        if job.image.is_none()
            && let Some(json) = job.env.get(UPLOAD_VARIABLE)
            && let Ok(content) = serde_json::from_str(json)
        {
            job.env.remove(UPLOAD_VARIABLE);
            job.upload.get_or_insert(content);
        }
        Ok(job)
    }
}

fn requiring(capability: &str) -> JobConstraint {
    JobConstraint { attribute: capability.into(), equals: true, value: SUPPORTED.into() }
}

fn is_capability(JobConstraint { attribute, equals, value }: &JobConstraint) -> bool {
    *equals && value == SUPPORTED && CAPABILITIES.contains(&attribute.as_str())
}

fn requiring_those(needs: &[(&str, bool)]) -> Vec<JobConstraint> {
    let needed = needs.iter().filter(|(_, is_needed)| *is_needed);
    needed.map(|(capability, _)| requiring(capability)).collect()
}

/// Returns a job's constraints with those that 0.5 adds, in its order.
fn with_capabilities(job: &Job) -> Vec<JobConstraint> {
    let has_proxy_protocol = job.isolation.iter().any(|own| !own.proxy_protocol.is_empty());
    let needs_volumes = !job.volumes.is_empty()
        || job.user.is_some()
        || job.schedule.is_some()
        || !job.release_command.is_empty()
        || job.every_node
        || job.restart_unhealthy_ms.is_some();
    let needs_host = job.uses_host()
        || job.restart_limit.is_some()
        || job.is_replicated()
        || job.uses_gateway()
        || job.volumes.iter().any(|mount| mount.limit.is_some());

    // `Job::to_stored` ends the constraints with that for images, and then that for isolation.
    let start_of = |attribute: &str, constraints: &[JobConstraint]| {
        let is_last = constraints.last().is_some_and(|last| last.attribute == attribute);
        constraints.len() - usize::from(is_last)
    };
    let all = job.constraints.as_slice();
    let (rest, isolation) = all.split_at(start_of(ISOLATION_ATTRIBUTE.0, all));
    let (own, images) = rest.split_at(start_of(IMAGES_ATTRIBUTE.0, rest));

    let mut constraints = requiring_those(&[
        (ATTACH, job.is_attached),
        (UPLOAD, job.upload.is_some()),
        (PROXY_PROTOCOL, has_proxy_protocol),
    ]);
    constraints.extend_from_slice(own);
    constraints.extend(requiring_those(&[(SERVICES, job.is_service)]));
    constraints.extend_from_slice(images);
    constraints.extend(requiring_those(&[
        (VOLUMES, needs_volumes),
        (SHARING, job.shares_volumes()),
        (HOST, needs_host),
    ]));
    constraints.extend_from_slice(isolation);
    constraints
}

/// A [`JobRecord`] whose spec has any of its names.
#[derive(Deserialize)]
pub(crate) struct AnyJobRecord {
    #[serde(alias = "job_v2", alias = "job_v3", alias = "job_v4")]
    #[serde(alias = "job_v5", alias = "job_v6")]
    job: Job,
    submitted_ms: u64,
    #[serde(default)]
    stopped: bool,
    #[serde(default)]
    rollout: Rollout,
    #[serde(default)]
    schedule: ScheduleState,
    #[serde(default)]
    written: Option<i64>,
}

impl From<AnyJobRecord> for JobRecord {
    fn from(record: AnyJobRecord) -> JobRecord {
        let AnyJobRecord { job, submitted_ms, stopped, rollout, schedule, written } = record;
        JobRecord { job, submitted_ms, stopped, rollout, schedule, written }
    }
}

/// A node's attributes. Those of capabilities are stored in every version, because a command of 0.5
/// refuses to deploy what it cannot place itself.
pub(crate) mod attributes {
    use super::{CAPABILITIES, SUPPORTED};
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::collections::BTreeMap;

    type Attributes = BTreeMap<String, String>;

    pub fn serialize<S: Serializer>(own: &Attributes, serializer: S) -> Result<S::Ok, S::Error> {
        let mut all = own.clone();
        all.extend(CAPABILITIES.map(|name| (name.to_owned(), SUPPORTED.to_owned())));
        all.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Attributes, D::Error> {
        let mut all = Attributes::deserialize(deserializer)?;
        all.retain(|name, _| !CAPABILITIES.contains(&name.as_str()));
        Ok(all)
    }
}

/// The fields of a rollback's request. A node of 0.5 requires `keep_secrets`, and rolls the secrets back
/// unless it is set.
pub(crate) mod rollback {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Fields {
        to: Option<u64>,
        #[serde(default)]
        keep_secrets: bool,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        widen_access: bool,
    }

    pub fn serialize<S: Serializer>(
        to: &Option<u64>,
        widen_access: &bool,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        Fields { to: *to, keep_secrets: true, widen_access: *widen_access }.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<(Option<u64>, bool), D::Error> {
        Fields::deserialize(deserializer).map(|fields| (fields.to, fields.widen_access))
    }
}

#[cfg(test)]
mod tests;
