//! The top-level `x-synod` settings that name rule files and dashboards, and the ports that may serve
//! metrics.

use crate::canonical::Origin;
use crate::findings::Section;
use crate::{Findings, Input, Service};
use std::collections::BTreeMap;
use std::path::Path;
use synod_jobs_records::RELAY_PORT;

/// Each setting, and the kind of its documents.
const KINDS: [(&str, &str); 3] =
    [("rules", "rules"), ("log_rules", "log-rules"), ("dashboards", "dashboard")];

/// Names a document after its file: `alerts/Orders_v2.yml` is `orders-v2`.
fn name_of(path: &str) -> String {
    let stem = Path::new(path).file_stem().unwrap_or_default().to_string_lossy();
    let words = stem.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    Vec::from_iter(words).join("-").to_ascii_lowercase()
}

/// Reads the files, by `KIND/NAME`. The cluster checks their content.
pub(crate) fn read_documents(
    section: &mut Section,
    (input, origin): (&Input<'_>, Origin<'_>),
    findings: &mut Findings,
) -> BTreeMap<String, String> {
    let mut documents = BTreeMap::new();

    for (key, kind) in KINDS {
        let setting = section.path_of(key);
        for path in section.strings(key, findings) {
            let text = crate::route_files::read_text(&origin.resolve(&path), input);
            let Some(text) = findings.check(&setting, text) else { continue };

            let name = name_of(&path);
            if documents.insert(format!("{kind}/{name}"), text).is_some() {
                findings.refuse(&setting, format!("two files would be named {name}: rename one"));
            }
        }
    }
    documents
}

impl Service {
    /// Returns the lowest port in `expose`, unless the service has a published or routed port.
    pub(crate) fn metrics_port(&self) -> Option<u16> {
        let has_port = self.job.extras.ports.iter().any(|port| port.name != RELAY_PORT);
        self.routing.exposed.first().copied().filter(|_| self.job.is_service && !has_port)
    }
}
