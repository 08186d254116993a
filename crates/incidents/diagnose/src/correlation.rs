//! Links incidents to the changes that may have caused them. A suspect is not proof: it is a recent
//! change whose kind and location fit the incident.

use crate::cause::Cause;
use crate::diagnosis::{Diagnosis, Incident};
use crate::timeline::{ChangeEvent, ChangeKind, Timeline};
use crate::verdict::ServiceVerdict;
use std::cmp::Reverse;
use std::collections::BTreeSet;

/// The time a change remains a suspect, ms.
const SUSPECT_WINDOW_MS: u64 = 15 * 60_000;
/// The shorter window for a service's first release, and for any change that precedes client
/// impact, ms. If a service has worked for longer than this since the change, the change is not the
/// cause.
const SHORT_WINDOW_MS: u64 = 2 * 60_000;
/// The maximum delay between a polled change's effect and its detection, ms.
const DETECTION_LAG_MS: u64 = 6_000;
/// A load that ended this long before an incident is not a suspect, ms.
const LOAD_GRACE_MS: u64 = 30_000;
/// Maximum changes listed beside a verdict.
const LISTED_MAX: usize = 5;

/// Returns the kinds of change that can lead to `cause`: at the same location, and anywhere.
fn suspect_kinds(cause: Cause) -> (&'static [ChangeKind], &'static [ChangeKind]) {
    use ChangeKind::*;
    match cause {
        Cause::ServiceDown
        | Cause::BadVersion
        | Cause::ReleaseUnfinished
        | Cause::CheckFlaps
        | Cause::ClientsSuffer
        | Cause::SiteFails
        | Cause::InstanceFailsRequests => (&[Service, Deployment], &[]),
        Cause::NoQuorum | Cause::NoLeader => (&[], &[Stop, Member, Setting, Version, Certificate]),
        Cause::NodeDown | Cause::LeaderDown => (&[Stop, Member], &[]),
        Cause::NodeEnded | Cause::NodeStartsSlowly | Cause::NodeStandsStill => {
            (&[Setting, Version], &[])
        }
        Cause::LinkCut | Cause::NodeCutOff => (&[Setting, Version, Certificate, Member], &[]),
        Cause::WrongAddress => (&[Start, Setting, Member], &[]),
        Cause::MemberReturns | Cause::PromisesForgotten => (&[Start], &[]),
        Cause::DataDiffer => (&[], &[Version, Start]),
        Cause::CertificateEnded => (&[Certificate, Clock], &[]),
        Cause::ClockDiffers | Cause::ClocksWentBack => (&[Clock], &[]),
        // Deployments are not suspects here: a deployment may run elsewhere, or use almost no
        // resources.
        Cause::ShortOfCpu
        | Cause::ShortOfMemory
        | Cause::OpenFiles
        | Cause::Overload
        | Cause::DiskNearlyFull => (&[Setting, Version], &[Load]),
        Cause::SlowDisk => (&[Setting, Version], &[]),
        Cause::QuotaUsedUp => (&[], &[Setting, Cell, Load]),
        Cause::LeasesRenewedLate => (&[Load], &[Deployment]),
        Cause::WritesCollide => (&[], &[Load, Deployment]),
        Cause::LeasesEnded | Cause::Deadlock => (&[], &[Deployment]),
        Cause::LargeReads | Cause::TooManyConnections | Cause::TooManySeries => {
            (&[], &[Deployment])
        }
        Cause::BadCredentials => (&[], &[Users]),
        Cause::ObjectsLost => (&[], &[Member]),
        Cause::ZookeeperRefuses | Cause::ZookeeperSessionsLost => {
            (&[], &[Users, Certificate, Setting])
        }
        Cause::NoWorkers | Cause::NoScheduler => (&[], &[Drain, Stop, Setting]),
        Cause::WorkerLost => (&[], &[Users, Certificate]),
        Cause::VolumeDiskFull
        | Cause::WorkerDiskFull
        | Cause::LoopStalled
        | Cause::NoisyNeighbour => (&[], &[Deployment]),
        Cause::NodeStoodStill
        | Cause::BalancerDown
        | Cause::SlowLink
        | Cause::PacketsLost
        | Cause::LargePacketsLost
        | Cause::InodesUsedUp
        | Cause::ClientDoesNotRead
        | Cause::WatchIsCompacted => (&[], &[]),
    }
}

/// Returns whether `location` is the changed object or one of its links. An empty location means
/// the whole cluster.
fn matches_location(location: &str, change: &ChangeEvent) -> bool {
    let object = &change.object;
    let is_node_change =
        !matches!(change.kind, ChangeKind::Service | ChangeKind::Deployment | ChangeKind::Load);
    let is_link_endpoint =
        location.starts_with(&format!("{object}-")) || location.ends_with(&format!("-{object}"));
    location.is_empty() || location == object || is_node_change && is_link_endpoint
}

/// Returns the time by which a change competes with a write. A write has its exact time, while a
/// first release is noticed late, and would displace the writes that follow it closely.
fn recency_ms(change: &ChangeEvent) -> u64 {
    change.at_ms.saturating_sub(if change.is_first_release() { DETECTION_LAG_MS } else { 0 })
}

impl Timeline {
    /// Attaches the suspect change to each incident, and the recent changes to those with a verdict.
    pub fn attach_suspects(&self, diagnosis: &mut Diagnosis, at_ms: u64) {
        for incident in &mut diagnosis.incidents {
            let began_ms = incident.since_ms.unwrap_or(at_ms);
            let matches_incident = |verdict: &&ServiceVerdict| {
                matches!(incident.cause, Cause::ClientsSuffer | Cause::ServiceDown)
                    && verdict.origin == incident.node
            };
            let verdict = diagnosis.verdicts.iter().find(matches_incident);
            let write = verdict.and_then(|verdict| self.find_write(verdict, began_ms));
            let suspects = self.find_suspect(incident, began_ms).into_iter().chain(write);
            incident.context.change = suspects.max_by_key(recency_ms);
            incident.context.changes =
                verdict.map(|verdict| self.recent_changes(verdict, began_ms)).unwrap_or_default();
        }
    }

    /// Returns the releases and jobs that preceded a verdict, newest first. Rollbacks appear as
    /// releases, because their own entries quote the program.
    fn recent_changes(&self, verdict: &ServiceVerdict, began_ms: u64) -> Vec<ChangeEvent> {
        use ChangeKind::{Deployment, Job, Service};
        let is_recent = |change: &&ChangeEvent| {
            let window_ms =
                if change.is_first_release() { SHORT_WINDOW_MS } else { SUSPECT_WINDOW_MS };
            (began_ms.saturating_sub(window_ms)..=began_ms).contains(&change.at_ms)
                && matches!(change.kind, Deployment | Job | Service)
                && verdict.related.contains(&change.object)
        };
        let mut recent: Vec<&ChangeEvent> = self.changes().iter().filter(is_recent).collect();
        // A deployed service's instances register each release, which would list it again.
        let deployed = recent.iter().filter(|change| change.kind == Deployment);
        let deployed: BTreeSet<&String> = deployed.map(|change| &change.object).collect();
        recent.retain(|change| change.kind != Service || !deployed.contains(&change.object));
        // Neither an application's first start nor a frequent schedule may displace a release.
        recent.sort_by_key(|c| (c.is_first_release(), c.kind == Job, Reverse(c.at_ms)));
        // Each release submits its migration again.
        let mut listed = BTreeSet::new();
        recent.retain(|change| listed.insert(&change.summary));
        recent.truncate(LISTED_MAX);
        recent.sort_by_key(|change| Reverse(change.at_ms));
        recent.into_iter().cloned().collect()
    }

    /// Returns the latest write, shortly before `began_ms`, to a key or bucket that the origin uses.
    /// It names only the prefix or the bucket, because only root may see the full name.
    fn find_write(&self, verdict: &ServiceVerdict, began_ms: u64) -> Option<ChangeEvent> {
        let window = began_ms.saturating_sub(SHORT_WINDOW_MS)..=began_ms;
        let recent = self.changes().iter().filter(|change| window.contains(&change.at_ms));
        let used = recent.filter_map(|change| {
            let name = &change.object;
            let origin = &verdict.origin;
            let (object, noun) = match change.kind {
                ChangeKind::Key => {
                    let matching = verdict
                        .key_prefixes
                        .iter()
                        .filter(|prefix| !prefix.is_empty() && name.starts_with(*prefix));
                    (matching.max_by_key(|prefix| prefix.len())?, "A key with the prefix")
                }
                ChangeKind::Object => {
                    let bucket = name.split('/').next()?;
                    (
                        verdict.buckets.iter().find(|used| *used == bucket)?,
                        "An object in the bucket",
                    )
                }
                _ => return None,
            };
            let summary = format!("{noun} {object}, which {origin} uses, was changed");
            Some(ChangeEvent { object: object.clone(), summary, ..change.clone() })
        });
        used.max_by_key(|change| change.at_ms)
    }

    /// Returns the latest change that fits an incident which began at `began_ms`.
    pub fn find_suspect(&self, incident: &Incident, began_ms: u64) -> Option<ChangeEvent> {
        let (local_kinds, anywhere) = suspect_kinds(incident.cause);
        let is_relevant = |change: &&ChangeEvent| {
            // Nodes report exact times, so a restart made in response to the incident is not
            // blamed.
            let is_exact = matches!(
                change.kind,
                ChangeKind::Start | ChangeKind::Stop | ChangeKind::Setting | ChangeKind::Version
            );
            let until_ms = began_ms + if is_exact { 0 } else { DETECTION_LAG_MS };
            let use_short_window =
                incident.cause == Cause::ClientsSuffer || change.is_first_release();
            let window_ms = if use_short_window { SHORT_WINDOW_MS } else { SUSPECT_WINDOW_MS };
            (began_ms.saturating_sub(window_ms)..=until_ms).contains(&change.at_ms)
                && (anywhere.contains(&change.kind)
                    || local_kinds.contains(&change.kind)
                        && matches_location(&incident.node, change))
        };
        // A stop is no longer a suspect after the next start, nor is a load after it ends.
        let is_in_effect = |change: &&ChangeEvent| {
            let undoes = |later: &ChangeEvent| {
                (later.kind, &later.object) == (ChangeKind::Start, &change.object)
                    && (change.at_ms..=began_ms).contains(&later.at_ms)
            };
            match change.kind {
                ChangeKind::Stop => !self.changes().iter().any(undoes),
                ChangeKind::Load => self.load_seen_ms(change) + LOAD_GRACE_MS >= began_ms,
                _ => true,
            }
        };
        self.changes()
            .iter()
            .filter(is_relevant)
            .filter(is_in_effect)
            .max_by_key(|change| change.at_ms)
            .cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::tests::cluster;
    use crate::exhaustion::inode_incident;
    use crate::signals::ClientPattern;

    #[test]
    fn latest_change_matching_kind_and_target_is_blamed() {
        let mut timeline = Timeline::default();
        for (minute, kind, object) in [
            (1, ChangeKind::Deployment, "web"),
            (2, ChangeKind::Setting, "n2"),
            (3, ChangeKind::Deployment, "web"),
            (4, ChangeKind::Deployment, "web-2"),
            (5, ChangeKind::Stop, "n3"),
            (7, ChangeKind::Start, "n3"),
            (12, ChangeKind::Deployment, "web"),
        ] {
            timeline.record(minute * 60_000, kind, object, String::new());
        }
        let minute = |cause, node: &str, began: u64| {
            let incident = Incident { cause, ..inode_incident(node, String::new(), String::new()) };
            timeline.find_suspect(&incident, began * 60_000).map(|change| change.at_ms / 60_000)
        };
        assert_eq!(minute(Cause::ServiceDown, "web", 10), Some(3));
        assert_eq!(minute(Cause::ServiceDown, "web-3", 10), None);
        assert_eq!(minute(Cause::ServiceDown, "web", 30), None, "it is too long ago");
        assert_eq!(minute(Cause::LinkCut, "n1-n2", 10), Some(2));
        assert_eq!(minute(Cause::LinkCut, "n1-n3", 10), None);
        assert_eq!(minute(Cause::NodeDown, "n3", 6), Some(5));
        assert_eq!(minute(Cause::NodeDown, "n3", 10), None, "it has run since");
        assert_eq!(minute(Cause::PacketsLost, "n2", 10), None);
    }

    #[test]
    fn deployment_is_blamed_only_for_prompt_failures_of_its_service() {
        let mut timeline = Timeline::default();
        timeline.observe_objects(0, ChangeKind::Deployment, Vec::new());
        timeline.observe_objects(0, ChangeKind::Deployment, vec![("web".into(), "v1".into())]);
        let is_blamed = |cause, node: &str, minute: u64| {
            let incident = Incident { cause, ..inode_incident(node, String::new(), String::new()) };
            timeline.find_suspect(&incident, minute * 60_000).is_some()
        };
        assert!(is_blamed(Cause::ClientsSuffer, "web", 1));
        assert!(!is_blamed(Cause::ClientsSuffer, "db", 1));
        assert!(!is_blamed(Cause::ServiceDown, "web", 13));
        assert!(!is_blamed(Cause::ShortOfCpu, "n1", 1));
    }

    #[test]
    fn write_is_blamed_only_if_the_origin_uses_it() {
        let mut timeline = Timeline::default();
        timeline.observe_write(1_000, ChangeKind::Key, "config/web/pool", "written", "ann");
        timeline.observe_write(2_000, ChangeKind::Key, "config/db/pool", "written", "ann");
        timeline.observe_write(3_000, ChangeKind::Object, "models-old/a", "written", "ann");
        let verdict = ServiceVerdict {
            origin: "web".into(),
            key_prefixes: vec!["config/web/".into()],
            buckets: vec!["models".into()],
            ..ServiceVerdict::default()
        };
        let blamed =
            |began_ms| timeline.find_write(&verdict, began_ms).map(|change| change.summary);
        let expected = "A key with the prefix config/web/, which web uses, was changed";
        assert_eq!(blamed(9_000).as_deref(), Some(expected));
        assert_eq!([blamed(500), blamed(200_000)], [None, None]);
    }

    #[test]
    fn first_release_that_is_noticed_late_does_not_displace_a_write() {
        let blamed = |noticed_ms| {
            let mut timeline = Timeline::default();
            timeline.observe_objects(0, ChangeKind::Service, Vec::new());
            timeline.observe_write(20_000, ChangeKind::Key, "config/web/pool", "written", "ann");
            let web = vec![("web".into(), "release 1".into())];
            timeline.observe_objects(noticed_ms, ChangeKind::Service, web);
            let incident = inode_incident("web", String::new(), String::new());
            let origin = "web".into();
            let key_prefixes = vec!["config/web/".into()];
            let mut diagnosis = crate::diagnosis::analyze(Vec::new(), &[]);
            diagnosis.incidents = vec![Incident { cause: Cause::ClientsSuffer, ..incident }];
            diagnosis.verdicts =
                vec![ServiceVerdict { origin, key_prefixes, ..Default::default() }];
            timeline.attach_suspects(&mut diagnosis, 40_000);
            diagnosis.incidents.remove(0).context.change.map(|change| change.kind)
        };
        assert_eq!(blamed(22_000), Some(ChangeKind::Key));
        assert_eq!(blamed(30_000), Some(ChangeKind::Service));
    }

    #[test]
    fn verdict_lists_each_recent_release_and_job_of_related_services_once() {
        let mut timeline = Timeline::default();
        for (minute, kind, object) in [
            (1, ChangeKind::Deployment, "web"),
            (20, ChangeKind::Job, "migrate"),
            (21, ChangeKind::Deployment, "web"),
            (22, ChangeKind::Service, "web"),
            (23, ChangeKind::Rollback, "web"),
            (24, ChangeKind::Deployment, "blog"),
            (25, ChangeKind::Service, "db"),
            (31, ChangeKind::Deployment, "web"),
        ] {
            timeline.record(minute * 60_000, kind, object, format!("{kind:?} {object}"));
        }
        let related = ["db", "migrate", "web"].map(String::from).into();
        let verdict = ServiceVerdict { related, ..ServiceVerdict::default() };
        let minutes = |timeline: &Timeline| {
            let changes = timeline.recent_changes(&verdict, 30 * 60_000);
            Vec::from_iter(changes.iter().map(|change| change.at_ms / 60_000))
        };
        assert_eq!(minutes(&timeline), [25, 21, 20]);
        timeline.record(26 * 60_000, ChangeKind::Job, "migrate", "Job migrate".into());
        assert_eq!(minutes(&timeline), [26, 25, 21]);
        for run in 0..9 {
            timeline.record(26 * 60_000, ChangeKind::Job, "migrate", format!("Run {run}"));
        }
        assert_eq!(minutes(&timeline), [26, 26, 26, 25, 21]);
    }

    #[test]
    fn finished_load_spike_is_not_blamed() {
        let mut timeline = Timeline::default();
        let mut nodes = cluster();
        let pattern = ClientPattern { client: "a".into(), rate: 500.0, ..ClientPattern::default() };
        nodes[0].signals.as_mut().expect("the node has signals").top_requests = vec![pattern];
        [1_000, 100_000].into_iter().for_each(|at_ms| timeline.observe_nodes(at_ms, &nodes));
        let overload =
            Incident { cause: Cause::Overload, ..inode_incident("", String::new(), String::new()) };
        let suspect_time =
            |began_ms| timeline.find_suspect(&overload, began_ms).map(|change| change.at_ms);
        assert_eq!([suspect_time(99_000), suspect_time(200_000)], [Some(1_000), None]);
    }
}
