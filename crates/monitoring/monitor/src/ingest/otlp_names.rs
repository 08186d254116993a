//! Translates OpenTelemetry names to Prometheus names. The default is the compatibility
//! specification's "underscore escaping with suffixes"; the configuration can select another
//! strategy.

use crate::config::OtlpNaming;

/// Translates a label name: invalid characters become underscores, and a leading digit gets a
/// prefix.
pub(super) fn label_name(key: &str, naming: OtlpNaming) -> String {
    if !naming.escaped {
        return key.to_owned();
    }
    let mut name = String::with_capacity(key.len());
    for c in key.chars() {
        let c = if c.is_ascii_alphanumeric() { c } else { '_' };
        if c != '_' || naming.keep_underscores || !name.ends_with('_') {
            name.push(c);
        }
    }
    if name.starts_with(|c: char| c.is_ascii_digit()) {
        name.insert_str(0, "key_");
    } else if naming.key_prefix && name.starts_with('_') && !name.starts_with("__") {
        name.insert_str(0, "key");
    }
    name
}

/// Translates a metric name, appending unit and type suffixes if configured.
pub(super) fn metric_name(name: &str, unit: &str, kind: &str, naming: OtlpNaming) -> String {
    match (naming.escaped, naming.suffixes) {
        (true, true) => escaped_with_suffixes(name, unit, kind),
        (true, false) => {
            let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':';
            let words: Vec<&str> = name.split(is_separator).filter(|w| !w.is_empty()).collect();
            prefix_leading_digit(words.join("_"))
        }
        (false, true) => with_suffixes(name, unit, kind),
        (false, false) => name.to_owned(),
    }
}

fn prefix_leading_digit(mut name: String) -> String {
    if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) {
        name.insert(0, '_');
    }
    name
}

/// Appends the suffixes to an unescaped name, without duplicating any.
fn with_suffixes(name: &str, unit: &str, kind: &str) -> String {
    let (main, per) = split_unit(unit);
    let per = per.map(|per| format!("per_{per}"));
    let type_suffix = match kind {
        "counter" => Some("total"),
        "gauge" if unit == "1" => Some("ratio"),
        _ => None,
    };
    let mut name = name.to_owned();
    for suffix in [type_suffix, per.as_deref()].into_iter().flatten() {
        // Also strip the separator before the suffix.
        let stripped_len = name.strip_suffix(suffix).and_then(|rest| {
            rest.char_indices().next_back().map(|(pos, _)| pos).filter(|pos| *pos > 0)
        });
        stripped_len.into_iter().for_each(|pos| name.truncate(pos));
    }
    let main = main.filter(|main| !name.ends_with(&**main));
    for suffix in [main.as_deref(), per.as_deref(), type_suffix].into_iter().flatten() {
        name += "_";
        name += suffix;
    }
    name
}

fn escaped_with_suffixes(name: &str, unit: &str, kind: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != ':';
    let mut words: Vec<String> =
        name.split(is_separator).filter(|w| !w.is_empty()).map(str::to_owned).collect();
    let (main, per) = split_unit(unit);
    for suffix in [main, per.map(|per| format!("per_{per}"))].into_iter().flatten() {
        // Do not repeat a unit that the name already contains.
        let present = words.contains(&suffix) || words.join("_").ends_with(&format!("_{suffix}"));
        if !present {
            words.push(suffix);
        }
    }
    let move_to_end = |words: &mut Vec<String>, suffix: &str| {
        words.retain(|w| w != suffix);
        words.push(suffix.to_owned());
    };
    if kind == "counter" {
        move_to_end(&mut words, "total");
    }
    if kind == "gauge" && unit == "1" {
        move_to_end(&mut words, "ratio");
    }
    prefix_leading_digit(words.join("_"))
}

/// Splits a UCUM unit at the slash and spells out the main unit and the "per" unit.
fn split_unit(unit: &str) -> (Option<String>, Option<String>) {
    let (main, per) = match unit.split_once('/') {
        Some((main, per)) => (main, Some(per)),
        None => (unit, None),
    };
    let word = |text: &str, known: &[(&str, &str)]| {
        let text = text.trim();
        // Text in braces is an annotation, not a unit.
        if text.is_empty() || text.contains(['{', '}']) || text == "1" {
            return None;
        }
        let found = known.iter().find(|(short, _)| *short == text);
        let cleaned = || text.replace(|c: char| !c.is_ascii_alphanumeric() && c != ':', "_");
        let word = found.map_or_else(cleaned, |(_, full_name)| (*full_name).to_owned());
        Some(word.trim_matches('_').to_owned()).filter(|w| !w.is_empty())
    };
    (word(main, &UNITS), per.and_then(|per| word(per, &PER_UNITS)))
}

/// Units that Prometheus spells out. Other units keep their name.
const UNITS: [(&str, &str); 25] = [
    ("d", "days"),
    ("h", "hours"),
    ("min", "minutes"),
    ("s", "seconds"),
    ("ms", "milliseconds"),
    ("us", "microseconds"),
    ("ns", "nanoseconds"),
    ("By", "bytes"),
    ("KiBy", "kibibytes"),
    ("MiBy", "mebibytes"),
    ("GiBy", "gibibytes"),
    ("TiBy", "tibibytes"),
    ("KBy", "kilobytes"),
    ("MBy", "megabytes"),
    ("GBy", "gigabytes"),
    ("TBy", "terabytes"),
    ("m", "meters"),
    ("V", "volts"),
    ("A", "amperes"),
    ("J", "joules"),
    ("W", "watts"),
    ("g", "grams"),
    ("Cel", "celsius"),
    ("Hz", "hertz"),
    ("%", "percent"),
];

const PER_UNITS: [(&str, &str); 7] = [
    ("s", "second"),
    ("m", "minute"),
    ("h", "hour"),
    ("d", "day"),
    ("w", "week"),
    ("mo", "month"),
    ("y", "year"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_translation_matches_prometheus() {
        for (name, unit, kind, full) in [
            (
                "http.server.request.duration",
                "s",
                "histogram",
                "http_server_request_duration_seconds",
            ),
            ("system.cpu.time", "s", "counter", "system_cpu_time_seconds_total"),
            ("system.network.io", "By", "counter", "system_network_io_bytes_total"),
            ("system.cpu.utilization", "1", "gauge", "system_cpu_utilization_ratio"),
            ("requests", "{request}", "counter", "requests_total"),
            ("requests_total", "", "counter", "requests_total"),
            ("io.rate", "By/s", "gauge", "io_rate_bytes_per_second"),
            ("bytes", "By", "gauge", "bytes"),
            ("2xx", "", "gauge", "_2xx"),
            ("a..b", "", "gauge", "a_b"),
            // Units that Prometheus does not translate.
            ("link.speed", "bit/s", "gauge", "link_speed_bit_per_second"),
            ("age", "mo", "gauge", "age_mo"),
            ("age", "wk", "gauge", "age_wk"),
            ("size", "kBy", "gauge", "size_kBy"),
        ] {
            assert_eq!(metric_name(name, unit, kind, OtlpNaming::default()), full);
        }
        assert_eq!(label_name("http.status-code", OtlpNaming::default()), "http_status_code");
        assert_eq!(label_name("1st", OtlpNaming::default()), "key_1st");
        assert_eq!(label_name("_x", OtlpNaming::default()), "key_x");
    }

    #[test]
    fn name_translation_follows_the_configured_strategy() {
        let no_suffixes = OtlpNaming { suffixes: false, ..OtlpNaming::default() };
        assert_eq!(
            metric_name("http.server__time", "s", "counter", no_suffixes),
            "http_server__time"
        );
        let unescaped = OtlpNaming { escaped: false, ..OtlpNaming::default() };
        for (name, unit, kind, full) in [
            ("http.server.time", "s", "histogram", "http.server.time_seconds"),
            ("jobs.total", "{job}", "counter", "jobs_total"),
            ("io", "By/s", "gauge", "io_bytes_per_second"),
            ("used.ratio", "1", "gauge", "used_ratio"),
            ("total", "", "counter", "total_total"),
        ] {
            assert_eq!(metric_name(name, unit, kind, unescaped), full);
        }
        let as_is = OtlpNaming { suffixes: false, ..unescaped };
        assert_eq!(metric_name("http.time", "s", "counter", as_is), "http.time");
        assert_eq!(label_name("http.code", unescaped), "http.code");
        assert_eq!(
            label_name("a..b", OtlpNaming { keep_underscores: false, ..OtlpNaming::default() }),
            "a_b"
        );
        assert_eq!(
            label_name(".b", OtlpNaming { key_prefix: false, ..OtlpNaming::default() }),
            "_b"
        );
    }
}
