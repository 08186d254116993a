//! Bugs that are added on purpose, to show that the general checks can fail.

use super::Rule;
use super::application::WEB;
use super::operations::named;
use super::story::{Moment, Search};
use super::world::World;
use crate::JobSnapshot;
use crate::model::scheduling::decide::Transaction;
use synod_jobs_rules::standby::failover::FailoverWatch;

/// A bug in what a decision sees, or in how it is carried out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Bug {
    ShortWait,
    LeaseCountsFromAnswer,
    ArmedWithoutEvidence,
    IgnoresStrays,
    IgnoresDiscards,
    IgnoresMaxLoss,
    SwitchesBeforePromotion,
    UnconditionalWrites,
    ForgetsEachRound,
    UnconditionalRemedies,
    OverlooksChanges,
    SkipsLastPass,
    AdmitsVisitors,
    AlwaysResumesDocker,
}

impl Bug {
    pub fn round(
        self,
        watch: &mut FailoverWatch,
        mut view: JobSnapshot,
        now_ms: u64,
    ) -> Vec<Transaction> {
        let mut monotonic_ms = now_ms;
        match self {
            Bug::ShortWait => monotonic_ms *= 9,
            Bug::ForgetsEachRound => *watch = FailoverWatch::default(),
            Bug::IgnoresMaxLoss => {
                view.jobs.get_mut(WEB).unwrap().record.job.volumes[0].max_loss_ms = Some(u64::MAX);
            }
            Bug::ArmedWithoutEvidence => {
                let all = view.standbys.values_mut().map(|stored| &mut stored.record);
                for standby in all.filter(|standby| !view.offers.contains_key(&standby.source)) {
                    standby.armed.get_or_insert_default();
                }
            }
            Bug::IgnoresStrays => {
                view.offers.values_mut().for_each(|offer| offer.record.unfenced_strays = Some(0));
            }
            Bug::IgnoresDiscards => {
                view.volumes.values_mut().for_each(|volume| volume.record.stray_session = None);
            }
            Bug::SwitchesBeforePromotion => {
                let reports = view.offers.values_mut().flat_map(|offer| &mut offer.record.standbys);
                reports.for_each(|report| report.is_promoted = true);
            }
            _ => {}
        }

        let mut txns = watch.round(&view, now_ms, monotonic_ms);
        if self == Bug::UnconditionalWrites {
            txns.iter_mut().for_each(|txn| txn.conditions.truncate(1));
        }
        txns
    }
}

#[test]
fn failover_bugs_are_found() {
    let beginning = World { has_even_ticks: true, ..World::new() };
    for (bug, story, rule) in [
        (Bug::ShortWait, "cut", Rule::OneWriter),
        (Bug::LeaseCountsFromAnswer, "freeze", Rule::OneWriter),
        (Bug::ArmedWithoutEvidence, "unfence 12 deploy 1 cut", Rule::NoLoss),
        (Bug::IgnoresDiscards, "unfence 12 deploy 1 discard-task cut", Rule::NoLoss),
        (Bug::IgnoresDiscards, "unfence 12 deploy 1 discard-grant cut", Rule::NoLoss),
        (Bug::IgnoresMaxLoss, "stalled-copies 50 death", Rule::NoLoss),
        (Bug::SwitchesBeforePromotion, "death 21 standby-death", Rule::NoLoss),
        (Bug::UnconditionalWrites, "cut 22 late-writes return", Rule::NoLoss),
        (Bug::ForgetsEachRound, "death", Rule::Progress),
    ] {
        beginning.clone().play_to_end(story).expect(story);

        let found = World { bug: Some(bug), ..beginning.clone() }.play_to_end(story);
        assert_eq!(found.map_err(|violation| violation.rule), Err(rule), "{bug:?}");
    }
}

#[test]
fn bugs_of_remedies_and_adoptions_are_found() {
    let beginning = Moment::beginning();
    for (bug, first, second, rule) in [
        (Bug::UnconditionalRemedies, "hang", "deploy", Rule::NoMeddling),
        (Bug::UnconditionalRemedies, "hang", "pause-remedies", Rule::NoMeddling),
        (Bug::OverlooksChanges, "worse-release", "patch", Rule::NoMeddling),
        (Bug::SkipsLastPass, "adopt", "", Rule::NoLoss),
        (Bug::AdmitsVisitors, "failed-adoption", "", Rule::NoLoss),
        (Bug::AlwaysResumesDocker, "adopt", "kill-adoption", Rule::OneWriter),
    ] {
        let mut search = Search::default();
        search.overlap(&beginning.with_bug(bug), &named(first), &named(second), 1);

        let is_found = search.failures.iter().any(|(_, found)| found.rule == rule);
        assert!(is_found, "{bug:?}: {:?}", search.failures);
    }
}

/// Each bug takes a fix out of the real code. The search knows nothing about it.
#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let beginning = Moment::beginning();
    for bug in ["releases: a dependency needs all instances", "failover: a rollout prevents arming"]
    {
        let mut search = Search::default();
        synod_base::plant(bug);
        let is_found = (0..29).any(|part| {
            search.pairs(&beginning, &super::searches::paired(), part, 29);
            search.failures.iter().any(|(_, found)| found.rule == Rule::TrueReason)
        });
        synod_base::plant("");

        println!("{bug}: {:?}", search.failures);
        assert!(is_found, "{bug}");
    }
}
