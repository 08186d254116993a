//! Prints events, and the series that a query makes of them.

use super::selector::owner_of;
use crate::job::logs::write_stream;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::io::Write;
use synod_cli_base::{line, printable};
use synod_events::{Event, Kind, Series, label, millis};
use synod_formats::format_timestamp_ms;
use synod_jobs_logs::OutputStream;

fn event_json(event: &Event) -> Value {
    let mut fields: Map<String, Value> = serde_json::from_str(&event.fields).unwrap_or_default();
    fields.extend(event.parsed.iter().map(|(name, value)| (name.clone(), value.as_str().into())));

    json!({
        "time": format_timestamp_ms(event.time_ms()),
        "labels": event.labels,
        "line": event.line,
        "fields": fields,
        "trace_id": Some(&event.trace_id).filter(|id| !id.is_empty()),
        "weight": event.weight,
    })
}

pub(super) fn events(events: &[Event], is_json: bool) {
    let mut out = Vec::new();
    for event in events {
        if is_json {
            let _ = writeln!(out, "{}", event_json(event));
            continue;
        }

        let time = format_timestamp_ms(event.time_ms());
        let owner = printable(&owner_of(&event.labels, label::SERVICE).label());
        let _ = write!(out, "{time} {owner} {} | ", event.label(label::KIND));
        out.extend_from_slice(event.bytes());

        // A span's name alone says nothing of where the time went.
        if Kind::of(&event.labels) == Some(Kind::Span) {
            let _ = write!(
                out,
                " trace_id={} {}",
                printable(&event.trace_id),
                synod_events::fields_as_line(&event.fields)
            );
        }
        out.push(b'\n');
    }
    write_stream(OutputStream::Stdout, &out);
}

fn number(value: f64) -> String {
    match value.fract() == 0.0 || value.abs() < 1.0 {
        true => format!("{}", (value * 1e6).round() / 1e6),
        false => format!("{value:.2}"),
    }
}

/// Prints one row for each point: by time, and the largest first.
pub(super) fn series(series: &[Series], has_steps: bool, is_json: bool) {
    let points =
        series.iter().flat_map(|series| series.points.iter().map(move |point| (series, *point)));
    let mut points = Vec::from_iter(points);
    points.sort_by(|(_, a), (_, b)| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));

    let time = |time_ns| format_timestamp_ms(millis(time_ns));
    if is_json {
        for (series, (time_ns, value)) in points {
            println!("{}", json!({"time": time(time_ns), "labels": series.labels, "value": value}));
        }
        return;
    }

    // The labels come last, because they can have any width.
    let names = BTreeSet::from_iter(series.iter().flat_map(|series| series.labels.keys()));
    let time_column = |text: &str| if has_steps { format!("{text:<26}") } else { String::new() };
    let heading = Vec::from_iter(names.iter().map(|name| name.to_uppercase())).join("  ");
    line!("{}", format!("{}{:>12}  {heading}", time_column("UNTIL (UTC)"), "VALUE").trim_end());

    for (series, (time_ns, value)) in points {
        let values = names.iter().map(|name| series.labels.get(*name).map_or("-", String::as_str));
        let values = Vec::from_iter(values).join("  ");
        line!(
            "{}",
            format!("{}{:>12}  {values}", time_column(&time(time_ns)), number(value)).trim_end()
        );
    }
}
