//! Clients recognise some errors by their kind. This provokes each of them on a real node, and checks
//! both the message and the client's error for it.

use crate::common::{Cluster, block_on};
use std::fmt::Debug;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::election_client::ElectionClient;
use synod_api_proto::synod::v1::file_client::FileClient;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_api_proto::synod::v1::service_client::ServiceClient;
use synod_api_proto::synod::v1::session_client::SessionClient;
use synod_client::Error;
use tonic::Status;
use tonic::transport::Channel;

/// Asserts that a call failed with `phrase`, and converts its status as the client does.
fn client_error<T: Debug>(result: Result<T, Status>, phrase: &str) -> Error {
    let status = result.expect_err(phrase);
    assert!(status.message().contains(phrase), "{phrase:?}: {status:?}");

    // The client must not need the words.
    let reworded = Status::with_metadata(status.code(), "reworded", status.metadata().clone());
    assert_eq!(Error::from(reworded).kind(), Error::from(status.clone()).kind(), "{phrase}");

    status.into()
}

async fn open_session(channel: &Channel) -> i64 {
    let open = v1::SessionOpenRequest { ttl_s: 60, ..Default::default() };
    let opened = SessionClient::new(channel.clone()).open(open).await;
    opened.unwrap().into_inner().session
}

fn set(path: &str) -> v1::FileSetRequest {
    v1::FileSetRequest { path: path.into(), ..Default::default() }
}

async fn file_errors(channel: &Channel) {
    let mut files = FileClient::new(channel.clone());
    let delete = v1::FileDeleteRequest { path: "missing".into(), ..Default::default() };
    let error = client_error(files.delete(delete).await, "there is no node");
    assert!(matches!(error, Error::Changed(_)), "{error:?}");

    files.set(set("a")).await.unwrap();
    let must_be_absent = v1::FileSetRequest { absent: true, ..set("a") };
    let wrong_generation = v1::FileSetRequest { generation: 1_000_000, ..set("a") };
    for request in [must_be_absent, wrong_generation] {
        let error = client_error(files.set(request).await, "is of generation");
        assert!(matches!(error, Error::Changed(_)), "{error:?}");
    }

    // This session caches the file and never releases it, so the write times out.
    let cache_for = open_session(channel).await;
    let get = v1::FileGetRequest { path: "a".into(), cache_for, lock: true };
    assert!(files.get(get).await.unwrap().into_inner().registered > 0);
    let short_wait = v1::FileSetRequest { wait_ms: 300, ..set("a") };
    let error = client_error(files.set(short_wait).await, "nothing was written");
    assert!(matches!(error, Error::Cached(_)), "{error:?}");
}

async fn coordination_errors(channel: &Channel) {
    let session = open_session(channel).await;
    let other = open_session(channel).await;
    let mut locks = LockClient::new(channel.clone());
    let acquire =
        |session| v1::LockAcquireRequest { name: "lock".into(), session, ..Default::default() };
    let error = client_error(locks.acquire(acquire(77)).await, "there is no session");
    assert!(matches!(error, Error::SessionOver), "{error:?}");

    let grant = locks.acquire(acquire(session)).await.unwrap().into_inner();
    let release = v1::LockReleaseRequest { sequencer: grant.sequencer };
    locks.release(release.clone()).await.unwrap();
    let error = client_error(locks.release(release).await, "sequencer is stale");
    assert!(matches!(error, Error::Stale(_)), "{error:?}");

    let campaign = v1::ElectionCampaignRequest {
        name: "leader".into(),
        session,
        attempt: 1,
        ..Default::default()
    };
    let mut elections = ElectionClient::new(channel.clone());
    let error = client_error(elections.campaign(campaign).await, "is no candidate");
    assert!(matches!(error, Error::NoCandidate(_)), "{error:?}");

    let mut services = ServiceClient::new(channel.clone());
    let register = |session| v1::ServiceRegisterRequest {
        service: "web".into(),
        instance: "1".into(),
        session,
        ..Default::default()
    };
    services.register(register(session)).await.unwrap();
    let error = client_error(services.register(register(other)).await, "cannot be registered");
    assert!(matches!(error, Error::Taken(_)), "{error:?}");
}

#[test]
fn the_client_recognises_the_servers_error_phrases() {
    let cluster = Cluster::start(1);
    block_on(async {
        let channel = cluster.channel(0);
        file_errors(&channel).await;
        coordination_errors(&channel).await;
    });
}
