//! Sends the same random requests to one Synod node and one real etcd node, and compares the
//! responses field by field. Fields that must differ are normalized first: cluster and member ids,
//! terms, remaining lease TTLs, and orders that are nondeterministic in etcd.

use crate::common;

use common::random_requests::{Request, Requests};
use common::{Cluster, Etcd, block_on};
use std::collections::BTreeMap;
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_testkit::scaled;
use tokio::sync::mpsc;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

const REQUESTS: usize = 400;
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// A watch is considered drained after this much silence.
const QUIET: Duration = Duration::from_millis(400);

/// Normalizes the fields that necessarily differ between two servers.
trait Plain {
    fn plain(&mut self);
}

impl Plain for Option<pb::ResponseHeader> {
    fn plain(&mut self) {
        if let Some(header) = self {
            *header = pb::ResponseHeader { revision: header.revision, ..Default::default() };
        }
    }
}

macro_rules! only_the_header {
    ($($name:ident)*) => {
        $(impl Plain for pb::$name {
            fn plain(&mut self) {
                self.header.plain();
            }
        })*
    };
}

only_the_header! {
    RangeResponse PutResponse DeleteRangeResponse CompactionResponse LeaseGrantResponse
    LeaseRevokeResponse LeaseKeepAliveResponse WatchResponse
}

impl Plain for pb::TxnResponse {
    fn plain(&mut self) {
        use pb::response_op::Response;
        self.header.plain();
        for op in &mut self.responses {
            match op.response.as_mut() {
                Some(Response::ResponseRange(r)) => r.plain(),
                Some(Response::ResponsePut(r)) => r.plain(),
                Some(Response::ResponseDeleteRange(r)) => r.plain(),
                Some(Response::ResponseTxn(r)) => r.plain(),
                None => {}
            }
        }
    }
}

impl Plain for pb::LeaseTimeToLiveResponse {
    fn plain(&mut self) {
        self.header.plain();
        self.ttl = self.ttl.signum();
        self.keys.sort();
    }
}

impl Plain for pb::LeaseLeasesResponse {
    fn plain(&mut self) {
        self.header.plain();
        self.leases.sort_by_key(|l| l.id);
    }
}

/// Formats a normalized response, including its revision, for comparison.
fn text<T: Plain + std::fmt::Debug>(answer: Result<Response<T>, Status>) -> String {
    match answer {
        Ok(answer) => {
            let mut answer = answer.into_inner();
            answer.plain();
            format!("{answer:#?}")
        }
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

/// One of the two servers, and the watches that stay open on it.
struct Server {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    watch: WatchClient<Channel>,
    create: mpsc::UnboundedSender<pb::WatchRequest>,
    watched: Streaming<pb::WatchResponse>,
}

impl Server {
    async fn new(channel: Channel) -> Server {
        let mut watch = WatchClient::new(channel.clone());
        let watch_all = pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            ..Default::default()
        };
        let (create, watched) = stream(&mut watch, watch_all).await;
        Server {
            kv: KvClient::new(channel.clone()),
            lease: LeaseClient::new(channel),
            watch,
            create,
            watched,
        }
    }

    async fn answer(&mut self, request: Request) -> String {
        match request {
            Request::Range(r) => text(self.kv.range(r).await),
            Request::Put(r) => text(self.kv.put(r).await),
            Request::Delete(r) => text(self.kv.delete_range(r).await),
            Request::Txn(r) => text(self.kv.txn(r).await),
            Request::Compact(r) => text(self.kv.compact(r).await),
            Request::Grant(r) => text(self.lease.lease_grant(r).await),
            Request::Revoke(r) => text(self.lease.lease_revoke(r).await),
            Request::TimeToLive(r) => text(self.lease.lease_time_to_live(r).await),
            Request::Leases(r) => text(self.lease.lease_leases(r).await),
            Request::KeepAlive(r) => {
                let answers = self.lease.lease_keep_alive(tokio_stream::once(r)).await;
                let mut answers = answers.unwrap().into_inner();
                text(answers.message().await.map(|a| Response::new(a.unwrap())))
            }
            Request::Watch(r) => {
                let (_create, mut watched) = stream(&mut self.watch, r).await;
                seen(&mut watched).await
            }
            Request::StayingWatch(r) => {
                self.create.send(create_request(r)).expect("the stream is open");
                // Its events are compared at the end. etcd reads history asynchronously, and an
                // earlier compaction would cancel the watch.
                tokio::time::sleep(QUIET).await;
                String::new()
            }
        }
    }
}

/// Opens a stream with one watch, because etcd does not open it before the first request.
async fn stream(
    watch: &mut WatchClient<Channel>,
    first: pb::WatchCreateRequest,
) -> (mpsc::UnboundedSender<pb::WatchRequest>, Streaming<pb::WatchResponse>) {
    let (create, requests) = mpsc::unbounded_channel();
    create.send(create_request(first)).expect("the receiver is alive");
    let answers = watch.watch(UnboundedReceiverStream::new(requests)).await.unwrap();
    (create, answers.into_inner())
}

fn create_request(r: pb::WatchCreateRequest) -> pb::WatchRequest {
    use pb::watch_request::RequestUnion;
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(r)) }
}

/// Drains a stream. Returns each watch's events in order, regardless of batching, and its other
/// responses.
async fn seen(stream: &mut Streaming<pb::WatchResponse>) -> String {
    let mut events: BTreeMap<i64, Vec<_>> = BTreeMap::new();
    let mut responses: BTreeMap<i64, Vec<_>> = BTreeMap::new();
    while let Ok(Some(answer)) = tokio::time::timeout(QUIET, stream.next()).await {
        let mut answer = answer.expect("the stream is open");
        let id = answer.watch_id;
        if answer.events.is_empty() {
            answer.plain();
            responses.entry(id).or_default().push(answer);
        } else {
            events.entry(id).or_default().extend(answer.events);
        }
    }
    format!("{responses:#?}\n{events:#?}")
}

/// Returns the lines in which two outputs differ.
fn difference(synod: &str, etcd: &str) -> String {
    let (a, b): (Vec<_>, Vec<_>) = (synod.lines().collect(), etcd.lines().collect());
    let first = a.iter().zip(&b).take_while(|(a, b)| a == b).count();
    let part = |lines: &[&str]| {
        lines[first.saturating_sub(3).min(lines.len())..]
            .iter()
            .take(12)
            .map(|l| format!("    {l}\n"))
            .collect::<String>()
    };
    format!("  from line {first}\n  synod:\n{}  etcd:\n{}", part(&a), part(&b))
}

fn compare(seed: u64) {
    let cluster = Cluster::start(1);
    let etcd = Etcd::start();
    block_on(async {
        let mut synod = Server::new(cluster.channel(0)).await;
        let mut etcd = Server::new(etcd.channel().await).await;
        let mut requests = Requests::new(seed);
        let mut refused = 0;
        for n in 0..REQUESTS {
            let request = requests.next();
            let answers =
                async { tokio::join!(synod.answer(request.clone()), etcd.answer(request.clone())) };
            let answers = tokio::time::timeout(scaled(ANSWER_WITHIN), answers).await;
            let (actual, expected) =
                answers.unwrap_or_else(|_| panic!("seed {seed}: no answer to {request:#?}"));
            assert!(
                actual == expected,
                "seed {seed}, request {n}: {request:#?}\n{}",
                difference(&actual, &expected)
            );
            refused += usize::from(expected.contains("etcdserver: "));
            requests.learn(&expected);
        }
        let (actual, expected) = tokio::join!(seen(&mut synod.watched), seen(&mut etcd.watched));
        assert!(
            actual == expected,
            "seed {seed}, the watches that stayed\n{}",
            difference(&actual, &expected)
        );
        // Check that the run covered both accepted and rejected requests, and that the history
        // grew.
        println!("seed {seed}: {refused} of {REQUESTS} refused, revision {}", requests.revision());
        assert!(refused > REQUESTS / 20 && refused < REQUESTS / 2, "{refused} refused");
        assert!(requests.revision() > REQUESTS as i64 / 8, "{}", requests.revision());
        assert!(expected.matches("mod_revision").count() > 20, "the watches saw too little");
    });
}

#[test]
fn responses_match_etcd() {
    let seeds = match std::env::var("SYNOD_SEEDS") {
        // FROM..TO, for a longer run.
        Ok(range) => {
            let (from, to) = range.split_once("..").expect("FROM..TO");
            from.parse().unwrap()..to.parse().unwrap()
        }
        Err(_) => 1..5,
    };
    seeds.for_each(compare);
}
