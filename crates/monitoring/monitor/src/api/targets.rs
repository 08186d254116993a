//! API endpoints for targets and their metric metadata.

use crate::api::json::{ApiError, text, write_labels, write_list};
use crate::api::params::Params;
use crate::monitor::{Monitor, now_ms};
use crate::remote_write::find_metadata;
use crate::scrape::targets::{Health, TargetStatus};
use http::StatusCode;
use std::collections::BTreeSet;
use std::fmt::Write;
use std::time::SystemTime;
use synod_promql::{Labels, Matcher, NAME, all_match, format_duration, parse_selector};

/// A family belongs to a target if it has a sample within this many milliseconds of now.
const RECENT_MS: i64 = 300_000;

impl Monitor {
    pub(crate) fn targets_api(&self, form: &Params) -> Result<String, ApiError> {
        let (active, dropped) = match form.get("state").unwrap_or("any") {
            "active" => (true, false),
            "dropped" => (false, true),
            "any" => (true, true),
            other => return Err(ApiError::bad_data(format!("unknown state {other:?}"))),
        };
        let job = form.get("scrapePool");
        let targets = self.targets();
        let mut out = String::from("{\"activeTargets\":");
        let selected_targets = targets
            .active
            .values()
            .filter(|s| active && job.is_none_or(|job| job == s.target.job.name));
        write_list(&mut out, selected_targets, write_target);
        out.push_str(",\"droppedTargets\":");
        let dropped_targets =
            targets.dropped.iter().filter(|(j, _)| dropped && job.is_none_or(|job| job == **j));
        let dropped_targets = dropped_targets.flat_map(|(job, (_, job_targets))| {
            job_targets.iter().map(move |labels| (job, labels))
        });
        write_list(&mut out, dropped_targets, |out, (job, discovered)| {
            out.push_str("{\"discoveredLabels\":");
            write_labels(out, discovered);
            let _ = write!(out, ",\"scrapePool\":{}}}", text(job));
        });
        out.push_str(",\"droppedTargetCounts\":{");
        for (i, (job, (count, _))) in targets.dropped.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            let _ = write!(out, "{comma}{}:{count}", text(job));
        }
        Ok(out + "}}")
    }

    /// Lists the job names.
    pub(crate) fn scrape_pools(&self) -> String {
        let config = self.config();
        let mut names: BTreeSet<String> = config.jobs.iter().map(|j| j.name.clone()).collect();
        names.extend(self.targets().dropped.keys().cloned());
        let mut out = String::from("{\"scrapePools\":");
        write_list(&mut out, &names, |out, name| out.push_str(&text(name)));
        out + "}"
    }

    /// Lists metric metadata per target, filtered by `match_target`, `metric` and `limit`.
    pub(crate) fn targets_metadata(&self, form: &Params) -> Result<String, ApiError> {
        let limit = form.limit().map_err(ApiError::bad_data)?;
        let matchers = match form.get("match_target").filter(|m| !m.is_empty()) {
            None => Vec::new(),
            Some(selector) => parse_selector(selector).map_err(|e| {
                ApiError::bad_data(format!("invalid parameter \"match_target\": {e}"))
            })?,
        };
        let metric = form.get("metric").filter(|m| !m.is_empty());
        let active = self.targets().active.values().map(|s| s.target.labels.clone()).collect();
        let active: Vec<Labels> = active;
        let mut found = Vec::new();
        let metadata = self.metadata();
        for target in active.iter().filter(|labels| all_match(&matchers, labels)) {
            for name in self.recent_metric_names(target) {
                let Some((name, meta)) = find_metadata(&metadata, &name) else { continue };
                if metric.is_none_or(|metric| metric == name) {
                    found.push((target, name, meta));
                }
            }
        }
        found.dedup_by_key(|(target, name, _)| (*target, *name));
        if found.is_empty() {
            let reason = "specified metadata not found".into();
            return Err(ApiError { status: StatusCode::NOT_FOUND, kind: "not_found", reason });
        }
        let mut out = String::new();
        write_list(&mut out, found.iter().take(limit), |out, (target, name, meta)| {
            out.push_str("{\"target\":");
            write_labels(out, target);
            if metric.is_none() {
                let _ = write!(out, ",\"metric\":{}", text(name));
            }
            let kind = if meta.kind.is_empty() { "unknown" } else { &meta.kind };
            let help = text(&meta.help);
            let unit = text(&meta.unit);
            let _ = write!(out, ",\"type\":{},\"help\":{help},\"unit\":{unit}}}", text(kind));
        });
        Ok(out)
    }

    /// Returns the metric names that a target has exposed recently.
    fn recent_metric_names(&self, target: &Labels) -> BTreeSet<String> {
        let matcher = |(name, value): (&str, &str)| Matcher::new(name, "=", value).ok();
        let matchers: Vec<Matcher> = target.iter().filter_map(matcher).collect();
        let now = now_ms();
        let series = self.head().labels_of(&[matchers], now - RECENT_MS, now + RECENT_MS);
        series.iter().map(|labels| labels.get(NAME).to_owned()).collect()
    }
}

fn write_target(out: &mut String, status: &TargetStatus) {
    let health = match status.health {
        Health::Unknown => "unknown",
        Health::Up => "up",
        Health::Down => "down",
    };
    out.push_str("{\"discoveredLabels\":");
    write_labels(out, &status.target.discovered);
    out.push_str(",\"labels\":");
    write_labels(out, &status.target.labels);
    let last_scrape = status.last.unwrap_or(SystemTime::UNIX_EPOCH);
    let _ = write!(
        out,
        ",\"scrapePool\":{},\"scrapeUrl\":{url},\"globalUrl\":{url},\"lastError\":{},\
         \"lastScrape\":\"{}\",\"lastScrapeDuration\":{},\"health\":\"{health}\",\
         \"scrapeInterval\":\"{}\",\"scrapeTimeout\":\"{}\"}}",
        text(&status.target.job.name),
        text(&status.error),
        humantime::format_rfc3339_millis(last_scrape),
        status.duration.as_secs_f64(),
        format_duration(status.target.interval.as_millis() as i64),
        format_duration(status.target.timeout.as_millis() as i64),
        url = text(&status.target.url),
    );
}
