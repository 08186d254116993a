//! A service's `x-synod`: settings that Compose has no syntax for, and that Docker ignores.

use crate::findings::Section;
use crate::syntax::{boolean, count, duration_ms, port_range, scalar};
use crate::{Findings, Input, Service};
use serde_json::Value;
use synod_jobs_records::releases::RouteOptions;
use synod_jobs_records::volumes::operations::Scrub;
use synod_jobs_records::{
    CustomMetric, DEFAULT_TARGET_REQUESTS, Database, Port, PrimaryCheck, RedisQueue, ScalingPolicy,
    Schedule,
};

/// The name of the port that the balancer serves, if the file does not publish it.
const HTTP_PORT: &str = synod_jobs_records::BALANCER_PORT;
/// The `Retry-After` of `maintenance: true`, in seconds.
const MAINTENANCE_S: u64 = 300;
/// The items of a queue that one instance gets by default.
const DEFAULT_QUEUE_TARGET: f64 = 20.0;

pub(crate) fn apply(
    service: &mut Service,
    mut section: Section,
    input: &Input<'_>,
    findings: &mut Findings,
) {
    service.routes = section.strings("hosts", findings);
    service.job.check_path = section.parse("check_path", findings, scalar);
    if service.job.check_path.is_some() {
        let mut hosts = service.routes.iter().filter_map(|route| route.split('/').next());
        service.job.check.host =
            hosts.find(|host| *host != "*").map(|host| host.replace('*', "synod-probe"));
    }
    service.restore_point = section.parse("restore_point", findings, boolean);
    service.scrub = section.parse("scrub", findings, scrub);
    service.job.restart_unhealthy_ms = section.parse("restart_unhealthy", findings, duration_ms);
    if let Some(priority) = section.parse("priority", findings, count) {
        service.job.priority = u8::try_from(priority).unwrap_or(u8::MAX);
    }
    if let Some(cron) = section.parse("schedule", findings, scalar) {
        let time_zone = section.parse("time_zone", findings, scalar);
        service.job.schedule = Some(Schedule { time_zone, ..Schedule::new(&cron) });
    }
    if let Some(value) = section.take("scaling") {
        apply_scaling(service, Section::new(section.path_of("scaling"), value, findings), findings);
    }
    for name in section.strings("remedies", findings) {
        service.job.remedies.extend(
            findings.check(&section.path_of("remedies"), name.parse::<synod_jobs_records::Fault>()),
        );
    }
    apply_replication(service, &mut section, findings);
    let port = section.parse("port", findings, port_number);
    service.routing.served_port = port;
    service.routing.options = route_options(&mut section, findings);
    crate::route_files::apply(service, &mut section, input, findings);
    if section.parse("access_log", findings, crate::syntax::boolean) == Some(false) {
        service.routing.options.insert("no_access_log".into(), true.into());
    }
    for value in section.list("every_machine") {
        let range = scalar(&value).and_then(|text| port_range(&text));
        service
            .routing
            .every_machine
            .extend(findings.check(&section.path_of("every_machine"), range));
    }
    for value in section.list("proxy_protocol") {
        if let Some(port) = findings.check(&section.path_of("proxy_protocol"), port_number(&value))
        {
            service.job.isolation.get_or_insert_default().proxy_protocol.push(port);
        }
    }
    let job = &service.job;
    if port.is_some()
        || !service.routes.is_empty()
        || job.check_path.is_some()
        || job
            .scaling
            .as_ref()
            .is_some_and(|scaling| scaling.metric.is_none() || scaling.latency_ms.is_some())
    {
        let port = port.or_else(|| exposed_port(service, findings));
        put_served_port_first(service, port);
    }
    section.finish(&[], findings);
}

/// Returns the lowest port in the `expose` of a service that publishes no TCP port.
fn exposed_port(service: &Service, findings: &mut Findings) -> Option<u16> {
    if service.job.has_host_network() || !service.job.isolation.as_ref()?.published.is_empty() {
        return None;
    }

    let lowest = *service.routing.exposed.first()?;
    if service.routing.exposed.len() > 1 {
        let message =
            format!("the balancers send requests to port {lowest}; `x-synod.port` names another");
        findings.ignore(&format!("{}.expose", service.path()), message);
    }
    Some(lowest)
}

/// Reads the options of a service's routes. The cluster checks their values.
fn route_options(section: &mut Section, findings: &mut Findings) -> RouteOptions {
    // A restriction that has lost its entries must not open the service.
    let restrictions = ["allow", "basic_auth", "basic_auth_paths"];
    for key in restrictions.into_iter().filter(|key| section.is_blank(key)) {
        findings.refuse(&section.path_of(key), "expected at least one entry");
    }
    let list = |value: &Value| -> Result<Vec<String>, String> {
        match value {
            Value::Array(items) if items.is_empty() => Err("expected at least one entry".into()),
            Value::Array(items) => items.iter().map(scalar).collect(),
            single => Ok(vec![scalar(single)?]),
        }
    };
    let sticky = |value: &Value| match boolean(value) {
        Ok(is_on) => Ok(is_on.then(|| "cookie".to_owned())),
        Err(_) => scalar(value).map(Some),
    };
    let options = [
        ("policy", section.parse("policy", findings, scalar).map(Value::from)),
        ("sticky", section.parse("sticky", findings, sticky).flatten().map(Value::from)),
        ("timeout_ms", section.parse("timeout", findings, duration_ms).map(Value::from)),
        ("redirect_to", section.parse("redirect_to", findings, scalar).map(Value::from)),
        ("rate_limit", section.parse("rate_limit", findings, scalar).map(Value::from)),
        ("objective", section.parse("objective", findings, scalar).map(Value::from)),
        ("compress", section.flag("compress", findings).then(|| Value::from(true))),
        (
            "maintenance_s",
            section.flag("maintenance", findings).then(|| Value::from(MAINTENANCE_S)),
        ),
        ("allow", section.parse("allow", findings, list).map(Value::from)),
        ("basic_auth", section.parse("basic_auth", findings, list).map(Value::from)),
        ("basic_auth_paths", section.parse("basic_auth_paths", findings, list).map(Value::from)),
        ("maintenance_allow", section.parse("maintenance_allow", findings, list).map(Value::from)),
        ("max_body", section.parse("max_body", findings, crate::syntax::bytes).map(Value::from)),
        ("response_headers", section.parse("response_headers", findings, response_headers)),
    ];
    options.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
}

/// Reads a map of headers. A header without a value is removed from responses.
fn response_headers(value: &Value) -> Result<Value, String> {
    let given = value.as_object().filter(|headers| !headers.is_empty());
    let given = given.ok_or("expected a map such as { X-Frame-Options: DENY }")?;

    let mut headers = serde_json::Map::new();
    for (name, value) in given {
        let text = if value.is_null() { String::new() } else { scalar(value)? };
        if headers.insert(name.to_ascii_lowercase(), text.trim().into()).is_some() {
            return Err(format!("{name} is named twice"));
        }
    }
    Ok(headers.into())
}

/// Reads a script, or `false`. A script without a command, as after an unset variable, would pass.
fn scrub(value: &Value) -> Result<Scrub, String> {
    let is_command = |line: &str| !line.trim().is_empty() && !line.trim().starts_with('#');

    match value {
        Value::Bool(false) => Ok(Scrub::Unneeded),
        Value::String(script) if script.lines().any(is_command) && boolean(value).is_err() => {
            Ok(Scrub::Script(script.clone()))
        }
        _ => Err("expected a shell command, or false if the data needs no scrubbing".into()),
    }
}

fn port_number(value: &Value) -> Result<u16, String> {
    Ok(*port_range(&scalar(value)?)?.start())
}

fn apply_replication(service: &mut Service, section: &mut Section, findings: &mut Findings) {
    let isolation = service.job.isolation.get_or_insert_default();
    isolation.volume_per_replica = section.flag("volume_per_replica", findings);
    isolation.etcd = section.flag("etcd", findings);
    isolation.s3 = section.flag("s3", findings);
    if let Some(value) = section.take("primary_check") {
        let mut check = Section::new(section.path_of("primary_check"), value, findings);
        let port = check.parse("port", findings, port_number);
        let path = check.parse("path", findings, scalar);
        let http = (port.is_some() || path.is_some())
            .then(|| (port.unwrap_or_default(), path.unwrap_or_default()));
        let test = check.parse("test", findings, crate::service::check_command).unwrap_or_default();
        let interval_ms = check.parse("interval", findings, duration_ms);
        check.finish(&[], findings);
        isolation.primary_check = Some(PrimaryCheck { http, test, interval_ms });
    }
}

fn apply_scaling(service: &mut Service, mut section: Section, findings: &mut Findings) {
    let min = section.parse("min", findings, count).unwrap_or(1);
    let max = section.parse("max", findings, count).unwrap_or(min);
    let requests = section.parse("requests", findings, count).unwrap_or(DEFAULT_TARGET_REQUESTS);
    let latency_ms = section.parse("latency", findings, duration_ms);
    let latency_ms = latency_ms.map(|ms| u32::try_from(ms).unwrap_or(u32::MAX));
    let application = service.isolation().application.clone();
    let metric = scaling_metric(&application, &mut section, findings);
    section.finish(&[], findings);
    service.job.count = service.job.count.min(max).max(min);
    service.job.scaling = Some(ScalingPolicy { min, max, requests, latency_ms, metric });
}

/// Reads `query` or `queue`, and its `target`.
fn scaling_metric(
    application: &str,
    section: &mut Section,
    findings: &mut Findings,
) -> Option<CustomMetric> {
    let number =
        |value: &Value| scalar(value)?.parse::<f64>().map_err(|_| "expected a number".to_owned());
    let target = section.parse("target", findings, number);
    let query = section.parse("query", findings, scalar);
    let queue = section.take("queue").map(|value| {
        let mut queue = Section::new(section.path_of("queue"), value, findings);
        let service = queue.parse("service", findings, scalar).unwrap_or_else(|| "redis".into());
        let name = queue.parse("name", findings, scalar).unwrap_or_else(|| "celery".into());
        let database = queue.parse("database", findings, count).unwrap_or(0);
        queue.finish(&[], findings);
        RedisQueue { service: crate::service::job_name(application, &service), database, name }
    });

    let problem = match (query, queue, target) {
        (None, None, None) => return None,
        (Some(query), None, Some(target)) => {
            return Some(CustomMetric { query, target, queue: None });
        }
        (None, Some(queue), _) => {
            return Some(CustomMetric::of_queue(queue, target.unwrap_or(DEFAULT_QUEUE_TARGET)));
        }
        (Some(_), Some(_), _) => "set either `query` or `queue`",
        (Some(_), None, None) => "`query` needs `target`, its desired value per instance",
        (None, None, Some(_)) => "`target` needs `query` or `queue`",
    };
    findings.refuse(&section.path, problem);
    None
}

/// Refuses a queue that Synod could not measure.
pub(crate) fn check_queues(services: &[Service], findings: &mut Findings) {
    for service in services {
        let metric = service.job.scaling.as_ref().and_then(|scaling| scaling.metric.as_ref());
        let Some(queue) = metric.and_then(|metric| metric.queue.as_ref()) else { continue };

        let broker = services.iter().find(|other| other.job.name == queue.service);
        if broker.is_none_or(|broker| broker.job.reachable_database() != Some(Database::Redis)) {
            findings.refuse(
                &format!("{}.x-synod.scaling.queue.service", service.path()),
                "expected the name of a service in this file that runs Redis or Valkey",
            );
        }
    }
}

/// Moves the port mapped to `target` to the front. Without a target, moves the first port that is
/// published on all addresses. If none matches, inserts a dynamic port, mapped to `target`, else
/// to the first port's target, else to the image's `EXPOSE`.
fn put_served_port_first(service: &mut Service, target: Option<u16>) {
    let ports = &mut service.job.extras.ports;
    let isolation = service.job.isolation.get_or_insert_default();
    let is_match = |port: &Port| {
        let published_port = isolation.published.get(&port.name);
        !isolation.addresses.contains_key(&port.name)
            && published_port
                .is_some_and(|published_port| target.is_none_or(|target| target == *published_port))
    };
    match ports.iter().position(is_match) {
        Some(index) => ports[..=index].rotate_right(1),
        None => {
            let first_target =
                ports.first().and_then(|port| isolation.published.get(&port.name)).copied();
            isolation
                .published
                .extend(target.or(first_target).map(|target| (HTTP_PORT.to_owned(), target)));
            ports.insert(0, Port { name: HTTP_PORT.into(), number: None });
        }
    }
}
