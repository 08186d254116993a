//! Status, alarms, hashes, snapshots, leadership, health and auth, over gRPC.

use crate::common;

use common::{Node, Plan};
use sha2::{Digest, Sha256};
use synod_api_proto::etcdserverpb::auth_client::AuthClient;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use synod_api_proto::etcdserverpb::watch_client::WatchClient;
use synod_api_proto::etcdserverpb::{self as pb, AlarmType, alarm_request::AlarmAction};
use synod_api_proto::healthpb::health_client::HealthClient;
use synod_api_proto::healthpb::{HealthCheckRequest, health_check_response::ServingStatus};
use synod_kv_state::SnapshotReader;
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

async fn start() -> (Plan, Node, Channel) {
    let plan = Plan::single_node();
    let node = plan.start().await;
    node.ready().await;
    let channel = node.channel().await;
    (plan, node, channel)
}

async fn put(channel: &Channel, key: &str, value: Vec<u8>) -> Result<(), Status> {
    let key = key.to_owned().into_bytes().into();
    let request = pb::PutRequest { key, value: value.into(), ..Default::default() };
    KvClient::new(channel.clone()).put(request).await.map(drop)
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Status>, code: Code, text: &str) {
    let status = result.expect_err("a refusal");
    assert_eq!((status.code(), status.message()), (code, text));
}

#[tokio::test(flavor = "multi_thread")]
async fn status_reports_member_state() {
    let (_plan, node, channel) = start().await;
    put(&channel, "a", vec![1; 1000]).await.unwrap();
    let mut client = MaintenanceClient::new(channel.clone());
    let s = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(s.version, synod_api_etcd::ETCD_VERSION);
    assert_eq!((s.leader, s.is_learner), (node.handle.id().0, false));
    assert!(s.raft_index >= s.raft_applied_index && s.raft_applied_index > 1, "{s:?}");
    assert!(s.raft_term >= 1 && s.db_size > 0 && s.db_size_in_use >= 1000, "{s:?}");
    assert_eq!(s.db_size_quota, 2 << 30);
    assert!(s.errors.is_empty(), "{:?}", s.errors);
    client.defragment(pb::DefragmentRequest {}).await.unwrap();
}

/// The size in use never exceeds the total, regardless of flushes, compression or stale
/// measurements. etcd users subtract the two to estimate what defragmentation would reclaim.
#[tokio::test(flavor = "multi_thread")]
async fn size_in_use_never_exceeds_total_size() {
    let (_plan, node, channel) = start().await;
    let mut client = MaintenanceClient::new(channel.clone());
    for i in 0..40 {
        put(&channel, &format!("k/{i}"), vec![b'x'; 100_000]).await.unwrap();
        let s = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
        assert!(s.db_size >= s.db_size_in_use, "{i}: {s:?}");
        assert!(s.db_size_in_use >= 100_000 * i, "{i}: {s:?}");
    }
    let page = node.http("GET", "/metrics", "").await.1;
    let number = |name: &str| {
        let line = page.lines().find_map(|l| l.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|n| n.parse::<f64>().ok()).unwrap_or_else(|| panic!("no {name}"))
    };
    let all = number("etcd_mvcc_db_total_size_in_bytes");
    let used = number("etcd_mvcc_db_total_size_in_use_in_bytes");
    assert!(all >= used && used >= 4e6, "{all} {used}");
}

#[tokio::test(flavor = "multi_thread")]
async fn alarms_are_raised_reported_and_cleared() {
    let (_plan, node, channel) = start().await;
    let mut client = MaintenanceClient::new(channel.clone());
    let id = node.handle.id().0;
    let alarm_request = |action: AlarmAction| pb::AlarmRequest {
        action: action.into(),
        member_id: id,
        alarm: AlarmType::Nospace.into(),
    };
    let cleared = client.alarm(alarm_request(AlarmAction::Deactivate)).await.unwrap();
    assert!(cleared.into_inner().alarms.is_empty(), "nothing was raised");
    client.alarm(alarm_request(AlarmAction::Activate)).await.unwrap();
    // The leader's quota check, which runs every half second, does not clear the alarm.
    tokio::time::sleep(std::time::Duration::from_millis(1_200)).await;
    let space = "etcdserver: mvcc: database space exceeded";
    assert_refused(put(&channel, "a", vec![1]).await, Code::ResourceExhausted, space);
    let listed = client.alarm(pb::AlarmRequest::default()).await.unwrap().into_inner();
    let nospace = pb::AlarmMember { member_id: id, alarm: AlarmType::Nospace.into() };
    assert_eq!(listed.alarms, [nospace]);
    let s = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert_eq!(s.errors, [format!("memberID:{id} alarm:NOSPACE ")]);
    let (status, health) = node.http("GET", "/health", "").await;
    assert_eq!((status, &*health), (503, r#"{"health":"false","reason":"ALARM NOSPACE"}"#));
    assert_eq!(node.http("GET", "/health?exclude=NOSPACE", "").await.0, 200);
    let cleared = client.alarm(alarm_request(AlarmAction::Deactivate)).await.unwrap();
    assert_eq!(cleared.into_inner().alarms, [nospace]);
    put(&channel, "a", vec![1]).await.expect("writes go on");

    let corrupt = pb::AlarmRequest {
        alarm: AlarmType::Corrupt.into(),
        ..alarm_request(AlarmAction::Activate)
    };
    client.alarm(corrupt).await.unwrap();
    let (status, text) = node.http("GET", "/readyz/data_corruption", "").await;
    assert!(status == 503 && text.contains("[-]data_corruption failed"), "{status} {text}");
    assert_eq!(node.http("GET", "/livez", "").await.0, 200);
}

/// With many fast writers, the alarm is raised as soon as the quota is used up, not at the next
/// periodic check.
#[tokio::test(flavor = "multi_thread")]
async fn quota_overshoot_is_small() {
    const QUOTA: u64 = 4 << 20;
    const VALUE: usize = 100_000;
    const WRITERS: u64 = 8;
    let mut plan = Plan::single_node();
    plan.cell.quota_bytes = QUOTA;
    let node = plan.start().await;
    node.ready().await;
    let channel = node.channel().await;
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let channel = channel.clone();
            tokio::spawn(async move {
                for n in 0.. {
                    if let Err(status) =
                        put(&channel, &format!("{writer}/{n}"), vec![0; VALUE]).await
                    {
                        return (n, status);
                    }
                }
                unreachable!("writes without end")
            })
        })
        .collect();
    let mut written = 0;
    for writer in writers {
        let (count, status) = writer.await.unwrap();
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        written += count * VALUE as u64;
    }
    // Allow for writes in flight before the alarm was committed.
    let overshoot = 4 * WRITERS * VALUE as u64;
    assert!((QUOTA * 9 / 10..QUOTA + overshoot).contains(&written), "{written} bytes for {QUOTA}");

    let delete_all = pb::DeleteRangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    };
    let deleted =
        KvClient::new(channel.clone()).delete_range(delete_all).await.expect("space is made");
    let revision = deleted.into_inner().header.unwrap().revision;
    let compaction = pb::CompactionRequest { revision, physical: true };
    KvClient::new(channel.clone()).compact(compaction).await.unwrap();
    common::until("writes again", async || put(&channel, "again", vec![1]).await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_reports_exact_size_and_is_readable() {
    let (_plan, _node, channel) = start().await;
    for n in 0..200 {
        put(&channel, &format!("key{n:03}"), vec![n as u8; 3000]).await.unwrap();
    }
    let mut client = MaintenanceClient::new(channel.clone());
    let mut pieces = client.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let mut all = Vec::new();
    let mut before = None;
    while let Some(piece) = pieces.message().await.unwrap() {
        if let Some(before) = before {
            assert_eq!(before, piece.remaining_bytes + piece.blob.len() as u64);
        }
        before = Some(piece.remaining_bytes);
        all.extend_from_slice(&piece.blob);
    }
    assert_eq!(before, Some(0));
    assert_eq!(all.len() % 512, 32);
    let (body, hash) = all.split_at(all.len() - 32);
    assert_eq!(&Sha256::digest(body)[..], hash);
    let (padded, length) = body.split_at(body.len() - 8);
    let length = u64::from_le_bytes(length.try_into().expect("eight bytes")) as usize;
    assert!(padded[length..].iter().all(|b| *b == 0));
    let mut reader = SnapshotReader::new();
    let pairs = reader.feed(&padded[..length]).expect("our format");
    let value_count = pairs.iter().filter(|(_, _, value)| value.len() >= 3000).count();
    assert!(value_count >= 200, "{value_count} of 200 values");
    assert_eq!(reader.finish().unwrap().revision, 201);
}

#[tokio::test(flavor = "multi_thread")]
async fn hashes_depend_on_the_revision() {
    let (_plan, _node, channel) = start().await;
    put(&channel, "a", vec![1]).await.unwrap();
    let mut client = MaintenanceClient::new(channel.clone());
    let first = client.hash_kv(pb::HashKvRequest { revision: 2 }).await.unwrap().into_inner();
    assert_eq!((first.hash_revision, first.compact_revision), (2, -1));
    let full_hash = client.hash(pb::HashRequest {}).await.unwrap().into_inner().hash;
    put(&channel, "a", vec![2]).await.unwrap();
    let second = client.hash_kv(pb::HashKvRequest { revision: 2 }).await.unwrap().into_inner();
    assert_eq!(first.hash, second.hash);
    let newer = client.hash_kv(pb::HashKvRequest::default()).await.unwrap().into_inner();
    assert!(newer.hash != first.hash && newer.hash_revision == 3);
    assert_ne!(client.hash(pb::HashRequest {}).await.unwrap().into_inner().hash, full_hash);
    let future = "etcdserver: mvcc: required revision is a future revision";
    assert_refused(
        client.hash_kv(pb::HashKvRequest { revision: 9 }).await,
        Code::OutOfRange,
        future,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_transfer_and_downgrade_return_etcd_errors() {
    use pb::downgrade_request::DowngradeAction;
    let (_plan, node, channel) = start().await;
    let mut client = MaintenanceClient::new(channel.clone());
    let unknown_target = client.move_leader(pb::MoveLeaderRequest { target_id: 7 }).await;
    assert_refused(unknown_target, Code::FailedPrecondition, "etcdserver: bad leader transferee");
    let transfer_to_self = pb::MoveLeaderRequest { target_id: node.handle.id().0 };
    client.move_leader(transfer_to_self).await.expect("the transfer is accepted");
    let downgrade_request = |action: DowngradeAction, version: &str| pb::DowngradeRequest {
        action: action.into(),
        version: version.into(),
    };
    for wrong in ["", "3", "3.x", "3.6.y", "3.6.0.1"] {
        let answer = client.downgrade(downgrade_request(DowngradeAction::Validate, wrong)).await;
        let text = "etcdserver: wrong downgrade target version format";
        assert_refused(answer, Code::InvalidArgument, text);
    }
    let answer = client.downgrade(downgrade_request(DowngradeAction::Enable, "3.6.0")).await;
    assert_refused(answer, Code::InvalidArgument, "etcdserver: invalid downgrade target version");
    let answer = client.downgrade(downgrade_request(DowngradeAction::Cancel, "")).await;
    assert_refused(answer, Code::FailedPrecondition, "etcdserver: no inflight downgrade job");
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_auth_returns_etcd_errors() {
    let (_plan, _node, channel) = start().await;
    let mut client = AuthClient::new(channel);
    let status = client.auth_status(pb::AuthStatusRequest {}).await.unwrap();
    assert!(!status.into_inner().enabled);
    client.auth_disable(pb::AuthDisableRequest {}).await.expect("authentication is disabled");
    let answer = client.authenticate(pb::AuthenticateRequest::default()).await;
    assert_refused(answer, Code::FailedPrecondition, "etcdserver: authentication is not enabled");
    let answer = client.auth_enable(pb::AuthEnableRequest {}).await;
    assert_refused(answer, Code::FailedPrecondition, "etcdserver: root user does not exist");
    let answer = client.user_add(pb::AuthUserAddRequest::default()).await;
    assert_refused(answer, Code::InvalidArgument, "etcdserver: user name is empty");
    let users = client.user_list(pb::AuthUserListRequest {}).await.unwrap();
    assert!(users.into_inner().users.is_empty());
    let answer = client.role_get(pb::AuthRoleGetRequest::default()).await;
    assert_refused(answer, Code::FailedPrecondition, "etcdserver: role name not found");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_service_reports_known_and_unknown_services() {
    let (_plan, _node, channel) = start().await;
    let mut client = HealthClient::new(channel);
    for service in ["", "etcdserverpb.KV"] {
        let request = HealthCheckRequest { service: service.into() };
        let answer = client.check(request).await.unwrap().into_inner();
        assert_eq!(answer.status(), ServingStatus::Serving);
    }
    let unknown = HealthCheckRequest { service: "nobody".into() };
    assert_refused(client.check(unknown.clone()).await, Code::NotFound, "unknown service");
    let mut watched = client.watch(unknown).await.unwrap().into_inner();
    let first = watched.message().await.unwrap().unwrap();
    assert_eq!(first.status(), ServingStatus::ServiceUnknown);
}

#[tokio::test(flavor = "multi_thread")]
async fn reflection_lists_the_services() {
    use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
    use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
    use tonic_reflection::pb::v1::{ServerReflectionRequest, server_reflection_response as answer};
    let (_plan, _node, channel) = start().await;
    let request = ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..Default::default()
    };
    let answers = ServerReflectionClient::new(channel.clone())
        .server_reflection_info(tokio_stream::once(request))
        .await;
    let first = answers.unwrap().into_inner().message().await.unwrap();
    let Some(answer::MessageResponse::ListServicesResponse(list)) =
        first.and_then(|r| r.message_response)
    else {
        panic!("not a list");
    };
    let names: Vec<&str> = list.service.iter().map(|s| s.name.as_str()).collect();
    for name in ["KV", "Watch", "Lease", "Cluster", "Maintenance", "Auth"] {
        assert!(names.contains(&&*format!("etcdserverpb.{name}")), "{names:?}");
    }
    // Older tools use the earlier version of the reflection service.
    use tonic_reflection::pb::v1alpha as older;
    let list = older::server_reflection_request::MessageRequest::ListServices(String::new());
    let request =
        older::ServerReflectionRequest { message_request: Some(list), ..Default::default() };
    let mut client = older::server_reflection_client::ServerReflectionClient::new(channel);
    let answers = client.server_reflection_info(tokio_stream::once(request)).await;
    let first = answers.unwrap().into_inner().message().await.unwrap();
    assert!(format!("{first:?}").contains("synod.v1.Lock"), "{first:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn physical_compaction_returns_after_space_is_freed() {
    let (_plan, node, channel) = start().await;
    // Write enough versions that removing them takes a while.
    let mut writers = JoinSet::new();
    for _ in 0..64 {
        let channel = channel.clone();
        writers.spawn(async move {
            for _ in 0..300 {
                put(&channel, "k", Vec::new()).await.unwrap();
            }
        });
    }
    writers.join_all().await;
    let mut kv = KvClient::new(channel);
    let revision = node.handle.published().revision();
    let compact = pb::CompactionRequest { revision, physical: true };
    kv.compact(compact).await.unwrap();
    assert!(node.handle.published().swept() >= revision, "it has not waited");
}

/// A compacted version is not returned, even if it is still in memory.
#[tokio::test(flavor = "multi_thread")]
async fn watch_from_compacted_revision_has_no_prev_kv() {
    let (_plan, _node, channel) = start().await;
    for value in ["1", "2", "3"] {
        put(&channel, "a", value.into()).await.unwrap();
    }
    let compact = pb::CompactionRequest { revision: 3, physical: false };
    KvClient::new(channel.clone()).compact(compact).await.unwrap();
    let create = pb::WatchCreateRequest {
        key: "a".into(),
        start_revision: 3,
        prev_kv: true,
        ..Default::default()
    };
    let union = pb::watch_request::RequestUnion::CreateRequest(create);
    let (tx, rx) = tokio::sync::mpsc::channel(1);
    tx.send(pb::WatchRequest { request_union: Some(union) })
        .await
        .expect("the request stream is open");
    let mut client = WatchClient::new(channel);
    let mut watch = client.watch(ReceiverStream::new(rx)).await.unwrap().into_inner();
    let mut before = Vec::new();
    while before.len() < 2 {
        let answer = watch.message().await.unwrap().unwrap();
        before.extend(answer.events.into_iter().map(|event| event.prev_kv.map(|kv| kv.value)));
    }
    assert_eq!(before, [None, Some("2".into())]);
}
