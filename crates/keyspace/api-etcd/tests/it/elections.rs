//! Elections with priorities over gRPC and JSON, and their interaction with etcd's elections.

use crate::common;

use common::{Node, Plan, until};
use std::time::Duration;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::election_client::ElectionClient;
use synod_api_proto::synod::v1::session_client::SessionClient;
use synod_api_proto::v3electionpb;
use synod_api_proto::v3electionpb::election_client::ElectionClient as EtcdClient;
use synod_testkit::scaled;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

struct Clients {
    sessions: SessionClient<Channel>,
    elections: ElectionClient<Channel>,
    etcd: EtcdClient<Channel>,
    kv: KvClient<Channel>,
    node: Node,
    _plan: Plan,
}

type Campaign = JoinHandle<Result<v1::ElectionCampaignResponse, Status>>;

impl Clients {
    async fn open() -> Clients {
        let plan = Plan::single_node();
        let node = plan.start().await;
        node.ready().await;
        let channel = node.channel().await;
        Clients {
            sessions: SessionClient::new(channel.clone()),
            elections: ElectionClient::new(channel.clone()),
            etcd: EtcdClient::new(channel.clone()),
            kv: KvClient::new(channel),
            node,
            _plan: plan,
        }
    }

    async fn session(&mut self, name: &str, ttl_s: i64, lock_delay_s: i64) -> i64 {
        let open = v1::SessionOpenRequest { ttl_s, lock_delay_s, name: name.into(), within: 0 };
        self.sessions.open(open).await.unwrap().into_inner().session
    }

    async fn stand(&mut self, session: i64, priority: i64, failing: bool) {
        let name = "boss".into();
        let request =
            v1::ElectionStandRequest { name, session, priority, failing, ..Default::default() };
        self.elections.stand(request).await.unwrap();
    }

    fn campaign(&self, session: i64) -> Campaign {
        let mut elections = self.elections.clone();
        tokio::spawn(
            async move { elections.campaign(campaign(session)).await.map(|a| a.into_inner()) },
        )
    }

    async fn resign(&mut self, sequencer: &str) -> Result<(), Status> {
        let resign = v1::ElectionResignRequest { sequencer: sequencer.into() };
        self.elections.resign(resign).await.map(drop)
    }

    async fn seen(&self) -> v1::ElectionObserveResponse {
        let observe = v1::ElectionObserveRequest { name: "boss".into() };
        let mut seen = self.elections.clone().observe(observe).await.unwrap();
        seen.get_mut().message().await.unwrap().unwrap()
    }
}

fn campaign(session: i64) -> v1::ElectionCampaignRequest {
    let value = format!("{session:x}").into();
    v1::ElectionCampaignRequest { name: "boss".into(), session, value, attempt: 1 }
}

async fn wait_elected(campaign: Campaign) -> v1::ElectionCampaignResponse {
    let timeout = Duration::from_secs(20);
    let done = tokio::time::timeout(scaled(timeout), campaign).await.expect("no timeout");
    done.unwrap().unwrap()
}

fn assert_refused<T: std::fmt::Debug>(done: Result<T, Status>, code: Code, words: &str) {
    let status = done.expect_err(words);
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn best_healthy_candidate_wins_vacant_leadership() {
    let mut clients = Clients::open().await;
    let mut sessions = Vec::new();
    for name in ["first", "low", "high", "failing", "high too"] {
        sessions.push(clients.session(name, 60, 0).await);
    }
    let [first, low, high, failing, high_too] = sessions[..] else { panic!("five") };
    clients.stand(first, 0, false).await;
    let first = wait_elected(clients.campaign(first)).await;
    for (session, priority, fails) in
        [(low, 1, false), (high, 5, false), (failing, 9, true), (high_too, 5, false)]
    {
        clients.stand(session, priority, fails).await;
    }
    let waiting = [low, high, failing, high_too].map(|s| (s, clients.campaign(s)));
    let seen = clients.seen().await;
    let order: Vec<i64> = seen.candidates.iter().map(|c| c.session).collect();
    assert_eq!(order[..3], [high, high_too, low], "{seen:?}");
    assert_eq!(seen.leader.unwrap().token, first.token);
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(waiting.iter().all(|(_, c)| !c.is_finished()), "the leader has not resigned");

    let [low, high, failing, high_too] = waiting;
    clients.resign(&first.sequencer).await.unwrap();
    let second = wait_elected(high.1).await;
    assert!(second.token > first.token);
    assert_refused(clients.resign(&first.sequencer).await, Code::FailedPrecondition, "stale");
    // The failing candidate recovers and now ranks first.
    clients.stand(failing.0, 9, false).await;
    clients.resign(&second.sequencer).await.unwrap();
    let third = wait_elected(failing.1).await;
    assert!(!high_too.1.is_finished() && !low.1.is_finished());
    // The best remaining candidate replaces a lost leader.
    let close = v1::SessionCloseRequest { session: failing.0 };
    clients.sessions.close(close).await.unwrap();
    let fourth = wait_elected(high_too.1).await;
    assert!(fourth.token > third.token);
    let withdraw = v1::ElectionWithdrawRequest { name: "boss".into(), session: low.0 };
    clients.elections.withdraw(withdraw).await.unwrap();
    assert_refused(low.1.await.unwrap(), Code::FailedPrecondition, "is no candidate");
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_proclaims_and_retried_campaign_keeps_leadership() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 30).await;
    assert_refused(clients.campaign(a).await.unwrap(), Code::FailedPrecondition, "no candidate");
    clients.stand(a, 0, false).await;
    let leadership = wait_elected(clients.campaign(a)).await;
    assert_eq!(wait_elected(clients.campaign(a)).await.sequencer, leadership.sequencer);
    let other = v1::ElectionCampaignRequest { attempt: 2, ..campaign(a) };
    assert_refused(
        clients.elections.campaign(other).await,
        Code::AlreadyExists,
        "is already queued",
    );
    let proclaim =
        v1::ElectionProclaimRequest { sequencer: leadership.sequencer.clone(), value: "v".into() };
    clients.elections.proclaim(proclaim.clone()).await.expect("the leader's value is updated");
    // etcd observers see the value. etcd's client reads the first key, and a session with a
    // lock-delay has two keys.
    let leader = v3electionpb::LeaderRequest { name: "boss".into() };
    let leader = clients.etcd.leader(leader).await.unwrap().into_inner();
    assert_eq!(leader.kv.unwrap().value, "v");
    let first = pb::RangeRequest {
        key: "boss/".into(),
        range_end: "boss0".into(),
        sort_order: pb::range_request::SortOrder::Ascend.into(),
        sort_target: pb::range_request::SortTarget::Create.into(),
        limit: 1,
        ..Default::default()
    };
    let first = clients.kv.range(first).await.unwrap().into_inner();
    assert!(first.more && first.kvs[0].value == "v", "{first:?}");
    clients.resign(&leadership.sequencer).await.unwrap();
    assert_refused(clients.elections.proclaim(proclaim).await, Code::FailedPrecondition, "stale");
    let seen = clients.seen().await;
    assert!(seen.leader.is_none() && seen.candidates.is_empty(), "{seen:?}");
    // Resigning removed all its keys, so another candidate is elected immediately.
    let b = clients.session("b", 60, 0).await;
    clients.stand(b, 0, false).await;
    wait_elected(clients.campaign(b)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_and_native_candidates_wait_for_each_other() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 0).await;
    let b = clients.session("b", 60, 0).await;
    let etcd_request = |value: &'static str, lease| v3electionpb::CampaignRequest {
        name: "boss".into(),
        lease,
        value: value.into(),
    };
    let etcd_leadership = clients
        .etcd
        .campaign(etcd_request("etcd", b))
        .await
        .expect("the candidate is elected")
        .into_inner();
    clients.stand(a, 7, false).await;
    let synod_campaign = clients.campaign(a);
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!synod_campaign.is_finished(), "an etcd client leads");
    let seen = clients.seen().await;
    assert_eq!(seen.leader.unwrap().value, "etcd");
    let resign = v3electionpb::ResignRequest { leader: etcd_leadership.leader };
    clients.etcd.resign(resign).await.unwrap();
    let synod_campaign = wait_elected(synod_campaign).await;
    let mut etcd = clients.etcd.clone();
    let waiter = etcd_request("etcd again", b);
    let waiter = tokio::spawn(async move { etcd.campaign(waiter).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert!(!waiter.is_finished(), "ours leads");
    clients.resign(&synod_campaign.sequencer).await.unwrap();
    waiter.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_delay_blocks_election_but_leftover_guard_does_not() {
    let mut clients = Clients::open().await;
    // The TTL runs from the opening of the session, so the measurement must start before it.
    let started = tokio::time::Instant::now();
    let lost = clients.session("lost", 1, 2).await;
    let next = clients.session("next", 60, 30).await;
    clients.stand(lost, 0, false).await;
    wait_elected(clients.campaign(lost)).await;
    clients.stand(next, 0, false).await;
    let leadership = wait_elected(clients.campaign(next)).await;
    assert!(started.elapsed() > Duration::from_millis(2_500), "{:?}", started.elapsed());
    // An etcd client that deletes the leader's key leaves the guard's key behind.
    let delete = pb::DeleteRangeRequest { key: leadership.key, ..Default::default() };
    clients.kv.delete_range(delete).await.unwrap();
    let other = clients.session("other", 60, 0).await;
    clients.stand(other, 1, false).await;
    wait_elected(clients.campaign(other)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_campaign_does_not_win() {
    let mut clients = Clients::open().await;
    let a = clients.session("a", 60, 0).await;
    let b = clients.session("b", 60, 0).await;
    clients.stand(a, 0, false).await;
    let leadership = wait_elected(clients.campaign(a)).await;
    clients.stand(b, 0, false).await;
    let waiting = clients.campaign(b);
    tokio::time::sleep(Duration::from_millis(100)).await;
    waiting.abort();
    tokio::time::sleep(Duration::from_millis(100)).await;
    clients.resign(&leadership.sequencer).await.unwrap();
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(clients.seen().await.leader.is_none());
    wait_elected(clients.campaign(b)).await;
    until("its leadership", || async { clients.seen().await.leader.is_some() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn elections_and_health_reports_work_over_json() {
    let mut clients = Clients::open().await;
    let session = clients.session("curl", 60, 0).await;
    let node = &clients.node;
    let stand_body = format!(r#"{{"name":"Ym9zcw==","session":"{session}","priority":"3"}}"#);
    let (code, text) = node.post("/synod/v1/election/stand", "", &stand_body).await;
    assert_eq!(code, 200, "{text}");
    let campaign = format!(r#"{{"name":"Ym9zcw==","session":"{session}","value":"djE="}}"#);
    let (code, text) = node.post("/synod/v1/election/campaign", "", &campaign).await;
    assert!(code == 200 && text.contains("sequencer"), "{code} {text}");
    let report = r#"{"service":"web","instance":"a","healthy":true}"#;
    let (code, text) = node.post("/synod/v1/service/report", "", report).await;
    assert!(code == 404 && text.contains("no instance"), "{code} {text}");
    let register = format!(r#"{{"service":"web","instance":"a","session":"{session}"}}"#);
    let (code, text) = node.post("/synod/v1/service/register", "", &register).await;
    assert_eq!(code, 200, "{text}");
    let (code, text) = clients.node.post("/synod/v1/service/report", "", report).await;
    assert_eq!(code, 200, "{text}");
    let get = pb::RangeRequest { key: "synod/report/web/a".into(), ..Default::default() };
    let found = clients.kv.range(get).await.unwrap().into_inner().kvs;
    assert_eq!(found[0].lease, session, "it lasts as long as its instance");
}
