//! The service registry: instances, their health reports, and handovers of the active role.

use crate::access::spawn;
use crate::delegation::Needs;
use crate::error::STOPPED;
use crate::{Error, Keyspace, Kind, Result, Stamp, unix_ms};
use std::time::Duration;
use synod_coord::txn::{change_if, delete, is, one};
use synod_coord::{
    Instance, InstanceRecord, OFFICES, Report, SERVICES, SILENCES, Unregistered, cannot_follow,
    check_service_name, follower, handover_key, hands_over, instance_key, keys_of_service, office,
    prefix_range, read_instances, register as registration, report_key, silence_key,
};
use synod_host::{Handle, HostView};
use synod_mvcc::{Command, CompareTarget, KeyValue, Published, PutRequest, RangeRequest, Right};

/// Maximum length of a health message, in bytes.
const WHY_BYTES_MAX: usize = 256;
/// Maximum length of a version, in bytes.
const VERSION_BYTES_MAX: usize = 64;
/// Maximum dependencies per instance.
const NEEDS_MAX: usize = 16;
/// Maximum tags per instance, and bytes per tag.
const TAGS_MAX: usize = 32;
const TAG_BYTES_MAX: usize = 256;
/// Maximum length of an address, in bytes.
const ADDRESS_BYTES_MAX: usize = 1_024;
/// Maximum instances and bytes in a node's internal listing.
const KNOWN_MAX: usize = 10_000;
const KNOWN_BYTES_MAX: usize = 16 << 20;
/// The default timeout for a handover.
const FOLLOWED_WITHIN: Duration = Duration::from_secs(10);

fn short(what: &str, text: &str, most: usize) -> Result<()> {
    let told = || Error::Invalid(format!("{what} is told in at most {most} bytes"));
    if text.len() > most { Err(told()) } else { Ok(()) }
}

fn to_change(service: &str) -> Needs {
    vec![(keys_of_service(service), Right::Write)]
}

fn to_see(service: &str) -> Needs {
    vec![(keys_of_service(service), Right::Read)]
}

/// A request to list instances.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The service, or empty for all services.
    pub service: String,
    /// Maximum number of instances, or 0 for all.
    pub limit: i64,
    /// The `SERVICE/INSTANCE` after which to start.
    pub after: String,
}

/// Returns a page of instances, and whether more follow.
fn instances(published: &Published<HostView>, page: &Page) -> Result<(Vec<Instance>, bool)> {
    let service = &page.service[..];
    let below = |all: &str, of: String| if service.is_empty() { all.to_owned() } else { of };
    let read = |range, limit| -> Result<_> {
        Ok(published.range(&RangeRequest { range, limit, ..RangeRequest::default() })??)
    };
    let pairs = |prefix: String| -> Result<_> { Ok(read(prefix_range(prefix.as_bytes()), 0)?.kvs) };
    let mut records = prefix_range(below(SERVICES, instance_key(service, "")).as_bytes());
    if !page.after.is_empty() {
        records.key = records.key.max(format!("{SERVICES}{}\0", page.after).into());
    }
    let records = read(records, page.limit)?;
    let silences = pairs(below(SILENCES, silence_key(service, "")))?;
    let offices = pairs(below(OFFICES, format!("{}/", office(service))))?;
    let mut all = read_instances(&records.kvs, &silences, &offices);
    for one in &mut all {
        let times = published.lease_times(one.session)?;
        one.ends_ms = times.map_or(0, |(_, ends)| ends);
    }
    Ok((all, records.more))
}

/// Returns the instances of a service (all if empty) for the node's own use. Reads the local
/// replica without a quorum, so the result may be slightly stale. Very long lists are truncated.
pub fn known_here(handle: &Handle, service: &str) -> Result<Vec<Instance>> {
    let published = handle.published();
    let below = |all: &str, of: String| {
        let prefix = if service.is_empty() { all } else { &of[..] };
        published.page(&prefix_range(prefix.as_bytes()), KNOWN_MAX, KNOWN_BYTES_MAX)
    };
    let records = below(SERVICES, instance_key(service, ""))?;
    let silences = below(SILENCES, silence_key(service, ""))?;
    let offices = below(OFFICES, format!("{}/", office(service)))?;
    Ok(read_instances(&records, &silences, &offices))
}

/// Instances, in the order of their names.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The instances.
    pub instances: Vec<Instance>,
    /// Whether more instances follow.
    pub more: bool,
    /// The response header.
    pub at: Stamp,
}

/// Reads instances from this member's state.
async fn read(cell: &Keyspace, page: Page) -> Result<Listed> {
    let published = cell.handle().published();
    let at = cell.stamp(published.revision(), cell.handle().term());
    let read = tokio::task::spawn_blocking(move || instances(&published, &page)).await;
    let (instances, more) = read.map_err(|_| STOPPED)??;
    Ok(Listed { instances, more, at })
}

async fn read_service(cell: &Keyspace, service: &str) -> Result<Listed> {
    read(cell, Page { service: service.to_owned(), ..Page::default() }).await
}

/// A request to register an instance.
#[derive(Clone, Debug, Default)]
pub struct Register {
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
pub async fn register(cell: &Keyspace, r: Register) -> Result<Stamp> {
    let (needs, session) = (to_change(&r.service), r.session);
    cell.delegate(needs, session, register_any(cell, r)).await
}

async fn register_any(cell: &Keyspace, mut r: Register) -> Result<Stamp> {
    check_service_name("service", &r.service).map_err(Error::Invalid)?;
    check_service_name("instance", &r.instance).map_err(Error::Invalid)?;
    short("what is wrong", &r.record.why, WHY_BYTES_MAX)?;
    short("an address", &r.record.address, ADDRESS_BYTES_MAX)?;
    short("a version", &r.record.version, VERSION_BYTES_MAX)?;
    r.record.tags.iter().try_for_each(|tag| short("a tag", tag, TAG_BYTES_MAX))?;
    if r.record.tags.len() > TAGS_MAX {
        return Err(Error::Invalid(format!("an instance has at most {TAGS_MAX} tags")));
    }
    if r.record.needs.len() > NEEDS_MAX {
        return Err(Error::Invalid(format!(
            "an instance names at most {NEEDS_MAX} services as needed"
        )));
    }
    r.record
        .needs
        .iter()
        .try_for_each(|name| check_service_name("service", name))
        .map_err(Error::Invalid)?;
    crate::lock::check_session(r.session)?;
    r.record.since_ms = unix_ms();
    let own = (&r.service[..], &r.instance[..]);
    let mut asked_others = false;
    loop {
        let range = prefix_range(instance_key(&r.service, "").as_bytes());
        let (there, seen) = cell.read(RangeRequest { range, ..Default::default() }).await?;
        match registration(own, r.session, &r.record, &there.kvs, seen.revision) {
            Ok(txn) => {
                let (done, at) = cell.run(txn).await.map_err(|e| e.over(r.session))?;
                if done.succeeded {
                    return Ok(at);
                }
            }
            Err(why) if asked_others => return Err(unregistered(&r, &why)),
            // The conflicting instance may just have ended through another member.
            Err(_) => asked_others = true,
        }
        cell.barrier().await?;
    }
}

fn unregistered(r: &Register, why: &Unregistered) -> Error {
    let (service, instance) = (&r.service, &r.instance);
    let words = format!("{service}/{instance} cannot be registered: {why}");
    match why {
        Unregistered::Taken(_) => Error::Exists(words),
        Unregistered::Another(_) | Unregistered::OtherMode(..) => Error::Precondition(words),
    }
}

/// Returns an instance's pair from this member's state.
async fn instance(cell: &Keyspace, service: &str, instance: &str) -> Result<Option<KeyValue>> {
    let (found, _) = cell.read_one(instance_key(service, instance).into()).await?;
    let is_one = |kv: &KeyValue| kv.lease != 0 && InstanceRecord::decode(&kv.value).is_some();
    Ok(found.filter(is_one))
}

/// Stores a health report from an instance or an external checker.
pub async fn report(
    cell: &Keyspace,
    service: &str,
    instance: &str,
    report: Report,
) -> Result<Stamp> {
    let work = report_any(cell, service, instance, report);
    cell.delegate(to_change(service), 0, work).await
}

async fn report_any(cell: &Keyspace, service: &str, name: &str, report: Report) -> Result<Stamp> {
    short("what is wrong", &report.why, WHY_BYTES_MAX)?;
    let unknown = || Error::Missing(format!("service {service:?} has no instance {name:?}"));
    let mut found = instance(cell, service, name).await?;
    if found.is_none() {
        // The instance may just have been registered through another member.
        cell.barrier().await?;
        found = instance(cell, service, name).await?;
    }
    // The report lasts as long as the instance.
    let lease = found.ok_or_else(unknown)?.lease;
    let (key, value) = (report_key(service, name).into(), report.encode());
    let put = Command::Put(PutRequest { key, value, lease, ..PutRequest::default() });
    match cell.agree(&put).await {
        Ok((_, at)) => Ok(at),
        Err(e) if e.kind() == Kind::NotFound => Err(unknown()),
        Err(e) => Err(e),
    }
}

/// Lists instances with a linearizable read.
pub async fn list(cell: &Keyspace, page: Page) -> Result<Listed> {
    let needs = to_see(&page.service);
    let list = async {
        if page.limit < 0 {
            return Err(Error::Invalid("limit is not negative".into()));
        }
        cell.barrier().await?;
        read(cell, page).await
    };
    cell.delegate(needs, 0, list).await
}

/// A service's instance counts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Health {
    /// Instances that clients should be routed to.
    pub active: u32,
    /// Instances that are healthy.
    pub healthy: u32,
    /// All instances.
    pub instances: u32,
    /// The response header.
    pub at: Stamp,
}

/// Counts a service's instances with a linearizable read.
pub async fn health(cell: &Keyspace, service: &str) -> Result<Health> {
    let count = async {
        check_service_name("service", service).map_err(Error::Invalid)?;
        cell.barrier().await?;
        let Listed { instances: all, at, .. } = read_service(cell, service).await?;
        let count = |is: fn(&Instance) -> bool| all.iter().filter(|i| is(i)).count() as u32;
        let (active, healthy) = (count(Instance::is_active), count(Instance::is_healthy));
        Ok(Health { active, healthy, instances: all.len() as u32, at })
    };
    cell.delegate(to_see(service), 0, count).await
}

/// Asks the active instance to step down for `to` (any instance if empty), and returns the
/// successor. `wait_ms` is the timeout, or 0 for the default.
pub async fn hand_over(
    cell: &Keyspace,
    service: &str,
    to: &str,
    wait_ms: u64,
) -> Result<(Instance, Stamp)> {
    cell.delegate(to_change(service), 0, hand_over_any(cell, service, to, wait_ms)).await
}

async fn hand_over_any(
    cell: &Keyspace,
    service: &str,
    to: &str,
    wait_ms: u64,
) -> Result<(Instance, Stamp)> {
    check_service_name("service", service).map_err(Error::Invalid)?;
    cell.barrier().await?;
    let all = read_service(cell, service).await?.instances;
    let before = hands_over(service, &all, to).map_err(Error::Precondition)?;
    let (key, value) = (handover_key(service).into(), to.to_owned().into());
    // Attach the request to the active instance's session, since it applies only to that instance.
    let put = PutRequest { key, value, lease: before.session, ..PutRequest::default() };
    let (_, asked) = cell.agree(&Command::Put(put)).await.map_err(|e| match e.kind() {
        Kind::NotFound => {
            Error::Precondition(format!("{} has just ended by itself", before.instance))
        }
        _ => e,
    })?;
    let within = match wait_ms {
        0 => FOLLOWED_WITHIN,
        ms => Duration::from_millis(ms),
    };
    // This guard withdraws the request even if the caller is cancelled.
    let wish = Wish { cell, service, revision: asked.revision };
    let done = tokio::time::timeout(within, followed(cell, before, to)).await;
    drop(wish);
    done.unwrap_or_else(|_| {
        Err(Error::TimedOut(format!(
            "{} was asked to step down, and {} followed within {within:?}",
            before.instance,
            if to.is_empty() { "nobody has".into() } else { format!("{to} has not") },
        )))
    })
}

/// Waits until a successor is active, or fails once none can become active.
async fn followed(cell: &Keyspace, before: &Instance, to: &str) -> Result<(Instance, Stamp)> {
    let below = |key: String| prefix_range(key.as_bytes());
    loop {
        let Listed { instances: all, at, .. } = read_service(cell, &before.service).await?;
        let next = at.revision + 1;
        if let Some(after) = follower(&all, before, to) {
            return Ok((after.clone(), at));
        }
        if let Some(why) = cannot_follow(&all, before, to) {
            return Err(Error::Precondition(why));
        }
        tokio::select! {
            news = cell.news(below(instance_key(&before.service, "")), next, false) => news?,
            news = cell.news(below(silence_key(&before.service, "")), next, false) => news?,
        }
    }
}

/// A guard that withdraws a handover request on drop, unless a later one has replaced it. An agent
/// that was unreachable must not act on a stale request.
struct Wish<'a> {
    cell: &'a Keyspace,
    service: &'a str,
    revision: i64,
}

impl Drop for Wish<'_> {
    fn drop(&mut self) {
        let key = handover_key(self.service);
        let same = vec![is(key.clone(), CompareTarget::Mod(self.revision))];
        let txn = change_if(same, vec![delete(one(key))]);
        let cell = self.cell.clone();
        spawn(async move {
            // If this fails, the request ends with the instance's session.
            if let Err(e) = cell.run(txn).await {
                tracing::debug!(error = %e, "taking a wish for another instance back failed");
            }
        });
    }
}
