//! `synod releases`: the releases that have changed each service.

use super::changes::ServicesArgs;
use super::target::{FoundJob, Intent, short_name};
use super::verdicts::{Statuses, assessment_at, note_worse, read_statuses};
use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::{Value, json};
use std::iter::repeat;
use synod_changes::differences::{HIDDEN, differences};
use synod_cli_base::note;
use synod_formats::format_timestamp_ms;
use synod_jobs_records::Release;
use synod_jobs_records::releases::{Goal, Number};

/// Arguments of `synod releases`.
#[derive(Args)]
pub struct ReleasesArgs {
    #[command(flatten)]
    services: ServicesArgs,
    /// Show the settings that differ between two releases of a service [default: the one before the
    /// current one, and the current one]
    #[arg(long, num_args = 0..=2, value_name = "RELEASE")]
    diff: Option<Vec<Number>>,
    /// With --diff, also show the values of variables. Those of secrets are never shown
    #[arg(long, requires = "diff")]
    show_values: bool,
}

/// Prints the differences between the two sides of `subject`. Each line of JSON begins like `head`.
pub(super) fn print_differences(
    connect: &ConnectArgs,
    subject: &str,
    mut head: Value,
    differences: Vec<(String, [Value; 2])>,
) {
    if differences.is_empty() {
        note(&format!("{subject} have the same settings"));
    } else if differences.iter().any(|(_, values)| values.contains(&HIDDEN.into())) {
        note("--show-values shows the values of variables");
    }
    for (setting, [old, new]) in differences {
        let text = format!("{setting}: {old} -> {new}");
        (head["setting"], head["old"], head["new"]) = (setting.into(), old, new);
        connect.print(&head, text);
    }
}

impl ReleasesArgs {
    pub(super) async fn run(self) -> CliResult {
        let finder = self.services.project.open(Intent::Read).await?;
        let selections = finder.find_all(&self.services.targets).await?;
        let jobs = selections.iter().flat_map(|selection| &selection.jobs);
        let services: Vec<&FoundJob> = jobs.filter(|job| job.spec().is_service).collect();
        match (&services[..], &self.diff) {
            ([], _) => Err("found no long-running service, and only those have releases".into()),
            ([job], Some(numbers)) => self.compare(&finder.connect, job, numbers),
            (_, Some(_)) => {
                Err("name one service, or compare whole releases with `synod release diff`".into())
            }
            (_, None) => {
                let statuses = read_statuses(&finder, &services).await;
                print_releases(&finder.connect, &services, &statuses);

                for (application, own) in &statuses {
                    note_worse(&finder, application, own).await?;
                }
                super::history::note_stops(&finder, &services).await
            }
        }
    }

    fn compare(&self, connect: &ConnectArgs, job: &FoundJob, numbers: &[Number]) -> CliResult {
        let record = job.record();
        let kept = record.versions();
        let label = job.label();
        let find = |given: Option<&Number>, default: usize| {
            let version = match given.map(|number| number.goal_for(record)).transpose()? {
                Some(Goal::Release(number)) => record.version_from(number),
                Some(Goal::Version(version)) => Some(version),
                None => kept.get(default).map(|one| one.0),
            };
            kept.iter().find(|one| Some(one.0) == version).ok_or_else(|| {
                let known = Vec::from_iter(kept.iter().map(|one| record.version_label(one.0)));
                format!("{label} has only the settings of {}", known.join(", "))
            })
        };
        let ((from, old, _), (to, new, _)) = (find(numbers.first(), 1)?, find(numbers.get(1), 0)?);

        // Scaling makes no release.
        let differences = differences(&old.with_size_of(new), new, self.show_values);
        let subject =
            format!("{} and {} of {label}", record.version_label(*from), record.version_label(*to));
        let head = json!({ "job": job.name, "from": from, "to": to });
        print_differences(connect, &subject, head, differences);
        Ok(())
    }
}

/// Prints each service's releases, newest first.
fn print_releases(connect: &ConnectArgs, services: &[&FoundJob], statuses: &Statuses) {
    let assessment = |job: &FoundJob, at_ms: Option<u64>| {
        assessment_at(statuses.get(&job.spec().released_as())?, at_ms?)
    };
    let releases = services.iter().flat_map(|job| repeat(*job).zip(job.record().releases()));
    let json = |(job, one): (&FoundJob, Release)| {
        json!({
            "application": job.application(), "service": short_name(job.spec()),
            "release": one.release, "version": one.version, "state": one.state, "image": one.image, "changes": one.changes,
            "error": one.error, "user": one.user, "time": one.at_ms.map(format_timestamp_ms),
            "verdict": assessment(job, one.at_ms).map(|found| found.to_json()),
        })
    };
    let row = |(job, one): (&FoundJob, Release)| {
        let verdict = assessment(job, one.at_ms).map_or("-", |found| found.label()).to_owned();
        let time = one.at_ms.map(synod_formats::format_timestamp);
        let [image, time, user] =
            [one.image, time, one.user].map(|cell| cell.unwrap_or("-".into()));
        let changes = one.error.unwrap_or_else(|| one.changes.join(", "));
        [
            job.label(),
            one.release.map_or(format!("v{}", one.version), |number| number.to_string()),
            one.state.into(),
            image,
            time,
            user,
            verdict,
            changes,
        ]
    };
    let headings = ["SERVICE", "RELEASE", "STATE", "IMAGE", "DEPLOYED", "BY", "VERDICT", "CHANGES"];
    connect.print_list(releases, json, headings, row);
}
