//! Runs whole rounds on made-up series. Times are seconds, and a fault begins at [`ONSET`].

mod detection;
mod evidence;
mod origins;

use crate::jobs::JobFacts;
use crate::reader::Reader;
use crate::round::State;
use crate::service_signals::{CALLER, LOGGED_ERRORS, REQUEST_SECONDS, REQUESTS, SERVICE, THREADS};
use crate::trace::Round;
use std::ops::Range;
use synod_diagnose::{MonitorFindings, ServiceVerdict};
use synod_diagnose_ranker::ROUND_MS;
use synod_jobs::digest::NodeDigest;
use synod_jobs::logs::ErrorExample;
use synod_promql::{Labels, Matcher, NAME, Sample, Series, SeriesSource, all_match};

const ONSET: u64 = 4_000;
/// The services start five minutes before it.
const ALWAYS: Range<u64> = ONSET - 300..u64::MAX;
const CALM: Range<u64> = ALWAYS.start..ONSET;
const FAULT: Range<u64> = ONSET..u64::MAX;

type Value = Box<dyn Fn(u64) -> f64>;

#[derive(Default)]
struct World {
    series: Vec<(Labels, Value)>,
    round: Round,
}

impl SeriesSource for World {
    fn select(&self, matchers: &[Matcher], from: i64, to: i64) -> Result<Vec<Series>, String> {
        let series = |(labels, value): &(Labels, Value)| {
            let times =
                (ALWAYS.start.max(from.max(0) as u64 / 5_000 * 5)..=to as u64 / 1_000).step_by(5);
            let samples = times.map(|s| Sample { timestamp_ms: s as i64 * 1_000, value: value(s) });
            let samples =
                samples.filter(|sample| sample.timestamp_ms >= from && !sample.value.is_nan());
            Series::new(labels.clone(), samples.collect())
        };
        let matching = self.series.iter().filter(|(labels, _)| all_match(matchers, labels));
        Ok(matching.map(series).filter(|series| !series.samples.is_empty()).collect())
    }
}

/// Returns the number of events up to a second, at a rate within some times.
fn count(rate: f64, times: &Range<u64>, second: u64) -> f64 {
    (rate * (second.clamp(times.start, times.end) - times.start) as f64 + 1e-9).floor()
}

impl World {
    /// Adds a series. Those that are added with the same labels are summed like instances.
    fn add(
        mut self,
        metric: &str,
        labels: &[(&str, &str)],
        value: impl Fn(u64) -> f64 + 'static,
    ) -> World {
        let part = self.series.len().to_string();
        let labels = [(NAME, metric), ("part", &part)].into_iter().chain(labels.iter().copied());
        self.series.push((Labels::new(labels), Box::new(value)));
        self
    }

    /// Adds a counter of `size` for each event, which appears with its first event.
    fn counter(
        self,
        metric: &str,
        labels: &[(&str, &str)],
        (rate, size): (f64, f64),
        times: Range<u64>,
    ) -> World {
        self.add(metric, labels, move |second| match count(rate, &times, second) {
            0.0 => f64::NAN,
            events => events * size,
        })
    }

    fn gauge(self, metric: &str, labels: &[(&str, &str)], value: f64, times: Range<u64>) -> World {
        self.add(
            metric,
            labels,
            move |second| if times.contains(&second) { value } else { f64::NAN },
        )
    }

    /// Adds the running services of an application.
    fn application(mut self, application: &str, services: &[&str]) -> World {
        for service in services {
            let job = JobFacts {
                application: application.into(),
                is_service: true,
                is_running: true,
                ..JobFacts::default()
            };
            self.round.jobs.insert((*service).into(), job);

            let labels = [(SERVICE, *service), ("task", "0")];
            self = self.gauge(THREADS, &labels, 4.0, ALWAYS).cores(service, 0.01, ALWAYS);
        }
        self
    }

    fn cores(self, service: &str, cores: f64, times: Range<u64>) -> World {
        self.counter(
            "synod_task_cpu_seconds_total",
            &[(SERVICE, service), ("task", "0")],
            (1.0, cores),
            times,
        )
    }

    fn job(mut self, name: &str, change: impl FnOnce(&mut JobFacts)) -> World {
        change(self.round.jobs.entry(name.into()).or_default());
        self
    }

    fn released(self, service: &str, second: u64) -> World {
        self.job(service, |job| job.began_ms = Some(second * 1_000))
    }

    fn calls(mut self, pairs: &[(&str, &str)]) -> World {
        self.round
            .declared_calls
            .extend(pairs.iter().map(|(from, to)| ((*from).into(), (*to).into())));
        self
    }

    /// Adds requests with a class of statuses and a duration. A `service` may be followed by a page.
    fn requests(
        mut self,
        service: &str,
        (class, seconds): (&str, f64),
        rate: f64,
        times: Range<u64>,
    ) -> World {
        let (service, page) = service.split_once(' ').unwrap_or((service, ""));
        let labels = [(SERVICE, service), ("task", "0")];
        let of_page = [(SERVICE, service), ("path", page)];
        let with_class = |labels: &[(&'static str, _)]| [labels, &[("code_class", class)]].concat();

        let mut counters = vec![
            (REQUESTS, with_class(&labels), 1.0),
            ("synod_service_request_seconds_count", labels.into(), 1.0),
            (REQUEST_SECONDS, labels.into(), seconds),
        ];
        if !page.is_empty() {
            counters.push(("synod_service_request_paths_total", of_page.into(), 1.0));
            counters.push(("synod_service_request_path_seconds_total", of_page.into(), seconds));
            counters.extend(
                (class != "2xx").then(|| {
                    ("synod_service_request_path_errors_total", with_class(&of_page), 1.0)
                }),
            );
        }

        for (metric, labels, size) in counters {
            self = self.counter(metric, &labels, (rate, size), times.clone());
        }
        self
    }

    /// Adds requests that are fine until the onset, and then get this response.
    fn breaks(self, service: &str, response: (&str, f64), rate: f64) -> World {
        self.requests(service, OK, rate, CALM).requests(service, response, rate, FAULT)
    }

    /// Adds an error, whose ID is its message.
    fn logs(mut self, service: &str, message: &str, rate: f64, times: Range<u64>) -> World {
        let example = ErrorExample {
            service: service.into(),
            id: message.into(),
            message: message.into(),
            ..ErrorExample::default()
        };
        if !self.round.inputs.examples.iter().any(|(_, known)| *known == example) {
            self.round.inputs.examples.push((false, example));
        }
        self.counter(LOGGED_ERRORS, &[(SERVICE, service), ("error", message)], (rate, 1.0), times)
    }

    fn digest(mut self, digest: NodeDigest) -> World {
        self.round.inputs.task_digests.push(serde_json::to_string(&digest).unwrap());
        self
    }

    /// Returns the findings of each round, from the `first` to the `last` second after the onset.
    fn rounds(&mut self, first: u64, last: u64) -> Vec<MonitorFindings> {
        let mut state = None;
        let seconds = (ONSET + first..=ONSET + last).step_by(ROUND_MS as usize / 1_000);

        let round = |second| {
            self.round.inputs.now_ms = second * 1_000;
            let Round { inputs, .. } = &self.round;
            let state = state.get_or_insert_with(|| State::new(self, &self.round, inputs));

            let found = state.judge(self, &self.round, inputs);
            assert_eq!(found.problem, None);
            found
        };
        seconds.map(round).collect()
    }

    fn after(mut self, seconds: u64) -> MonitorFindings {
        self.rounds(seconds.min(20), seconds).pop().unwrap()
    }

    /// Returns the only verdict 70 s after the onset.
    fn verdict(self) -> ServiceVerdict {
        let mut found = self.after(70);
        assert_eq!(found.verdicts.len(), 1, "{found:?}");
        found.verdicts.remove(0)
    }
}

const OK: (&str, f64) = ("2xx", 0.01);
const FAILED: (&str, f64) = ("5xx", 0.01);
const REFUSED: (&str, f64) = ("4xx", 0.01);
const SLOW: (&str, f64) = ("2xx", 1.0);

fn shop() -> World {
    World::default().application("shop", &["web"])
}

fn headlines(found: &MonitorFindings) -> Vec<&str> {
    found.verdicts.iter().map(|verdict| verdict.headline.as_str()).collect()
}

fn anomalies(found: &MonitorFindings) -> Vec<String> {
    found.anomalies.iter().map(ToString::to_string).collect()
}
