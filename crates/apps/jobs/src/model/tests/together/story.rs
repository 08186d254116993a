//! Stories, and the searches over them. A story names operations and the ticks between them, as in
//! `restore 5 rollback 4 death`.

use super::bugs::Bug;
use super::operations::{Operation, named};
use super::world::World;
use super::{Checked, Rule, Violation};
use crate::model::tests::is_short;
use std::panic::{AssertUnwindSafe, catch_unwind};
use synod_base::Rng;

const FAILURES_SHOWN: usize = 20;
/// An operation with more ticks does not end, which its own story reports.
const TICKS_MAX: u64 = 100;

/// Returns of how many stories a search plays one: `short` with `TEST_SHORT`, and otherwise 1.
pub fn stride(short: usize) -> usize {
    if is_short() { short } else { 1 }
}

impl World {
    pub fn play(&mut self, story: &str) -> Checked {
        for word in story.split_whitespace() {
            if let Ok(ticks) = word.parse::<u32>() {
                (0..ticks).try_for_each(|_| self.tick())?;
                continue;
            }

            let started = named(word)[0].start(self);
            self.errors.extend(started.err());
        }
        Ok(())
    }

    pub fn play_to_end(&mut self, story: &str) -> Checked {
        self.play(story)?;
        self.conclude()
    }
}

/// A world, and the story that has led to it.
#[derive(Clone)]
pub struct Moment {
    story: String,
    world: World,
}

impl Moment {
    pub fn beginning() -> Moment {
        Moment { story: String::new(), world: World::new() }
    }

    pub fn with_bug(&self, bug: Bug) -> Moment {
        Moment { story: self.story.clone(), world: World { bug: Some(bug), ..self.world.clone() } }
    }
}

#[derive(Default)]
pub struct Search {
    pub failures: Vec<(String, Violation)>,
    stories: usize,
}

impl Search {
    fn check(&mut self, story: &str, work: impl FnOnce() -> Checked) {
        let panicked = |_| Err(Violation { rule: Rule::Progress, detail: "a panic".into() });
        if let Err(violation) = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked) {
            self.failures.push((story.trim().into(), violation));
        }
    }

    /// Starts an operation, and returns the moment after each of its steps. In the last, all is at rest.
    pub fn steps(&mut self, from: &Moment, operation: &Operation) -> Vec<Moment> {
        let story = format!("{} {}", from.story, operation.name);
        let mut world = from.world.clone();
        let mut moments = Vec::new();

        self.check(&story, || {
            if operation.start(&mut world).is_err() {
                return Ok(());
            }

            for ticks in 0..TICKS_MAX {
                let is_last = world.is_quiet() && world.check_waits().is_ok();
                if world.is_busy || is_last {
                    moments
                        .push(Moment { story: format!("{story} {ticks}"), world: world.clone() });
                }
                if is_last {
                    break;
                }
                world.tick()?;
            }
            world.conclude()
        });
        moments
    }

    /// Starts an operation, and plays the story to its end.
    pub fn finish(&mut self, from: &Moment, operation: &Operation) {
        let mut world = from.world.clone();
        self.stories += 1;
        self.check(&format!("{} {}", from.story, operation.name), || {
            operation.start(&mut world).map_or(Ok(()), |()| world.conclude())
        });
    }

    /// Starts each of `seconds` at every `stride`-th step of each of `firsts`.
    pub fn overlap(
        &mut self,
        from: &Moment,
        firsts: &[&Operation],
        seconds: &[&Operation],
        stride: usize,
    ) {
        for first in firsts {
            let moments = self.steps(from, first);
            for (number, second) in seconds.iter().enumerate() {
                for moment in moments.iter().skip(number % stride).step_by(stride) {
                    self.finish(moment, second);
                }
            }
        }
    }

    /// Starts each operation at each step of each. Of those stories, it plays the ones whose number leaves
    /// the remainder `part` when divided by `parts`.
    pub fn pairs(&mut self, from: &Moment, operations: &[&Operation], part: usize, parts: usize) {
        let moments = Vec::from_iter(operations.iter().flat_map(|first| self.steps(from, first)));
        let pairs = operations.iter().flat_map(|second| moments.iter().map(move |at| (at, second)));
        for (moment, second) in pairs.skip(part).step_by(parts) {
            self.finish(moment, second);
        }
    }

    /// Plays a story of `length` of these operations for each seed.
    pub fn random(&mut self, names: &[&str], length: usize, seeds: std::ops::Range<u64>) {
        let beginning = World::new();
        for seed in seeds {
            let mut rng = Rng::new(seed);
            let story = String::from_iter((0..length).map(|_| {
                let name = names[rng.below(names.len() as u64) as usize];
                let ticks_max = if rng.one_in(3) { 20 } else { 6 };
                format!("{name} {} ", rng.below(ticks_max))
            }));

            self.stories += 1;
            self.check(&story, || beginning.clone().play_to_end(&story));
        }
    }

    pub fn assert_passed(&self) {
        let failures = self.failures.iter().take(FAILURES_SHOWN);
        let lines = failures.map(|(story, Violation { rule, detail })| {
            format!("{rule:?}: {detail}\n  TEST_STORY='{story}' cargo test -p synod-jobs --lib together::replay\n")
        });

        println!(
            "{}{} of {} stories fail",
            String::from_iter(lines),
            self.failures.len(),
            self.stories
        );
        assert!(self.failures.is_empty() && self.stories > 0);
    }
}
