//! Parses job files, a subset of Nomad's format. Errors name any unknown field and its block.

use super::deploy::default_service;
use super::jobspec_blocks::{
    parse_network, parse_scaling, parse_service, parse_variables, resolve_program_path,
};
use super::spec_args::{DEFAULT_WEIGHT, strategy};
use crate::Outcome;
use hcl::{Attribute, Block, Body, Expression, Structure};
use std::collections::BTreeSet;
use std::path::Path;
use synod_base::decode_text;
use synod_jobs::{GpuRequest, Job, JobConstraint, PinnedImage, model::units};
use synod_jobs_placement::{Affinity, Input};
use synod_supervisor::note;

/// Maximum file size in bytes.
const BYTES_MAX: u64 = 1 << 20;

/// Nomad fields that are accepted and ignored. Other unsupported fields are rejected, because
/// ignoring them would change the job.
const IGNORED_FIELDS: [&str; 18] = [
    "datacenters",
    "region",
    "namespace",
    "node_pool",
    "update",
    "migrate",
    "restart",
    "sticky",
    "logs",
    "kill_timeout",
    "kill_signal",
    "interval",
    "timeout",
    "provider",
    "tags",
    "delay",
    "delay_function",
    "max_delay",
];
/// MHz per core, for converting Nomad's `cpu`. Few server cores are slower, so a task gets at least
/// what it requests.
const CORE_MHZ: u64 = 2_000;

/// A parsed job file.
pub(super) struct JobFile {
    pub job: Job,
    /// Hostnames to route to the job's instances.
    pub hosts: Vec<String>,
}

/// Reads a file with one job, and warns where its interpretation differs from Nomad's. If `stays`
/// is set, the job type defaults to service.
pub(super) fn read(path: &Path, is_service: bool) -> Outcome<JobFile> {
    let with_path = |e: &dyn std::fmt::Display| format!("in {}: {e}", path.display());
    let size = std::fs::metadata(path).map_err(|e| with_path(&e))?.len();
    if size > BYTES_MAX {
        return Err(with_path(&format!("it has {size} bytes; a job file has at most {BYTES_MAX}")));
    }
    let text = std::fs::read(path).map_err(|e| with_path(&e))?;
    let read =
        decode_text(&text).and_then(|text| parse(&text, is_service)).map_err(|e| with_path(&e));
    let (mut job, notes) = read?;
    resolve_program_path(path, &mut job).map_err(|e| with_path(&e))?;
    notes.warnings().iter().for_each(|words| note(&with_path(words)));
    if is_service && !job.stays {
        return Err(with_path(&"type = \"batch\": `synod job run FILE` runs it"));
    }
    Ok(JobFile { job, hosts: notes.hosts })
}

/// Warnings and hostnames collected while parsing.
#[derive(Default)]
pub(super) struct ParseNotes {
    /// Ignored fields.
    ignored: BTreeSet<String>,
    cores: Option<String>,
    pub hosts: Vec<String>,
}

impl ParseNotes {
    /// Records an ignored field, or rejects an unknown one.
    pub fn ignore_or_reject(
        &mut self,
        field: &Structure,
        context: &str,
        known: &[&str],
    ) -> Outcome {
        let name = match field {
            Structure::Attribute(attribute) => attribute.key(),
            Structure::Block(block) => block.identifier(),
        };
        if !IGNORED_FIELDS.contains(&name) {
            return Err(unknown_field(field, context, known));
        }
        self.ignored.insert(name.into());
        Ok(())
    }

    fn warnings(&self) -> Vec<String> {
        let idle: Vec<&str> = self.ignored.iter().map(String::as_str).collect();
        let verb = if idle.len() == 1 { "has" } else { "have" };
        let idle = (!idle.is_empty()).then(|| format!("{} {verb} no effect here", idle.join(", ")));
        idle.into_iter().chain(self.cores.clone()).collect()
    }
}

fn parse(text: &str, is_service: bool) -> Outcome<(Job, ParseNotes)> {
    let body: Body = hcl::parse(text).map_err(|e| {
        let hcl::Error::Parse(e) = e else { return "it cannot be read".to_owned() };
        let (line, column) = (e.location().line(), e.location().column());
        let reason = match e.message().contains("nesting depth") {
            true => "this is nested too deeply",
            false => {
                "this is not HCL: is a quote, a comma, an = or a } missing before it? A block in \
                          another one needs a line of its own"
            }
        };
        format!("line {line} column {column}: {reason}")
    })?;
    let (mut job, mut notes) = (None, ParseNotes::default());
    for structure in body {
        match structure {
            Structure::Block(block) if block.identifier() == "job" && job.is_none() => {
                job = Some(parse_job(block, &mut notes, is_service)?);
            }
            Structure::Block(block) if block.identifier() == "job" => {
                return Err("there are two jobs: one file has one".into());
            }
            other => return Err(unknown_field(&other, "the file", &["job"])),
        }
    }
    let job = job.ok_or("there is no job in it: job \"NAME\" { ... }")?;
    Ok((job, notes))
}

pub(super) fn unknown_field(field: &Structure, context: &str, known: &[&str]) -> String {
    let name = match field {
        Structure::Attribute(attribute) => format!("{} = ...", attribute.key()),
        Structure::Block(block) => format!("{} {{ ... }}", block.identifier()),
    };
    format!("{context} has {name}, which is not known here; it may have {}", known.join(", "))
}

/// Returns a block's only label.
pub(super) fn label(block: &Block) -> Outcome<String> {
    match &block.labels[..] {
        [label] => Ok(label.as_str().to_owned()),
        _ => Err(format!("say {} \"NAME\" {{ ... }}", block.identifier())),
    }
}

fn parse_job(block: Block, notes: &mut ParseNotes, is_service: bool) -> Outcome<Job> {
    let kind = block.body.attributes().find(|a| a.key() == "type").map(text).transpose()?;
    let name = label(&block)?;
    let mut job = match kind.map_or(is_service, |kind| kind == "service") {
        true => default_service(&name),
        false => Job { name, ..Job::default() },
    };
    let mut groups = 0;
    let known =
        ["type", "priority", "queue", "strategy", "kind", "constraint", "affinity", "group"];
    for structure in block.body {
        match &structure {
            Structure::Attribute(a) => match a.key() {
                "type" => match &*text(a)? {
                    "batch" => job.stays = false,
                    "service" => job.stays = true,
                    other => {
                        return Err(format!(
                            "type = {other:?}: \"batch\" and \"service\" are known here"
                        ));
                    }
                },
                "priority" => {
                    job.priority = number(a).map_err(|reason| format!("{reason}, 0 to 100"))?;
                }
                "queue" => job.queue = text(a)?,
                "strategy" => job.wishes.strategy = strategy(&text(a)?)?,
                "kind" => job.wishes.kind = text(a)?,
                _ => notes.ignore_or_reject(&structure, "the job", &known)?,
            },
            Structure::Block(b) => match b.identifier() {
                "constraint" => job.constraints.push(parse_constraint(b)?),
                "affinity" => job.wishes.affinities.push(parse_affinity(b)?),
                "group" => {
                    groups += 1;
                    parse_group(b, &mut job, notes)?;
                }
                _ => notes.ignore_or_reject(&structure, "the job", &known)?,
            },
        }
    }
    match groups {
        1 => Ok(job),
        _ => Err(format!("job {:?} has {groups} groups: it has one here", job.name)),
    }
}

fn parse_group(block: &Block, job: &mut Job, notes: &mut ParseNotes) -> Outcome {
    let mut tasks = 0;
    let known = [
        "count",
        "together",
        "keep",
        "constraint",
        "affinity",
        "reschedule",
        "network",
        "ephemeral_disk",
        "service",
        "scaling",
        "task",
    ];
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) => match a.key() {
                "count" => job.count = number(a)?,
                "together" => job.together = boolean(a)?,
                "keep" => job.keeps = number(a)?,
                _ => notes.ignore_or_reject(structure, "the group", &known)?,
            },
            Structure::Block(b) => match b.identifier() {
                "constraint" => job.constraints.push(parse_constraint(b)?),
                "affinity" => job.wishes.affinities.push(parse_affinity(b)?),
                "reschedule" => {
                    for inner in b.body.iter() {
                        match inner {
                            Structure::Attribute(a) if a.key() == "attempts" => {
                                job.reruns = number(a)?
                            }
                            other => notes.ignore_or_reject(other, "reschedule", &["attempts"])?,
                        }
                    }
                }
                "network" => parse_network(b, job)?,
                "service" => parse_service(b, job, notes)?,
                "scaling" => job.scaling = Some(parse_scaling(b)?),
                "ephemeral_disk" => {
                    for inner in b.body.iter() {
                        match inner {
                            Structure::Attribute(a) if a.key() == "size" => {
                                job.more.disk = mib(a)?;
                            }
                            other => notes.ignore_or_reject(other, "ephemeral_disk", &["size"])?,
                        }
                    }
                }
                "task" => {
                    tasks += 1;
                    parse_task(b, job, notes)?;
                }
                _ => notes.ignore_or_reject(structure, "the group", &known)?,
            },
        }
    }
    match tasks {
        1 => Ok(()),
        _ => Err(format!("the group has {tasks} tasks: it has one here (`count` runs it often)")),
    }
}

fn parse_task(block: &Block, job: &mut Job, notes: &mut ParseNotes) -> Outcome {
    let known = [
        "driver",
        "run_time",
        "work",
        "config",
        "env",
        "constraint",
        "affinity",
        "files",
        "input",
        "resources",
    ];
    let mut driver = String::from("exec");
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) => match a.key() {
                "driver" => driver = text(a)?,
                "run_time" => job.run_s = Some(super::parse_seconds(&text(a)?)?),
                "work" => {
                    job.wishes.work_ms = super::parse_seconds(&text(a)?)?.saturating_mul(1_000);
                }
                _ => notes.ignore_or_reject(structure, "the task", &known)?,
            },
            Structure::Block(b) => match b.identifier() {
                "constraint" => job.constraints.push(parse_constraint(b)?),
                "affinity" => job.wishes.affinities.push(parse_affinity(b)?),
                "input" => {
                    let (like, bytes) = parse_condition(b, "size")?;
                    let bytes = bytes.ok_or("input: how large is it? Say size = \"10GiB\"")?;
                    let bytes = super::parse_bytes(&bytes)?;
                    job.wishes.inputs.push(Input { bytes, at: like.into() });
                }
                "config" => parse_config(b, job)?,
                "env" => job.env.extend(parse_variables(b, "NAME = \"value\"")?),
                "files" => job.env_from.extend(parse_variables(b, "NAME = \"path/of/a/file\"")?),
                "resources" => parse_resources(b, job, notes)?,
                _ => notes.ignore_or_reject(structure, "the task", &known)?,
            },
        }
    }
    match (&*driver, &job.image) {
        ("docker", Some(_)) | ("exec" | "raw_exec", None) => Ok(()),
        ("docker", None) => {
            Err("driver = \"docker\" needs an image: config { image = \"…\" }".into())
        }
        ("exec" | "raw_exec", Some(_)) => Err("an image needs driver = \"docker\"".into()),
        _ => Err("driver: \"docker\", \"exec\" and \"raw_exec\" are known here".into()),
    }
}

fn parse_config(block: &Block, job: &mut Job) -> Outcome {
    let (mut command, mut arguments) = (None, Vec::new());
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) if a.key() == "command" => command = Some(text(a)?),
            Structure::Attribute(a) if a.key() == "image" => {
                job.image = Some(PinnedImage { name: text(a)?, digest: None });
            }
            Structure::Attribute(a) if a.key() == "args" => {
                let Expression::Array(all) = a.expr() else {
                    return Err("args is a list: [\"-c\", \"...\"]".into());
                };
                let word = |e: &Expression| {
                    scalar_text(e).ok_or(
                    "args are texts, such as \"-c\"; ${...} is not known here: a shell finds ports and the \
                     like in its environment, $SYNOD_PORT_WEB say",
                )
                };
                arguments = all.iter().map(word).collect::<Result<_, _>>()?;
            }
            other => return Err(unknown_field(other, "config", &["command", "args", "image"])),
        }
    }
    job.command = command.into_iter().chain(arguments).collect();
    Ok(())
}

fn parse_resources(block: &Block, job: &mut Job, notes: &mut ParseNotes) -> Outcome {
    let known = ["cores", "cpu", "memory", "memory_max", "device", "licences"];
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) => match a.key() {
                "cores" => job.cores_milli = units::parse_cores(&text(a)?)?,
                "memory" => job.memory = mib(a)?,
                "memory_max" => job.memory_max = Some(mib(a)?),
                "cpu" => {
                    let mhz = number::<u64>(a)?;
                    job.cores_milli = mhz.saturating_mul(1_000).div_ceil(CORE_MHZ).max(1);
                    let cores = job.cores_milli as f64 / 1_000.0;
                    notes.cores = Some(format!("cpu = {mhz} MHz is taken as cores = {cores}"));
                }
                _ => return Err(unknown_field(structure, "resources", &known)),
            },
            Structure::Block(b) => match b.identifier() {
                "device" if job.more.gpus.is_none() => job.more.gpus = Some(parse_device(b)?),
                "device" => return Err("resources: there are two devices: a task has one".into()),
                "licences" => {
                    for inner in b.body.iter() {
                        let Structure::Attribute(a) = inner else {
                            return Err(unknown_field(inner, "licences", &["NAME = COUNT"]));
                        };
                        job.more.licences.insert(a.key().to_owned(), number(a)?);
                    }
                }
                _ => return Err(unknown_field(structure, "resources", &known)),
            },
        }
    }
    Ok(())
}

fn mib(attribute: &Attribute) -> Outcome<u64> {
    Ok(number::<u64>(attribute)?.saturating_mul(1 << 20))
}

/// Parses a GPU device: `gpu`, `nvidia/gpu` or `nvidia/gpu/MODEL`.
fn parse_device(block: &Block) -> Outcome<GpuRequest> {
    let name = label(block)?;
    let model = match name.split('/').collect::<Vec<_>>()[..] {
        ["gpu"] | ["nvidia", "gpu"] => "",
        ["nvidia", "gpu", model] => model,
        _ => {
            return Err(format!(
                "device {name:?}: \"gpu\" and \"nvidia/gpu/MODEL\" are known here"
            ));
        }
    };
    let mut gpus = GpuRequest { model: model.into(), ..GpuRequest::default() };
    for structure in block.body.iter() {
        match structure {
            Structure::Attribute(a) if a.key() == "count" => gpus.count = number(a)?,
            Structure::Attribute(a) if a.key() == "share" => {
                gpus.milli = units::parse_share(&text(a)?)?
            }
            Structure::Attribute(a) if a.key() == "memory" => gpus.memory = mib(a)?,
            other => return Err(unknown_field(other, "device", &["count", "share", "memory"])),
        }
    }
    Ok(gpus)
}

fn parse_constraint(block: &Block) -> Outcome<JobConstraint> {
    parse_condition(block, "").map(|(like, _)| like)
}

fn parse_affinity(block: &Block) -> Outcome<Affinity> {
    let (like, weight) = parse_condition(block, "weight")?;
    let weight = weight.map_or(Ok(DEFAULT_WEIGHT), |weight| {
        weight.parse().map_err(|_| format!("weight = {weight}: a whole number is taken"))
    });
    Ok(Affinity { to: like.into(), weight: weight? })
}

/// Parses a block's attribute constraint, and the value of the extra field named `more`.
fn parse_condition(block: &Block, extra_field: &str) -> Outcome<(JobConstraint, Option<String>)> {
    let name = block.identifier();
    let mut like = JobConstraint { attribute: String::new(), is: true, value: String::new() };
    let mut further = None;
    let known: Vec<&str> = ["attribute", "operator", "value", extra_field]
        .into_iter()
        .filter(|k| !k.is_empty())
        .collect();
    for structure in block.body.iter() {
        let Structure::Attribute(a) = structure else {
            return Err(unknown_field(structure, name, &known));
        };
        match (a.key(), text(a)?) {
            ("attribute", name) => like.attribute = name,
            ("value", value) => like.value = value,
            ("operator", operator) => match &*operator {
                "=" | "==" | "is" => like.is = true,
                "!=" | "not" => like.is = false,
                other => {
                    return Err(format!("{name}: operator {other:?}; = and != are known here"));
                }
            },
            (key, value) if key == extra_field => further = Some(value),
            _ => return Err(unknown_field(structure, name, &known)),
        }
    }
    match like.attribute.is_empty() {
        true => Err(format!("{name}: name an attribute, such as node or arch")),
        false => Ok((like, further)),
    }
}

fn scalar_text(expression: &Expression) -> Option<String> {
    match expression {
        Expression::String(text) => Some(text.clone()),
        Expression::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

pub(super) fn text(attribute: &Attribute) -> Outcome<String> {
    scalar_text(attribute.expr()).ok_or_else(|| {
        format!("{}: a text or a number is taken; ${{...}} is not known here", attribute.key())
    })
}

fn boolean(attribute: &Attribute) -> Outcome<bool> {
    match attribute.expr() {
        Expression::Bool(truth) => Ok(*truth),
        _ => Err(format!("{} is true or false", attribute.key())),
    }
}

pub(super) fn number<T: std::str::FromStr>(attribute: &Attribute) -> Outcome<T> {
    let text = text(attribute)?;
    text.parse().map_err(|_| format!("{} = {text}: a whole number is taken", attribute.key()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_jobs::{ExtraResources, Port, Preferences, ScalingPolicy, Strategy};
    use synod_jobs_placement::{Constraint, Operator};

    fn is(attribute: &str, value: &str) -> Constraint {
        Constraint { attribute: attribute.into(), test: Operator::Is, value: value.into() }
    }

    const GOOD: &str = r#"
# Comments stay comments.
job "count" {
  type     = "batch"
  priority = 70
  strategy = "fast"
  affinity {
    attribute = "disk"
    value     = "ssd"
    weight    = -20
  }
  constraint {
    attribute = "arch"
    operator  = "!="
    value     = "arm"
  }
  group "all" {
    count = 3
    reschedule { attempts = 0 }
    network {
      mbits = 10
      port "web" { }
      port "db" { static = 5432 }
    }
    ephemeral_disk { size = 100 }
    task "one" {
      driver   = "exec"
      run_time = "10m"
      work     = "20s"
      input {
        attribute = "rack"
        value     = "r7"
        size      = "1GiB"
      }
      config {
        command = "sh"
        args    = ["-c", "echo $N"]
      }
      env { N = "7" }
      resources {
        cores  = 0.5
        memory = 64
        device "nvidia/gpu/V100" {
          count = 2
          share = 0.5
        }
        licences { matlab = 1 }
      }
    }
  }
}
"#;

    #[test]
    fn parses_a_nomad_job_file() {
        let (job, notes) = parse(GOOD, false).expect("it is read");
        assert!(notes.warnings().is_empty());
        let wanted = Job {
            name: "count".into(),
            command: ["sh", "-c", "echo $N"].map(String::from).into(),
            env: [("N".to_owned(), "7".to_owned())].into(),
            count: 3,
            cores_milli: 500,
            memory: 64 << 20,
            priority: 70,
            run_s: Some(600),
            reruns: 0,
            constraints: vec![JobConstraint {
                attribute: "arch".into(),
                is: false,
                value: "arm".into(),
            }],
            more: ExtraResources {
                disk: 100 << 20,
                bandwidth: 10_000_000,
                gpus: Some(GpuRequest { count: 2, milli: 500, model: "V100".into(), memory: 0 }),
                ports: vec![
                    Port { name: "web".into(), number: None },
                    Port { name: "db".into(), number: Some(5_432) },
                ],
                licences: [("matlab".to_owned(), 1)].into(),
            },
            wishes: Preferences {
                strategy: Strategy::Fast,
                affinities: vec![Affinity { to: is("disk", "ssd"), weight: -20 }],
                kind: String::new(),
                work_ms: 20_000,
                inputs: vec![Input { bytes: 1 << 30, at: is("rack", "r7") }],
            },
            ..Job::default()
        };
        assert_eq!(job, wanted);
        assert_eq!(job.validate(), Ok(()));
    }

    #[test]
    fn docker_driver_accepts_an_image() {
        let text = GOOD.replacen("run_time", "driver = \"docker\"\n      run_time", 1).replacen(
            "command = \"sh\"",
            "image = \"shop:1.8\"",
            1,
        );
        let text = text.replacen("driver   = \"exec\"", "", 1);
        let (job, _) = parse(&text, false).expect("it is read");
        assert_eq!(job.image, Some(PinnedImage { name: "shop:1.8".into(), digest: None }));
        assert_eq!(job.command, ["-c", "echo $N"]);
        assert!(job.validate().is_err_and(|reason| reason.contains("GPUs")));
    }

    #[test]
    fn service_job_rejects_a_run_time() {
        let service = GOOD.replacen("\"batch\"", "\"service\"", 1);
        let (job, _) = parse(&service, false).expect("it is read");
        assert!(job.stays && job.validate().is_err_and(|reason| reason.contains("no run time")));
        let (endless, _) =
            parse(&service.replacen("run_time = \"10m\"", "", 1), false).expect("it is read");
        assert_eq!(endless.validate(), Ok(()));
    }

    #[test]
    fn parses_service_and_scaling_blocks() {
        let text = r#"
job "shop" {
  group "web" {
    network {
      port "http" { }
    }
    service {
      port     = "http"
      provider = "nomad"
      host     = "shop.example.com"
      check {
        type     = "http"
        path     = "/up"
        interval = "10s"
      }
    }
    scaling {
      min = 2
      max = 10
      latency = "9ms"
    }
    task "web" {
      config { command = "web" }
      files { DB_URL = "shop/db-url" }
    }
  }
}
"#;
        let (job, notes) = parse(text, true).expect("it is read");
        let sizes =
            ScalingPolicy { min: 2, max: 10, requests: 20, latency_ms: Some(9), measure: None };
        let wanted = Job {
            command: vec!["web".into()],
            check_path: Some("/up".into()),
            scaling: Some(sizes),
            env_from: [("DB_URL".to_owned(), "shop/db-url".to_owned())].into(),
            more: ExtraResources {
                ports: vec![Port { name: "http".into(), number: None }],
                ..ExtraResources::default()
            },
            ..default_service("shop")
        };
        assert_eq!(
            (&job, job.validate(), &notes.hosts[..]),
            (&wanted, Ok(()), &["shop.example.com".to_owned()][..])
        );
        assert_eq!(notes.warnings(), ["interval, provider have no effect here"]);
        for (old, new, reason) in [
            (
                "\"http\"\n      provider",
                "\"http\"\n      name = \"x\"\n      provider",
                "registered as \"shop\"",
            ),
            ("max = 10", "", "at most"),
            ("\"http\"\n        path", "\"grpc\"\n        path", "http and tcp"),
        ] {
            let bad = parse(&text.replacen(old, new, 1), true).map(|(job, _)| job);
            assert!(bad.as_ref().is_err_and(|e| e.contains(reason)), "{reason}: {bad:?}");
        }
    }

    /// These fields appear in `nomad job init` output and most examples.
    #[test]
    fn ignored_fields_are_accepted_and_reported() {
        let theirs = GOOD
            .replacen(
                "priority = 70",
                "datacenters = [\"dc1\"]\n  update {\n max_parallel = 1\n }",
                1,
            )
            .replacen("{ size = 100 }", "{\n size = 100\n sticky = true\n }", 1)
            .replacen("cores  = 0.5", "cpu = 500", 1);
        let (job, notes) = parse(&theirs, false).expect("it is read");
        assert_eq!((job.cores_milli, job.more.disk), (250, 100 << 20));
        let wanted = [
            "datacenters, sticky, update have no effect here",
            "cpu = 500 MHz is taken as cores = 0.25",
        ];
        assert_eq!(notes.warnings(), wanted);
    }

    #[test]
    fn unknown_fields_are_rejected_by_name() {
        let deep = format!("a = {}", "[".repeat(100_000));
        let with = |old: &str, new: &str| GOOD.replacen(old, new, 1);
        let all = [
            (with("count = 3", "volume \"v\" { }"), "the group has volume { ... }"),
            (with("mbits = 10", "mode = \"host\""), "network has mode"),
            (with("nvidia/gpu/V100", "fpga"), "device \"fpga\""),
            (with("\"batch\"", "\"system\""), "type = \"system\""),
            (with("count = 3", "count = -1"), "count = -1: a whole number"),
            (with("cores  = 0.5", "cpu = \"1 GHz\""), "a whole number"),
            (with("priority = 70", "periodic { }"), "the job has periodic"),
            (with("\"exec\"", "\"docker\""), "needs an image"),
            (with("\"exec\"", "\"java\""), "driver"),
            (with("command = \"sh\"", "image = \"a\""), "needs driver"),
            (with("\"arch\"", "\"${attr.cpu.arch}\""), "${...} is not known"),
            (with("job \"count\"", "job"), "job \"NAME\""),
            ("variable \"x\" { }".into(), "variable { ... }"),
            (String::new(), "no job"),
            ("job \"a\" {".into(), "line 1 column 10: this is not HCL"),
            ("job \"a\" {\n  priority 5\n}".into(), "line 2 column 12: this is not HCL"),
            (deep, "nested too deeply"),
        ];
        for (text, wanted) in all {
            let reason = parse(&text, false).map(|(job, _)| job).expect_err(wanted);
            assert!(reason.contains(wanted), "{wanted}: {reason}");
        }
    }
}
