//! Tests block compatibility with Prometheus's tools in both directions.

#[path = "it/common/mod.rs"]
mod common;

use common::{Model, Store, program};
use std::fmt::Write;
use std::path::Path;
use std::process::Command;
use synod_base::Rng;
use synod_promql::{Labels, Matcher, Sample};
use synod_testkit::scaled;
use synod_tsdb::{Block, Chunk, FileReader, Limits, ReadAt};

const HOUR: i64 = 3_600_000;
/// A multiple of two hours.
const BEGIN: i64 = 1_700_000_000_000 / (2 * HOUR) * (2 * HOUR);

fn promtool(args: &[&str]) -> String {
    let run = Command::new(program("promtool")).args(args).output().expect("promtool runs");
    let out = String::from_utf8_lossy(&run.stdout);
    let err = String::from_utf8_lossy(&run.stderr);
    assert!(run.status.success(), "{args:?}: {out}{err}");
    assert!(!err.contains("error"), "{args:?}: {err}");
    out.into_owned()
}

fn labels(n: u64) -> Labels {
    let job = if n.is_multiple_of(2) { "even" } else { "odd \"ö\"" };
    Labels::new([("__name__", "m"), ("job", job), ("instance", &format!("host-{n}"))])
}

/// Generates 12 hours of samples for 20 series, about one every 15 seconds.
fn samples(mut take: impl FnMut(Labels, i64, f64)) {
    let mut rng = Rng::new(1);
    for round in 0..12 * 240 {
        for n in 0..20 {
            let timestamp_ms = BEGIN + round * 15_000 + rng.below(40) as i64;
            let value = match n % 4 {
                0 => (round * 17) as f64,
                1 => 1.0,
                2 => rng.below(1_000) as f64 / 8.0,
                _ => f64::from_bits(rng.below(1 << 62)),
            };
            take(labels(n), timestamp_ms, value);
        }
    }
}

/// Parses the output of `promtool tsdb dump` into a model.
fn parse_dump(directory: &str) -> Model {
    let mut model = Model::new();
    for line in promtool(&["tsdb", "dump", directory]).lines() {
        let (name, rest) = line.rsplit_once("} ").unwrap();
        let (value, at) = rest.split_once(' ').unwrap();
        let pairs = synod_promql::parse_selector(&format!("{name}}}")).unwrap();
        let labels = Labels::new(pairs.iter().map(|m| (&*m.name, &*m.value)));
        let value: f64 = value.parse().unwrap();
        let timestamp_ms = at.parse().unwrap();
        let previous = model.entry(labels).or_default().insert(timestamp_ms, value.to_bits());
        assert_eq!(previous, None, "{line}");
    }
    model
}

#[test]
fn promtool_reads_our_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let directory = dir.path().to_str().unwrap();
    // Late samples create blocks that overlap others until compaction.
    let limits = Limits { out_of_order: 13 * HOUR, ..Limits::default() };
    let store = Store::real(dir.path(), limits);
    let mut model = Model::new();
    samples(|labels, at, value| {
        store.append(&labels, at, value).expect("the sample is accepted");
        model.entry(labels).or_default().insert(at, value.to_bits());
    });
    assert_eq!(store.cut().expect("the head is cut into blocks"), 5);
    // Append a late sample, and one new enough to make the next cut due.
    store.append(&labels(3), BEGIN + 7_777, 0.5).expect("the sample is accepted");
    model.entry(labels(3)).or_default().insert(BEGIN + 7_777, 0.5f64.to_bits());
    let end = BEGIN + 14 * HOUR;
    store.append(&labels(0), end, 2.0).expect("the sample is accepted");
    assert_eq!(store.cut().expect("the head is cut into blocks"), 1);
    let blocks = store.blocks.all();
    assert_eq!(blocks.len(), 7);
    assert_eq!(parse_dump(directory), model);

    while store.compact().expect("the blocks are compacted") > 0 {}
    let blocks = store.blocks.all();
    let listed = promtool(&["tsdb", "list", directory]);
    for block in blocks.iter() {
        let meta = block.meta();
        let line = listed.lines().find(|l| l.starts_with(&meta.ulid));
        let line = line.unwrap_or_else(|| panic!("{} is not listed:\n{listed}", meta.ulid));
        let stats = meta.stats;
        for number in [stats.samples, stats.chunks, stats.series] {
            let message = line.split_whitespace().any(|word| word == number.to_string());
            assert!(message, "{line}: {stats:?}");
        }
    }
    assert_eq!(blocks.len(), listed.lines().count() - 1, "{listed}");
    assert_eq!(parse_dump(directory), model);
    let analysis = promtool(&["tsdb", "analyze", directory, &blocks[0].meta().ulid]);
    for part in ["Series: 20\n", "Label names: 3", "20 __name__=m", "20 instance\n", "2 job\n"] {
        assert!(analysis.contains(part), "{part}:\n{analysis}");
    }
    let found =
        promtool(&["tsdb", "dump", directory, "--match", "{instance=~\"host-1.\", job!=\"even\"}"]);
    assert!(found.contains("host-11") && !found.contains("host-12"), "{found}");
}

#[test]
fn promtool_reads_blocks_after_pack_and_unpack() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let out = dir.path().join("out");
    let model = create_blocks(dir.path());
    let before = dir.path().join("before");
    common::copy(&data, &before);
    let store = Store::real(&data, Limits::default());
    let bytes = store.blocks.bytes();
    // Prometheus's blocks pack losslessly too, and its tools skip packed blocks.
    assert_eq!(
        store.pack().expect("the blocks are packed"),
        store.blocks.all().len(),
        "{:?}",
        store.events()
    );
    assert!(store.blocks.bytes() < bytes);
    assert_eq!(store.select_all(), model);
    assert_eq!(promtool(&["tsdb", "list", data.to_str().unwrap()]).lines().count(), 1);
    for block in store.blocks.all().iter() {
        synod_tsdb::unpack(block.dir(), &out).expect("the block is unpacked");
        let name = &block.meta().ulid;
        for file in common::files(&before.join(name)) {
            let counterpart = out.join(file.strip_prefix(&before).unwrap());
            assert!(
                std::fs::read(&file).expect("the data is readable")
                    == std::fs::read(&counterpart).expect("the data is readable")
            );
        }
    }
    std::fs::create_dir(out.join("wal")).unwrap();
    assert_eq!(parse_dump(out.to_str().unwrap()), model);
}

fn create_blocks(dir: &Path) -> Model {
    let mut text = String::from("# TYPE m gauge\n");
    let mut model = Model::new();
    let mut by_series = std::collections::BTreeMap::<Labels, Vec<(i64, f64)>>::new();
    samples(|labels, at, value| by_series.entry(labels).or_default().push((at, value)));
    for (labels, samples) in by_series {
        let name = labels.to_string().replace(", ", ",");
        for (at, value) in samples {
            writeln!(text, "{name} {value:e} {}.{:03}", at / 1_000, at % 1_000).unwrap();
            model.entry(labels.clone()).or_default().insert(at, value.to_bits());
        }
    }
    text.push_str("# EOF\n");
    std::fs::write(dir.join("text"), text).unwrap();
    let input = dir.join("text");
    let output = dir.join("data");
    let input = input.to_str().unwrap();
    let output = output.to_str().unwrap();
    promtool(&["tsdb", "create-blocks-from", "openmetrics", input, output]);
    model
}

#[test]
fn store_reads_prometheus_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let model = create_blocks(dir.path());
    let data = dir.path().join("data");
    let store = Store::real(&data, Limits::default());
    assert!(store.blocks.all().len() >= 6, "{:?}", store.events());
    assert_eq!(store.select_all(), model);
    let theirs = store.blocks.bytes();
    let ours = bytes_of_ours(&model);
    assert!(ours <= theirs, "{ours} bytes, where Prometheus needs {theirs}");
    let matcher = Matcher::new("instance", "=~", "host-1.").unwrap();
    let found = store.select(std::slice::from_ref(&matcher), BEGIN, BEGIN + HOUR);
    assert_eq!(found.expect("the data is intact").len(), 10);
    // Our blocks continue where Prometheus's end, and compaction merges Prometheus's blocks into
    // ours.
    assert!(store.append(&labels(0), BEGIN, 1.0).is_err());
    while store.compact().expect("the blocks are compacted") > 0 {}
    assert!(store.blocks.all().len() < 6);
    assert_eq!(store.select_all(), model);
    assert_eq!(parse_dump(data.to_str().unwrap()), model);
}

/// Writes the 12 hours of samples into our own blocks.
fn write_blocks(directory: &Path) -> Store {
    let store = Store::real(directory, Limits::default());
    samples(|labels, at, value| {
        store.append(&labels, at, value).expect("the sample is accepted");
    });
    // Append a sample new enough that all 12 hours are cut into blocks.
    store.append(&labels(0), BEGIN + 16 * HOUR, 1.0).expect("the sample is accepted");
    store.cut().expect("the head is cut into blocks");
    store
}

/// Returns the size of the same samples in our blocks.
fn bytes_of_ours(model: &Model) -> u64 {
    let dir = tempfile::tempdir().unwrap();
    let store = write_blocks(dir.path());
    let count: u64 = store.blocks.all().iter().map(|b| b.meta().stats.samples).sum();
    assert_eq!(count as usize, model.values().map(|samples| samples.len()).sum::<usize>());
    store.blocks.bytes()
}

/// Sends an HTTP/1.0 POST to a local port and returns the response.
fn post(port: u16, path: &str) -> std::io::Result<String> {
    use std::io::{Read, Write};
    let mut connection = std::net::TcpStream::connect(("127.0.0.1", port))?;
    write!(connection, "POST {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer)?;
    Ok(answer)
}

#[test]
fn prometheus_reads_our_blocks_and_its_deletions_persist() {
    let dir = tempfile::tempdir().unwrap();
    drop(write_blocks(&dir.path().join("data")));
    let mut model = Model::new();
    samples(|labels, at, value| {
        model.entry(labels).or_default().insert(at, value.to_bits());
    });
    std::fs::write(dir.path().join("prometheus.yml"), "global: {}\n").unwrap();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    drop(listener);
    let mut server = Command::new(program("prometheus"))
        .current_dir(dir.path())
        .args([
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=data",
            "--web.enable-admin-api",
        ])
        .args(["--storage.tsdb.retention.time=100y", "--log.level=error"])
        .arg(format!("--web.listen-address=127.0.0.1:{port}"))
        .spawn()
        .expect("prometheus starts");
    let from = BEGIN / 1_000 + 3_000;
    let to = BEGIN / 1_000 + 9_000;
    let delete = format!(
        "/api/v1/admin/tsdb/delete_series?match[]=m%7Binstance=%22host-3%22%7D&start={from}&end={to}"
    );
    let count = format!(
        "/api/v1/query?query=sum(count_over_time(m[13h]))&time={}",
        (BEGIN + 12 * HOUR + HOUR / 2) / 1_000
    );
    let started = std::time::Instant::now();
    let (counted, deleted) = loop {
        match post(port, &count) {
            Ok(answer) if answer.contains("success") => {
                break (answer, post(port, &delete).unwrap());
            }
            _ if started.elapsed() > scaled(std::time::Duration::from_secs(30)) => {
                break (String::new(), String::new());
            }
            _ => std::thread::sleep(std::time::Duration::from_millis(100)),
        }
    };
    server.kill().unwrap();
    server.wait().unwrap();
    let total: usize = model.values().map(|samples| samples.len()).sum();
    assert!(counted.contains(&format!("\"{total}\"]")), "{total}: {counted}");
    assert!(deleted.contains(" 204 "), "{deleted}");
    let samples = model.get_mut(&labels(3)).unwrap();
    let before = samples.len();
    samples.retain(|at, _| !(from * 1_000..=to * 1_000).contains(at));
    assert!(samples.len() < before);
    let store = Store::real(&dir.path().join("data"), Limits::default());
    assert_eq!(store.select_all(), model);
    while store.compact().expect("the blocks are compacted") > 0 {}
    assert_eq!(store.select_all(), model, "compacted");
}

#[test]
fn chunk_encoding_matches_prometheus_byte_for_byte() {
    let dir = tempfile::tempdir().unwrap();
    create_blocks(dir.path());
    let store = Store::real(&dir.path().join("data"), Limits::default());
    let mut compared = 0;
    for block in store.blocks.all().iter() {
        let block = Block::open(block.dir()).expect("the stored data opens");
        let file = FileReader::open(&block.dir().join("chunks/000001")).unwrap();
        let mut offset = 8;
        while offset < file.len() {
            let mut head = [0; 3];
            file.read_at(offset, &mut head).unwrap();
            // A length of one or two bytes, the encoding, the data, a checksum.
            let (len, prefix) = match head[0] {
                low @ 0..0x80 => (usize::from(low), 1),
                low => (usize::from(low & 0x7f) | usize::from(head[1]) << 7, 2),
            };
            let mut theirs = vec![0; len];
            file.read_at(offset + prefix + 1, &mut theirs).unwrap();
            let samples: Vec<Sample> = synod_tsdb::samples(&theirs).expect("the data is intact");
            let mut ours = Chunk::new(samples[0]);
            samples[1..].iter().for_each(|sample| ours.push(*sample));
            assert_eq!(ours.data(), theirs, "{samples:?}");
            offset += prefix + 1 + len as u64 + 4;
            compared += 1;
        }
        assert_eq!(offset, file.len());
    }
    assert!(compared > 300, "{compared}");
}
