use super::*;
use crate::limits::Limits;
use crate::wal::{LogBuffer, SeriesLog};
use proptest::prelude::*;
use synod_promql::{CUSTOM_SCHEMA, Labels, Series, read_histogram};
use synod_wal::{JournalOptions, MemDisk};

fn histogram(text: &str) -> Arc<Histogram> {
    Arc::new(read_histogram(text).expect(text).0)
}

/// Generates the steps of a counter histogram: the time delta and the increment.
fn steps() -> impl Strategy<Value = Vec<(i64, Histogram)>> {
    let buckets = || prop::collection::btree_map(-300i32..300, 1u32..1_000, 0..6);
    let raw_step =
        (1i64..1 << 20, 0usize..30, buckets(), buckets(), 0u32..9, prop::num::f64::NORMAL);
    let step_strategy = raw_step.prop_map(|(step, special, positive, negative, zero, sum)| {
        // Occasionally use fractional counts, another layout, a reset or a gauge.
        let factor = if special == 1 { 0.3 } else { 1.0 };
        let counts = |b: std::collections::BTreeMap<i32, u32>| -> Vec<(i32, f64)> {
            b.into_iter().map(|(i, count)| (i, f64::from(count) * factor)).collect()
        };
        let mut h = Histogram {
            schema: if special == 2 { 4 } else { 3 },
            zero_threshold: [0.0, 0.001, 2f64.powi(-128)][special % 3],
            zero_count: f64::from(zero) * factor,
            sum,
            positive: counts(positive),
            negative: counts(negative),
            hint: if special == 4 { ResetHint::Gauge } else { ResetHint::Unknown },
            ..Histogram::default()
        };
        if special == 3 {
            let count = |b: &(i32, f64)| (b.0.rem_euclid(4), b.1);
            let mut merged: Vec<(i32, f64)> = h.positive.iter().map(count).collect();
            merged.sort_by_key(|b| b.0);
            merged.dedup_by_key(|b| b.0);
            let bounds = vec![-0.25, 1.0 / 3.0, 40_000.0];
            h = Histogram {
                schema: CUSTOM_SCHEMA,
                positive: merged,
                bounds,
                sum,
                ..Histogram::default()
            };
        }
        h.count = h.positive.iter().chain(&h.negative).map(|b| b.1).sum::<f64>() + h.zero_count;
        (step, h)
    });
    prop::collection::vec(step_strategy, 1..40)
}

/// Accumulates the steps: each histogram adds to the previous one if their layouts match.
fn accumulate(start: i64, steps: Vec<(i64, Histogram)>) -> Vec<HistogramSample> {
    let mut samples: Vec<HistogramSample> = Vec::new();
    let mut timestamp_ms = start;
    for (step, mut h) in steps {
        timestamp_ms += step;
        if let Some(before) = samples.last().map(|s| &s.value)
            && before.schema == h.schema
            && before.zero_threshold == h.zero_threshold
            && h.hint == before.hint
        {
            for (to, from) in
                [(&mut h.positive, &before.positive), (&mut h.negative, &before.negative)]
            {
                for (index, count) in from {
                    match to.binary_search_by_key(index, |b| b.0) {
                        Ok(place) => to[place].1 += count,
                        Err(place) => to.insert(place, (*index, *count)),
                    }
                }
            }
            h.zero_count += before.zero_count;
            h.count += before.count;
        }
        samples.push(HistogramSample { timestamp_ms, value: Arc::new(h) });
    }
    samples
}

fn decode_chunks(chunks: &[(u8, SealedChunk)]) -> Vec<HistogramSample> {
    let mut found = Vec::new();
    let mut ends = Vec::new();
    for (kind, chunk) in chunks {
        let known = read(&[(*kind, &chunk.data)], (i64::MIN, i64::MAX), &mut found, &mut ends);
        assert_eq!(known, Ok(true));
    }
    assert!(ends.is_empty());
    found
}

fn assert_same(
    found: &[HistogramSample],
    expected: &[HistogramSample],
) -> Result<(), TestCaseError> {
    prop_assert_eq!(found.len(), expected.len());
    for (a, b) in found.iter().zip(expected) {
        prop_assert_eq!(a.timestamp_ms, b.timestamp_ms);
        prop_assert!(a.value.same_data(&b.value), "{} is not {}", a.value, b.value);
    }
    Ok(())
}

proptest! {
    #[test]
    fn what_goes_into_chunks_comes_out(start in -1i64 << 40..1i64 << 40, steps in steps()) {
        let samples = accumulate(start, steps);
        let chunks = encode_histograms(&samples);
        assert_same(&decode_chunks(&chunks), &samples)?;
        // Chunks are in time order, and resets occur only at the start of a chunk.
        prop_assert!(chunks.is_sorted_by(|a, b| a.1.last < b.1.first));
        let found = decode_chunks(&chunks);
        for pair in found.windows(2) {
            let unknown = Histogram { hint: ResetHint::Unknown, ..Histogram::clone(&pair[1].value) };
            if pair[1].value.hint == ResetHint::NoReset {
                prop_assert!(!unknown.is_reset_since(&pair[0].value));
            }
        }
    }

    #[test]
    fn the_log_has_them_as_they_are(steps in steps()) {
        for sample in accumulate(0, steps) {
            let mut out = Vec::new();
            put_histogram(&mut out, &sample.value);
            let read = get_histogram(&mut Reader::new(out.into())).unwrap();
            prop_assert!(read.same_data(&sample.value) && read.hint == sample.value.hint);
        }
    }

    #[test]
    fn damaged_bytes_are_told_or_read_but_never_panic(
        steps in steps(),
        damage in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..5),
        noise in prop::collection::vec(any::<u8>(), 0..60),
    ) {
        let mut found = Vec::new();
        let mut ends = Vec::new();
        let mut reads = |kind: u8, data: &[u8]| {
            let _ = read(&[(kind, data)], (i64::MIN, i64::MAX), &mut found, &mut ends);
        };
        for (kind, chunk) in encode_histograms(&accumulate(0, steps)) {
            let mut data = chunk.data.to_vec();
            for (place, byte) in &damage {
                let offset = place.index(data.len());
                data[offset] = *byte;
            }
            reads(kind, &data);
            reads(5 - kind, &data);
            let len = data.len();
            reads(kind, &data[..damage[0].0.index(len)]);
        }
        reads(INTEGER, &noise);
        reads(FLOAT, &noise);
        let _ = get_histogram(&mut Reader::new(noise.into()));
    }
}

fn labels(name: &str) -> Labels {
    Labels::new([("__name__", name)])
}

fn head() -> Head {
    Head::new(Limits { block_range: 100_000, ..Limits::default() })
}

/// Renders the floats and histograms of all series as text, with timestamps.
fn render_series(head: &Head) -> Vec<String> {
    let render = |s: Series| {
        let mut points: Vec<(i64, String)> =
            s.samples.iter().map(|s| (s.timestamp_ms, s.value.to_string())).collect();
        points.extend(s.histograms.iter().map(|h| (h.timestamp_ms, h.value.to_string())));
        points.sort();
        format!("{} {points:?}", s.labels)
    };
    let mut lines: Vec<String> = head
        .select(&[], i64::MIN, i64::MAX)
        .expect("the series are readable")
        .into_iter()
        .map(render)
        .collect();
    lines.sort();
    lines
}

#[test]
fn series_accepts_floats_and_histograms_in_order() {
    let mut head = head();
    let id = head.series(&labels("m")).expect("within the limit");
    let first = histogram("{{count:1 sum:2 buckets:[1]}}");
    let second = histogram("{{count:2 sum:4 buckets:[1 1]}}");
    let number = |timestamp| Sample { timestamp_ms: timestamp, value: 7.0 };
    assert_eq!(head.append(id, number(1_000)), Ok(AppendOutcome::InOrder));
    assert_eq!(head.append_histogram(id, 2_000, &first), Ok(AppendOutcome::InOrder));
    assert_eq!(head.append_histogram(id, 2_000, &first), Ok(AppendOutcome::Duplicate));
    assert_eq!(head.append_histogram(id, 2_000, &second), Err(AppendError::Duplicate));
    assert_eq!(head.append_histogram(id, 1_500, &second), Err(AppendError::OutOfOrderHistogram));
    assert_eq!(head.append(id, number(1_500)), Err(AppendError::OutOfOrder));
    assert_eq!(head.append(id, number(3_000)), Ok(AppendOutcome::InOrder));
    assert_eq!(head.append_histogram(id, 2_500, &second), Err(AppendError::OutOfOrderHistogram));
    assert_eq!(head.append_histogram(id, 4_000, &second), Ok(AppendOutcome::InOrder));
    let found = render_series(&head);
    assert_eq!(
        found,
        ["m [(1000, \"7\"), (2000, \"{count:1, sum:2, (0.5,1]:1}\"), (3000, \"7\"), \
          (4000, \"{count:2, sum:4, (0.5,1]:1, (1,2]:1}\")]"]
    );
    assert_eq!(head.stats().chunks, 4);
    assert_eq!(head.trim(0..1, 3_500, false), 0);
    assert_eq!(head.stats().chunks, 1);
    assert_eq!(head.trim(0..1, 4_500, false), 1);
    assert_eq!((head.stats().chunks, head.stats().chunk_bytes), (0, 0));
}

#[test]
fn histograms_are_recovered_from_the_log() {
    let options = || JournalOptions { segment_bytes: 1 << 20, spares_max: 1 };
    let mut first = head();
    let (mut log, _) =
        SeriesLog::open(MemDisk::default(), options(), &mut first).expect("the stored data opens");
    let mut gather = LogBuffer::default();
    let id = first.series(&labels("m")).expect("within the limit");
    for round in 1..30 {
        let timestamp_ms = round * 1_000;
        if round % 3 == 0 {
            // A float sample in the same series.
            first.append(id, Sample { timestamp_ms, value: 0.5 }).expect("the sample is accepted");
            gather.add(&first, timestamp_ms, &[(id, 0.5)]);
            log.write(&gather.take(), 0).unwrap();
            continue;
        }
        let native = histogram(&format!("{{{{count:{round} sum:2 buckets:[{round}]}}}}"));
        first.append_histogram(id, timestamp_ms, &native).expect("the histogram is accepted");
        gather.add_histograms(&first, timestamp_ms, &[(id, native)]);
        log.write(&gather.take(), 0).unwrap();
    }
    let mut reopened = head();
    let (_, recovered) =
        SeriesLog::open(log.into_disk(), options(), &mut reopened).expect("the stored data opens");
    assert_eq!((recovered.samples, recovered.skipped), (29, 0));
    assert_eq!(render_series(&reopened), render_series(&first));
}
