use crate::history::{DAY_MS, HOUR_MS, MINUTE_MS};
use crate::{Forecast, History, Resource, Trend, forecast};
use synod_base::Rng;

const START_MS: u64 = 1_000 * DAY_MS + 7_000;
const LIMIT: Option<f64> = Some(100.0);

/// Samples a function of the elapsed time, and returns the result after each sample.
fn replay(
    limit: Option<f64>,
    step_ms: u64,
    duration_ms: u64,
    mut value: impl FnMut(u64) -> f64,
) -> Vec<(u64, Option<Trend>)> {
    let mut history = History::default();
    let mut trend = None;

    let mut results = Vec::new();
    for elapsed_ms in (0..duration_ms).step_by(step_ms as usize) {
        history.add(START_MS + elapsed_ms, value(elapsed_ms));
        trend = forecast(&history, limit, trend, START_MS + elapsed_ms);
        results.push((elapsed_ms, trend));
    }
    results
}

fn first(results: &[(u64, Option<Trend>)]) -> Option<(u64, Trend)> {
    results.iter().find_map(|(elapsed_ms, trend)| Some((*elapsed_ms, (*trend)?)))
}

fn share(elapsed_ms: u64, duration_ms: u64) -> f64 {
    elapsed_ms as f64 / duration_ms as f64
}

#[test]
fn leak_of_any_pace_is_announced_once_with_the_right_time() {
    for duration_ms in [10 * MINUTE_MS, HOUR_MS, 8 * HOUR_MS, 3 * DAY_MS, 30 * DAY_MS] {
        let mut rng = Rng::new(duration_ms);
        let step_ms = (duration_ms / 2_000).max(4_000);
        let leak = |ms| 20.0 + 80.0 * share(ms, duration_ms) + rng.below(100) as f64 / 100.0;

        let results = replay(LIMIT, step_ms, duration_ms, leak);

        let (announced_ms, trend) = first(&results).expect("it is announced");
        assert!(announced_ms < duration_ms * 2 / 3, "{duration_ms}: at {announced_ms}");
        let error_ms = trend.reaches_ms(100.0).abs_diff(START_MS + duration_ms);
        assert!(error_ms < duration_ms / 5, "{duration_ms}: off by {error_ms}");
        assert!(results.iter().all(|(ms, trend)| *ms < announced_ms || trend.is_some()));
    }
}

#[test]
fn leak_below_a_collectors_sawtooth_is_announced() {
    let heap = |ms: u64| 20.0 + 60.0 * share(ms, 6 * HOUR_MS) + 20.0 * share(ms % 170_000, 170_000);
    let results = replay(LIMIT, 4_000, 6 * HOUR_MS, |ms| heap(ms + 30_000));

    let slow = results.iter().find(|(_, trend)| trend.is_some_and(|it| it.window_ms > HOUR_MS));
    assert!(slow.expect("it is announced").0 < 4 * HOUR_MS);
}

#[test]
fn nightly_backup_is_no_news_after_its_first_night() {
    let disk = |ms: u64| match ms % DAY_MS {
        time_ms if time_ms < 2 * HOUR_MS => 50.0 + 35.0 * share(time_ms, 2 * HOUR_MS),
        _ => 50.0,
    };

    let results = replay(LIMIT, 20_000, 10 * DAY_MS, disk);

    assert!(results.iter().all(|(ms, trend)| *ms < 3 * HOUR_MS || trend.is_none()));
}

#[test]
fn other_shapes_forecast_nothing() {
    let quiet = |value: fn(u64) -> f64| first(&replay(LIMIT, 4_000, 4 * HOUR_MS, value));

    assert_eq!(quiet(|ms| if ms < HOUR_MS { 20.0 } else { 80.0 }), None, "a step");
    assert_eq!(quiet(|ms| 80.0 - 70.0 * (-share(ms, MINUTE_MS)).exp()), None, "a warm-up");
    assert_eq!(quiet(|ms| 20.0 + 70.0 * share(ms % MINUTE_MS, MINUTE_MS)), None, "a sawtooth");
    assert_eq!(quiet(|ms| 20.0 + share(ms, HOUR_MS)), None, "the limit is far");
    assert_eq!(quiet(|_| 99.0), None, "a cache at its size");
    assert_eq!(quiet(|_| f64::NAN), None);
}

#[test]
fn forecast_stands_while_full_and_ends_when_there_is_room() {
    let disk = |ms| match ms < 2 * DAY_MS {
        true => (50.0 + 50.0 * share(ms, HOUR_MS)).min(100.0),
        false => 40.0,
    };

    let results = replay(LIMIT, 20_000, 3 * DAY_MS, disk);

    for (ms, trend) in results.into_iter().filter(|(ms, _)| *ms >= HOUR_MS) {
        assert_eq!(trend.is_some(), ms < 2 * DAY_MS, "at {ms}");
    }
}

#[test]
fn forecast_ends_if_the_growth_stops_short_of_the_limit() {
    let heap = |ms| (10.0 + 90.0 * share(ms, 10 * MINUTE_MS)).min(70.0);
    let results = replay(LIMIT, 4_000, 2 * HOUR_MS, heap);

    assert!(first(&results).is_some());
    assert!(results.iter().all(|(ms, trend)| *ms < 30 * MINUTE_MS || trend.is_none()));
}

#[test]
fn queue_falls_behind_only_if_its_backlog_lasts_and_is_large() {
    let announced = |value: fn(u64) -> f64| first(&replay(None, 10_000, HOUR_MS, value));

    let (announced_ms, _) = announced(|ms| 0.8 * share(ms, 1_000)).expect("it gains 0.8 a second");
    assert!(announced_ms < 11 * MINUTE_MS);

    assert_eq!(announced(|ms| share(ms, 2 * MINUTE_MS)), None, "a few items");
    assert_eq!(
        announced(|ms| share(ms % (5 * MINUTE_MS), 100)),
        None,
        "bursts that are worked off"
    );
    assert_eq!(announced(|ms| 1e6 + share(ms, 1_000)), None, "a long list that hardly changes");
}

#[test]
fn order_of_the_samples_does_not_matter() {
    let times = Vec::from_iter((0..DAY_MS).step_by(MINUTE_MS as usize));
    let result = |times: &mut dyn Iterator<Item = &u64>| {
        let mut history = History::default();
        times.for_each(|ms| history.add(START_MS + ms, 45.0 * share(*ms, DAY_MS)));
        forecast(&history, LIMIT, None, START_MS + DAY_MS)
    };

    assert!(result(&mut times.iter()).is_some());
    assert_eq!(result(&mut times.iter()), result(&mut times.iter().rev()));
}

#[test]
fn summary_says_when_what_and_since_which_release() {
    const MIB: f64 = (1 << 20) as f64;
    let trend =
        Trend { since_ms: 0, at_ms: 0, used: 100.0 * MIB, per_second: MIB, window_ms: MINUTE_MS };
    let mut leak = Forecast {
        name: "0@n1".into(),
        service: "shop-web".into(),
        used: trend.used,
        limit: Some(400.0 * MIB),
        trend,
        release: Some(7),
        began_with_release: true,
        ..Forecast::default()
    };
    assert_eq!(
        leak.summary(0),
        "shop-web will reach its memory limit in about 5 min: instance 0@n1 uses 100 MiB of 400 MiB, and has gained 60 MiB a minute since release 7"
    );

    leak.resource = Resource::Disk;
    leak.name = "n1".into();
    leak.used = 399.0 * MIB;
    assert_eq!(leak.title(0), "The disk of n1 is about to be full");
}

#[test]
fn slow_growth_near_the_limit_is_announced_after_a_quick_start() {
    let heap = |ms| (95.0 * share(ms, MINUTE_MS)).min(95.0) + 5.0 * share(ms, 2 * HOUR_MS);
    let (announced_ms, _) = first(&replay(LIMIT, 4_000, HOUR_MS, heap)).expect("it is announced");
    assert!(announced_ms < 15 * MINUTE_MS, "{announced_ms}");
}
