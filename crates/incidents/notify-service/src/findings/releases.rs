//! Reports the releases that were judged worse.

use super::{Observation, symptom};
use synod_jobs::model::releases::verdict::WorseRelease;
use synod_notify::{Finding, Symptom};

fn finding(worse: &WorseRelease) -> Finding {
    let WorseRelease { application, assessment, remedy } = worse;
    let gravest = assessment.regressions.first();

    Finding {
        // An application that is removed and deployed again repeats its numbers, but not this time.
        key: format!("worse/{application}/{}", assessment.since_ms),
        cause: "worse release".into(),
        application: application.clone(),
        service: gravest.map(|one| one.subject.job.clone()).unwrap_or_default(),
        title: worse.summary(),
        details: assessment.evidence(),
        remedy: remedy.clone(),
        page: format!("applications/{application}"),
        is_event: true,
        since_ms: assessment.ended_ms.unwrap_or_default(),
        ..Finding::default()
    }
}

impl Observation {
    pub(super) fn release_verdicts(&self) -> Vec<Symptom> {
        let news = self.worse_releases.iter().filter(|one| one.is_news(self.now_ms));
        news.map(|one| symptom(finding(one), 0)).collect()
    }
}
