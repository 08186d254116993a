//! Decides whether a cluster may continue from one machine, with which steps, and at what price.
//!
//! **Invariants**
//! - Nothing is given up while another member answers.
//! - A lost machine's volume is given up only if it is a replica of a database that still has another.
//! - A database's election is overruled only if a single replica is left. Two elect the better one themselves.

use crate::error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use synod_jobs_records::{VolumeKey, volume_label};

/// The cluster, as one node sees it.
#[derive(Clone, Default)]
pub struct Observation {
    pub name: String,
    pub has_quorum: bool,
    /// The names of the other members. One that has never started has an empty name.
    pub others: Vec<String>,
    /// Those whose nodes answer.
    pub answering: Vec<String>,
}

/// A volume that has data.
pub struct Volume {
    pub key: VolumeKey,
    pub node: String,
    /// The replicated database that it belongs to.
    pub database: Option<String>,
}

/// One change. Each can be repeated.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    ContinueAlone,
    Revoke(String),
    Forget(String),
    ElectLastReplica(String),
    /// Gives up a replica, if it is still on this machine.
    AbandonReplica(VolumeKey, String),
    AwaitPrimary(String),
    Verify,
}

impl Step {
    /// Returns the step's name in JSON.
    pub fn action(&self) -> &'static str {
        match self {
            Step::ContinueAlone => "continue_alone",
            Step::Revoke(_) => "revoke",
            Step::Forget(_) => "forget",
            Step::ElectLastReplica(_) => "elect_last_replica",
            Step::AbandonReplica(..) => "abandon_replica",
            Step::AwaitPrimary(_) => "await_primary",
            Step::Verify => "verify",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::ContinueAlone => {
                f.write_str("restart its node as the only member, with a copy of its keys")
            }
            Step::Revoke(name) => write!(f, "revoke the worker and the balancer of {name}"),
            Step::Forget(name) => write!(f, "remove {name} from the list of workers"),
            Step::ElectLastReplica(job) => {
                write!(f, "let the last replica of {job} become its primary")
            }
            Step::AbandonReplica(key, node) => write!(
                f,
                "give up the replica {} on {node}, so that a new machine gets one",
                volume_label(key)
            ),
            Step::AwaitPrimary(job) => write!(f, "wait until {job} has a primary"),
            Step::Verify => crate::plan::Step::Verify.fmt(f),
        }
    }
}

/// A recovery. It is stored until it is finished, because the new cluster does not know the lost members.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovery {
    pub lost: Vec<String>,
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
}

pub fn plan(
    seen: &Observation,
    volumes: &[Volume],
    unfinished: Option<Recovery>,
) -> Result<Recovery> {
    let Observation { name, has_quorum, others, answering } = seen;
    let refuse =
        |reason: String| Err(Error::Cluster(format!("nothing was changed, because {reason}")));
    if others.is_empty() {
        let mut recovery = unfinished
            .unwrap_or_else(|| Recovery { steps: vec![Step::Verify], ..Recovery::default() });
        recovery.steps.retain(|step| *step != Step::ContinueAlone);
        return Ok(recovery);
    }
    if *has_quorum {
        return refuse(format!(
            "the cluster has a quorum. {} replaces a lost machine",
            synod_advice::machine_replace("NAME")
        ));
    }
    if !answering.is_empty() {
        return refuse(format!(
            "{name} is not the last survivor: {} answers too. `synod explain` says what keeps them from a quorum",
            answering.join(", ")
        ));
    }
    let lost =
        Vec::from_iter(others.iter().filter(|other| !other.is_empty() && *other != name).cloned());
    let names = lost.join(", ");
    let mut steps = vec![Step::ContinueAlone];
    steps.extend(lost.iter().cloned().map(Step::Revoke));
    steps.extend(lost.iter().cloned().map(Step::Forget));
    let warnings = vec![
        format!(
            "if you can start a lost machine again, do that instead, which loses nothing. Afterwards, {names} must be erased to join again"
        ),
        format!(
            "the keys, releases, revocations and objects that {name} has not received are lost: those of the last moments, or all since it was last in touch with the others"
        ),
    ];
    let mut recovery = Recovery { lost, steps, warnings };
    recovery.add_volumes(volumes);
    recovery.steps.push(Step::Verify);
    recovery.warnings.push(format!(
        "take {names} out of your DNS records. If their disks may be in other hands, replace the cluster file (docs/reference/security.md#replace-the-cluster-file)"
    ));
    Ok(recovery)
}

impl Recovery {
    fn add_volumes(&mut self, volumes: &[Volume]) {
        let (gone, kept): (Vec<_>, Vec<_>) =
            volumes.iter().partition(|one| self.lost.contains(&one.node));
        let mut waits = Vec::new();
        for Volume { key, node, database } in gone {
            let peers = Vec::from_iter(kept.iter().filter(|one| one.database == *database));
            let Some((job, last)) = database.as_ref().zip(peers.first()) else {
                self.warnings.push(format!(
                    "volume {} on {node} loses all that is in no backup. Its services wait until you run the `synod volume recover` that `synod explain` prints",
                    volume_label(key)
                ));
                continue;
            };
            let elect = Step::ElectLastReplica(job.clone());
            if peers.iter().all(|peer| peer.key.1 == last.key.1) && !self.steps.contains(&elect) {
                self.steps.push(elect);
                waits.push(Step::AwaitPrimary(job.clone()));
                self.warnings.push(format!(
                    "database {job} loses the commits that its replica on {} has not received, and its writes may wait for a second machine",
                    last.node
                ));
            }
            self.steps.push(Step::AbandonReplica(key.clone(), node.clone()));
        }
        self.steps.extend(waits);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survivor() -> Observation {
        Observation {
            name: "a".into(),
            others: vec!["b".into(), "c".into()],
            ..Observation::default()
        }
    }

    #[test]
    fn only_the_last_member_continues_even_after_an_interrupted_run() {
        let begun = plan(&survivor(), &[], None).ok();
        for seen in [
            Observation { has_quorum: true, ..survivor() },
            Observation { answering: vec!["b".into()], ..survivor() },
        ] {
            assert!(plan(&seen, &[], begun.clone()).is_err());
        }
        let alone = Observation { others: Vec::new(), has_quorum: true, ..survivor() };
        assert_eq!(plan(&alone, &[], begun.clone()).unwrap().steps, begun.unwrap().steps[1..]);
        assert_eq!(plan(&alone, &[], None).unwrap().steps, [Step::Verify]);
    }

    #[test]
    fn only_replicas_with_a_surviving_peer_are_given_up() {
        let outcome = |nodes: &str, database: Option<&str>| {
            let volume = |(node, number): (char, u32)| Volume {
                key: ("v".into(), number),
                node: node.into(),
                database: database.map(Into::into),
            };
            let volumes = Vec::from_iter(nodes.chars().zip(0..).map(volume));
            let Recovery { steps, warnings, .. } = plan(&survivor(), &volumes, None).unwrap();
            let count = |action| steps.iter().filter(|step| step.action() == action).count();
            (
                count("elect_last_replica"),
                count("abandon_replica"),
                warnings.concat().contains("v/1"),
            )
        };
        assert_eq!(outcome("abc", Some("db")), (1, 2, false));
        assert_eq!(outcome("abw", Some("db")), (0, 1, false));
        assert_eq!(outcome("bc", Some("db")), (0, 0, true));
        assert_eq!(outcome("abc", None), (0, 0, true));
    }
}
