//! The verdicts in the lists of releases and versions.

use super::target::{Finder, FoundJob};
use crate::CliResult;
use crate::job::with_timeout;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use synod_cli_base::{note, printable};
use synod_jobs_records::Scope;
use synod_jobs_records::api::{ReleaseStatus, ReleasesRequest};
use synod_jobs_records::releases::verdict::{Assessment, Verdict, remedy_if_worse};

const READS_AT_ONCE: usize = 8;

/// The releases of each application, newest first.
pub(super) type Statuses = BTreeMap<String, Vec<ReleaseStatus>>;

/// Reads the releases of some services' applications. The services' records are worth listing without them.
pub(super) async fn read_statuses(finder: &Finder, services: &[&FoundJob]) -> Statuses {
    let applications = BTreeSet::from_iter(services.iter().map(|job| job.spec().released_as()));

    let read = async |application: String| {
        let request = ReleasesRequest { application, number: None, with_source: false };
        let statuses = with_timeout(&finder.connect, finder.jobs.releases(&request)).await;
        (request.application, statuses)
    };
    let mut reads = stream::iter(applications).map(read).buffered(READS_AT_ONCE);

    let mut all = Statuses::new();
    while let Some((name, statuses)) = reads.next().await {
        match statuses {
            Ok(statuses) => {
                all.insert(name, statuses);
            }
            Err(error) => note(&printable(&format!("the verdicts of {name} are unknown: {error}"))),
        }
    }
    all
}

/// Returns the assessment of the release that was being carried out at a time.
pub(super) fn assessment_at(statuses: &[ReleaseStatus], at_ms: u64) -> Option<&Assessment> {
    let status = statuses.iter().find(|status| status.release.at_ms <= at_ms)?;
    status.assessment.as_ref().filter(|assessment| at_ms <= assessment.since_ms)
}

/// Says why the running release is worse, if it is, and how to undo it.
pub(super) async fn note_worse(
    finder: &Finder,
    application: &str,
    statuses: &[ReleaseStatus],
) -> CliResult {
    let newest = statuses.first().and_then(|status| status.assessment.as_ref());
    let Some(assessment) = newest.filter(|one| one.verdict == Verdict::Worse) else {
        return Ok(());
    };

    let jobs = finder.jobs.scoped(Scope::Application(application.to_owned()));
    let view = with_timeout(&finder.connect, jobs.view()).await?;
    if let Some(remedy) = remedy_if_worse(&view, application, assessment) {
        let summary = assessment.worse_summary(application);
        for line in [vec![summary], assessment.evidence(), vec![remedy]].concat() {
            note(&printable(&line));
        }
    }
    Ok(())
}
