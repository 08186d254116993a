//! Names the settings of routes that refuse requests, and who has set them.
//!
//! **Invariant**: a password, an allow list or a maintenance opens no incident, because refusing is
//! its purpose. Nor does a rate limit in front of a password, which guessing would trigger.

use crate::EXAMINED_MAX;
use crate::reader::Reader;
use crate::service_signals::{REQUESTS, SERVICE};
use std::collections::BTreeMap;
use synod_api_records::routes::{ROUTES, RouteOptions, RouteTarget};
use synod_diagnose::{Evidence, EvidenceKind, ServiceVerdict};
use synod_diagnose_comparison::PIECES_MIN;
use synod_diagnose_ranker::HOLD_MS_MAX;
use synod_formats::format_age;
use synod_jobs::ReadRange;
use synod_jobs::model::history::{History, Kind};
use synod_metrics::requests::REFUSED;
use synod_promql::quoted;

const WINDOW: &str = "30s";
/// A limit is harmful if it refuses this many requests for each that succeeds.
const HARMFUL_RATIO: f64 = 4.0;

/// The recent refusals of one setting.
#[derive(Clone, Default)]
struct Refusal {
    service: String,
    route: String,
    setting: String,
    count: f64,
    /// The service's successful requests in the same time.
    successes: f64,
    options: RouteOptions,
    /// Who has set it, and how many ms ago, if the history says so.
    change: Option<(String, u64)>,
}

impl Refusal {
    /// Returns `None` if the route no longer has the setting.
    fn subject(&self) -> Option<String> {
        let name = match self.setting.as_str() {
            "rate_limit" => format!("rate limit {}", self.options.rate_limit.as_ref()?),
            "basic_auth" if !self.options.basic_auth.is_empty() => "password".into(),
            "max_body" if self.options.max_body.is_some() => "limit on bodies".into(),
            "allow" if !self.options.allow.is_empty() => "allow list".into(),
            "maintenance" if self.options.maintenance_s.is_some() => "maintenance".into(),
            _ => return None,
        };
        Some(format!("the {name} of the route {}", self.route))
    }

    fn describe(&self, kind: EvidenceKind, subject: &str) -> Evidence {
        let Refusal { service, count, .. } = self;
        let mut words =
            format!("{subject} has refused {count:.0} requests to {service} in {WINDOW}");
        if let Some((author, age_ms)) = &self.change {
            words += &format!("; {author} set it {} ago", format_age(*age_ms));
        }

        Evidence::new(kind, service, words)
    }

    /// A limit that has stood for a day is what its owner wants.
    fn is_harmful(&self) -> bool {
        self.setting == "rate_limit"
            && self.options.basic_auth.is_empty()
            && self.count >= HARMFUL_RATIO * self.successes
            && self.change.as_ref().is_some_and(|(_, age_ms)| *age_ms < HOLD_MS_MAX)
    }

    fn verdict(&self, subject: &str, since_ms: u64) -> ServiceVerdict {
        let service = &self.service;
        let impact = format!("most requests to {service} get the status 429 from the balancer");
        let harm = Evidence::new(EvidenceKind::Refusals, service, impact).since(since_ms);

        let command = synod_advice::route_unset_limit(&self.route, service);
        let remedy = format!("raise the limit, or remove it with {command}");
        let cause = self.describe(EvidenceKind::Obstacle, subject).with_remedy(remedy);

        ServiceVerdict {
            origin: service.clone(),
            is_probable: true,
            affected: vec![service.clone()],
            since_ms,
            headline: format!("Requests to {service} are refused by {subject}"),
            facts: vec![harm, cause],
            fingerprint: [(subject.to_owned(), 1)].into(),
            is_refusal: true,
            ..ServiceVerdict::default()
        }
    }

    /// Reads the route's options, and their history.
    fn look_up(&mut self, read: ReadRange<'_>, now_ms: u64) -> Result<(), String> {
        let key = format!("{ROUTES}{}", self.route);
        let end = format!("{key}\0");
        let stored = read(key.into(), end.into(), 0).map_err(|e| e.to_string())?;
        let Some((key, entry)) = stored.first_key_value() else { return Ok(()) };
        let target: RouteTarget = synod_facts::decode(key, &entry.value)?;
        if target.service != self.service {
            return Ok(());
        }

        let history = History::of_route(read, &self.route).map_err(|e| e.to_string())?;
        let field = if self.setting == "maintenance" { "maintenance_s" } else { &self.setting };
        let last = history.last_setting(Kind::Route, &self.route, field);
        self.change =
            last.map(|entry| (entry.author.to_string(), now_ms.saturating_sub(entry.at_ms)));
        self.options = target.options;
        Ok(())
    }
}

fn measure(reader: &Reader<'_>) -> Vec<Refusal> {
    let sums = format!("sum by ({SERVICE}, route, setting) (increase({REFUSED}[{WINDOW}]))");
    let mut refusals = Vec::new();
    for (labels, count) in reader.query(&format!("topk({EXAMINED_MAX}, {sums} > {PIECES_MIN})")) {
        let service = labels.get(SERVICE);
        let served =
            format!(r#"{REQUESTS}{{{SERVICE}={}, code_class=~"2xx|3xx"}}"#, quoted(service));
        let served = reader.query(&format!("increase({served}[{WINDOW}])"));

        refusals.push(Refusal {
            service: service.into(),
            route: labels.get("route").into(),
            setting: labels.get("setting").into(),
            count,
            successes: served.iter().map(|(_, count)| count).sum(),
            ..Refusal::default()
        });
    }
    refusals
}

/// The start of each service's verdict.
#[derive(Default)]
pub(crate) struct Refusals(BTreeMap<String, u64>);

impl Refusals {
    /// Returns a verdict or an anomaly for each setting that refuses requests. A service that is in
    /// one of the `others` gets no second verdict.
    pub fn find(
        &mut self,
        reader: &Reader<'_>,
        read: ReadRange<'_>,
        others: &[ServiceVerdict],
    ) -> (Vec<ServiceVerdict>, Vec<Evidence>) {
        let known = std::mem::take(&mut self.0);
        let mut verdicts = Vec::<ServiceVerdict>::new();
        let mut anomalies = Vec::new();

        for mut refusal in measure(reader) {
            let result = refusal.look_up(read, reader.now_ms);
            reader.or_report(result, &format!("the route {}", refusal.route));
            let Some(subject) = refusal.subject() else { continue };

            let service = &refusal.service;
            let has_verdict =
                others.iter().chain(&verdicts).any(|verdict| verdict.involves(service));
            if has_verdict || !refusal.is_harmful() {
                anomalies.push(refusal.describe(EvidenceKind::Context, &subject));
                continue;
            }

            let since_ms = known.get(service).copied().unwrap_or(reader.now_ms);
            self.0.insert(service.clone(), since_ms);
            verdicts.push(refusal.verdict(&subject, since_ms));
        }
        (verdicts, anomalies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_limit_that_refuses_most_visitors_is_harmful() {
        let limit = Refusal {
            setting: "rate_limit".into(),
            count: 40.0,
            change: Some(("ann".into(), 60_000)),
            ..Refusal::default()
        };
        assert!(limit.is_harmful());

        let options = RouteOptions { basic_auth: vec!["ann:x".into()], ..RouteOptions::default() };
        for harmless in [
            Refusal { options, ..limit.clone() },
            Refusal { successes: 11.0, ..limit.clone() },
            Refusal { setting: "allow".into(), ..limit.clone() },
            Refusal { change: Some(("ann".into(), HOLD_MS_MAX)), ..limit.clone() },
        ] {
            assert!(!harmless.is_harmful());
        }
    }
}
