//! `synod takeover`: replicates a running etcd into a data directory, then cuts over to it.
//!
//! Each member of the new cluster builds its own copy from a snapshot and a watch on all keys. The
//! switch raises an alarm that makes etcd reject all changes to keys and leases, which fixes its
//! final revision.
//!
//! **Invariants**
//! - A copy becomes a usable data directory only once it has that revision.
//! - A copy with leases becomes usable only once etcd has stopped, because the alarm does not stop
//!   renewals.
//! - A copy's contents depend only on etcd's final state, not on when copying began. Copies that
//!   differ anyway belong to different clusters and reject each other.

mod shutdown;
mod switch;

use crate::Outcome;
use crate::bbolt::Bbolt;
use crate::client::{Connect, silent};
use crate::etcd_snapshot;
use crate::snapshot::{NewNode, Part, download};
use clap::{Args, Subcommand};
use std::time::Duration;
use synod_agent::{access, note, words};
use synod_client::Connection;
use synod_etcd_proto::etcdserverpb::{
    self as pb, alarm_request::AlarmAction, auth_client::AuthClient, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use synod_etcd_proto::mvccpb;
use synod_etcd_proto::synod::v1::{self, cells_client::CellsClient};
use synod_host::RestoreTarget;
use synod_mvcc::{Import, Users};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

/// The member ID in the switch's alarm: "synod" in ASCII, which no real member has.
const SWITCHED: u64 = 0x73_796e_6f64;
/// Polling interval for detecting the switch.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const CONNECT_AGAIN: Duration = Duration::from_secs(1);
/// Number of leases queried concurrently.
const LEASES_AT_ONCE: usize = 64;

/// Arguments of `synod takeover`.
#[derive(Args)]
pub struct TakeoverArgs {
    #[command(subcommand)]
    what: What,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Subcommand)]
enum What {
    /// Copy a running etcd into the data directory of a new node, and follow it until the switch
    Follow(NewNode),
    /// Make that etcd refuse all writes, so that the copies finish; `etcdctl alarm disarm` undoes it
    Switch,
}

/// Runs `synod takeover`.
pub fn run(TakeoverArgs { what, connect }: TakeoverArgs) -> Outcome {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| format!("cannot start a runtime: {e}"))?.block_on(async {
        if !access::named() {
            return Err("say where the etcd is, with --endpoints".into());
        }
        let etcd = open(&connect).await?;
        let mut cells = CellsClient::new(etcd.clone());
        if connect.call(cells.list(v1::CellListRequest {})).await.is_ok() {
            return Err("this is a Synod: give the addresses of the etcd with --endpoints".into());
        }
        match what {
            What::Follow(node) => follow(&node, &connect, etcd).await,
            What::Switch => switch::run(&connect, &etcd).await,
        }
    })
}

/// Connects to the first member that has a quorum.
async fn open(connect: &Connect) -> Outcome<Connection> {
    let mut failed = Vec::new();
    for address in &connect.endpoints {
        match log_in(connect, address).await {
            Ok(etcd) => return Ok(etcd),
            Err(why) => failed.push(format!("{address}: {why}")),
        }
    }
    Err(silent(&failed))
}

async fn log_in(connect: &Connect, address: &str) -> Outcome<Connection> {
    let by = |token: Option<String>| {
        let access = access::access().clone().with_tokens(move || token.clone());
        access.lazily(address, |plain| plain.tcp_nodelay(true)).map_err(|e| e.to_string())
    };
    let mut etcd = by(None)?;
    if let Some((name, password)) = access::access().user().cloned() {
        let ask = pb::AuthenticateRequest { name, password };
        match connect.call(AuthClient::new(etcd.clone()).authenticate(ask)).await {
            Ok(answer) => etcd = by(Some(answer.token))?,
            Err(why) if why.contains("authentication is not enabled") => {}
            Err(why) => return Err(why),
        }
    }
    last_revision(connect, &etcd).await.map(|_| etcd)
}

/// Sends a request for the switch's alarm. Returns etcd's revision if the response lists it.
async fn alarm(connect: &Connect, etcd: &Connection, action: AlarmAction) -> Outcome<Option<i64>> {
    let corrupt = pb::AlarmType::Corrupt.into();
    let request = pb::AlarmRequest { action: action.into(), member_id: SWITCHED, alarm: corrupt };
    let found = connect.call(MaintenanceClient::new(etcd.clone()).alarm(request)).await?;
    let is_switched = found.alarms.iter().any(|alarm| alarm.member_id == SWITCHED);
    Ok(found.header.filter(|_| is_switched).map(|header| header.revision))
}

/// Returns etcd's final revision if it has been switched. This request also goes through consensus,
/// so the responding member has applied everything before the alarm.
async fn last_revision(connect: &Connect, etcd: &Connection) -> Outcome<Option<i64>> {
    alarm(connect, etcd, AlarmAction::Get).await
}

/// Returns a value that changes whenever users or roles change.
async fn users_mark(connect: &Connect, etcd: &Connection) -> Outcome<(bool, u64)> {
    let mut auth = AuthClient::new(etcd.clone());
    let status = connect.call(auth.auth_status(pb::AuthStatusRequest {})).await;
    let status = status.map_err(|why| format!("{why} (etcd must be 3.5 or later)"))?;
    Ok((status.enabled, status.auth_revision))
}

/// The reason replication stopped.
enum Stop {
    /// A transient error; reconnecting may help.
    Lost(String),
    Failed(String),
}

/// The state of the copy in progress.
struct Follower<'c> {
    connect: &'c Connect,
    target: RestoreTarget,
    import: Import,
    revision: i64,
    users: Users,
    users_mark: (bool, u64),
}

async fn follow(node: &NewNode, connect: &Connect, mut etcd: Connection) -> Outcome {
    let (target, users_mark) = (node.begin()?, users_mark(connect, &etcd).await?);
    let (import, users) = Default::default();
    let mut copy = Follower { connect, target, import, revision: 0, users, users_mark };
    {
        let (_part, file) = copy.snapshot(&etcd).await?;
        let put = |pairs| copy.target.put(pairs).map_err(|e| e.to_string());
        copy.revision = etcd_snapshot::pairs(&file, &mut copy.import, put)?.revision;
        copy.users = etcd_snapshot::users(&file)?;
    }
    let (mut leases, members) = loop {
        match copy.until_switched(&etcd).await {
            Ok(leases) => match shutdown::members(connect, &etcd).await {
                Ok(members) => break (leases, members),
                Err(why) => note(&format!("{why}; trying again")),
            },
            Err(Stop::Failed(why)) => return Err(why),
            Err(Stop::Lost(why)) => note(&format!("{why}; trying again")),
        }
        tokio::time::sleep(CONNECT_AGAIN).await;
        etcd = open(connect).await.unwrap_or(etcd);
    };
    let Follower { mut target, import, revision, users, .. } = copy;
    let keys = import.pairs();
    leases.sort_unstable();
    let mut pairs: Vec<_> =
        leases.iter().flat_map(|&(id, ttl)| import.lease(id, ttl, ttl)).collect();
    pairs.extend(import.finish(revision, &users));
    // These records include the revision, size, leases and users.
    let all: Vec<&[u8]> = pairs.iter().flat_map(|(_, key, value)| [&key[..], &value[..]]).collect();
    target.tell_apart(synod_base::hash64(&all));
    target.put(pairs).map_err(|e| e.to_string())?;
    if !leases.is_empty() {
        shutdown::wait(connect, &etcd, &members, revision).await?;
    }
    node.finish(target, 0, keys, connect.output)
}

impl Follower<'_> {
    /// Downloads a snapshot, the only source of password hashes.
    async fn snapshot(&self, etcd: &Connection) -> Outcome<(Part, Bbolt)> {
        let path = self.target.scratch().join("etcd.db");
        let part = Part::beside(&path)?;
        download(etcd, tonic::Request::new(pb::SnapshotRequest {}), &part, &path).await?;
        let file = crate::snapshot::open_etcds(part.path())?;
        Ok((part, file))
    }

    /// Applies etcd's changes up to the final revision, then returns its leases and their TTLs.
    async fn until_switched(&mut self, etcd: &Connection) -> Result<Vec<(i64, i64)>, Stop> {
        let lost = |e: tonic::Status| Stop::Lost(words(&e));
        let (key, range_end) = ("\0".into(), "\0".into());
        let start_revision = self.revision + 1;
        let all = pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let all = Some(pb::watch_request::RequestUnion::CreateRequest(all));
        let asks = tokio_stream::once(pb::WatchRequest { request_union: all });
        let mut watch = WatchClient::new(etcd.clone()).max_decoding_message_size(usize::MAX);
        let watching = self.connect.call(watch.watch(asks.chain(tokio_stream::pending())));
        let mut changes = watching.await.map_err(Stop::Lost)?;
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut behind = Some(self.present(etcd).await?.0);
        loop {
            if behind.take_if(|revision| *revision <= self.revision).is_some() {
                let revision = self.revision;
                note(&format!("in step at revision {revision}: ready for `synod takeover switch`"));
            }
            tokio::select! {
                told = changes.message() => {
                    let told = told.map_err(lost)?;
                    self.take(told.ok_or_else(|| Stop::Lost("etcd ended the watch".into()))?)?;
                }
                _ = looks.tick() => {
                    if let Some(leases) = self.look(etcd).await? {
                        return Ok(leases);
                    }
                    looks.reset();
                }
            }
        }
    }

    fn take(&mut self, told: pb::WatchResponse) -> Result<(), Stop> {
        if told.compact_revision > 0 {
            let revision = self.revision + 1;
            return Err(Stop::Failed(format!(
                "etcd has compacted revision {revision} before it was copied: run this again, \
                 with compaction turned off if it happens twice"
            )));
        }
        if told.canceled {
            return Err(Stop::Lost(format!("etcd ended the watch: {}", told.cancel_reason)));
        }
        // A watch response never splits a revision.
        let mut sub = 0;
        for event in told.events {
            let is_deleted = event.r#type() == mvccpb::event::EventType::Delete;
            let kv = etcd_snapshot::pair(event.kv.unwrap_or_default()).map_err(Stop::Failed)?;
            sub = if kv.mod_revision == self.revision { sub + 1 } else { 0 };
            self.revision = kv.mod_revision;
            let changed = self.target.change(|view| self.import.change(view, kv, sub, is_deleted));
            changed.map_err(|e| Stop::Failed(e.to_string()))?;
        }
        Ok(())
    }

    /// Syncs the users. Returns the leases if etcd is switched and the copy has caught up.
    async fn look(&mut self, etcd: &Connection) -> Result<Option<Vec<(i64, i64)>>, Stop> {
        let last = last_revision(self.connect, etcd).await.map_err(Stop::Lost)?;
        let mark = users_mark(self.connect, etcd).await.map_err(Stop::Lost)?;
        if mark != self.users_mark {
            note("etcd's users have changed: they are copied again");
            let (_part, file) = self.snapshot(etcd).await.map_err(Stop::Lost)?;
            (self.users, self.users_mark) =
                (etcd_snapshot::users(&file).map_err(Stop::Failed)?, mark);
            return Ok(None);
        }
        if last != Some(self.revision) {
            return Ok(None);
        }
        let leases = leases(self.connect, etcd).await.map_err(Stop::Lost)?;
        let ((revision, keys), copied) = (self.present(etcd).await?, self.import.pairs());
        // The alarm may have been disarmed in the meantime.
        if revision != self.revision || last_revision(self.connect, etcd).await != Ok(last) {
            return Ok(None);
        }
        if keys != copied {
            let why = format!("etcd has {keys} keys and the copy {copied}: run this again");
            return Err(Stop::Failed(why));
        }
        Ok(Some(leases))
    }

    /// Returns etcd's revision and key count.
    async fn present(&self, etcd: &Connection) -> Result<(i64, u64), Stop> {
        let (key, range_end) = ("\0".into(), "\0".into());
        let all = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        let found = self.connect.call(KvClient::new(etcd.clone()).range(all)).await;
        let found = found.map_err(Stop::Lost)?;
        Ok((found.header.map_or(0, |header| header.revision), found.count as u64))
    }
}

/// Returns each lease with its granted TTL, which restarts as after an etcd leader change.
async fn leases(connect: &Connect, etcd: &Connection) -> Outcome<Vec<(i64, i64)>> {
    let mut client = LeaseClient::new(etcd.clone()).max_decoding_message_size(usize::MAX);
    let listed = connect.call(client.lease_leases(pb::LeaseLeasesRequest {})).await?.leases;
    let mut all = Vec::new();
    for some in listed.chunks(LEASES_AT_ONCE) {
        let mut asked = JoinSet::new();
        for lease in some {
            let (mut client, id) = (client.clone(), lease.id);
            let ask = pb::LeaseTimeToLiveRequest { id, keys: false };
            asked.spawn(async move { client.lease_time_to_live(ask).await });
        }
        let answered = async { Ok(tonic::Response::new(asked.join_all().await)) };
        for answer in connect.call(answered).await? {
            let lease = answer.map_err(|e| words(&e))?.into_inner();
            if lease.granted_ttl <= 0 {
                return Err(format!("etcd lists lease {:x} and does not know it", lease.id));
            }
            all.push((lease.id, lease.granted_ttl));
        }
    }
    Ok(all)
}
