//! The service registry's rules: registration, listing instances, and operator-requested handovers.

use crate::discovery::instance::{
    InstanceRecord, SERVICES, SILENCES, ServiceMode, instance_key, leader_lock_name,
};
use crate::lock::queue::queue_key;
use crate::prefix_range;
use crate::txn::{change_if, compare_eq, put, single_key};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fmt;
use synod_base::is_planted;
use synod_kv_state::{Compare, CompareResult, CompareTarget, KeyValue, TxnRequest};

/// Maximum length of a service or instance name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// Validates a service or instance name. The error is a message for the user.
pub fn check_service_name(subject: &str, name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_graphic() && c != '/';
    if name.is_empty() || name.len() > NAME_BYTES_MAX || !name.chars().all(is_allowed) {
        return Err(format!(
            "{subject} {name:?}: expected 1 to {NAME_BYTES_MAX} printable ASCII characters, without / or spaces"
        ));
    }
    Ok(())
}

/// An instance as the cell sees it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Instance {
    /// The service name.
    pub service: String,
    /// The instance name.
    pub instance: String,
    pub session: i64,
    /// The session's expiry in milliseconds of the cell's lease clock, or 0 if unknown.
    pub ends_ms: u64,
    /// The record written by the instance's agent.
    pub record: InstanceRecord,
    /// The reason the agent is considered silent, if it is.
    pub silent: Option<String>,
    /// Whether the instance holds the leader lock with the token in its record.
    pub in_office: bool,
}

impl Instance {
    /// Returns whether clients should be routed to this instance. In active/passive mode, only
    /// losing the leader lock disqualifies it, because silence is inconclusive and there is no
    /// alternative. In active/active mode, silence is enough.
    pub fn is_active(&self) -> bool {
        let eligible = match self.record.mode {
            ServiceMode::ActivePassive => self.in_office,
            ServiceMode::ActiveActive => self.silent.is_none(),
        };
        self.record.active && eligible
    }

    /// Returns whether the instance passes its checks and is not silent.
    pub fn is_healthy(&self) -> bool {
        self.record.healthy == Some(true) && self.silent.is_none()
    }
}

/// Decodes an instance record, which must be attached to a session.
fn decode_record(kv: &KeyValue) -> Option<InstanceRecord> {
    InstanceRecord::decode(&kv.value).filter(|_| kv.lease != 0)
}

/// Builds the instances of one or all services from the pairs under [`SERVICES`], [`SILENCES`] and
/// [`leader_lock_name`], read at one revision.
pub fn read_instances(
    records: &[KeyValue],
    silences: &[KeyValue],
    leader_locks: &[KeyValue],
) -> Vec<Instance> {
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let silence_markers: BTreeMap<&[u8], &KeyValue> =
        silences.iter().filter_map(|kv| Some((kv.key.get(SILENCES.len()..)?, kv))).collect();
    let tokens: BTreeMap<&[u8], i64> =
        leader_locks.iter().map(|kv| (&kv.key[..], kv.create_revision)).collect();
    let instance = |kv: &KeyValue| {
        let key_suffix = kv.key.get(SERVICES.len()..)?;
        let (service, instance) = std::str::from_utf8(key_suffix).ok()?.split_once('/')?;
        let record = decode_record(kv)?;
        let lock_key = queue_key(leader_lock_name(service).as_bytes(), kv.lease);
        Some(Instance {
            service: service.to_owned(),
            instance: instance.to_owned(),
            session: kv.lease,
            ends_ms: 0,
            in_office: record.token != 0 && tokens.get(&lock_key[..]) == Some(&record.token),
            record,
            silent: silence_markers.get(key_suffix).map(|mark| to_text(&mark.value)),
        })
    };
    records.iter().filter_map(instance).collect()
}

/// The reason a registration was rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RegisterError {
    /// Another session has registered this instance.
    Taken(i64),
    /// The session is already registered as another instance of the service.
    SessionInUse(String),
    /// The service's existing instances, such as the named one, use a different mode.
    ModeMismatch(String, ServiceMode),
}

/// Builds a transaction that registers a session as an instance or updates its record. `existing`
/// holds the service's instance pairs at `read_revision`. The transaction fails only on a relevant
/// change since then, so hundreds of instances can register concurrently.
pub fn register(
    (service, instance): (&str, &str),
    session: i64,
    record: &InstanceRecord,
    existing: &[KeyValue],
    read_revision: i64,
) -> Result<TxnRequest, RegisterError> {
    let key = Bytes::from(instance_key(service, instance));
    let service_prefix = instance_key(service, "");
    let registered =
        existing.iter().find(|kv| kv.key == key).and_then(|kv| Some((kv, decode_record(kv)?)));
    let success = vec![put(key.clone(), record.encode(), session)];

    // An update that keeps the mode does not depend on other instances.
    if let Some((kv, before)) = &registered
        && kv.lease == session
        && before.mode == record.mode
    {
        return Ok(change_if(vec![compare_eq(key, CompareTarget::Lease(session))], success));
    }

    // The session holds the name, even if this version cannot read its record.
    if let Some(kv) = existing.iter().find(|kv| kv.key == key && ![0, session].contains(&kv.lease))
    {
        return Err(RegisterError::Taken(kv.lease));
    }

    let name =
        |kv: &KeyValue| String::from_utf8_lossy(&kv.key[service_prefix.len()..]).into_owned();
    let other_records = || existing.iter().filter(|kv| kv.key != key);
    if let Some(kv) = other_records().find(|kv| kv.lease == session && decode_record(kv).is_some())
    {
        return Err(RegisterError::SessionInUse(name(kv)));
    }
    let other = other_records()
        .find_map(|kv| Some((kv, decode_record(kv)?)).filter(|o| o.1.mode != record.mode));
    if let Some((kv, other)) = other {
        return Err(RegisterError::ModeMismatch(name(kv), other.mode));
    }
    let service_range = prefix_range(service_prefix.as_bytes());
    let compare = |range, target, result| Compare { range, target, result };
    let next_revision = CompareTarget::Mod(read_revision + 1);
    // All instances share one mode, so one unchanged instance is proof of that mode.
    let oldest_record =
        other_records().filter(|kv| decode_record(kv).is_some()).min_by_key(|kv| kv.mod_revision);
    let compare = match oldest_record {
        Some(kv) if registered.is_none() => vec![
            compare_eq(key, CompareTarget::Create(0)),
            compare_eq(kv.key.clone(), CompareTarget::Create(kv.create_revision)),
            compare(single_key(kv.key.clone()), next_revision, CompareResult::Less),
            compare(service_range, CompareTarget::Lease(session), CompareResult::NotEqual),
        ],
        _ => vec![compare(service_range, next_revision, CompareResult::Less)],
    };
    let skip_guard = is_planted("service: others may have registered since");
    Ok(change_if(if skip_guard { Vec::new() } else { compare }, success))
}

impl fmt::Display for RegisterError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RegisterError::Taken(session) => {
                write!(f, "session {session:x} has already registered this instance")
            }
            RegisterError::SessionInUse(instance) => {
                write!(f, "this session has already registered instance {instance:?}")
            }
            RegisterError::ModeMismatch(instance, mode) => {
                write!(
                    f,
                    "mode mismatch: the service is {mode}, as registered by instance {instance:?}"
                )
            }
        }
    }
}

/// Validates a handover to `to` (any instance if empty), and returns the instance that must step
/// down. The error is a message for the user.
pub fn check_handover<'a>(
    service: &str,
    instances: &'a [Instance],
    to: &str,
) -> Result<&'a Instance, String> {
    if instances.is_empty() {
        return Err(format!("service {service} not found"));
    }
    if instances.iter().any(|i| i.record.mode == ServiceMode::ActiveActive) {
        return Err(format!(
            "service {service} is active/active: all its healthy instances are active"
        ));
    }
    let active = instances.iter().find(|i| i.is_active());
    let current = active
        .ok_or_else(|| format!("service {service} has no active instance that could step down"))?;
    let mut eligible =
        instances.iter().filter(|i| i.instance != current.instance && i.is_healthy());
    if to == current.instance {
        return Err(format!("{to} is already active"));
    }
    if to.is_empty() {
        return match eligible.next() {
            Some(_) => Ok(current),
            None => Err(format!("{service} has no other healthy instance")),
        };
    }
    if eligible.any(|i| i.instance == to) {
        Ok(current)
    } else {
        Err(format!("{service} has no healthy instance {to}"))
    }
}

/// Returns the successor of `previous` once it is active: `to`, or any other instance if `to` is
/// empty.
pub fn find_successor<'a>(
    instances: &'a [Instance],
    previous: &Instance,
    to: &str,
) -> Option<&'a Instance> {
    let is_target = |i: &Instance| match to {
        "" => i.instance != previous.instance,
        to => i.instance == to,
    };
    let is_successor = |i: &Instance| i.in_office && i.record.token > previous.record.token;
    instances.iter().find(|i| is_target(i) && is_successor(i) && i.is_active())
}

/// Returns why a handover from `previous` cannot complete, if `to` (or every other instance, if
/// `to` is empty) cannot become active.
pub fn handover_blocker(instances: &[Instance], previous: &Instance, to: &str) -> Option<String> {
    let describe = |i: &Instance| {
        let reason = i.silent.as_ref().unwrap_or(&i.record.why);
        let reason: String = reason.chars().filter(|c| !c.is_control()).collect();
        match (&i.silent, i.record.healthy) {
            (Some(_), _) => format!("silent: {reason}"),
            (None, Some(_)) => format!("failing: {reason}"),
            (None, None) => "its health is unknown".to_owned(),
        }
    };
    if !to.is_empty() {
        return match instances.iter().find(|i| i.instance == to) {
            Some(i) if i.is_healthy() => None,
            Some(i) => Some(format!("{to} did not take over: {}", describe(i))),
            None => Some(format!("{to} did not take over: it is no longer registered")),
        };
    }
    let other_instances: Vec<_> =
        instances.iter().filter(|i| i.instance != previous.instance).collect();
    if other_instances.iter().any(|i| i.is_healthy()) {
        return None;
    }
    let descriptions: Vec<_> =
        other_instances.iter().map(|i| format!("{}: {}", i.instance, describe(i))).collect();
    let reason = if descriptions.is_empty() {
        "no other instance is registered".to_owned()
    } else {
        descriptions.join("; ")
    };
    Some(format!("no instance took over: {reason}"))
}

/// Returns whether the instance `own_name` can stop yielding leadership, because `to` (any other
/// instance, if empty) is active or cannot become active.
pub fn can_stop_yielding(instances: &[Instance], own_name: &str, to: &str) -> bool {
    let is_target = |i: &&Instance| match to {
        "" => i.instance != own_name,
        to => i.instance == to,
    };
    let targets = || instances.iter().filter(is_target);
    targets().any(Instance::is_active) || !targets().any(Instance::is_healthy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: String, value: Bytes, lease: i64, created: i64) -> KeyValue {
        let key = key.into();
        let mod_revision = created;
        KeyValue { key, value, lease, create_revision: created, mod_revision, version: 1 }
    }

    fn record(mode: ServiceMode, active: bool, token: i64) -> InstanceRecord {
        let healthy = Some(true);
        InstanceRecord { mode, healthy, active, token, ..InstanceRecord::default() }
    }

    fn pair(instance: &str, session: i64, record: &InstanceRecord) -> KeyValue {
        kv(instance_key("web", instance), record.encode(), session, session)
    }

    use ServiceMode::{ActiveActive, ActivePassive};

    #[test]
    fn instance_needs_own_session_and_matching_service_mode() {
        let passive = record(ActivePassive, false, 0);
        let existing = [pair("a", 1, &passive), pair("b", 2, &passive)];
        let try_register = |instance, session, mode, existing: &[KeyValue]| {
            register(("web", instance), session, &record(mode, false, 0), existing, 9)
        };
        assert_eq!(try_register("a", 3, ActivePassive, &existing), Err(RegisterError::Taken(1)));
        let other = RegisterError::ModeMismatch("a".into(), ActivePassive);
        assert_eq!(try_register("c", 3, ActiveActive, &existing), Err(other));
        assert_eq!(
            try_register("c", 2, ActivePassive, &existing),
            Err(RegisterError::SessionInUse("b".into()))
        );
        // Re-registering depends on no other instance. A new instance is checked against one
        // representative.
        let repeat_txn =
            try_register("a", 1, ActivePassive, &existing).expect("the registration is accepted");
        assert_eq!(repeat_txn.compare[0].target, CompareTarget::Lease(1));
        let new =
            try_register("c", 3, ActivePassive, &existing).expect("the registration is accepted");
        assert_eq!(new.compare[1].range.key, existing[0].key);
        let first = try_register("c", 3, ActivePassive, &[]).expect("the registration is accepted");
        assert_eq!(first.compare[0].target, CompareTarget::Mod(10));
        // A sole instance may change its mode.
        assert!(try_register("a", 1, ActiveActive, &existing[..1]).is_ok());
        assert!(try_register("a", 1, ActiveActive, &existing).is_err());
        // A record without a session is not an instance.
        let stray = [kv(instance_key("web", "a"), passive.encode(), 0, 5)];
        assert!(try_register("a", 1, ActiveActive, &stray).is_ok());
    }

    /// Instances: (name, session, active by token).
    fn read(specs: &[(&str, i64, i64)], leader_lock: (i64, i64)) -> Vec<Instance> {
        let make_pair = |(name, session, token): &(&str, i64, i64)| {
            pair(name, *session, &record(ActivePassive, *token != 0, *token))
        };
        let lock_key =
            String::from_utf8(queue_key(leader_lock_of_web().as_bytes(), leader_lock.0).to_vec());
        let lock_entries = [kv(lock_key.unwrap(), Bytes::new(), leader_lock.0, leader_lock.1)];
        read_instances(&specs.iter().map(make_pair).collect::<Vec<_>>(), &[], &lock_entries)
    }

    fn leader_lock_of_web() -> String {
        leader_lock_name("web")
    }

    fn active(instances: &[Instance]) -> Vec<&str> {
        instances.iter().filter(|i| i.is_active()).map(|i| &i.instance[..]).collect()
    }

    #[test]
    fn instance_that_lost_leadership_is_not_active() {
        let instances = read(&[("a", 1, 10), ("b", 2, 20)], (2, 20));
        assert_eq!(active(&instances), ["b"]);
        assert!(active(&read(&[("a", 1, 10)], (1, 11))).is_empty(), "by another token");
    }

    #[test]
    fn silent_active_active_instance_is_not_offered() {
        let records = [pair("a", 1, &record(ActiveActive, true, 0))];
        let mark = kv(crate::silence_key("web", "a"), Bytes::from("late"), 1, 5);
        assert_eq!(active(&read_instances(&records, &[], &[])), ["a"]);
        let silent_instances = read_instances(&records, &[mark], &[]);
        assert!(active(&silent_instances).is_empty() && !silent_instances[0].is_healthy());
        assert_eq!(silent_instances[0].silent.as_deref(), Some("late"));
    }

    #[test]
    fn failover_stops_waiting_for_ineligible_successor() {
        let mut instances = read(&[("a", 1, 10), ("b", 2, 0), ("c", 3, 0)], (1, 10));
        let before = instances[0].clone();
        assert_eq!(handover_blocker(&instances, &before, "b"), None);
        instances[1].record.healthy = Some(false);
        instances[1].record.why = "no disk".into();
        let reason = handover_blocker(&instances, &before, "b");
        assert_eq!(reason.as_deref(), Some("b did not take over: failing: no disk"));
        assert_eq!(handover_blocker(&instances, &before, ""), None, "c can");
        instances[2].silent = Some("late".into());
        let reason = handover_blocker(&instances, &before, "");
        assert_eq!(
            reason.as_deref(),
            Some("no instance took over: b: failing: no disk; c: silent: late")
        );
        instances.truncate(1);
        assert!(
            handover_blocker(&instances, &before, "b")
                .is_some_and(|reason| reason.contains("no longer"))
        );
        assert!(
            handover_blocker(&instances, &before, "")
                .is_some_and(|reason| reason.contains("no other"))
        );
    }

    #[test]
    fn failover_error_explains_why_no_successor_exists() {
        let handover_error = |all: &[Instance], to| {
            check_handover("web", all, to).expect_err("check_handover fails")
        };
        assert!(handover_error(&[], "").contains("service web not found"));
        let single_instance = read(&[("a", 1, 10)], (1, 10));
        assert!(handover_error(&single_instance, "").contains("no other"));
        let mut instances = read(&[("a", 1, 10), ("b", 2, 0)], (1, 10));
        assert_eq!(check_handover("web", &instances, "b").map(|i| &i.instance[..]), Ok("a"));
        assert!(handover_error(&instances, "a").contains("already"));
        assert!(handover_error(&instances, "x").contains("no healthy instance x"));
        instances[1].record.healthy = Some(false);
        assert!(
            handover_error(&instances, "").contains("no other")
                && handover_error(&instances, "b").contains("no healthy")
        );
        instances[1].record.mode = ActiveActive;
        assert!(handover_error(&instances, "b").contains("active/active"));
        assert!(handover_error(&read(&[("a", 1, 10)], (3, 10)), "").contains("no active"));
    }

    #[test]
    fn successor_leads_with_greater_token() {
        let before = read(&[("a", 1, 10), ("b", 2, 0)], (1, 10));
        let after =
            |all: &[Instance], to| find_successor(all, &before[0], to).map(|i| i.instance.clone());
        assert_eq!(after(&before, ""), None);
        let b = read(&[("a", 1, 0), ("b", 2, 20)], (2, 20));
        assert_eq!(after(&b, ""), Some("b".into()));
        assert_eq!((after(&b, "b"), after(&b, "c")), (Some("b".into()), None));
        // The same instance regained leadership, so there is no successor.
        assert_eq!(after(&read(&[("a", 1, 30), ("b", 2, 0)], (1, 30)), ""), None);
    }

    #[test]
    fn step_down_ends_when_successor_is_active_or_impossible() {
        let mut instances = read(&[("a", 1, 10), ("b", 2, 0), ("c", 3, 0)], (1, 10));
        assert!(
            !can_stop_yielding(&instances, "a", "") && !can_stop_yielding(&instances, "a", "b")
        );
        assert!(can_stop_yielding(&instances, "a", "gone"));
        instances[1].record.healthy = Some(false);
        assert!(can_stop_yielding(&instances, "a", "b") && !can_stop_yielding(&instances, "a", ""));
        instances[2].silent = Some("late".into());
        assert!(can_stop_yielding(&instances, "a", ""));
        let b = read(&[("a", 1, 0), ("b", 2, 20)], (2, 20));
        assert!(can_stop_yielding(&b, "a", "b") && can_stop_yielding(&b, "a", ""));
    }
}
