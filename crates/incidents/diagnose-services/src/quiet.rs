//! Finds the pages that have become slow where requests are too rare for the ranker's windows. It
//! counts requests instead of seconds, so the night needs no other thresholds than the day.

use crate::conclusion::{Harm, HarmKind};
use crate::ranking::Reader;
use crate::recovery::{self, Timeline};
use crate::service_signals::SERVICE;
use synod_diagnose_ranker::Unit;

/// This many requests in a row must be slow, after as many that were not. By chance, the slowest of
/// them all would come last less than once in 200 times.
const RUN_REQUESTS_MIN: f64 = 5.0;
/// A visitor's burst of requests is one occasion, ms.
const RUN_MS_MIN: i64 = 60_000;
/// Each must take this multiple of what nine in ten took before, and this much longer, ms.
const SLOWDOWN_MIN: f64 = 3.0;
const EXTRA_MS_MIN: f64 = 250.0;
/// The ranker judges a service with more requests in two minutes.
const RANKED_REQUESTS: f64 = 20.0;
const EXAMINED_MAX: usize = 30;

/// The latest requests to a page, all of which were slow.
#[derive(PartialEq, Debug)]
struct SlowRun {
    since_ms: i64,
    requests: f64,
    mean_ms: f64,
    usual_ms: f64,
}

/// Returns the longest run of slow requests at the end of a timeline.
fn slow_run(timeline: &Timeline) -> Option<SlowRun> {
    let samples = Vec::from_iter(timeline.iter().filter(|(_, tally)| tally.requests > 0.0));
    let means = Vec::from_iter(samples.iter().map(|(_, tally)| tally.ms / tally.requests));
    let last_ms = *samples.last()?.0;

    (1..samples.len()).find_map(|start| {
        let (before, run) = samples.split_at(start);
        let [earlier, requests] =
            [before, run].map(|part| part.iter().map(|(_, tally)| tally.requests).sum());
        let since_ms = *run[0].0;
        if f64::min(earlier, requests) < RUN_REQUESTS_MIN || last_ms - since_ms < RUN_MS_MIN {
            return None;
        }

        let mut usual = means[..start].to_vec();
        usual.sort_by(f64::total_cmp);
        let high_ms = usual[(usual.len() - 1) * 9 / 10];
        let limit_ms = (SLOWDOWN_MIN * high_ms).max(high_ms + EXTRA_MS_MIN);

        means[start..].iter().all(|ms| *ms >= limit_ms).then(|| SlowRun {
            since_ms,
            requests,
            mean_ms: run.iter().map(|(_, tally)| tally.ms).sum::<f64>() / requests,
            usual_ms: usual[usual.len() / 2],
        })
    })
}

/// Returns a harm for each quiet service with a page whose latest requests were all slow.
pub(crate) fn harms(reader: &mut Reader<'_>) -> Vec<Harm> {
    let [seconds, count] = ["sum", "count"].map(|part| {
        format!(r#"sum by ({SERVICE}) (increase(synod_service_request_seconds_{part}{{protocol=""}}[2m]))"#)
    });
    let seconds_min = EXTRA_MS_MIN / 1e3;
    let query =
        format!("topk({EXAMINED_MAX}, {seconds} >= {seconds_min} and {count} < {RANKED_REQUESTS})");

    let mut harms = Vec::new();
    for (labels, _) in reader.query(&query) {
        let service = labels.get(SERVICE);
        let mut timelines = recovery::read(reader, service, reader.at_ms as i64);

        // Exports have never been fast, so the whole service counts only if its pages are unknown.
        if timelines.len() > 1 {
            timelines.remove("");
        }
        let Some(run) = timelines.values().filter_map(slow_run).min_by_key(|run| run.since_ms)
        else {
            continue;
        };

        let [mean, usual] = [run.mean_ms, run.usual_ms].map(|ms| Unit::Seconds.format(ms / 1e3));
        harms.push(Harm {
            kind: HarmKind::Slowness,
            service: service.into(),
            since_ms: run.since_ms as u64,
            description: format!(
                "the last {} requests to a page of {service} took {mean} on average, usually {usual}",
                run.requests
            ),
        });
    }
    harms
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_diagnose::Tally;

    /// Judges requests that come at an interval, and take these times.
    fn judge(interval_s: i64, times_ms: &[&[f64]]) -> Option<SlowRun> {
        let tally = |ms: f64| Tally { requests: 1.0, ms, ..Tally::default() };
        let times = (0..).map(|index| index * interval_s * 1_000);
        slow_run(&times.zip(times_ms.concat().into_iter().map(tally)).collect())
    }

    #[test]
    fn five_slow_requests_in_a_row_are_harm() {
        let expected =
            SlowRun { since_ms: 200_000, requests: 5.0, mean_ms: 600.0, usual_ms: 100.0 };
        assert_eq!(judge(20, &[&[100.0; 10], &[600.0; 5]]), Some(expected));
    }

    #[test]
    fn chance_is_no_harm() {
        assert_eq!(judge(20, &[&[100.0; 10], &[600.0; 4]]), None, "too few");
        assert_eq!(judge(4, &[&[100.0; 10], &[600.0; 9]]), None, "one visit");
        assert_eq!(judge(20, &[&[100.0; 10], &[600.0; 9], &[100.0]]), None, "it is over");
        assert_eq!(judge(20, &[&[2.0; 10], &[200.0; 9]]), None, "nobody notices");
        assert_eq!(
            judge(20, &[&[100.0, 500.0].repeat(5), &[100.0], &[600.0; 5]]),
            None,
            "it varies"
        );
        assert_eq!(judge(20, &[&[600.0; 15]]), None, "it has never been fast");
    }
}
