//! Summarises which of a service's pages answer with content. Visitors choose the names of pages, so a
//! balancer reports them as a digest that stays in memory.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// The period that a digest covers, and the period of each of its random samples.
pub const TRAFFIC_WINDOW_MS: u64 = 45_000;
const SLICE_MS: u64 = 5_000;
/// Maximum requests in one sample.
const SAMPLE_MAX: usize = 32;
const PAGES_MAX: usize = 12;
const NAME_CHARS_MAX: usize = 64;
/// Maximum segments of a page's name. A longer segment may be a token.
const SEGMENTS_MAX: usize = 4;
const SEGMENT_BYTES_MAX: usize = 19;
/// An empty body may have a line break, and the 20 bytes that gzip adds.
const BLANK_BYTES_MAX: f64 = 24.0;

/// The counts of a page's responses.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Tally {
    pub requests: f64,
    /// Those with a status of 4xx, and of a redirect.
    pub refused: f64,
    pub redirected: f64,
    /// The redirects that lead to the very page that was requested.
    pub looped: f64,
    /// Those with the status 200, and those of them with an empty body.
    pub served: f64,
    pub blank: f64,
}

impl Tally {
    pub fn add(&mut self, other: Tally, weight: f64) {
        self.requests += weight * other.requests;
        self.refused += weight * other.refused;
        self.redirected += weight * other.redirected;
        self.looped += weight * other.looped;
        self.served += weight * other.served;
        self.blank += weight * other.blank;
    }
}

/// One balancer's summary of a service's requests.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficDigest {
    pub service: String,
    pub pages: Vec<(String, Tally)>,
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

    // JSON would escape these two, and a digest's size is bounded.
    let name = format!("{method} {}", segments.join("/"));
    name.chars().filter(|c| !matches!(c, '"' | '\\')).take(NAME_CHARS_MAX).collect()
}

/// Parses a line of the access log into a page and its response.
fn parse(line: &str) -> Option<(String, Tally)> {
    let (fields, agent) = line.split_once(" agent=")?;
    let fields = BTreeMap::from_iter(fields.split(' ').filter_map(|one| one.split_once('=')));

    // The balancer's own redirects and refusals say nothing about the page.
    if agent.contains(" refused_by=") || *fields.get("instance")? == "-" {
        return None;
    }

    let number = |name: &str| fields.get(name)?.parse::<f64>().ok();
    let status = number("status")? as u16;
    let tally = Tally {
        requests: 1.0,
        // 499 means that the client has left.
        refused: f64::from((400..499).contains(&status)),
        redirected: f64::from(matches!(status, 301..=303 | 307 | 308)),
        looped: f64::from(agent.trim_end().ends_with(" redirect=self")),
        served: f64::from(status == 200),
        blank: f64::from(status == 200 && number("bytes")? <= BLANK_BYTES_MAX),
    };
    Some((page_name(fields.get("method")?, fields.get("path")?), tally))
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

    /// Returns the pages with the most requests.
    pub fn digest(&self, service: &str) -> TrafficDigest {
        let mut sums = BTreeMap::<String, Tally>::new();
        for slice in &self.0 {
            let weight = slice.requests as f64 / slice.lines.len() as f64;
            let lines = slice.lines.iter().map(|line| String::from_utf8_lossy(line));
            for (page, tally) in lines.filter_map(|line| parse(&line)) {
                sums.entry(page).or_default().add(tally, weight);
            }
        }

        let mut pages = Vec::from_iter(sums);
        pages.sort_by(|a, b| b.1.requests.total_cmp(&a.1.requests));
        pages.truncate(PAGES_MAX);
        TrafficDigest { service: service.into(), pages }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_finds_the_busiest_page_among_many_and_expires() {
        let mut sample = TrafficSample::default();
        for n in 0..4_000_u64 {
            let page = if n.is_multiple_of(2) { '0' } else { char::from(b'a' + (n % 26) as u8) };
            let line = format!(
                "1 2 client=c method=GET host=h path=/post/{page} status=200 instance=0@n1 bytes=0 ms=1.5 id=i agent=a b\n"
            );
            sample.offer(&[line.as_bytes()], n * 10);
        }

        let TrafficDigest { pages, .. } = sample.digest("web");
        assert_eq!((&*pages[0].0, pages.len()), ("GET /post/*", PAGES_MAX));
        assert!((1_400.0..2_600.0).contains(&pages[0].1.blank), "{pages:?}");
        assert!(sample.expire(50_000) && !sample.expire(90_000));
    }

    #[test]
    fn page_has_no_tokens_or_addresses() {
        assert_eq!(page_name("GET", "/v1/reset/9f3ab2/a@b.org/x"), "GET /v1/reset/*/*");
        assert_eq!(page_name("GET", "/s/kTqWzrXb"), "GET /s/*");
        assert_eq!(page_name("POST", "/wp-comments-post.php"), "POST /wp-comments-post.php");
    }
}
