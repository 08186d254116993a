//! Reports the availability of routes: what is stored, and what the series have gained since.

use crate::accounts::{self, ACCOUNTS_MAX, OVERLAP_MS, RouteId, SLICE_MS};
use crate::{Service, unavailable};
use std::collections::BTreeMap;
use std::sync::Arc;
use synod_api_records::availability::{Objective, ROUTE_BYTES_MAX, Report, RouteReport};
use synod_api_records::routes::{ROUTES, StoredRoutes};
use synod_facts::Error;
use synod_kv_coordination::{Principal, prefix_range};

impl Service {
    /// Returns the routes of requests, each with its objective. Blocks.
    pub(crate) fn objectives(&self) -> Result<BTreeMap<RouteId, Option<String>>, Error> {
        let pairs = self.store.page(&prefix_range(ROUTES.as_bytes()))?;
        let routes =
            StoredRoutes::new(&mut pairs.iter().map(|pair| (&pair.key[..], &pair.value[..])));

        let of_requests =
            routes.readable.into_iter().filter(|(_, target)| !target.options.passthrough);
        let objectives = of_requests.map(|(mut route, target)| {
            route.truncate(route.floor_char_boundary(ROUTE_BYTES_MAX));
            ((target.service, route), target.options.objective)
        });
        Ok(objectives.collect())
    }

    /// Returns the report on the routes that a caller may see, perhaps only on those of one application.
    pub(crate) async fn availability(
        self: &Arc<Self>,
        caller: &Principal,
        application: Option<String>,
    ) -> Result<Report, Error> {
        let viewers = &self.config.viewers;
        let viewer = viewers.of(caller).await;
        let owners = viewers.owners().await.ok_or_else(|| unavailable("cannot read the jobs"))?;

        let own_since_ms = move |service: &str| {
            if application.is_some() && owners.get(service) != application.as_ref() {
                return None;
            }
            match viewer.reads_all_series {
                true => Some(0),
                false => viewer.audience.own_since_ms.get(service).copied(),
            }
        };
        self.run_blocking(move |service| service.report(&own_since_ms)).await
    }

    /// `own_since_ms` returns the time from which a service's requests may be shown, if any may. Blocks.
    fn report(&self, own_since_ms: &dyn Fn(&str) -> Option<u64>) -> Result<Report, Error> {
        let now_ms = synod_clock::now_ms();
        let is_wanted = |service: &str| own_since_ms(service).is_some();

        // The accounts are at least as new as a time that was read before them.
        let until_ms = self.read_until_ms(now_ms)?;
        let mut accounts = self.accounts(is_wanted)?;
        let mut warnings = Vec::new();

        let oldest_ms = now_ms.saturating_sub(SLICE_MS);
        let from_ms = until_ms.unwrap_or(0).max(oldest_ms).saturating_sub(OVERLAP_MS);
        let latest = match self.config.monitor.as_ref().filter(|monitor| monitor.is_ready()) {
            Some(monitor) => accounts::matchers(&[])
                .and_then(|matchers| monitor.select_in_cluster(&matchers, (from_ms, now_ms))),
            None => Err("this node's monitor does not run".into()),
        };
        match latest {
            Ok(mut series) => {
                if !series.is_empty() && until_ms.is_some_and(|ms| ms < oldest_ms) {
                    warnings.push("the latest requests are not stored yet, so some may be missing or on a later day".into());
                }
                series.retain(|series| is_wanted(series.labels.get("service")));
                accounts::add(&mut accounts, series);
            }
            Err(reason) => warnings.push(format!("the last 15 minutes may be missing: {reason}")),
        }
        if accounts.len() >= ACCOUNTS_MAX {
            warnings.push(format!("new routes are not recorded: the limit is {ACCOUNTS_MAX}"));
        }

        let objectives = self.objectives()?;
        let unused = objectives.keys().filter(|id| !accounts.contains_key(*id));
        let mut routes = Vec::new();
        for id @ (service, route) in accounts.keys().chain(unused) {
            let Some(since_ms) = own_since_ms(service) else { continue };
            let Some(account) =
                accounts.get(id).map_or(Some(Default::default()), |it| it.account.clone())
            else {
                warnings.push(format!("the record of a route to {service} cannot be read"));
                continue;
            };

            let objective = objectives.get(id).cloned().flatten();
            let parsed = objective.as_deref().and_then(|text| Objective::parse(text).ok());
            let report = RouteReport {
                route: route.clone(),
                service: service.clone(),
                is_past: !objectives.contains_key(id),
                objective,
                ..account.report(parsed, since_ms, now_ms)
            };

            // Even the name of an earlier owner's route is not for the caller.
            let has_requests = !report.months.is_empty() || !report.days.is_empty();
            routes.extend((has_requests || !report.is_past).then_some(report));
        }

        routes.sort_by(|a, b| (a.is_past, &a.route).cmp(&(b.is_past, &b.route)));
        Ok(Report { routes, warnings })
    }
}
