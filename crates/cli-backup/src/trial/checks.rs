//! The checks of one copy, and the outcome that follows from them.

use super::plan::{CHECK_VARIABLE, PATIENCE_MAX, Plan, Subject, with_script};
use super::stage::{Halt, Stage};
use crate::load::{Load, Loader};
use std::collections::BTreeSet;
use synod_backup::trials::Outcome;
use synod_jobs::{Database, Job, Script};
use synod_jobs_placement::format_bytes;

/// The exit codes of a built-in check that cannot be made, or that finds no shell or program.
const NOT_CHECKED: [u8; 3] = [77, 126, 127];
/// A volume of this size has data, and so its dump must have some.
const NOT_EMPTY_BYTES: u64 = 1 << 20;
/// A dump of this size has no more than a header.
const HEADER_BYTES: u64 = 128;
/// Prints a dot if one of the directories on its input has a file that is not empty.
const FIND_DATA: &str = r#"command -v find >/dev/null || exit 77
while IFS= read -r dir; do find "$dir" -type f -size +0c -exec sh -c 'echo .' sh {} + || exit 77; done"#;
const IDLE: &str = "while sleep 3600; do :; done";
const ALONE: &str = "in isolation, where it may lack other services or the network";

/// What a trial has found.
#[derive(Default)]
pub(super) struct Findings {
    pub notes: Vec<(Outcome, String)>,
    pub healthy_specs: Vec<u32>,
}

/// The checks that one service makes.
struct Examination<'a> {
    stage: &'a Stage<'a>,
    subject: &'a Subject<'a>,
    findings: &'a mut Findings,
    /// Whether the volumes have the copy's data.
    is_restored: bool,
    /// Whether the same spec has been healthy in an earlier trial.
    is_proven: bool,
}

fn failure(what: &str, (code, text): (u8, String)) -> Halt {
    Halt::Failed(format!("{what} failed with exit code {code}: {text}"))
}

impl Examination<'_> {
    fn note(&mut self, outcome: Outcome, text: &str) {
        self.findings.notes.push((outcome, format!("{}: {text}", self.subject.service.name)));
    }

    /// Notes something that was not tested.
    fn gap(&mut self, text: &str) {
        self.note(if self.is_restored { Outcome::Partial } else { Outcome::Untested }, text);
    }

    /// Returns whether only the copy can be at fault if the service does not run.
    fn must_run(&self) -> bool {
        self.is_proven || self.subject.database.is_some() && self.subject.is_complete
    }

    fn await_health(&self) -> Result<bool, Halt> {
        let patience = if self.must_run() { PATIENCE_MAX } else { self.subject.patience() };
        self.stage.await_health(&self.subject.job, patience)
    }

    fn load_dump(&mut self) -> Result<(), Halt> {
        let Subject { service, job, .. } = self.subject;
        let script = Load::new(service, 0, self.stage.plan.copy).restore_command()?;
        let is_ready = self.await_health()? || self.must_run();
        match self.stage.load(job, &script)? {
            Ok(_) => self.is_restored = true,
            Err((_, text)) if !is_ready || self.subject.blames_neighbour(&text) => {
                self.gap(&format!("its restore command does not work {ALONE}: {text}"));
            }
            Err(exit) => return Err(failure("its restore command", exit)),
        }
        Ok(())
    }

    fn check_database(&mut self, database: Database, is_own_dump: bool) -> Result<(), Halt> {
        let Subject { service, job, .. } = self.subject;
        match self.stage.check(job, &database.check_script(service))? {
            Ok(output) => {
                let tables = output.lines().filter_map(|line| line.parse::<u64>().ok()).max();
                if is_own_dump && tables == Some(0) {
                    return Err(Halt::Failed("the dump is empty: it creates no table".into()));
                }
                let remarks = output.lines().filter(|line| line.parse::<u64>().is_err());
                BTreeSet::from_iter(remarks).into_iter().for_each(|remark| self.gap(remark));
                if tables == Some(0) {
                    self.note(Outcome::Passed, "the database has no tables");
                }
            }
            Err((code, text))
                if NOT_CHECKED.contains(&code)
                    || !self.must_run() && text.contains("gave up waiting") =>
            {
                self.gap(&format!("the database's integrity was not checked: {text}"));
            }
            Err(exit) => return Err(failure("the check of the database's integrity", exit)),
        }
        Ok(())
    }

    fn check_not_empty(&mut self) -> Result<(), Halt> {
        let paths = self.subject.service.own_volumes().map(|mount| format!("{}\n", mount.path));
        let script = Script { command: FIND_DATA.into(), input: paths.collect() };
        match self.stage.check(&self.subject.job, &script)? {
            Ok(found) if found.is_empty() => {
                let size = format_bytes(self.stage.plan.original_bytes);
                return Err(Halt::Failed(format!(
                    "the dump is empty: it restores nothing of {size}"
                )));
            }
            Ok(_) => {}
            Err(_) => self.gap("whether the dump is empty was not checked"),
        }
        Ok(())
    }

    fn run_own_check(&mut self, job: &Job) -> Result<(), Halt> {
        let Some(command) = job.command_in(CHECK_VARIABLE) else { return Ok(()) };
        let script = Script { command: command.into(), input: String::new() };
        match self.stage.check(job, &script)? {
            Ok(_) => {}
            Err(exit) if self.subject.has_all_data || self.subject.database.is_some() => {
                return Err(failure(CHECK_VARIABLE, exit));
            }
            Err((_, text)) => self
                .gap(&format!("{CHECK_VARIABLE} does not pass without its other volumes: {text}")),
        }
        Ok(())
    }

    fn run_service(&mut self) -> Result<(), Halt> {
        let (subject, plan) = (self.subject, self.stage.plan);
        self.stage.start(&subject.job)?;
        if !self.is_restored {
            self.load_dump()?;
        }
        if !self.is_restored {
            return Ok(());
        }
        subject.gap.into_iter().for_each(|gap| self.gap(gap));
        match self.await_health()? {
            true => self.findings.healthy_specs.extend(subject.lone_spec()),
            false if self.is_proven => {
                let reason = "it does not become healthy, although it did with an earlier copy";
                return Err(Halt::Failed(reason.into()));
            }
            false => self.gap(&format!("its health check does not pass {ALONE}")),
        }
        let is_own_dump = !plan.copy.volumes.is_files && plan.copy.volumes.database.is_none();
        // The other checks may be satisfied by what the service has created at its start.
        let bytes = plan.copy.dump.bytes;
        if is_own_dump && bytes <= HEADER_BYTES && plan.original_bytes >= NOT_EMPTY_BYTES {
            return Err(Halt::Failed(format!("the dump is empty: it has only {bytes} bytes")));
        }
        match subject.database {
            Some(database) => self.check_database(database, is_own_dump)?,
            None if is_own_dump && plan.original_bytes >= NOT_EMPTY_BYTES => {
                self.check_not_empty()?
            }
            None => {}
        }
        self.run_own_check(&subject.job)
    }

    fn run(&mut self) -> Result<(), Halt> {
        match self.run_service() {
            Err(Halt::Crashed(reason)) if !self.must_run() => {
                let text = format!("it does not run {ALONE}: {reason}");
                // The copy may be the cause, so it has worked only if the user's check says so.
                self.is_restored &= self.subject.database.is_none()
                    && self.subject.job.command_in(CHECK_VARIABLE).is_some();
                self.gap(&text);
            }
            result => return result,
        }
        // The user's check can still look at the files.
        let idle = with_script(&self.subject.job, IDLE);
        if self.is_restored && idle.command_in(CHECK_VARIABLE).is_some() {
            self.stage.start(&idle)?;
            self.stage.await_health(&idle, PATIENCE_MAX)?;
            self.run_own_check(&idle)?;
        }
        Ok(())
    }
}

fn judge(halt: Halt) -> (Outcome, String) {
    match halt {
        Halt::Failed(reason) | Halt::Crashed(reason) => (Outcome::Failed, reason),
        Halt::Blocked(reason) => (Outcome::Blocked, reason),
    }
}

/// Tries a copy, and leaves its volumes for the caller to remove. `proven` is from its last trial.
pub(super) fn examine(loader: &Loader<'_>, plan: &Plan<'_>, proven: &[u32]) -> Findings {
    let (mut findings, is_files) = (Findings::default(), plan.copy.volumes.is_files);
    let specs = plan.subjects.iter().filter_map(Subject::lone_spec);
    findings.healthy_specs.extend(specs.filter(|spec| proven.contains(spec)));
    if plan.is_off {
        findings.notes.push((Outcome::Untested, format!("{CHECK_VARIABLE} is off")));
        return findings;
    }
    if plan.subjects.is_empty() {
        let outcome = if is_files { Outcome::Partial } else { Outcome::Untested };
        let text =
            "nothing was started, because no running service has it in an isolated container";
        findings.notes.push((outcome, text.into()));
        if !is_files {
            return findings;
        }
    }
    match Stage::set_up(loader, plan) {
        Err(halt) => findings.notes.push(judge(halt)),
        Ok(stage) => {
            for subject in &plan.subjects {
                let is_proven = subject.lone_spec().is_some_and(|spec| proven.contains(&spec));
                let (stage, findings) = (&stage, &mut findings);
                let mut one =
                    Examination { stage, subject, findings, is_restored: is_files, is_proven };
                if let Err((outcome, text)) = one.run().map_err(judge) {
                    one.note(outcome, &text);
                    break;
                }
            }
        }
    }
    findings.healthy_specs.dedup();
    findings
}
