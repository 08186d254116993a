//! Summarises a service's latest requests by client, user agent and page. Visitors choose these names,
//! so a balancer reports them as a digest that stays in memory, and never as series.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The period that a digest covers, and the period of each of its random samples.
pub const TRAFFIC_WINDOW_MS: u64 = 45_000;
const SLICE_MS: u64 = 5_000;
/// Maximum requests in one sample.
const SAMPLE_MAX: usize = 32;
/// Maximum rows of a digest, and maximum failed requests.
const ROWS_MAX: [(Facet, usize); 4] =
    [(Facet::All, 1), (Facet::Client, 3), (Facet::Agent, 3), (Facet::Page, 12)];
const FAILURES_MAX: usize = 20;
const AGENT_CHARS_MAX: usize = 160;
const NAME_CHARS_MAX: usize = 64;
/// Maximum segments of a page's name. A longer segment may be a token.
const SEGMENTS_MAX: usize = 4;
const SEGMENT_BYTES_MAX: usize = 19;
/// A response is slow after this time, unless it is a download or a stream.
const SLOW_MS: f64 = 2_000.0;
const DOWNLOAD_BYTES: f64 = 1e6;
const STREAM_MS: f64 = 120_000.0;
/// An empty body may have a line break, and the 20 bytes that gzip adds.
const BLANK_BYTES_MAX: f64 = 24.0;

/// What requests are grouped by.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Facet {
    All,
    Client,
    Agent,
    Page,
    /// The statements that the service sends to databases.
    Statement,
}

/// The sums over a group of requests.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    pub requests: f64,
    /// Those with a status of 5xx, of 4xx, and of a redirect.
    pub failed: f64,
    pub refused: f64,
    pub redirected: f64,
    /// The redirects that lead to the very page that was requested.
    pub looped: f64,
    pub slow: f64,
    pub ms: f64,
    /// Those with the status 200, and the size of their bodies.
    pub served: f64,
    pub bytes: f64,
    /// Those of them with an empty body.
    pub blank: f64,
}

impl Tally {
    /// Returns whether its responses take long on average, but are large enough to be downloads.
    pub fn is_large_and_slow(&self) -> bool {
        self.bytes >= DOWNLOAD_BYTES * self.served.max(1.0) && self.ms >= SLOW_MS * self.requests
    }

    /// Combines each field with the same field of `other`.
    pub fn combine(self, other: Tally, with: impl Fn(f64, f64) -> f64) -> Tally {
        Tally {
            requests: with(self.requests, other.requests),
            failed: with(self.failed, other.failed),
            refused: with(self.refused, other.refused),
            redirected: with(self.redirected, other.redirected),
            looped: with(self.looped, other.looped),
            slow: with(self.slow, other.slow),
            ms: with(self.ms, other.ms),
            served: with(self.served, other.served),
            bytes: with(self.bytes, other.bytes),
            blank: with(self.blank, other.blank),
        }
    }
}

/// One balancer's summary of a service's requests.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficDigest {
    pub service: String,
    pub rows: Vec<(Facet, String, Tally)>,
    /// The request ID, the page and the status of the latest failures.
    pub failures: Vec<(String, String, u16)>,
}

struct Visit {
    names: [(Facet, String); 4],
    id: String,
    status: u16,
    tally: Tally,
}

/// Leaves out what JSON escapes, so that a digest's size is bounded.
fn shorten(text: &str, chars_max: usize) -> String {
    text.chars().filter(|c| !matches!(c, '"' | '\\')).take(chars_max).collect()
}

fn page_name(method: &str, path: &str) -> String {
    let is_data = |segment: &str| {
        let digits = segment.bytes().filter(u8::is_ascii_digit).count();
        let stem = segment.rsplit_once('.').map_or(segment, |(stem, _)| stem);
        stem.len() > SEGMENT_BYTES_MAX
            || segment.contains(['@', '%'])
            || digits > 1
            || segment.bytes().filter(u8::is_ascii_uppercase).count() > 2
            || digits == 1 && segment.len() == 1
    };
    let segments = path.split('/').take(1 + SEGMENTS_MAX);
    let segments = Vec::from_iter(segments.map(|one| if is_data(one) { "*" } else { one }));
    shorten(&format!("{method} {}", segments.join("/")), NAME_CHARS_MAX)
}

impl Visit {
    /// Parses a line of the access log.
    fn parse(line: &str) -> Option<Visit> {
        let (fields, agent) = line.split_once(" agent=")?;
        let fields = BTreeMap::from_iter(fields.split(' ').filter_map(|one| one.split_once('=')));
        // What a route's setting has refused is neither demand on the service nor its failure.
        if agent.contains(" refused_by=") {
            return None;
        }

        let before_loop = agent.trim_end().strip_suffix(" redirect=self");
        let agent = before_loop.unwrap_or(agent);

        let number = |name: &str| fields.get(name)?.parse::<f64>().ok();
        let status = number("status")? as u16;
        let ms = number("ms")?;
        let bytes = number("bytes")?;
        let ms = if status == 101 || status == 200 && ms > STREAM_MS { 0.0 } else { ms };
        // The balancer's own redirects and refusals say nothing about the page.
        let is_forwarded = *fields.get("instance")? != "-";
        let tally = Tally {
            requests: 1.0,
            failed: f64::from(status >= 500),
            // 499 means that the client has left.
            refused: f64::from(is_forwarded && (400..499).contains(&status)),
            redirected: f64::from(is_forwarded && matches!(status, 301..=303 | 307 | 308)),
            looped: f64::from(before_loop.is_some()),
            slow: f64::from(ms >= SLOW_MS && bytes < DOWNLOAD_BYTES && status < 500),
            ms,
            served: f64::from(status == 200),
            bytes: if status == 200 { bytes } else { 0.0 },
            blank: f64::from(status == 200 && bytes <= BLANK_BYTES_MAX),
        };
        let names = [
            (Facet::All, String::new()),
            (Facet::Client, shorten(fields.get("client")?, NAME_CHARS_MAX)),
            (Facet::Agent, shorten(agent.trim_end(), AGENT_CHARS_MAX)),
            (Facet::Page, page_name(fields.get("method")?, fields.get("path")?)),
        ];
        Some(Visit { names, id: shorten(fields.get("id")?, NAME_CHARS_MAX), status, tally })
    }
}

#[derive(Clone)]
struct Slice {
    number: u64,
    requests: u64,
    lines: Vec<Vec<u8>>,
}

/// A reservoir sample of one service's access log.
#[derive(Clone, Default)]
pub struct TrafficSample(VecDeque<Slice>);

impl TrafficSample {
    /// Counts a line, which is given in parts. Under load, few lines are copied.
    pub fn offer(&mut self, parts: &[&[u8]], now_ms: u64) {
        let number = now_ms / SLICE_MS;
        // Threads may arrive out of order at the end of a slice.
        if self.0.back().is_none_or(|last| last.number != number && last.number != number + 1) {
            self.expire(now_ms);
            self.0.push_back(Slice { number, requests: 0, lines: Vec::new() });
        }
        let Some(slice) = self.0.back_mut() else { return };
        slice.requests += 1;
        let mixed = (slice.requests + (number << 20)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let random = (mixed ^ (mixed >> 31)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32;
        if slice.lines.len() < SAMPLE_MAX {
            slice.lines.push(parts.concat());
        } else if let Some(line) = slice.lines.get_mut((random % slice.requests) as usize) {
            *line = parts.concat();
        }
    }

    /// Forgets old requests, and returns whether any are left.
    pub fn expire(&mut self, now_ms: u64) -> bool {
        let window = now_ms.saturating_sub(TRAFFIC_WINDOW_MS)..=now_ms + SLICE_MS;
        self.0.retain(|slice| window.contains(&(slice.number * SLICE_MS)));
        !self.0.is_empty()
    }

    /// Returns the groups with the largest shares of the requests, of their time and of the failures.
    pub fn digest(&self, service: &str) -> TrafficDigest {
        let mut digest = TrafficDigest { service: service.into(), ..TrafficDigest::default() };
        let mut sums = BTreeMap::<(Facet, String), Tally>::new();
        for slice in self.0.iter().rev() {
            let weight = slice.requests as f64 / slice.lines.len() as f64;
            let lines = slice.lines.iter().map(|line| String::from_utf8_lossy(line));
            for Visit { names, id, status, tally } in lines.filter_map(|line| Visit::parse(&line)) {
                if status >= 500 && digest.failures.len() < FAILURES_MAX {
                    let [.., (_, page)] = &names;
                    digest.failures.push((id, page.clone(), status));
                }
                for name in names {
                    let sum = sums.entry(name).or_default();
                    *sum = sum.combine(tally, |sum, one| sum + weight * one);
                }
            }
        }
        let all = sums.get(&(Facet::All, String::new())).copied().unwrap_or_default();
        let score = |tally: &Tally| {
            let shares = tally.combine(all, |part, all| part / all.max(1.0));
            shares.requests + shares.ms + shares.failed
        };
        for (facet, rows_max) in ROWS_MAX {
            let mut rows = Vec::from_iter(sums.iter().filter(|(key, _)| key.0 == facet));
            rows.sort_by(|a, b| score(b.1).total_cmp(&score(a.1)));
            for ((_, name), tally) in rows.into_iter().take(rows_max) {
                digest.rows.push((facet, name.clone(), tally.combine(all, |sum, _| sum.round())));
            }
        }
        digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_finds_the_heaviest_client_among_many_and_expires() {
        let mut sample = TrafficSample::default();
        for n in 0..4_000_u64 {
            let client = if n.is_multiple_of(2) { 0 } else { n };
            let line = format!(
                "1 2 client=c{client} method=GET host=h path=/post/{n} status=500 instance=- bytes=0 ms=1.5 id=i agent=a b\n"
            );
            sample.offer(&[line.as_bytes()], n * 10);
        }
        let TrafficDigest { rows, failures, .. } = sample.digest("web");
        assert_eq!((rows[0].2.requests, rows.len(), failures.len()), (4_000.0, 6, FAILURES_MAX));
        assert_eq!([&*rows[1].1, &*rows[4].1, &*rows[5].1], ["c0", "a b", "GET /post/*"]);
        assert!((1_400.0..2_600.0).contains(&rows[1].2.requests), "{rows:?}");
        assert!(sample.expire(50_000) && !sample.expire(90_000));
    }

    #[test]
    fn page_has_no_tokens_or_addresses() {
        assert_eq!(page_name("GET", "/v1/reset/9f3ab2/a@b.org/x"), "GET /v1/reset/*/*");
        assert_eq!(page_name("GET", "/s/kTqWzrXb"), "GET /s/*");
        assert_eq!(page_name("POST", "/wp-comments-post.php"), "POST /wp-comments-post.php");
    }
}
