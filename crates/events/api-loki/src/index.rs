//! The endpoints that Loki answers from its index: labels, series, statistics and volumes.

use crate::params::{HOUR_NS, Params};
use crate::{Call, Refusal, results};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use synod_events::{Answer, Labels, Request, Series, Want, label};
use synod_logql::{Query, label_name};

const PERIOD_DEFAULT_NS: i64 = 6 * HOUR_NS;
/// The maximum number of selectors in a request for series.
const SELECTORS_MAX: usize = 32;
/// Without a matcher of `kind`, a selector finds only log lines.
const ALL_KINDS: &str = r#"{kind!="gap"}"#;

/// Checks that a text is a log query, so that it can become a part of another query.
pub(crate) fn log_query(text: &str) -> Result<Query, Refusal> {
    let query = Query::parse(text)?;
    if query.is_metric() {
        return Err(Refusal::invalid("expected a stream selector, and not a metric query"));
    }
    Ok(query)
}

/// Returns the streams that any of the selectors matches, with warnings.
async fn streams(
    call: &Call,
    period: &Range<i64>,
    selectors: &[&str],
) -> Result<(BTreeSet<Labels>, BTreeSet<String>), Refusal> {
    let mut streams = BTreeSet::new();
    let mut warnings = BTreeSet::new();

    for selector in selectors {
        log_query(selector)?;
        let request = Request {
            query: (*selector).into(),
            since_ns: Some(period.start),
            until_ns: Some(period.end),
            want: Want::Streams,
            ..Request::default()
        };
        let answer = call.query(request).await?;

        warnings.extend(results::warnings(&answer));
        if answer.has_more {
            warnings.insert(format!("only {} of the streams were read", answer.streams.len()));
        }
        streams.extend(answer.streams);
    }
    Ok((streams, warnings))
}

pub(crate) async fn labels(call: &Call, params: &Params) -> Result<Value, Refusal> {
    let selector = params.get("query").unwrap_or("{}");
    let (streams, warnings) =
        streams(call, &params.period(PERIOD_DEFAULT_NS)?, &[selector]).await?;

    let names = BTreeSet::from_iter(streams.iter().flat_map(Labels::keys));
    Ok(results::success(json!(names), warnings))
}

pub(crate) async fn label_values(
    call: &Call,
    params: &Params,
    name: &str,
) -> Result<Value, Refusal> {
    let selector =
        params.get("query").unwrap_or(if name == label::KIND { ALL_KINDS } else { "{}" });
    let (streams, warnings) =
        streams(call, &params.period(PERIOD_DEFAULT_NS)?, &[selector]).await?;

    let values = BTreeSet::from_iter(streams.iter().filter_map(|labels| labels.get(name)));
    Ok(results::success(json!(values), warnings))
}

pub(crate) async fn series(call: &Call, params: &Params) -> Result<Value, Refusal> {
    let selectors = [params.all("match[]"), params.all("match")].concat();
    if !(1..=SELECTORS_MAX).contains(&selectors.len()) {
        return Err(Refusal::invalid(format!("expected 1 to {SELECTORS_MAX} parameters match[]")));
    }

    let (streams, warnings) = streams(call, &params.period(PERIOD_DEFAULT_NS)?, &selectors).await?;
    Ok(results::success(json!(streams), warnings))
}

/// Applies a function such as `count_over_time` to a log query over a period, or over each step.
async fn sum(
    call: &Call,
    (function, selector): (&str, &str),
    by: &[String],
    period: &Range<i64>,
    step_ns: Option<i64>,
) -> Result<Answer, Refusal> {
    let grouping = if by.is_empty() { String::new() } else { format!("by ({})", by.join(", ")) };
    let window_ns = step_ns.unwrap_or(period.end - period.start).max(1);

    // The selector may end with a comment. A window includes its end, and a period does not.
    let query = format!("sum {grouping} ({function}({selector}\n[{window_ns}ns] offset 1ns))");
    let since_ns = Some(period.start.saturating_add(window_ns).min(period.end));
    call.query(Request {
        query,
        since_ns,
        until_ns: Some(period.end),
        step_ns,
        ..Request::default()
    })
    .await
}

fn total(series: &Series) -> f64 {
    series.points.iter().map(|(_, value)| value).sum()
}

pub(crate) async fn stats(call: &Call, params: &Params) -> Result<Value, Refusal> {
    let selector = params.query()?;
    let period = params.period(HOUR_NS)?;
    let (streams, mut warnings) = streams(call, &period, &[selector]).await?;

    let mut stats = json!({"streams": streams.len(), "chunks": 0});
    for (name, function) in [("entries", "count_over_time"), ("bytes", "bytes_over_time")] {
        let answer = sum(call, (function, selector), &[], &period, None).await?;
        stats[name] = json!(answer.series.iter().flatten().map(total).sum::<f64>() as u64);
        warnings.extend(results::warnings(&answer));
    }
    Ok(results::with_warnings(stats, warnings))
}

pub(crate) async fn volume(call: &Call, params: &Params, is_range: bool) -> Result<Value, Refusal> {
    let selector = params.query()?;
    let query = log_query(selector)?;
    let period = params.period(HOUR_NS)?;
    let step_ns = is_range.then(|| params.step(&period)).transpose()?;

    let matchers = query.scans().iter().flat_map(|scan| scan.matchers());
    let by = match params.get("targetLabels") {
        Some(names) => Vec::from_iter(names.split(',').map(|name| label_name(name.trim()).into())),
        None => Vec::from_iter(matchers.map(|matcher| matcher.name.clone())),
    };
    let is_by_name = match params.get("aggregateBy") {
        None | Some("series") => false,
        Some("labels") => true,
        Some(_) => {
            return Err(Refusal::invalid("the parameter aggregateBy must be series or labels"));
        }
    };

    let mut answer = sum(call, ("bytes_over_time", selector), &by, &period, step_ns).await?;
    let series = answer.series.take().unwrap_or_default();
    let mut series = if is_by_name { by_label_name(&series) } else { series };
    series.sort_by(|a, b| total(b).total_cmp(&total(a)));
    series.truncate(params.limit()?);

    let data = if is_range { results::matrix(&series) } else { results::vector(&series) };
    Ok(results::success(data, results::warnings(&answer)))
}

/// Adds up, for each label's name, the series that have it.
fn by_label_name(all: &[Series]) -> Vec<Series> {
    let mut sums = BTreeMap::<&str, BTreeMap<i64, f64>>::new();
    for series in all {
        for name in series.labels.keys() {
            let sum = sums.entry(name).or_default();
            series.points.iter().for_each(|(time, value)| *sum.entry(*time).or_default() += value);
        }
    }

    let to_series = |(name, points): (&str, BTreeMap<i64, f64>)| Series {
        labels: Labels::from([(name.into(), String::new())]),
        points: points.into_iter().collect(),
    };
    sums.into_iter().map(to_series).collect()
}
