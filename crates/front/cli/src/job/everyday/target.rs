//! Finds the application, service or instance that a word on the command line names.
//!
//! **Invariant**: a command that changes something never guesses. Where an application is implied,
//! a bare name stays inside it, and elsewhere a bare name must be a full name.

use crate::CliResult;
use crate::client::ConnectArgs;
use crate::job::compose::ComposeArgs;
use crate::job::compose::discover::{Found, Search, has_compose_file};
use crate::job::compose::environment::{EnvironmentFlag, check_is_environment};
use crate::job::compose::one_off::Undeployed;
use crate::job::compose::scope::{enter_application, enter_other, target_of};
use crate::job::follow::Application;
use crate::job::{TRIAL_VARIABLE, ready, with_timeout};
use clap::Args;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
pub(super) use synod_changes::{label, short_name};
use synod_cli_base::note;
use synod_compose::{PRODUCTION, Project};
use synod_jobs_client::JobClient;
use synod_jobs_records::{
    DEFAULT_APPLICATION, Job, JobRecord, JobSnapshot, Scope, lone_application, qualified_name,
};

/// Maximum names in an error message.
const LISTED_MAX: usize = 10;

// Not a doc comment, which clap would take for the command's description.
#[derive(Args)]
pub struct ProjectArgs {
    // `open` reads the variable, because an empty one is no error, unlike an empty option.
    /// Application [env: COMPOSE_PROJECT_NAME=] [default: that of the Compose file in the current directory]
    #[arg(long, short, visible_alias = "application", value_name = "NAME")]
    project_name: Option<String>,
    #[command(flatten)]
    environment: EnvironmentFlag,
    /// Compose file that names the application
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Read the Compose file's variables from this file instead of .env
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<PathBuf>,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Whether a command only reads, and so may look for a name in all applications.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Intent {
    Read,
    Change,
}

impl ProjectArgs {
    /// Determines the current application, and connects to the cluster.
    pub(super) async fn open(&self, intent: Intent) -> CliResult<Finder> {
        self.open_with(intent, true).await
    }

    /// Opens it for a command that reads events, which needs no quorum.
    pub(super) async fn open_for_events(&self) -> CliResult<Finder> {
        self.open_with(Intent::Read, false).await
    }

    async fn open_with(&self, intent: Intent, needs_quorum: bool) -> CliResult<Finder> {
        // An unset variable in a script must not select the application of this directory.
        if self.project_name.as_deref() == Some("") {
            return Err("--project-name is empty: name the application".into());
        }

        if self.project_name.as_ref().is_some_and(|name| name.contains(':')) {
            return Err("-p names the application; `synod port-forward` reaches a port".into());
        }

        let lone = self.project_name.as_ref().and_then(|name| name.strip_prefix("default/"));
        let search = Search {
            application: lone.map(|_| DEFAULT_APPLICATION).or(self.project_name.as_deref()),
            environment: self.environment.name.as_deref(),
            file: self.file.as_deref(),
            env_files: &self.env_files,
            is_reading: intent == Intent::Read,
        };
        let Found { application, environment, project, unselected } = search.run()?;
        if !self.env_files.is_empty() && self.file.is_none() && !has_compose_file() {
            note("--env-file is ignored, because there is no Compose file");
        }
        if let Some(name) = &application {
            enter_application((name, environment.as_deref()), search.file, search.env_files);
        }

        let connect = self.connect.clone();
        let (jobs, has_quorum) = match needs_quorum {
            true => (ready::connect(&connect).await?, true),
            false => ready::connect_for_events(&connect).await?,
        };
        if let Some(name) = application.as_deref().filter(|_| intent == Intent::Change) {
            let whole = Application { connect: &connect, jobs: &jobs, name };
            check_is_environment(whole, search.application, environment.as_deref()).await?;
        }

        let lone_service = lone.map(str::to_owned);
        Ok(Finder {
            connect,
            jobs,
            has_quorum,
            intent,
            application,
            lone_service,
            environment,
            project,
            unselected,
        })
    }

    /// Returns the service that a word names, if the Compose file has it and no deployment keeps it current.
    pub(super) async fn undeployed(
        &self,
        finder: &Finder,
        word: &str,
    ) -> CliResult<Option<Undeployed>> {
        let Target { application, name, instance: None } = Target::parse(word)? else {
            return Ok(None);
        };
        let Some(application) = application.or(finder.application.as_deref()) else {
            return Ok(None);
        };
        let Some(project) = finder.project_of(application) else { return Ok(None) };

        let profiles = project.profiles_for.get(name);
        if profiles.is_none() && project.declared().all(|service| service.name != name) {
            return Ok(None);
        }

        // A service without replicas has the spec with which it was last stopped.
        let is_idle = project.idle.iter().any(|service| service.name == name);
        let deployed = find_service(&finder.read(Some(application)).await?, name);
        if deployed.is_some_and(|found| !is_idle || !found.jobs[0].has_ended()) {
            return Ok(None);
        }

        let args = ComposeArgs {
            project_name: Some(application.to_owned()),
            environment: finder.environment.clone(),
            profiles: profiles.cloned().unwrap_or_default(),
            env_files: self.env_files.clone(),
            ..ComposeArgs::default()
        };
        Ok(Some(Undeployed { service: name.to_owned(), file: self.file.clone(), args }))
    }
}

/// A job, with the snapshot in which it was found.
#[derive(Clone)]
pub(super) struct FoundJob {
    pub name: String,
    pub view: Rc<JobSnapshot>,
}

impl FoundJob {
    pub fn record(&self) -> &JobRecord {
        &self.view.jobs[&self.name].record
    }

    pub fn spec(&self) -> &Job {
        &self.record().job
    }

    pub fn application(&self) -> &str {
        self.spec().application_name()
    }

    pub fn label(&self) -> String {
        label(self.spec())
    }

    /// Returns its name in an advised command.
    pub fn target(&self) -> String {
        target_of(self.spec())
    }

    pub fn has_ended(&self) -> bool {
        self.view.has_ended(self.record())
    }
}

/// The jobs that one word names.
pub(super) struct Selection {
    /// At least one job. All belong to one application.
    pub jobs: Vec<FoundJob>,
    /// Whether the word names the whole application.
    pub is_application: bool,
    pub instance: Option<u32>,
}

impl Selection {
    /// Applies Compose's `--index`, which counts from 1.
    pub fn with_index(self, index: Option<u32>) -> CliResult<Selection> {
        match (index, self.instance) {
            (None, _) => Ok(self),
            (Some(index), None) => self.with_instance(index - 1),
            (Some(_), Some(_)) => Err("name the instance or pass --index, but not both".into()),
        }
    }

    fn with_instance(self, number: u32) -> CliResult<Selection> {
        if self.is_application {
            return Err(format!("an instance belongs to a service, such as {}", list(&self.jobs)));
        }
        let job = &self.jobs[0];
        match job.view.shown_tasks(job.record()) {
            count if number < count => Ok(Selection { instance: Some(number), ..self }),
            0 => Err(format!("{} has no instances", job.label())),
            count => Err(format!(
                "{} has no instance {number}: the last one is {}",
                job.label(),
                count - 1
            )),
        }
    }

    /// Returns the job, for a command that cannot take an application.
    pub fn only_job(&self, command: &str) -> CliResult<&FoundJob> {
        match self.is_application {
            true => {
                Err(format!("`synod {command}` takes one service, such as {}", list(&self.jobs)))
            }
            false => Ok(&self.jobs[0]),
        }
    }

    /// Fails if this is one instance, for a command that applies to all of them.
    pub fn without_instance(self, command: &str) -> CliResult<Selection> {
        match self.instance {
            Some(_) => Err(format!(
                "`synod {command}` applies to all instances of a service: name {}",
                self.jobs[0].label()
            )),
            None => Ok(self),
        }
    }
}

/// Lists the first few jobs for an error message, services first.
fn list<'a>(jobs: impl IntoIterator<Item = &'a FoundJob>) -> String {
    let mut jobs: Vec<&FoundJob> = jobs.into_iter().collect();
    jobs.retain(|job| !super::run::is_one_off(job.spec()));
    jobs.sort_by_key(|job| !job.spec().is_service);
    let mut labels: Vec<String> = jobs.iter().take(LISTED_MAX).map(|job| job.label()).collect();
    labels.extend((jobs.len() > LISTED_MAX).then(|| "...".to_owned()));
    labels.join(", ")
}

/// A parsed `[APPLICATION/]NAME[/INSTANCE]`.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Target<'a> {
    pub application: Option<&'a str>,
    pub name: &'a str,
    pub instance: Option<u32>,
}

impl Target<'_> {
    pub fn parse(word: &str) -> CliResult<Target<'_>> {
        let numbered =
            word.rsplit_once('/').and_then(|(rest, n)| Some((rest, Some(n.parse().ok()?))));
        let (rest, instance) = numbered.unwrap_or((word, None));
        let (application, name) = rest.split_once('/').map_or((None, rest), |(a, n)| (Some(a), n));
        // An unset variable in a script must not widen `shop/$SERVICE` to the application.
        if name.is_empty() || name.contains('/') || application == Some("") {
            return Err(format!("{word:?} is not a name such as shop, web, shop/web or web/0"));
        }
        Ok(Target { application, name, instance })
    }
}

fn one_job(job: &FoundJob) -> Selection {
    Selection { jobs: vec![job.clone()], is_application: false, instance: None }
}

fn whole_application(jobs: &[FoundJob], application: &str) -> Option<Selection> {
    let jobs: Vec<_> =
        jobs.iter().filter(|job| job.application() == application).cloned().collect();
    (!jobs.is_empty()).then_some(Selection { jobs, is_application: true, instance: None })
}

/// Finds a service among the jobs of one application, by its short or its full name.
fn find_service(jobs: &[FoundJob], name: &str) -> Option<Selection> {
    let by_short_name = jobs.iter().find(|job| short_name(job.spec()) == name);
    by_short_name.or_else(|| jobs.iter().find(|job| job.name == name)).map(one_job)
}

/// Finds a bare name among the jobs of all applications.
fn find_anywhere(jobs: &[FoundJob], name: &str, intent: Intent) -> CliResult<Selection> {
    match (jobs.iter().find(|job| job.name == name), whole_application(jobs, name)) {
        (Some(job), Some(_)) => Err(format!(
            "{name} is both an application and a service: use `-p {name}` or {}/{name}",
            job.application()
        )),
        (Some(job), None) => Ok(one_job(job)),
        (None, Some(application)) => Ok(application),
        (None, None) => {
            let namesakes: Vec<_> =
                jobs.iter().filter(|job| short_name(job.spec()) == name).collect();
            match namesakes[..] {
                [] => Err(format!(
                    "there is no application or service {name:?}; see `synod ps --all`"
                )),
                [job] if intent == Intent::Read => Ok(one_job(job)),
                _ => Err(format!("name the application of {name} too: {}", list(namesakes))),
            }
        }
    }
}

/// Looks up names among the jobs that the user may see.
pub(super) struct Finder {
    pub connect: ConnectArgs,
    pub jobs: JobClient,
    /// Whether jobs can be read.
    pub has_quorum: bool,
    pub intent: Intent,
    /// The application that bare names refer to.
    application: Option<String>,
    /// The service that `-p default/NAME` selects as an application of one.
    lone_service: Option<String>,
    /// That application's environment, if one is selected.
    environment: Option<String>,
    /// That application's Compose file, if it is at hand.
    project: Option<Project>,
    /// See [`Found::unselected`].
    unselected: Option<String>,
}

impl Finder {
    /// Returns the application that bare names refer to, for a command that needs one.
    pub fn application(&self) -> CliResult<&str> {
        self.check_selected()?;
        let missing = "name the application with -p, because this directory has no Compose file";
        Ok(self.application.as_deref().ok_or(missing)?)
    }

    pub fn lone_service(&self) -> Option<&str> {
        self.lone_service.as_deref()
    }

    /// Returns the application whose releases a command is about. That is an application of one if the
    /// name is only that of a service.
    pub async fn released_application(&self) -> CliResult<String> {
        if let Some(job) = self.lone_service() {
            return Ok(lone_application(job));
        }

        let name = self.application()?;
        let read = async |name: &str| {
            let jobs = self.jobs.scoped(Scope::Application(name.to_owned()));
            let view = with_timeout(&self.connect, jobs.view()).await?;
            CliResult::Ok(view.targets.contains_key(name))
        };
        let lone = lone_application(name);
        let is_lone = self.project.is_none() && !read(name).await? && read(&lone).await?;
        Ok(if is_lone { lone } else { name.to_owned() })
    }

    pub fn check_selected(&self) -> CliResult {
        self.unselected.clone().map_or(Ok(()), Err)
    }

    pub fn whole<'a>(&'a self, application: &'a str) -> Application<'a> {
        Application { connect: &self.connect, jobs: &self.jobs, name: application }
    }

    /// Returns the jobs of an application, or of all.
    pub async fn read(&self, application: Option<&str>) -> CliResult<Vec<FoundJob>> {
        let mut found = Vec::new();
        let mut next = Some(String::new());
        while let Some(after) = next {
            let page = self.jobs.page(after, application.map(str::to_owned), false);
            let (view, last) = with_timeout(&self.connect, page).await?;
            let view = Rc::new(view);
            let names = view.jobs.keys().cloned();
            found.extend(names.map(|name| FoundJob { name, view: view.clone() }));
            next = last;
        }
        // What remains of a backup's trial is no part of the application, and must not start with it.
        found.retain(|job| !job.record().stopped || !job.spec().env.contains_key(TRIAL_VARIABLE));
        Ok(found)
    }

    /// Returns the records of all jobs that the user may see, without their tasks.
    pub async fn read_records(&self) -> CliResult<JobSnapshot> {
        let mut view = JobSnapshot::default();
        let record = |job: FoundJob| (job.name.clone(), job.view.jobs[&job.name].clone());
        view.jobs.extend(self.read(None).await?.into_iter().map(record));
        Ok(view)
    }

    /// Returns the Compose file of an application, if it is at hand and has no errors.
    pub fn project_of(&self, application: &str) -> Option<&Project> {
        let is_current = self.application.as_deref() == Some(application);
        self.project.as_ref().filter(|project| is_current && project.findings.refused.is_empty())
    }

    /// Returns the jobs that `word` names.
    pub async fn find(&self, word: &str) -> CliResult<Selection> {
        let Target { application, name, instance } = Target::parse(word)?;
        let selection = match application.or(self.application.as_deref()) {
            None => {
                self.check_selected()?;
                find_anywhere(&self.read(None).await?, name, self.intent)?
            }
            Some(owner) => self.find_in(owner, name, application.is_none()).await?,
        };

        // Advice about `staging/web` must not act on the application of this directory.
        let owner = selection.jobs[0].application();
        if owner != DEFAULT_APPLICATION && self.application.as_deref() != Some(owner) {
            enter_other(owner);
        }

        match instance {
            Some(number) => selection.with_instance(number),
            None => Ok(selection),
        }
    }

    /// Returns whether a bare name that the current application lacks may be another's.
    pub fn may_look_elsewhere(&self) -> bool {
        // Production's service is no stand-in for one that staging lacks.
        self.intent == Intent::Read
            && self.environment.as_deref().is_none_or(|name| name == PRODUCTION)
    }

    /// Returns whether a word, without its instance, could be a job or the application of one.
    pub async fn has_jobs_named(&self, word: &str) -> CliResult<bool> {
        let Target { application, name, .. } = Target::parse(word)?;
        let jobs = self.read(application).await?;
        Ok(find_service(&jobs, name).or_else(|| whole_application(&jobs, name)).is_some())
    }

    async fn find_in(&self, application: &str, name: &str, is_bare: bool) -> CliResult<Selection> {
        let jobs = self.read(Some(application)).await?;
        if let Some(service) = find_service(&jobs, name) {
            return Ok(service);
        }
        let mut declared = self.project_of(application).into_iter().flat_map(|p| &p.services);
        if declared.any(|service| service.name == name) {
            return Err(format!("{application}/{name} is not deployed: `synod deploy` starts it"));
        }
        let job = qualified_name(application, name);
        if self.project_of(application).is_some_and(|project| project.disabled_jobs.contains(&job))
        {
            return Err(format!(
                "{application}/{name} is not deployed: {} starts it",
                synod_advice::deploy_profile(name)
            ));
        }
        if is_bare && name == application {
            return whole_application(&jobs, name).ok_or_else(|| not_deployed(name));
        }
        let mut error = match jobs.is_empty() {
            true => not_deployed(application),
            false => format!("{application} has no service {name:?}; it has {}", list(&jobs)),
        };
        if is_bare && let Ok(other) = find_anywhere(&self.read(None).await?, name, self.intent) {
            if self.may_look_elsewhere() {
                return Ok(other);
            }
            let job = &other.jobs[0];
            error += &match other.is_application {
                true => format!("\nfor the application {name}, use `-p {name}`"),
                false => format!(
                    "\nfor the service {name}, use {}/{}",
                    job.application(),
                    short_name(job.spec())
                ),
            };
        }
        Err(error)
    }

    /// Returns the selection of each word. Without words, it returns the current application. If
    /// there is none, a command that only reads gets all applications.
    pub async fn find_all(&self, words: &[String]) -> CliResult<Vec<Selection>> {
        let mut selections = Vec::new();
        for word in words {
            selections.push(self.find(word).await?);
        }
        if !words.is_empty() {
            return Ok(selections);
        }
        if let Some(job) = self.lone_service() {
            return Ok(vec![self.find(&synod_advice::service(DEFAULT_APPLICATION, job)).await?]);
        }

        self.check_selected()?;
        match (&self.application, self.intent) {
            (Some(name), _) => {
                let selection = whole_application(&self.read(Some(name)).await?, name);
                Ok(vec![selection.ok_or_else(|| not_deployed(name))?])
            }
            (None, Intent::Read) => {
                let jobs = self.read(None).await?;
                let names: BTreeSet<&str> = jobs.iter().map(FoundJob::application).collect();
                Ok(names.into_iter().filter_map(|name| whole_application(&jobs, name)).collect())
            }
            (None, Intent::Change) => {
                Err("name an application or a service, because this directory has no Compose file"
                    .into())
            }
        }
    }
}

fn not_deployed(application: &str) -> String {
    format!("the application {application:?} is not deployed, or your roles do not include it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_has_an_optional_application_and_instance() {
        let parts = |word| Target::parse(word).map(|t| (t.application, t.name, t.instance));
        assert_eq!(parts("web"), Ok((None, "web", None)));
        assert_eq!(parts("web/2"), Ok((None, "web", Some(2))));
        assert_eq!(parts("shop/web"), Ok((Some("shop"), "web", None)));
        assert_eq!(parts("shop/web/0"), Ok((Some("shop"), "web", Some(0))));
        for word in ["", "/", "shop/", "/web", "/0", "shop//0", "shop/web/", "a/b/c"] {
            assert!(parts(word).is_err(), "{word}");
        }
    }
}
