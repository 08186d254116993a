use super::catalog::{BACKUP_INFO, MARKS};
use super::*;
use crate::{BackupKey, Repository, Target};
use synod_formats::DAY_MS;
use tempfile::TempDir;

fn open() -> (TempDir, WalArchive, Series) {
    let dir = tempfile::tempdir().unwrap();
    let key = BackupKey::derive(&[1; 32]).unwrap();
    let repository = Repository::open(Target::Directory(dir.path().into()), key).unwrap();
    let archive = WalArchive::new(&repository, "c", "shop", "shop-db").unwrap();
    let series = archive.series("9-7").unwrap();
    (dir, archive, series)
}

/// Each base backup is on timeline 1 and within one segment, whose number is also its time in seconds.
pub(crate) fn set_bases(series: &Series, segments: &[u64]) {
    let lines = segments.iter().map(|n| {
        let entry = serde_json::json!({
            "backup-archive-start": format!("00000001{n:016X}"), "db-id": 1,
            "backup-lsn-start": format!("0/{n:X}000028"), "backup-lsn-stop": format!("0/{n:X}000100"),
            "backup-timestamp-stop": n - 1,
        });
        format!("{n}F={entry}")
    });
    let lines = Vec::from_iter(lines).join("\n");
    let info = format!("[backup:current]\n{lines}\n\n[db]\ndb-version=\"17\"\n");
    series.put(BACKUP_INFO, info.into()).unwrap();
}

/// Stores the files of a base backup that has one bundle.
pub(crate) fn put_base(series: &Series, number: u64) {
    let manifest =
        "option-compress-type=\"zst\"\n[target:file]\npg_data/small={\"bni\":1,\"size\":3}\n";
    series.put(&format!("backup/db/{number}F/bundle/1"), "row".into()).unwrap();
    series.put(&format!("backup/db/{number}F/backup.manifest"), manifest.into()).unwrap();
}

pub(crate) fn segment(timeline: u32, number: u64) -> String {
    format!("archive/db/17-1/{timeline:08X}00000000/{timeline:08X}{number:016X}-ab.zst")
}

fn end_of(timeline: u32, number: u64) -> Mark {
    Mark { time_ms: number * 1_000, timeline, lsn: (number + 1) << 24, segment_bytes: 1 << 24 }
}

fn tail_message(anchor: Mark, mark: Mark, segment: &str) -> Vec<u8> {
    let head = serde_json::json!({ "anchor": anchor, "mark": mark, "checksum": "a".repeat(40) });
    format!("{head}\n{segment}").into()
}

/// Stores a tail that follows a segment by some time, which is also its content.
pub(crate) fn push_tail(series: &Series, number: u64, after_ms: u64) {
    let anchor = end_of(1, number);
    let mark = Mark { time_ms: anchor.time_ms + after_ms, lsn: anchor.lsn + after_ms, ..anchor };
    let message = tail_message(anchor, mark, &after_ms.to_string());
    series.put_tail(&Tail::parse(&message).unwrap(), message).unwrap();
}

/// Archives a segment, and reports it.
pub(crate) fn push(series: &Series, timeline: u32, number: u64) -> (Option<u64>, Option<BaseKind>) {
    series.put(&segment(timeline, number), Vec::new()).unwrap();
    let mark = end_of(timeline, number);
    let Progress { until_ms, due } = series.advance(Some(mark), mark.time_ms).unwrap();
    (until_ms, due)
}

#[test]
fn gap_ends_a_window_and_a_base_backup_heals_it() {
    let (_dir, archive, series) = open();
    assert_eq!(push(&series, 1, 1), (None, Some(BaseKind::Full)));
    set_bases(&series, &[1]);
    assert_eq!(push(&series, 1, 2), (Some(2_000), None));
    assert_eq!(push(&series, 1, 4), (Some(2_000), Some(BaseKind::Diff)));
    set_bases(&series, &[1, 4]);
    assert_eq!(push(&series, 1, 5), (Some(5_000), None));
    set_bases(&series, &[1, 4, 6]);
    push(&series, 1, 6);
    push(&series, 1, 7);
    let windows = archive.windows().unwrap();
    assert_eq!(Window::spans(&windows), [(1_000, 2_000), (4_000, 7_000)]);
    let has = |to_end, number| windows[1].files(to_end).unwrap().contains(&segment(1, number));
    assert!(has(false, 6) && !has(false, 7) && has(true, 7));
    series.delete(&[segment(1, 5)]).unwrap();
    assert!(windows[1].files(false).is_err());
    let due = [2, 8].map(|days| series.advance(None, days * DAY_MS).unwrap().due);
    assert_eq!(due, [Some(BaseKind::Diff), Some(BaseKind::Full)]);
}

#[test]
fn window_follows_a_failover_and_ignores_the_old_primary() {
    let (_dir, archive, series) = open();
    set_bases(&series, &[1]);
    push(&series, 1, 1);
    push(&series, 1, 2);
    series.put("archive/db/17-1/00000002.history", "1\t0/20000A0\treason\n".into()).unwrap();
    assert_eq!(push(&series, 2, 3), (Some(2_000), Some(BaseKind::Diff)));
    push(&series, 2, 2);
    assert_eq!(push(&series, 2, 3), (Some(3_000), None));
    assert_eq!(push(&series, 1, 4), (Some(3_000), None));
    let files = archive.windows().unwrap()[0].files(false).unwrap();
    assert!(files.contains(&segment(2, 3)) && !files.contains(&segment(1, 2)));
    // This base backup is on the branch that was left.
    set_bases(&series, &[1, 4]);
    assert_eq!(push(&series, 2, 4), (Some(4_000), Some(BaseKind::Diff)));
}

#[test]
fn replaced_series_lasts_as_long_as_the_latest_setting_says() {
    let (_dir, archive, oldest) = open();
    let [old, new] = ["10-7", "11-7"].map(|name| archive.series(name).unwrap());
    for (number, series) in (1..).zip([&oldest, &old, &new]) {
        set_bases(series, &[number]);
        push(series, 1, number);
    }
    let count_after = |days| {
        expired::prune(&archive.repository, None, days * DAY_MS).unwrap();
        archive.all_series().unwrap().len()
    };

    new.put(retention::RETENTION, b"?".into()).unwrap();
    assert_eq!(count_after(400), 3);
    new.set_retention(1).unwrap();
    assert_eq!(count_after(6), 3);
    new.set_retention(30).unwrap();
    assert_eq!([count_after(8), count_after(29), count_after(31)], [3, 3, 1]);
}

#[test]
fn series_expires_only_after_its_successor_was_restorable_for_a_week() {
    let (_dir, archive, old) = open();
    let new = archive.series("10-7").unwrap();
    let count_after = |series: &Series, days| {
        series.expire_predecessors(days * DAY_MS).unwrap();
        archive.all_series().unwrap().len()
    };
    set_bases(&old, &[1]);
    push(&old, 1, 1);
    set_bases(&new, &[2]);
    assert_eq!(count_after(&new, 8), 2);
    push(&new, 1, 2);
    assert_eq!([count_after(&old, 8), count_after(&new, 6), count_after(&new, 8)], [2, 2, 1]);
    assert_eq!(archive.windows().unwrap()[0].label(), "2F");
    assert_eq!(deleted(&archive, true), [""; 0]);
}

fn deleted(archive: &WalArchive, is_needed: bool) -> Vec<String> {
    let found = find_deleted(&archive.repository, "c", |_, _, _| is_needed).unwrap();
    found.iter().map(|one| one.name.replace("archives/c/shop/shop-db/", "")).collect()
}

#[test]
fn deleted_marks_and_series_are_found() {
    let (dir, archive, series) = open();
    for number in 1..=3 {
        set_bases(&series, &Vec::from_iter(1..=number));
        assert_eq!(deleted(&archive, true), [""; 0], "a new base backup has no mark yet");
        push(&series, 1, number);
    }
    series.delete(&[MARKS.into()]).unwrap();
    assert_eq!(deleted(&archive, false), ["9-7/marks.json"]);
    push(&series, 1, 4);
    assert_eq!(deleted(&archive, false), ["9-7/marks.json"], "the first base backup stays lost");
    set_bases(&series, &[2, 3]);
    assert_eq!(deleted(&archive, true), [""; 0]);
    set_bases(&series, &[]);
    assert_eq!(deleted(&archive, false), ["9-7/marks.json"], "expiry never empties the catalog");
    std::fs::remove_dir_all(dir.path().join("archives")).unwrap();
    assert_eq!(deleted(&archive, true), ["9-7"]);
    assert_eq!(deleted(&archive, false), [""; 0]);
    push(&series, 1, 5);
    assert_eq!(deleted(&archive, true), ["9-7/marks.json"]);
    for (bases, number, count) in [(&[6][..], 6, 1), (&[6, 7][..], 7, 1), (&[7][..], 8, 0)] {
        set_bases(&series, bases);
        push(&series, 1, number);
        assert_eq!(
            deleted(&archive, true).len(),
            count,
            "a new start is reported until it expires"
        );
    }
}

#[test]
fn damaged_receipt_is_reported_until_it_is_deleted() {
    let (dir, archive, series) = open();
    let name = "receipts/c/shop/shop-db/9-7";
    set_bases(&series, &[1]);
    push(&series, 1, 1);
    let mut bytes = std::fs::read(dir.path().join(name)).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(dir.path().join(name), bytes).unwrap();
    assert_eq!(push(&series, 1, 2).0, Some(2_000), "the archive goes on");
    assert_eq!(deleted(&archive, true), [name]);
    std::fs::remove_file(dir.path().join(name)).unwrap();
    push(&series, 1, 3);
    assert!(dir.path().join(name).exists() && deleted(&archive, true).is_empty());
}

#[test]
fn files_stay_in_their_series_and_parts_must_add_up() {
    let (_dir, archive, series) = open();
    for name in ["..", "../a", "a/../../b", "/a", "a\\b"] {
        assert!(series.put(name, Vec::new()).is_err() && series.list(name).is_err());
        assert!(series.delete(&[name.into()]).is_err() && archive.series(name).is_err());
    }
    assert!(series.put_part("a", "/../../b", 1, Vec::new()).is_err());
    series.put_part("a", "u", 1, "one".into()).unwrap();
    series.put_part("a", "u", 2, "two".into()).unwrap();
    let read = |lengths: &[u32]| {
        series.complete("a", "u", lengths).unwrap();
        series.read("a").unwrap().1.collect::<Result<Vec<_>, _>>().ok().map(|all| all.concat())
    };
    assert_eq!(read(&[3, 3]).unwrap(), b"onetwo");
    assert_eq!([read(&[3, 2]), read(&[3, 4]), read(&[3, 3, 3])], [None, None, None]);
}

#[test]
fn check_finds_missing_and_altered_files() {
    const ROOT: &str = "archives/c/shop/shop-db/9-7/";
    let (dir, _archive, series) = open();
    let key = BackupKey::derive(&[1; 32]).unwrap();
    let repository = Repository::open(Target::Directory(dir.path().into()), key).unwrap();
    let damaged = || {
        let found = check(&repository, "c", &|_, _, _| {}).unwrap();
        Vec::from_iter(found.iter().map(|one| one.name.replace(ROOT, "")))
    };
    let manifest = r#"option-compress-type="zst"

[target:file]
pg_data/empty={"size":0}
pg_data/large={"reference":"0F","size":9}
pg_data/small={"bni":1,"size":3}
"#;
    let large = "backup/db/0F/pg_data/large.zst";
    let bundle = "backup/db/1F/bundle/1";
    for name in ["backup/db/1F/backup.manifest", "archive/db/archive.info", large, bundle] {
        series.put(name, manifest.into()).unwrap();
    }
    set_bases(&series, &[1]);
    push(&series, 1, 1);
    push(&series, 1, 2);
    assert_eq!(damaged(), [""; 0]);
    series.delete(&[large.into(), bundle.into()]).unwrap();
    std::fs::write(dir.path().join(ROOT).join(segment(1, 2)), "other").unwrap();
    assert_eq!(damaged(), [segment(1, 2).as_str(), large, bundle]);
    series.delete(&[segment(1, 1)]).unwrap();
    assert_eq!(damaged(), ["archive/db/17-1", large, bundle]);
    series.delete(&[BACKUP_INFO.into()]).unwrap();
    assert_eq!(damaged(), [BACKUP_INFO]);
}

#[test]
fn application_counts_all_its_databases_and_no_others() {
    let (dir, archive, _series) = open();
    for database in ["shop/shop-db", "shop/removed", "shop2/db"] {
        let series = dir.path().join(format!("archives/c/{database}/1-1"));
        std::fs::create_dir_all(&series).unwrap();
        std::fs::write(series.join("file"), "12345").unwrap();
    }
    assert_eq!(archive.application_bytes(0).unwrap(), 10);
}

#[test]
fn latest_intact_tail_extends_a_window_until_its_segment_is_whole() {
    let (dir, archive, series) = open();
    set_bases(&series, &[1]);
    push(&series, 1, 1);
    for after_ms in [100, 200, 300] {
        push_tail(&series, 1, after_ms);
    }
    std::fs::write(dir.path().join(series.root()).join("tails/1000/1300"), "other").unwrap();

    let window = archive.windows().unwrap().remove(0);
    let (name, content) = window.open_segment(&window.files(true).unwrap()).unwrap();
    assert_eq!(window.mark.time_ms, 1_200);
    assert_eq!(name, segment(1, 2).replace("ab.zst", &format!("{}.gz", "a".repeat(40))));
    assert_eq!(content, b"200");

    // pgBackRest refuses two versions of a segment.
    series.put(&segment(1, 2), Vec::new()).unwrap();
    assert!(window.open_segment(&window.files(true).unwrap()).is_none());
    assert!(window.open_segment(&window.files(false).unwrap()).is_some());
}

#[test]
fn tail_must_continue_its_anchor() {
    let anchor = end_of(1, 1);
    let later = Mark { time_ms: 1_500, ..anchor };

    for (case, mark, segment, is_valid) in [
        ("the next segment", end_of(1, 2), "wal", true),
        ("no commits", later, "", true),
        ("a position without its WAL", end_of(1, 2), "", false),
        ("a gap", end_of(1, 3), "wal", false),
        ("another timeline", end_of(2, 2), "wal", false),
        ("the anchor's own segment", later, "wal", false),
    ] {
        assert_eq!(Tail::parse(&tail_message(anchor, mark, segment)).is_some(), is_valid, "{case}");
    }
}

#[test]
fn tails_expire_unless_a_window_ends_with_them() {
    let (_dir, archive, series) = open();
    set_bases(&series, &[1]);
    for number in [1, 2] {
        push(&series, 1, number);
        push_tail(&series, number, 100);
    }

    // The third segment was dropped.
    set_bases(&series, &[1, 4]);
    push(&series, 1, 4);
    series.advance(Some(Mark { time_ms: DAY_MS, ..end_of(1, 4) }), DAY_MS).unwrap();
    series.expire_tails().unwrap();

    assert_eq!(series.list("tails").unwrap(), [("2000".to_owned(), None)]);
    assert_eq!(Window::spans(&archive.windows().unwrap()), [(1_000, 2_100), (4_000, DAY_MS)]);
}
