//! The service registry: instances, their health reports, and handovers of the active role.

use crate::access::spawn;
use crate::delegation::RequiredPermissions;
use crate::error::STOPPED;
use crate::{Error, ErrorCode, Keyspace, ResponseMeta, Result, unix_ms};
use std::time::Duration;
use synod_facts::ErrorKind;
use synod_kv_coordination::txn::{change_if, compare_eq, delete, single_key};
use synod_kv_coordination::{
    HealthReport, Instance, InstanceRecord, LEADER_LOCKS, META_TAG, RegisterError, SERVICES,
    SILENCES, check_handover, check_service_name, find_successor, handover_blocker, handover_key,
    instance_key, keys_of_service, leader_lock_name, prefix_range, read_instances,
    register as registration, report_key, silence_key,
};
use synod_kv_runtime::{HostView, MemberHandle};
use synod_kv_state::{
    Command, CompareTarget, KeyPermission, KeyValue, PublishedState, PutRequest, RangeRequest,
};

/// Maximum length of a health message, in bytes.
const MESSAGE_BYTES_MAX: usize = 256;
/// Maximum length of a version, in bytes.
const VERSION_BYTES_MAX: usize = 64;
/// Maximum dependencies per instance.
const DEPENDENCIES_MAX: usize = 16;
/// Maximum tags per instance, and bytes per tag.
const TAGS_MAX: usize = 32;
const TAG_BYTES_MAX: usize = 256;
/// The same for the tags that hold `Meta`, which has Consul's limits.
const META_TAGS_MAX: usize = 64;
const META_TAG_BYTES_MAX: usize = META_TAG.len() + 128 + "=".len() + 512;
/// Maximum length of an address, in bytes.
const ADDRESS_BYTES_MAX: usize = 1_024;
/// Maximum instances and bytes in a node's internal listing.
const LOCAL_LIST_MAX: usize = 10_000;
const LOCAL_LIST_BYTES_MAX: usize = 16 << 20;
/// The default timeout for a handover.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

fn check_length(subject: &str, text: &str, max_bytes: usize) -> Result<()> {
    let too_long = || Error::Invalid(format!("{subject} must have at most {max_bytes} bytes"));
    if text.len() > max_bytes { Err(too_long()) } else { Ok(()) }
}

fn write_permissions(service: &str) -> RequiredPermissions {
    vec![(keys_of_service(service), KeyPermission::Write)]
}

fn read_permissions(service: &str) -> RequiredPermissions {
    vec![(keys_of_service(service), KeyPermission::Read)]
}

/// A request to list instances.
#[derive(Clone, Debug, Default)]
pub struct ListRequest {
    /// The service, or empty for all services.
    pub service: String,
    /// Maximum number of instances, or 0 for all.
    pub limit: i64,
    /// The `SERVICE/INSTANCE` after which to start.
    pub after: String,
}

/// Returns a page of instances, and whether more follow.
fn instances(
    published: &PublishedState<HostView>,
    page: &ListRequest,
) -> Result<(Vec<Instance>, bool)> {
    let service = &page.service[..];
    let choose_prefix = |all: &str, service_prefix: String| {
        if service.is_empty() { all.to_owned() } else { service_prefix }
    };
    let read = |range, limit| -> Result<_> {
        Ok(published.range(&RangeRequest { range, limit, ..RangeRequest::default() })??)
    };
    let pairs = |prefix: String| -> Result<_> { Ok(read(prefix_range(prefix.as_bytes()), 0)?.kvs) };
    let mut records = prefix_range(choose_prefix(SERVICES, instance_key(service, "")).as_bytes());
    if !page.after.is_empty() {
        records.key = records.key.max(format!("{SERVICES}{}\0", page.after).into());
    }
    let records = read(records, page.limit)?;
    let silences = pairs(choose_prefix(SILENCES, silence_key(service, "")))?;
    let leader_locks =
        pairs(choose_prefix(LEADER_LOCKS, format!("{}/", leader_lock_name(service))))?;
    let mut instances = read_instances(&records.kvs, &silences, &leader_locks);
    for instance in &mut instances {
        let times = published.lease_times(instance.session)?;
        instance.ends_ms = times.map_or(0, |(_, ends)| ends);
    }
    Ok((instances, records.more))
}

/// Returns the instances of a service (all if empty) for the node's own use. Reads the local
/// replica without a quorum, so the result may be slightly stale. Very long lists are truncated.
pub fn list_local(handle: &MemberHandle, service: &str) -> Result<Vec<Instance>> {
    let published = handle.published();
    let read_prefix = |root: &str, service_prefix: String| {
        let prefix = if service.is_empty() { root } else { &service_prefix[..] };
        published.page(&prefix_range(prefix.as_bytes()), LOCAL_LIST_MAX, LOCAL_LIST_BYTES_MAX)
    };
    let records = read_prefix(SERVICES, instance_key(service, ""))?;
    let silences = read_prefix(SILENCES, silence_key(service, ""))?;
    let leader_locks = read_prefix(LEADER_LOCKS, format!("{}/", leader_lock_name(service)))?;
    Ok(read_instances(&records, &silences, &leader_locks))
}

/// Instances, in the order of their names.
#[derive(Clone, Debug)]
pub struct InstanceList {
    pub instances: Vec<Instance>,
    /// Whether more instances follow.
    pub has_more: bool,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Reads instances from this member's state.
async fn read(cell: &Keyspace, page: ListRequest) -> Result<InstanceList> {
    let published = cell.handle().published();
    let meta = cell.response_meta(published.revision(), cell.handle().term());
    let read = synod_task::spawn_blocking(move || instances(&published, &page)).await;
    let (instances, more) = read.map_err(|_| STOPPED)??;
    Ok(InstanceList { instances, has_more: more, meta })
}

async fn read_service(cell: &Keyspace, service: &str) -> Result<InstanceList> {
    read(cell, ListRequest { service: service.to_owned(), ..ListRequest::default() }).await
}

/// A request to register an instance.
#[derive(Clone, Debug, Default)]
pub struct RegisterRequest {
    /// The service name.
    pub service: String,
    /// The instance name.
    pub instance: String,
    /// The instance's session.
    pub session: i64,
    /// The instance's record. The server sets `since_ms`.
    pub record: InstanceRecord,
}

/// Registers a session as an instance, or updates its record.
pub async fn register(cell: &Keyspace, r: RegisterRequest) -> Result<ResponseMeta> {
    let permissions = cell.beyond_worker_scope(write_permissions(&r.service)).await?;
    let session = r.session;
    cell.delegate(permissions, session, register_inner(cell, r)).await
}

async fn register_inner(cell: &Keyspace, mut r: RegisterRequest) -> Result<ResponseMeta> {
    check_service_name("service", &r.service).map_err(Error::Invalid)?;
    check_service_name("instance", &r.instance).map_err(Error::Invalid)?;
    check_length("the failure reason", &r.record.why, MESSAGE_BYTES_MAX)?;
    check_length("an address", &r.record.address, ADDRESS_BYTES_MAX)?;
    check_length("a version", &r.record.version, VERSION_BYTES_MAX)?;
    let (meta, tags): (Vec<_>, Vec<_>) =
        r.record.tags.iter().partition(|tag| tag.starts_with(META_TAG));
    tags.iter().try_for_each(|tag| check_length("a tag", tag, TAG_BYTES_MAX))?;
    meta.iter().try_for_each(|tag| check_length("a pair of Meta", tag, META_TAG_BYTES_MAX))?;
    if tags.len() > TAGS_MAX || meta.len() > META_TAGS_MAX {
        return Err(Error::Invalid(format!(
            "an instance can have at most {TAGS_MAX} tags, and {META_TAGS_MAX} pairs of Meta"
        )));
    }
    if r.record.needs.len() > DEPENDENCIES_MAX {
        return Err(Error::Invalid(format!(
            "an instance can have at most {DEPENDENCIES_MAX} dependencies"
        )));
    }
    r.record
        .needs
        .iter()
        .try_for_each(|name| check_service_name("service", name))
        .map_err(Error::Invalid)?;
    crate::lock::check_session(r.session)?;
    r.record.since_ms = unix_ms();
    let instance_id = (&r.service[..], &r.instance[..]);
    let mut did_barrier = false;
    loop {
        let range = prefix_range(instance_key(&r.service, "").as_bytes());
        let (existing, seen) = cell.read(RangeRequest { range, ..Default::default() }).await?;
        match registration(instance_id, r.session, &r.record, &existing.kvs, seen.revision) {
            Ok(txn) => {
                let (done, meta) =
                    cell.commit_txn(txn).await.map_err(|e| e.or_no_session(r.session))?;
                if done.succeeded {
                    return Ok(meta);
                }
            }
            Err(reason) if did_barrier => return Err(register_error(&r, &reason)),
            // The conflicting instance may just have ended through another member.
            Err(_) => did_barrier = true,
        }
        cell.barrier().await?;
    }
}

fn register_error(r: &RegisterRequest, reason: &RegisterError) -> Error {
    let service = &r.service;
    let instance = &r.instance;
    let message = format!("{service}/{instance} cannot be registered: {reason}");
    match reason {
        RegisterError::Taken(_) => {
            Error::Specific(ErrorCode::AlreadyExists, ErrorKind::InstanceTaken, message)
        }
        RegisterError::SessionInUse(_) | RegisterError::ModeMismatch(..) => {
            Error::Precondition(message)
        }
    }
}

/// Returns an instance's pair from this member's state.
async fn instance(cell: &Keyspace, service: &str, instance: &str) -> Result<Option<KeyValue>> {
    let (found, _) = cell.read_one(instance_key(service, instance).into()).await?;
    let is_instance = |kv: &KeyValue| kv.lease != 0 && InstanceRecord::decode(&kv.value).is_some();
    Ok(found.filter(is_instance))
}

/// Stores a health report from an instance or an external checker.
pub async fn report(
    cell: &Keyspace,
    service: &str,
    instance: &str,
    report: HealthReport,
) -> Result<ResponseMeta> {
    let work = report_inner(cell, service, instance, report);
    cell.delegate(write_permissions(service), 0, work).await
}

async fn report_inner(
    cell: &Keyspace,
    service: &str,
    name: &str,
    report: HealthReport,
) -> Result<ResponseMeta> {
    check_length("the failure reason", &report.message, MESSAGE_BYTES_MAX)?;
    let unknown = || Error::NotFound(format!("service {service:?} has no instance {name:?}"));
    let mut found = instance(cell, service, name).await?;
    if found.is_none() {
        // The instance may just have been registered through another member.
        cell.barrier().await?;
        found = instance(cell, service, name).await?;
    }
    // The report lasts as long as the instance.
    let lease = found.ok_or_else(unknown)?.lease;
    let key = report_key(service, name).into();
    let value = report.encode();
    let put = Command::Put(PutRequest { key, value, lease, ..PutRequest::default() });
    match cell.commit(&put).await {
        Ok((_, meta)) => Ok(meta),
        Err(e) if e.kind() == ErrorCode::NotFound => Err(unknown()),
        Err(e) => Err(e),
    }
}

/// Lists instances with a linearizable read.
pub async fn list(cell: &Keyspace, page: ListRequest) -> Result<InstanceList> {
    let permissions = read_permissions(&page.service);
    let list = async {
        if page.limit < 0 {
            return Err(Error::Invalid("limit must not be negative".into()));
        }
        cell.barrier().await?;
        read(cell, page).await
    };
    cell.delegate(permissions, 0, list).await
}

/// A service's instance counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct InstanceCounts {
    /// Instances that clients should be routed to.
    pub active: u32,
    /// Instances that are healthy.
    pub healthy: u32,
    /// All instances.
    pub instances: u32,
    /// The response header.
    pub meta: ResponseMeta,
}

/// Counts a service's instances with a linearizable read.
pub async fn health(cell: &Keyspace, service: &str) -> Result<InstanceCounts> {
    let count = async {
        check_service_name("service", service).map_err(Error::Invalid)?;
        cell.barrier().await?;
        let InstanceList { instances, meta, .. } = read_service(cell, service).await?;
        let count = |predicate: fn(&Instance) -> bool| {
            instances.iter().filter(|i| predicate(i)).count() as u32
        };
        let active = count(Instance::is_active);
        let healthy = count(Instance::is_healthy);
        Ok(InstanceCounts { active, healthy, instances: instances.len() as u32, meta })
    };
    cell.delegate(read_permissions(service), 0, count).await
}

/// Asks the active instance to step down for `to` (any instance if empty), and returns the
/// successor. `wait_ms` is the timeout, or 0 for the default.
pub async fn hand_over(
    cell: &Keyspace,
    service: &str,
    to: &str,
    wait_ms: u64,
) -> Result<(Instance, ResponseMeta)> {
    cell.delegate(write_permissions(service), 0, hand_over_inner(cell, service, to, wait_ms)).await
}

async fn hand_over_inner(
    cell: &Keyspace,
    service: &str,
    to: &str,
    wait_ms: u64,
) -> Result<(Instance, ResponseMeta)> {
    check_service_name("service", service).map_err(Error::Invalid)?;
    cell.barrier().await?;
    let instances = read_service(cell, service).await?.instances;
    let previous = check_handover(service, &instances, to).map_err(Error::Precondition)?;
    let key = handover_key(service).into();
    let value = to.to_owned().into();
    // Attach the request to the active instance's session, since it applies only to that instance.
    let put = PutRequest { key, value, lease: previous.session, ..PutRequest::default() };
    let (_, request_meta) = cell.commit(&Command::Put(put)).await.map_err(|e| match e.kind() {
        ErrorCode::NotFound => {
            Error::Precondition(format!("{} has just deregistered", previous.instance))
        }
        _ => e,
    })?;
    let timeout = match wait_ms {
        0 => HANDOVER_TIMEOUT,
        ms => Duration::from_millis(ms),
    };
    // This guard withdraws the request even if the caller is cancelled.
    let guard = HandoverGuard { cell, service, revision: request_meta.revision };
    let result = tokio::time::timeout(timeout, wait_for_successor(cell, previous, to)).await;
    drop(guard);
    result.unwrap_or_else(|_| {
        Err(Error::TimedOut(format!(
            "{} was asked to step down, but {} over within {timeout:?}",
            previous.instance,
            if to.is_empty() { "no instance took".into() } else { format!("{to} did not take") },
        )))
    })
}

/// Waits until a successor is active, or fails once none can become active.
async fn wait_for_successor(
    cell: &Keyspace,
    previous: &Instance,
    to: &str,
) -> Result<(Instance, ResponseMeta)> {
    let range_under = |key: String| prefix_range(key.as_bytes());
    loop {
        let InstanceList { instances, meta, .. } = read_service(cell, &previous.service).await?;
        let next = meta.revision + 1;
        if let Some(after) = find_successor(&instances, previous, to) {
            return Ok((after.clone(), meta));
        }
        if let Some(reason) = handover_blocker(&instances, previous, to) {
            return Err(Error::Precondition(reason));
        }
        tokio::select! {
            result = cell.wait_for_change_or_sync(range_under(instance_key(&previous.service, "")), next, false) => result?,
            result = cell.wait_for_change_or_sync(range_under(silence_key(&previous.service, "")), next, false) => result?,
        }
    }
}

/// A guard that withdraws a handover request on drop, unless a later one has replaced it. An agent
/// that was unreachable must not act on a stale request.
struct HandoverGuard<'a> {
    cell: &'a Keyspace,
    service: &'a str,
    revision: i64,
}

impl Drop for HandoverGuard<'_> {
    fn drop(&mut self) {
        let key = handover_key(self.service);
        let unchanged = vec![compare_eq(key.clone(), CompareTarget::Mod(self.revision))];
        let txn = change_if(unchanged, vec![delete(single_key(key))]);
        let cell = self.cell.clone();
        spawn(async move {
            // If this fails, the request ends with the instance's session.
            if let Err(e) = cell.commit_txn(txn).await {
                tracing::debug!(error = %e, "cannot withdraw a handover request");
            }
        });
    }
}
