//! `synod releases`: the versions that a service's record keeps.

use super::changes::ServicesArgs;
use super::target::{FoundJob, Intent, short_name};
use crate::CliResult;
use crate::client::table;
use serde::Serialize;
use synod_jobs::{Job, JobRecord};

#[derive(Serialize)]
struct Release {
    application: String,
    service: String,
    version: u64,
    state: &'static str,
    image: Option<String>,
    /// The settings that differ from the next older version.
    changes: Vec<String>,
    /// The reason why the version failed.
    error: Option<String>,
}

/// Returns a service's versions, newest first.
fn releases(record: &JobRecord) -> Vec<Release> {
    let JobRecord { job, rollout, .. } = record;
    let failed = rollout.failed.as_ref();
    let release = |version, state| Release {
        application: job.application_name().to_owned(),
        service: short_name(job).to_owned(),
        version,
        state,
        image: None,
        changes: Vec::new(),
        error: failed
            .filter(|failed| failed.version == version)
            .map(|failed| failed.reason.clone()),
    };
    let state = match (record.stopped, rollout.in_progress) {
        (true, _) => "stopped",
        (false, true) => "deploying",
        (false, false) => "current",
    };
    let earlier = rollout.previous.as_deref().into_iter().chain(&rollout.past);
    let mut specs: Vec<(u64, &str, &Job)> = vec![(rollout.version, state, job)];
    specs.extend(earlier.map(|version| (version.number, "earlier", &version.job)));
    let mut releases = Vec::new();
    for (index, &(version, state, spec)) in specs.iter().enumerate() {
        let changes = specs.get(index + 1).map(|&(.., older)| {
            let record = JobRecord { job: older.clone(), ..JobRecord::default() };
            record.changed_fields(&spec.with_size_of(older))
        });
        releases.push(Release {
            image: spec.image.as_ref().map(|image| image.name.clone()),
            changes: changes.unwrap_or_default(),
            ..release(version, state)
        });
    }
    let rolled_back = failed.filter(|failed| failed.version != rollout.version);
    releases.extend(rolled_back.map(|failed| release(failed.version, "rolled back")));
    releases.sort_by_key(|release| std::cmp::Reverse(release.version));
    releases
}

pub(super) async fn run(args: ServicesArgs) -> CliResult {
    let finder = args.project.open(Intent::Read).await?;
    let selections = finder.find_all(&args.targets).await?;
    let jobs = selections.iter().flat_map(|selection| &selection.jobs);
    let services: Vec<&FoundJob> = jobs.filter(|job| job.spec().is_service).collect();
    if services.is_empty() {
        return Err("found no long-running service, and only those have versions".into());
    }
    let mut rows = Vec::new();
    for job in services {
        for release in releases(job.record()) {
            if finder.connect.is_json() {
                println!("{}", serde_json::json!(release));
                continue;
            }
            let Release { version, state, image, changes, error, .. } = release;
            let image = image.unwrap_or_else(|| "-".into());
            let changes = error.unwrap_or_else(|| changes.join(", "));
            rows.push([job.label(), version.to_string(), state.into(), image, changes]);
        }
    }
    table::print(["SERVICE", "VERSION", "STATE", "IMAGE", "CHANGES"], &rows);
    Ok(())
}
