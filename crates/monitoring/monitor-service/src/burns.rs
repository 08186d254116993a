//! Every node's loop that measures how fast the routes spend their error budgets. It reads only the
//! node's own replica and series, so objectives alert without a quorum.

use crate::accounts::{OVERLAP_MS, RouteId, matchers};
use crate::{Service, unavailable};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_api_records::availability::Objective;
use synod_availability::{Burn, WINDOW_MS_MAX};
use synod_facts::Error;
use synod_http::Router;
use synod_metrics::{Family, MetricsPage, gauge};
use synod_monitor::Monitor;
use synod_promql::{SeriesSource, quoted};

const INTERVAL: Duration = Duration::from_secs(10);

const RATE: &str = "synod_route_burn_rate";
const ALARMING_RATE: &str = "synod_route_alarming_burn_rate";
/// The metric families of objectives.
pub const METRICS: &[Family] = &[
    gauge(
        RATE,
        "For a route with an objective: the share of bad requests in the last hour, as a multiple of the allowed one.",
    ),
    gauge(
        ALARMING_RATE,
        "That multiple in the last hour or six hours, only while it calls for an alert.",
    ),
];

/// Each burn with the time up to which it has read the series.
type Burns = BTreeMap<RouteId, (Burn, u64)>;
/// The labels of each route, with its rate, and its alarming one.
type Rates = Vec<(String, f64, Option<f64>)>;

/// Blocks.
fn measure(service: &Service, monitor: &Monitor, burns: &mut Burns) -> Result<Rates, Error> {
    let now_ms = synod_clock::now_ms();
    let objectives = service.objectives()?;
    burns.retain(|id, _| objectives.get(id).is_some_and(Option::is_some));

    let mut rates = Rates::new();
    for (id @ (service, route), objective) in &objectives {
        let Some(Ok(objective)) = objective.as_deref().map(Objective::parse) else { continue };

        let oldest_ms = now_ms.saturating_sub(WINDOW_MS_MAX);
        let (burn, read_ms) =
            burns.entry(id.clone()).or_insert_with(|| (Burn::new(oldest_ms), oldest_ms));
        let from_ms = (*read_ms).clamp(oldest_ms, now_ms).saturating_sub(OVERLAP_MS);

        let series = matchers(&[("service", service), ("route", route)])
            .and_then(|matchers| monitor.select(&matchers, from_ms as i64, now_ms as i64));
        burn.read(&series.map_err(unavailable)?, now_ms);
        *read_ms = now_ms;

        let labels = format!("service={},route={}", quoted(service), quoted(route));
        rates.push((labels, burn.rate(objective, now_ms), burn.alarming_rate(objective, now_ms)));
    }
    Ok(rates)
}

fn write_metrics(rates: &Rates, page: &mut MetricsPage) {
    if !rates.is_empty() {
        page.describe(METRICS);
        page.samples(RATE, rates.iter().map(|(labels, rate, _)| (labels, rate)));
        page.samples(
            ALARMING_RATE,
            rates.iter().filter_map(|(labels, _, rate)| Some((labels, (*rate)?))),
        );
    }
}

pub(crate) fn start(router: &Router, service: Arc<Service>, monitor: Monitor) {
    let latest = Arc::<Mutex<Rates>>::default();
    let shown = latest.clone();
    router.register_metrics(move |page| {
        write_metrics(&shown.lock().unwrap_or_else(PoisonError::into_inner), page);
    });

    synod_task::spawn(async move {
        let mut burns = Burns::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            if !monitor.is_ready() {
                continue;
            }

            let (monitor, mut kept) = (monitor.clone(), std::mem::take(&mut burns));
            let round =
                service.run_blocking(move |it| Ok((measure(it, &monitor, &mut kept)?, kept)));

            // A failed reading must not end an alert, so the last rates stay.
            match round.await {
                Ok(done) => (*latest.lock().unwrap_or_else(PoisonError::into_inner), burns) = done,
                Err(error) => tracing::warn!(%error, "cannot measure the objectives; will retry"),
            }
        }
    });
}
