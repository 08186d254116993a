//! Tests of the comparison of a canary with the other instances.

use crate::model::state::keys;
use crate::model::state::records::encode;
use crate::model::tests::rollout::{World, job};
use crate::{BalancerLoad, JobEvent, RolloutFailure};
use std::collections::BTreeMap;
use synod_base::Rng;
use synod_jobs_records::services::canary::*;

/// Rolls out an update to two instances while two load balancers send each one requests at a
/// fixed interval, with the given failure percentages for the old and new versions. Returns the
/// reason for the rollback, if any.
fn update(seed: u64, request_interval: u64, failure_percent: [u64; 2]) -> Option<RolloutFailure> {
    let mut world = World::new();
    let rng = &mut Rng::new(seed);
    world.deploy(&job("v1", 2), false);
    world.settle();
    world.deploy(&job("v2", 2), false);
    let mut counted = [BTreeMap::<u64, RequestCounts>::new(), BTreeMap::new()];
    for moment in 0..1_000 {
        assert!(world.step() >= 2, "an instance is missing");
        let view = world.keys.snapshot();
        if !view.jobs["web"].record.rollout.in_progress {
            break;
        }
        let serves = |task: u32| view.task("web", task).is_some_and(|t| t.healthy_ms.is_some());
        let serving = view.grants.iter().filter(|((.., task), _)| serves(*task));
        let versions: Vec<u64> = serving.map(|(_, grant)| grant.record.version).collect();
        if moment % request_interval != 0 || !versions.contains(&1) || !versions.contains(&2) {
            continue;
        }
        for (balancer, counted) in counted.iter_mut().enumerate() {
            for version in &versions {
                let failed = u64::from(rng.below(100) < failure_percent[*version as usize - 1]);
                let sum = counted.entry(*version).or_default();
                *sum = sum.plus(RequestCounts { requests: 1, failed });
            }
            let answers = [("web".to_owned(), counted.clone())].into();
            let load = BalancerLoad { responses: answers, ..BalancerLoad::default() };
            world.keys.put(keys::load(&balancer.to_string()), encode(&load), 7);
        }
    }
    world.settle();
    let failed = world.record().rollout.failed;
    assert_eq!(world.commands(), [if failed.is_some() { "v1" } else { "v2" }; 2]);
    let returned = world.events.iter().any(|event| matches!(event, JobEvent::RollingBack { .. }));
    assert_eq!(returned, failed.is_some());
    failed
}

#[test]
fn version_with_a_higher_error_rate_is_rolled_back() {
    for percent in [[0, 100], [0, 40], [30, 100]] {
        let failed = update(1, 1, percent).expect("the rollout is abandoned");
        assert!(failed.version == 2 && failed.reason.contains("for the old ones"), "{failed:?}");
    }
}

#[test]
fn rollout_waits_for_enough_requests_under_low_traffic() {
    assert!(update(1, 20, [0, 100]).is_some());
}

#[test]
fn errors_shared_by_both_versions_cause_no_rollback() {
    for (seed, percent) in [[0, 0], [100, 100], [50, 10]].into_iter().enumerate() {
        assert_eq!(update(seed as u64, 1, percent), None, "{percent:?}");
    }
    for seed in 0..10 {
        assert_eq!(update(seed, 1, [20, 20]), None, "seed {seed}");
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let bugs: [(&str, fn()); 2] = [
        (
            "canary: random noise counts as a regression",
            errors_shared_by_both_versions_cause_no_rollback,
        ),
        (
            "canary: the verdict does not wait for enough requests",
            rollout_waits_for_enough_requests_under_low_traffic,
        ),
    ];
    bugs.into_iter().for_each(crate::model::tests::fake_keyspace::assert_bug_found);
}
