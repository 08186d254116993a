//! Removes the quotes of deleted events from findings and incidents.
//!
//! Each `erase` returns whether it has changed anything.

use crate::{
    ChangeEvent, Evidence, Incident, IncidentContext, MonitorFindings, QuotedError, Sentences,
    ServiceVerdict,
};
use synod_masking::Erasure;

fn erase_facts(erasure: &Erasure, facts: &mut [Evidence], errors: &mut [QuotedError]) -> bool {
    let mut has_changed = false;
    for Evidence { owner, quote, rest, .. } in facts {
        has_changed |= erasure.apply_all(&[owner.as_deref().unwrap_or_default()], [quote, rest]);
    }
    for QuotedError { service, message, .. } in errors {
        has_changed |= erasure.apply(&[service], message);
    }
    has_changed
}

impl ServiceVerdict {
    fn erase(&mut self, erasure: &Erasure) -> bool {
        let Sentences { summary, evidence, .. } = &mut self.given;
        erasure.apply_all(&[&self.origin], evidence.iter_mut().chain([summary]))
            | erase_facts(erasure, &mut self.facts, &mut self.errors)
    }
}

impl MonitorFindings {
    /// Returns what they quote, each with the service that has written it.
    pub fn quotes(&self) -> impl Iterator<Item = (&str, &str)> {
        let verdicts = || self.verdicts.iter().chain(&self.inquiries);
        let facts = verdicts().flat_map(|verdict| &verdict.facts).chain(&self.anomalies);
        let errors = verdicts().flat_map(|verdict| &verdict.errors);

        let of_facts = facts.filter_map(|fact| Some((fact.owner.as_deref()?, &*fact.quote)));
        of_facts.chain(errors.map(|error| (&*error.service, &*error.message)))
    }

    pub fn erase(&mut self, erasure: &Erasure) -> bool {
        let mut has_changed = erase_facts(erasure, &mut self.anomalies, &mut []);
        for verdict in self.verdicts.iter_mut().chain(&mut self.inquiries) {
            has_changed |= verdict.erase(erasure);
        }

        let notices = self.untyped_notices.iter_mut().map(|(_, notice)| notice);
        has_changed | erasure.apply_all(&[], notices.chain(&mut self.untyped_anomalies))
    }
}

impl ChangeEvent {
    pub(crate) fn erase(&mut self, erasure: &Erasure) -> bool {
        erasure.apply_all(&[&self.object], &mut self.verdict)
    }
}

impl<C> Incident<C> {
    pub fn erase(&mut self, erasure: &Erasure) -> bool {
        let Incident { node, summary, evidence, context, .. } = self;
        let IncidentContext { change, changes, errors, top_facts, facts, .. } = context;

        let texts = evidence.iter_mut().chain(top_facts).chain([summary]);
        let mut has_changed = erasure.apply_all(&[node], texts);
        for change in change.iter_mut().chain(changes) {
            has_changed |= change.erase(erasure);
        }
        has_changed | erase_facts(erasure, facts, errors)
    }
}
