//! Fuzzes the monitor's inputs: scraped metrics, queries, rules, writes, pushes and on-disk data.

use super::{CORNERS, MUTANTS, entries, run, run_some};
use std::sync::Arc;
use synod_base::Rng;
use synod_wal::Journal;

#[test]
fn fuzz_queries_and_scraped_metrics() {
    let queries = [
        "sum by (job) (rate(http_requests_total{code=~\"5..\"}[5m] offset 1h)) > bool 0.5",
        "a * on (x, y) group_left (z) b or -c ^ 2 unless {__name__=~\"m.*\"} @ 12.5",
        "max_over_time(deriv(m[1h30m])[1d:5m] @ end()) and absent(up{job=\"a\\n\"})",
        "histogram_quantile(0.9, h_bucket) + label_replace(a, \"b\", \"$1\", 'c', `(.*)`)",
    ];
    let seeds: Vec<_> = queries.iter().map(|q| q.as_bytes().to_vec()).collect();
    run("query", &seeds, entries::query);
    let pages = [
        "# HELP a Things.\n# TYPE a counter\na{b=\"c\",d=\"\\\"\"} 1.5 1500\nx +Inf\n",
        "# TYPE h histogram\nh_bucket{le=\"0.1\"} 3 # {t=\"x\"} 0.05\nh_count 3 1.5\n# EOF\n",
    ];
    let seeds: Vec<_> = pages.iter().map(|p| p.as_bytes().to_vec()).collect();
    run("page", &seeds, entries::page);
}

/// Returns a small block's index, and one group of its packed chunks.
fn block_parts() -> (Vec<u8>, Vec<u8>) {
    let dir = tempfile::tempdir().unwrap();
    let range = 1_000;
    let limits = synod_tsdb::Limits { block_range: range, ..synod_tsdb::Limits::default() };
    let mut head = synod_tsdb::Head::new(limits);
    let mut put = |n: u32, at: i64| {
        let labels = [("__name__", "m"), ("job", "j"), ("n", &format!("{n}"))];
        let id = head.series(&synod_promql::Labels::new(labels)).expect("within the limit");
        let value = f64::from(n * (at as u32 % 7)) / 10.0;
        head.append(id, synod_promql::Sample { timestamp_ms: at, value }).unwrap();
    };
    for at in [1, 2, 500, 501, 502, 509, 515] {
        (0..90).for_each(|n| put(n, at));
    }
    // This sample is late enough that a block is due to be cut.
    put(0, 2_900);
    let files = Arc::new(synod_tsdb::OsFileSystem);
    let blocks = synod_tsdb::BlockSet::open(dir.path(), files, 1, Box::new(|_| {}));
    let blocks = blocks.unwrap();
    blocks.cut(&std::sync::RwLock::new(head), 1).unwrap().unwrap();
    let index = std::fs::read(blocks.all()[0].dir().join("index")).unwrap();
    let limits = synod_tsdb::Limits { pack_after: 1, ..limits };
    assert!(blocks.pack(&limits, i64::MAX).unwrap());
    let packed = std::fs::read(blocks.all()[0].dir().join("packed")).unwrap();
    // The group is followed by its checksum, the table, and the table's length and checksum.
    let (rest, _) = packed.split_last_chunk::<4>().unwrap();
    let (rest, table) = rest.split_last_chunk::<8>().unwrap();
    let end = rest.len() - u64::from_be_bytes(*table) as usize - 4;
    (index, packed[8..end].to_vec())
}

#[test]
fn fuzz_block_indexes_and_chunks() {
    let (index, packed) = block_parts();
    run("block_index", std::slice::from_ref(&index), entries::block_index);
    run("packed", std::slice::from_ref(&packed), entries::packed);
    let mut rng = Rng::new(4);
    let chunks: Vec<Vec<u8>> = [1u64, 20, 1 << 62]
        .iter()
        .map(|noise| {
            let value = |rng: &mut Rng| f64::from_bits(rng.below(*noise));
            let first =
                synod_promql::Sample { timestamp_ms: 1_700_000_000_000, value: value(&mut rng) };
            let mut chunk = synod_tsdb::Chunk::new(first);
            for round in 1..50 {
                let timestamp_ms =
                    first.timestamp_ms + round * 15_000 + rng.below(*noise % 4_000 + 1) as i64;
                chunk.push(synod_promql::Sample { timestamp_ms, value: value(&mut rng) });
            }
            chunk.data().to_vec()
        })
        .collect();
    run("chunk", &chunks, entries::chunk);
}

/// Returns the ranges of an index that are followed by a checksum.
fn summed_parts(index: &[u8]) -> Vec<std::ops::Range<usize>> {
    let number = |at: usize| u32::from_be_bytes(index[at..at + 4].try_into().unwrap()) as usize;
    let toc = index.len() - 52;
    let table = number(toc + 44);
    let mut parts = vec![9..9 + number(5), table + 4..table + 4 + number(table), toc..toc + 48];
    let read = synod_tsdb::IndexReader::open(index.to_vec()).unwrap();
    for series in read.all_postings().expect("the data is intact") {
        // Entries here are shorter than 128 bytes.
        let offset = series as usize * 16;
        parts.push(offset + 1..offset + 1 + usize::from(index[offset]));
    }
    parts
}

#[test]
fn fuzz_block_index_with_valid_checksums() {
    let (index, _) = block_parts();
    let parts = summed_parts(&index);
    let mut rng = Rng::new(3);
    let mut accepted = 0;
    for i in 0..MUTANTS / 10 {
        // Mutate the tables as often as all series combined.
        let part_count = if rng.below(2) == 0 { 3 } else { parts.len() as u64 };
        let part = parts[rng.below(part_count) as usize].clone();
        let mut mutant = index.clone();
        for _ in 0..rng.between(1, 3) {
            let offset = part.start + rng.below(part.len() as u64) as usize;
            mutant[offset] = match rng.below(3) {
                0 => CORNERS[rng.below(8) as usize],
                1 => mutant[offset].wrapping_add(1),
                _ => mutant[offset] ^ 1 << rng.below(8),
            };
        }
        let sum = synod_base::crc32c(&mutant[part.clone()]).to_be_bytes();
        mutant[part.end..part.end + 4].copy_from_slice(&sum);
        let done = std::panic::catch_unwind(|| entries::block_index(&mutant));
        accepted += usize::from(done.unwrap_or_else(|_| panic!("mutant {i} of {part:?}")));
    }
    println!("index, summed anew: {accepted} of {} are accepted", MUTANTS / 10);
    assert!(accepted > 0 && accepted < MUTANTS / 10, "{accepted}");
}

#[test]
fn fuzz_templates_and_rules() {
    let templates = [
        "{{ $labels.instance }} of {{ .Labels.job | toUpper }}: {{ printf \"%.2f%%\" $value }}",
        "{{ range $i, $s := query \"up\" | sortByLabel \"job\" }}{{ if $i }},{{ else }}-{{ end }}{{ .Value }}{{ end }}",
        "{{- with query `up` }}{{ . | first | value | humanizeDuration }}{{ else }}{{ $externalLabels.x }}{{ end -}}",
        "{{ define \"t\" }}{{ .arg0 }}{{ end }}{{ template \"t\" (args 1 2.5) }}{{ $x := 1 }}{{ $x = 2 }}{{/* c */}}",
        "{{ range 9 }}{{ if and (lt . 5) (not false) }}{{ continue }}{{ end }}{{ slice \"abc\" 1 }}{{ break }}{{ end }}",
    ];
    let seeds: Vec<_> = templates.iter().map(|t| t.as_bytes().to_vec()).collect();
    run("template", &seeds, entries::template);
    let rules = [
        "groups:\n- name: g\n  interval: 1m\n  rules:\n  - {record: 'a:b', expr: sum(x), labels: {c: d}}\n",
        "groups:\n- name: g\n  limit: 5\n  rules:\n  - alert: A\n    expr: absent(up) > 0\n    for: 5s\n    keep_firing_for: 1m\n    annotations:\n      s: '{{ $value | humanize }}'\n",
    ];
    let seeds: Vec<_> = rules.iter().map(|r| r.as_bytes().to_vec()).collect();
    run("rules", &seeds, entries::rules);
    let tests = [
        "rule_files: [a.yml]\ntests:\n- interval: 1m\n  input_series:\n  - {series: 'up{a=\"b\"}', values: '1+2x3 _x2 stale'}\n",
        "tests:\n- alert_rule_test: [{eval_time: 5m, alertname: A, exp_alerts: [{exp_labels: {a: b}}]}]\n  promql_expr_test: [{expr: up, eval_time: 1m, exp_samples: [{labels: up, value: 1}]}]\n",
    ];
    let seeds: Vec<_> = tests.iter().map(|t| t.as_bytes().to_vec()).collect();
    run("rule_tests", &seeds, entries::rule_tests);
}

/// Encodes a protobuf message or string field. The next two helpers encode integers and floats.
fn part(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let mut out = vec![tag << 3 | 2];
    prost::encoding::encode_varint(body.len() as u64, &mut out);
    [out, body].concat()
}

fn varint_field(tag: u8, value: u64) -> Vec<u8> {
    let mut out = vec![tag << 3];
    prost::encoding::encode_varint(value, &mut out);
    out
}

fn float(tag: u8, value: f64) -> Vec<u8> {
    [&[tag << 3 | 1][..], &value.to_le_bytes()].concat()
}

/// Ingestion requests, each prefixed with a byte that selects its format.
#[test]
fn fuzz_remote_write_and_otlp() {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.expect("the clock is after 1970").as_millis() as u64;
    let sample = part(2, &[&float(1, 1.5), &varint_field(2, now)]);
    // Count, sum, schema, zero threshold, zero count, spans, deltas and timestamp.
    let native = [
        &varint_field(1, 5)[..],
        &float(3, 7.5),
        &varint_field(4, 2),
        &float(5, 0.001),
        &varint_field(6, 1),
        &part(11, &[&varint_field(1, 2), &varint_field(2, 2)]),
        &part(12, &[&[2, 4]]),
        &varint_field(15, now),
    ]
    .concat();
    let label = |name: &str, value: &str| {
        part(1, &[&part(1, &[name.as_bytes()]), &part(2, &[value.as_bytes()])])
    };
    let exemplar = part(3, &[&label("trace", "t"), &float(2, 1.0), &varint_field(3, now)]);
    let metadata = part(3, &[&varint_field(1, 1), &part(2, &[b"m"]), &part(4, &[b"Things."])]);
    let first = [
        part(1, &[&label("__name__", "m"), &label("a", "b"), &sample, &exemplar]),
        part(1, &[&label("__name__", "h"), &part(4, &[&native])]),
        metadata,
    ]
    .concat();
    let symbols = ["", "__name__", "m2", "a", "b", "Help."].map(|s| part(4, &[s.as_bytes()]));
    let exemplar = part(4, &[&part(1, &[&[3, 4]]), &float(2, 1.0), &varint_field(3, now)]);
    let metadata = part(5, &[&varint_field(1, 1), &varint_field(3, 5)]);
    let series = part(5, &[&part(1, &[&[1, 2, 3, 4]]), &sample, &exemplar, &metadata]);
    let natives = part(5, &[&part(1, &[&[1, 3]]), &part(3, &[&native])]);
    let second = [symbols.concat(), series, natives].concat();
    let packed = synod_monitor::encode_write_request([(
        synod_promql::Labels::new([("__name__", "m3"), ("a", "b")]),
        vec![(now as i64, 1.0), (now as i64 + 1, 2.0)],
    )]);
    let time_bytes = (now * 1_000_000).to_le_bytes();
    let point = part(1, &[&[3 << 3 | 1], &time_bytes, &float(4, 0.5)]);
    let attribute = part(1, &[&part(1, &[b"service.name"]), &part(2, &[&part(1, &[b"s"])])]);
    let gauge = part(2, &[&part(1, &[b"load"]), &part(5, &[&point])]);
    let otlp = part(1, &[&part(1, &[&attribute]), &part(2, &[&gauge])]);
    let json = format!(
        "{{\"resourceMetrics\": [{{\"resource\": {{\"attributes\": [{{\"key\": \"service.name\", \"value\": \
         {{\"stringValue\": \"s\"}}}}]}}, \"scopeMetrics\": [{{\"metrics\": [{{\"name\": \"n\", \"sum\": \
         {{\"isMonotonic\": true, \"aggregationTemporality\": 1, \"dataPoints\": [{{\"timeUnixNano\": \
         \"{now}000000\", \"asInt\": \"7\"}}]}}}}, {{\"name\": \"e\", \"exponentialHistogram\": \
         {{\"aggregationTemporality\": 2, \"dataPoints\": [{{\"timeUnixNano\": \"{now}000000\", \"count\": 6, \
         \"sum\": 9.5, \"scale\": 0, \"zeroCount\": 1, \"positive\": {{\"offset\": -1, \"bucketCounts\": \
         [2, 3]}}}}]}}}}]}}]}}]}}"
    );
    let seeds = [(0, first), (1, second), (2, packed.to_vec()), (3, otlp), (4, json.into_bytes())];
    run("written", &seeds.map(|(kind, body)| [&[kind], &body[..]].concat()), entries::written);
}

/// Pushgateway groups in both text formats and in protobuf.
#[test]
fn fuzz_pushgateway_bodies() {
    let metric =
        part(4, &[&part(1, &[&part(1, &[b"l"]), &part(2, &[b"v"])]), &part(3, &[&float(1, 2.5)])]);
    let family = [&part(1, &[b"c"])[..], &part(2, &[b"h"]), &varint_field(3, 0), &metric].concat();
    let bodies = [
        b"\0# TYPE took histogram\ntook_bucket{le=\"+Inf\"} 2\ntook_sum 5\ntook_count 2\ndone{l=\"1\"} 3\n".to_vec(),
        b"\x01# TYPE a counter\na_total{b=\"c\"} 1.5\n# EOF\n".to_vec(),
        [&[2, family.len() as u8][..], &family].concat(),
    ];
    run("pushed", &bodies, entries::pushed);
}

#[test]
fn fuzz_monitor_configs() {
    let texts = [
        "global: {scrape_interval: 15s, external_labels: {a: b}}\nscrape_configs:\n- job_name: x\n  \
         metrics_path: /m\n  static_configs:\n  - targets: ['a:1', b]\n    labels: {c: d}\n  \
         relabel_configs:\n  - {source_labels: [c], regex: '(.*)x', target_label: e, replacement: $1}\n",
        "alerting:\n  alertmanagers: [{static_configs: [{targets: ['a:9093']}]}]\nremote_write:\n- url: \
         http://a/w\n  queue_config: {max_samples_per_send: 10}\n  basic_auth: {username: u, password: p}\n",
        "scrape_configs:\n- job_name: y\n  scheme: https\n  tls_config: {insecure_skip_verify: true}\n  \
         http_sd_configs: [{url: 'http://a/sd', refresh_interval: 1m}]\n  sample_limit: 5\n",
    ];
    run("config", &texts.map(|text| text.as_bytes().to_vec()), entries::config);
}

/// The monitor's on-disk data: log records and files of full chunks.
#[test]
fn fuzz_series_log_and_chunk_files() {
    let records = [2, 300].map(|samples| {
        let (_, disk) = entries::monitored(samples);
        let (_, found) = Journal::open(disk, 0, entries::log_options()).unwrap();
        found.records[0].bytes.to_vec()
    });
    // Use fewer mutations, because each opens a log with threads and files.
    run_some(MUTANTS / 10, "series_record", &records, entries::series_record);
    let (head, _) = entries::monitored(300);
    let dir = tempfile::tempdir().unwrap();
    let mut spill = synod_tsdb::ChunkSpiller::open(dir.path()).unwrap();
    assert!(spill.run(&std::sync::RwLock::new(head)).unwrap() > 0, "chunks are full");
    let file = std::fs::read_dir(dir.path()).unwrap().next().unwrap();
    let file = std::fs::read(file.unwrap().path()).unwrap();
    run_some(MUTANTS / 40, "chunk_file", &[file], entries::chunk_file);
}
