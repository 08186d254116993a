//! One client's huge request does not block other clients.

use crate::common::{Cluster, block_on};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::lease_client::LeaseClient;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_proto::etcdserverpb::request_op::Request;
use synod_client::{Client, SessionOptions};
use tokio::task::JoinSet;

/// For a benchmark, use more: `SYNOD_LONG_KEYS=1000000 … long --nocapture`.
const KEYS: usize = 100_000;
const CONCURRENCY: usize = 200;
/// In seconds. Without renewals, the lease would expire during a long deletion.
const TTL: i64 = 2;

async fn fill(cluster: &Cluster, keys: usize) {
    let mut tasks = JoinSet::new();
    for first in (0..keys).step_by(CONCURRENCY) {
        let put = |i: usize| pb::RequestOp {
            request: Some(Request::RequestPut(pb::PutRequest {
                key: format!("many/{i:08}").into(),
                value: "x".repeat(32).into(),
                ..Default::default()
            })),
        };
        let success = (first..(first + CONCURRENCY).min(keys)).map(put).collect();
        let mut kv = cluster.kv((first / CONCURRENCY) % cluster.nodes.len());
        tasks.spawn(async move {
            let txn = pb::TxnRequest { success, ..Default::default() };
            // These puts are idempotent, so retrying is safe.
            while let Err(e) = kv.txn(txn.clone()).await {
                assert_eq!(e.code(), tonic::Code::Unavailable, "{e}");
            }
        });
        if tasks.len() >= 4 {
            tasks.join_next().await.unwrap().unwrap();
        }
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
}

/// Counts the keys on one member.
async fn count(cluster: &Cluster, node: usize) -> i64 {
    let range_all = pb::RangeRequest {
        key: "many/".into(),
        range_end: "many0".into(),
        count_only: true,
        serializable: true,
        ..Default::default()
    };
    cluster.kv(node).range(range_all).await.unwrap().into_inner().count
}

async fn term_of(cluster: &Cluster, node: usize) -> u64 {
    let mut maintenance = MaintenanceClient::new(cluster.channel(node));
    let status = maintenance.status(pb::StatusRequest {}).await.unwrap();
    status.into_inner().raft_term
}

/// Awaits a request, and updates the maximum latency.
async fn wait<T, E: std::fmt::Debug>(
    longest: &mut Duration,
    call: impl Future<Output = Result<T, E>>,
) -> T {
    let started = Instant::now();
    let answer = call.await.unwrap();
    *longest = (*longest).max(started.elapsed());
    answer
}

#[test]
fn large_range_delete_does_not_expire_leases_or_sessions() {
    let keys = std::env::var("SYNOD_LONG_KEYS").map_or(KEYS, |n| n.parse().unwrap());
    let cluster = Cluster::with_settings(3, &["--max-txn-ops", "1000"]);
    let leader = cluster.leader();
    block_on(async {
        fill(&cluster, keys).await;
        let term = term_of(&cluster, leader).await;
        let client = Client::connect([cluster.endpoint(leader)]).await.unwrap();
        let session = client.open_session(SessionOptions::named("holder")).await.unwrap();
        let lock = session.lock("held").await.unwrap();
        let mut leases = LeaseClient::new(cluster.channel(leader));
        let grant = pb::LeaseGrantRequest { ttl: TTL, ..Default::default() };
        let id = leases.lease_grant(grant).await.unwrap().into_inner().id;
        let (asks, renewals) = tokio::sync::mpsc::channel(1);
        let renewals = tokio_stream::wrappers::ReceiverStream::new(renewals);
        let mut answers = leases.lease_keep_alive(renewals).await.unwrap().into_inner();
        let mut kv = cluster.kv(leader);
        let started = Instant::now();
        let delete = tokio::spawn(async move {
            let range = pb::DeleteRangeRequest {
                key: "many/".into(),
                range_end: "many0".into(),
                ..Default::default()
            };
            kv.delete_range(range).await.map(|done| done.into_inner().deleted)
        });
        let mut renewed = Duration::ZERO;
        let mut read = Duration::ZERO;
        // As with etcd, a very long deletion times out for the client but still completes.
        while !delete.is_finished() || count(&cluster, leader).await > 0 {
            asks.send(pb::LeaseKeepAliveRequest { id }).await.expect("the stream is open");
            let answer = wait(&mut renewed, answers.message()).await.unwrap();
            assert!(answer.ttl > 0, "the lease is lost");
            let get =
                pb::RangeRequest { key: "x".into(), serializable: true, ..Default::default() };
            wait(&mut read, cluster.kv(leader).range(get)).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let elapsed = started.elapsed();
        println!(
            "{keys} keys went in {elapsed:?}; meanwhile a renewal took {renewed:?}, a read {read:?}"
        );
        if let Ok(deleted) = delete.await.unwrap() {
            assert_eq!(deleted, keys as i64);
        }
        if term_of(&cluster, leader).await != term {
            println!("there was an election: the machine was too busy");
        }
        assert!(session.is_safe());
        client.put_fenced("by", "holder", lock.sequencer()).await.unwrap();
    });
}
