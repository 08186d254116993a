//! `synod releases`: the versions that a service's record keeps.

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

/// Arguments of `synod releases`.
#[derive(Args)]
pub struct ReleasesArgs {
    #[command(flatten)]
    services: ServicesArgs,
    /// Show the settings that differ between two versions of a service [default: the one before the
    /// current one, and the current one]
    #[arg(long, num_args = 0..=2, value_parser = parse_version, value_name = "VERSION")]
    diff: Option<Vec<u64>>,
    /// With --diff, also show the values of variables. Those of secrets are never shown
    #[arg(long, requires = "diff")]
    show_values: bool,
}

/// Parses `3` or `v3`.
pub(super) fn parse_version(text: &str) -> CliResult<u64> {
    let number = text.strip_prefix('v').unwrap_or(text).parse();
    number.map_err(|_| "expected a version from `synod releases`, after the service's name".into())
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
            ([], _) => Err("found no long-running service, and only those have versions".into()),
            ([job], Some(numbers)) => self.compare(&finder.connect, job, numbers),
            (_, Some(_)) => {
                Err("each service has its own versions: `synod releases SERVICE --diff`".into())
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

    fn compare(&self, connect: &ConnectArgs, job: &FoundJob, numbers: &[u64]) -> CliResult {
        let kept = job.record().versions();
        let label = job.label();
        let find = |given: Option<&u64>, default: usize| {
            let found = match given {
                Some(number) => kept.iter().find(|version| version.0 == *number),
                None => kept.get(default),
            };
            found.ok_or_else(|| {
                let numbers = Vec::from_iter(kept.iter().map(|version| version.0.to_string()));
                format!("{label} has only the settings of version {}", numbers.join(", "))
            })
        };
        let ((from, old, _), (to, new, _)) = (find(numbers.first(), 1)?, find(numbers.get(1), 0)?);
        // Scaling creates no version.
        let differences = differences(&old.with_size_of(new), new, self.show_values);
        let subject = format!("versions {from} and {to} of {label}");
        let head = json!({ "job": job.name, "from": from, "to": to });
        print_differences(connect, &subject, head, differences);
        Ok(())
    }
}

/// Prints each service's versions, newest first.
fn print_releases(connect: &ConnectArgs, services: &[&FoundJob], statuses: &Statuses) {
    let assessment = |job: &FoundJob, at_ms: Option<u64>| {
        assessment_at(statuses.get(job.application())?, at_ms?)
    };
    let releases = services.iter().flat_map(|job| repeat(*job).zip(job.record().releases()));
    let json = |(job, one): (&FoundJob, Release)| {
        json!({
            "application": job.application(), "service": short_name(job.spec()),
            "version": one.version, "state": one.state, "image": one.image, "changes": one.changes,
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
            one.version.to_string(),
            one.state.into(),
            image,
            time,
            user,
            verdict,
            changes,
        ]
    };
    let headings = ["SERVICE", "VERSION", "STATE", "IMAGE", "DEPLOYED", "BY", "VERDICT", "CHANGES"];
    connect.print_list(releases, json, headings, row);
}
