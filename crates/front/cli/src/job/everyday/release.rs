//! `synod release` and `synod env`: an application's releases, without its checkout.

use super::changes::find_running_service;
use super::releases::print_differences;
use super::target::{Finder, FoundJob, Intent, ProjectArgs};
use crate::CliResult;
use crate::job::follow::{Application, print_notices, print_widenings};
use crate::job::{variables, with_timeout};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use synod_changes::differences::{compare, route_notes};
use synod_cli_base::{line, note, printable};
use synod_formats::format_timestamp_ms;
use synod_jobs_records::api::{ReleaseStatus, ReleasesRequest};
use synod_jobs_records::releases::{self, Number, has_point};
use synod_jobs_records::{Scope, owner_of_releases};

/// The subcommands of `synod release`.
#[derive(Subcommand)]
pub enum ReleaseCommand {
    /// List the application's releases, with their authors and results
    List(ProjectArgs),
    /// Print the Compose files of a release
    Show {
        /// Release [default: the newest]
        #[arg(value_parser = parse_release)]
        number: Option<u64>,
        #[command(flatten)]
        project: ProjectArgs,
    },
    /// Show the settings, routes and secrets that differ between two releases
    Diff {
        /// Releases [default: the one before the newest, and the newest]
        #[arg(num_args = 0..=2, value_parser = parse_release, value_name = "NUMBER")]
        numbers: Vec<u64>,
        /// Also show the values of variables. Those of secrets are never shown
        #[arg(long)]
        show_values: bool,
        #[command(flatten)]
        project: ProjectArgs,
    },
    /// Report the progress of the newest release, and fail unless it succeeds
    Follow(ProjectArgs),
    /// Take no further step of the running release. Updates that have begun go on
    Cancel(ProjectArgs),
}

fn parse_release(text: &str) -> CliResult<u64> {
    text.parse().map(Number::release)
}

async fn read(
    application: Application<'_>,
    number: Option<u64>,
    with_source: bool,
) -> CliResult<Vec<ReleaseStatus>> {
    let Application { connect, jobs, name } = application;
    let application = name.to_owned();
    let missing = match number {
        Some(number) => format!("{application} has no release {number}; see `synod release list`"),
        None => format!("{application} has no releases: `synod deploy` records one"),
    };
    let request = ReleasesRequest { application, number, with_source };
    let statuses = with_timeout(connect, jobs.releases(&request)).await?;
    if statuses.is_empty() { Err(missing) } else { Ok(statuses) }
}

fn to_json(application: &str, status: &ReleaseStatus) -> Value {
    let ReleaseStatus { release, outcome, assessment, .. } = status;
    json!({
        "application": owner_of_releases(application), "release": release.number, "state": outcome.state.name(),
        "kind": release.origin(), "user": release.user, "time": format_timestamp_ms(release.at_ms),
        "commit": release.commit, "error": Some(&outcome.error).filter(|error| !error.is_empty()),
        "verdict": assessment.as_ref().map(|one| one.to_json()),
    })
}

async fn note_restore_points(finder: &Finder, application: &str) -> CliResult {
    let jobs = finder.jobs.scoped(Scope::Application(application.to_owned()));
    let view = with_timeout(&finder.connect, jobs.view()).await?;

    let points =
        view.targets.get(application).into_iter().flat_map(|stored| &stored.record.points.taken);
    for point in points.filter(|point| has_point(&view.offers, point)) {
        let time = synod_formats::format_timestamp(point.taken_ms);
        note(&format!(
            "release {} has a restore point of {time}, with {}",
            point.release,
            point.labels().join(", ")
        ));
    }
    Ok(())
}

async fn list(finder: &Finder, application: &str) -> CliResult {
    let statuses = read(finder.whole(application), None, false).await?;
    let cells = |row: Value| {
        let [state, kind, time, user, commit, error] =
            ["state", "kind", "time", "user", "commit", "error"]
                .map(|name| row[name].as_str().unwrap_or("-"));
        let time = time.split('.').next().unwrap_or(time);
        let dirty = if commit.contains('-') { "-dirty" } else { "" };
        let commit = commit.get(..8).map_or(commit.to_owned(), |short| format!("{short}{dirty}"));
        let verdict = row["verdict"]["label"].as_str().unwrap_or("-");
        [
            &row["release"].to_string(),
            state,
            kind,
            &format!("{time}Z"),
            user,
            &commit,
            verdict,
            error,
        ]
        .map(printable)
    };
    let headings = ["RELEASE", "STATE", "KIND", "SUBMITTED", "BY", "COMMIT", "VERDICT", "ERROR"];
    let rows = statuses.iter().map(|one| to_json(application, one));
    finder.connect.print_list(rows, |row| row, headings, cells);
    note_restore_points(finder, application).await?;
    super::verdicts::note_worse(finder, application, &statuses).await
}

async fn show(finder: &Finder, application: &str, number: Option<u64>) -> CliResult {
    let number = match number {
        Some(number) => number,
        None => read(finder.whole(application), None, false).await?[0].release.number,
    };
    let status = read(finder.whole(application), Some(number), true).await?.swap_remove(0);
    if finder.connect.is_json() {
        let mut object = to_json(application, &status);
        object["files"] = status
            .source
            .iter()
            .map(|(name, text)| json!({ "name": name, "text": text }))
            .collect();
        object["content"] = json!(status.release.content);
        println!("{object}");
        return Ok(());
    }
    let from = status.release.source.filter(|_| !status.source.is_empty());
    let from = from.ok_or_else(|| {
        format!("release {number} has no Compose file; --output json prints its services")
    })?;
    if from != number {
        note(&format!(
            "release {number} ({}) has the files of release {from}",
            status.release.kind
        ));
    }
    for (name, text) in &status.source {
        note(&printable(&format!("# {name}")));
        text.lines().for_each(|text| {
            line!("{}", Vec::from_iter(text.split('\t').map(printable)).join("\t"))
        });
    }
    Ok(())
}

async fn diff(finder: &Finder, application: &str, numbers: &[u64], show_values: bool) -> CliResult {
    let kept = Vec::from_iter(
        read(finder.whole(application), None, false).await?.iter().map(|one| one.release.number),
    );
    let to = numbers.get(1).unwrap_or(&kept[0]);
    let from = numbers.first().or(kept.get(1)).ok_or("there is only one release")?;
    let old = read(finder.whole(application), Some(*from), false).await?;
    let new = read(finder.whole(application), Some(*to), false).await?;
    let differences = compare(&old[0].release.content, &new[0].release.content, show_values);
    for change in route_notes(&old[0].release.content, &new[0].release.content) {
        if change.widens {
            note(&printable(&change.to_string()));
        }
    }

    let subject = format!("releases {from} and {to}");
    print_differences(&finder.connect, &subject, json!({ "from": from, "to": to }), differences);
    Ok(())
}

async fn follow(finder: &Finder, application: &str) -> CliResult {
    let application = finder.whole(application);
    let jobs = finder.jobs.scoped(Scope::Application(application.name.to_owned()));
    let view = with_timeout(&finder.connect, jobs.view()).await?;
    let run = view.targets.get(application.name).and_then(|stored| stored.record.release.as_ref());
    let run = run.ok_or_else(|| {
        format!("{} has no releases: `synod deploy` records one", application.name)
    })?;
    application.follow_run(run).await?;
    note(&format!("{} of {} has succeeded", run.kind, application.name));
    Ok(())
}

impl ReleaseCommand {
    pub(super) async fn run(self) -> CliResult {
        use ReleaseCommand::{Cancel, Diff, Follow, List, Show};
        let (List(project)
        | Show { project, .. }
        | Diff { project, .. }
        | Follow(project)
        | Cancel(project)) = &self;
        let finder = project.open(Intent::Change).await?;
        let application = &finder.released_application().await?;
        match &self {
            List(_) => list(&finder, application).await,
            Show { number, .. } => show(&finder, application, *number).await,
            Diff { numbers, show_values, .. } => {
                diff(&finder, application, numbers, *show_values).await
            }
            Follow(_) => follow(&finder, application).await,
            Cancel(_) => {
                let application = finder.whole(application);
                let plan = application.submit(releases::Intent::Cancel, false).await?;
                let name = application.name;
                finder.connect.print(
                    json!({ "application": owner_of_releases(name), "release": plan.release, "state": "cancelled" }),
                    format!("{name}: cancelled; `synod ps` shows what was changed"),
                );
                Ok(())
            }
        }
    }
}

/// Arguments of `synod env`.
#[derive(Args)]
pub struct EnvArgs {
    /// Service (web, shop/web)
    #[arg(value_name = "SERVICE")]
    target: String,
    /// Variables to set. Without these and --unset, the command prints the service's variables
    #[arg(value_parser = variables::parse_or_inherit, value_name = "NAME=VALUE")]
    set: Vec<(String, String)>,
    /// Remove a variable
    #[arg(long, value_name = "NAME")]
    unset: Vec<String>,
    /// In an environment, let the next deployment apply the Compose file's value again
    #[arg(long, value_name = "NAME", conflicts_with_all = ["set", "unset"])]
    reset: Vec<String>,
    #[command(flatten)]
    project: ProjectArgs,
}

/// Returns the names of a job's variables that belong to its environment, or `None` if it is in none.
async fn own_variables(finder: &Finder, job: &FoundJob) -> CliResult<Option<BTreeSet<String>>> {
    let application = job.application().to_owned();
    let jobs = finder.jobs.scoped(Scope::Application(application.clone()));
    let view = with_timeout(&finder.connect, jobs.view()).await?;

    let target = view.targets.get(&application).map(|stored| &stored.record);
    let Some(target) = target.filter(|target| target.environment.is_some()) else {
        return Ok(None);
    };

    let number = target.release.as_ref().map(releases::Run::number);
    let request = ReleasesRequest { application, number, with_source: false };
    let newest = with_timeout(&finder.connect, finder.jobs.releases(&request)).await?.pop();
    let names =
        newest.and_then(|mut status| status.release.content.own_variables.remove(&job.name));
    Ok(Some(names.unwrap_or_default()))
}

async fn print_variables(finder: &Finder, job: &FoundJob) -> CliResult {
    let own = own_variables(finder, job).await?;

    for (name, value) in &job.spec().env {
        let mut object = json!({ "name": name, "value": value });
        if let Some(own) = &own {
            object["belongs_to_environment"] = own.contains(name).into();
        }
        finder.connect.print(object, format!("{name}={value}"));
    }

    if let Some(own) = own.filter(|own| !own.is_empty()) {
        let names = Vec::from_iter(own).join(", ");
        note(&format!("these belong to the environment, and override the Compose file: {names}"));
    }
    Ok(())
}

impl EnvArgs {
    pub(super) async fn run(self) -> CliResult {
        let finder = self.project.open(Intent::Change).await?;
        let mut variables = BTreeMap::from_iter(self.unset.into_iter().map(|name| (name, None)));
        variables.extend(self.set.into_iter().map(|(name, value)| (name, Some(value))));
        if variables.is_empty() && self.reset.is_empty() {
            return print_variables(&finder, finder.find(&self.target).await?.only_job("env")?)
                .await;
        }

        let job = find_running_service(&finder, &self.target, "env").await?;

        let undo = variables.keys().fold(synod_advice::env(job.target()), |command, name| {
            command.option("--reset", Some(name))
        });
        let is_kept = self.reset.is_empty() && own_variables(&finder, &job).await?.is_some();
        let intent = match self.reset.is_empty() {
            true => releases::Intent::SetVariables { job: job.name.clone(), variables },
            false => releases::Intent::ResetVariables { job: job.name.clone(), names: self.reset },
        };

        let application = job.spec().released_as();
        let application = finder.whole(&application);
        let plan = application.submit(intent, false).await?;
        print_widenings(&plan);
        print_notices(&plan);
        application.follow(&plan, false).await?;

        match is_kept {
            true => note(&format!("later deployments keep this change, until {undo}")),
            false if job.application() == synod_jobs_records::DEFAULT_APPLICATION => {}
            false => note("the next deployment of a file applies that file's variables again"),
        }
        Ok(())
    }
}
