//! Repeats checks, and adapts their interval and timeout to failures.

use crate::{Check, CheckPass, CheckResult, CheckRules, ReportSource, with_timeout};
use clap::Args;
use std::time::Duration;
use synod_kv_coordination::HealthTracker;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Defaults for [`CheckFlags`].
const DEFAULT_INTERVAL_MS: u64 = 500;
const DEFAULT_RISE: u32 = 2;
const DEFAULT_FALL: u32 = 3;

/// The health checks to run, with their timing and thresholds.
#[derive(Args, Clone)]
pub struct CheckFlags {
    /// Health check: tcp:HOST:PORT, http://HOST:PORT/PATH, exec:COMMAND or, for a service that
    /// reports its own health, ttl:SECONDS. Repeatable; all checks must pass. Without a check, the
    /// instance is healthy while this process runs
    #[arg(long, value_name = "CHECK")]
    pub check: Vec<Check>,
    /// Interval and timeout of the checks; both are shorter while a healthy instance fails them
    #[arg(long, default_value_t = DEFAULT_INTERVAL_MS, value_name = "MS")]
    every: u64,
    /// Consecutive passed checks after which the instance is healthy
    #[arg(long, default_value_t = DEFAULT_RISE, value_name = "COUNT")]
    rise: u32,
    /// Consecutive failed checks after which the instance is unhealthy
    #[arg(long, default_value_t = DEFAULT_FALL, value_name = "COUNT")]
    fall: u32,
    #[arg(skip)]
    rules: CheckRules,
    /// A fixed timeout. Without one, the timeout and the interval adapt to failures.
    #[arg(skip)]
    fixed_timeout: Option<Duration>,
}

impl CheckFlags {
    /// Creates flags with the default interval and thresholds.
    pub fn with_defaults(check: Vec<Check>) -> CheckFlags {
        CheckFlags {
            check,
            every: DEFAULT_INTERVAL_MS,
            rise: DEFAULT_RISE,
            fall: DEFAULT_FALL,
            rules: CheckRules::Synod,
            fixed_timeout: None,
        }
    }

    /// Creates flags with the given interval, where a single result changes the health.
    pub fn new(check: Vec<Check>, every: Duration) -> CheckFlags {
        let every = u64::try_from(every.as_millis()).unwrap_or(u64::MAX);
        CheckFlags { check, every, rise: 1, fall: 1, rules: CheckRules::Synod, fixed_timeout: None }
    }

    /// Sets a fixed interval, timeout and failure threshold. Until the instance is first healthy,
    /// checks run at least as often as by default, so a long interval does not delay its start.
    pub fn with_timing(self, interval: Duration, timeout: Duration, fall: u32) -> CheckFlags {
        let every = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX);
        CheckFlags { every, fall, fixed_timeout: Some(timeout), ..self }
    }

    /// Sets the rules.
    pub fn with_rules(self, rules: CheckRules) -> CheckFlags {
        CheckFlags { rules, ..self }
    }

    /// Returns a health tracker in the unknown state.
    pub fn health(&self) -> HealthTracker {
        HealthTracker::new(self.rise, self.fall)
    }

    /// Returns whether any check connects to a port.
    pub fn has_port_check(&self) -> bool {
        self.check.iter().any(Check::is_port_check)
    }

    /// Returns the shortest TTL of any `ttl` check.
    pub fn ttl(&self) -> Option<Duration> {
        let ttl = |c: &Check| if let Check::Ttl(ttl) = c { Some(*ttl) } else { None };
        self.check.iter().filter_map(ttl).min()
    }

    /// Runs the checks periodically and sends each round's result. Checks run twice as often while
    /// a healthy instance is failing. `reports` feeds the `ttl` checks. If this process runs the
    /// command that serves the ports, `command_running` says whether it is running.
    pub fn run(
        &self,
        reports: Option<ReportSource>,
        command_running: Option<watch::Receiver<bool>>,
    ) -> mpsc::Receiver<CheckResult> {
        let (tx, rx) = mpsc::channel(1);
        let checks = self.check.clone();
        let interval = Duration::from_millis(self.every.max(10));
        let mut schedule = CheckSchedule::new(interval, self.fixed_timeout, self.health());
        // Ports that respond before the command starts belong to another process, and must stay up.
        let mut ran = false;
        let mut foreign_ports = command_running.is_none();
        let rules = self.rules;
        synod_task::spawn(async move {
            let is_running = || command_running.as_ref().is_some_and(|runs| *runs.borrow());
            loop {
                let started = Instant::now();
                let result = run_round(
                    &checks,
                    foreign_ports || is_running(),
                    schedule.timeout(),
                    rules,
                    reports.as_ref(),
                )
                .await;
                ran |= is_running();
                foreign_ports |= !ran && result == Ok(CheckPass::All);
                for _ in 0..schedule.record(result.is_ok(), started.elapsed()) {
                    if tx.send(result.clone()).await.is_err() {
                        return;
                    }
                }
                tokio::time::sleep_until(started + schedule.next_interval()).await;
            }
        });
        rx
    }
}

/// Lower bound on the shortened timeout after a failure, since the machine may be busy. The timeout
/// still never exceeds the interval.
const SUSPECT_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// The schedule and timeout of checks.
struct CheckSchedule {
    /// The normal interval, which is also the normal timeout.
    interval: Duration,
    /// Duration of the last successful check.
    last_duration: Duration,
    health: HealthTracker,
    /// See [`CheckFlags::with_timing`].
    fixed_timeout: Option<Duration>,
    was_healthy: bool,
}

impl CheckSchedule {
    fn new(interval: Duration, fixed_timeout: Option<Duration>, health: HealthTracker) -> Self {
        let last_duration = Duration::ZERO;
        CheckSchedule { interval, last_duration, health, fixed_timeout, was_healthy: false }
    }

    /// Returns the next check's timeout. It is shorter while health is in doubt, but still allows
    /// for a check as slow as the last successful one.
    fn timeout(&self) -> Duration {
        if let Some(timeout) = self.fixed_timeout {
            return timeout;
        }
        if !self.health.is_in_doubt() {
            return self.interval;
        }
        (self.interval / 2).max(SUSPECT_TIMEOUT_MIN).max(2 * self.last_duration).min(self.interval)
    }

    /// Records a check, and returns how many results it counts as. A check that hung counts as the
    /// two fast failures that would have fit in the same time.
    fn record(&mut self, passed: bool, elapsed: Duration) -> u32 {
        let hung = !passed && elapsed >= self.interval && self.fixed_timeout.is_none();
        let count = if hung { 2 } else { 1 };
        for _ in 0..count {
            self.health.record_check(passed);
        }
        self.was_healthy |= self.health.healthy() == Some(true);
        if passed {
            self.last_duration = elapsed;
        }
        count
    }

    /// Returns the time from the start of one check to the start of the next.
    fn next_interval(&self) -> Duration {
        match self.fixed_timeout {
            Some(_) if !self.was_healthy => {
                self.interval.min(Duration::from_millis(DEFAULT_INTERVAL_MS))
            }
            None if self.health.is_in_doubt() => self.interval / 2,
            _ => self.interval,
        }
    }
}

/// Runs the checks up to the first failure. `require_ports` means that port checks must pass.
async fn run_round(
    checks: &[Check],
    require_ports: bool,
    timeout: Duration,
    rules: CheckRules,
    reports: Option<&ReportSource>,
) -> CheckResult {
    let mut passed = CheckPass::All;
    for check in checks {
        match with_timeout(timeout, check.probe(rules, reports)).await {
            Err(_) if !require_ports && check.is_port_check() => passed = CheckPass::PortsPending,
            Ok(CheckPass::All) => {}
            other => passed = other?,
        }
    }
    Ok(passed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the schedule of a healthy check with a failure threshold of three.
    fn healthy_schedule(interval_ms: u64, duration_ms: u64) -> CheckSchedule {
        let mut health = HealthTracker::new(1, 3);
        assert_eq!(health.record_check(true), Some(true));
        let ms = Duration::from_millis;
        CheckSchedule {
            last_duration: ms(duration_ms),
            ..CheckSchedule::new(ms(interval_ms), None, health)
        }
    }

    /// Returns the time from the first failing check until the instance is marked unhealthy. Each
    /// check takes the given time, capped by its timeout.
    fn time_to_unhealthy(mut schedule: CheckSchedule, check_duration: Duration) -> Duration {
        let mut started = Duration::ZERO;
        loop {
            let elapsed = check_duration.min(schedule.timeout());
            schedule.record(false, elapsed);
            if schedule.health.healthy() == Some(false) {
                return started + elapsed;
            }
            started += elapsed.max(schedule.next_interval());
        }
    }

    #[test]
    fn hanging_check_is_marked_unhealthy_in_time() {
        let ms = Duration::from_millis;
        assert_eq!(time_to_unhealthy(healthy_schedule(500, 10), Duration::ZERO), ms(500));
        assert_eq!(time_to_unhealthy(healthy_schedule(500, 10), Duration::MAX), ms(750));
        assert_eq!(time_to_unhealthy(healthy_schedule(4_000, 10), Duration::MAX), ms(6_000));
    }

    #[test]
    fn fixed_timing_is_obeyed_once_the_instance_is_healthy() {
        let seconds = Duration::from_secs;
        let mut schedule =
            CheckSchedule::new(seconds(2), Some(seconds(5)), HealthTracker::new(1, 3));
        assert_eq!(schedule.next_interval(), Duration::from_millis(500));
        schedule.record(true, Duration::ZERO);
        assert_eq!(schedule.next_interval(), seconds(2));
        assert_eq!(time_to_unhealthy(schedule, Duration::MAX), seconds(15));
    }

    #[test]
    fn timeout_after_a_failure_allows_for_slow_checks() {
        let in_doubt = |every, usual| {
            let mut schedule = healthy_schedule(every, usual);
            assert_eq!(schedule.timeout(), schedule.interval);
            assert_eq!(schedule.record(false, Duration::ZERO), 1);
            schedule.timeout().as_millis()
        };
        assert_eq!(in_doubt(500, 10), 250);
        assert_eq!(in_doubt(500, 200), 400);
        assert_eq!(in_doubt(500, 400), 500);
        assert_eq!(in_doubt(100, 10), 100);
        assert_eq!(in_doubt(4_000, 10), 2_000);
    }
}
