//! Parses a service's instance count and autoscaling options.

use crate::Outcome;
use synod_jobs::{Job, Measure, REQUESTS, Scaling};

/// An instance count: `3` or `2..10`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Count {
    /// A fixed count.
    Fixed(u32),
    /// An autoscaling range, from minimum to maximum.
    Between(u32, u32),
}

pub(super) fn count(text: &str) -> Outcome<Count> {
    let number = |text: &str| text.trim().parse::<u32>();
    let read = match text.split_once("..") {
        Some((min, max)) => number(min).and_then(|min| Ok(Count::Between(min, number(max)?))),
        None => number(text).map(Count::Fixed),
    };
    read.map_err(|_| format!("{text:?} is no number, and not MIN..MAX such as 2..10"))
}

/// Parses a latency into milliseconds.
pub(super) fn latency(text: &str) -> Outcome<u32> {
    let time = humantime::parse_duration(text).ok();
    let ms = time.and_then(|time| u32::try_from(time.as_nanos().div_ceil(1_000_000)).ok());
    ms.ok_or_else(|| format!("{text:?} is no latency such as 200ms or 2s"))
}

/// The autoscaling targets given on the command line.
#[derive(Clone, Default, Debug)]
pub(super) struct By {
    /// Target number of in-flight requests per instance.
    pub requests: Option<u32>,
    /// Target latency in milliseconds; 0 disables it.
    pub latency_ms: Option<u32>,
    /// A query and its target value per instance.
    pub measure: Option<Measure>,
}

/// Applies a count and autoscaling targets to a job. Omitted values stay unchanged.
pub(super) fn sized(job: Job, count: Option<Count>, by: By) -> Outcome<Job> {
    let range = match (count, &job.scaling) {
        (Some(Count::Between(min, max)), _) => Some((min, max)),
        (None, Some(was)) => Some((was.min, was.max)),
        _ if by.requests.is_some() || by.latency_ms.is_some() || by.measure.is_some() => {
            return Err(
                "--requests, --latency and --query count when the size follows them: say --count MIN..MAX, too"
                    .into(),
            );
        }
        _ => None,
    };
    let scaling = range.map(|(min, max)| {
        let was = job.scaling.clone();
        let requests = by.requests.or(was.as_ref().map(|was| was.requests)).unwrap_or(REQUESTS);
        let latency_ms = by.latency_ms.or(was.as_ref().and_then(|was| was.latency_ms));
        let latency_ms = latency_ms.filter(|ms| *ms > 0);
        Scaling {
            min,
            max,
            requests,
            latency_ms,
            measure: by.measure.or(was.and_then(|was| was.measure)),
        }
    });
    if let Some(scaling) = scaling.as_ref().filter(|scaling| scaling.min > scaling.max) {
        return Err(format!("{}..{}: the smaller number comes first", scaling.min, scaling.max));
    }
    let count = match (count, &scaling) {
        (Some(Count::Fixed(count)), _) => count,
        (_, Some(scaling)) => scaling.within(job.count),
        _ => job.count,
    };
    Ok(Job { count, scaling, ..job })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_as_they_are_typed() {
        assert_eq!((count("3"), count("2..10")), (Ok(Count::Fixed(3)), Ok(Count::Between(2, 10))));
        assert!(["", "..", "2..", "x", "-1", "2...4"].iter().all(|bad| count(bad).is_err()));
        let scaled =
            sized(Job::default(), Some(Count::Between(2, 10)), By::default()).expect("it scales");
        let usual =
            Scaling { min: 2, max: 10, requests: REQUESTS, latency_ms: None, measure: None };
        assert_eq!((scaled.count, scaled.scaling.clone()), (2, Some(usual.clone())));
        let five = || By { requests: Some(5), ..By::default() };
        // It has grown, and stays as it is.
        let grown = sized(Job { count: 7, ..scaled }, None, five()).expect("it scales");
        let scaling = grown.scaling.clone();
        assert_eq!((grown.count, scaling), (7, Some(Scaling { requests: 5, ..usual })));
        let with = |job: &Job, text: Option<&str>| {
            let by =
                By { latency_ms: text.map(|text| latency(text).expect("a time")), ..By::default() };
            sized(job.clone(), None, by).expect("it scales")
        };
        let fast = with(&grown, Some("0.2s"));
        assert_eq!(fast.scaling.as_ref().and_then(|scaling| scaling.latency_ms), Some(200));
        assert_eq!((with(&fast, None), with(&fast, Some("0s"))), (fast, grown.clone()));
        assert!(["200", "fast", "-1s", "100d"].iter().all(|bad| latency(bad).is_err()));
        let fixed = sized(grown, Some(Count::Fixed(3)), By::default()).expect("it has three");
        assert_eq!((fixed.count, &fixed.scaling), (3, &None));
        assert!(sized(fixed.clone(), None, five()).is_err());
        assert!(sized(fixed, Some(Count::Between(3, 2)), By::default()).is_err());
    }
}
