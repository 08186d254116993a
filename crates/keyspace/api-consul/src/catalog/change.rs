//! Changes to one node of the catalog: the permissions that they need, their effect, and the writes
//! that store it.

use super::{Check, NODE_CHECK, Node, NodeInfo, SERVER_SERVICE, Schedule, Service, Status, Target};
use crate::error::{Error, Result};
use crate::layout::{self, ALIVE, CHECK, INFO, SERVICE, VERSION};
use crate::limits::{NODE_CHECKS_MAX, NODE_SERVICES_MAX, RECORD_BYTES_MAX};
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_kv_coordination::txn::{delete, put, single_key};
use synod_kv_state::Op;

const NODE_MAINTENANCE: &str = "_node_maintenance";
const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

/// The permissions that a change requires.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Permission {
    Root,
    /// The permission to write the service of this name.
    Service(String),
    /// The permission to make a node connect to an address of the caller's choice.
    Probe,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Registers a service with the agent. With `replace`, its other checks are removed.
    AddService {
        service: Box<Service>,
        checks: Vec<Check>,
        replace: bool,
    },
    RemoveService(String),
    AddCheck(Box<Check>),
    RemoveCheck(String),
    /// Sets the status of a TTL check.
    Report {
        check: String,
        status: Status,
        output: String,
    },
    /// Starts maintenance with this reason, or ends it. An empty `service` means the whole node.
    Maintenance {
        service: String,
        reason: Option<String>,
    },
    /// `catalog/register`.
    Register(Box<Registration>),
    /// `catalog/deregister`. If both IDs are empty, it removes the node.
    Deregister {
        node: String,
        service: String,
        check: String,
    },
}

/// The body of `catalog/register`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Registration {
    pub node: String,
    pub info: NodeInfo,
    /// Whether an existing node keeps its own record.
    pub skip_node_update: bool,
    pub service: Option<Service>,
    pub checks: Vec<Check>,
}

pub fn unknown_service(id: &str) -> Error {
    Error::NotFound(format!("Unknown service ID {id:?}"))
}

fn unknown_check(id: &str) -> Error {
    Error::NotFound(format!("Unknown check ID {id:?}"))
}

/// Returns whether a check sends requests that can change their target. The node sends them from
/// its own address, which its targets may trust.
fn has_side_effects(check: &Check) -> bool {
    let Some(Schedule::Probe(probe)) = &check.schedule else { return false };
    matches!(&probe.target, Target::Http(http) if !["GET", "HEAD"].contains(&http.method.as_str()))
}

impl Change {
    /// Returns the target node, or `None` for the agent's own node.
    pub fn node(&self) -> Option<&str> {
        match self {
            Change::Register(registration) => Some(&registration.node),
            Change::Deregister { node, .. } => Some(node),
            _ => None,
        }
    }

    /// Returns the checks that this change defines.
    fn new_checks(&self) -> &[Check] {
        match self {
            Change::AddService { checks, .. } => checks,
            Change::AddCheck(check) => std::slice::from_ref(&**check),
            _ => &[],
        }
    }

    /// Returns the IDs of the checks whose TTL starts over.
    pub fn restarted_checks(&self) -> Vec<&str> {
        match self {
            Change::Report { check, .. } => vec![check.as_str()],
            _ => self.new_checks().iter().map(|check| check.id.as_str()).collect(),
        }
    }

    /// Returns the permissions that this change needs, including those on the records it would
    /// replace.
    pub fn required_permissions(&self, node: Option<&Node>) -> Vec<Permission> {
        let service_permission = |id: &str| match id {
            "" => Some(Permission::Root),
            _ => Some(Permission::Service(node?.services.get(id)?.name.clone())),
        };
        let check_permission = |id: &str| service_permission(&node?.checks.get(id)?.service);
        let mut permissions = match self {
            Change::AddService { service, .. } => {
                vec![
                    Some(Permission::Service(service.name.clone())),
                    service_permission(&service.id),
                ]
            }
            Change::RemoveService(service) | Change::Maintenance { service, .. } => {
                vec![service_permission(service)]
            }
            Change::AddCheck(check) => vec![service_permission(&check.service)],
            Change::RemoveCheck(check) | Change::Report { check, .. } => {
                vec![check_permission(check)]
            }
            Change::Register(_) | Change::Deregister { .. } => vec![Some(Permission::Root)],
        };
        for check in self.new_checks() {
            let is_probe = matches!(check.schedule, Some(Schedule::Probe(_)));
            permissions
                .extend([check_permission(&check.id), is_probe.then_some(Permission::Probe)]);
            permissions.push(has_side_effects(check).then_some(Permission::Root));
        }
        permissions.into_iter().flatten().collect()
    }

    /// Applies the change to a node, which is `None` if it is not registered.
    pub fn apply(&self, slot: &mut Option<Node>) -> Result<()> {
        match (self, slot.as_mut()) {
            (Change::Register(registration), _) => registration.apply(slot.get_or_insert_default()),
            (Change::Deregister { service, check, .. }, Some(node))
                if !service.is_empty() || !check.is_empty() =>
            {
                if service.is_empty() {
                    node.checks.remove(check);
                } else {
                    node.remove_service(service);
                }
                Ok(())
            }
            (Change::Deregister { .. }, _) => {
                *slot = None;
                Ok(())
            }
            (_, Some(node)) => self.apply_to_agent(node),
            (_, None) => Err(Error::Rejected(
                "this node is not registered in the Consul catalog; try again".into(),
            )),
        }
    }

    fn apply_to_agent(&self, node: &mut Node) -> Result<()> {
        match self {
            Change::AddService { service, checks, replace } => {
                if service.id == SERVER_SERVICE {
                    return Err(Error::BadRequest(format!("the ID {SERVER_SERVICE} is reserved")));
                }
                node.put_service((**service).clone())?;
                let is_kept = |old: &Check| {
                    old.service != service.id || checks.iter().any(|new| new.id == old.id)
                };
                node.checks.retain(|_, old| !replace || is_kept(old));
            }
            Change::RemoveService(id) => {
                node.agent_service(id).ok_or_else(|| unknown_service(id))?;
                node.remove_service(id);
            }
            Change::RemoveCheck(id) => {
                let removed = if id == NODE_CHECK { None } else { node.checks.remove(id) };
                removed.ok_or_else(|| unknown_check(id))?;
            }
            Change::Report { check: id, status, output } => {
                let check = node.checks.get(id).ok_or_else(|| unknown_check(id))?;
                if !matches!(check.schedule, Some(Schedule::Ttl(_))) {
                    let message = format!("CheckID {id:?} does not have associated TTL");
                    return Err(Error::Rejected(message));
                }
                node.set_status(id, *status, output);
            }
            Change::Maintenance { service, reason } => {
                node.set_maintenance(service, reason.as_deref())?;
            }
            Change::AddCheck(_) | Change::Register(_) | Change::Deregister { .. } => {}
        }
        self.new_checks().iter().try_for_each(|check| node.put_agent_check(check.clone()))
    }
}

impl Registration {
    fn apply(&self, node: &mut Node) -> Result<()> {
        if node.name.is_empty() || !self.skip_node_update {
            check_size(&self.info)?;
            let id = if self.info.id.is_empty() { &node.info.id } else { &self.info.id }.clone();
            node.info = NodeInfo { id, is_agent: node.info.is_agent, ..self.info.clone() };
            node.name.clone_from(&self.node);
        }
        self.service.iter().try_for_each(|service| node.put_service(service.clone()))?;
        self.checks.iter().try_for_each(|check| node.put_check(check.clone()))
    }
}

fn encode(record: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(record).expect("failed to serialize a catalog record")
}

fn check_size(record: &impl Serialize) -> Result<()> {
    if encode(record).len() > RECORD_BYTES_MAX {
        return Err(Error::TooLarge("the definition", RECORD_BYTES_MAX, "bytes"));
    }
    Ok(())
}

fn insert<T: Serialize>(
    records: &mut BTreeMap<String, Arc<T>>,
    id: String,
    record: T,
    (max, subject): (usize, &str),
) -> Result<()> {
    check_size(&record)?;
    if records.len() >= max && !records.contains_key(&id) {
        return Err(Error::Busy(format!("the node has reached its limit of {max} {subject}")));
    }
    records.insert(id, Arc::new(record));
    Ok(())
}

impl Node {
    /// Returns a service that the agent's own endpoints show.
    pub fn agent_service(&self, id: &str) -> Option<&Service> {
        self.services.get(id).map(|service| &**service).filter(|_| id != SERVER_SERVICE)
    }

    pub fn put_service(&mut self, service: Service) -> Result<()> {
        insert(&mut self.services, service.id.clone(), service, (NODE_SERVICES_MAX, "services"))
    }

    pub fn remove_service(&mut self, id: &str) {
        self.services.remove(id);
        self.checks.retain(|_, check| check.service != id);
    }

    pub fn put_check(&mut self, check: Check) -> Result<()> {
        if !check.service.is_empty() && !self.services.contains_key(&check.service) {
            return Err(Error::Rejected(format!("ServiceID {:?} does not exist", check.service)));
        }
        insert(&mut self.checks, check.id.clone(), check, (NODE_CHECKS_MAX, "checks"))
    }

    /// Adds a check. As in Consul, a check that replaces another keeps the old status and output.
    fn put_agent_check(&mut self, check: Check) -> Result<()> {
        // Clients treat any check with a maintenance ID as maintenance, regardless of its owner.
        let id = check.id.clone();
        if id == NODE_CHECK || id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE) {
            return Err(Error::BadRequest(format!("the check ID {id:?} is reserved")));
        }
        let old = self.checks.get(&id).cloned();
        self.put_check(check)?;
        if let Some(old) = old {
            self.set_status(&id, old.status, &old.output);
        }
        Ok(())
    }

    /// Sets a check's result, if the check exists.
    pub fn set_status(&mut self, id: &str, status: Status, output: &str) {
        if let Some(check) = self.checks.get_mut(id) {
            *check = Arc::new(Check { status, output: output.into(), ..(**check).clone() });
        }
    }

    fn set_maintenance(&mut self, service: &str, reason: Option<&str>) -> Result<()> {
        let (id, name) = if service.is_empty() {
            (NODE_MAINTENANCE.to_owned(), "Node Maintenance Mode")
        } else {
            self.agent_service(service).ok_or_else(|| unknown_service(service))?;
            (format!("{SERVICE_MAINTENANCE}{service}"), "Service Maintenance Mode")
        };
        match reason {
            None => drop(self.checks.remove(&id)),
            Some(_) if self.checks.contains_key(&id) => {}
            Some(reason) => self.put_check(Check {
                id,
                name: name.into(),
                notes: if reason.is_empty() { "No reason was given." } else { reason }.into(),
                service: service.into(),
                kind: "maintenance".into(),
                ..Check::default()
            })?,
        }
        Ok(())
    }
}

/// Appends the writes that turn the records `old` into `new`. Returns whether a record has dropped
/// out of some query's results, because it was deleted or its `group` changed.
fn diff<T: Serialize>(
    prefix: &str,
    old: &BTreeMap<String, Arc<T>>,
    new: &BTreeMap<String, Arc<T>>,
    group: fn(&T) -> &str,
    writes: &mut Vec<Op>,
) -> bool {
    let mut has_removal = false;
    for id in old.keys().filter(|id| !new.contains_key(*id)) {
        writes.push(delete(single_key(format!("{prefix}{id}"))));
        has_removal = true;
    }
    for (id, record) in new {
        let before = old.get(id);
        if before.is_some_and(|before| {
            Arc::ptr_eq(before, record) || encode(&**before) == encode(&**record)
        }) {
            continue;
        }
        has_removal |= before.is_some_and(|before| group(before) != group(record));
        writes.push(put(format!("{prefix}{id}"), encode(&**record), 0));
    }
    has_removal
}

/// Returns the writes that turn the node `old` into `new`, excluding the put of its [`VERSION`]
/// key.
pub fn writes(name: &str, old: Option<&Node>, new: Option<&Node>) -> Vec<Op> {
    let marker = put(layout::catalog_deletion_marker(), "", 0);
    let Some(new) = new else {
        let keys = [VERSION, ALIVE].map(|part| delete(single_key(layout::node_key(name, part))));
        let ops = keys.into_iter().chain([delete(layout::record_range(name)), marker]);
        return ops.filter(|_| old.is_some()).collect();
    };
    let mut writes = Vec::new();
    let empty = Node::default();
    if old.is_none_or(|old| encode(&old.info) != encode(&new.info)) {
        writes.push(put(layout::record_key(name, INFO), encode(&new.info), 0));
    }
    let old = old.unwrap_or(&empty);
    if old.lease != new.lease {
        writes.push(put(layout::node_key(name, ALIVE), "", new.lease));
    }
    let [services, checks] = [SERVICE, CHECK].map(|kind| layout::record_key(name, kind));
    let mut has_removal = diff(&services, &old.services, &new.services, |s| &s.name, &mut writes);
    has_removal |= diff(&checks, &old.checks, &new.checks, |c| &c.service, &mut writes);
    writes.extend(has_removal.then_some(marker));
    writes
}

/// Returns the checks that the change removes or makes critical. Sessions that depend on them must
/// end.
pub fn failed_checks<'a>(old: &'a Node, new: Option<&Node>) -> Vec<&'a str> {
    let is_up = |node: &Node, id: &str| {
        node.checks.get(id).is_some_and(|check| check.status != Status::Critical)
    };
    let ids = old.checks.keys().map(String::as_str);
    ids.filter(|id| is_up(old, id) && !new.is_some_and(|new| is_up(new, id))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::definition::agent_service;
    use serde_json::{Value, json};

    fn add(json: &Value) -> Change {
        let (service, checks) = agent_service(json).unwrap();
        Change::AddService { service: Box::new(service), checks, replace: true }
    }

    fn apply_change(node: &Node, change: &Change) -> Node {
        let mut slot = Some(node.clone());
        change.apply(&mut slot).expect("the change is applied");
        slot.unwrap()
    }

    fn web() -> Value {
        json!({"Name": "web", "Check": {"TTL": "5s"}})
    }

    fn report(status: Status) -> Change {
        Change::Report { check: "service:web".into(), status, output: String::new() }
    }

    #[test]
    fn repeated_registration_keeps_the_status_and_writes_nothing() {
        let node =
            apply_change(&apply_change(&Node::default(), &add(&web())), &report(Status::Passing));
        let reregistered = apply_change(&node, &add(&web()));
        assert_eq!(reregistered.checks["service:web"].status, Status::Passing);
        assert_eq!(writes("n", Some(&node), Some(&reregistered)), []);
    }

    #[test]
    fn removals_and_renames_move_the_deletion_marker() {
        let node =
            apply_change(&apply_change(&Node::default(), &add(&web())), &report(Status::Warning));
        let marker = put(layout::catalog_deletion_marker(), "", 0);
        for (change, is_marked, fails_check) in [
            (report(Status::Passing), false, false),
            (report(Status::Critical), false, true),
            (add(&json!({"Name": "web"})), true, true),
            (add(&json!({"Name": "api", "ID": "web", "Check": {"TTL": "5s"}})), true, false),
            (Change::RemoveService("web".into()), true, true),
        ] {
            let new = apply_change(&node, &change);
            let is_written = writes("n", Some(&node), Some(&new)).contains(&marker);
            assert_eq!(is_written, is_marked, "{change:?}");
            assert_eq!(!failed_checks(&node, Some(&new)).is_empty(), fails_check, "{change:?}");
        }
    }

    #[test]
    fn replacing_another_service_or_its_check_requires_its_permission() {
        let node = apply_change(&Node::default(), &add(&web()));
        let expected = [Permission::Service("api".into()), Permission::Service("web".into())];
        assert_eq!(
            add(&json!({"Name": "api", "ID": "web"})).required_permissions(Some(&node)),
            expected
        );
        let check = json!({"Name": "api", "Check": {"CheckID": "service:web", "TTL": "5s"}});
        assert_eq!(add(&check).required_permissions(Some(&node)), expected);
        let post = json!({"HTTP": "http://a", "Interval": "1s", "Method": "POST"});
        assert!(
            add(&json!({"Name": "api", "Check": post}))
                .required_permissions(None)
                .contains(&Permission::Root)
        );
    }

    #[test]
    fn node_has_a_limited_number_of_services() {
        let mut node = Node::default();
        let mut put =
            |id: usize| node.put_service(Service { id: id.to_string(), ..Service::default() });
        assert_eq!((0..NODE_SERVICES_MAX).try_for_each(&mut put), Ok(()));
        assert!(matches!(put(NODE_SERVICES_MAX), Err(Error::Busy(_))));
        assert_eq!(put(0), Ok(()));
    }
}
