//! Finds the restore point that undoes a migration, and words the advice to return to it.

use super::points::has_point;
use super::{Action, RunState, Target};
use crate::state::snapshot::{OfferTable, TargetTable};
use crate::{Job, JobSnapshot};
use std::fmt::{self, Display};
use synod_formats::format_timestamp;

/// A rollback with data that is possible now. It is displayed as advice that ends a sentence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WayBack {
    pub application: String,
    pub release: u64,
    /// Later writes are discarded.
    pub taken_ms: u64,
    /// Whether the release's code has failed on the present data already.
    pub has_tried_code: bool,
}

impl WayBack {
    /// Returns the line that follows a rollback of the code alone, which has failed.
    pub fn after_failed_rollback(&self) -> String {
        format!("the data may have been migrated: deploy a corrected release, or {self}")
    }
}

impl Display for WayBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let WayBack { application, release, .. } = self;
        write!(
            f,
            "return to release {release} and its data of {} with {}, which discards later writes",
            format_timestamp(self.taken_ms),
            synod_advice::rollback_with_data(application, release)
        )?;
        if self.has_tried_code {
            return Ok(());
        }

        let plain = synod_advice::rollback_to(application, release);
        write!(f, ". If release {release} can read the migrated data, {plain} keeps them")
    }
}

/// Returns the release to which the newest one has failed to return.
fn failed_return(target: &Target) -> Option<u64> {
    target.release.as_ref().filter(|run| run.state == RunState::Failed)?.returns_to
}

/// Returns the way back from an application's last change, if that may have migrated data, and a whole
/// point from before it is within reach.
pub fn way_back(offers: &OfferTable, targets: &TargetTable, application: &str) -> Option<WayBack> {
    let target = &targets.get(application)?.record;
    if target.last_return().is_some() {
        return None;
    }

    let tried = failed_return(target);
    let point =
        tried.and_then(|release| target.point_of(release)).or(target.point_of_last_change())?;
    (has_point(offers, point) && point.gaps.is_empty()).then(|| WayBack {
        application: application.to_owned(),
        release: point.release,
        taken_ms: point.taken_ms,
        has_tried_code: tried == Some(point.release),
    })
}

/// Like [`way_back`], but only if the newest release has changed this job, and has failed.
pub fn way_back_from_failure(view: &JobSnapshot, job: &Job) -> Option<WayBack> {
    let application = job.application_name();
    let newest = view.targets.get(application)?.record.release.as_ref()?;
    if newest.state != RunState::Failed || newest.step(&job.name)?.action == Action::Unchanged {
        return None;
    }

    way_back(&view.offers, &view.targets, application)
}
