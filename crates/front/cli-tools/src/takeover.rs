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

use crate::bbolt::Bbolt;
use crate::snapshot::{NewNodeArgs, TempFile, download};
use crate::{CliResult, etcd_snapshot};
use clap::{Args, Subcommand};
use std::time::Duration;
use synod_api_proto::etcdserverpb::{
    self as pb, alarm_request::AlarmAction, auth_client::AuthClient, kv_client::KvClient,
    lease_client::LeaseClient, maintenance_client::MaintenanceClient, watch_client::WatchClient,
};
use synod_api_proto::mvccpb;
use synod_api_proto::synod::v1::{self, cells_client::CellsClient};
use synod_cli::client::{ConnectArgs, unreachable_message};
use synod_cli_base::{access, note, words};
use synod_client::Connection;
use synod_kv_runtime::RestoreTarget;
use synod_kv_state::{AuthStore, StateImporter};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;

/// The member ID in the switch's alarm: "synod" in ASCII, which no real member has.
const SWITCH_MEMBER_ID: u64 = 0x73_796e_6f64;
/// Polling interval for detecting the switch.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Number of leases queried concurrently.
const CONCURRENT_LEASES: usize = 64;

/// Arguments of `synod takeover`.
#[derive(Args)]
pub struct TakeoverArgs {
    #[command(subcommand)]
    command: TakeoverCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum TakeoverCommand {
    /// Copy a running etcd into a new node's data directory, and replicate changes until the switch
    Follow(NewNodeArgs),
    /// Make the source etcd reject all writes so that the copies can finish; undo with `etcdctl
    /// alarm disarm`
    Switch,
}

/// Runs `synod takeover`.
pub fn run(TakeoverArgs { command: source, connect }: TakeoverArgs) -> CliResult {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|e| format!("cannot start a runtime: {e}"))?.block_on(async {
        if !access::has_explicit_endpoints() {
            return Err("no etcd endpoint was given: pass the addresses of etcd with --endpoints".into());
        }
        let etcd = open(&connect).await?;
        let mut cells = CellsClient::new(etcd.clone());
        if connect.call(cells.list(v1::CellListRequest {})).await.is_ok() {
            return Err(
                "the endpoints belong to a Synod cluster, not to etcd: pass the addresses of etcd with --endpoints".into()
            );
        }
        match source {
            TakeoverCommand::Follow(node) => follow(&node, &connect, etcd).await,
            TakeoverCommand::Switch => switch::run(&connect, &etcd).await,
        }
    })
}

/// Connects to the first member that has a quorum.
async fn open(connect: &ConnectArgs) -> CliResult<Connection> {
    let mut errors = Vec::new();
    for address in &connect.endpoints {
        match log_in(connect, address).await {
            Ok(etcd) => return Ok(etcd),
            Err(reason) => errors.push(format!("{address}: {reason}")),
        }
    }
    Err(unreachable_message(&errors))
}

async fn log_in(connect: &ConnectArgs, address: &str) -> CliResult<Connection> {
    let connect_with = |token: Option<String>| {
        let access = access::access().clone().with_tokens(move || token.clone());
        access.lazily(address, |plain| plain.tcp_nodelay(true)).map_err(|e| e.to_string())
    };
    let mut etcd = connect_with(None)?;
    if let Some((name, password)) = access::access().user().cloned() {
        let request = pb::AuthenticateRequest { name, password };
        match connect.call(AuthClient::new(etcd.clone()).authenticate(request)).await {
            Ok(response) => etcd = connect_with(Some(response.token))?,
            Err(reason) if reason.contains("authentication is not enabled") => {}
            Err(reason) => return Err(reason),
        }
    }
    final_revision(connect, &etcd).await.map(|_| etcd)
}

/// Sends a request for the switch's alarm. Returns etcd's revision if the response lists it.
async fn alarm(
    connect: &ConnectArgs,
    etcd: &Connection,
    action: AlarmAction,
) -> CliResult<Option<i64>> {
    let corrupt = pb::AlarmType::Corrupt.into();
    let request =
        pb::AlarmRequest { action: action.into(), member_id: SWITCH_MEMBER_ID, alarm: corrupt };
    let response = connect.call(MaintenanceClient::new(etcd.clone()).alarm(request)).await?;
    let is_switched = response.alarms.iter().any(|alarm| alarm.member_id == SWITCH_MEMBER_ID);
    Ok(response.header.filter(|_| is_switched).map(|header| header.revision))
}

/// Returns etcd's final revision if it has been switched. This request also goes through consensus,
/// so the responding member has applied everything before the alarm.
async fn final_revision(connect: &ConnectArgs, etcd: &Connection) -> CliResult<Option<i64>> {
    alarm(connect, etcd, AlarmAction::Get).await
}

/// Returns a value that changes whenever users or roles change.
async fn auth_fingerprint(connect: &ConnectArgs, etcd: &Connection) -> CliResult<(bool, u64)> {
    let mut auth = AuthClient::new(etcd.clone());
    let status = connect.call(auth.auth_status(pb::AuthStatusRequest {})).await;
    let status = status.map_err(|reason| format!("{reason} (etcd must be 3.5 or later)"))?;
    Ok((status.enabled, status.auth_revision))
}

/// The reason replication stopped.
enum ReplicationError {
    /// A transient error; reconnecting may help.
    Transient(String),
    Fatal(String),
}

/// The state of the copy in progress.
struct EtcdFollower<'c> {
    connect: &'c ConnectArgs,
    target: RestoreTarget,
    importer: StateImporter,
    revision: i64,
    users: AuthStore,
    auth_fingerprint: (bool, u64),
}

async fn follow(node: &NewNodeArgs, connect: &ConnectArgs, mut etcd: Connection) -> CliResult {
    let target = node.create_target()?;
    let users_mark = auth_fingerprint(connect, &etcd).await?;
    let (import, users) = Default::default();
    let mut copy = EtcdFollower {
        connect,
        target,
        importer: import,
        revision: 0,
        users,
        auth_fingerprint: users_mark,
    };
    {
        let (_part, file) = copy.snapshot(&etcd).await?;
        let put = |pairs| copy.target.put(pairs).map_err(|e| e.to_string());
        copy.revision = etcd_snapshot::read_pairs(&file, &mut copy.importer, put)?.revision;
        copy.users = etcd_snapshot::read_users(&file)?;
    }
    let (mut leases, members) = loop {
        match copy.replicate_until_switched(&etcd).await {
            Ok(leases) => match shutdown::members(connect, &etcd).await {
                Ok(members) => break (leases, members),
                Err(reason) => note(&format!("{reason}; trying again")),
            },
            Err(ReplicationError::Fatal(reason)) => return Err(reason),
            Err(ReplicationError::Transient(reason)) => note(&format!("{reason}; trying again")),
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
        etcd = open(connect).await.unwrap_or(etcd);
    };
    let EtcdFollower { mut target, importer: import, revision, users, .. } = copy;
    let keys = import.pairs();
    leases.sort_unstable();
    let mut pairs: Vec<_> =
        leases.iter().flat_map(|&(id, ttl)| import.lease(id, ttl, ttl)).collect();
    pairs.extend(import.finish(revision, &users));
    // These records include the revision, size, leases and users.
    let fields: Vec<&[u8]> =
        pairs.iter().flat_map(|(_, key, value)| [&key[..], &value[..]]).collect();
    target.salt_token(synod_base::hash64(&fields));
    target.put(pairs).map_err(|e| e.to_string())?;
    if !leases.is_empty() {
        shutdown::wait(connect, &etcd, &members, revision).await?;
    }
    node.finish(target, 0, keys, connect.output)
}

impl EtcdFollower<'_> {
    /// Downloads a snapshot, the only source of password hashes.
    async fn snapshot(&self, etcd: &Connection) -> CliResult<(TempFile, Bbolt)> {
        let path = self.target.scratch_dir().join("etcd.db");
        let temp = TempFile::next_to(&path)?;
        download(etcd, tonic::Request::new(pb::SnapshotRequest {}), &temp, &path).await?;
        let file = crate::snapshot::open_etcd_snapshot(temp.path())?;
        Ok((temp, file))
    }

    /// Applies etcd's changes up to the final revision, then returns its leases and their TTLs.
    async fn replicate_until_switched(
        &mut self,
        etcd: &Connection,
    ) -> Result<Vec<(i64, i64)>, ReplicationError> {
        let transient_error = |e: tonic::Status| ReplicationError::Transient(words(&e));
        let key = "\0".into();
        let range_end = "\0".into();
        let start_revision = self.revision + 1;
        let watch_all =
            pb::WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
        let watch_all = Some(pb::watch_request::RequestUnion::CreateRequest(watch_all));
        let requests = tokio_stream::once(pb::WatchRequest { request_union: watch_all });
        let mut watch = WatchClient::new(etcd.clone()).max_decoding_message_size(usize::MAX);
        let watching = self.connect.call(watch.watch(requests.chain(tokio_stream::pending())));
        let mut changes = watching.await.map_err(ReplicationError::Transient)?;
        let mut poll_timer = tokio::time::interval(POLL_INTERVAL);
        poll_timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut catch_up_revision = Some(self.revision_and_count(etcd).await?.0);
        loop {
            if catch_up_revision.take_if(|revision| *revision <= self.revision).is_some() {
                let revision = self.revision;
                note(&format!(
                    "in sync at revision {revision}: ready for `synod tool takeover switch`"
                ));
            }
            tokio::select! {
                response = changes.message() => {
                    let response = response.map_err(transient_error)?;
                    self.apply_events(response.ok_or_else(|| ReplicationError::Transient("etcd ended the watch".into()))?)?;
                }
                _ = poll_timer.tick() => {
                    if let Some(leases) = self.poll_switch(etcd).await? {
                        return Ok(leases);
                    }
                    poll_timer.reset();
                }
            }
        }
    }

    fn apply_events(&mut self, response: pb::WatchResponse) -> Result<(), ReplicationError> {
        if response.compact_revision > 0 {
            let revision = self.revision + 1;
            return Err(ReplicationError::Fatal(format!(
                "etcd compacted revision {revision} before it was copied: run this \
                 command again; if the error recurs, turn off compaction in etcd"
            )));
        }
        if response.canceled {
            return Err(ReplicationError::Transient(format!(
                "etcd ended the watch: {}",
                response.cancel_reason
            )));
        }
        // A watch response never splits a revision.
        let mut sub = 0;
        for event in response.events {
            let is_deleted = event.r#type() == mvccpb::event::EventType::Delete;
            let kv = etcd_snapshot::convert_pair(event.kv.unwrap_or_default())
                .map_err(ReplicationError::Fatal)?;
            sub = if kv.mod_revision == self.revision { sub + 1 } else { 0 };
            self.revision = kv.mod_revision;
            let changed =
                self.target.change(|view| self.importer.apply_write(view, kv, sub, is_deleted));
            changed.map_err(|e| ReplicationError::Fatal(e.to_string()))?;
        }
        Ok(())
    }

    /// Syncs the users. Returns the leases if etcd is switched and the copy has caught up.
    async fn poll_switch(
        &mut self,
        etcd: &Connection,
    ) -> Result<Option<Vec<(i64, i64)>>, ReplicationError> {
        let last = final_revision(self.connect, etcd).await.map_err(ReplicationError::Transient)?;
        let fingerprint =
            auth_fingerprint(self.connect, etcd).await.map_err(ReplicationError::Transient)?;
        if fingerprint != self.auth_fingerprint {
            note("etcd's users have changed; copying them again");
            let (_part, file) = self.snapshot(etcd).await.map_err(ReplicationError::Transient)?;
            (self.users, self.auth_fingerprint) =
                (etcd_snapshot::read_users(&file).map_err(ReplicationError::Fatal)?, fingerprint);
            return Ok(None);
        }
        if last != Some(self.revision) {
            return Ok(None);
        }
        let leases = leases(self.connect, etcd).await.map_err(ReplicationError::Transient)?;
        let ((revision, keys), copied) =
            (self.revision_and_count(etcd).await?, self.importer.pairs());
        // The alarm may have been disarmed in the meantime.
        if revision != self.revision || final_revision(self.connect, etcd).await != Ok(last) {
            return Ok(None);
        }
        if keys != copied {
            let reason =
                format!("etcd has {keys} keys, but the copy has {copied}: run this command again");
            return Err(ReplicationError::Fatal(reason));
        }
        Ok(Some(leases))
    }

    /// Returns etcd's revision and key count.
    async fn revision_and_count(&self, etcd: &Connection) -> Result<(i64, u64), ReplicationError> {
        let key = "\0".into();
        let range_end = "\0".into();
        let count_all = pb::RangeRequest { key, range_end, count_only: true, ..Default::default() };
        let response = self.connect.call(KvClient::new(etcd.clone()).range(count_all)).await;
        let response = response.map_err(ReplicationError::Transient)?;
        Ok((response.header.map_or(0, |header| header.revision), response.count as u64))
    }
}

/// Returns each lease with its granted TTL, which restarts as after an etcd leader change.
async fn leases(connect: &ConnectArgs, etcd: &Connection) -> CliResult<Vec<(i64, i64)>> {
    let mut client = LeaseClient::new(etcd.clone()).max_decoding_message_size(usize::MAX);
    let listed = connect.call(client.lease_leases(pb::LeaseLeasesRequest {})).await?.leases;
    let mut leases = Vec::new();
    for batch in listed.chunks(CONCURRENT_LEASES) {
        let mut requests = JoinSet::new();
        for lease in batch {
            let mut client = client.clone();
            let id = lease.id;
            let request = pb::LeaseTimeToLiveRequest { id, keys: false };
            requests
                .spawn(synod_task::boxed(async move { client.lease_time_to_live(request).await }));
        }
        let answered = async { Ok(tonic::Response::new(requests.join_all().await)) };
        for response in connect.call(answered).await? {
            let lease = response.map_err(|e| words(&e))?.into_inner();
            if lease.granted_ttl <= 0 {
                return Err(format!(
                    "etcd lists lease {:x} but returns no details for it",
                    lease.id
                ));
            }
            leases.push((lease.id, lease.granted_ttl));
        }
    }
    Ok(leases)
}
