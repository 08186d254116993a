//! A log that was written while the clock was wrong.

use crate::common::{Fixture, now_ms, start};
use synod_kv_runtime::FileDisk;
use synod_monitor::{ClusterContext, Settings};
use synod_promql::{Labels, Sample};
use synod_tsdb::{Head, Limits, LogBuffer, SeriesLog};
use synod_wal::JournalOptions;

const DAY_MS: i64 = 86_400_000;

#[tokio::test]
async fn sample_from_a_clock_that_jumped_ahead_expires_nothing_at_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let disk = FileDisk::open(&Settings::in_dir(&dir.path().join("series")).dir).unwrap();
    let options = JournalOptions { segment_bytes: 1 << 20, spares_max: 1 };
    let mut head = Head::new(Limits::default());
    let (mut log, _) = SeriesLog::open(disk, options, &mut head).unwrap();

    let mut buffer = LogBuffer::default();
    for (name, timestamp_ms) in [("before", now_ms()), ("after", now_ms() + 400 * DAY_MS)] {
        let series = head.series(&Labels::new([("__name__", name)])).unwrap();
        head.append(series, Sample { timestamp_ms, value: 1.0 }).unwrap();
        buffer.add(&head, timestamp_ms, &[(series, 1.0)]);
    }
    log.write(&buffer.take(), head.floor()).unwrap();
    drop(log);

    let fixture = Fixture { monitor: start(dir.path(), ClusterContext::standalone()), dir };
    assert_eq!(fixture.query("before").await, [(r#"{"__name__":"before"}"#.into(), "1".into())]);
}
