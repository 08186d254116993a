//! One behaviour each.

use crate::cluster::{Members, TEAM, lines, stream};
use flate2::{Compression, write::GzEncoder};
use std::io::Write;
use std::sync::Arc;
use synod_events::{Answer, Dropped, Error, Gap, Kind, Labels, Page, Request, Row, label, nanos};
use synod_kv_coordination::Principal;

fn all(query: &str) -> Request {
    Request::events(query, Page::default())
}

fn texts(answer: &Answer) -> Vec<&str> {
    answer.page.iter().map(|event| event.line.as_str()).collect()
}

fn gaps(answer: Answer) -> Vec<Gap> {
    answer.gaps.into_iter().map(|report| report.gap).collect()
}

#[tokio::test]
async fn a_follower_gets_each_event_once_however_late() {
    let members = Members::start();
    members.member(1).ingest(lines("shop", "web", 0, &["old"])).await.unwrap();
    let mut cursor = members.query(all("{}")).await.cursor;

    let mut late = stream("shop", "db");
    late.push(Row {
        time_ns: nanos(synod_clock::now_ms() - 600_000),
        line: "late",
        ..Default::default()
    });
    members.member(2).ingest(vec![late]).await.unwrap();
    members.member(1).ingest(lines("shop", "web", 1, &["new"])).await.unwrap();
    members.member(1).flush().await.unwrap();
    members.restart(1);

    for expected in [&["late", "new"][..], &[]] {
        let answer = members
            .query(Request::events("{}", Page { after: Some(cursor), ..Page::default() }))
            .await;
        assert_eq!(texts(&answer), expected);
        cursor = answer.cursor;
    }
}

#[tokio::test]
async fn a_stack_trace_in_two_batches_is_one_error() {
    let members = Members::start();
    let trace = [
        "ok",
        "Traceback (most recent call last):",
        "  File \"a.py\", line 1",
        "KeyError: 7",
        "ok",
    ];
    for (from, to) in [(0, 3), (0, 3), (3, 5)] {
        members
            .member(0)
            .ingest(lines("shop", "web", from as u64, &trace[from..to]))
            .await
            .unwrap();
    }

    let errors = members.query(all(r#"{kind="error"}"#)).await.page;
    assert_eq!(errors.len(), 1);
    assert_eq!((errors[0].position.offset, &errors[0].line), (1, &trace[1..4].join("\n")));
    assert_eq!(
        [errors[0].field("message"), errors[0].field("location")],
        ["KeyError: 7", "a.py:1"]
    );
}

#[tokio::test]
async fn a_team_reads_and_deletes_only_its_own() {
    let members = Members::start();
    for (application, service) in [("shop", "web"), ("blog", "site")] {
        members
            .member(1)
            .ingest(lines(application, service, 0, &["ERROR no card for ann", "ok"]))
            .await
            .unwrap();
    }
    members.member(1).flush().await.unwrap();

    members.kill(1);
    let own = members.member(0).query(&TEAM, all("{}")).await.unwrap();
    assert_eq!(
        Vec::from_iter(own.page.iter().map(|event| event.label(label::APPLICATION))),
        ["shop"; 2]
    );

    let refused = members.member(0).delete(&TEAM, all(r#"{} |= "ann""#)).await;
    assert!(matches!(refused, Err(Error::Unavailable(reason)) if reason.contains("n1")));

    members.restart(1);
    assert_eq!(members.member(0).delete(&TEAM, all(r#"{} |= "ann""#)).await.unwrap().deleted, 1);

    members.kill(1);
    let rest = members.query(all(r#"{kind=~"log|error"} |= "ann""#)).await;
    assert_eq!(
        Vec::from_iter(rest.page.iter().map(|event| event.label(label::APPLICATION))),
        ["blog"; 2]
    );
}

#[tokio::test]
async fn a_new_team_has_nothing_of_its_predecessor() {
    let members = Members::start();
    members.member(1).ingest(lines("shop", "web", 0, &["private"])).await.unwrap();
    let mut ahead = stream("shop", "db");
    let time_ns = nanos(synod_clock::now_ms() + 300_000);
    ahead.push(Row { time_ns, line: "dated ahead", ..Row::default() });
    members.member(2).ingest(vec![ahead]).await.unwrap();

    let since_ms = synod_clock::now_ms() + 1;
    members.shared().team_since_ns = nanos(since_ms);

    // The events are first in a journal, and after the deletion in files.
    members.restart(2);
    let member = members.member(0);
    for _ in 0..2 {
        assert!(member.query(&TEAM, all("{}")).await.unwrap().page.is_empty());
        assert!(member.has_events("shop", 0).await.unwrap());
        assert!(!member.has_events("shop", since_ms).await.unwrap());
        assert_eq!(member.delete(&TEAM, all("{}")).await.unwrap().deleted, 0);
    }
    assert_eq!(texts(&members.query(all("{}")).await), ["private", "dated ahead"]);

    let keys = Vec::from_iter(members.shared().objects.keys().cloned());
    assert_eq!(keys.len(), 2);
    assert!(keys.iter().all(|key| synod_event_service::oldest_in_file(key).unwrap() < since_ms));
}

#[tokio::test]
async fn a_member_that_is_down_may_have_the_events_of_any_name() {
    let members = Members::start();
    members.member(2).ingest(lines("shop", "web", 0, &["private"])).await.unwrap();
    let member = members.member(0);
    assert!(!member.has_events("blog", 0).await.unwrap());

    members.kill(2);
    assert!(member.has_events("shop", 0).await.unwrap());
    assert!(!member.has_events("shop", synod_clock::now_ms() + 1).await.unwrap());
}

#[tokio::test]
async fn a_deletion_counts_what_its_events_stand_for() {
    let members = Members::start();
    let mut block = stream("shop", "web");
    let time_ns = nanos(synod_clock::now_ms());
    block.push(Row { time_ns, line: "sampled", weight: 10, ..Row::default() });
    members.member(1).ingest(vec![block]).await.unwrap();

    assert_eq!(members.member(0).delete(&TEAM, all("{}")).await.unwrap().deleted, 10);
}

fn flood() -> Vec<String> {
    let noise = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (0..20_000).map(|number| format!("{number} {:x}", noise(number))).collect()
}

#[tokio::test]
async fn a_quota_below_one_file_keeps_the_end_of_a_flood() {
    const QUOTA: usize = 40 << 10;
    let members = Members::start();
    members.shared().quotas.insert("shop".into(), QUOTA as u64);

    let flood = flood();
    let flood = Vec::from_iter(flood.iter().map(String::as_str));
    members.member(0).ingest(lines("shop", "web", 0, &flood)).await.unwrap();
    members.member(0).flush().await.unwrap();
    members.member(1).enforce_budget().await.unwrap();
    members.member(0).upload(true).await.unwrap();

    let answer =
        members.query(Request::events("{}", Page { limit: 20_000, ..Page::default() })).await;
    assert!(answer.page.len() > 500 && flood.ends_with(&texts(&answer)), "{}", answer.page.len());
    assert!(matches!(gaps(answer)[..], [Gap::Budget { .. }]));
    assert!(members.shared().objects.values().map(|file| file.len()).sum::<usize>() <= QUOTA);
}

#[tokio::test]
async fn a_member_reports_what_it_has_deleted_before_any_upload() {
    let members = Members::start();
    members.shared().quotas.insert("shop".into(), 1);
    let member = members.member(0);
    member.ingest(lines("shop", "web", 0, &["lost"])).await.unwrap();
    member.seal(std::time::Duration::ZERO).unwrap();
    member.tidy(synod_clock::now_ms()).unwrap();

    let mut page = synod_metrics::MetricsPage::new(synod_metrics::Format::Text);
    member.write_metrics(&mut page);
    assert!(page.into_text().contains(r#"shortened_retention_seconds{application="shop""#));
}

#[tokio::test]
async fn a_crash_between_the_files_of_one_head_loses_nothing() {
    let members = Members::start();
    members.shared().quotas.insert("shop".into(), 40 << 10);
    let flood = flood();
    let flood = Vec::from_iter(flood.iter().map(String::as_str));
    members.member(0).ingest(lines("shop", "web", 0, &flood)).await.unwrap();

    let dir = members.dir(0).join("shop/log");
    let paths = || Vec::from_iter(std::fs::read_dir(&dir).unwrap().map(|it| it.unwrap().path()));
    let journal = paths().pop().unwrap();
    let journalled = std::fs::read(&journal).unwrap();
    members.member(0).seal(std::time::Duration::ZERO).unwrap();

    assert_eq!(paths().len(), 2);
    let newest = paths().into_iter().min_by_key(|path| path.metadata().unwrap().len());
    std::fs::remove_file(newest.unwrap()).unwrap();
    std::fs::write(journal, journalled).unwrap();
    members.restart(0);

    let answer =
        members.query(Request::events("{}", Page { limit: 50_000, ..Page::default() })).await;
    assert!(texts(&answer) == flood);
}

#[tokio::test]
async fn sealing_changes_no_count_by_a_field() {
    let members = Members::start();
    let forms = [
        r#"{"level":"INFO","customer":"c@","ms":@,"http":{"status":20@}}"#,
        r#"{"severity":"warn","customer":"\"余\n@","ms":"@.5"}"#,
        r#"{"broken":x y,"customer":"late@","ms":@"#,
        "lvl=ERROR paid customer=c@ ms=@ customer=second",
        r#"{"customer":"","detected_level":"own","ms":null}"#,
        "no fields",
    ];
    let text = |number: usize| forms[number % 6].replace('@', &(number % 7).to_string());
    let written = Vec::from_iter((0..3_000).map(text));
    let written = Vec::from_iter(written.iter().map(String::as_str));

    let mut blocks = [lines("shop", "web", 0, &written), lines("shop", "db", 0, &written)].concat();
    blocks[1].labels.extend([("level".into(), "debug".into()), ("ms".into(), "3".into())]);

    let mut requests = synod_events::Block::new(Kind::Request, blocks[0].labels.clone());
    for number in 0..1_000 {
        let fields = [r#"{"customer":null,"ms":1}"#, r#"{"customer":"a","ms":2}"#][number % 4 / 2];
        requests.push(Row { time_ns: blocks[0].row(0).time_ns, fields, ..Row::default() });
    }
    blocks.push(requests);
    members.member(0).ingest(blocks).await.unwrap();

    let queries = [
        "sum by (customer) (count_over_time(ALL [1h]))",
        "sum by (service, detected_level, http_status) (count_over_time(ALL [1h]))",
        r#"sum by (ms, absent) (count_over_time(ALL | customer="c3" [1h]))"#,
        r#"sum by (ms) (count_over_time(ALL | customer="c3" [1h]))"#,
        r#"sum by (c) (count_over_time(ALL | label_format c="{{.customer}}" | drop customer [1h]))"#,
        "max_over_time(ALL | unwrap ms [1h]) by (customer)",
    ];
    let until_ns = Some(nanos(synod_clock::now_ms() + 1));
    let mut answers = Vec::new();
    for query in queries.iter().chain(&queries) {
        if answers.len() == queries.len() {
            members.member(0).flush().await.unwrap();
        }
        let query = query.replace("ALL", r#"{kind=~"log|request"}"#);
        let answer = members.query(Request { query, until_ns, ..Request::default() }).await;
        assert!(answer.gaps.is_empty());
        answers.push(answer.series.unwrap());
    }

    let (parsed, extracted) = answers.split_at(queries.len());
    assert!(parsed.iter().all(|series| !series.is_empty()), "{parsed:?}");
    assert_eq!(parsed, extracted);

    let has_extract = |file: &bytes::Bytes| file.windows(9).any(|bytes| bytes == b"customer\xff");
    assert_eq!(members.shared().objects.values().filter(|file| has_extract(file)).count(), 2);
}

#[tokio::test]
async fn an_answer_names_what_a_quota_or_the_retention_has_taken() {
    let members = Members::start();
    members.shared().quotas.insert("shop".into(), 1);
    for (application, service) in [("shop", "web"), ("blog", "site")] {
        members.member(0).ingest(lines(application, service, 0, &["a"])).await.unwrap();
    }
    members.member(0).flush().await.unwrap();
    members.member(1).enforce_budget().await.unwrap();
    members.member(0).upload(true).await.unwrap();

    let shop = members.query(all(r#"{application="shop"}"#)).await;
    assert!(shop.page.is_empty());
    assert!(
        matches!(&gaps(shop)[..], [Gap::Budget { application, kind: Kind::Log, .. }] if application == "shop")
    );

    let blog = members.query(all(r#"{application="blog"}"#)).await;
    assert_eq!((blog.page.len(), gaps(blog)), (1, vec![]));

    let since_ns = Some(nanos(synod_clock::now_ms() - 31 * 86_400_000));
    let month = members.query(Request { since_ns, ..all(r#"{application="blog"}"#) }).await;
    assert!(matches!(gaps(month)[..], [Gap::Retention { days: 30, .. }]));
}

#[tokio::test]
async fn dropped_output_is_a_gap_only_for_its_stream_and_time() {
    let members = Members::start();
    let now_ms = synod_clock::now_ms();
    let dropped = Dropped {
        missing: Kind::Log,
        from_ms: now_ms - 9_000,
        until_ms: now_ms - 5_000,
        amount: 27,
    };
    members
        .member(2)
        .ingest(vec![dropped.to_block(stream("shop", "web").labels, "", 0)])
        .await
        .unwrap();

    for (query, since_ms, count) in [
        (r#"{service="web"}"#, now_ms - 7_000, 1),
        (r#"{service="web", kind="error"}"#, now_ms - 7_000, 1),
        (r#"{service="web"}"#, now_ms - 4_000, 0),
        (r#"{service="db"}"#, now_ms - 7_000, 0),
        (r#"{kind="request"}"#, now_ms - 7_000, 0),
    ] {
        let answer = members.query(Request { since_ns: Some(nanos(since_ms)), ..all(query) }).await;
        assert_eq!(answer.gaps.len(), count, "{query}");
    }
}

#[tokio::test]
async fn a_damaged_file_is_a_gap() {
    let members = Members::start();
    members.member(1).ingest(lines("shop", "web", 0, &["a"])).await.unwrap();
    members.member(1).flush().await.unwrap();
    members.kill(1);
    members.shared().objects.values_mut().for_each(|file| file.truncate(100));

    assert!(matches!(gaps(members.query(all("{}")).await)[..], [_, Gap::Unreadable { .. }]));
}

#[tokio::test]
async fn an_interrupted_conversion_keeps_each_archived_line_once() {
    let time_ms = synod_clock::now_ms() - 86_400_000;
    let segment = |run: &str, lines: &[(u64, &str)]| {
        let mut file = GzEncoder::new(Vec::new(), Compression::fast());
        for (offset, text) in lines {
            let line = serde_json::json!({"time_ms": time_ms + offset, "run": run, "stream": "stdout", "offset": offset, "text": text});
            writeln!(file, "{line}").unwrap();
        }
        file.finish().unwrap()
    };
    let key = |job: &str, first: u64| {
        format!("{job}/{:013}-{:013}-0.jsonl.gz", time_ms + first, time_ms + 99)
    };
    let owner = Arc::new(|run: &str| {
        Labels::from(
            [(label::APPLICATION, "shop"), (label::RUN, run)]
                .map(|(name, value)| (name.into(), value.into())),
        )
    });

    for writes in 1..8 {
        let members = Members::start();
        members.shared().objects.extend([
            (key("web", 0), segment("web.0.5", &[(0, "ERROR a"), (0, "ERROR a"), (8, "b")]).into()),
            (key("web", 10), segment("web.0.5", &[(10, "余")]).into()),
            (key("web@access", 0), segment("web@access.0.5", &[(1, "path=/ status=503")]).into()),
        ]);
        assert_eq!(gaps(members.query(all(r#"{application="shop"}"#)).await), [Gap::Converting]);

        members.shared().writes_left = Some(writes);
        assert!(members.member(0).convert_archive(owner.clone()).await.is_err());
        members.shared().writes_left = None;
        members.member(1).convert_archive(owner.clone()).await.unwrap();

        let answer = members.query(all("{}")).await;
        assert_eq!((texts(&answer), answer.gaps.len()), (vec!["ERROR a", "b", "余"], 0));
        assert_eq!(texts(&members.query(all(r#"{kind="error"}"#)).await), ["ERROR a"]);
        assert_eq!(
            texts(&members.query(all(r#"{kind="request"} | status >= 500"#)).await),
            ["path=/ status=503"]
        );
    }
}

#[tokio::test]
async fn a_masked_query_cannot_search_for_a_password() {
    let members = Members::start();
    members.member(1).ingest(lines("shop", "web", 0, &["login password=hunter22"])).await.unwrap();

    for (query, expected) in
        [(r#"{} |= "hunter""#, &[][..]), (r#"{} |= "login""#, &["login password=***"])]
    {
        let request = Request { is_masked: true, ..all(query) };
        assert_eq!(
            texts(&members.member(0).query(&Principal::Member, request).await.unwrap()),
            expected
        );
    }
}

#[tokio::test]
async fn a_deletion_erases_the_quotes_on_every_member_before_the_events() {
    let members = Members::start();
    let texts = ["ERROR no card for ann", "ERROR no card for bob"];
    members.member(1).ingest(lines("shop", "web", 0, &texts)).await.unwrap();

    // Another team pushes a line in the name of that service.
    let mut forged = lines("blog", "web", 2, &["ERROR no card for bob\n    forged"]);
    forged[0].labels.remove(label::RUN);
    members.member(2).ingest(forged).await.unwrap();

    let quoted = Arc::new(std::sync::Mutex::new(Vec::new()));
    let connect = |number: usize, outcome: Result<(), String>| {
        let quoted = quoted.clone();
        members.member(number).on_deletion(Box::new(move |erasure| {
            let mut text = format!("web: {}", texts.join("; "));
            erasure.apply(&[], &mut text);
            quoted.lock().unwrap().push(text);
            Box::pin(std::future::ready(outcome.clone()))
        }));
    };
    let query = r#"{} |~ "ann|forged""#;
    let delete = async || members.member(0).delete(&Principal::Member, all(query)).await;

    connect(0, Ok(()));
    connect(1, Ok(()));
    connect(2, Err("the disk hangs".into()));
    assert!(matches!(delete().await, Err(Error::InDoubt(_))));
    assert_eq!(members.query(all("{}")).await.page.len(), 3);

    members.restart(2);
    connect(2, Ok(()));
    assert_eq!(delete().await.unwrap().deleted, 2);
    assert_eq!(*quoted.lock().unwrap(), ["web: (deleted); ERROR no card for bob"; 6]);
}

#[tokio::test]
async fn a_search_of_large_files_finds_any_part_of_a_word() {
    let members = Members::start();
    let mut texts = vec!["an ordinary line of some length, 12345"; 60_000];
    texts[40_000] = "Deadlock 4711 余额不足";
    members.member(0).ingest(lines("shop", "web", 0, &texts)).await.unwrap();
    members.member(0).flush().await.unwrap();

    for (text, count) in
        [("eadloc", 1), ("k 4711 余", 1), ("deadlock", 0), ("k 4712", 0), ("De", 1)]
    {
        let answer = members.query(all(&format!("{{}} |= {text:?}"))).await;
        assert_eq!((answer.page.len(), gaps(answer)), (count, Vec::new()), "{text}");
    }
}
