//! The weekly report: when it is due, and what it says.

use crate::{Finding, Message, MessageKind};
use serde::{Deserialize, Serialize};

/// The cause of the report's message, which must wake nobody.
pub(crate) const WEEKLY_REPORT: &str = "weekly report";
const WEEK_MS: u64 = 7 * 86_400_000;
/// The first Monday of Unix time, at 08:00 UTC.
const FIRST_WEEK_MS: u64 = 4 * 86_400_000 + 8 * 3_600_000;
/// The time after which an attempt that has not been recorded as delivered is repeated.
const RETRY_MS: u64 = 3_600_000;
/// The limits of a section, so that all fit into a chat's message.
const LINES_MAX: usize = 3;
const LINE_BYTES_MAX: usize = 140;

/// The last attempt to send a receiver its report. It is stored first, so that a new leader sends no other.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct WeeklyAttempt {
    /// The receiver's `added_ms`, which tells it from an earlier one of its name.
    pub receiver_ms: u64,
    pub at_ms: u64,
    pub is_delivered: bool,
}

fn week_of(time_ms: u64) -> u64 {
    time_ms.saturating_sub(FIRST_WEEK_MS) / WEEK_MS
}

impl WeeklyAttempt {
    /// Returns whether the next attempt is due. A leader whose clock is behind sends nothing.
    pub fn is_followed_at(&self, now_ms: u64) -> bool {
        // An attempt far in the future has its time from a wrong clock.
        match self.is_delivered {
            true => {
                week_of(now_ms) > week_of(self.at_ms) || week_of(now_ms) + 1 < week_of(self.at_ms)
            }
            false => now_ms.abs_diff(self.at_ms) >= RETRY_MS,
        }
    }
}

/// The contents of a report. A list is `None` if it cannot be read.
#[derive(Default)]
pub struct WeeklyReport {
    pub application: Option<String>,
    /// Each service, with its requests of the week, and those that failed.
    pub requests: Option<Vec<(String, f64, f64)>>,
    /// The incidents and warnings, which include the forecasts.
    pub open: Option<Vec<String>>,
    /// Each volume, with the time of its last trial if that has worked.
    pub trials: Option<Vec<(String, Option<u64>)>>,
    /// Each machine, with what its loss would do.
    pub losses: Option<Vec<(String, String)>>,
}

fn section(heading: &str, lines: Option<Vec<String>>, if_empty: &str) -> Vec<String> {
    let Some(lines) = lines else { return vec![format!("{heading}: unknown")] };
    if lines.is_empty() {
        return vec![format!("{heading}: {if_empty}")];
    }

    let shown = lines.iter().take(LINES_MAX);
    let shown = shown.map(|line| format!("  {}", crate::text::head(line, LINE_BYTES_MAX)));
    let rest = (lines.len() > LINES_MAX).then(|| format!("  and {} more", lines.len() - LINES_MAX));
    [format!("{heading}:")].into_iter().chain(shown).chain(rest).collect()
}

fn availability(mut requests: Vec<(String, f64, f64)>) -> Vec<String> {
    requests.retain(|(_, total, _)| *total >= 1.0);
    requests.sort_by(|first, second| (second.2 / second.1).total_cmp(&(first.2 / first.1)));

    let describe = |(service, total, failed): (String, f64, f64)| {
        // Rounding must not turn a failure into 100 %.
        let percent = (10_000.0 * (1.0 - failed / total)).floor() / 100.0;
        format!("{service}: {percent} % of {total:.0} requests had no server error")
    };
    requests.into_iter().map(describe).collect()
}

fn tested_backups(mut trials: Vec<(String, Option<u64>)>) -> Vec<String> {
    trials.sort_by_key(|(_, worked_ms)| *worked_ms);

    let describe = |(volume, worked_ms): (String, Option<u64>)| match worked_ms {
        Some(ms) => {
            format!("{volume}: restored in a trial at {}", synod_formats::format_timestamp(ms))
        }
        None => format!("{volume}: not proven by a trial"),
    };
    trials.into_iter().map(describe).collect()
}

impl WeeklyReport {
    pub fn into_message(self, now_ms: u64) -> Message {
        let losses = self.losses.map(|losses| {
            Vec::from_iter(losses.iter().map(|(machine, loss)| format!("{machine}: {loss}")))
        });
        let details = [
            section("Forecasts, warnings and incidents", self.open, "none"),
            section("If a machine dies", losses, "no machine runs services"),
            section("Availability", self.requests.map(availability), "no requests were recorded"),
            section("Backups", self.trials.map(tested_backups), "there are no volumes"),
        ];

        let subject = self.application.as_deref().unwrap_or("the cluster");
        let finding = Finding {
            key: format!("weekly/{}", week_of(now_ms)),
            cause: WEEKLY_REPORT.into(),
            title: format!("The week of {subject}"),
            application: self.application.unwrap_or_default(),
            details: details.concat(),
            remedy: "`synod doctor` and `synod doctor --what-if` have the rest, and the fixes"
                .into(),
            page: "machines?tab=what-if".into(),
            is_event: true,
            ..Finding::default()
        };
        Message { kind: MessageKind::Firing, finding, since_ms: now_ms, until_ms: now_ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Receiver;

    #[test]
    fn report_is_due_once_a_week_and_a_failed_one_after_an_hour() {
        let monday_ms = FIRST_WEEK_MS + 3_000 * WEEK_MS;
        let sent = WeeklyAttempt { receiver_ms: 0, at_ms: monday_ms, is_delivered: true };
        assert!(!sent.is_followed_at(monday_ms - 1));
        assert!(!sent.is_followed_at(monday_ms + WEEK_MS - 1));
        assert!(sent.is_followed_at(monday_ms + WEEK_MS));

        let failed = WeeklyAttempt { is_delivered: false, ..sent };
        assert!(!failed.is_followed_at(monday_ms + RETRY_MS - 1));
        assert!(failed.is_followed_at(monday_ms + RETRY_MS));
    }

    #[test]
    fn worst_comes_first_the_unread_is_unknown_and_no_pager_rings() {
        let report = WeeklyReport {
            requests: Some(vec![("api".into(), 10.0, 0.0), ("web".into(), 1e6, 1.0)]),
            open: Some(Vec::new()),
            trials: Some(vec![("a/0".into(), Some(0)), ("b/0".into(), None)]),
            ..WeeklyReport::default()
        };
        let message = report.into_message(0);

        let expected = [
            "Forecasts, warnings and incidents: none",
            "If a machine dies: unknown",
            "Availability:",
            "  web: 99.99 % of 1000000 requests had no server error",
            "  api: 100 % of 10 requests had no server error",
            "Backups:",
            "  b/0: not proven by a trial",
            "  a/0: restored in a trial at 1970-01-01T00:00:00Z",
        ];
        assert_eq!(message.finding.details, expected);

        let pager = Receiver::at("https://events.pagerduty.com/v2/enqueue?routing_key=k");
        assert!(pager.requests(&message, None).is_empty());
    }
}
