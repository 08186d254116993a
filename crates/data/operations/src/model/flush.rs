//! Finds the instances in which Redis must write its data to a volume before a backup copies the files.

use std::collections::BTreeSet;
use synod_jobs_records::{Database, Job, JobSnapshot, TaskState, VolumeId, VolumeKey};
use synod_jobs_rules::volumes::databases::{REDIS_SNAPSHOT, Script, script_for};

/// A running instance that may have a Redis. Its scripts exit with 77 if they have nothing to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RedisFlush {
    pub service: String,
    pub instance: u32,
    /// Whether the spec shows that Redis runs.
    pub is_recognised: bool,
    /// A script that succeeds if a server other than a Sentinel runs.
    pub probe: Script,
    /// A script that succeeds once the server's files have all earlier writes.
    pub script: Script,
}

impl RedisFlush {
    fn new(job: &Job, instance: u32, copied: &BTreeSet<VolumeKey>) -> Option<RedisFlush> {
        let redis = Database::Redis;
        let is_recognised = redis.runs_in(job);
        let mounts = job.volumes.iter().filter(|mount| copied.contains(&mount.key(instance)));
        // A configuration file can name any directory.
        let mounts = mounts.filter(|mount| is_recognised || redis.keeps_data_in(job, &mount.path));
        let paths = Vec::from_iter(mounts.map(|mount| mount.path.as_str()));
        if paths.is_empty() || !job.gets_flushed() {
            return None;
        }
        let main = [REDIS_SNAPSHOT, include_str!("flush/redis_flush.sh")].concat();
        let mut script = script_for(redis, job, &main);
        script.input += &(paths.join("\n") + "\n");
        let command = include_str!("flush/redis_running.sh").into();
        let probe = Script { command, input: String::new() };
        Some(RedisFlush { service: job.name.clone(), instance, is_recognised, probe, script })
    }
}

/// Lists the flushes that precede a copy of the files of these volumes.
pub fn redis_flushes(view: &JobSnapshot, copied: &[VolumeId]) -> Vec<RedisFlush> {
    let keys: BTreeSet<VolumeKey> = copied.iter().map(VolumeId::key).collect();
    let mut flushes = Vec::new();
    for job in view.jobs_with(&keys).into_iter().filter(|job| job.is_service) {
        for (_, _, instance) in view.grants.keys().filter(|key| key.1 == job.name) {
            let task = view.task(&job.name, *instance);
            if task.is_some_and(|task| matches!(task.state, TaskState::Running { .. })) {
                flushes.extend(RedisFlush::new(job, *instance, &keys));
            }
        }
    }
    flushes
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs_records::{AUTOMATIC_DUMP_VARIABLE, Isolation, VolumeMount};

    fn service(program: &str, path: &str) -> Job {
        Job {
            volumes: vec![VolumeMount::new("data", path), VolumeMount::new("excluded", "/x")],
            command: vec![program.into()],
            isolation: Some(Isolation::default()),
            count: 2,
            ..Job::service("db")
        }
    }

    fn flush(job: &Job, instance: u32) -> Option<RedisFlush> {
        RedisFlush::new(job, instance, &BTreeSet::from([("data".to_owned(), 1)]))
    }

    #[test]
    fn only_the_instance_whose_volume_is_copied_is_flushed() {
        let redis = service("redis-server", "/store");
        assert_eq!(flush(&redis, 0), None);
        assert_eq!(flush(&redis, 1).unwrap().script.input, "\n\n\n\n/store\n");
    }

    #[test]
    fn other_programs_are_probed_only_if_they_have_the_usual_directory() {
        assert!(!flush(&service("app", "/data"), 1).unwrap().is_recognised);
        assert_eq!(flush(&service("app", "/store"), 1), None);
    }

    #[test]
    fn no_flush_if_turned_off_needless_or_on_the_machines_network() {
        let redis = service("redis-server", "/data");
        let env = [(AUTOMATIC_DUMP_VARIABLE.into(), "off".into())].into();
        assert_eq!(flush(&Job { env, ..redis.clone() }, 1), None);
        let command = vec!["redis-server".into(), "--appendonly yes".into()];
        assert_eq!(flush(&Job { command, ..redis.clone() }, 1), None);
        assert_eq!(flush(&Job { isolation: None, ..redis }, 1), None);
    }
}
