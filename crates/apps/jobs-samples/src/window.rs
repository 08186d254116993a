//! Merges looks into events.
//!
//! **Invariant**: the rows of a window add up to all the thread time that was added to it.

use crate::Activity;
use serde::Serialize;
use std::collections::BTreeMap;

/// The length of a window during harm, and otherwise.
const HURRIED_SPAN_MS: u64 = 10_000;
const CALM_SPAN_MS: u64 = 60_000;
/// Maximum distinct activities that are remembered. Later ones keep only their state.
const ACTIVITIES_MAX: usize = 2_000;
/// Maximum rows with a stack, and maximum further rows with a function or a target.
const ROWS_MAX: usize = 100;

#[derive(Serialize)]
struct Fields<'a> {
    #[serde(flatten)]
    activity: &'a Activity,
    seconds: f64,
    span_ms: u64,
}

/// The thread time of one task since its last events.
#[derive(Default, Debug)]
pub struct Window {
    span_ms: u64,
    time_ms: BTreeMap<Activity, u64>,
}

fn only_state(activity: Activity) -> Activity {
    Activity { state: activity.state, ..Activity::default() }
}

fn without_stack(activity: Activity) -> Activity {
    Activity { stack: String::new(), leaf: String::new(), ..activity }
}

/// Moves the largest rows to `kept`, and returns the others, merged by `coarsen`.
fn keep_largest(
    rows: BTreeMap<Activity, u64>,
    kept: &mut Vec<(Activity, u64)>,
    coarsen: fn(Activity) -> Activity,
) -> BTreeMap<Activity, u64> {
    let mut rows = Vec::from_iter(rows);
    rows.sort_by_key(|(_, ms)| std::cmp::Reverse(*ms));

    let mut rest = BTreeMap::new();
    for (activity, ms) in rows.split_off(rows.len().min(ROWS_MAX)) {
        *rest.entry(coarsen(activity)).or_default() += ms;
    }
    kept.extend(rows);
    rest
}

impl Window {
    /// Adds a look that stands for the `elapsed_ms` before it.
    pub fn add(&mut self, look: Vec<Activity>, elapsed_ms: u64) {
        self.span_ms += elapsed_ms;
        for activity in look {
            let fits = self.time_ms.len() < ACTIVITIES_MAX || self.time_ms.contains_key(&activity);
            let key = if fits { activity } else { only_state(activity) };
            *self.time_ms.entry(key).or_default() += elapsed_ms;
        }
    }

    pub fn is_due(&self, is_hurried: bool) -> bool {
        self.span_ms >= if is_hurried { HURRIED_SPAN_MS } else { CALM_SPAN_MS }
    }

    /// Returns the fields of its events, and begins the next window.
    pub fn close(&mut self) -> Vec<String> {
        let Window { span_ms, time_ms } = std::mem::take(self);

        let mut rows = Vec::new();
        let smaller = keep_largest(time_ms, &mut rows, without_stack);
        let smallest = keep_largest(smaller, &mut rows, only_state);
        rows.extend(smallest);

        let encode = |(activity, ms): &(Activity, u64)| {
            let fields = Fields { activity, seconds: *ms as f64 / 1e3, span_ms };
            serde_json::to_string(&fields).expect("a sample has only plain fields")
        };
        rows.iter().map(encode).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};
    use synod_events::sample::{self, State};

    fn activity(name: &str) -> Activity {
        let text = || name.to_owned();
        Activity {
            state: State::Lock,
            target: text(),
            peer: text(),
            process: text(),
            thread: text(),
            function: text(),
            leaf: text(),
            stack: text(),
        }
    }

    fn close(window: &mut Window) -> Vec<Value> {
        window.close().iter().map(|row| serde_json::from_str(row).unwrap()).collect()
    }

    #[test]
    fn seconds_do_not_depend_on_the_rate() {
        let expected = json!({
            sample::STATE: State::Lock.name(), sample::TARGET: "a", sample::PEER: "a",
            sample::PROCESS: "a", sample::THREAD: "a", sample::FUNCTION: "a", sample::LEAF: "a",
            sample::STACK: "a", sample::SECONDS: 20.0, sample::SPAN_MS: 10_000,
        });

        let mut window = Window::default();
        for looks in [2, 40] {
            (0..looks).for_each(|_| window.add(vec![activity("a"); 2], 10_000 / looks));
            assert!(window.is_due(true) && !window.is_due(false));
            assert_eq!(close(&mut window), std::slice::from_ref(&expected));
        }
    }

    #[test]
    fn many_stacks_make_few_rows_and_lose_no_time() {
        let mut window = Window::default();
        window.add((0..5_000).map(|number| activity(&number.to_string())).collect(), 1_000);

        let rows = close(&mut window);
        assert!(rows.len() <= 2 * ROWS_MAX + 1);
        assert_eq!(rows.iter().filter_map(|row| row["seconds"].as_f64()).sum::<f64>(), 5_000.0);
    }
}
