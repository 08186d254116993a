//! Reports a proxy's load to the cluster. Autoscaling uses open requests and latency, and errors
//! trigger the rollback of a rollout. The diagnosis uses the results of its probes.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use synod_client::{Change, Client, Error, SessionOptions};
use synod_diagnose::{EXPOSED_PROXIES, PROBE_REPORTS, ProbeReport};
use synod_jobs::model::releases::PortReport;
use synod_jobs::{BalancerLoad, Latency, RequestCounts};
use synod_proxy::{Catalog, Traffic};
use tokio::sync::watch;

/// Sampling interval and number of samples kept.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const SAMPLES_MAX: usize = 60;
/// Samples in the latency window, and the minimum number of responses in it.
const LATENCY_SAMPLES: usize = 30;
const RESPONSES_MIN: u64 = 20;
/// Number of samples between reports: normally (if the load changed), and while requests fail
/// during a rollout.
const REPORT_EVERY_SAMPLES: usize = 10;
const ERROR_REPORT_SAMPLES: usize = 2;
/// Minimum errors to report an instance as failing. The balancer ejects an instance after this many
/// in a row.
const ERRORS_MIN: u64 = 5;
/// Maximum failing instances reported per service.
const FAILING_MAX: usize = 5;
/// Relative change below which no report is sent.
const TOLERANCE: f64 = 0.05;
/// Time for which the cluster keeps the report of an unresponsive proxy.
const TTL: Duration = Duration::from_secs(15);
/// Retry delays after the cluster was unreachable, and after it rejected a report.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const DENIED_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Maximum services per report, preferring those with the most open requests.
const SERVICES_MAX: usize = 1_000;

/// Recent samples, each with the duration that it covers.
#[derive(Default)]
struct Samples(VecDeque<(Duration, BTreeMap<String, Traffic>)>);

fn round_to_hundredths(number: f64) -> f64 {
    (number * 100.0).round() / 100.0
}

impl Samples {
    fn push(&mut self, duration: Duration, traffic: BTreeMap<String, Traffic>) {
        self.0.push_back((duration, traffic));
        if self.0.len() > SAMPLES_MAX {
            self.0.pop_front();
        }
    }

    /// Returns whether a request failed during a rollout in the last `samples` samples.
    fn has_errors(&self, samples: usize) -> bool {
        let recent = self.0.iter().rev().take(samples).flat_map(|(_, recent)| recent.values());
        recent.flat_map(|traffic| traffic.versions.values()).any(|(_, failed)| *failed > 0)
    }

    fn load(&self) -> BalancerLoad {
        let mut sums: BTreeMap<&String, u64> = BTreeMap::new();
        for (service, traffic) in self.0.iter().flat_map(|(_, by_service)| by_service) {
            *sums.entry(service).or_default() += u64::from(traffic.open);
        }
        let mut sums: Vec<_> = sums.into_iter().collect();
        sums.sort_by_key(|(_, sum)| std::cmp::Reverse(*sum));
        let mut load = BalancerLoad::default();
        for (service, sum) in sums.into_iter().take(SERVICES_MAX) {
            let mean = round_to_hundredths(sum as f64 / self.0.len() as f64);
            load.in_flight.extend((sum > 0).then(|| (service.clone(), mean)));
            load.latency.extend(self.latency(service).map(|seen| (service.clone(), seen)));
            let failing = self.failing(service);
            load.failing.extend((!failing.is_empty()).then(|| (service.clone(), failing)));
            let samples = self.0.iter().filter_map(|(_, by_service)| by_service.get(service));
            for (&version, &(requests, failed)) in samples.flat_map(|traffic| &traffic.versions) {
                let sum =
                    load.responses.entry(service.clone()).or_default().entry(version).or_default();
                *sum = sum.plus(RequestCounts { requests, failed });
            }
        }
        load
    }

    fn failing(&self, service: &str) -> BTreeMap<String, RequestCounts> {
        let mut sums: BTreeMap<&String, RequestCounts> = BTreeMap::new();
        let samples = self.0.iter().filter_map(|(_, by_service)| by_service.get(service));
        for (instance, &(requests, failed)) in samples.flat_map(|traffic| &traffic.instances) {
            let sum = sums.entry(instance).or_default();
            *sum = sum.plus(RequestCounts { requests, failed });
        }
        // A request counts when it begins and its failure when it ends, so the window can hold
        // failures of requests that began before it.
        sums.values_mut().for_each(|sum| sum.requests = sum.requests.max(sum.failed));
        sums.retain(|_, sum| sum.failed >= ERRORS_MIN && sum.failed * 2 > sum.requests);
        sums.into_iter().take(FAILING_MAX).map(|(name, sum)| (name.clone(), sum)).collect()
    }

    fn latency(&self, service: &str) -> Option<Latency> {
        let window = || self.0.iter().rev().take(LATENCY_SAMPLES);
        let samples = window().filter_map(|(_, by_service)| by_service.get(service));
        let mut latencies: Vec<(&u64, &u64)> =
            samples.flat_map(|traffic| &traffic.latencies).collect();
        latencies.sort_unstable();
        let responses: u64 = latencies.iter().map(|(_, count)| **count).sum();
        let mut cumulative = 0;
        let (us, _) =
            latencies.into_iter().filter(|_| responses >= RESPONSES_MIN).find(|(_, count)| {
                cumulative += **count;
                cumulative * 100 >= responses * 95
            })?;
        let seconds = window().map(|(time, _)| time.as_secs_f64()).sum::<f64>();
        let p95_ms = *us as f64 / 1e3;
        let per_s = responses as f64 / seconds;
        Some(Latency { p95_ms: round_to_hundredths(p95_ms), per_s: round_to_hundredths(per_s) })
    }
}

fn has_changed(old: &BalancerLoad, new: &BalancerLoad) -> bool {
    let differs = |before: f64, now: f64| (now - before).abs() > TOLERANCE * before.max(1.0);
    let latency_differs = |(before, now): (&Latency, &Latency)| {
        differs(before.p95_ms, now.p95_ms) || differs(before.per_s, now.per_s)
    };
    old.responses != new.responses
        || old.failing != new.failing
        || old.in_flight.keys().ne(new.in_flight.keys())
        || old
            .in_flight
            .values()
            .zip(new.in_flight.values())
            .any(|(before, now)| differs(*before, *now))
        || old.latency.keys().ne(new.latency.keys())
        || old.latency.values().zip(new.latency.values()).any(latency_differs)
}

/// What a proxy says about itself.
#[derive(Clone, Copy)]
pub(crate) struct Balancer<'a> {
    /// Its listen address.
    pub name: &'a str,
    /// An address that `synod doctor` should warn about.
    pub exposed: Option<SocketAddr>,
    pub probes: &'a watch::Sender<ProbeReport>,
    /// Its machine and its public listeners.
    pub ports: &'a PortReport,
}

/// Reports load and probes for as long as the future is polled.
pub(crate) async fn report_load(client: &Client, catalog: &Catalog, balancer: Balancer<'_>) {
    let mut samples = Samples::default();
    let mut refused = false;
    loop {
        let delay = match report_in_session(client, catalog, balancer, &mut samples).await {
            Error::Refused(reason) => {
                if !std::mem::replace(&mut refused, true) {
                    tracing::warn!(
                        target: "synod::proxy",
                        error = %reason,
                        "cannot report in-flight requests; request-based autoscaling will not work"
                    );
                }
                DENIED_RETRY_DELAY
            }
            _ => RETRY_DELAY,
        };
        tokio::time::sleep(delay).await;
    }
}

/// Stores each new report of the probes, and returns the error that ends that.
async fn report_probes(
    client: &Client,
    probes: &watch::Sender<ProbeReport>,
    session: i64,
) -> Error {
    let mut reports = probes.subscribe();
    loop {
        let report = serde_json::json!(*reports.borrow_and_update()).to_string();
        let put = Change::Put(format!("{PROBE_REPORTS}{session}"), report.into(), session);
        if let Err(e) = client.write_if(Vec::new(), vec![put], None).await {
            return e;
        }
        // `probes` keeps the channel open.
        let _ = reports.changed().await;
    }
}

/// Reports within one session, and returns the error that ended it.
async fn report_in_session(
    client: &Client,
    catalog: &Catalog,
    Balancer { name, exposed, probes, ports }: Balancer<'_>,
    samples: &mut Samples,
) -> Error {
    let options = SessionOptions { ttl: TTL, ..SessionOptions::named(&format!("proxy {name}")) };
    let session = match client.open_session(options).await {
        Ok(session) => session,
        Err(e) => return e,
    };
    session.align_renewals();

    if let Some(address) = exposed {
        let key = format!("{EXPOSED_PROXIES}{}", session.id());
        let put = Change::Put(key, address.to_string().into(), session.id());
        match client.write_if(Vec::new(), vec![put], None).await {
            // The proxy's user may still be permitted to report load.
            Ok(_) | Err(Error::Refused(_)) => {}
            Err(e) => return e,
        }
    }
    tokio::select! {
        error = report_probes(client, probes, session.id()) => error,
        error = report_samples(client, catalog, name, session.id(), samples) => error,
        error = crate::proxy_ports::report(client, catalog, ports, session.id()), if ports.http.is_some() => error,
        () = session.over() => Error::SessionOver,
    }
}

/// Stores the load whenever it has changed, and returns the error that ends that.
async fn report_samples(
    client: &Client,
    catalog: &Catalog,
    name: &str,
    session: i64,
    samples: &mut Samples,
) -> Error {
    // Discard traffic counted without a session, since its time span is unknown.
    catalog.traffic();
    let mut reported = None;
    let mut counted = Instant::now();
    loop {
        for number in 1..=REPORT_EVERY_SAMPLES {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            let last = std::mem::replace(&mut counted, Instant::now());
            samples.push(counted - last, catalog.traffic());
            if number >= ERROR_REPORT_SAMPLES && samples.has_errors(number) {
                break;
            }
        }
        let load = samples.load();
        if reported.as_ref().is_some_and(|reported| !has_changed(reported, &load)) {
            continue;
        }
        // Proxies in different networks may share a listen address.
        let name = format!("{name}/{session}");
        match synod_jobs::publish_load(client, &name, &load, session).await {
            Ok(()) => reported = Some(load),
            Err(e) => return e,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(times: usize, samples: &mut Samples, traffic: &Traffic) {
        (0..times)
            .for_each(|_| samples.push(SAMPLE_INTERVAL, [("web".into(), traffic.clone())].into()));
    }

    #[test]
    fn means_cover_the_last_thirty_seconds() {
        let mut all = Samples::default();
        let open = |open| Traffic { open, ..Traffic::default() };
        counts(SAMPLES_MAX, &mut all, &open(9));
        counts(SAMPLES_MAX / 2, &mut all, &open(3));
        let load = all.load();
        assert_eq!(load.in_flight["web"], 6.0);
        let with_mean =
            |mean| BalancerLoad { in_flight: [("web".into(), mean)].into(), ..load.clone() };
        assert!(!has_changed(&load, &with_mean(6.2)) && has_changed(&load, &with_mean(7.0)));
        assert!(has_changed(&load, &BalancerLoad::default()));
        (0..SAMPLES_MAX).for_each(|_| all.push(SAMPLE_INTERVAL, BTreeMap::new()));
        assert_eq!(all.load(), BalancerLoad::default());
    }

    #[test]
    fn latency_is_the_95th_percentile() {
        let took = |slow| Traffic {
            latencies: [(1_000, 19), (80_000, slow)].into(),
            ..Traffic::default()
        };
        let mut samples = Samples::default();
        counts(1, &mut samples, &took(0));
        assert_eq!(samples.latency("web"), None, "too few answers");
        counts(SAMPLES_MAX, &mut samples, &took(1));
        assert_eq!(samples.load().latency["web"], Latency { p95_ms: 1.0, per_s: 40.0 });
        counts(1, &mut samples, &took(2));
        assert_eq!(samples.load().latency["web"].p95_ms, 80.0);
    }

    #[test]
    fn instance_fails_when_most_responses_are_errors() {
        let instances = [("some", (9, 1)), ("most", (2, 2)), ("few", (0, 0))];
        let instances = instances.map(|(name, samples)| (name.to_owned(), samples)).into();
        let mut all = Samples::default();
        let traffic = Traffic { instances, ..Traffic::default() };
        counts(2, &mut all, &traffic);
        assert_eq!(all.load().failing, [].into());
        counts(8, &mut all, &traffic);
        let most_counts = RequestCounts { requests: 20, failed: 20 };
        assert_eq!(all.load().failing["web"], [("most".into(), most_counts)].into());
    }

    #[test]
    fn responses_are_summed_by_version() {
        let make_traffic = |failed| Traffic {
            versions: [(1, (6, 0)), (2, (2, failed))].into(),
            ..Traffic::default()
        };
        let mut samples = Samples::default();
        counts(3, &mut samples, &make_traffic(1));
        counts(2, &mut samples, &make_traffic(0));
        assert!(samples.has_errors(3) && !samples.has_errors(2));
        let responses = |requests, failed| RequestCounts { requests, failed };
        assert_eq!(
            samples.load().responses["web"],
            [(1, responses(30, 0)), (2, responses(10, 3))].into()
        );
    }
}
