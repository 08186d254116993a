//! Counts the requests that a route's settings refuse. They say nothing about the service's health,
//! so they have their own series.

use super::Gate;
use crate::admin::exposition::escape_label;
use crate::error::ProxyError;
use crate::route_table::RouteTable;
use synod_metrics::requests::REFUSED;
use synod_metrics::{Family, Format, MetricsPage, counter};

const FAMILY: &[Family] = &[counter(REFUSED, "Requests that a setting of their route refused.")];
const SERIES_MAX: usize = 500;

/// A setting that makes the balancer answer in the service's place.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Setting {
    Allow,
    RateLimit,
    BasicAuth,
    Maintenance,
    MaxBody,
}

impl Setting {
    /// Returns its name in `x-synod`.
    pub fn name(self) -> &'static str {
        match self {
            Setting::Allow => "allow",
            Setting::RateLimit => "rate_limit",
            Setting::BasicAuth => "basic_auth",
            Setting::Maintenance => "maintenance",
            Setting::MaxBody => "max_body",
        }
    }
}

impl Gate {
    /// Counts and labels a refusal.
    pub(super) fn refuse(&self, setting: Setting, mut error: ProxyError) -> ProxyError {
        self.refusals[setting as usize].inc();
        error.refused_by = Some(setting);
        error
    }

    fn settings(&self) -> [Option<Setting>; 5] {
        [
            self.allowed.is_some().then_some(Setting::Allow),
            self.limiter.is_some().then_some(Setting::RateLimit),
            self.passwords.is_some().then_some(Setting::BasicAuth),
            self.maintenance.is_some().then_some(Setting::Maintenance),
            self.max_body.is_some().then_some(Setting::MaxBody),
        ]
    }
}

/// Renders the counters in the Prometheus text format. `rate` needs the zeros too.
pub(crate) fn render_refusals(routes: &RouteTable) -> String {
    let mut samples = Vec::new();
    for (route, rule) in routes.iter().filter(|(_, rule)| !rule.target.options.passthrough) {
        let Some(gate) = &rule.gate else { continue };
        let service = escape_label(&rule.target.service);
        let route = escape_label(route);

        for setting in gate.settings().into_iter().flatten() {
            let name = setting.name();
            let labels = format!(r#"service="{service}",route="{route}",setting="{name}""#);
            samples.push((labels, gate.refusals[setting as usize].get()));
        }
    }
    if samples.is_empty() {
        return String::new();
    }

    samples.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    samples.truncate(SERIES_MAX);

    let mut page = MetricsPage::new(Format::Text);
    page.describe(FAMILY);
    page.samples(REFUSED, samples);
    page.into_text()
}
