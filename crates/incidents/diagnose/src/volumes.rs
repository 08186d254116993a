//! Says what to do about volumes whose node is down, that wait for a dump, or that run out of room.

use crate::cause::Cause;
use crate::diagnosis::{Certainty, Incident, Warning};
use crate::operations::OperationSignal;
use crate::signals::JobSignals;
use crate::workers::format_since;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The remedy for a volume on a machine of the cluster that this one was restored from.
const FINISH_RESTORE: &str = "wait if the restore is still running. If `synod init --from-backup` \
    was interrupted or has failed, run the same command again. After a restore by hand, wait until \
    all machines of the new cluster are up, and run `synod backup recover --volumes` with the \
    restore's --from, --key-file and --backup";

const SPARE_FILES: &str =
    "Let the program remove its own data: a database does not survive the loss of its files";

/// A volume that services wait for, because its node is down.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct WaitingVolume {
    /// The volume, as `NAME/NUMBER`.
    pub volume: String,
    pub node: String,
    pub services: Vec<String>,
    /// Whether anything can have been written to it.
    pub has_data: bool,
    /// Whether its service has a healthy instance with a volume of its own.
    pub is_replica: bool,
    /// The start of the last backup that has a copy of it, in RFC 3339.
    pub copied_at: Option<String>,
    pub copy_age_s: u64,
    /// Whether its node belongs to the cluster that this one was restored from, whose backups are
    /// unknown here.
    pub is_unrestored: bool,
}

/// A volume that is near or over its limit. The sizes have units.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct FullVolume {
    pub volume: String,
    pub services: Vec<String>,
    pub used: String,
    pub limit: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_over: bool,
}

/// A volume whose standby on `node` differs from what was sent to it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct DamagedStandby {
    pub volume: String,
    pub node: String,
    pub services: Vec<String>,
}

/// A disk that holds volumes, but not its node's data. The sizes have units.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeDisk {
    pub node: String,
    pub free: String,
    pub size: String,
}

/// Says how to make room on a machine without deleting anything.
pub(crate) fn move_advice() -> String {
    format!(
        "If volumes fill it, `synod volume list` shows their sizes, and {} takes one to another machine",
        synod_advice::volume_move("VOLUME", "NODE")
    )
}

impl VolumeDisk {
    pub(crate) fn incident(&self) -> Incident {
        let VolumeDisk { node, free, size } = self;
        Incident {
            cause: Cause::VolumeDiskFull,
            node: node.clone(),
            summary: format!("The disk of {node}'s volumes is nearly full"),
            certainty: Certainty::Certain,
            impact: "services cannot write to their volumes when it is full".into(),
            evidence: vec![format!("{free} of {size} are free")],
            remedy: format!("enlarge the disk. {}", move_advice()),
            since_ms: None,
            context: Default::default(),
        }
    }
}

impl WaitingVolume {
    /// Returns the time of the copy that a recovery would restore.
    fn restored_from(&self) -> Option<&String> {
        self.copied_at.as_ref().filter(|_| self.has_data && !self.is_replica)
    }

    fn describe_loss(&self, damaged: &[DamagedStandby]) -> String {
        let volume = &self.volume;
        match self.restored_from() {
            Some(_) => format!(
                "{volume} loses what was written since its last copy,{}",
                format_since(self.copy_age_s.max(1))
            ),
            None if !self.has_data => format!("{volume} was never used"),
            None if self.is_replica => format!(
                "{volume} starts empty on a machine without another instance, and must get its data from the healthy ones"
            ),
            None if damaged.iter().any(|standby| standby.volume == *volume) => format!(
                "{volume} is in no backup that the cluster knows of, and starts empty. If the index of its damaged \
                 standby is readable, that copy becomes an orphan, which you can adopt to salvage its data"
            ),
            None => {
                format!("{volume} is in no backup that the cluster knows of, and loses everything")
            }
        }
    }
}

impl JobSignals {
    /// Returns whether a node is one of the original cluster, and has volumes that are not restored yet.
    pub fn awaits_restore_of(&self, node: &str) -> bool {
        self.lost_volumes.iter().any(|volume| volume.node == node && volume.is_unrestored)
    }
}

/// Says why a job lacks its volume.
pub(crate) fn reason_for(jobs: &JobSignals, job: &str) -> &'static str {
    let mut unrestored = jobs.lost_volumes.iter().filter(|volume| volume.is_unrestored);
    match unrestored.any(|volume| volume.services.iter().any(|service| service == job)) {
        true => "its volume is not restored yet",
        false => "the node with its volume is down",
    }
}

/// Returns the operation that is already recovering all services of a lost node.
fn running_recovery<'a>(jobs: &'a JobSignals, node: &str) -> Option<&'a OperationSignal> {
    jobs.operations.iter().find(|operation| {
        let mut lost = jobs.lost_volumes.iter().filter(|volume| volume.node == node);
        lost.all(|volume| volume.services.iter().any(|service| operation.holds(service)))
    })
}

/// Returns the remedy for the loss of a node: for one job, or else for all.
fn remedy(jobs: &JobSignals, node: &str, job: Option<&str>) -> String {
    let own = job.and_then(|job| jobs.operations.iter().find(|operation| operation.holds(job)));
    if let Some(operation) = own.or_else(|| running_recovery(jobs, node)) {
        return operation.advice();
    }
    if jobs.awaits_restore_of(node) {
        return FINISH_RESTORE.into();
    }
    format!(
        "start {node}, which loses nothing. If its certificates have expired or its address has changed, run `synod machine add USER@HOST`. If it will not return, {}",
        recovery(jobs, node, job)
    )
}

/// Returns a job's volumes, and those that other services tie to them.
fn tied_to<'a>(job: &'a str, mut others: Vec<&'a WaitingVolume>) -> Vec<&'a WaitingVolume> {
    let mut services = BTreeSet::from([job]);
    let mut tied = Vec::new();
    while let Some(position) = others
        .iter()
        .position(|volume| volume.services.iter().any(|name| services.contains(name.as_str())))
    {
        let volume = others.remove(position);
        services.extend(volume.services.iter().map(String::as_str));
        tied.push(volume);
    }

    // The services of one group get the same command.
    tied.sort_by(|a, b| a.volume.cmp(&b.volume));
    tied
}

/// Returns the command that recovers a job or all services of a lost node, and its price.
fn recovery(jobs: &JobSignals, node: &str, job: Option<&str>) -> String {
    let all = Vec::from_iter(jobs.lost_volumes.iter().filter(|volume| volume.node == node));
    let part = job.map(|job| tied_to(job, all.clone())).filter(|tied| tied.len() < all.len());
    let volumes = || part.as_ref().unwrap_or(&all).iter().copied();
    let labels = Vec::from_iter(volumes().map(|volume| volume.volume.as_str()));

    let oldest = volumes().filter_map(WaitingVolume::restored_from).min();
    let empty = volumes().filter(|volume| volume.has_data && volume.restored_from().is_none());
    let empty: Vec<&str> = empty.map(|volume| volume.volume.as_str()).collect();
    let command = synod_advice::volume_recover(node)
        .option("--only", part.is_some().then(|| labels.join(",")))
        .option("--accept-loss-since", oldest)
        .option("--start-empty", (!empty.is_empty()).then(|| empty.join(",")));
    let losses: Vec<String> =
        volumes().map(|volume| volume.describe_loss(&jobs.damaged_standbys)).collect();
    let services = if part.is_some() { "the services of these volumes" } else { "its services" };
    format!("{command} moves {services} to other nodes: {}", losses.join("; "))
}

/// Returns the remedy for a job that waits for a volume.
pub(crate) fn remedy_for(jobs: &JobSignals, job: &str) -> Option<String> {
    let volume =
        jobs.lost_volumes.iter().find(|volume| volume.services.iter().any(|s| s == job))?;
    Some(remedy(jobs, &volume.node, Some(job)))
}

/// Names the services that have a volume on a node that is down.
fn services_on(jobs: &JobSignals, node: &str) -> String {
    let volumes = jobs.lost_volumes.iter().filter(|volume| volume.node == node);
    let services: BTreeSet<&str> = volumes.flat_map(|v| &v.services).map(String::as_str).collect();
    Vec::from_iter(services).join(", ")
}

/// Adds a machine's volumes to the incident of its node, which is read first.
pub(crate) fn add_to_outage(mut incident: Incident, jobs: Option<&JobSignals>) -> Incident {
    let Incident { node, impact, remedy, .. } = &mut incident;
    if let Some(jobs) = jobs.filter(|jobs| jobs.lost_volumes.iter().any(|v| v.node == *node)) {
        *impact = format!("its volumes are out of reach for {}; {impact}", services_on(jobs, node));
        if let Some(operation) = running_recovery(jobs, node) {
            *remedy += &format!(". Before you replace it, {}", operation.advice());
        } else if !jobs.awaits_restore_of(node) {
            // A service whose incident is already open sends no message with this command.
            *remedy += &format!(
                ". Before you replace it, recover its volumes. {}",
                recovery(jobs, node, None)
            );
        }
    }
    incident
}

/// Joins the incidents of a service that is down while its volume is over the limit. The node has killed
/// it, so what else was seen is an effect.
pub(crate) fn explain_limits(incidents: &mut Vec<Incident>, jobs: Option<&JobSignals>) {
    let Some(jobs) = jobs else { return };
    let over = jobs.full_volumes.iter().filter(|volume| volume.is_over);

    for FullVolume { volume, services, used, limit, .. } in over {
        for service in services {
            let is_down = |incident: &Incident| {
                incident.cause == Cause::ServiceDown && incident.node == *service
            };
            if !incidents.iter().any(is_down) {
                continue;
            }

            let is_effect = |incident: &mut Incident| {
                matches!(
                    incident.cause,
                    Cause::ClientsSuffer | Cause::InstanceFailsRequests | Cause::SiteFails
                ) && incident.node == *service
            };
            let effects = Vec::from_iter(incidents.extract_if(.., is_effect));
            let Some(down) = incidents.iter_mut().find(|incident| is_down(incident)) else {
                continue;
            };

            let harmed = [&*down].into_iter().chain(&effects).flat_map(Incident::harmed);
            let harmed = BTreeSet::from_iter(harmed.map(str::to_owned));

            // The node's reason for the kill names the directory that has grown.
            let reasons = jobs.crashing.iter().filter(|(job, _)| job == service);
            let size = format!("{volume} takes {used}, and its limit is {limit}");

            down.summary = format!(
                "The service {service} is down, because its volume {volume} has reached its size limit"
            );
            down.evidence = reasons.map(|(_, reason)| reason.clone()).chain([size]).collect();
            down.remedy =
                format!("give {volume} a larger size, and deploy it again. {SPARE_FILES}");
            down.context.errors.clear();
            down.context.forget_cause();
            down.context.harmed = harmed.into_iter().collect();
        }
    }
}

pub(crate) fn unfinished_restore(service: &str, volume: &str) -> Incident {
    Incident {
        cause: Cause::ServiceDown,
        node: service.into(),
        summary: format!(
            "The service {service} is down, because the restore of {volume} has not finished"
        ),
        certainty: Certainty::Certain,
        impact: "the service gets no clients until its dump is loaded".into(),
        evidence: Vec::new(),
        remedy:
            "wait if `synod volume restore` or `synod backup recover` is still running. If it was \
                 interrupted or has failed, run the same command again"
                .into(),
        since_ms: None,
        context: Default::default(),
    }
}

pub(crate) fn warnings(jobs: &JobSignals) -> Vec<Warning> {
    let nodes: BTreeSet<&str> =
        jobs.lost_volumes.iter().map(|volume| volume.node.as_str()).collect();
    let lost = nodes.into_iter().map(|node| {
        let services = services_on(jobs, node);
        let summary = match jobs.awaits_restore_of(node) {
            true => format!(
                "The data of {services} is not restored yet: it was on {node} in the original cluster"
            ),
            false => format!("The data of {services} is on {node}, which is down"),
        };

        let volumes = jobs.lost_volumes.iter().filter(|volume| volume.node == node);
        let users = volumes.flat_map(|volume| volume.services.clone()).collect();
        Warning { summary, remedy: remedy(jobs, node, None), services: users }
    });
    let full =
        jobs.full_volumes.iter().map(|FullVolume { volume, services, used, limit, .. }| Warning {
            summary: format!("Volume {volume} takes {used}, and its limit is {limit}"),
            remedy: format!(
                "deploy a larger size: above the limit, writing more kills {}. {SPARE_FILES}",
                services.join(", ")
            ),
            services: services.clone(),
        });
    let damaged = jobs.damaged_standbys.iter().map(|DamagedStandby { volume, node, services, .. }| Warning {
        summary: format!("The standby of {volume} on {node} is damaged, and cannot take over"),
        remedy: format!(
            "check the disk of {node}. Synod repairs the copy while the volume is within reach, and \
             `synod volume list` shows what holds that up"
        ), services: services.clone() });

    lost.chain(full).chain(damaged).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::tests::{cluster, without_n2};
    use crate::signals::{Node, PeerView};

    fn first_incident(mut nodes: Vec<Node>, jobs: JobSignals) -> Incident {
        nodes[0].signals.as_mut().expect("the node has signals").jobs = jobs;
        crate::analyze(nodes, &[]).incidents.remove(0)
    }

    #[test]
    fn unfinished_restore_explains_its_service() {
        let down = vec!["db".into()];
        let unloaded = vec![("db".into(), "data/0".into())];
        let jobs = JobSignals { down, unloaded, ..JobSignals::default() };
        let mut expected = unfinished_restore("db", "data/0");
        expected.summarize();
        assert_eq!(first_incident(cluster(), jobs), expected);
    }

    #[test]
    fn volume_over_its_limit_is_one_incident_that_names_the_directory() {
        let diagnose = |is_over| {
            let volume = FullVolume {
                volume: "data/0".into(),
                services: vec!["db".into()],
                is_over,
                ..Default::default()
            };
            let mut nodes = cluster();
            nodes[0].signals.as_mut().unwrap().jobs = JobSignals {
                down: vec!["db".into()],
                crashing: vec![("db".into(), "it has grown most in pg_wal".into())],
                full_volumes: vec![volume],
                ..JobSignals::default()
            };
            let verdict = crate::ServiceVerdict {
                origin: "db".into(),
                affected: vec!["web".into()],
                ..Default::default()
            };
            let findings = crate::MonitorFindings { verdicts: vec![verdict], ..Default::default() };
            crate::analyze_with(nodes, &[], &findings).incidents
        };

        let [incident] = &diagnose(true)[..] else { panic!("{:?}", diagnose(true)) };
        assert!(incident.summary.ends_with("its volume data/0 has reached its size limit"));
        assert!(incident.context.top_facts[0].ends_with("pg_wal"));
        assert!(incident.remedy.starts_with("give data/0 a larger size"));
        assert_eq!(incident.harmed(), ["db", "web"]);

        assert_eq!(diagnose(false).len(), 2, "a volume that is only nearly full kills nothing");
    }

    #[test]
    fn volumes_are_recovered_before_their_machine_is_replaced() {
        let nodes = without_n2(PeerView { suspected: true, ..PeerView::default() });
        let volume =
            WaitingVolume { node: "n2".into(), services: vec!["db".into()], ..Default::default() };
        let jobs = JobSignals { lost_volumes: vec![volume], ..JobSignals::default() };
        let Incident { impact, remedy, .. } = first_incident(nodes, jobs);
        assert!(impact.starts_with("its volumes are out of reach for db"), "{impact}");
        assert!(remedy.contains("Before you replace it"), "{remedy}");
        assert!(remedy.contains("`synod volume recover n2` moves"), "{remedy}");
    }

    #[test]
    fn one_command_accepts_the_oldest_copy_and_loads_none_into_a_replica() {
        let volume = |name: &str, copied_at: Option<&str>, is_replica| WaitingVolume {
            volume: format!("{name}/0"),
            node: "n2".into(),
            services: vec![name.into()],
            has_data: true,
            is_replica,
            copied_at: copied_at.map(str::to_owned),
            copy_age_s: 7_200,
            is_unrestored: false,
        };
        let lost_volumes = vec![
            volume("pg", Some("T1"), true),
            volume("files", Some("T3"), false),
            volume("db", Some("T2"), false),
            volume("cache", None, false),
        ];
        let mut jobs = JobSignals { lost_volumes, ..JobSignals::default() };
        let [Warning { remedy, .. }] = &warnings(&jobs)[..] else { panic!("one warning per node") };
        assert!(remedy.contains("--accept-loss-since T2 --start-empty pg/0,cache/0`"), "{remedy}");
        assert!(remedy.contains("db/0 loses what was written since its last copy, 2 h ago"));
        assert!(remedy.contains("cache/0 is in no backup"), "{remedy}");

        jobs.damaged_standbys
            .push(DamagedStandby { volume: "cache/0".into(), ..Default::default() });
        let damaged = remedy_for(&jobs, "cache").unwrap();
        assert!(damaged.contains("salvage") && !damaged.contains("everything"), "{damaged}");

        let own = remedy_for(&jobs, "files").unwrap();
        assert!(own.contains("recover n2 --only files/0 --accept-loss-since T3`"), "{own}");
        assert!(!own.contains("pg/0"), "{own}");

        jobs.lost_volumes[1].services.push("db".into());
        let tied = remedy_for(&jobs, "files").unwrap();
        assert!(tied.contains("--only db/0,files/0 --accept-loss-since T2`"), "{tied}");

        jobs.lost_volumes.truncate(1);
        assert!(
            remedy_for(&jobs, "pg")
                .unwrap()
                .contains("`synod volume recover n2 --start-empty pg/0`")
        );
    }

    #[test]
    fn volume_of_the_original_cluster_is_advised_only_to_be_restored() {
        let db = || vec!["db".to_owned()];
        let lost_volumes = vec![WaitingVolume {
            node: "b".into(),
            services: db(),
            has_data: true,
            is_unrestored: true,
            ..Default::default()
        }];
        let jobs =
            JobSignals { lost_volumes, down: db(), without_volume: db(), ..JobSignals::default() };
        let warning = warnings(&jobs).remove(0);
        assert!(warning.summary.contains("not restored yet") && warning.remedy == FINISH_RESTORE);
        let Incident { summary, remedy, .. } = first_incident(cluster(), jobs);
        assert!(summary.ends_with("its volume is not restored yet"), "{summary}");
        assert_eq!(remedy, FINISH_RESTORE);
    }
}
