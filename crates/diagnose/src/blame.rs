//! Links incidents to the changes that may have caused them. A suspect is not proof: it is a recent
//! change whose kind and location fit the incident.

use crate::cause::Cause;
use crate::changes::{Changed, Kind, Timeline};
use crate::judge::{Diagnosis, Incident};

/// The time a change remains a suspect, ms.
const SUSPECT_MS: u64 = 15 * 60_000;
/// The maximum delay between a polled change's effect and its detection, ms.
const SEEN_LATE_MS: u64 = 6_000;
/// A load that ended this long before an incident is not a suspect, ms.
const LOAD_LINGERS_MS: u64 = 30_000;

/// Returns the kinds of change that can lead to `cause`: at the same location, and anywhere.
fn suspects(cause: Cause) -> (&'static [Kind], &'static [Kind]) {
    use Kind::*;
    match cause {
        Cause::ServiceDown
        | Cause::BadVersion
        | Cause::CheckFlaps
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
        Cause::ShortOfCpu
        | Cause::ShortOfMemory
        | Cause::OpenFiles
        | Cause::Overload
        | Cause::DiskNearlyFull => (&[Setting, Version], &[Load, Deployment]),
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
        Cause::NodeStoodStill
        | Cause::SlowLink
        | Cause::PacketsLost
        | Cause::LargePacketsLost
        | Cause::InodesUsedUp
        | Cause::ClientDoesNotRead
        | Cause::WatchIsCompacted => (&[], &[]),
    }
}

/// Returns whether `place` is the changed object or one of its links. An empty place means the
/// whole cluster.
fn is_at(place: &str, change: &Changed) -> bool {
    let thing = &change.thing;
    let is_of_node = !matches!(change.kind, Kind::Service | Kind::Deployment | Kind::Load);
    let is_end = place.starts_with(&format!("{thing}-")) || place.ends_with(&format!("-{thing}"));
    place.is_empty() || place == thing || is_of_node && is_end
}

impl Timeline {
    /// Attaches the suspect change to each incident.
    pub fn blame(&self, found: &mut Diagnosis, at_ms: u64) {
        for incident in &mut found.incidents {
            incident.change = self.fitting(incident, incident.since_ms.unwrap_or(at_ms));
        }
    }

    /// Returns the latest change that fits an incident which began at `began_ms`.
    pub fn fitting(&self, incident: &Incident, began_ms: u64) -> Option<Changed> {
        let (here, anywhere) = suspects(incident.cause);
        let fits = |change: &&Changed| {
            // Nodes report exact times, so a restart made in response to the incident is not
            // blamed.
            let is_exact =
                matches!(change.kind, Kind::Start | Kind::Stop | Kind::Setting | Kind::Version);
            let until_ms = began_ms + if is_exact { 0 } else { SEEN_LATE_MS };
            (began_ms.saturating_sub(SUSPECT_MS)..=until_ms).contains(&change.at_ms)
                && (anywhere.contains(&change.kind)
                    || here.contains(&change.kind) && is_at(&incident.node, change))
        };
        // A stop is no suspect after the next start, nor a load after it ends.
        let holds = |change: &&Changed| {
            let undoes = |later: &Changed| {
                (later.kind, &later.thing) == (Kind::Start, &change.thing)
                    && (change.at_ms..=began_ms).contains(&later.at_ms)
            };
            match change.kind {
                Kind::Stop => !self.changes().iter().any(undoes),
                Kind::Load => self.load_seen_ms(change) + LOAD_LINGERS_MS >= began_ms,
                _ => true,
            }
        };
        self.changes().iter().filter(fits).filter(holds).max_by_key(|change| change.at_ms).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::judge::tests::cluster;
    use crate::runs_out::of_inodes;
    use crate::signals::Asks;

    #[test]
    fn the_last_change_of_the_right_kind_and_place_is_named() {
        let mut timeline = Timeline::default();
        for (minute, kind, thing) in [
            (1, Kind::Deployment, "web"),
            (2, Kind::Setting, "n2"),
            (3, Kind::Deployment, "web"),
            (4, Kind::Deployment, "web-2"),
            (5, Kind::Stop, "n3"),
            (7, Kind::Start, "n3"),
            (12, Kind::Deployment, "web"),
        ] {
            timeline.note(minute * 60_000, kind, thing, String::new());
        }
        let minute = |cause, node: &str, began: u64| {
            let incident = Incident { cause, ..of_inodes(node, String::new(), String::new()) };
            timeline.fitting(&incident, began * 60_000).map(|change| change.at_ms / 60_000)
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
    fn a_load_that_is_over_is_no_suspect() {
        let (mut timeline, mut nodes) = (Timeline::default(), cluster());
        let asks = Asks { client: "a".into(), rate: 500.0, ..Asks::default() };
        nodes[0].signals.as_mut().expect("it answers").asks = vec![asks];
        [1_000, 100_000].into_iter().for_each(|at_ms| timeline.hear(at_ms, &nodes));
        let overload =
            Incident { cause: Cause::Overload, ..of_inodes("", String::new(), String::new()) };
        let named = |began_ms| timeline.fitting(&overload, began_ms).map(|change| change.at_ms);
        assert_eq!([named(99_000), named(200_000)], [Some(1_000), None]);
    }
}
