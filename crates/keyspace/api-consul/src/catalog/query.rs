//! Answers reads of the catalog, of health, and of an agent's services and checks.

use super::change::unknown_service;
use super::filter::Filter;
use super::{Catalog, Check, Labels, NODE_CHECK, Node, SERVER_SERVICE, Service, Status};
use crate::error::{Error, Result};
use http::StatusCode;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::LazyLock;

/// The data that a read asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum View {
    Datacenters,
    Nodes,
    /// The names of all services, with their tags.
    Services,
    /// The instances of the service with this name.
    Instances(String),
    /// A node with its services, by ID.
    Node(String),
    /// A node with a list of its services.
    NodeServices(String),
    /// The instances of a service, each with its node and checks.
    Health(String),
    NodeChecks(String),
    ServiceChecks(String),
    /// The checks with this status, or all.
    Checks(Option<Status>),
    Agent(AgentView),
}

impl View {
    /// Returns its name in metrics.
    pub fn name(&self) -> &'static str {
        match self {
            View::Health(_) | View::NodeChecks(_) | View::ServiceChecks(_) | View::Checks(_) => {
                "health/get"
            }
            View::Agent(_) => "agent/get",
            _ => "catalog/get",
        }
    }
}

/// A read of the agent's own node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AgentView {
    Members,
    Services,
    Service(String),
    Checks,
    HealthById(String),
    HealthByName(String),
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Query {
    pub view: View,
    /// The tags that instances must have.
    pub tags: Vec<String>,
    /// The pairs that nodes must have in their `Meta`.
    pub node_meta: Vec<(String, String)>,
    /// Whether [`View::Health`] omits instances with a non-passing check.
    pub passing: bool,
    pub filter: String,
    /// For [`AgentView::Service`], the query blocks until the `ContentHash` differs from this.
    pub hash: String,
    /// Whether an agent's health is one word instead of JSON.
    pub as_text: bool,
}

/// The caller of a read, and the node that serves it.
pub struct Reader<'a> {
    pub datacenter: &'a str,
    /// The name of the agent's node.
    pub agent: &'a str,
    /// Whether the caller may read the service of this name.
    pub may_read: &'a dyn Fn(&str) -> bool,
}

pub struct Answer {
    pub status: StatusCode,
    /// JSON, unless the query asked for text.
    pub body: String,
    /// At least the revision of the latest change to the body.
    pub index: u64,
    /// A hash of the body, or the service's `ContentHash`.
    pub hash: String,
}

fn hash(text: &str) -> String {
    let mut hasher = DefaultHasher::new();
    text.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

fn tagged_addresses(service: &Service) -> Value {
    let addresses = service.tagged_addresses.iter();
    addresses
        .map(|(name, (host, port))| (name.clone(), json!({"Address": host, "Port": port})))
        .collect()
}

fn weights(service: &Service) -> Value {
    json!({"Passing": service.passing_weight, "Warning": service.warning_weight})
}

fn locality(service: &Service) -> Option<&Labels> {
    Some(&service.locality).filter(|locality| !locality.is_empty())
}

fn agent_service_json(service: &Service) -> Value {
    json!({
        "Kind": "", "ID": service.id, "Service": service.name, "Tags": service.tags,
        "Address": service.address, "Port": service.port, "Meta": service.meta,
        "TaggedAddresses": tagged_addresses(service), "Weights": weights(service),
        "EnableTagOverride": service.enable_tag_override, "Locality": locality(service),
    })
}

fn service_json(service: &Service) -> Value {
    let mut json = agent_service_json(service);
    json["CreateIndex"] = service.indexes.create.into();
    json["ModifyIndex"] = service.indexes.modify.into();
    json
}

fn check_json(node: &Node, check: &Check) -> Value {
    let service = node.services.get(&check.service);
    json!({
        "Node": node.name, "CheckID": check.id, "Name": check.name, "Status": check.status,
        "Notes": check.notes, "Output": check.output, "Type": check.kind,
        "ServiceID": service.map_or("", |service| &service.id),
        "ServiceName": service.map_or("", |service| &service.name),
        "ServiceTags": service.map_or(&[][..], |service| &service.tags),
        "Definition": if check.definition.is_object() { check.definition.clone() } else { json!({}) },
        "CreateIndex": check.indexes.create, "ModifyIndex": check.indexes.modify,
    })
}

/// One instance: its node, its key there, and its record.
type Instance<'a> = (&'a Node, &'a str, &'a Service);

/// The evaluation of one query. Every visited record raises the index, even one that the query
/// filters out, because it may have been in an earlier result.
struct Scan<'a> {
    catalog: &'a Catalog,
    query: &'a Query,
    filter: &'a Filter,
    reader: &'a Reader<'a>,
    index: u64,
}

/// Evaluates a query, whose parsed filter is `filter`.
pub fn answer(
    catalog: &Catalog,
    query: &Query,
    filter: &Filter,
    reader: &Reader<'_>,
) -> Result<Answer> {
    let mut scan = Scan { catalog, query, filter, reader, index: catalog.index_floor.max(1) };
    let json = match &query.view {
        View::Datacenters => json!([reader.datacenter]),
        View::Nodes => {
            let nodes = scan.nodes(None);
            scan.list(nodes.into_iter().map(|node| scan.node_json(node)))?
        }
        View::Services => scan.service_tags()?,
        View::Instances(name) => {
            let instances = scan.instances(name, false);
            scan.list(
                instances.into_iter().map(|(node, _, instance)| scan.instance_json(node, instance)),
            )?
        }
        View::Node(name) => scan.node_services(name, false)?,
        View::NodeServices(name) => scan.node_services(name, true)?,
        View::Health(name) => scan.health(name)?,
        View::NodeChecks(name) => scan.checks(Some(name), None)?,
        View::Checks(status) => scan.checks(None, *status)?,
        View::ServiceChecks(name) => {
            let mut checks = Vec::new();
            for (node, key, _) in scan.instances(name, true) {
                checks.extend(node.checks_of(key).map(|check| check_json(node, check)));
            }
            scan.list(checks.into_iter())?
        }
        View::Agent(view) => return scan.agent(view),
    };
    Ok(scan.finish(StatusCode::OK, json.to_string()))
}

impl<'a> Scan<'a> {
    fn finish(&self, status: StatusCode, body: String) -> Answer {
        Answer { status, hash: hash(&body), body, index: self.index }
    }

    fn raise_index(&mut self, modify_index: u64) {
        self.index = self.index.max(modify_index);
    }

    /// Returns the entries that match the filter.
    fn matching(&self, entries: impl Iterator<Item = Value>) -> Result<Vec<Value>> {
        let mut matches = Vec::new();
        for entry in entries {
            if self.filter.matches(&entry)? {
                matches.push(entry);
            }
        }
        Ok(matches)
    }

    fn list(&self, entries: impl Iterator<Item = Value>) -> Result<Value> {
        self.matching(entries).map(Value::Array)
    }

    /// Returns the entries that match the filter, keyed by one of their fields.
    fn keyed_by(&self, field: &str, entries: impl Iterator<Item = Value>) -> Result<Value> {
        let pair = |entry: Value| (entry[field].as_str().unwrap_or_default().to_owned(), entry);
        Ok(Value::Object(self.matching(entries)?.into_iter().map(pair).collect::<Map<_, _>>()))
    }

    fn has_meta(&self, node: &Node) -> bool {
        self.query.node_meta.iter().all(|(key, value)| node.info.meta.get(key) == Some(value))
    }

    fn may_read_check(&self, node: &Node, check: &Check) -> bool {
        node.services
            .get(&check.service)
            .is_none_or(|service| (self.reader.may_read)(&service.name))
    }

    /// Returns the nodes that match, or only those with this name.
    fn nodes(&mut self, name: Option<&str>) -> Vec<&'a Node> {
        let is_named = |node: &&Node| name.is_none_or(|name| node.name.eq_ignore_ascii_case(name));
        let mut nodes: Vec<&Node> = self.catalog.all_nodes().filter(is_named).collect();
        nodes.iter().for_each(|node| self.raise_index(node.info.indexes.modify));
        nodes.retain(|node| self.has_meta(node));
        nodes
    }

    /// Returns the node's services that the caller may read.
    fn services(&mut self, node: &'a Node) -> Vec<&'a Service> {
        let services = node.services.values().map(|service| &**service);
        let readable: Vec<&Service> =
            services.filter(|candidate| (self.reader.may_read)(&candidate.name)).collect();
        readable.iter().for_each(|service| self.raise_index(service.indexes.modify));
        readable
    }

    /// Returns the matching instances of a service. If no name matches exactly, case is ignored.
    fn instances(&mut self, name: &str, with_checks: bool) -> Vec<Instance<'a>> {
        let mut found: Vec<Instance<'a>> = Vec::new();
        for node in self.catalog.all_nodes() {
            let matching_services = node
                .services
                .iter()
                .filter(|(_, candidate)| candidate.name.eq_ignore_ascii_case(name));
            found.extend(matching_services.map(|(key, service)| (node, key.as_str(), &**service)));
        }
        found.retain(|(.., service)| (self.reader.may_read)(&service.name));
        for (node, key, service) in &found {
            self.raise_index(node.info.indexes.modify.max(service.indexes.modify));
            if with_checks {
                node.health_of(key).for_each(|check| self.raise_index(check.indexes.modify));
            }
        }
        let is_exact = found.iter().any(|(.., service)| service.name == name);
        found.retain(|(node, _, service)| {
            let has_tag = |tag: &String| {
                service.tags.iter().any(|service_tag| service_tag.eq_ignore_ascii_case(tag))
            };
            (!is_exact || service.name == name)
                && self.has_meta(node)
                && self.query.tags.iter().all(has_tag)
        });
        found
    }

    fn node_json(&self, node: &Node) -> Value {
        let info = &node.info;
        json!({
            "ID": info.id, "Node": node.name, "Address": info.address,
            "Datacenter": self.reader.datacenter, "TaggedAddresses": info.tagged_addresses,
            "Meta": info.meta, "CreateIndex": info.indexes.create, "ModifyIndex": info.indexes.modify,
        })
    }

    fn instance_json(&self, node: &Node, service: &Service) -> Value {
        let info = &node.info;
        json!({
            "ID": info.id, "Node": node.name, "Address": info.address,
            "Datacenter": self.reader.datacenter, "TaggedAddresses": info.tagged_addresses,
            "NodeMeta": info.meta, "ServiceKind": "", "ServiceID": service.id,
            "ServiceName": service.name, "ServiceTags": service.tags,
            "ServiceAddress": service.address, "ServicePort": service.port,
            "ServiceTaggedAddresses": tagged_addresses(service), "ServiceMeta": service.meta,
            "ServiceWeights": weights(service), "ServiceEnableTagOverride": service.enable_tag_override,
            "ServiceLocality": locality(service),
            "CreateIndex": service.indexes.create, "ModifyIndex": service.indexes.modify,
        })
    }

    fn service_tags(&mut self) -> Result<Value> {
        let mut tags: BTreeMap<&str, BTreeSet<&String>> = BTreeMap::new();
        let has_filter = !self.query.filter.is_empty();
        for node in self.nodes(None) {
            for service in self.services(node) {
                if !has_filter || self.filter.matches(&self.instance_json(node, service))? {
                    tags.entry(&service.name).or_default().extend(&service.tags);
                }
            }
        }
        if !has_filter && self.query.node_meta.is_empty() {
            for name in self.catalog.unaddressed.iter().filter(|name| (self.reader.may_read)(name))
            {
                tags.entry(name).or_default();
            }
        }
        Ok(json!(tags))
    }

    fn node_services(&mut self, name: &str, as_list: bool) -> Result<Value> {
        let Some(&node) = self.nodes(Some(name)).first() else { return Ok(Value::Null) };
        let services = self.services(node).into_iter().map(service_json);
        let services = if as_list { self.list(services)? } else { self.keyed_by("ID", services)? };
        Ok(json!({"Node": self.node_json(node), "Services": services}))
    }

    fn health(&mut self, name: &str) -> Result<Value> {
        let mut instances = self.instances(name, true);
        if self.query.passing {
            instances.retain(|(node, key, _)| {
                node.health_of(key).all(|check| check.status == Status::Passing)
            });
        }
        self.list(instances.into_iter().map(|(node, key, service)| {
            let checks: Value = node.health_of(key).map(|check| check_json(node, check)).collect();
            json!({"Node": self.node_json(node), "Service": service_json(service), "Checks": checks})
        }))
    }

    fn checks(&mut self, node: Option<&str>, status: Option<Status>) -> Result<Value> {
        let mut entries = Vec::new();
        for node in self.nodes(node) {
            for check in node.checks.values() {
                if !self.may_read_check(node, check) {
                    continue;
                }
                let service = node.services.get(&check.service);
                self.raise_index(
                    check.indexes.modify.max(service.map_or(0, |owner| owner.indexes.modify)),
                );
                if status.is_none_or(|status| status == check.status) {
                    entries.push(check_json(node, check));
                }
            }
        }
        self.list(entries.into_iter())
    }

    fn agent(&mut self, view: &AgentView) -> Result<Answer> {
        static UNREGISTERED: LazyLock<Node> = LazyLock::new(Node::default);
        let node = self.catalog.node(self.reader.agent).unwrap_or(&UNREGISTERED);
        let mut services = self.services(node);
        services.retain(|service| service.id != SERVER_SERVICE);
        let by_id = |id: &str| match services.iter().find(|service| service.id == id) {
            Some(service) => Ok(*service),
            None if node.agent_service(id).is_some() => Err(Error::Denied),
            None => Err(unknown_service(id)),
        };
        let json = match view {
            AgentView::Members => self.members(),
            AgentView::Services => {
                self.keyed_by("ID", services.iter().copied().map(agent_service_json))?
            }
            AgentView::Checks => {
                let checks = node.checks.values();
                let checks =
                    checks.filter(|item| item.id != NODE_CHECK && self.may_read_check(node, item));
                self.keyed_by("CheckID", checks.map(|check| check_json(node, check)))?
            }
            AgentView::Service(id) => {
                let mut json = agent_service_json(by_id(id)?);
                let hash = hash(&json.to_string());
                json["ContentHash"] = hash.clone().into();
                return Ok(Answer { hash, ..self.finish(StatusCode::OK, json.to_string()) });
            }
            AgentView::HealthById(id) => return Ok(self.agent_health(node, &[by_id(id)?], false)),
            AgentView::HealthByName(name) if !(self.reader.may_read)(name) => {
                return Err(Error::Denied);
            }
            AgentView::HealthByName(name) => {
                let instances: Vec<&Service> =
                    services.iter().copied().filter(|item| item.name == *name).collect();
                if instances.is_empty() {
                    return Err(Error::NotFound(format!("Unknown service name {name:?}")));
                }
                return Ok(self.agent_health(node, &instances, true));
            }
        };
        Ok(self.finish(StatusCode::OK, json.to_string()))
    }

    fn members(&self) -> Value {
        // Serf's numbers for the states "alive" and "failed".
        let alive = 1;
        let failed = 4;
        let agents = self.catalog.nodes.values().filter(|node| node.info.is_agent);
        let members = agents.map(|node| {
            json!({
                "Name": node.name, "Addr": node.info.address,
                "Port": node.services.get(SERVER_SERVICE).map_or(0, |service| service.port),
                "Status": if node.lease == 0 { failed } else { alive },
                "Tags": {"dc": self.reader.datacenter, "id": node.info.id, "role": "consul"},
            })
        });
        members.collect()
    }

    /// Reports the worst status of these services in the HTTP status, for load balancers.
    fn agent_health(&self, node: &Node, services: &[&Service], as_list: bool) -> Answer {
        // Maintenance outranks every status.
        let rank = |check: &Check| (check.kind == "maintenance", check.status);
        let worst = |service: &Service| node.health_of(&service.id).map(rank).max();
        let status_of =
            |rank: Option<(bool, Status)>| match rank.unwrap_or((false, Status::Passing)) {
                (true, _) => "maintenance",
                (false, status) => status.name(),
            };
        let overall = services.iter().filter_map(|service| worst(service)).max();
        let status = match overall.map(|(_, status)| status) {
            None | Some(Status::Passing) => StatusCode::OK,
            Some(Status::Warning) => StatusCode::TOO_MANY_REQUESTS,
            Some(Status::Critical) => StatusCode::SERVICE_UNAVAILABLE,
        };
        if self.query.as_text {
            return self.finish(status, status_of(overall).into());
        }
        let entries = services.iter().map(|service| {
            let checks = node.health_of(&service.id).filter(|check| check.id != NODE_CHECK);
            json!({
                "AggregatedStatus": status_of(worst(service)),
                "Service": agent_service_json(service),
                "Checks": checks.map(|check| check_json(node, check)).collect::<Value>(),
            })
        });
        let entries: Value = entries.collect();
        self.finish(status, if as_list { entries.to_string() } else { entries[0].to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Indexes;
    use std::sync::Arc;

    fn catalog() -> Catalog {
        let make_indexes = |modify| Indexes { create: 1, modify };
        let mut node = Node { name: "n".into(), ..Node::default() };
        for (name, status, index) in [("web", Status::Warning, 5), ("secret", Status::Passing, 9)] {
            let id = name.to_owned();
            let indexes = make_indexes(index);
            let service =
                Service { id: id.clone(), name: id.clone(), indexes, ..Service::default() };
            node.put_service(service).expect("the service is accepted");
            let indexes = make_indexes(index + 1);
            let check = Check { id: id.clone(), service: id, status, indexes, ..Check::default() };
            node.put_check(check).expect("the check is accepted");
        }
        Catalog {
            nodes: [("n".into(), Arc::new(node))].into(),
            index_floor: 2,
            ..Catalog::default()
        }
    }

    fn read(view: View, passing: bool) -> Result<Answer> {
        let (tags, node_meta, filter, hash) = Default::default();
        let query = Query { view, tags, node_meta, passing, filter, hash, as_text: false };
        let reader = Reader { datacenter: "dc1", agent: "n", may_read: &|name| name != "secret" };
        answer(&catalog(), &query, &Filter::parse("")?, &reader)
    }

    #[test]
    fn index_covers_filtered_out_instances() {
        let passing = read(View::Health("web".into()), true).unwrap();
        assert_eq!((&*passing.body, passing.index), ("[]", 6));
        assert_eq!(read(View::Instances("WEB".into()), false).unwrap().index, 5);
        assert_eq!(read(View::Health("none".into()), false).unwrap().index, 2);
    }

    #[test]
    fn no_view_shows_a_service_that_the_caller_may_not_read() {
        let node = || "n".to_owned();
        let secret = || "secret".to_owned();
        for view in [
            View::Services,
            View::Instances(secret()),
            View::Node(node()),
            View::NodeServices(node()),
            View::Health(secret()),
            View::NodeChecks(node()),
            View::ServiceChecks(secret()),
            View::Checks(None),
            View::Agent(AgentView::Services),
            View::Agent(AgentView::Checks),
        ] {
            let body = read(view.clone(), false).unwrap().body;
            assert!(!body.contains("secret"), "{view:?}: {body}");
        }
        for view in [AgentView::Service, AgentView::HealthById, AgentView::HealthByName] {
            assert_eq!(read(View::Agent(view(secret())), false).err(), Some(Error::Denied));
        }
    }
}
