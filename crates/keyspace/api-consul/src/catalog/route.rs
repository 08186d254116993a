//! The paths below `/v1/catalog`, `/v1/health` and `/v1/agent`.

use super::Status;
use super::change::{Change, Registration};
use super::definition::{self, check_scope, checks_in, flag, nonzero_field, truncate_output};
use super::query::{AgentView, Query, View};
use crate::error::{Error, Result};
use crate::limits::NODE_NAME_BYTES_MAX;
use crate::request::{Params, check_datacenter, parse_json, text_field};
use serde_json::Value;

/// A write whose body has not been read yet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    /// The URL fully describes the change, so no body is needed.
    Complete(Change),
    AddService {
        replace: bool,
    },
    AddCheck,
    Update(String),
    Register,
    Deregister,
}

/// Joins the last segments of a path, because names and IDs may contain slashes.
fn name(segments: &[&str]) -> Result<String> {
    match segments.join("/") {
        name if name.is_empty() => Err(Error::BadRequest("Missing name or ID".into())),
        name => Ok(name),
    }
}

/// Parses a read, given the segments after `/v1/`. Returns `None` for other paths.
pub fn parse_read(segments: &[&str], params: &Params) -> Result<Option<Query>> {
    use AgentView::{HealthById, HealthByName};
    let view = match segments {
        ["catalog", "datacenters"] => View::Datacenters,
        ["catalog", "nodes"] => View::Nodes,
        ["catalog", "services"] => View::Services,
        ["catalog", "service", rest @ ..] => View::Instances(name(rest)?),
        ["catalog", "node", rest @ ..] => View::Node(name(rest)?),
        ["catalog", "node-services", rest @ ..] => View::NodeServices(name(rest)?),
        ["health", "service", rest @ ..] => View::Health(name(rest)?),
        ["health", "node", rest @ ..] => View::NodeChecks(name(rest)?),
        ["health", "checks", rest @ ..] => View::ServiceChecks(name(rest)?),
        ["health", "state", "any"] => View::Checks(None),
        ["health", "state", status] => View::Checks(Some(definition::status(status)?)),
        ["agent", "members"] => View::Agent(AgentView::Members),
        ["agent", "services"] => View::Agent(AgentView::Services),
        ["agent", "checks"] => View::Agent(AgentView::Checks),
        ["agent", "service", rest @ ..] => View::Agent(AgentView::Service(name(rest)?)),
        ["agent", "health", "service", "id", rest @ ..] => View::Agent(HealthById(name(rest)?)),
        ["agent", "health", "service", "name", rest @ ..] => View::Agent(HealthByName(name(rest)?)),
        _ => return Ok(None),
    };
    let pair = |text: &str| {
        let (key, value) = text.split_once(':').unwrap_or((text, ""));
        (key.to_owned(), value.to_owned())
    };
    Ok(Some(Query {
        tags: params.get_all("tag").map(str::to_owned).collect(),
        node_meta: params.get_all("node-meta").map(pair).collect(),
        passing: params.is_true("passing"),
        filter: params.text("filter").into(),
        hash: params.text("hash").into(),
        as_text: params.text("format") == "text"
            && matches!(view, View::Agent(HealthById(_) | HealthByName(_))),
        view,
    }))
}

/// Parses a write, given the segments after `/v1/`. Returns `None` for other paths.
pub fn parse_write(segments: &[&str], params: &Params) -> Result<Option<Write>> {
    let report = |id: &[&str], status: Status| -> Result<Write> {
        let output = truncate_output(params.text("note").into());
        Ok(Write::Complete(Change::Report { check: name(id)?, status, output }))
    };
    let maintenance = |service: String| -> Result<Write> {
        let reason = match params.text("enable").to_ascii_lowercase().as_str() {
            "true" | "t" | "1" => Some(params.text("reason").to_owned()),
            "false" | "f" | "0" => None,
            _ => return Err(Error::BadRequest("enable must be true or false".into())),
        };
        Ok(Write::Complete(Change::Maintenance { service, reason }))
    };
    let remove =
        |change: fn(String) -> Change, id: &[&str]| name(id).map(change).map(Write::Complete);
    let replace = params.is_true("replace-existing-checks");
    Ok(Some(match segments {
        ["catalog", "register"] => Write::Register,
        ["catalog", "deregister"] => Write::Deregister,
        ["agent", "maintenance"] => maintenance(String::new())?,
        ["agent", "service", "register"] => Write::AddService { replace },
        ["agent", "service", "deregister", id @ ..] => remove(Change::RemoveService, id)?,
        ["agent", "service", "maintenance", id @ ..] => maintenance(name(id)?)?,
        ["agent", "check", "register"] => Write::AddCheck,
        ["agent", "check", "deregister", id @ ..] => remove(Change::RemoveCheck, id)?,
        ["agent", "check", "pass", id @ ..] => report(id, Status::Passing)?,
        ["agent", "check", "warn", id @ ..] => report(id, Status::Warning)?,
        ["agent", "check", "fail", id @ ..] => report(id, Status::Critical)?,
        ["agent", "check", "update", id @ ..] => Write::Update(name(id)?),
        _ => return Ok(None),
    }))
}

impl Write {
    /// Returns its name in metrics and in the audit log.
    pub fn name(&self) -> &'static str {
        match self {
            Write::Register => "catalog/register",
            Write::Deregister => "catalog/deregister",
            Write::AddService { .. } | Write::AddCheck => "agent/register",
            Write::Update(_) | Write::Complete(Change::Report { .. }) => "agent/report",
            Write::Complete(Change::Maintenance { .. }) => "agent/maintenance",
            Write::Complete(_) => "agent/deregister",
        }
    }

    pub fn with_body(self, body: &[u8]) -> Result<Change> {
        Ok(match self {
            Write::Complete(change) => change,
            Write::AddService { replace } => {
                let (service, checks) = definition::agent_service(&parse_json(body)?)?;
                Change::AddService { service: Box::new(service), checks, replace }
            }
            Write::AddCheck => {
                Change::AddCheck(Box::new(definition::agent_check(&parse_json(body)?)?))
            }
            Write::Update(check) => {
                let json = parse_json(body)?;
                let status = definition::status(text_field(&json, "Status")?)?;
                let output = truncate_output(text_field(&json, "Output")?.into());
                Change::Report { check, status, output }
            }
            Write::Register => Change::Register(Box::new(registration(&parse_json(body)?)?)),
            Write::Deregister => {
                let json = parse_json(body)?;
                Change::Deregister {
                    node: node_name(&json)?,
                    service: text_field(&json, "ServiceID")?.into(),
                    check: text_field(&json, "CheckID")?.into(),
                }
            }
        })
    }
}

fn node_name(json: &Value) -> Result<String> {
    check_scope(json)?;
    check_datacenter(text_field(json, "Datacenter")?)?;
    match text_field(json, "Node")? {
        "" => Err(Error::BadRequest("Must provide node".into())),
        name if name.len() > NODE_NAME_BYTES_MAX => {
            Err(Error::TooLarge("the node's name", NODE_NAME_BYTES_MAX, "bytes"))
        }
        name => Ok(name.into()),
    }
}

fn registration(json: &Value) -> Result<Registration> {
    let node = node_name(json)?;
    let info = definition::node_info(json)?;
    let skip_node_update = flag(json, "SkipNodeUpdate")?;
    if info.address.is_empty() && !skip_node_update {
        return Err(Error::BadRequest("Must provide address if SkipNodeUpdate is not set".into()));
    }
    let service = nonzero_field(json, "Service").map(|json| definition::service(json, "Service"));
    let checks = checks_in(json)?.into_iter().map(definition::catalog_check);
    let service = service.transpose()?;
    let checks = checks.collect::<Result<_>>()?;
    Ok(Registration { node, info, skip_node_update, service, checks })
}
