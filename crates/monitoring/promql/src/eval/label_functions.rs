//! Label and date functions.

use super::{Column, Evaluator, format_float};
use crate::Error;
use crate::labels::is_valid_name;
use std::cmp::Ordering;
use synod_formats::date_time;

pub(super) fn check_name(name: &str, role: &str, function: &str) -> Result<(), Error> {
    if !is_valid_name(name) {
        let reason = format!("invalid {role} label name in {function}(): {name}");
        return Err(Error::execution(reason));
    }
    Ok(())
}

/// Formats a number for an `le` or `quantile` label, where integers also have a decimal point.
pub(super) fn open_metrics_number(v: f64) -> String {
    let text = match v.abs() {
        _ if !v.is_finite() => return format_float(v),
        0.0 => "0".to_owned(),
        1e-4..1e6 => format!("{v}"),
        _ => {
            let text = format!("{v:e}");
            let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
            let (sign, size) = exponent.strip_prefix('-').map_or(('+', exponent), |s| ('-', s));
            return format!("{digits}e{sign}{size:0>2}");
        }
    };
    if text.contains('.') { text } else { text + ".0" }
}

impl Evaluator<'_> {
    /// Counts a string against the limit before building it, since nested calls can multiply its
    /// size.
    pub(super) fn charge_text(&self, bytes: usize) -> Result<(), Error> {
        self.charge(bytes / size_of::<f64>())
    }

    /// Evaluates `label_replace(v, dst, replacement, src, regex)`.
    pub(super) fn label_replace(
        &self,
        mut columns: Vec<Column>,
        texts: &[String],
    ) -> Result<Vec<Column>, Error> {
        let [to, replacement, from, pattern] = texts else {
            return Err(Error::execution("label_replace takes four strings"));
        };
        let anchored = crate::pattern::anchored(pattern).map_err(|_| {
            let reason = format!("invalid regular expression in label_replace(): {pattern}");
            Error::execution(reason)
        })?;
        check_name(to, "destination", "label_replace")?;
        let groups = replacement.matches('$').count();
        for column in &mut columns {
            let source = column.labels.get(from);
            // No capture group is longer than the source.
            self.charge_text(
                source.len().saturating_mul(groups).saturating_add(replacement.len()),
            )?;
            if let Some(found) = anchored.captures(source) {
                let mut value = String::new();
                found.expand(replacement, &mut value);
                column.labels = column.labels.with(to, &value);
            }
        }
        Ok(columns)
    }

    /// Evaluates `label_join(v, dst, separator, src…)`.
    pub(super) fn label_join(
        &self,
        mut columns: Vec<Column>,
        texts: &[String],
    ) -> Result<Vec<Column>, Error> {
        let [to, separator, from @ ..] = texts else {
            return Err(Error::execution("label_join takes at least two strings"));
        };
        check_name(to, "destination", "label_join")?;
        for name in from {
            check_name(name, "source", "label_join")?;
        }
        for column in &mut columns {
            let values: Vec<&str> = from.iter().map(|name| column.labels.get(name)).collect();
            self.charge_text(values.iter().map(|value| value.len() + separator.len()).sum())?;
            column.labels = column.labels.with(to, &values.join(separator));
        }
        Ok(columns)
    }
}

/// Sorts by label values in natural order.
pub(super) fn sort_by_labels(
    mut columns: Vec<Column>,
    names: &[String],
    descending: bool,
) -> Vec<Column> {
    columns.sort_by(|a, b| {
        let compare_label = |name: &String| natural_cmp(a.labels.get(name), b.labels.get(name));
        let by_names = names.iter().map(compare_label).find(|o| o.is_ne());
        let order = by_names.unwrap_or_else(|| a.labels.cmp(&b.labels));
        if descending { order.reverse() } else { order }
    });
    columns
}

/// Compares in natural order, so that `a2` precedes `a10`.
fn natural_cmp(mut a: &str, mut b: &str) -> Ordering {
    let starts_with_digit = |s: &str| s.starts_with(|c: char| c.is_ascii_digit());
    let chunk_len =
        |s: &str| s.find(|c: char| c.is_ascii_digit() != starts_with_digit(s)).unwrap_or(s.len());
    loop {
        let ((x, after_x), (y, after_y)) = (a.split_at(chunk_len(a)), b.split_at(chunk_len(b)));
        let order = if starts_with_digit(x) && starts_with_digit(y) {
            let x = x.trim_start_matches('0');
            let y = y.trim_start_matches('0');
            x.len().cmp(&y.len()).then_with(|| x.cmp(y))
        } else {
            x.cmp(y)
        };
        if order.is_ne() || x.is_empty() {
            return order;
        }
        (a, b) = (after_x, after_y);
    }
}

/// Returns a UTC date component of a Unix time in seconds.
pub(super) fn date_part(part: &str, time: f64) -> f64 {
    if !time.is_finite() {
        return f64::NAN;
    }

    // The calendar repeats every 400 years. Prometheus also answers for years beyond 9999.
    const CYCLE_S: i64 = 146_097 * 86_400;
    let (cycles, rest) = ((time as i64).div_euclid(CYCLE_S), (time as i64).rem_euclid(CYCLE_S));
    let time = date_time(rest * 1_000);
    let value: i64 = match part {
        "minute" => time.minute().into(),
        "hour" => time.hour().into(),
        "day_of_week" => time.weekday().to_sunday_zero_offset().into(),
        "day_of_month" => time.day().into(),
        "day_of_year" => time.day_of_year().into(),
        "days_in_month" => time.days_in_month().into(),
        "month" => time.month().into(),
        _ => i64::from(time.year()) + 400 * cycles,
    };
    value as f64
}
