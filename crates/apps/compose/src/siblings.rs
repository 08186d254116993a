//! Lists a file's [siblings](synod_jobs_records::Job::sibling_key), for the plan of a deployment.

use crate::{Project, Service, Source};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_jobs_records::spec::isolation::hosts_in;

/// Services that spread over the machines, and restart in turn.
#[derive(Serialize, Clone, PartialEq, Eq, Debug)]
pub struct Siblings {
    pub services: Vec<String>,
    /// Whether the file shows that they form a cluster, which outlasts the loss of one.
    pub is_cluster: bool,
    /// Those for which the file does not say when they are ready.
    pub unchecked: Vec<String>,
}

impl Service {
    /// Returns its command, each of its variables, and each file whose text is in the Compose file.
    fn settings(&self) -> Vec<String> {
        let files = self.uploads.iter().filter_map(|upload| match &upload.source {
            Source::Text(text) => Some(text),
            Source::File(_) => None,
        });
        self.job.env.values().chain(files).cloned().chain([self.job.command.join(" ")]).collect()
    }

    fn is_checked(&self) -> bool {
        self.job.isolation.as_ref().is_some_and(|isolation| {
            !isolation.health_check.test.is_empty() || !isolation.published.is_empty()
        })
    }

    fn is_named_in(&self, text: &str) -> bool {
        let Some(isolation) = &self.job.isolation else { return false };
        let names = BTreeSet::from_iter(isolation.all_names().chain(&isolation.hostname));

        // MinIO's members are written as `minio{1...4}`.
        let stem = self.name.trim_end_matches(|c: char| c.is_ascii_digit());
        hosts_in(text).any(|host| names.iter().any(|name| *name == host))
            || stem != self.name && text.contains(&format!("{stem}{{"))
    }
}

impl Project {
    /// Lists the sets of siblings.
    pub fn siblings(&self) -> Vec<Siblings> {
        let mut by_key: BTreeMap<String, Vec<&Service>> = BTreeMap::new();
        for service in &self.services {
            if let Some(key) = service.job.sibling_key() {
                by_key.entry(key).or_default().push(service);
            }
        }

        let describe = |members: Vec<&Service>| {
            let unchecked = members.iter().filter(|member| !member.is_checked());

            Siblings {
                services: members.iter().map(|member| member.name.clone()).collect(),
                is_cluster: self.forms_cluster(&members),
                unchecked: unchecked.map(|member| member.name.clone()).collect(),
            }
        };
        by_key.into_values().filter(|members| members.len() > 1).map(describe).collect()
    }

    /// Returns whether one of these services names another, or any setting lists three of them.
    fn forms_cluster(&self, members: &[&Service]) -> bool {
        self.services.iter().any(|service| {
            let is_member = members.iter().any(|member| member.name == service.name);
            let needed = if is_member { 1 } else { 3 };

            service.settings().iter().any(|text| {
                let others = members.iter().filter(|member| member.name != service.name);
                others.filter(|member| member.is_named_in(text)).count() >= needed
            })
        })
    }
}
