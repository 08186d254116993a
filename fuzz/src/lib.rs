//! Fuzz entry points for every parser of untrusted bytes from a disk, a peer or a client. Each
//! accepts any input, must not panic, and returns whether the input was valid. Valid input must
//! also satisfy the parser's invariants.

pub mod applications;

use bytes::{Bytes, BytesMut};
use http::Request;
use prost::Message;
use std::future::Future;
use std::path::Path;
use std::pin::pin;
use std::sync::OnceLock;
use std::task::{Context, Poll, Waker};
use synod_api_proto::etcdserverpb as pb;
use synod_consensus::RecordView;
use synod_kv_replica::PeerMessage;
use synod_kv_runtime::wire;
use synod_kv_state::{
    Command, KeyRange, MemStore, REVISION_BUMP, RangeRequest, SnapshotReader, StateLimits,
    StateMachine, Store,
};
use synod_wal::{
    Disk, Journal, JournalOptions, MARK_FILE, MemDisk, SEGMENT_HEADER_LEN, segment_name,
};

/// The node whose journal [`storage::journal_writer`] opens.
pub const NODE: u64 = 7;
/// The journal's segment size in bytes.
pub const SEGMENT: u64 = 4_096;
/// etcd's limit on the operations in a transaction.
const TXN_OPS_MAX: usize = 128;

/// Returns the options of the fuzzed journals.
pub fn options() -> JournalOptions {
    JournalOptions { segment_bytes: SEGMENT, spares_max: 1 }
}

/// Opens the bytes as a journal's only segment. If that succeeds, the journal must accept an
/// append, and reopen with its old records and the new one.
pub fn journal(data: &[u8]) -> bool {
    let mut disk = MemDisk::default();
    let len = data.len().max(SEGMENT_HEADER_LEN) as u64;
    let name = segment_name(1);
    disk.create(&name, len.max(SEGMENT)).expect("memory");
    disk.write_at(&name, 0, data).expect("memory");
    disk.sync(&name).expect("memory");
    let Ok((mut journal, found)) = Journal::open(disk, NODE, options()) else { return false };
    let more = b"one more".as_slice();
    journal.append(std::iter::once((3, more))).expect("an open journal takes records");
    let (_, again) = Journal::open(journal.into_disk(), NODE, options()).expect("open succeeds");
    let bytes = |r: &[synod_wal::Record]| r.iter().map(|r| r.bytes.clone()).collect::<Vec<_>>();
    let mut before = bytes(&found.records);
    let after = bytes(&again.records);
    before.push(Bytes::from_static(more));
    assert_eq!(before, after, "the journal lost or made up records");
    !found.records.is_empty()
}

/// Decodes the bytes as the payload of a journal record.
pub fn record(data: &[u8]) -> bool {
    let Ok(view) = RecordView::decode(Bytes::copy_from_slice(data)) else { return false };
    // Format it as `synod journal` does.
    let (_, _) = (view.last_index(), view.to_string());
    true
}

/// Decodes the bytes as the frames and messages of a peer connection.
pub fn frames(data: &[u8]) -> bool {
    let mut buffer = BytesMut::from(data);
    let mut whole = 0;
    while let Ok(Some((_, payload))) = wire::take_frame(&mut buffer) {
        message(&payload);
        whole += 1;
    }
    assert!(buffer.len() <= data.len());
    whole > 0
}

/// Decodes the bytes as a peer message, which must survive a round trip.
pub fn message(data: &[u8]) -> bool {
    let Ok(message) = PeerMessage::decode(Bytes::copy_from_slice(data)) else { return false };
    let mut again = Vec::new();
    message.encode(&mut again);
    assert_eq!(PeerMessage::decode(again.into()), Ok(message), "a message changed on its way");
    true
}

/// Decodes the bytes as a snapshot stream, in pieces whose size is set by the first byte. A
/// complete snapshot must be restored as by `synod snapshot restore`, or be refused.
pub fn snapshot(data: &[u8]) -> bool {
    let Some((first, data)) = data.split_first() else { return false };
    let mut store = MemStore::new();
    store.stage_begin().expect("memory");
    let mut reader = SnapshotReader::new();
    let mut read = 0;
    for piece in data.chunks(usize::from(*first) + 1) {
        match reader.feed(piece) {
            Ok(pairs) => {
                read += pairs.iter().map(|(_, k, v)| k.len() + v.len()).sum::<usize>();
                store.stage_put(pairs).expect("memory");
            }
            Err(e) => {
                assert!(e.offset <= data.len() as u64, "{e}");
                return false;
            }
        }
    }
    assert!(read <= data.len(), "more was read than there is");
    if reader.finish().is_err() {
        return false;
    }
    store.stage_swap().expect("memory");
    let Ok(mut state) = StateMachine::open(store, StateLimits::default()) else { return false };
    // Any of these calls may detect the corruption and return an error.
    state.rebase(REVISION_BUMP, 1, 1, Vec::new());
    let _ = state.commit();
    let published = state.reader().published();
    let everything = KeyRange { key: Bytes::from_static(&[0]), end: Bytes::from_static(&[0]) };
    let _ = published.history(1, i64::MAX, &everything, usize::MAX, true);
    let _ = published.range(&RangeRequest { range: everything, ..RangeRequest::default() });
    let _ = published.leases();
    published.hash().is_ok()
}

/// Decodes the bytes as a log command, which must survive a round trip and be applicable to a
/// state.
pub fn command(data: &[u8]) -> bool {
    let Ok(command) = Command::decode(Bytes::copy_from_slice(data)) else { return false };
    assert_eq!(Command::decode(command.encode()).as_ref(), Ok(&command), "it changed on its way");
    let mut state = StateMachine::open(MemStore::new(), StateLimits::default()).expect("memory");
    let _ = state.apply(1, 1, &command).expect("memory");
    state.commit().expect("memory");
    true
}

/// Decodes the bytes as a ZooKeeper request.
pub fn zookeeper(data: &[u8]) -> bool {
    synod_api_zookeeper::is_request(Bytes::copy_from_slice(data))
}

/// Decodes the bytes as a client's transaction, which covers all other KV requests. A valid one is
/// then checked like any other command.
pub fn txn(data: &[u8]) -> bool {
    let Ok(request) = pb::TxnRequest::decode(data) else { return false };
    let Ok(made) = synod_api_etcd::txn_request(request, TXN_OPS_MAX) else { return false };
    assert!(
        command(&Command::Txn(made).encode()),
        "a checked transaction cannot be read from the log"
    );
    true
}

/// Decodes the bytes as a client's stream. The first byte selects the kind of stream.
pub fn stream(data: &[u8]) -> bool {
    fn split<M: Message + Default + PartialEq + std::fmt::Debug>(data: &[u8]) -> bool {
        let Ok(all) = synod_api_etcd::split_messages::<M>(data.into()) else { return false };
        for message in &all {
            let again = M::decode(&message.encode_to_vec()[..]);
            assert_eq!(again.as_ref(), Ok(message), "a request changed on its way");
        }
        !all.is_empty()
    }
    match data.split_first() {
        Some((0, rest)) => split::<pb::WatchRequest>(rest),
        Some((1, rest)) => split::<pb::LeaseKeepAliveRequest>(rest),
        Some((2, rest)) => split::<pb::LeaseGrantRequest>(rest),
        _ => false,
    }
}

/// Uses the first line as a path of the JSON gateway, and the rest as the request body. An accepted
/// body must yield complete messages.
pub fn json(data: &[u8]) -> bool {
    let Some(end) = data.iter().position(|b| *b == b'\n') else { return false };
    let Ok(path) = std::str::from_utf8(&data[..end]) else { return false };
    let Some(mut framed) = synod_api_etcd::json_to_frames(path, &data[end + 1..]) else {
        return false;
    };
    let mut count = 0;
    while let Some((head, rest)) = framed.split_first_chunk::<5>() {
        let [0, length @ ..] = *head else { panic!("a message is framed as compressed") };
        let length = u32::from_be_bytes(length) as usize;
        assert!(rest.len() >= length, "a message is cut off");
        framed = rest[length..].into();
        count += 1;
    }
    assert!(framed.is_empty() && count > 0);
    true
}

/// Uses the bytes as the segment list of a journal that has one segment with one record. If the
/// list matches, the journal must open and accept appends.
pub fn mark(data: &[u8]) -> bool {
    let (mut journal, _) = Journal::open(MemDisk::default(), NODE, options()).expect("memory");
    let record = b"a record".as_slice();
    journal.append(std::iter::once((3, record))).expect("memory");
    let mut disk = journal.into_disk();
    disk.remove(MARK_FILE).expect("memory");
    disk.create(MARK_FILE, data.len() as u64).expect("memory");
    disk.write_at(MARK_FILE, 0, data).expect("memory");
    let Ok((mut journal, found)) = Journal::open(disk, NODE, options()) else { return false };
    assert_eq!(found.records.len(), 1, "the journal lost or made up records");
    journal.append(std::iter::once((3, record))).expect("an open journal takes records");
    true
}

/// Parses the bytes as a PromQL query, which must survive formatting and parsing again.
pub fn query(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    let Ok(node) = synod_promql::parse(text) else { return false };
    let printed = node.to_string();
    let again = synod_promql::parse(&printed).map(|n| n.to_string());
    assert_eq!(again.as_deref(), Ok(&*printed), "{text:?} changed when it was printed");
    true
}

/// Parses the bytes as a scrape response, in both text formats.
pub fn page(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    let reads = |openmetrics| synod_monitor::parse(text, openmetrics, |_| Ok(()), |_, _, _| {});
    let plain = reads(false);
    let open = reads(true);
    plain.is_ok() || open.is_ok()
}

/// Opens the bytes as a block index. Every lookup in it must return a result or an error.
pub fn block_index(data: &[u8]) -> bool {
    let Ok(index) = synod_tsdb::IndexReader::open(data.to_vec()) else { return false };
    let names: Vec<String> = index.names().map(str::to_owned).collect();
    for name in &names {
        let _ = index.values(name, |_, _| {});
        let pattern = synod_promql::Matcher::new(name, "=~", ".+").expect("a pattern");
        let _ = index.select(&[pattern]);
    }
    index.all_postings().is_ok_and(|all| all.iter().all(|number| index.series(*number).is_ok()))
}

/// Decodes the bytes as a chunk, which must contain as many samples as it declares.
pub fn chunk(data: &[u8]) -> bool {
    let Ok(samples) = synod_tsdb::samples(data) else { return false };
    assert_eq!(samples.len(), usize::from(u16::from_be_bytes([data[0], data[1]])));
    true
}

/// Decodes the bytes as a group of packed chunks, without its checksum. Every chunk rebuilt from
/// the columns must be decodable.
pub fn packed(data: &[u8]) -> bool {
    let read = synod_tsdb::decode_group(data, |stored, encoding, chunk| {
        let whole = stored || encoding == 1 && synod_tsdb::samples(chunk).is_ok();
        assert!(whole, "columns gave a chunk that cannot be read: {chunk:?}");
    });
    read.is_ok()
}

/// An empty store.
struct Nothing;

impl synod_promql::SeriesSource for Nothing {
    fn select(
        &self,
        _: &[synod_promql::Matcher],
        _: i64,
        _: i64,
    ) -> Result<Vec<synod_promql::Series>, String> {
        Ok(Vec::new())
    }
}

impl synod_monitor_rules::RuleStorage for Nothing {
    fn append(&self, _: i64, _: &[(synod_promql::Labels, f64)]) -> usize {
        0
    }

    fn append_histograms(
        &self,
        _: i64,
        _: &[(synod_promql::Labels, std::sync::Arc<synod_promql::Histogram>)],
    ) -> usize {
        0
    }
}

/// Parses the bytes as an alert template, which must run within its limits.
pub fn template(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    let Ok(template) = synod_monitor_rules::Template::new(text) else { return false };
    let labels = synod_promql::Labels::new([("job", "a"), ("instance", "b:1")]);
    let context = synod_monitor_rules::TemplateContext {
        labels: &labels,
        value: 12.5,
        external_labels: &labels,
        external_url: "http://localhost/x",
        timestamp_ms: 1_500,
        source: &Nothing,
        limits: synod_promql::Limits::default(),
    };
    if let Ok(text) = template.expand(&context) {
        assert!(text.len() <= 256 << 10, "a template gave {} bytes", text.len());
    }
    true
}

/// Parses the bytes as a rule file, and evaluates it.
pub fn rules(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    let Ok(file) = synod_monitor_rules::RuleFile::parse(text) else { return false };
    for spec in file.groups {
        let mut group =
            synod_monitor_rules::RuleGroup::new(spec, "f", 1_000, 0, Default::default());
        group.eval(0, &Nothing);
        group.eval(1_000, &Nothing);
    }
    true
}

/// Parses the bytes as a file of rule unit tests.
pub fn rule_tests(data: &[u8]) -> bool {
    std::str::from_utf8(data)
        .is_ok_and(|text| synod_monitor_rules::unit::TestFile::parse(text).is_ok())
}

/// Decodes the bytes as a peer handshake (after the magic number), or as its response.
pub fn opening(data: &[u8]) -> bool {
    let read = |bytes: &[u8], is_answer| {
        let reading = pin!(wire::read_and_write(bytes, is_answer));
        let done = reading.poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(done) = done else { panic!("bytes that are there are waited for") };
        done.ok()
    };
    let mut any = false;
    for is_answer in [false, true] {
        let Some(written) = read(data, is_answer) else { continue };
        assert_eq!(read(&written, is_answer).as_ref(), Some(&written), "it changed on its way");
        any = true;
    }
    any
}

/// Parses the bytes as a `prometheus.yml`.
pub fn config(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    synod_monitor::config::Config::parse(text, Path::new("/no/such/folder")).is_ok()
}

/// Sends the bytes to the push gateway. The first byte selects the format.
pub fn pushed(data: &[u8]) -> bool {
    let Some((kind, body)) = data.split_first() else { return false };
    let kind = match kind {
        0 => "text/plain",
        1 => "application/openmetrics-text",
        _ => "application/vnd.google.protobuf",
    };
    let request = Request::put("/metrics/job/a/instance@base64/Yg").header("content-type", kind);
    let request = request.body(Bytes::copy_from_slice(body)).expect("a request");
    synod_monitor::validate_push(&request).is_ok_and(|families| families > 0)
}

/// Returns a monitor that accepts writes, shared for the life of the process.
fn monitor() -> &'static (tokio::runtime::Runtime, synod_monitor::Monitor) {
    static MONITOR: OnceLock<(tokio::runtime::Runtime, synod_monitor::Monitor)> = OnceLock::new();
    MONITOR.get_or_init(|| {
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let within = runtime.enter();
        // The directory is deleted at once, which is safe because nothing is written to it so
        // early.
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut settings = synod_monitor::Settings::in_dir(&dir.path().join("series"));
        settings.sync_interval = std::time::Duration::from_secs(100_000);
        let around = synod_monitor::ClusterContext::standalone();
        let monitor = synod_monitor::Monitor::start(settings, around).expect("start succeeds");
        while !monitor.is_ready() {
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
        drop(within);
        (runtime, monitor)
    })
}

/// Wraps the bytes in snappy's block format, without compressing them.
fn framed(body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::encode_varint(body.len() as u64, &mut out);
    for piece in body.chunks(1 << 16) {
        // A literal, whose length minus one is in the next two bytes.
        out.push(61 << 2);
        out.extend_from_slice(&((piece.len() - 1) as u16).to_le_bytes());
        out.extend_from_slice(piece);
    }
    out
}

/// Writes the bytes to a monitor. The first byte selects the format: remote-write 1.0 or 2.0, raw
/// or wrapped in snappy, or OTLP as protobuf or JSON.
pub fn written(data: &[u8]) -> bool {
    let Some((how, body)) = data.split_first() else { return false };
    const WRITE: &str = "/api/v1/write";
    const OTLP: &str = "/api/v1/otlp/v1/metrics";
    const VERSION2: &str = "application/x-protobuf;proto=io.prometheus.write.v2.Request";
    let (path, kind, body) = match how {
        0 => (WRITE, "application/x-protobuf", framed(body)),
        1 => (WRITE, VERSION2, framed(body)),
        2 => (WRITE, "application/x-protobuf", body.to_vec()),
        3 => (OTLP, "application/x-protobuf", body.to_vec()),
        _ => (OTLP, "application/json", body.to_vec()),
    };
    let request = Request::post(path).header("content-type", kind).body(body.into());
    let (runtime, monitor) = monitor();
    let answer = runtime.block_on(monitor.handle(request.expect("a request")));
    // A panic in the handler also produces this status.
    assert!(!answer.status().is_server_error(), "{answer:?}");
    answer.status().is_success()
}

/// Returns the options of the fuzzed series WALs.
pub fn log_options() -> JournalOptions {
    JournalOptions { segment_bytes: 1 << 14, spares_max: 0 }
}

/// Replays the bytes as a record of the series WAL. The restored series must be readable.
pub fn series_record(data: &[u8]) -> bool {
    let (mut journal, _) = Journal::open(MemDisk::default(), 0, log_options()).expect("memory");
    if journal.append(std::iter::once((0, data))).is_err() {
        return false;
    }
    let mut head = synod_tsdb::Head::new(synod_tsdb::Limits::default());
    let opened = synod_tsdb::SeriesLog::open(journal.into_disk(), log_options(), &mut head);
    let (_, recovered) = opened.expect("the journal is whole");
    head.select(&[], i64::MIN, i64::MAX).expect("all is in memory");
    recovered.skipped == 0 && recovered.samples > 0
}

/// Creates two series with the given number of samples, and their WAL. With 300, some chunks are
/// full.
pub fn monitored(samples: i64) -> (synod_tsdb::Head, MemDisk) {
    let mut head = synod_tsdb::Head::new(synod_tsdb::Limits::default());
    let opened = synod_tsdb::SeriesLog::open(MemDisk::default(), log_options(), &mut head);
    let mut log = opened.expect("memory").0;
    let mut gather = synod_tsdb::LogBuffer::default();
    let series = ["a", "b"].map(|name| {
        head.series(&synod_promql::Labels::new([("__name__", name), ("job", "j")]))
            .expect("within the limit")
    });
    for round in 0..samples {
        let at = 1_000 * round;
        let value = (round % 7) as f64;
        for id in series {
            head.append(id, synod_promql::Sample { timestamp_ms: at, value })
                .expect("append succeeds");
        }
        gather.add(&head, at, &series.map(|id| (id, value)));
    }
    log.write(&gather.take(), 0).expect("memory");
    (head, log.into_disk())
}

/// Uses the bytes as a file of full chunks from before a restart, with corrected checksums.
/// Whatever the file contains, an intact WAL must restore all its series.
pub fn chunk_file(data: &[u8]) -> bool {
    static LOG: OnceLock<MemDisk> = OnceLock::new();
    let mut file = data.to_vec();
    let mut at = 8;
    while let Some(head) = file.get(at..at + 8) {
        let len = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
        let Some(body) = file.get(at + 8..(at + 8).saturating_add(len)) else { break };
        let sum = synod_base::crc32c(body).to_le_bytes();
        file[at + 4..at + 8].copy_from_slice(&sum);
        at += 8 + len;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    std::fs::write(dir.path().join("0_0.chunks"), file).expect("write succeeds");
    let mut spill = synod_tsdb::ChunkSpiller::open(dir.path()).expect("open succeeds");
    let mut head = synod_tsdb::Head::new(synod_tsdb::Limits::default());
    let log = LOG.get_or_init(|| monitored(300).1).clone();
    let opened =
        synod_tsdb::SeriesLog::open_spilling(log, log_options(), &mut head, Some(&mut spill));
    let (_, recovered) = opened.expect("the log is whole");
    assert_eq!((recovered.samples, recovered.skipped), (600, 0), "samples of the log are lost");
    // A damaged chunk may be detected only now.
    let read = head.select(&[], i64::MIN, i64::MAX).is_ok();
    read && recovered.from_spill > 0
}

/// Parses the bytes as HTTP/1.1 from a client or an instance, as the load balancer does. The result
/// must not depend on how the input is split, and must survive a round trip.
pub fn http1(data: &[u8]) -> bool {
    let piece = data.len() % 7 + 1;
    let again = |are_responses| {
        let written = synod_proxy::reserialize(data, usize::MAX, are_responses);
        assert_eq!(synod_proxy::reserialize(data, piece, are_responses), written);
        // Serialising can add a space to each line, and push the head over its limit.
        if written.len() < 60 << 10 {
            assert_eq!(synod_proxy::reserialize(&written, piece, are_responses), written);
        }
        !written.is_empty()
    };
    again(false) | again(true)
}
