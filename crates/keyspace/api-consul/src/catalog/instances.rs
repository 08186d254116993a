//! Translates between the catalog and Synod's service registry, in both directions.

use super::{
    Catalog, Check, Indexes, Labels, Node, NodeInfo, SERVER_SERVICE, Schedule, Service, Status,
    join_host_port, split_host_port,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use synod_health::CheckFailure;
use synod_kv_coordination::txn::{change_if, compare_eq, delete, put, single_key};
use synod_kv_coordination::{
    Instance, InstanceRecord, META_TAG, ServiceMode, WARNING_PREFIX, check_service_name,
    instance_key,
};
use synod_kv_state::{CompareTarget, TxnRequest};

/// The maximum number of copies that one transaction writes or deletes. With the largest `Meta`, they
/// still fit into a request.
const COPIES_PER_TXN: usize = 50;

impl Catalog {
    /// Returns the instances that are not an agent's copies.
    pub fn native_instances(&self) -> Vec<&Instance> {
        let leases: BTreeSet<i64> = self.nodes.values().map(|node| node.lease).collect();
        self.instances.iter().filter(|instance| !leases.contains(&instance.session)).collect()
    }

    /// Derives [`Catalog::hosts`] and [`Catalog::unaddressed`] from the instances.
    pub fn with_hosts(self, indexes: impl Fn(&Instance) -> Indexes) -> Catalog {
        let instances = self.native_instances();
        let mut newest_tokens: BTreeMap<&str, i64> = BTreeMap::new();
        for instance in &instances {
            let newest = newest_tokens.entry(&instance.service).or_default();
            *newest = instance.record.token.max(*newest);
        }
        let mut hosts = BTreeMap::new();
        let mut unaddressed = BTreeSet::new();
        for instance in &instances {
            let Some((host, port)) = split_host_port(&instance.record.address) else {
                unaddressed.insert(instance.service.clone());
                continue;
            };
            let indexes = indexes(instance);
            let node = hosts.entry(host).or_insert_with(|| Node {
                name: host.into(),
                info: NodeInfo { address: host.into(), indexes, ..NodeInfo::default() },
                ..Node::default()
            });
            let is_routable = instance.is_active()
                && instance.record.weight != Some(0)
                && (instance.record.mode == ServiceMode::ActiveActive
                    || instance.record.token == newest_tokens[instance.service.as_str()]);
            let service = Service {
                address: host.into(),
                port,
                indexes,
                ..service_of(instance, is_routable)
            };
            let key = format!("{}/{}", instance.service, instance.instance);
            let (status, output) = health_of(instance, is_routable);
            let check = Check {
                id: service.id.clone(),
                name: "synod".into(),
                service: key.clone(),
                status,
                output: output.into(),
                indexes,
                ..Check::default()
            };
            node.checks.insert(key.clone(), Arc::new(check));
            node.services.insert(key, Arc::new(service));
        }
        let hosts = hosts.into_values().collect();
        Catalog { hosts, unaddressed, ..self }
    }
}

/// Returns the registry's tags for a service's `Tags` and `Meta`. The version has a field of its own.
pub fn registry_tags(tags: &[String], meta: &Labels) -> Vec<String> {
    let pairs = meta.iter().filter(|(key, _)| *key != "version");
    let pairs = pairs.map(|(key, value)| format!("{META_TAG}{key}={value}"));
    tags.iter().cloned().chain(pairs).collect()
}

fn meta_pair(tag: &str) -> Option<(&str, &str)> {
    tag.strip_prefix(META_TAG)?.split_once('=')
}

fn service_of(instance: &Instance, is_routable: bool) -> Service {
    let record = &instance.record;
    let role = match record.mode {
        ServiceMode::ActiveActive => None,
        ServiceMode::ActivePassive if is_routable => Some("active".to_owned()),
        ServiceMode::ActivePassive => Some("passive".to_owned()),
    };
    // An instance that was registered through Consul's API has its ID before the `@`.
    let id = match instance.instance.rsplit_once('@') {
        Some((id, _)) => id.to_owned(),
        None => format!("{}/{}", instance.service, instance.instance),
    };
    let meta = [("instance", &*instance.instance), ("version", &record.version)];
    let meta = meta.into_iter().chain(record.tags.iter().filter_map(|tag| meta_pair(tag)));
    let tags = record.tags.iter().filter(|tag| meta_pair(tag).is_none());
    Service {
        id,
        name: instance.service.clone(),
        tags: role.into_iter().chain(tags.cloned()).collect(),
        meta: meta.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
        passing_weight: record.weight.unwrap_or(1),
        warning_weight: 1,
        ..Service::default()
    }
}

fn health_of(instance: &Instance, is_routable: bool) -> (Status, &str) {
    let record = &instance.record;
    match (is_routable, &instance.silent, record.healthy) {
        (true, ..) => {
            record.warning().map_or((Status::Passing, ""), |reason| (Status::Warning, reason))
        }
        (_, Some(reason), _) => (Status::Critical, reason.as_str()),
        (_, None, Some(false)) => (Status::Critical, record.why.as_str()),
        (_, None, None) => (Status::Critical, "the instance has not been checked yet"),
        // Clients send traffic to passing instances, so this one must not pass.
        (_, None, Some(true)) => (Status::Critical, "the instance is passive or draining"),
    }
}

/// Returns the failure of a check whose probe has timed out.
fn timeout_of(check: &Check) -> Option<CheckFailure> {
    let Some(Schedule::Probe(probe)) = &check.schedule else { return None };
    let failure = CheckFailure::TimedOut(probe.timeout);
    check.output.ends_with(&failure.to_string()).then_some(failure)
}

/// Returns the record under which the registry lists a service of an agent.
fn record_of(node: &Node, service: &Service) -> InstanceRecord {
    // Balancers let an instance finish its requests if its checks only time out.
    let severity = |check: &&Check| (check.status, timeout_of(check).is_none());
    let worst = node.health_of(&service.id).max_by_key(severity);
    let status = worst.map_or(Status::Passing, |check| check.status);
    let check_name = worst.map_or("", |check| check.name.as_str()).escape_debug().take(100);
    let (reason, weight) = match status {
        Status::Passing => (String::new(), service.passing_weight),
        Status::Warning => {
            (WARNING_PREFIX.chars().chain(check_name).collect(), service.warning_weight)
        }
        Status::Critical => {
            let mut reason: String = "critical: ".chars().chain(check_name).collect();
            reason.extend(worst.and_then(timeout_of).map(|failure| format!(": {failure}")));
            (reason, service.passing_weight)
        }
    };
    let host = if service.address.is_empty() { &node.info.address } else { &service.address };
    InstanceRecord {
        address: join_host_port(host, service.port),
        mode: ServiceMode::ActiveActive,
        healthy: Some(status != Status::Critical),
        active: status != Status::Critical,
        why: reason,
        weight: Some(weight),
        version: service.meta.get("version").cloned().unwrap_or_default(),
        tags: registry_tags(&service.tags, &service.meta),
        ..InstanceRecord::default()
    }
}

/// Returns the next transaction that brings the registry's copies of a node's services up to date,
/// if any. The copies are on the node's lease, and let proxies and DNS find the services.
pub fn copy_txn(catalog: &Catalog, node: &Node, now_ms: u64) -> Option<TxnRequest> {
    let (owned, foreign): (Vec<&Instance>, Vec<&Instance>) =
        catalog.instances.iter().partition(|instance| instance.session == node.lease);
    let key_of = |instance: &Instance| instance_key(&instance.service, &instance.instance);
    let mut old: BTreeMap<String, &InstanceRecord> =
        owned.iter().map(|instance| (key_of(instance), &instance.record)).collect();
    let foreign_keys: BTreeSet<String> = foreign.iter().map(|instance| key_of(instance)).collect();
    // All instances of a service must have the same mode.
    let exclusive = foreign.iter().filter(|entry| entry.record.mode == ServiceMode::ActivePassive);
    let exclusive: BTreeSet<&str> = exclusive.map(|entry| entry.service.as_str()).collect();
    let mut desired_records = BTreeMap::new();
    for service in node.services.values() {
        let name = format!("{}@{}", service.id, node.name).replace(['/', ' '], "-");
        let key = instance_key(&service.name, &name);
        if service.id != SERVER_SERVICE
            && service.port != 0
            && [&service.name, &name].iter().all(|name| check_service_name("name", name).is_ok())
            && !exclusive.contains(service.name.as_str())
            && !foreign_keys.contains(&key)
        {
            desired_records.insert(key, record_of(node, service));
        }
    }
    let on_lease = |key: &str, lease| compare_eq(key.to_owned(), CompareTarget::Lease(lease));
    let mut steps = Vec::new();
    for (key, record) in desired_records {
        let before = old.remove(&key);
        if before.is_none_or(|before| InstanceRecord { since_ms: 0, ..before.clone() } != record) {
            let guard = on_lease(&key, if before.is_some() { node.lease } else { 0 });
            let record = InstanceRecord { since_ms: now_ms, ..record };
            steps.push((guard, put(key, record.encode(), node.lease)));
        }
    }
    steps.extend(old.into_keys().map(|key| (on_lease(&key, node.lease), delete(single_key(key)))));
    let (guards, writes): (Vec<_>, Vec<_>) = steps.into_iter().take(COPIES_PER_TXN).unzip();
    (!writes.is_empty()).then(|| change_if(guards, writes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::{Probe, Target};
    use synod_kv_state::Op;

    fn agent() -> Node {
        let info = NodeInfo { address: "::1".into(), ..NodeInfo::default() };
        let mut node = Node { name: "n1".into(), info, lease: 7, ..Node::default() };
        let web = Service { id: "a/b".into(), name: "web".into(), port: 80, ..Service::default() };
        node.put_service(web).expect("the service is accepted");
        node
    }

    fn instance(session: i64, record: InstanceRecord) -> Instance {
        let service = "web".into();
        let instance = "a-b@n1".into();
        Instance { service, instance, session, record, ..Instance::default() }
    }

    #[test]
    fn copies_converge_and_are_not_listed_twice() {
        let node = agent();
        let mut catalog = Catalog::default();
        let txn = copy_txn(&catalog, &node, 5).expect("a copy is missing");
        let [Op::Put(copy)] = &txn.success[..] else { panic!("{txn:?}") };
        assert_eq!((&copy.key[..], copy.lease), (&b"synod/service/web/a-b@n1"[..], 7));
        let record = InstanceRecord::decode(&copy.value).unwrap();
        assert_eq!((&*record.address, record.active), ("[::1]:80", true));

        catalog.instances = vec![instance(7, record)];
        assert_eq!(copy_txn(&catalog, &node, 6), None);
        let emptied = Node { services: BTreeMap::new(), ..agent() };
        let txn = copy_txn(&catalog, &emptied, 6).expect("a copy is left over");
        assert!(matches!(txn.success[..], [Op::Delete(_)]));
        catalog.nodes.insert("n1".into(), Arc::new(node));
        assert!(catalog.with_hosts(|_| Indexes::default()).hosts.is_empty());
    }

    #[test]
    fn copy_says_whether_the_checks_have_only_timed_out() {
        let timeout = std::time::Duration::from_secs(2);
        let probe = Probe {
            target: Target::Tcp("[::1]:80".into()),
            interval: timeout,
            timeout,
            successes_before_passing: 0,
            failures_before_warning: 0,
            failures_before_critical: 0,
        };
        let late = format!("TCP connect [::1]:80: {}", CheckFailure::TimedOut(timeout));
        let refused = "TCP connect [::1]:80: Connection refused";
        for (outputs, has_timed_out) in
            [([&*late, &late], true), ([&late, refused], false), ([refused, &late], false)]
        {
            let mut node = agent();
            for (id, output) in ["a", "b"].into_iter().zip(outputs) {
                let schedule = Some(Schedule::Probe(Box::new(probe.clone())));
                let service = "a/b".into();
                let status = Status::Critical;
                let output = output.into();
                let check = Check { service, status, output, schedule, ..Check::default() };
                node.checks.insert(id.into(), Arc::new(check));
            }
            let record = record_of(&node, &node.services["a/b"]);
            assert_eq!((record.active, record.check_timed_out()), (false, has_timed_out));
        }
    }

    #[test]
    fn copies_never_replace_or_join_exclusive_instances() {
        let active =
            InstanceRecord { mode: ServiceMode::ActiveActive, ..InstanceRecord::default() };
        let exclusive =
            Instance { instance: "other".into(), ..instance(8, InstanceRecord::default()) };
        for foreign in [instance(8, active), exclusive] {
            let catalog = Catalog { instances: vec![foreign], ..Catalog::default() };
            assert_eq!(copy_txn(&catalog, &agent(), 0), None);
        }
    }
}
