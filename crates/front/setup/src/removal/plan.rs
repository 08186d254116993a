//! Decides how a machine leaves its cluster, or why it must stay.
//!
//! **Invariants**
//! - The voters that remain and answer are a majority of those that remain.
//! - A machine with the only copy of any data is removed only with consent to that, and nothing is deleted.
//! - Each step leaves a trace by which a later run finds the machine, until the last.

use crate::error::{Error, Result};
use std::fmt;
use synod_jobs_records::volumes::switch::plan_handover;
use synod_jobs_records::{JobSnapshot, volume_label};
use synod_join::messages::VOTERS;

#[derive(Clone, Debug, Default)]
pub struct Member {
    pub id: u64,
    /// Empty if it has never started.
    pub name: String,
    pub endpoint: Option<String>,
    pub is_voter: bool,
    /// Whether it serves requests.
    pub is_up: bool,
}

/// The cluster's state, as far as it concerns one machine.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    pub name: String,
    /// Its node.
    pub member: Option<Member>,
    pub others: Vec<Member>,
    /// Its address, if it has joined and is not revoked.
    pub host: Option<String>,
    /// Whether its worker is connected.
    pub is_connected: bool,
    /// Whether `synod job nodes` lists it.
    pub is_listed: bool,
    pub volumes: Vec<String>,
    /// The pieces of objects that no other machine has, if its node is down.
    pub sole_copies: u64,
    /// The machine that takes its volumes.
    pub heir: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    MoveVolumes,
    AwaitReplicas,
    Drain,
    RemoveMember(u64),
    Revoke,
    Forget,
}

impl Step {
    /// Returns the step's name in JSON.
    pub fn action(self) -> &'static str {
        match self {
            Step::AwaitReplicas => "await_replicas",
            Step::MoveVolumes => "move_volumes",
            Step::Drain => "drain",
            Step::RemoveMember(_) => "remove_member",
            Step::Revoke => "revoke",
            Step::Forget => "forget",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Step::AwaitReplicas => {
                "check that the other members have their replicas of all objects"
            }
            Step::MoveVolumes => "move its volumes to the new machine, once that has joined",
            Step::Drain => "move its tasks to other machines",
            Step::RemoveMember(_) => "remove its node from the members",
            Step::Revoke => "revoke its worker and its balancer",
            Step::Forget => "remove it from the list of workers",
        })
    }
}

impl Facts {
    pub fn exists(&self) -> bool {
        self.member.is_some() || self.host.is_some() || self.is_listed
    }

    pub fn abandons_volumes(&self) -> bool {
        !self.volumes.is_empty() && self.heir.is_none()
    }

    fn other_voters(&self) -> impl Iterator<Item = &Member> {
        self.others.iter().filter(|member| member.is_voter)
    }
}

pub fn plan(facts: &Facts, leave_volumes: bool) -> Result<Vec<Step>> {
    let Facts { name, member, volumes, .. } = facts;
    let refuse =
        |reason: String| Err(Error::Cluster(format!("nothing was changed, because {reason}")));
    if !facts.exists() {
        return refuse(format!(
            "the cluster has no machine {name:?}. `synod machine list` lists them, and `synod machine add` adds one"
        ));
    }
    let down = facts.other_voters().filter(|member| !member.is_up);
    let (down, count): (Vec<_>, _) =
        (down.map(|member| member.name.as_str()).collect(), facts.other_voters().count());
    if count == 0 {
        return refuse(format!("{name} is the only voter. Add machines until there are {VOTERS}"));
    }
    if count - down.len() <= count / 2 {
        return refuse(format!(
            "the cluster would have no quorum without {name}: {} must be repaired or removed first",
            down.join(", ")
        ));
    }
    if facts.abandons_volumes() && !leave_volumes {
        let remedy = match facts.is_connected {
            true => &format!(
                "Move them to the other machines with {}, or to a new one of another name with {}, or pass --leave-volumes to give them up",
                synod_advice::job_drain_moving_volumes(name),
                synod_advice::machine_replace(name)
            ),
            false => {
                "If the machine is lost for good, first run the `synod volume recover` that `synod explain` prints, or pass --leave-volumes to give them up"
            }
        };
        return refuse(format!(
            "{name} has the only copy of these volumes: {}. {remedy}",
            volumes.join(", ")
        ));
    }
    if facts.sole_copies > 0 && !leave_volumes {
        return refuse(format!(
            "{name} has the only copy of {} pieces of objects and images. Start it again, or pass --leave-volumes to give them up",
            facts.sole_copies
        ));
    }
    let steps = [
        facts.heir.as_ref().map(|_| Step::MoveVolumes),
        member.as_ref().filter(|member| member.is_up).map(|_| Step::AwaitReplicas),
        facts.is_connected.then_some(Step::Drain),
        member.as_ref().map(|member| Step::RemoveMember(member.id)),
        facts.host.as_ref().map(|_| Step::Revoke),
        facts.is_listed.then_some(Step::Forget),
    ];
    Ok(steps.into_iter().flatten().collect())
}

/// Checks that each volume could leave. An heir that has yet to join counts as a twin of the old machine.
pub fn check_handover(mut view: JobSnapshot, facts: &Facts, heir: &str, now_ms: u64) -> Result {
    let name = &facts.name;
    if let Some(mut twin) = view.offers.get(name).cloned() {
        heir.clone_into(&mut twin.record.machine);
        twin.record.attributes.insert("node".into(), heir.to_owned());
        view.offers.entry(heir.to_owned()).or_insert(twin);
    }
    for key in view.volumes.keys().filter(|key| facts.volumes.contains(&volume_label(key))) {
        plan_handover(&view, key, heir, now_ms).map_err(|reason| Error::Cluster(format!(
    "nothing was changed, because {name} has the only copy of these volumes: {}. {} cannot move: {reason}",
    facts.volumes.join(", "), volume_label(key))))?;
    }
    Ok(())
}

/// Returns what the user must know before consenting. `is_replaced` says whether a machine is added.
pub fn warnings(facts: &Facts, is_replaced: bool) -> Vec<String> {
    let had_vote = facts.member.as_ref().is_some_and(|member| member.is_voter);
    let warnings = [
        (had_vote && !is_replaced && facts.other_voters().count() < VOTERS).then(|| {
            "the cluster will stop if it loses another voter, until `synod machine add` restores the third".into()
        }),
        facts.abandons_volumes().then(|| {
            format!("the instances that use {} stay down until you restore these volumes", facts.volumes.join(", "))
        }),
        (facts.sole_copies > 0).then(|| {
            format!("{} pieces of objects and images exist only on its disk: keep the disk, or restore them with `synod backup recover`", facts.sole_copies)
        }),
        (facts.heir.is_some() && !facts.volumes.is_empty()).then(|| {
            format!("the instances that use {} stop while their last changes are copied", facts.volumes.join(", "))
        }),
        facts.host.as_ref().map(|_| format!("{} will serve no requests: take it out of your DNS records, unless Synod keeps them", facts.name)),
        facts.member.as_ref().filter(|_| facts.sole_copies == 0).map(|_| {
            "its disk keeps data, the cluster file and any keys of backups: erase it (docs/guides/machines.md#uninstall), or replace those (docs/reference/security.md#replace-the-cluster-file)".into()
        }),
    ];
    warnings.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(is_up: bool) -> Member {
        Member { id: 7, name: "x".into(), is_voter: true, is_up, ..Member::default() }
    }

    fn machine(is_up: bool, others: &[bool]) -> Facts {
        Facts {
            name: "a".into(),
            member: Some(voter(is_up)),
            others: others.iter().copied().map(voter).collect(),
            host: Some("10.0.0.1".into()),
            is_connected: is_up,
            is_listed: true,
            ..Facts::default()
        }
    }

    #[test]
    fn removal_never_costs_the_quorum() {
        for (others, is_allowed) in [
            (&[true, true][..], true),
            (&[true], true),
            (&[true, false], false),
            (&[true, true, false, false], false),
            (&[true, true, true, false], true),
            (&[], false),
        ] {
            assert_eq!(plan(&machine(true, others), true).is_ok(), is_allowed, "{others:?}");
        }
        let learner = Member { is_voter: false, ..voter(true) };
        assert!(plan(&Facts { others: vec![learner], ..machine(true, &[]) }, true).is_err());
    }

    #[test]
    fn volumes_need_consent_even_on_a_dead_machine() {
        for is_up in [true, false] {
            let facts = Facts { volumes: vec!["db/0".into()], ..machine(is_up, &[true, true]) };
            assert!(plan(&facts, false).is_err_and(|e| e.to_string().contains("db/0")));
            assert!(plan(&facts, true).is_ok() && warnings(&facts, true)[0].contains("db/0"));
        }
    }

    #[test]
    fn volumes_reach_the_heir_before_anything_is_taken_away() {
        let volumes = vec!["db/0".into()];
        let heir = Some("d".into());
        let facts = Facts { volumes, heir, ..machine(true, &[true, true]) };
        assert_eq!(plan(&facts, false).unwrap()[0], Step::MoveVolumes);
        assert!(!warnings(&facts, true).concat().contains("stay down"));
    }

    #[test]
    fn only_copy_of_an_object_needs_consent() {
        let facts = Facts { sole_copies: 5, ..machine(false, &[true, true]) };
        assert!(plan(&facts, false).is_err_and(|e| e.to_string().contains("5 pieces")));
        assert!(plan(&facts, true).is_ok() && !warnings(&facts, true).concat().contains("erase"));
    }

    #[test]
    fn interrupted_removal_continues_and_a_finished_one_is_an_error() {
        let mut facts = machine(false, &[true, true]);
        assert_eq!(
            plan(&facts, false),
            Ok(vec![Step::RemoveMember(7), Step::Revoke, Step::Forget])
        );
        (facts.member, facts.host) = (None, None);
        assert_eq!(plan(&facts, false), Ok(vec![Step::Forget]));
        facts.is_listed = false;
        assert!(plan(&facts, false).is_err());
    }
}
