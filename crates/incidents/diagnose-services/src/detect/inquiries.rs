//! Selects the services whose evidence is gathered before they have a verdict. A probe or a balancer
//! notices a failing site long before its few visitors' requests prove anything.
//!
//! **Invariant**: an inquiry opens no incident, and hides no anomaly.

use super::{Harm, HarmKind};
use crate::reader::Reader;
use crate::service_signals::{FAILED_SHARE, REQUESTS, SERVICE};
use std::collections::{BTreeMap, BTreeSet};
use synod_diagnose_comparison::{LEAD_MS, PIECES_MIN};

const INQUIRIES_MAX: usize = 20;

/// The start of each inquiry.
#[derive(Default)]
pub(super) struct Inquiries(BTreeMap<String, u64>);

impl Inquiries {
    /// Returns a harm for each service whose probes fail, or that has a failing instance.
    pub fn find(&mut self, reader: &Reader<'_>, failing_sites: &BTreeSet<String>) -> Vec<Harm> {
        let [failed, all] = ["5xx", ".*"].map(|class| {
            let requests = format!(r#"{REQUESTS}{{protocol="", code_class=~"{class}"}}"#);
            format!("sum by ({SERVICE}, task) (increase({requests}[{LEAD_MS}ms]))")
        });
        let share = PIECES_MIN * FAILED_SHARE;
        let rows = reader.query(&format!("count by ({SERVICE}) ({failed} > {share} * {all})"));
        let others = rows.iter().map(|(labels, _)| labels.get(SERVICE).to_owned());

        let known = std::mem::take(&mut self.0);
        for service in failing_sites.iter().cloned().chain(others).take(INQUIRIES_MAX) {
            let since_ms = known.get(&service).copied().unwrap_or(reader.now_ms);
            self.0.insert(service, since_ms);
        }

        let harm = |(service, since_ms): (&String, &u64)| {
            Harm::new(HarmKind::Inquiry, service, *since_ms, format!("requests to {service} fail"))
        };
        self.0.iter().map(harm).collect()
    }
}
