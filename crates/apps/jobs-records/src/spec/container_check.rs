//! Chooses an isolated container's health check, and turns its results into a verdict.

use crate::Job;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use synod_oci::ImageHealthCheck;

/// Docker's defaults for a command.
const INTERVAL_MS: u64 = 30_000;
const TIMEOUT_MS: u64 = 30_000;
const RETRIES: u32 = 3;
const START_INTERVAL_MS: u64 = 5_000;
/// The time between the checks of an eager container that is starting, ms.
const EAGER_COMMAND_INTERVAL_MS: u64 = 1_000;
const EAGER_PORT_INTERVAL_MS: u64 = 250;
/// The shortest time between checks, ms.
const INTERVAL_MS_MIN: u64 = 100;

/// A health check with all defaults filled in.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct ContainerCheck {
    /// The command to run in the container. If empty, the check probes the published ports.
    pub command: Vec<String>,
    pub timeout_ms: u64,
    interval_ms: u64,
    start_period_ms: u64,
    start_interval_ms: u64,
    retries: u32,
    /// Whether the checks begin at once, and follow each other quickly until one passes. Otherwise they
    /// are timed as by Docker, on which files rely: an earlier check may meet the temporary server that
    /// initialises a database.
    #[serde(default)]
    is_eager: bool,
    /// Whether the command may pass for such a server, although no client can connect yet.
    #[serde(default)]
    pub is_of_database: bool,
}

/// Returns the program and arguments of a Docker-style health check `test`.
pub(super) fn command_of(test: &[String]) -> Vec<String> {
    match test.split_first() {
        Some((kind, command)) if kind == "CMD" => command.to_vec(),
        Some((kind, script)) if kind == "CMD-SHELL" => {
            vec!["/bin/sh".into(), "-c".into(), script.join(" ")]
        }
        _ => Vec::new(),
    }
}

impl ContainerCheck {
    /// Returns a check that probes the container's published ports.
    pub fn of_ports(job: &Job) -> ContainerCheck {
        ContainerCheck {
            command: Vec::new(),
            timeout_ms: job.check.timeout_millis(),
            interval_ms: job.check.interval_millis(),
            start_period_ms: 0,
            start_interval_ms: EAGER_PORT_INTERVAL_MS,
            retries: job.check.failure_threshold(),
            is_eager: true,
            is_of_database: false,
        }
    }

    /// Returns the check of an isolated service, or `None` if it uses the standard HTTP check.
    pub fn for_job(job: &Job, image: &ImageHealthCheck) -> Option<ContainerCheck> {
        let health_check =
            &job.isolation.as_ref().filter(|_| job.check_path.is_none())?.health_check;
        let command =
            command_of(if health_check.test.is_empty() { &image.test } else { &health_check.test });
        if command.is_empty() {
            return Some(ContainerCheck::of_ports(job));
        }
        // As in Docker, 0 means unset.
        let resolve_ms = |health_check: Option<u64>, image_ns: i64| {
            let image = u64::try_from(image_ns / 1_000_000).ok();
            health_check.into_iter().chain(image).find(|ms| *ms > 0)
        };
        let retries = [health_check.retries, job.check.failures, u32::try_from(image.retries).ok()];

        // Docker's clients do not wait for a check. Those of the balancers do, so a site would be down
        // for a whole interval after each restart.
        let is_eager = !job.tcp && job.balancer_port().is_some();
        let start_interval_ms =
            if is_eager { EAGER_COMMAND_INTERVAL_MS } else { START_INTERVAL_MS };
        Some(ContainerCheck {
            command,
            is_eager,
            is_of_database: job.starts_database()
                || job.volumes.iter().any(|mount| job.database_in(mount).is_some()),
            timeout_ms: resolve_ms(health_check.timeout_ms.or(job.check.timeout_ms), image.timeout)
                .unwrap_or(TIMEOUT_MS),
            interval_ms: resolve_ms(
                health_check.interval_ms.or(job.check.interval_ms),
                image.interval,
            )
            .unwrap_or(INTERVAL_MS),
            start_period_ms: resolve_ms(health_check.start_period_ms, image.start_period)
                .unwrap_or(0),
            start_interval_ms: resolve_ms(health_check.start_interval_ms, image.start_interval)
                .unwrap_or(start_interval_ms),
            retries: retries.into_iter().flatten().find(|count| *count > 0).unwrap_or(RETRIES),
        })
    }
}

/// The history of one container's checks.
pub struct CheckHistory {
    has_passed: bool,
    failures: u32,
}

impl CheckHistory {
    /// Creates a history. `has_passed` is set for a healthy container that was adopted.
    pub fn new(has_passed: bool) -> CheckHistory {
        CheckHistory { has_passed, failures: 0 }
    }

    pub fn has_passed(&self) -> bool {
        self.has_passed
    }

    /// Returns the time from the container's start to its first check, ms.
    pub fn first_pause_ms(&self, check: &ContainerCheck) -> u64 {
        if self.has_passed || check.is_eager { 0 } else { self.pause_ms(check, 0) }
    }

    fn pause_ms(&self, check: &ContainerCheck, age_ms: u64) -> u64 {
        let pause_ms = if self.is_hurried(check, age_ms) {
            check.start_interval_ms.min(check.interval_ms)
        } else if self.is_starting(check, age_ms) {
            check.start_interval_ms
        } else {
            check.interval_ms
        };
        pause_ms.max(INTERVAL_MS_MIN)
    }

    /// Returns whether a failure at this age does not count.
    fn is_starting(&self, check: &ContainerCheck, age_ms: u64) -> bool {
        !self.has_passed && age_ms < check.start_period_ms
    }

    /// Returns whether an eager container still has the time that Docker would give it.
    fn is_hurried(&self, check: &ContainerCheck, age_ms: u64) -> bool {
        let retries_ms = check.interval_ms.saturating_mul(check.retries.into());
        let allowed_ms = check.start_period_ms.saturating_add(retries_ms);
        check.is_eager && !self.has_passed && age_ms < allowed_ms
    }

    /// Records a check that ran during `ages_ms`, counted from the container's start. Returns whether the
    /// result is conclusive for the container's health, and the time until the next check, ms.
    pub fn record(
        &mut self,
        check: &ContainerCheck,
        passed: bool,
        ages_ms: Range<u64>,
    ) -> (bool, u64) {
        if passed {
            self.has_passed = true;
            self.failures = 0;
        } else if !self.is_starting(check, ages_ms.start) {
            self.failures = self.failures.saturating_add(1);
        }

        // The frequent checks of an eager container must not exhaust its retries early.
        let has_failed = self.failures >= check.retries && !self.is_hurried(check, ages_ms.end);
        (passed || has_failed, self.pause_ms(check, ages_ms.end))
    }

    /// Like [`CheckHistory::record`], for a check that the machine could not run. The container keeps
    /// its last verdict.
    pub fn record_not_run(&mut self, check: &ContainerCheck, ages_ms: Range<u64>) -> (bool, u64) {
        // A rollout waits for the first verdict, and must learn why there is none.
        if !self.has_passed {
            return self.record(check, false, ages_ms);
        }

        (false, check.interval_ms.max(INTERVAL_MS_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{CommandCheck, Isolation};

    fn job(health_check: CommandCheck) -> Job {
        Job {
            isolation: Some(Isolation { health_check, ..Isolation::default() }),
            ..Job::default()
        }
    }

    fn image() -> ImageHealthCheck {
        ImageHealthCheck {
            test: vec!["CMD-SHELL".into(), "pg_isready -q".into()],
            interval: 5_000_000_000,
            retries: 2,
            ..ImageHealthCheck::default()
        }
    }

    #[test]
    fn job_settings_override_the_image_one_by_one() {
        let make_check = |job_check| ContainerCheck::for_job(&job(job_check), &image()).unwrap();
        let check = make_check(CommandCheck { retries: Some(7), ..CommandCheck::default() });
        assert_eq!(check.command, ["/bin/sh", "-c", "pg_isready -q"]);
        assert_eq!((check.interval_ms, check.timeout_ms, check.retries), (5_000, 30_000, 7));
        let test = vec!["CMD".into(), "true".into()];
        assert_eq!(make_check(CommandCheck { test, ..CommandCheck::default() }).command, ["true"]);
        let test = vec!["NONE".into()];
        assert!(make_check(CommandCheck { test, ..CommandCheck::default() }).command.is_empty());
        let http = Job { check_path: Some("/up".into()), ..job(CommandCheck::default()) };
        assert_eq!(ContainerCheck::for_job(&http, &image()), None);
    }

    #[test]
    fn check_that_cannot_run_counts_only_before_the_first_pass() {
        let check = ContainerCheck::for_job(&job(CommandCheck::default()), &image()).unwrap();
        let ages = [5_000, 10_000, 15_000];

        let mut healthy = CheckHistory::new(true);
        assert_eq!(ages.map(|age| healthy.record_not_run(&check, age..age)), [(false, 5_000); 3]);
        assert!(!healthy.record(&check, false, 30_000..30_000).0, "it still has its retries");

        let mut starting = CheckHistory::new(false);
        assert_eq!(
            ages.map(|age| starting.record_not_run(&check, age..age).0),
            [false, true, true]
        );
    }

    /// Returns the seconds at which a container is checked until the first verdict, and that verdict.
    fn timeline(job: &Job, ready_s: u64) -> (Vec<u64>, bool) {
        let check = ContainerCheck::for_job(job, &ImageHealthCheck::default()).unwrap();
        let mut history = CheckHistory::new(false);
        let mut age_ms = history.first_pause_ms(&check);
        let mut seconds = Vec::new();
        loop {
            let passed = age_ms / 1_000 >= ready_s;
            seconds.push(age_ms / 1_000);
            match history.record(&check, passed, age_ms..age_ms) {
                (true, _) => return (seconds, passed),
                (false, pause_ms) => age_ms += pause_ms,
            }
        }
    }

    fn timed(interval_s: u64, start_period_s: u64, start_interval_s: u64) -> Job {
        job(CommandCheck {
            test: vec!["CMD".into(), "pg_isready".into()],
            interval_ms: Some(interval_s * 1_000),
            start_period_ms: Some(start_period_s * 1_000),
            start_interval_ms: Some(start_interval_s * 1_000),
            ..CommandCheck::default()
        })
    }

    #[test]
    fn checks_are_timed_as_by_docker() {
        assert_eq!(timeline(&timed(10, 0, 0), 0), (vec![10], true));
        assert_eq!(timeline(&timed(0, 0, 0), 999), (vec![30, 60, 90], false));
        assert_eq!(timeline(&timed(10, 0, 1), 0), (vec![10], true), "it has no start period");
        assert_eq!(timeline(&timed(1, 60, 0), 7), (vec![5, 10], true));
        assert_eq!(timeline(&timed(10, 5, 2), 999), (vec![2, 4, 6, 16, 26], false));
    }

    #[test]
    fn site_is_checked_at_once_and_gets_as_much_time() {
        let mut site = Job { is_service: true, ..timed(2, 0, 0) };
        site.extras.ports = vec![crate::Port { name: "http".into(), number: None }];

        assert_eq!(timeline(&site, 1), (vec![0, 1], true));
        assert_eq!(timeline(&site, 999), (Vec::from_iter(0..=6), false));
        assert_eq!(timeline(&Job { tcp: true, ..site }, 1), (vec![2], true));
    }

    #[test]
    fn only_consecutive_failures_count() {
        let check = ContainerCheck::for_job(&job(CommandCheck::default()), &image()).unwrap();
        let mut history = CheckHistory::new(false);
        let results = [true, false, true, false, false];
        let decides = results.map(|passed| history.record(&check, passed, 0..0).0);
        assert_eq!(decides, [true, false, true, false, true]);
    }
}
