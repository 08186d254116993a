use super::*;

fn matcher(name: &str, op: &str, value: &str) -> Matcher {
    Matcher::new(name, op, value).unwrap()
}

fn head() -> Head {
    let mut head = Head::new(Limits { retention: 1_000, ..Limits::default() });
    for (i, job) in ["a", "b", "c"].iter().enumerate() {
        let labels = Labels::new([("__name__", "up"), ("job", job)]);
        let id = head.series(&labels).expect("within the limit");
        for timestamp in 0..500 {
            head.append(id, Sample { timestamp_ms: timestamp * 10, value: i as f64 })
                .expect("the sample is accepted");
        }
    }
    head
}

fn sample(timestamp: i64, value: f64) -> Sample {
    Sample { timestamp_ms: timestamp, value }
}

#[test]
fn series_are_found_by_their_labels() {
    let head = head();
    let found = |matchers: &[Matcher]| {
        let found = head.select(matchers, 100, 200).expect("the series are readable");
        found.iter().map(|s| s.labels.get("job").to_owned()).collect::<Vec<_>>()
    };
    let name = matcher("__name__", "=", "up");
    assert_eq!(found(std::slice::from_ref(&name)), ["a", "b", "c"]);
    assert_eq!(found(&[matcher("job", "=~", "a|c")]), ["a", "c"]);
    assert_eq!(found(&[name.clone(), matcher("job", "!=", "b")]), ["a", "c"]);
    assert_eq!(found(&[name.clone(), matcher("job", "!=", "")]), ["a", "b", "c"]);
    assert_eq!(found(&[name, matcher("none", "=", "")]), ["a", "b", "c"]);
    assert!(found(&[matcher("job", "=", "d")]).is_empty());
    let samples =
        &head.select(&[matcher("job", "=", "b")], 100, 200).expect("the series are readable")[0]
            .samples;
    assert_eq!((samples.len(), samples[0].timestamp_ms, samples[10].timestamp_ms), (11, 100, 200));
}

#[test]
fn out_of_order_or_over_limit_writes_fail() {
    let mut head = Head::new(Limits { series: 1, labels: 2, ..Limits::default() });
    let id = head.series(&Labels::new([("a", "b")])).expect("within the limit");
    assert_eq!(head.append(id, sample(10, 1.0)), Ok(AppendOutcome::InOrder));
    assert_eq!(head.append(id, sample(10, 1.0)), Ok(AppendOutcome::Duplicate));
    assert_eq!(head.append(id, sample(10, 2.0)), Err(AppendError::Duplicate));
    assert_eq!(head.append(id, sample(9, 1.0)), Err(AppendError::OutOfOrder));
    assert_eq!(head.series(&Labels::new([("a", "c")])), Err(AppendError::TooManySeries(1)));
    let mut head = Head::new(Limits { labels: 1, ..Limits::default() });
    let two_labels = Labels::new([("a", "b"), ("c", "d")]);
    assert_eq!(head.series(&two_labels), Err(AppendError::TooManyLabels(1)));
}

#[test]
fn rejected_write_leaves_no_series_behind() {
    let mut head = Head::new(Limits { series: 3, ..Limits::default() });
    let make_labels = |name: &str| Labels::new([("a", name), ("common", "x")]);
    let kept_id = head.series(&make_labels("kept")).expect("within the limit");
    head.append(kept_id, sample(10_000, 1.0)).expect("the sample is accepted");
    let before = head.stats();
    // Two writers hold the same series. It stays until both release it, or for good once one
    // appends a sample.
    let [one, two] = [(); 2].map(|()| head.series(&make_labels("new")).expect("within the limit"));
    let other = head.series(&make_labels("other")).expect("within the limit");
    assert_eq!(head.series(&make_labels("more")), Err(AppendError::TooManySeries(3)));
    assert_eq!(head.release(&[one, kept_id]), []);
    assert_eq!(head.append(two, sample(10_000, 1.0)), Ok(AppendOutcome::InOrder));
    assert_eq!(head.release(&[two, other, other]), [other]);
    assert_eq!((head.stats().series, head.stats().pairs), (2, before.pairs + 1));
    assert_eq!(head.append(other, sample(10_000, 1.0)), Err(AppendError::SeriesGone));
    // Truncation keeps an empty series that a writer still holds.
    let waiting = head.series(&make_labels("waiting")).expect("within the limit");
    assert_eq!(head.trim(0..head.slots(), 0, false), 0);
    assert_eq!(head.release(&[waiting]), [waiting]);
    // A series in a reused slot is found by all its labels.
    let new_id = head.series(&make_labels("more")).expect("room again");
    head.append(new_id, sample(10_000, 1.0)).expect("the sample is accepted");
    let found =
        head.select(&[matcher("common", "=", "x")], 0, 20_000).expect("the series are readable");
    let names: Vec<&str> = found.iter().map(|s| s.labels.get("a")).collect();
    assert_eq!(names, ["kept", "new", "more"]);
}

#[test]
fn series_older_than_retention_are_dropped() {
    let mut head = head();
    let first = head.series(&Labels::new([("__name__", "up"), ("job", "a")])).unwrap();
    let before = head.stats();
    let late_id = head.series(&Labels::new([("job", "late")])).expect("within the limit");
    head.append(late_id, sample(6_000, 1.0)).expect("the sample is accepted");
    assert_eq!(head.drop_expired(), 3);
    assert!(head.stats().chunk_bytes < before.chunk_bytes);
    assert_eq!(head.label_values("job"), ["late"]);
    assert_eq!(head.append(first, sample(9_999, 1.0)), Err(AppendError::SeriesGone));
    // The slot is reused, and the old ID must not refer to the new series.
    let next = head.series(&Labels::new([("job", "next")])).expect("within the limit");
    assert_eq!(head.append(next, sample(9_999, 2.0)), Ok(AppendOutcome::InOrder));
    assert_eq!(head.append(first, sample(10_000, 1.0)), Err(AppendError::SeriesGone));
    assert_eq!(head.labels(next), Some(Labels::new([("job", "next")])));
    assert_eq!(head.labels(first), None);
    let found =
        head.select(&[matcher("job", "=", "next")], 0, 20_000).expect("the series are readable");
    assert_eq!(found[0].samples, [sample(9_999, 2.0)]);
}

#[test]
fn late_samples_within_window_are_returned_in_order() {
    let mut head = Head::new(Limits { out_of_order: 1_000, ..Limits::default() });
    let id = head.series(&Labels::new([("a", "b")])).expect("within the limit");
    for timestamp in [1_000, 2_000, 3_000] {
        assert_eq!(head.append(id, sample(timestamp, 0.0)), Ok(AppendOutcome::InOrder));
    }
    // More late samples than fit in one chunk.
    for timestamp in (2_001..2_999).rev() {
        assert_eq!(head.append(id, sample(timestamp, 1.0)), Ok(AppendOutcome::OutOfOrder));
    }
    assert_eq!(head.append(id, sample(2_001, 1.0)), Ok(AppendOutcome::Duplicate));
    assert_eq!(head.append(id, sample(2_001, 7.0)), Err(AppendError::Duplicate));
    assert_eq!(head.append(id, sample(1_999, 1.0)), Err(AppendError::TooOld));
    let found =
        head.select(&[matcher("a", "=", "b")], 1_500, 3_000).expect("the series are readable");
    let times: Vec<i64> = found[0].samples.iter().map(|s| s.timestamp_ms).collect();
    assert_eq!(times, (2_000..2_999).chain([3_000]).collect::<Vec<_>>());
    let chunk_bytes = head.stats().chunk_bytes;
    assert!((998 * 16..999 * 16 + 200).contains(&chunk_bytes), "{chunk_bytes} bytes");
    // An in-order sample with the same timestamp takes precedence.
    assert_eq!(head.append(id, sample(2_000, 9.0)), Ok(AppendOutcome::OutOfOrder));
    let found =
        head.select(&[matcher("a", "=", "b")], 2_000, 2_000).expect("the series are readable");
    assert_eq!(found[0].samples, [sample(2_000, 0.0)]);
    // A new series may start in the past.
    let other = head.series(&Labels::new([("a", "c")])).expect("within the limit");
    assert_eq!(head.append(other, sample(2_500, 1.0)), Ok(AppendOutcome::InOrder));
    head.trim(0..head.slots(), 3_000, false);
    assert!(head.stats().chunk_bytes < 200, "{:?}", head.stats());
}

#[test]
fn old_samples_are_rejected_without_window() {
    let hour = 3_600_000;
    let mut head = Head::new(Limits::default());
    let id =
        |head: &mut Head, n: &str| head.series(&Labels::new([("n", n)])).expect("within the limit");
    let a = id(&mut head, "a");
    let b = id(&mut head, "b");
    assert_eq!(head.append(a, sample(10 * hour, 1.0)), Ok(AppendOutcome::InOrder));
    assert_eq!(head.append(b, sample(7 * hour - 1, 1.0)), Err(AppendError::OutOfBounds));
    assert_eq!(head.append(b, sample(7 * hour, 1.0)), Ok(AppendOutcome::InOrder));
    head.raise_floor(8 * hour);
    assert_eq!(head.append(b, sample(8 * hour - 1, 1.0)), Err(AppendError::OutOfBounds));
    assert_eq!(head.append(b, sample(8 * hour, 1.0)), Ok(AppendOutcome::InOrder));
}

#[test]
fn head_memory_is_bounded() {
    let mut head = Head::new(Limits { head_bytes: 10_000, ..Limits::default() });
    let id = head.series(&Labels::new([("a", "b")])).expect("within the limit");
    let refused = (0..).find(|n| {
        head.append(id, sample(*n, (*n as f64).sqrt())) == Err(AppendError::HeadFull(10_000))
    });
    let refused = refused.unwrap();
    let chunk_bytes = head.stats().chunk_bytes;
    assert!((10_000..16_000).contains(&chunk_bytes), "{chunk_bytes} bytes");
    // The limit applies to late samples too.
    head.set_limits(Limits { out_of_order: 1_000, ..head.limits() });
    assert_eq!(head.append(id, sample(refused - 9, 1.0)), Err(AppendError::HeadFull(10_000)));
    // No existing samples are lost, and there is room again once they move to a block.
    assert_eq!(
        head.select(&[], 0, i64::MAX).expect("the series are readable")[0].samples.len() as i64,
        refused
    );
    head.trim(0..head.slots(), refused, true);
    let id = head.series(&Labels::new([("a", "b")])).expect("within the limit");
    assert_eq!(head.append(id, sample(refused, 1.0)), Ok(AppendOutcome::InOrder));
}
