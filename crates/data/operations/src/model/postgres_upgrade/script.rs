//! The commands that an upgrade runs in containers, and their answers.

use std::collections::BTreeSet;
use synod_jobs_records::{Database, Job};
use synod_jobs_rules::volumes::databases::{Script, script_for};

/// The differences that an error lists.
const DIFFERENCES_MAX: usize = 6;

/// A function of `upgrade.sh`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Task {
    Describe,
    ExportSettings,
    ImportSettings,
    CheckArchiver,
    DumpSchema,
    Dump,
    Load,
    ExportGrants,
    ImportGrants,
    Inventory,
    Analyze,
    CheckShutdown,
}

impl Task {
    pub fn script(self, job: &Job) -> Script {
        let call = match self {
            Task::Describe => "describe",
            // Patroni writes the other files itself.
            Task::ExportSettings if job.archives_wal() => {
                "export_settings '^postgresql.auto.conf$'"
            }
            Task::ExportSettings => "export_settings",
            Task::ImportSettings => "import_settings",
            Task::CheckArchiver => "check_archiver",
            Task::DumpSchema => "dump_schema",
            Task::Dump => "dump_data",
            Task::Load => "load",
            Task::ExportGrants => "export_grants",
            Task::ImportGrants => "import_grants",
            Task::Inventory => "inventory",
            Task::Analyze => "analyze",
            Task::CheckShutdown => "check_shutdown",
        };
        postgres_script(job, call)
    }
}

/// Returns a script that runs the code `main`, which can use the functions in `upgrade.sh`.
pub(crate) fn postgres_script(job: &Job, main: &str) -> Script {
    let script =
        script_for(Database::Postgresql, job, &[include_str!("upgrade.sh"), main].concat());
    Script { command: without_unused_functions(&script.command), ..script }
}

/// Shortens a script, because nodes accept commands of at most 8 KiB.
fn without_unused_functions(script: &str) -> String {
    let mut lines = Vec::from_iter(script.lines());
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_';

    // Callers follow the functions that they call.
    for start in (0..lines.len()).rev() {
        let Some(name) = lines[start].strip_suffix("() {") else { continue };
        let Some(length) = lines[start..].iter().position(|line| *line == "}") else { continue };

        let others = lines[..start].iter().chain(&lines[start + length..]);
        if !others.flat_map(|line| line.split(is_separator)).any(|word| word == name) {
            lines.drain(start..=start + length);
        }
    }
    lines.join("\n")
}

/// What a running server says about itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Server {
    pub major: u32,
    pub system_id: String,
    pub bytes: u64,
    /// Whether an extension runs jobs that may change data without a client.
    pub has_workers: bool,
    pub data_dir: String,
}

impl Server {
    /// Reads the answer to [`Task::Describe`]. Fails if it lists something that a dump would lose.
    pub fn parse(answer: &str) -> Result<Server, String> {
        let (facts, obstacles) = answer.split_once('\n').unwrap_or((answer, ""));
        if !obstacles.trim().is_empty() {
            return Err(Vec::from_iter(obstacles.lines()).join("; "));
        }

        let read = || {
            let mut fields = facts.splitn(5, '|');
            Some(Server {
                major: fields.next()?.parse().ok()?,
                system_id: fields.next()?.to_owned(),
                bytes: fields.next()?.parse().ok()?,
                has_workers: fields.next()? == "t",
                data_dir: fields.next()?.to_owned(),
            })
        };
        read().ok_or_else(|| format!("cannot read the server's answer {facts:?}"))
    }

    /// Fails if a temporary server may change its data by itself.
    pub fn check_idle(&self) -> Result<(), String> {
        if self.has_workers {
            return Err("its background workers cannot be turned off: first deploy it with a \
                        command that begins with `postgres`"
                .into());
        }
        Ok(())
    }

    /// Fails unless the server is what its spec has led the plan to expect.
    pub fn check(&self, job: &Job) -> Result<(), String> {
        let Server { major, data_dir, .. } = self;
        if job.postgres_major() != Some(*major) {
            let image = job.image.as_ref().map_or("", |image| image.name.as_str());
            return Err(format!("image {image} has PostgreSQL {major}: correct its tag"));
        }

        let used = job.mount_with(data_dir);
        if used.is_none() || used != job.postgres_mount() {
            return Err(format!(
                "PostgreSQL {major} keeps its data in {data_dir}: set PGDATA to a directory in its volume"
            ));
        }
        Ok(())
    }
}

/// Compares two answers to [`Task::Inventory`]. Returns the numbers of tables and of rows.
pub fn compare_inventories(old: &str, new: &str) -> Result<(usize, u64), String> {
    let old = BTreeSet::from_iter(old.lines());
    let new = BTreeSet::from_iter(new.lines());
    if old.is_empty() {
        return Err("the old server has listed no database".into());
    }

    if old != new {
        let describe = |line: &&str| {
            let side = if old.contains(line) { "old" } else { "new" };
            format!("\n  {side}: {line}")
        };
        let differences = old.symmetric_difference(&new).take(DIFFERENCES_MAX).map(describe);
        return Err(format!(
            "the new data differs from the old:{}",
            String::from_iter(differences)
        ));
    }

    let tables = old.iter().filter_map(|line| line.strip_prefix("table|")?.rsplit('|').next());
    let counts = Vec::from_iter(tables.filter_map(|count| count.parse::<u64>().ok()));
    Ok((counts.len(), counts.iter().sum()))
}
