//! etcd's Maintenance service: status, alarms, hashes, snapshots and leadership transfer.

use crate::handler::{ETCD_VERSION, EtcdApi};
use crate::{error, snapshot_export};
use std::pin::Pin;
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::maintenance_server::Maintenance;
use synod_base::NodeId;
use synod_kv_runtime::RequestError;
use synod_kv_services::{audit, snapshot};
use synod_kv_state::{AlarmKind, Command};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::{self, error::TrySendError};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Maximum concurrent snapshots per member. Each occupies a thread.
const SNAPSHOTS_MAX: usize = 8;
static SNAPSHOT_PERMITS: Semaphore = Semaphore::const_new(SNAPSHOTS_MAX);
/// Snapshot chunks buffered for the connection.
const MAX_QUEUED_CHUNKS: usize = 64;
/// Timeout for a client to accept a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
const SEND_RETRY_DELAY: Duration = Duration::from_millis(5);

impl EtcdApi {
    /// Returns the database size on disk, but at least `in_use`: recent writes are only in memory,
    /// and tables on disk are compressed.
    pub(crate) fn db_size(&self, in_use: u64) -> u64 {
        self.handle().disk_bytes().max(in_use)
    }

    /// Returns the active alarms in etcd's format.
    pub(crate) fn alarm_messages(&self) -> Vec<String> {
        let published = self.handle().published();
        let alarms = published.alarms().iter();
        alarms.map(|(m, kind)| format!("memberID:{} alarm:{} ", m.0, alarm_name(*kind))).collect()
    }

    fn alarms(&self, type_filter: pb::AlarmType) -> Vec<pb::AlarmMember> {
        let published = self.handle().published();
        let alarms = published.alarms().iter().map(|(member, kind)| pb::AlarmMember {
            member_id: member.0,
            alarm: alarm_type(*kind).into(),
        });
        alarms
            .filter(|a| type_filter == pb::AlarmType::None || a.alarm == i32::from(type_filter))
            .collect()
    }
}

/// Returns etcd's name for an alarm.
pub(crate) fn alarm_name(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

fn alarm_type(kind: AlarmKind) -> pb::AlarmType {
    match kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    }
}

/// Sends a chunk. Returns `None` if the client has disconnected or timed out.
fn send_chunk(
    tx: &mpsc::Sender<Result<pb::SnapshotResponse, Status>>,
    chunk: pb::SnapshotResponse,
) -> Option<()> {
    let started = Instant::now();
    let mut chunk = Ok(chunk);
    loop {
        match tx.try_send(chunk) {
            Ok(()) => return Some(()),
            Err(TrySendError::Full(back)) if started.elapsed() < CHUNK_TIMEOUT => chunk = back,
            Err(_) => return None,
        }
        std::thread::sleep(SEND_RETRY_DELAY);
    }
}

/// Checks that a version is `major.minor` or `major.minor.patch`.
fn check_version(version: &str) -> Result<(), Status> {
    let parts: Vec<&str> = version.split('.').collect();
    let is_numeric = parts.iter().all(|p| p.parse::<u64>().is_ok());
    if is_numeric && (2..=3).contains(&parts.len()) {
        Ok(())
    } else {
        Err(error::bad_version_format())
    }
}

#[tonic::async_trait]
impl Maintenance for EtcdApi {
    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        use pb::alarm_request::AlarmAction;
        let r = request.into_inner();
        let kind = pb::AlarmType::try_from(r.alarm).unwrap_or(pb::AlarmType::None);
        let action = AlarmAction::try_from(r.action).unwrap_or(AlarmAction::Get);
        if action == AlarmAction::Get {
            let header = Some(self.current_header());
            return Ok(Response::new(pb::AlarmResponse { header, alarms: self.alarms(kind) }));
        }
        let raise = action == AlarmAction::Activate;
        let (member, kind) = match kind {
            pb::AlarmType::Nospace => (NodeId(r.member_id), AlarmKind::NoSpace),
            pb::AlarmType::Corrupt => (NodeId(r.member_id), AlarmKind::Corrupt),
            pb::AlarmType::None => {
                let header = Some(self.current_header());
                return Ok(Response::new(pb::AlarmResponse { header, alarms: Vec::new() }));
            }
        };
        // Report an alarm as cleared only if it was raised.
        let was_raised = self.handle().published().alarms().contains(&(member, kind));
        let (_, header) = self.propose(Command::Alarm { raise, member, kind }).await?;
        let alarm = pb::AlarmMember { member_id: member.0, alarm: alarm_type(kind).into() };
        let alarms = if raise || was_raised { vec![alarm] } else { Vec::new() };
        Ok(Response::new(pb::AlarmResponse { header: Some(header), alarms }))
    }

    async fn status(
        &self,
        _: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let handle = self.handle();
        let status = handle.status();
        let published = handle.published();
        // JSON omits a 0, and scripts divide by this value.
        let in_use = published.logical_size().max(1);
        let mut errors = self.alarm_messages();
        if handle.leader().is_none() {
            errors.push("etcdserver: no leader".into());
        }
        Ok(Response::new(pb::StatusResponse {
            header: Some(self.current_header()),
            version: ETCD_VERSION.into(),
            db_size: self.db_size(in_use) as i64,
            leader: handle.leader().map_or(0, |l| l.0),
            raft_index: status.consensus.commit.max(published.applied()),
            raft_term: handle.term(),
            raft_applied_index: published.applied(),
            errors,
            db_size_in_use: in_use as i64,
            is_learner: handle.is_learner(),
            storage_version: ETCD_VERSION.into(),
            db_size_quota: self.quota_bytes() as i64,
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }))
    }

    /// Does nothing, because space is reclaimed continuously in the background.
    async fn defragment(
        &self,
        _: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        Ok(Response::new(pb::DefragmentResponse::default()))
    }

    async fn hash(
        &self,
        _: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let published = self.handle().published();
        let header = self.header(published.revision(), self.handle().term());
        let hash = synod_task::spawn_blocking(move || published.hash()).await;
        let hash = hash.map_err(|_| error::stopped())?.map_err(error::to_status)?;
        Ok(Response::new(pb::HashResponse { header: Some(header), hash }))
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let revision = request.into_inner().revision;
        let published = self.handle().published();
        let header = self.header(published.revision(), self.handle().term());
        let hash_revision = if revision <= 0 { published.revision() } else { revision };
        // etcd reports -1 for "never compacted".
        let compact_revision =
            Some(published.compacted()).filter(|compacted| *compacted > 0).unwrap_or(-1);
        let hash = self
            .keyspace()
            .run_blocking(move || snapshot_export::hash_kv(&published, hash_revision))
            .await;
        let hash = hash.and_then(|hash| hash).map_err(error::to_status)?;
        let header = Some(header);
        Ok(Response::new(pb::HashKvResponse { header, hash, compact_revision, hash_revision }))
    }

    type SnapshotStream = Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let permit = SNAPSHOT_PERMITS.try_acquire().map_err(|_| {
            Status::resource_exhausted(format!(
                "synod: {SNAPSHOTS_MAX} snapshots are already being saved from this member: retry later or use another member"
            ))
        })?;
        audit::log_snapshot();
        // Synod's own commands use tonic. All other clients expect etcd's format.
        let agent = request.metadata().get("user-agent").and_then(|agent| agent.to_str().ok());
        let as_etcd = agent.is_some_and(|agent| !agent.starts_with("tonic/"));
        let (cell, (tx, rx)) = (self.keyspace().clone(), mpsc::channel(MAX_QUEUED_CHUNKS));
        synod_task::spawn_blocking(move || {
            let emit = |blob, left| {
                let version = ETCD_VERSION.into();
                let chunk =
                    pb::SnapshotResponse { header: None, remaining_bytes: left, blob, version };
                // Fails if the client has disconnected or stalled.
                send_chunk(&tx, chunk).ok_or_else(|| RequestError::Stopped.into())
            };
            let result = if as_etcd {
                snapshot_export::export(&cell.handle().published(), emit)
            } else {
                snapshot::export(&cell, emit)
            };
            if let Err(reason) = result {
                let _ = tx.try_send(Err(error::to_status(reason)));
            }
            drop(permit);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(rx))))
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let target = NodeId(request.into_inner().target_id);
        if !self.handle().is_leader() {
            return Err(error::not_leader());
        }
        if !self.handle().status().consensus.membership.voters.contains(&target) {
            return Err(error::bad_transferee());
        }
        if target != self.handle().id() {
            self.handle().transfer(Some(target)).await.map_err(error::to_status)?;
        }
        Ok(Response::new(pb::MoveLeaderResponse::default()))
    }

    /// Always fails: the format has only one version.
    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        use pb::downgrade_request::DowngradeAction;
        let r = request.into_inner();
        match DowngradeAction::try_from(r.action) {
            Ok(DowngradeAction::Cancel) => Err(error::no_downgrade()),
            Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
                check_version(&r.version)?;
                Err(error::bad_downgrade_target())
            }
            Err(_) => Err(Status::invalid_argument("etcdserver: unknown downgrade action")),
        }
    }
}
