//! Translates the parameters of a search into a query.

use crate::fields;
use std::collections::BTreeMap;
use std::ops::Range;
use synod_events::{Error, Kind, Selector, label};
use synod_logql::{label_name, quote};

const TRACES_DEFAULT: usize = 100;
const TRACES_MAX: usize = 1_500;
const TRACE_ID_DIGITS: usize = 32;

pub(super) struct Parameters(Vec<(String, String)>);

fn invalid(name: &str, expected: &str) -> Error {
    Error::Invalid(format!("the parameter {name} must be {expected}"))
}

/// Returns a trace's ID as it is stored. Jaeger leaves out leading zeros.
pub(super) fn trace_id(text: &str) -> Result<String, Error> {
    if text.len() > TRACE_ID_DIGITS || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Error::Invalid(format!("{text:?} is not a trace ID")));
    }
    Ok(format!("{:0>TRACE_ID_DIGITS$}", text.to_ascii_lowercase()))
}

/// Decodes the escapes in a segment of a path.
pub(super) fn path_segment(segment: &str) -> String {
    let escaped = segment.replace('+', "%2B").replace('&', "%26").replace('=', "%3D");
    form_urlencoded::parse(escaped.as_bytes()).map(|(text, _)| text).collect()
}

impl Parameters {
    /// Leaves out empty values, which Grafana sends for the fields that a user has not filled in.
    pub fn parse(query: &str) -> Parameters {
        let pairs = form_urlencoded::parse(query.as_bytes()).into_owned();
        Parameters(pairs.filter(|(_, value)| !value.is_empty()).collect())
    }

    pub fn all(&self, name: &'static str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(known, _)| known == name).map(|(_, value)| value.as_str())
    }

    pub fn get(&self, name: &'static str) -> Option<&str> {
        self.all(name).next()
    }

    pub fn number(&self, name: &'static str) -> Result<Option<u64>, Error> {
        self.get(name)
            .map(|text| text.parse().map_err(|_| invalid(name, "a whole number")))
            .transpose()
    }

    pub fn service(&self) -> Result<&str, Error> {
        self.get("service").ok_or_else(|| Error::Invalid("parameter 'service' is required".into()))
    }

    pub fn limit(&self) -> Result<usize, Error> {
        match self.number("limit")? {
            None | Some(0) => Ok(TRACES_DEFAULT),
            Some(limit) if limit <= TRACES_MAX as u64 => Ok(limit as usize),
            Some(_) => Err(invalid("limit", &format!("at most {TRACES_MAX}"))),
        }
    }

    /// Returns the range from `start` to `end`, which are inclusive and in microseconds.
    pub fn times(&self, now_ns: i64, lookback_ns: i64) -> Result<Range<i64>, Error> {
        let nanos = |time_us: u64| i64::try_from(time_us).unwrap_or(i64::MAX).saturating_mul(1_000);

        let start = self.number("start")?.map_or(now_ns - lookback_ns, nanos);
        let end = self.number("end")?.map_or(now_ns + synod_events::NANOS_PER_MS, nanos);
        Ok(start..end.saturating_add(1_000))
    }

    pub fn selector(&self) -> Result<Selector, Error> {
        let mut filters = Vec::new();
        filters.extend(
            self.get("operation").map(|name| format!("{}={}", fields::SPAN_NAME, quote(name))),
        );

        for (name, operator) in [("minDuration", ">="), ("maxDuration", "<=")] {
            let Some(text) = self.get(name) else { continue };
            let duration_ns = synod_formats::parse_duration_ns(text);
            let duration_ns =
                duration_ns.ok_or_else(|| invalid(name, "a duration such as 1.5s"))?;
            if duration_ns == 0 {
                continue;
            }
            filters.push(format!("{} {operator} {}", fields::MS, duration_ns as f64 / 1e6));
        }

        for text in self.all("tags") {
            let tags = serde_json::from_str::<BTreeMap<String, String>>(text);
            let tags = tags.map_err(|_| invalid("tags", "a JSON object of strings"))?;
            for (key, value) in &tags {
                filters.push(tag_filter(key, value)?);
            }
        }
        for text in self.all("tag") {
            let (key, value) = text.split_once(':').ok_or_else(|| invalid("tag", "KEY:VALUE"))?;
            filters.push(tag_filter(key, value)?);
        }

        let selector = Selector::new(Kind::Span).label(label::SERVICE, self.service()?);
        Ok(filters.iter().fold(selector, |selector, filter| selector.condition(filter)))
    }
}

fn tag_filter(key: &str, value: &str) -> Result<String, Error> {
    let equal = |name: &str, value: &str| format!("{}={}", label_name(name), quote(value));

    Ok(match (key, value) {
        // To a query, an empty field is an absent one, so this would match nearly every span.
        (_, "") => return Err(Error::Invalid(format!("the tag {key:?} needs a value"))),
        ("error", "true") => format!("{} or {}", equal(fields::STATUS, "error"), equal(key, value)),
        ("otel.status_code", _) => equal(fields::STATUS, &value.to_ascii_lowercase()),
        ("otel.status_description", _) => equal(fields::STATUS_MESSAGE, value),
        _ if fields::is_hidden(&fields::OWN, key) => {
            equal(&format!("{}{key}", fields::RENAMED), value)
        }
        _ => equal(key, value),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_values_in_the_query() {
        let query = "service=a%22b&operation=&minDuration=1.5s&tags=%7B%22http.route%22:%22/%22%7D&tag=status:a:b";
        assert_eq!(
            Parameters::parse(query).selector().unwrap().to_string(),
            r#"{kind="span", service="a\"b"} | ms >= 1500 | http_route="/" | attribute_status="a:b""#
        );

        assert!(Parameters::parse("service=a&maxDuration=soon").selector().is_err());
        assert!(Parameters::parse("service=a&tag=user:").selector().is_err());
        let unbounded = Parameters::parse("service=a&maxDuration=0s").selector().unwrap();
        assert_eq!(unbounded.to_string(), r#"{kind="span", service="a"}"#);

        assert_eq!(trace_id("AB").unwrap(), format!("{}ab", "0".repeat(30)));
        assert!(trace_id("a|.*").is_err());
        assert_eq!(path_segment("a%2Fb+c=%E4%BD%99"), "a/b+c=余");
    }
}
