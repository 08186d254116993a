//! Selects the services whose evidence is gathered before they have a verdict. A probe or a balancer
//! notices a failing site long before its few visitors' requests can be ranked.
//!
//! **Invariant**: an inquiry opens no incident, and hides no anomaly.

use crate::conclusion::{Harm, HarmKind};
use crate::ranking::Reader;
use crate::service_signals::{REQUESTS, SERVICE};
use std::collections::{BTreeMap, BTreeSet};

const INQUIRIES_MAX: usize = 20;
/// An instance is examined if it fails this share of its requests.
const FAILED_SHARE_MIN: f64 = 0.2;

#[derive(Default)]
pub(crate) struct Inquiries {
    /// The services whose probes fail.
    pub failing_sites: BTreeSet<String>,
    since_ms: BTreeMap<String, u64>,
}

impl Inquiries {
    /// Runs a round, and returns a harm for each service to examine.
    pub fn observe(&mut self, reader: &mut Reader<'_>) -> Vec<Harm> {
        let [failed, all] = ["5xx", ".*"].map(|class| {
            let requests = format!(r#"{REQUESTS}{{protocol="", code_class=~"{class}"}}"#);
            format!("sum by ({SERVICE}, task) (increase({requests}[30s]))")
        });
        let rows =
            reader.query(&format!("count by ({SERVICE}) ({failed} > {FAILED_SHARE_MIN} * {all})"));
        let others = rows.iter().map(|(labels, _)| labels.get(SERVICE).to_owned());
        let known = std::mem::take(&mut self.since_ms);
        for service in self.failing_sites.iter().cloned().chain(others).take(INQUIRIES_MAX) {
            let since_ms = known.get(&service).copied().unwrap_or(reader.at_ms);
            self.since_ms.insert(service, since_ms);
        }
        let harm = |(service, since_ms): (&String, &u64)| Harm {
            kind: HarmKind::Inquiry,
            service: service.clone(),
            since_ms: *since_ms,
            description: format!("requests to {service} fail"),
        };
        self.since_ms.iter().map(harm).collect()
    }
}
