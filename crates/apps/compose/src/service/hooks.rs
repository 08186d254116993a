//! `post_start` and `pre_stop`.

use super::{assignments, words};
use crate::Findings;
use crate::findings::Section;
use crate::syntax::scalar;
use synod_jobs_records::Hook;

/// Reads the hooks under `key`.
pub(super) fn read(service: &mut Section, key: &str, findings: &mut Findings) -> Vec<Hook> {
    let path = service.path_of(key);
    let mut hooks = Vec::new();

    for entry in service.list(key) {
        let mut entry = Section::new(path.clone(), entry, findings);
        entry.drop_empty(&["user", "working_dir"]);

        let variables = entry.parse("environment", findings, assignments).unwrap_or_default();
        let variables = variables.into_iter().filter_map(|(name, value)| Some((name, value?)));
        hooks.push(Hook {
            command: words(&mut entry, "command", findings).unwrap_or_default(),
            user: entry.parse("user", findings, scalar),
            working_dir: entry.parse("working_dir", findings, scalar),
            environment: variables.collect(),
        });

        if entry.flag("privileged", findings) {
            let message = "the hook gets only its container's capabilities; `cap_add` adds to them";
            findings.ignore(&entry.path_of("privileged"), message);
        }
        entry.finish(&[], findings);
    }
    hooks
}
