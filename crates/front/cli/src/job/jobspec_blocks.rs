//! Parsers for a job file's service, scaling, network and environment blocks.

use super::jobspec::Field::{Attr, Nested};
use super::jobspec::{ParseNotes, field, label, number, scalar_text, text, unknown_field};
use super::lifecycle_args::parse_millis;
use super::scaling::parse_latency;
use crate::CliResult;
use hcl::{Attribute, Block, Expression};
use std::path::Path;
use synod_jobs_records::{CustomMetric, Job, Port, ScalingPolicy};

/// Parses a `service` block: hostnames and the health check.
pub(super) fn parse_service(block: &Block, job: &mut Job, notes: &mut ParseNotes) {
    let known_fields = ["name", "port", "host", "check"];
    notes.each_field(block, |structure, notes| {
        match field(structure) {
            Attr(key, a) if known_fields.contains(&key) => match (key, text(a)?) {
                ("name", name) if name == job.name => {}
                ("name", name) => {
                    return Err(format!(
                        "service: name = {name:?} is not supported: the service name must match the job name, {:?}",
                        job.name
                    ));
                }
                ("port", label) => notes.service_port = Some(label),
                ("host", host) => notes.hosts.push(host),
                _ => notes.ignore_or_reject(structure, "service", &known_fields)?,
            },
            Nested("check", b) => parse_check(b, job, notes)?,
            _ => notes.ignore_or_reject(structure, "service", &known_fields)?,
        }
        Ok(())
    });
}

fn parse_check(block: &Block, job: &mut Job, notes: &mut ParseNotes) -> CliResult {
    let fields = [
        "name",
        "type",
        "path",
        "interval",
        "timeout",
        "failures_before_critical",
        "check_restart",
    ];
    let mut restart = None;
    for structure in block.body.iter() {
        match field(structure) {
            Nested("check_restart", b) => restart = Some(b),
            Nested(..) => return Err(unknown_field(structure, "check", &fields)),
            Attr(key, a) => match (key, text(a)?) {
                // Synod has one check for each service, so it needs no name.
                ("name", _) => {}
                ("path", path) => job.check_path = Some(path),
                ("interval", time) => job.check.interval_ms = Some(parse_millis(&time)?),
                ("timeout", time) => job.check.timeout_ms = Some(parse_millis(&time)?),
                ("failures_before_critical", _) => job.check.failures = Some(number(a)?),
                ("type", kind) if ["http", "tcp"].contains(&&*kind) => {}
                ("type", kind) => {
                    return Err(format!("check: type = {kind:?}: expected http or tcp"));
                }
                _ => notes.ignore_or_reject(structure, "check", &fields)?,
            },
        }
    }
    // `check_restart` depends on the other settings of its check.
    let Some(restart) = restart else { return Ok(()) };
    notes.only_attribute(restart, "limit", |a| {
        // The restart timer starts only once the first failures have made the instance unhealthy.
        let limit: u32 = number(a)?;
        let extra_failures = u64::from(limit.saturating_sub(job.check.failure_threshold()));
        let limit_ms = extra_failures.saturating_mul(job.check.interval_millis());
        job.restart_unhealthy_ms = (limit > 0).then_some(limit_ms);
        Ok(())
    })
}

/// Moves the port with this name or number to the front. Health checks and load balancing use the
/// first port.
pub(super) fn move_port_first(job: &mut Job, label: &str) -> CliResult {
    let ports = &mut job.extras.ports;
    let matches_label =
        |port: &Port| port.name == label || port.number.is_some_and(|n| label.parse() == Ok(n));
    match ports.iter().position(matches_label) {
        Some(index) => ports[..=index].rotate_right(1),
        // With one port at most, there is nothing to choose.
        None if ports.len() <= 1 => {}
        None => {
            return Err(format!(
                "service: port = {label:?}: the network block defines no such port"
            ));
        }
    }
    Ok(())
}

pub(super) fn parse_scaling(block: &Block) -> CliResult<ScalingPolicy> {
    let mut scaling = super::scaling::default_policy(1, 0);
    let mut query = None;
    let mut target = None;
    for structure in block.body.iter() {
        match field(structure) {
            Attr("min", a) => scaling.min = number(a)?,
            Attr("max", a) => scaling.max = number(a)?,
            Attr("requests", a) => scaling.requests = number(a)?,
            Attr("latency", a) => scaling.latency_ms = Some(parse_latency(&text(a)?)?),
            Attr("query", a) => query = Some(text(a)?),
            Attr("target", a) => target = Some(number(a)?),
            _ => {
                let known_fields = ["min", "max", "requests", "latency", "query", "target"];
                return Err(unknown_field(structure, "scaling", &known_fields));
            }
        }
    }
    scaling.metric = scaling_metric(query, target)?;
    match scaling.max {
        0 => Err("scaling: max is required, such as max = 10".into()),
        _ => Ok(scaling),
    }
}

/// Parses a list such as `["hang", "leak"]`.
pub(super) fn parse_remedies(
    attribute: &hcl::Attribute,
) -> CliResult<std::collections::BTreeSet<synod_jobs_records::Fault>> {
    const EXPECTED: &str = "remedies: expected a list such as [\"hang\", \"leak\"]";
    let hcl::Expression::Array(items) = attribute.expr() else { return Err(EXPECTED.into()) };

    let parse = |item: &hcl::Expression| match item {
        hcl::Expression::String(name) => name.parse().map_err(|error| format!("remedies: {error}")),
        _ => Err(EXPECTED.into()),
    };
    items.iter().map(parse).collect()
}

/// Combines an autoscaling query with its target value per instance.
pub(super) fn scaling_metric(
    query: Option<String>,
    target: Option<f64>,
) -> CliResult<Option<CustomMetric>> {
    match (query, target) {
        (Some(query), Some(target)) => Ok(Some(CustomMetric { query, target, queue: None })),
        (None, None) => Ok(None),
        _ => Err("autoscaling needs both a query and a target (the query's desired value per \
                  instance)"
            .into()),
    }
}

pub(super) fn parse_network(block: &Block, job: &mut Job, notes: &mut ParseNotes) {
    notes.each_field(block, |structure, _| {
        match field(structure) {
            Attr("mbits", a) => job.extras.bandwidth = number::<u64>(a)?.saturating_mul(1_000_000),
            Nested("port", b) => {
                let mut port = Port { name: label(b)?, number: None };
                for inner in b.body.iter() {
                    match field(inner) {
                        Attr("static", a) => port.number = Some(number(a)?),
                        _ => return Err(unknown_field(inner, "port", &["static"])),
                    }
                }
                job.extras.ports.push(port);
            }
            _ => return Err(unknown_field(structure, "network", &["mbits", "port"])),
        }
        Ok(())
    });
}

/// Parses a block of `NAME = value` pairs.
pub(super) fn parse_pairs<T>(
    block: &Block,
    example: &str,
    parse: fn(&Attribute) -> CliResult<T>,
) -> CliResult<Vec<(String, T)>> {
    let pair = |inner| match field(inner) {
        Attr(name, a) => Ok((name.to_owned(), parse(a)?)),
        _ => Err(unknown_field(inner, block.identifier(), &[example])),
    };
    block.body.iter().map(pair).collect()
}

/// Parses `env = { NAME = value }`.
pub(super) fn parse_variable_map(attribute: &Attribute) -> CliResult<Vec<(String, String)>> {
    let Expression::Object(pairs) = attribute.expr() else {
        return Err(format!("expected {} = {{ NAME = \"value\" }}", attribute.key()));
    };
    let variable = |(name, value): (&hcl::ObjectKey, &Expression)| {
        let value = scalar_text(value).ok_or_else(|| {
            format!("{name}: expected a string or a number; ${{...}} is not supported")
        });
        value.map(|value| (String::from(name.clone()), value))
    };
    pairs.iter().map(variable).collect()
}

/// Resolves a relative program path against the job file's directory, because a task starts in an
/// empty directory.
pub(super) fn resolve_program_path(file: &Path, job: &mut Job) -> std::io::Result<()> {
    let program = job.command.first_mut().filter(|_| job.image.is_none());
    if let Some(program) = program.filter(|program| program.starts_with('.')) {
        let resolved = file.parent().unwrap_or(Path::new("")).join(&*program);
        *program = std::path::absolute(resolved)?.to_string_lossy().into_owned();
    }
    Ok(())
}
