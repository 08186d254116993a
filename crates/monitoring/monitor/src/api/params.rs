//! Request parameters from the query string and the form body.

use crate::api::scope::SeriesScope;
use bytes::Bytes;
use http::Request;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A cancellation flag that is set when the client stops waiting for the response.
#[derive(Clone, Default)]
pub(crate) struct CancelFlag(Arc<AtomicBool>);

impl CancelFlag {
    /// Returns a guard that sets the flag when dropped.
    pub fn guard(&self) -> CancelGuard {
        CancelGuard(self.clone())
    }

    pub fn is_cancelled(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// See [`CancelFlag::guard`].
pub(crate) struct CancelGuard(CancelFlag);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

/// Time that a request spent in the query queue.
#[derive(Clone, Copy, Default)]
pub(crate) struct QueueTime(pub Duration);

/// A request's parameters in order, with its cancellation flag, queue time and scope.
pub(crate) struct Params(Vec<(String, String)>, CancelFlag, QueueTime, SeriesScope);

impl Params {
    /// Collects the parameters of the form `body` and the query string.
    pub fn from_request(request: &Request<Bytes>, body: &[u8]) -> Params {
        let form = Params::new(request.uri().query().unwrap_or_default(), body);
        let queued = request.extensions().get().copied().unwrap_or_default();
        let scope = request.extensions().get().cloned().unwrap_or_default();
        Params(form.0, request.extensions().get().cloned().unwrap_or_default(), queued, scope)
    }

    pub fn scope(&self) -> &SeriesScope {
        &self.3
    }

    /// Returns the request's cancellation flag.
    pub fn cancel_flag(&self) -> &CancelFlag {
        &self.1
    }

    /// Returns the time spent in the query queue.
    pub fn queue_time(&self) -> Duration {
        self.2.0
    }

    pub fn new(query: &str, body: &[u8]) -> Params {
        let owned = |(n, v): (std::borrow::Cow<'_, str>, std::borrow::Cow<'_, str>)| {
            (n.into_owned(), v.into_owned())
        };
        let query_pairs = form_urlencoded::parse(query.as_bytes()).map(owned);
        let pairs = form_urlencoded::parse(body).map(owned).chain(query_pairs).collect();
        Params(pairs, CancelFlag::default(), QueueTime::default(), SeriesScope::default())
    }

    /// Returns the first value of the parameter.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.get_all(name).next()
    }

    pub fn get_all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(n, _)| n == name).map(|(_, v)| &**v)
    }

    /// Encodes all parameters as a query string, with `overrides` replacing those of the same name.
    pub fn encoded_with(&self, overrides: &[(&str, &str)]) -> String {
        let rest = self.0.iter().filter(|(n, _)| overrides.iter().all(|(name, _)| n != name));
        let rest = rest.map(|(n, v)| (&**n, &**v));
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(rest.chain(overrides.iter().copied())).finish()
    }

    /// Parses a timestamp, in Unix seconds or RFC 3339, into milliseconds.
    pub fn time(&self, name: &str) -> Result<Option<i64>, String> {
        let Some(text) = self.get(name).filter(|t| !t.is_empty()) else { return Ok(None) };
        let invalid_time =
            || format!("invalid parameter {name:?}: cannot parse {text:?} to a valid timestamp");
        let ms = match text.parse::<f64>() {
            Ok(seconds) => seconds * 1_000.0,
            Err(_) => synod_formats::parse_time(text).map_err(|_| invalid_time())? as f64,
        };
        if ms.is_finite() && ms.abs() < i64::MAX as f64 / 4.0 {
            Ok(Some(ms.round() as i64))
        } else {
            Err(invalid_time())
        }
    }

    /// Returns the range from `start` to `end`. A missing bound is unlimited.
    pub fn time_range(&self) -> Result<(i64, i64), String> {
        let start = self.time("start")?;
        let end = self.time("end")?;
        Ok((start.unwrap_or(i64::MIN), end.unwrap_or(i64::MAX)))
    }

    /// Parses a duration, in seconds or PromQL syntax, into milliseconds.
    pub fn duration(&self, name: &str) -> Result<Option<i64>, String> {
        let Some(text) = self.get(name).filter(|t| !t.is_empty()) else { return Ok(None) };
        let ms = match text.parse::<f64>() {
            Ok(seconds) if seconds.is_finite() && seconds.abs() < 1e13 => {
                Some((seconds * 1_000.0) as i64)
            }
            Ok(_) => None,
            Err(_) => synod_promql::parse_duration(text),
        };
        let invalid_duration =
            || format!("invalid parameter {name:?}: cannot parse {text:?} to a valid duration");
        ms.map(Some).ok_or_else(invalid_duration)
    }

    /// Parses `limit`, where 0 means unlimited.
    pub fn limit(&self) -> Result<usize, String> {
        let Some(text) = self.get("limit").filter(|t| !t.is_empty()) else { return Ok(usize::MAX) };
        let limit = text.parse().map_err(|_| {
            format!("invalid parameter \"limit\": cannot parse {text:?} to a positive number")
        })?;
        Ok(if limit == 0 { usize::MAX } else { limit })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_and_durations_are_parsed() {
        let form = Params::new(
            "a=1.5&b=1970-01-01T00:00:02Z&c=1970-01-01T01%3A00%3A00%2B01:00&d=x&e=1m30s&limit=3",
            b"a=2.5",
        );
        assert_eq!(form.time("a"), Ok(Some(2_500)));
        assert_eq!(form.time("b"), Ok(Some(2_000)));
        assert_eq!(form.time("c"), Ok(Some(0)));
        assert!(form.time("d").is_err());
        assert_eq!(form.time("none"), Ok(None));
        assert_eq!(form.duration("e"), Ok(Some(90_000)));
        assert_eq!(form.duration("a"), Ok(Some(2_500)));
        assert_eq!(form.limit(), Ok(3));
    }
}
