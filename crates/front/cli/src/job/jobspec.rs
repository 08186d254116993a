//! Parses job files, a subset of Nomad's format. All errors in a file are reported together.

mod constraints;
mod resources;

use self::Field::{Attr, Nested};
use super::jobspec_blocks::{
    move_port_first, parse_network, parse_pairs, parse_scaling, parse_service, parse_variable_map,
    resolve_program_path,
};
use super::lifecycle_args::parse_millis;
use super::spec_args::strategy;
use crate::CliResult;
use constraints::{parse_affinity, parse_condition, parse_constraint};
use hcl::template::{Element, Template};
use hcl::{Attribute, Block, Body, Expression, Structure};
use resources::parse_resources;
use std::collections::BTreeSet;
use std::path::Path;
use synod_cli_base::note;
use synod_formats::decode_text;
use synod_jobs_placement::Input;
use synod_jobs_records::{CheckSettings, Job, PinnedImage};

/// Maximum groups in a file.
const GROUPS_MAX: usize = 100;

/// Nomad fields that are accepted and ignored. Other unsupported fields are rejected, because
/// ignoring them would change the job.
const IGNORED_FIELDS: [&str; 20] = [
    "grace",
    "meta",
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

/// A parsed job file.
pub(super) struct JobFile {
    pub job: Job,
    /// Hostnames to route to the job's instances.
    pub hosts: Vec<String>,
}

/// Reads a job file, and returns a job for each of its groups. Warns where its interpretation differs
/// from Nomad's. If `is_service` is set, the job type defaults to service.
pub(super) fn read(path: &Path, is_service: bool) -> CliResult<Vec<JobFile>> {
    let with_path = |e: &dyn std::fmt::Display| format!("in {}: {e}", path.display());
    let text = read_job_file(path).map_err(|e| with_path(&e))?.map_err(|e| with_path(&e))?;
    let groups = parse_file(&text, is_service);
    let mut files = Vec::new();
    let mut warned = BTreeSet::new();
    for (mut job, notes) in groups.map_err(|e| with_path(&e))? {
        resolve_program_path(path, &mut job).map_err(|e| with_path(&e))?;
        for warning in notes.warnings().into_iter().filter(|text| warned.insert(text.clone())) {
            note(&with_path(&warning));
        }
        if is_service && !job.is_service {
            return Err(with_path(
                &"a job with type = \"batch\" cannot be deployed; use `synod job run FILE`",
            ));
        }
        files.push(JobFile { job, hosts: notes.hosts });
    }
    Ok(files)
}

/// A field of a block, with its name.
pub(super) enum Field<'a> {
    Attr(&'a str, &'a Attribute),
    Nested(&'a str, &'a Block),
}

pub(super) fn field(structure: &Structure) -> Field<'_> {
    match structure {
        Structure::Attribute(attribute) => Attr(attribute.key(), attribute),
        Structure::Block(block) => Nested(block.identifier(), block),
    }
}

/// Returns the text of a job file, or the reason why its content is unusable.
pub(crate) fn read_job_file(path: &Path) -> std::io::Result<CliResult<String>> {
    const BYTES_MAX: usize = 1 << 20;
    let size = std::fs::metadata(path)?.len();
    if size > BYTES_MAX as u64 {
        return Ok(Err(format!("the job file is too large: {size} bytes, limit {BYTES_MAX}")));
    }
    // A pipe or a device has no size.
    let bytes = synod_cli_base::input::read(std::fs::File::open(path)?, BYTES_MAX)?;
    Ok(decode_text(&bytes).map_err(|e| e.to_string()))
}

/// Errors, warnings and hostnames collected while parsing.
#[derive(Default)]
pub(super) struct ParseNotes {
    /// The reasons why the file cannot be used.
    errors: Vec<String>,
    /// Ignored fields.
    ignored: BTreeSet<String>,
    cores_warning: Option<String>,
    pub hosts: Vec<String>,
    /// The port that the `service` block names.
    pub service_port: Option<String>,
}

impl ParseNotes {
    /// Parses each field of a block. An error is recorded, so that the other fields are still read.
    pub fn each_field<'a>(
        &mut self,
        block: &'a Block,
        mut parse: impl FnMut(&'a Structure, &mut ParseNotes) -> CliResult,
    ) {
        for field in block.body.iter() {
            if let Err(problem) = parse(field, self) {
                self.errors.push(problem);
            }
        }
    }

    /// Records an ignored field, or rejects an unknown one.
    pub fn ignore_or_reject(
        &mut self,
        other: &Structure,
        context: &str,
        known: &[&str],
    ) -> CliResult {
        let (Attr(name, _) | Nested(name, _)) = field(other);
        if !IGNORED_FIELDS.contains(&name) {
            return Err(unknown_field(other, context, known));
        }
        self.ignored.insert(name.into());
        Ok(())
    }

    /// Parses a block that supports only the attribute `key`.
    pub fn only_attribute(
        &mut self,
        block: &Block,
        key: &str,
        mut parse: impl FnMut(&Attribute) -> CliResult,
    ) -> CliResult {
        block.body.iter().try_for_each(|structure| match field(structure) {
            Attr(name, a) if name == key => parse(a),
            _ => self.ignore_or_reject(structure, block.identifier(), &[key]),
        })
    }

    fn warnings(&self) -> Vec<String> {
        let ignored_fields: Vec<&str> = self.ignored.iter().map(String::as_str).collect();
        let verb = if ignored_fields.len() == 1 { "has" } else { "have" };
        let ignored_fields = (!ignored_fields.is_empty())
            .then(|| format!("{} {verb} no effect in Synod", ignored_fields.join(", ")));
        ignored_fields.into_iter().chain(self.cores_warning.clone()).collect()
    }
}

fn parse_file(text: &str, is_service: bool) -> CliResult<Vec<(Job, ParseNotes)>> {
    let body: Body = hcl::parse(text).map_err(|e| {
        let hcl::Error::Parse(e) = e else { return "invalid HCL".to_owned() };
        let line = e.location().line();
        let column = e.location().column();
        let reason = if e.message().contains("nesting depth") {
            "the nesting is too deep"
        } else if text.lines().nth(line - 1).is_some_and(|text| text.contains('\u{a0}')) {
            "this line contains a no-break space, often copied from a web page: use a plain space"
        } else {
            "invalid HCL: check for a missing quote, comma, = or }, and put each nested block on \
             its own line"
        };
        format!("line {line} column {column}: {reason}")
    })?;
    let mut jobs = Vec::new();
    let mut errors = Vec::new();
    let mut has_job = false;
    for structure in body.iter() {
        match field(structure) {
            Nested("job", _) if has_job => errors.push("a file can have only one job".into()),
            Nested("job", block) => {
                has_job = true;
                jobs = parse_groups(block, is_service, &mut errors);
            }
            _ => errors.push(unknown_field(structure, "the file", &["job"])),
        }
    }
    if !has_job {
        errors.push("the file has no job block: expected job \"NAME\" { ... }".into());
    }
    // The job's own fields are read once for each group.
    let mut seen = BTreeSet::new();
    errors.retain(|problem| seen.insert(problem.clone()));
    match &errors[..] {
        [] => Ok(jobs),
        [only] => Err(only.clone()),
        all => Err(format!("{} errors:\n  {}", all.len(), all.join("\n  "))),
    }
}

/// Returns a job for each group of a `job` block, and appends errors to `errors`.
fn parse_groups(
    block: &Block,
    is_service: bool,
    errors: &mut Vec<String>,
) -> Vec<(Job, ParseNotes)> {
    let groups: Vec<&Block> = block.body.blocks().filter(|b| b.identifier() == "group").collect();
    if groups.is_empty() || groups.len() > GROUPS_MAX {
        errors.push(format!("the job has {} groups; expected 1 to {GROUPS_MAX}", groups.len()));
        return Vec::new();
    }
    let mut jobs: Vec<(Job, ParseNotes)> = Vec::new();
    for group in &groups {
        let mut notes = ParseNotes::default();
        let job = parse_job(block, group, groups.len() > 1, &mut notes, is_service);
        errors.append(&mut notes.errors);
        match job {
            Ok(job) if jobs.iter().any(|(other, _)| other.name == job.name) => {
                errors.push(format!(
                    "two groups map to the same job name {:?}: rename one",
                    job.name
                ));
            }
            Ok(job) => jobs.push((job, notes)),
            Err(problem) => errors.push(problem),
        }
    }
    jobs
}

pub(super) fn unknown_field(other: &Structure, context: &str, known: &[&str]) -> String {
    let name = match field(other) {
        Attr(name, _) => format!("{name} = ..."),
        Nested(name, _) => format!("{name} {{ ... }}"),
    };
    format!("{context} has {name}, which is not supported; supported fields: {}", known.join(", "))
}

/// Returns a block's only label.
pub(super) fn label(block: &Block) -> CliResult<String> {
    match &block.labels[..] {
        [label] => Ok(label.as_str().to_owned()),
        _ => Err(format!("expected {} \"NAME\" {{ ... }}", block.identifier())),
    }
}

/// Builds the job of one group. If the file has several groups, the job is named `JOB-GROUP`, and
/// its application defaults to `JOB`.
fn parse_job(
    block: &Block,
    group: &Block,
    has_siblings: bool,
    notes: &mut ParseNotes,
    is_service: bool,
) -> CliResult<Job> {
    let value = |key: &str| block.body.attributes().find(|a| a.key() == key).map(text).transpose();
    let job_name = label(block)?;
    let mut application = value("application")?;
    let name =
        if has_siblings { format!("{job_name}-{}", label(group)?) } else { job_name.clone() };
    let mut job = if value("type")?.map_or(is_service, |kind| kind != "batch") {
        Job::service(&name)
    } else {
        Job { name, ..Job::default() }
    };
    if has_siblings {
        application.get_or_insert(job_name);
    }
    if let Some(application) = &application {
        job.set_application(application);
    }
    let fields = [
        "type",
        "application",
        "priority",
        "queue",
        "strategy",
        "kind",
        "constraint",
        "affinity",
        "periodic",
        "group",
    ];
    notes.each_field(block, |structure, notes| {
        match field(structure) {
            Attr("type", a) => match &*text(a)? {
                "batch" => job.is_service = false,
                "service" => job.is_service = true,
                "system" => job.every_node = true,
                other => {
                    return Err(format!("type = {other:?}: expected batch, service or system"));
                }
            },
            Attr("priority", a) => {
                job.priority = number(a).map_err(|e| format!("{e}, 0 to 100"))?
            }
            Attr("queue", a) => job.queue = text(a)?,
            Attr("strategy", a) => job.preferences.strategy = strategy(&text(a)?)?,
            Attr("kind", a) => job.preferences.kind = text(a)?,
            Nested("constraint", b) => job.constraints.push(parse_constraint(b)?),
            Nested("affinity", b) => job.preferences.affinities.push(parse_affinity(b)?),
            Nested("periodic", b) => job.schedule = Some(super::schedule::parse_periodic(b)?),
            Nested("group", b) if std::ptr::eq(b, group) => parse_group(b, &mut job, notes)?,
            Attr("application", _) | Nested("group", _) => {}
            _ => notes.ignore_or_reject(structure, "the job", &fields)?,
        }
        Ok(())
    });
    if !job.is_service && std::mem::take(&mut job.check) != CheckSettings::default() {
        notes.ignored.insert("check".into());
    }
    if let Some(label) = &notes.service_port {
        move_port_first(&mut job, label)?;
    }
    Ok(job)
}

fn parse_group(block: &Block, job: &mut Job, notes: &mut ParseNotes) -> CliResult {
    let mut tasks = 0;
    let fields = [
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
        "remedies",
        "task",
    ];
    notes.each_field(block, |structure, notes| {
        match field(structure) {
            Attr("count", a) => job.count = number(a)?,
            Attr("together", a) => job.gang = boolean(a)?,
            Attr("keep", a) => job.protected_tasks = number(a)?,
            Nested("constraint", b) => job.constraints.push(parse_constraint(b)?),
            Nested("affinity", b) => job.preferences.affinities.push(parse_affinity(b)?),
            Nested("reschedule", b) => {
                notes.only_attribute(b, "attempts", |a| number(a).map(|n| job.reruns = n))?
            }
            Nested("network", b) => parse_network(b, job, notes),
            Nested("service", b) => parse_service(b, job, notes),
            Attr("remedies", a) => job.remedies = super::jobspec_blocks::parse_remedies(a)?,
            Nested("scaling", b) => job.scaling = Some(parse_scaling(b)?),
            Nested("ephemeral_disk", b) => {
                notes.only_attribute(b, "size", |a| mib(a).map(|size| job.extras.disk = size))?
            }
            Nested("task", b) => {
                tasks += 1;
                parse_task(b, job, notes)?;
            }
            _ => notes.ignore_or_reject(structure, "the group", &fields)?,
        }
        Ok(())
    });
    match tasks {
        1 => Ok(()),
        _ => Err(format!(
            "a group has {tasks} tasks; only one is supported, so put each task in its own group"
        )),
    }
}

fn parse_task(block: &Block, job: &mut Job, notes: &mut ParseNotes) -> CliResult {
    let fields = [
        "driver",
        "user",
        "kill_signal",
        "kill_timeout",
        "run_time",
        "work",
        "config",
        "env",
        "service",
        "constraint",
        "affinity",
        "files",
        "input",
        "resources",
    ];
    let mut driver = String::from("exec");
    notes.each_field(block, |structure, notes| {
        match field(structure) {
            Attr("driver", a) => driver = text(a)?,
            Attr("env", a) => job.env.extend(parse_variable_map(a)?),
            Attr("user", a) => job.user = Some(text(a)?),
            Attr("kill_signal", a) => job.stop.signal = Some(text(a)?),
            Attr("kill_timeout", a) => job.stop.grace_ms = Some(parse_millis(&text(a)?)?),
            Attr("run_time", a) => job.run_s = Some(super::parse_seconds(&text(a)?)?),
            Attr("work", a) => {
                job.preferences.work_ms = super::parse_seconds(&text(a)?)?.saturating_mul(1_000);
            }
            Nested("constraint", b) => job.constraints.push(parse_constraint(b)?),
            Nested("affinity", b) => job.preferences.affinities.push(parse_affinity(b)?),
            Nested("input", b) => {
                let (like, bytes) = parse_condition(b, "size")?;
                let bytes = bytes.ok_or("input: size is required, such as size = \"10GiB\"")?;
                let bytes = super::parse_bytes(&bytes)?;
                job.preferences.inputs.push(Input { bytes, location: like.into() });
            }
            Nested("config", b) => parse_config(b, job, notes),
            Nested("service", b) => parse_service(b, job, notes),
            Nested("env", b) => job.env.extend(parse_pairs(b, "NAME = \"value\"", text)?),
            Nested("files", b) => {
                job.env_from.extend(parse_pairs(b, "NAME = \"path/of/a/file\"", text)?)
            }
            Nested("resources", b) => parse_resources(b, job, notes)?,
            _ => notes.ignore_or_reject(structure, "the task", &fields)?,
        }
        Ok(())
    });
    match (&*driver, &job.image) {
        ("docker", Some(_)) | ("exec" | "raw_exec", None) => Ok(()),
        ("docker", None) => {
            Err("driver = \"docker\" needs an image: config { image = \"…\" }".into())
        }
        ("exec" | "raw_exec", Some(_)) => Err("an image needs driver = \"docker\"".into()),
        _ => Err(format!("driver = {driver:?}: expected docker, exec or raw_exec")),
    }
}

fn parse_config(block: &Block, job: &mut Job, notes: &mut ParseNotes) {
    let mut command = None;
    let mut arguments = Vec::new();
    notes.each_field(block, |structure, _| {
        match field(structure) {
            Attr("command", a) => command = Some(text(a)?),
            Attr("image", a) => job.image = Some(PinnedImage { name: text(a)?, digest: None }),
            Attr("args", a) => {
                let Expression::Array(items) = a.expr() else {
                    return Err("args must be a list, such as [\"-c\", \"...\"]".into());
                };
                let parse_arg = |e: &Expression| {
                    scalar_text(e).ok_or(
                        "args must be strings, such as \"-c\"; ${...} is not supported: read ports \
                     from environment variables such as $SYNOD_PORT_WEB",
                    )
                };
                arguments = items.iter().map(parse_arg).collect::<Result<_, _>>()?;
            }
            _ => return Err(unknown_field(structure, "config", &["command", "args", "image"])),
        }
        Ok(())
    });
    job.command = command.into_iter().chain(arguments).collect();
}

fn mib(attribute: &Attribute) -> CliResult<u64> {
    Ok(number::<u64>(attribute)?.saturating_mul(1 << 20))
}

pub(super) fn scalar_text(expression: &Expression) -> Option<String> {
    match expression {
        Expression::String(text) => Some(text.clone()),
        Expression::Number(number) => Some(number.to_string()),
        Expression::Bool(truth) => Some(truth.to_string()),
        // A heredoc, or a string with escapes such as `$${`.
        Expression::TemplateExpr(template) => {
            let literal = |element: &Element| match element {
                Element::Literal(text) => Some(text.clone()),
                _ => None,
            };
            Template::from_expr(template).ok()?.elements().iter().map(literal).collect()
        }
        _ => None,
    }
}

pub(super) fn text(attribute: &Attribute) -> CliResult<String> {
    scalar_text(attribute.expr()).ok_or_else(|| {
        format!("{}: expected a string or a number; ${{...}} is not supported", attribute.key())
    })
}

pub(super) fn boolean(attribute: &Attribute) -> CliResult<bool> {
    match attribute.expr() {
        Expression::Bool(truth) => Ok(*truth),
        _ => Err(format!("{} must be true or false", attribute.key())),
    }
}

pub(super) fn number<T: std::str::FromStr>(attribute: &Attribute) -> CliResult<T> {
    let text = text(attribute)?;
    text.parse().map_err(|_| format!("{} = {text}: expected a whole number", attribute.key()))
}

#[cfg(test)]
mod tests;
