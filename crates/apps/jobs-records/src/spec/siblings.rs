//! Recognizes separate services that may be the members of one cluster, as Compose files often write them.
//!
//! Such *siblings* spread over the machines like replicas, and restart in turn. A wrong guess only makes a
//! release slower. Nothing is stored, so services that were deployed earlier are siblings too.

use crate::Job;
use std::collections::BTreeSet;

impl Job {
    /// Returns the key that a service shares with its siblings. No job has such a name.
    pub fn sibling_key(&self) -> Option<String> {
        let is_single = self.count == 1 && self.scaling.is_none() && !self.every_node;
        let isolation = self.isolation.as_ref().filter(|_| self.is_service && is_single)?;
        let application = &isolation.application;
        let name = self.name.strip_prefix(application)?.strip_prefix('-')?;

        // Without data in the same place, only a number shows that two services run the same program.
        let paths = BTreeSet::from_iter(self.own_volumes().map(|mount| mount.path.as_str()));
        if paths.is_empty() {
            let letters = name.replace(|c: char| !c.is_ascii_alphabetic(), "");
            return Some(format!("{application}/{letters}"));
        }

        let first_word = name.split(|c: char| !c.is_ascii_alphabetic()).next()?;
        Some(format!("{application}/{first_word}:{}", Vec::from_iter(paths).join(":")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Isolation, VolumeMount};

    /// Returns a service of `shop`, from its name and the path of its volume.
    fn service(text: &str) -> Job {
        let (name, path) = text.split_once(' ').unwrap_or((text, ""));
        let volumes = Vec::from_iter((!path.is_empty()).then(|| VolumeMount::new(name, path)));
        let isolation = Some(Isolation { application: "shop".into(), ..Isolation::default() });
        Job { isolation, volumes, ..Job::service(&format!("shop-{name}")) }
    }

    #[test]
    fn siblings_differ_in_a_number_or_keep_their_data_in_the_same_place() {
        for (one, other, expected) in [
            ("zoo1", "zoo2", true),
            ("kafka-1", "kafka-12", true),
            ("zookeeper", "zookeeper-2", true),
            ("es01 /data", "es02 /data", true),
            ("cassandra-seed /data", "cassandra-node1 /data", true),
            ("app-web", "app-worker", false),
            ("redis1", "sentinel1", false),
            ("redis1 /data", "mongo1 /data", false),
            ("kafka /data", "kafka-ui /config", false),
        ] {
            let [key, other_key] = [one, other].map(|text| service(text).sibling_key());
            assert_eq!(key.is_some() && key == other_key, expected, "{one}, {other}");
        }
    }

    #[test]
    fn replicas_and_one_off_jobs_have_no_siblings() {
        assert_eq!(Job { count: 2, ..service("zoo1") }.sibling_key(), None);
        assert_eq!(Job { is_service: false, ..service("zoo1") }.sibling_key(), None);
    }
}
