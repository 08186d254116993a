//! Masks the secrets in a finding.

use synod_jobs_secrets::KnownSecrets;
use synod_masking::mask;
use synod_notify::Finding;

/// Masks a finding for its team, or for those who may see everything.
pub(crate) fn mask_finding(known: &KnownSecrets, finding: &mut Finding, is_for_team: bool) {
    let secrets = known.of_incident(&finding.application, is_for_team);
    if !secrets.is_complete {
        finding.output.clear();
        finding.details =
            vec!["The details are left out, because the secrets to mask cannot be read.".into()];
    }

    for text in [&mut finding.title, &mut finding.output, &mut finding.remedy] {
        *text = mask(text, &secrets.own);
    }
    for text in &mut finding.details {
        *text = mask(text, &secrets.quoted);
    }
}
