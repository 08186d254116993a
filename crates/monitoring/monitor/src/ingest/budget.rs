//! Keeps one program's pushes from taking the series of all others. A program is known by its label `job`.

use crate::monitor::Monitor;
use crate::scrape::shares::{default_share, name_widest_label};
use crate::storage::rejections::status_of;
use http::StatusCode;
use synod_promql::Labels;
use synod_tsdb::{Head, SeriesId};

const JOB: &str = "job";

/// Checks that a job with `own` of a node's `total` series may push another one.
fn check_room(max: usize, total: usize, own: usize) -> Result<(), String> {
    let share = default_share(max, total.saturating_sub(own));
    if own >= share {
        return Err(format!("its job has reached its share of {share} series on this node"));
    }

    // The label `job` itself may be the one with too many values.
    let for_pushes = max - max / 10;
    if total >= for_pushes {
        return Err(format!("pushes may bring this node to {for_pushes} of its {max} series"));
    }
    Ok(())
}

fn admit(head: &Head, max: usize, labels: &Labels) -> Result<(), String> {
    let total = head.stats().series;

    // Below this, every job is within its share.
    if total < default_share(max, 0) || head.find(labels).is_some() {
        return Ok(());
    }
    check_room(max, total, head.series_with(JOB, labels.get(JOB))).map_err(|reason| {
        format!("series limit exceeded: {reason}{}", name_widest_label(head, labels))
    })
}

impl Monitor {
    /// Like [`Monitor::series`], within the budget of the program that pushes it.
    pub(crate) fn pushed_series(&self, labels: &Labels) -> Result<SeriesId, (StatusCode, String)> {
        let mut head = self.head_mut();
        let admitted = admit(&head, self.0.settings.limits.series, labels);

        let found = match admitted {
            Ok(()) => head.series(labels).map_err(|error| (status_of(&error), error.to_string())),
            Err(reason) => Err((StatusCode::TOO_MANY_REQUESTS, reason)),
        };
        found.inspect_err(|_| self.metrics().series_rejected.inc())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_tsdb::Limits;

    /// Pushes new series until one is refused. Returns their number, and the refusal.
    fn flood(head: &mut Head, labels: impl Fn(String) -> Labels) -> (usize, String) {
        for count in 0.. {
            let labels = labels(count.to_string());
            match admit(head, 1_000, &labels) {
                Ok(()) => drop(head.series(&labels).unwrap()),
                Err(refusal) => return (count, refusal),
            }
        }
        unreachable!("the head is finite")
    }

    #[test]
    fn label_with_endless_values_is_named_and_leaves_room() {
        let head = &mut Head::new(Limits { series: 1_000, ..Limits::default() });
        let series =
            |job: &str, id: &str| Labels::new([("__name__", "hits"), (JOB, job), ("id", id)]);

        let (count, refusal) = flood(head, |id| series("careless", &id));
        assert_eq!(count, 750);
        assert!(refusal.ends_with(r#"the label "id" of "hits" has the most values"#), "{refusal}");
        assert_eq!(admit(head, 1_000, &series("careless", "0")), Ok(()));

        assert_eq!(flood(head, |job| series(&job, "0")).0, 150);
    }
}
