//! The long searches, which the quick level leaves out.

use super::operations::{Class, OPERATIONS, Operation, named};
use super::story::{Moment, Search, stride};
use crate::model::tests::seed_count;

/// What surrounds a failover. Machines return often, so that a story has several.
const FAILOVER: &str = "death cut freeze standby-death standby-cut other-death return return return \
                        new-leader late-writes stalled-copies unfence deploy discard-task";

/// What surrounds an adoption.
const ADOPTION: &str = "adopt adopt failed-adoption kill-adoption kill-adoption start-docker deploy-blog \
                        stop-blog death cut return drain backup recover";

pub fn paired() -> Vec<&'static Operation> {
    OPERATIONS.iter().filter(|operation| operation.class != Class::Variant).collect()
}

fn pairs(half: usize) {
    let mut search = Search::default();
    search.pairs(&Moment::beginning(), &paired(), half * stride(4), 2 * stride(4));
    search.assert_passed();
}

fn random_stories(count: u64) {
    let mut search = Search::default();
    search.random(&Vec::from_iter(OPERATIONS.iter().map(|operation| operation.name)), 5, 0..count);
    search.random(&Vec::from_iter(FAILOVER.split(' ')), 10, 0..count / 2);
    search.random(&Vec::from_iter(ADOPTION.split(' ')), 6, 0..count / 2);
    search.assert_passed();
}

#[test]
fn all_pairs_first_half() {
    pairs(0);
}

#[test]
fn all_pairs_second_half() {
    pairs(1);
}

#[test]
fn people_interfere_with_remedies_and_adoptions() {
    let beginning = Moment::beginning();
    let mut search = Search::default();
    for (firsts, seconds) in [
        ("leak worse-release", "pause-remedies patch stop"),
        ("leak", "deploy restore death"),
        ("adopt failed-adoption", "kill-adoption start-docker deploy-blog stop-blog"),
        ("failed-adoption", "cut"),
    ] {
        search.overlap(&beginning, &named(firsts), &named(seconds), stride(2));
    }
    search.assert_passed();
}

#[test]
fn longer_stories() {
    random_stories(seed_count(60));
}

#[test]
#[ignore = "takes minutes; `cargo xtask qualify planted` runs it"]
fn longer_stories_with_many_seeds() {
    random_stories(400);
}
