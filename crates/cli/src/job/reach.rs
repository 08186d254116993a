//! Parsers for a job file's service, scaling, network and environment blocks.

use super::file::{Notes, label, number, text, unknown};
use crate::Outcome;
use hcl::{Block, Structure};
use std::path::Path;
use synod_jobs::{Job, Measure, Port, REQUESTS, Scaling};

/// Parses a `service` block: hostnames and the health check.
pub(super) fn service(block: &Block, job: &mut Job, said: &mut Notes) -> Outcome {
    let known = ["name", "port", "host", "check"];
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) => match (a.key(), text(a)?) {
                ("name", name) if name == job.name => {}
                ("name", name) => {
                    return Err(format!(
                        "service: name = {name:?}: it is registered as {:?}, as the job is",
                        job.name
                    ));
                }
                ("port", _) => {}
                ("host", host) => said.hosts.push(host),
                _ => said.pass(structure, "service", &known)?,
            },
            Structure::Block(b) if b.identifier() == "check" => {
                for inner in b.body.iter() {
                    let Structure::Attribute(a) = inner else {
                        return Err(unknown(inner, "check", &["type", "path"]));
                    };
                    match (a.key(), text(a)?) {
                        ("path", path) => job.check_path = Some(path),
                        ("type", kind) if ["http", "tcp"].contains(&&*kind) => {}
                        ("type", kind) => {
                            return Err(format!(
                                "check: type = {kind:?}: http and tcp are known here"
                            ));
                        }
                        _ => said.pass(inner, "check", &["type", "path"])?,
                    }
                }
            }
            other => said.pass(other, "service", &known)?,
        }
    }
    Ok(())
}

pub(super) fn scaling(block: &Block) -> Outcome<Scaling> {
    let mut scaling =
        Scaling { min: 1, max: 0, requests: REQUESTS, latency_ms: None, measure: None };
    let (mut query, mut target) = (None, None);
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) if a.key() == "min" => scaling.min = number(a)?,
            Structure::Attribute(a) if a.key() == "max" => scaling.max = number(a)?,
            Structure::Attribute(a) if a.key() == "requests" => scaling.requests = number(a)?,
            Structure::Attribute(a) if a.key() == "latency" => {
                scaling.latency_ms = Some(super::size::latency(&text(a)?)?);
            }
            Structure::Attribute(a) if a.key() == "query" => query = Some(text(a)?),
            Structure::Attribute(a) if a.key() == "target" => target = Some(number(a)?),
            other => {
                let known = ["min", "max", "requests", "latency", "query", "target"];
                return Err(unknown(other, "scaling", &known));
            }
        }
    }
    scaling.measure = measure(query, target)?;
    match scaling.max {
        0 => Err("scaling: how many instances at most? Say max = 10".into()),
        _ => Ok(scaling),
    }
}

/// Combines an autoscaling query with its target value per instance.
pub(super) fn measure(query: Option<String>, target: Option<f64>) -> Outcome<Option<Measure>> {
    match (query, target) {
        (Some(query), Some(target)) => Ok(Some(Measure { query, target })),
        (None, None) => Ok(None),
        _ => Err("a query needs a target, and a target a query: so much of its number is for one instance".into()),
    }
}

pub(super) fn network(block: &Block, job: &mut Job) -> Outcome {
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) if a.key() == "mbits" => {
                job.more.bandwidth = number::<u64>(a)?.saturating_mul(1_000_000);
            }
            Structure::Block(b) if b.identifier() == "port" => {
                let mut port = Port { name: label(b)?, number: None };
                for inner in b.body.iter() {
                    match inner {
                        Structure::Attribute(a) if a.key() == "static" => {
                            port.number = Some(number(a)?);
                        }
                        other => return Err(unknown(other, "port", &["static"])),
                    }
                }
                job.more.ports.push(port);
            }
            other => return Err(unknown(other, "network", &["mbits", "port"])),
        }
    }
    Ok(())
}

/// Parses a block of `NAME = value` pairs.
pub(super) fn variables(block: &Block, like: &str) -> Outcome<Vec<(String, String)>> {
    let variable = |inner: &Structure| match inner {
        Structure::Attribute(a) => Ok((a.key().to_owned(), text(a)?)),
        other => Err(unknown(other, block.identifier(), &[like])),
    };
    block.body.iter().map(variable).collect()
}

/// Resolves a relative program path against the job file's directory, because a task starts in an
/// empty directory.
pub(super) fn beside(file: &Path, job: &mut Job) -> std::io::Result<()> {
    let program = job.command.first_mut().filter(|_| job.image.is_none());
    if let Some(program) = program.filter(|program| program.starts_with('.')) {
        let beside = file.parent().unwrap_or(Path::new("")).join(&*program);
        *program = std::path::absolute(beside)?.to_string_lossy().into_owned();
    }
    Ok(())
}
