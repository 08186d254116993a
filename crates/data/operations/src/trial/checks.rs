//! The checks of one copy, and the outcome that follows from them.

use super::census::{self, Effect};
use super::file_census;
use super::plan::{
    CHECK_VARIABLE, PATIENCE_MAX, Plan, REPLAY_PATIENCE, SQLITE_VARIABLE, Subject, with_script,
};
use super::stage::{Halt, OUTPUT_BYTES_MAX, Stage};
use crate::load::{Load, Loader};
use crate::recover::replay::Replay;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use synod_backup::trials::{Outcome, VolumeTrials};
use synod_formats::{format_bytes, format_timestamp_ms};
use synod_jobs_client::exec::{Builtin, SqliteReport};
use synod_jobs_records::{Database, Job};
use synod_jobs_rules::volumes::databases::{Script, census_script, check_script, dump_gap};

/// The exit codes of a built-in check that cannot be made, or that finds no shell or program.
const NOT_CHECKED: [u8; 3] = [77, 126, 127];
/// The exit code of a built-in check whose database has not become ready.
const NEVER_READY: u8 = 75;
/// A volume of this size has data, and so its dump must have some.
const NOT_EMPTY_BYTES: u64 = 1 << 20;
/// A dump of this size has no more than a header.
const HEADER_BYTES: u64 = 128;
/// Prints a dot if one of the directories on its input has a file that is not empty.
const FIND_DATA: &str = r#"command -v find >/dev/null || exit 77
while IFS= read -r dir; do find "$dir" -type f -size +0c -exec sh -c 'echo .' sh {} + || exit 77; done"#;
/// The bounds of the time for which a service's own writes are watched. It matches that of the load.
const WATCH_MIN: Duration = Duration::from_secs(10);
const WATCH_MAX: Duration = Duration::from_secs(60);
const IDLE: &str = "while sleep 3600; do :; done";
const ALONE: &str = "in isolation, where it may lack other services or the network";

/// The names of the checks. They are stored, because a failure lasts until the same check passes.
const READ: &str = "read";
const START: &str = "start";
const LOAD: &str = "load";
const CONTENT: &str = "content";
const INTEGRITY: &str = "integrity";
const SQLITE: &str = "sqlite";
const OWN: &str = "own";

/// What a trial has found.
#[derive(Default)]
pub(super) struct Findings {
    pub notes: Vec<(Outcome, String)>,
    pub healthy_specs: Vec<u32>,
    /// The checks that have passed, or that the user has withdrawn.
    pub passed: BTreeSet<String>,
    pub failed: BTreeSet<String>,
    pub sqlite_files: BTreeMap<String, Vec<String>>,
    /// The volumes whose SQLite databases are all intact.
    searched: BTreeSet<String>,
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
    /// The check that is being made.
    check: &'static str,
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

    fn full_name(&self, check: &str) -> String {
        format!("{}/{check}", self.subject.service.name)
    }

    fn pass(&mut self, check: &str) {
        let name = self.full_name(check);
        self.findings.passed.insert(name);
    }

    fn is_own_dump(&self) -> bool {
        let plan = self.stage.plan;
        !plan.has_files() && plan.copy.volumes.database.is_none()
    }

    /// Returns a script that gets the paths of the dump's volumes.
    fn on_volumes(&self, command: &str) -> Script {
        let paths = self.subject.service.own_volumes().map(|mount| format!("{}\n", mount.path));
        Script { command: command.into(), input: paths.collect() }
    }

    /// Returns the service's [`census`], or why there is none.
    fn take_census(&self) -> Result<Result<String, String>, Halt> {
        let script = match self.subject.database {
            Some(database) => census_script(database, self.subject.service),
            None => self.on_volumes(file_census::SCRIPT),
        };
        Ok(match self.stage.check(&self.subject.job, &script)? {
            Ok(lines) if lines.len() >= OUTPUT_BYTES_MAX => {
                Err("it has too many tables or files".into())
            }
            exit => exit.map_err(|(_, text)| text),
        })
    }

    /// Returns what the load has done to the files since the census `before`, or why that is unknown.
    fn effect_on_files(
        &self,
        before: &str,
        began: Instant,
    ) -> Result<Result<Effect, String>, Halt> {
        let dump = self.stage.small_dump(file_census::BULK_BYTES)?;
        if dump.is_some_and(|dump| file_census::is_empty_archive(&dump)) {
            return Ok(Ok(Effect::Nothing));
        }
        // These may be cut off, because a part of the files is enough to show new ones.
        let job = &self.subject.job;
        let script = self.on_volumes(file_census::SCRIPT);
        let after = self.stage.check(job, &script)?;
        std::thread::sleep(began.elapsed().clamp(WATCH_MIN, WATCH_MAX));
        Ok(match (after, self.stage.check(job, &script)?) {
            (Ok(after), Ok(later)) => Ok(file_census::compare(before, &after, &later)),
            (Err((_, text)), _) | (_, Err((_, text))) => Err(text),
        })
    }

    /// Returns whether only the copy can be at fault if the service does not run.
    fn must_run(&self) -> bool {
        self.is_proven || self.subject.database.is_some() && self.subject.is_complete
    }

    fn await_health(&self) -> Result<bool, Halt> {
        let patience = match self.stage.plan.archive {
            Some(_) => REPLAY_PATIENCE,
            None if self.must_run() => PATIENCE_MAX,
            None => self.subject.patience(),
        };
        self.stage.await_health(&self.subject.job, patience)
    }

    fn load_dump(&mut self) -> Result<(), Halt> {
        let Subject { service, job, .. } = self.subject;
        let script = Load::new(service, 0, self.stage.plan.copy).restore_command()?;
        let is_ready = self.await_health()? || self.must_run();
        let began = Instant::now();
        // The load of an automatic dump first drops all that the service has created.
        let before = self.is_own_dump().then(|| self.take_census()).transpose()?;
        self.check = LOAD;
        match self.stage.load(job, &script)? {
            Ok(_) => {
                self.is_restored = true;
                self.pass(LOAD);
                if let Some(before) = before {
                    self.check_content(before, began)?;
                } else if let Some(gap) = self.subject.database.and_then(|it| dump_gap(it, service))
                {
                    self.gap(gap);
                }
            }
            Err((_, text)) if !is_ready || self.subject.blames_neighbour(&text) => {
                self.gap(&format!("its restore command does not work {ALONE}: {text}"));
            }
            Err(exit) => return Err(failure("its restore command", exit)),
        }
        Ok(())
    }

    /// Checks that the user's dump has loaded something. `before` is the census before the load.
    fn check_content(
        &mut self,
        before: Result<String, String>,
        began: Instant,
    ) -> Result<(), Halt> {
        self.check = CONTENT;
        let subject = self.subject;
        let plan = self.stage.plan;
        let bytes = plan.copy.dump.bytes;
        let had_data = plan.original_bytes >= NOT_EMPTY_BYTES;
        if had_data && bytes <= HEADER_BYTES {
            return Err(Halt::Failed(format!("the dump is empty: it has only {bytes} bytes")));
        } else if had_data && subject.database.is_none() {
            self.check_not_empty()?;
        }
        let effect = match before {
            Ok(before) if subject.database.is_none() => self.effect_on_files(&before, began)?,
            Ok(before) => self.take_census()?.map(|after| census::compare(&before, &after)),
            Err(reason) => Err(reason),
        };
        // A cache may be empty, and the user's check knows better what the data should be.
        let has_own_check = subject.job.command_in(CHECK_VARIABLE).is_some();
        let must_add =
            !has_own_check && subject.database.map_or(had_data, |one| one != Database::Redis);
        let nothing = "adds nothing to what the service creates at its start";
        match effect {
            Ok(Effect::Data) => self.pass(CONTENT),
            Ok(Effect::Nothing) if must_add => {
                return Err(Halt::Failed(format!("the dump is empty: it {nothing}")));
            }
            Ok(Effect::Nothing) => self.gap(&format!("the dump {nothing}")),
            Ok(Effect::OnlyBusyFiles) => self.gap(
                "the dump may be empty: it changes only files that the service also writes by itself",
            ),
            Ok(Effect::OnlyOtherTables) => self.gap(
                "the dump may be of another database: it fills no table that the service creates at its start",
            ),
            Err(reason) => self.gap(&format!("what the dump loads was not checked: {reason}")),
        }
        Ok(())
    }

    /// Starts a container without the service's program, which could lock a database, or replace a
    /// damaged one. An image without a shell has to run that program.
    fn start_for_sqlite(&self) -> Result<Job, Halt> {
        let Subject { job, .. } = self.subject;
        let mut idle = with_script(job, IDLE);
        // SQLite writes while it applies a WAL or a journal.
        for mount in idle.isolation.iter_mut().flat_map(|own| &mut own.container.mounts) {
            mount.read_only &= job.volumes.iter().all(|volume| volume.path != mount.path);
        }
        self.stage.start(&idle)?;
        if self.stage.await_health(&idle, self.subject.patience()).is_ok() {
            return Ok(idle);
        }
        // A trial that has given way must not start again.
        self.stage.view()?;
        self.stage.start(job)?;
        self.await_health().map(|_| job.clone())
    }

    fn search_sqlite(&self, dirs: Vec<String>) -> Result<SqliteReport, Halt> {
        let known = self.findings.sqlite_files.get(&self.subject.service.name);
        let known = known.cloned().unwrap_or_default();
        let unsearched = SqliteReport { databases: known.clone(), ..Default::default() };
        if dirs.is_empty() {
            return Ok(unsearched);
        }
        let job = self.start_for_sqlite();
        let builtin = Builtin::CheckSqlite { dirs, known };
        let report = match job.and_then(|job| self.stage.run_builtin(&job, &builtin)) {
            Ok(Ok(json)) => serde_json::from_str::<SqliteReport>(&json).map_err(|e| e.to_string()),
            Ok(Err((code, text))) => Err(format!("exit code {code}: {text}")),
            Err(Halt::Crashed(reason)) => Err(reason),
            Err(halt) => return Err(halt),
        };
        Ok(report.unwrap_or_else(|e| SqliteReport { unchecked: Some(e), ..unsearched }))
    }

    /// Takes over the paths of a service that has left the volume, and so may have been renamed.
    fn inherit_sqlite_files(&mut self) {
        let name = &self.subject.service.name;
        let subjects = &self.stage.plan.subjects;
        let files = &mut self.findings.sqlite_files;
        let former =
            files.keys().find(|old| subjects.iter().all(|one| one.service.name != **old)).cloned();
        if !files.contains_key(name)
            && let Some(paths) = former.and_then(|old| files.remove(&old))
        {
            files.insert(name.clone(), paths);
        }
    }

    fn check_sqlite(&mut self) -> Result<(), Halt> {
        self.check = SQLITE;
        self.inherit_sqlite_files();
        let Subject { service, database, .. } = self.subject;
        if service.command_in(SQLITE_VARIABLE) == Some("off") {
            self.gap(&format!("{SQLITE_VARIABLE} is off"));
            self.findings.sqlite_files.remove(&service.name);
            self.pass(SQLITE);
            return Ok(());
        }
        let mounts = Vec::from_iter(service.volumes.iter().filter(|mount| {
            self.stage.plan.copy.volumes.has(&mount.name)
                && !self.findings.searched.contains(&mount.name)
                && !database.is_some_and(|one| one.keeps_data_in(service, &mount.path))
        }));
        let report = self.search_sqlite(mounts.iter().map(|mount| mount.path.clone()).collect())?;
        self.findings.sqlite_files.insert(service.name.clone(), report.databases);
        self.findings.sqlite_files.retain(|_, paths| !paths.is_empty());
        if let Some(fault) = report.damaged {
            return Err(Halt::Failed(format!("an SQLite database is damaged: {fault}")));
        } else if let Some(reason) = report.unchecked {
            self.gap(&format!("the check of SQLite databases is incomplete: {reason}"));
        } else {
            self.findings.searched.extend(mounts.iter().map(|mount| mount.name.clone()));
            self.pass(SQLITE);
        }
        if report.intact > 0 {
            self.note(Outcome::Passed, &format!("intact SQLite databases: {}", report.intact));
        }
        Ok(())
    }

    fn check_database(&mut self, database: Database) -> Result<(), Halt> {
        self.check = INTEGRITY;
        let Subject { service, job, .. } = self.subject;
        match self.stage.check(job, &check_script(database, service))? {
            Ok(output) => {
                let tables = output.lines().filter_map(|line| line.parse::<u64>().ok()).max();
                if self.is_own_dump() && tables == Some(0) {
                    return Err(Halt::Failed("the dump is empty: it creates no table".into()));
                }
                let remarks = output.lines().filter(|line| line.parse::<u64>().is_err());
                let remarks = BTreeSet::from_iter(remarks);
                if remarks.is_empty() {
                    self.pass(START);
                    self.pass(INTEGRITY);
                }
                remarks.into_iter().for_each(|remark| self.gap(remark));
                if tables == Some(0) {
                    self.note(Outcome::Passed, "the database has no tables");
                }
            }
            Err((code, text))
                if NOT_CHECKED.contains(&code) || !self.must_run() && code == NEVER_READY =>
            {
                self.gap(&format!("the database's integrity was not checked: {text}"));
            }
            Err(exit) => return Err(failure("the check of the database's integrity", exit)),
        }
        Ok(())
    }

    fn check_not_empty(&mut self) -> Result<(), Halt> {
        match self.stage.check(&self.subject.job, &self.on_volumes(FIND_DATA))? {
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
        self.check = OWN;
        let Some(command) = job.command_in(CHECK_VARIABLE) else {
            self.pass(OWN);
            return Ok(());
        };
        let script = Script { command: command.into(), input: String::new() };
        match self.stage.check(job, &script)? {
            Ok(_) => {
                self.pass(OWN);
                self.pass(CONTENT);
            }
            Err(exit) if self.subject.has_all_data || self.subject.database.is_some() => {
                return Err(failure(CHECK_VARIABLE, exit));
            }
            Err((_, text)) => self
                .gap(&format!("{CHECK_VARIABLE} does not pass without its other volumes: {text}")),
        }
        Ok(())
    }

    fn run_service(&mut self) -> Result<(), Halt> {
        let subject = self.subject;
        self.check = START;
        self.stage.start(&subject.job)?;
        if !self.is_restored {
            self.load_dump()?;
        }
        if !self.is_restored {
            return Ok(());
        }
        subject.gap.into_iter().for_each(|gap| self.gap(gap));
        self.check = START;
        match self.await_health()? {
            true => {
                self.findings.healthy_specs.extend(subject.lone_spec());
                self.pass(START);
            }
            false if self.is_proven => {
                let reason = "it does not become healthy, although it did with an earlier copy";
                return Err(Halt::Failed(reason.into()));
            }
            false => self.gap(&format!("its health check does not pass {ALONE}")),
        }
        if let Some(database) = subject.database {
            self.check_database(database)?;
        }
        self.run_own_check(&subject.job)
    }

    fn run(&mut self) -> Result<(), Halt> {
        if self.is_restored {
            self.check_sqlite()?;
        }
        self.try_service()?;
        if self.is_restored && self.is_own_dump() {
            self.check_sqlite()?;
        }
        Ok(())
    }

    fn try_service(&mut self) -> Result<(), Halt> {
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

impl Findings {
    /// Returns the outcome of a check that has ended the trial, with the reason.
    fn judge(&mut self, check: String, halt: Halt) -> (Outcome, String) {
        match halt {
            Halt::Failed(reason) | Halt::Crashed(reason) => {
                self.failed.insert(check);
                (Outcome::Failed, reason)
            }
            Halt::Blocked(reason) => (Outcome::Blocked, reason),
        }
    }
}

/// Returns the replay if the plan is for an archive, or the note that says why there is none.
fn find_replay(
    loader: &Loader<'_>,
    plan: &Plan<'_>,
    earlier: Option<&VolumeTrials>,
    findings: &mut Findings,
) -> Result<Option<Replay>, (Outcome, String)> {
    let Some(archive) = plan.archive else { return Ok(None) };
    if archive.database.volumes.len() > 1 {
        let text = "the WAL archive was not tested, because its service has a second volume";
        return Err((Outcome::Untested, text.into()));
    }

    let has_worked = earlier.is_some_and(|trials| trials.last_worked.is_some());
    match archive.find(loader.repository, plan.copy.backup) {
        Ok(None) => {
            let outcome = if has_worked { Outcome::Blocked } else { Outcome::Untested };
            Err((outcome, "the target has no WAL archive of this database".into()))
        }
        found => found.map_err(|halt| findings.judge(READ.into(), halt)),
    }
}

/// Tries a copy, and leaves its volumes for the caller to remove. `earlier` has its last trial.
pub(super) fn examine(
    loader: &Loader<'_>,
    plan: &Plan<'_>,
    earlier: Option<&VolumeTrials>,
) -> Findings {
    let mut findings = Findings::default();
    let is_files = plan.has_files();
    let proven = earlier.map_or(&[][..], |one| &one.healthy_specs[..]);
    findings.sqlite_files.extend(earlier.into_iter().flat_map(|one| one.sqlite_files.clone()));
    let specs = plan.subjects.iter().filter_map(Subject::lone_spec);
    findings.healthy_specs.extend(specs.filter(|spec| proven.contains(spec)));
    if plan.is_off {
        findings.notes.push((Outcome::Untested, format!("{CHECK_VARIABLE} is off")));
        return findings;
    }

    let replay = match find_replay(loader, plan, earlier, &mut findings) {
        Ok(replay) => replay,
        Err(note) => {
            findings.notes.push(note);
            return findings;
        }
    };

    if plan.subjects.is_empty() {
        let outcome = if is_files { Outcome::Partial } else { Outcome::Untested };
        let text =
            "nothing was started, because no running service has it in an isolated container";
        findings.notes.push((outcome, text.into()));
        if !is_files {
            return findings;
        }
    }
    match Stage::set_up(loader, plan, replay.as_ref()) {
        Err(halt) => {
            let note = findings.judge(READ.into(), halt);
            findings.notes.push(note);
        }
        Ok(stage) => {
            findings.passed.insert(READ.into());
            for subject in &plan.subjects {
                let is_proven = subject.lone_spec().is_some_and(|spec| proven.contains(&spec));
                let stage = &stage;
                let findings = &mut findings;
                let mut one = Examination {
                    stage,
                    subject,
                    findings,
                    is_restored: is_files,
                    is_proven,
                    check: START,
                };
                if let Err(halt) = one.run() {
                    let check = one.full_name(one.check);
                    let (outcome, text) = one.findings.judge(check, halt);
                    one.note(outcome, &text);
                    break;
                }
            }
        }
    }

    if let Some(Replay { window, .. }) = &replay
        && findings.notes.iter().all(|(outcome, _)| outcome.has_worked())
    {
        let reached = format_timestamp_ms(window.mark.time_ms);
        let text = format!("base backup {} was replayed to {reached}", window.label());
        findings.notes.push((Outcome::Passed, text));
    }

    findings.healthy_specs.dedup();
    findings
}
