//! Compares a job spec with a stored job.

use crate::{Isolation, Job, JobRecord};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeSet;
use synod_oci::{Mount, MountSource};

/// Returns the names of the serialized fields that differ.
fn differing<T: Serialize>(old: &T, new: &T) -> BTreeSet<String> {
    let [old, new] = [old, new].map(|value| serde_json::to_value(value).unwrap_or_default());
    let names = [&old, &new].into_iter().filter_map(Value::as_object).flat_map(|all| all.keys());
    names.filter(|name| old.get(*name) != new.get(*name)).cloned().collect()
}

fn mount_word(mount: &Mount) -> &'static str {
    match mount.source {
        MountSource::Content(_) => "files",
        MountSource::Volume(_) if mount.project_files().is_some() => "files",
        MountSource::File { .. } => "secrets",
        MountSource::Volume(_) | MountSource::Host(_) => "volumes",
        MountSource::Tmpfs(_) => "tmpfs",
        MountSource::Device { .. } => "devices",
    }
}

/// Returns the words of a Compose file for the settings that differ.
fn isolation_changes(old: &Isolation, new: &Isolation) -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    for field in differing(old, new).iter().chain(&differing(&old.container, &new.container)) {
        words.insert(String::from(match field.as_str() {
            "container" | "mounts" => continue,
            "published" | "published_udp" | "addresses" | "ipv4_only" => "ports",
            "machine_hosts" => "extra_hosts",
            "discards_output" => "logging",
            "may_be_script" => "restart",
            "names" | "internal" => "networks",
            "virtual_address" | "dns_round_robin" => "endpoint_mode",
            "health_check" => "healthcheck",
            "cpus_milli" => "cpus",
            "no_new_privileges" => "security_opt",
            other => other,
        }));
    }
    let old = &old.container.mounts;
    let new = &new.container.mounts;
    let changed = old.iter().chain(new).filter(|one| !old.contains(one) || !new.contains(one));
    words.extend(changed.map(|mount| mount_word(mount).to_owned()));
    // Only the order of the mounts may differ.
    if words.is_empty() {
        words.insert("volumes".into());
    }
    words
}

impl JobRecord {
    /// Returns the names of the settings that submitting `job` would change, in alphabetical order.
    /// The list is empty only if nothing differs.
    pub fn changed_fields(&self, job: &Job) -> Vec<String> {
        let old = self.job.to_stored();
        let new = job.to_stored();
        let mut names = differing(&old, &new);
        if let (Some(old), Some(new)) = (&old.isolation, &new.isolation)
            && names.remove("isolation")
        {
            names.extend(isolation_changes(old, new));
        }
        names.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_oci::{Content, FileAccess};

    #[test]
    fn changes_of_a_container_have_the_words_of_the_file() {
        let access = FileAccess { uid: 0, gid: 0, mode: 0o400 };
        let secret = |generation| MountSource::File { name: "shop/key".into(), generation, access };
        let mount = |path: &str, source| Mount { path: path.into(), read_only: true, source };
        let mut isolation = Isolation::default();
        isolation.container.mounts = vec![
            mount("/conf", MountSource::Content(Content::default())),
            mount("/key", secret(1)),
        ];
        let job = Job { isolation: Some(isolation), ..Job::service("web") };
        let record = JobRecord { job: job.clone(), ..JobRecord::default() };
        let changes = |edit: &dyn Fn(&mut Isolation)| {
            let mut job = job.clone();
            edit(job.isolation.as_mut().unwrap());
            record.changed_fields(&job).join(" ")
        };
        assert_eq!(changes(&|_| {}), "");
        assert_eq!(changes(&|it| it.container.mounts[0].content_mut().unwrap().size = 1), "files");
        assert_eq!(changes(&|it| it.container.mounts[1].source = secret(2)), "secrets");
        assert_eq!(changes(&|it| it.container.mounts.reverse()), "volumes");
        assert_eq!(changes(&|it| it.published = [("p80".into(), 80)].into()), "ports");
        assert_eq!(changes(&|it| it.container.init = true), "init");
        assert_eq!(
            changes(&|it| (it.internal, it.health_check.retries) = (true, Some(1))),
            "healthcheck networks"
        );
        assert_eq!(record.changed_fields(&Job { count: 2, ..job.clone() }), ["count"]);
    }
}
