//! What the nodes and the balancers report besides series.

use std::collections::BTreeMap;
use synod_diagnose::{ProbeAnswer, Tally, TrafficDigest};
use synod_diagnose_databases::{DatabaseDigest, Finding};
use synod_jobs::digest::{CommandRun, ConditionDigest, NodeDigest, ProgramUsage, TaskDigest};

#[derive(Default)]
pub(crate) struct Digests {
    /// The latest requests at all balancers, by service and page.
    pub pages: BTreeMap<(String, String), Tally>,
    pub answers: Vec<ProbeAnswer>,
    pub tasks: Vec<TaskDigest>,
    pub commands: Vec<CommandRun>,
    pub conditions: Vec<ConditionDigest>,
    pub databases: Vec<DatabaseDigest>,
}

impl Digests {
    /// Skips the digests in the format of another release.
    pub fn parse(of_balancers: &[String], of_nodes: &[String]) -> Digests {
        let mut digests = Digests::default();

        for text in of_balancers {
            digests.answers.extend(serde_json::from_str(text).ok());

            let TrafficDigest { service, pages } = serde_json::from_str(text).unwrap_or_default();
            for (page, tally) in pages {
                digests.pages.entry((service.clone(), page)).or_default().add(tally, 1.0);
            }
        }

        for text in of_nodes {
            match serde_json::from_str(text) {
                Ok(NodeDigest::Task(task)) => digests.tasks.push(task),
                Ok(NodeDigest::Command(run)) => digests.commands.push(run),
                Ok(NodeDigest::Conditions(own)) => digests.conditions.push(own),
                Err(_) => digests.databases.extend(serde_json::from_str(text).ok()),
            }
        }
        digests
    }

    pub fn findings(&self, database: &str) -> impl Iterator<Item = &Finding> {
        let own = self.databases.iter().filter(move |digest| digest.database == database);
        own.flat_map(|digest| &digest.findings)
    }

    pub fn programs(&self, service: &str) -> impl Iterator<Item = &ProgramUsage> {
        self.tasks.iter().filter(move |task| task.job == service).flat_map(|task| &task.programs)
    }
}
