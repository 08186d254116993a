//! Decides where a probe goes after each response. It does no I/O.
//!
//! **Invariant**: a probe never leaves its host, or the listeners of this balancer.

use crate::route::without_port;
use http::StatusCode;

/// A page of the probed host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Page {
    pub is_https: bool,
    /// The path and the query.
    pub target: String,
}

impl Page {
    /// Returns the path without the query, which may hold a token.
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }
}

/// A host, and the ports at which this balancer serves it without and with TLS.
pub(super) struct Site<'a> {
    pub host: &'a str,
    pub ports: [Option<u16>; 2],
}

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Step {
    Pass,
    Fail,
    Follow(Page),
}

impl Site<'_> {
    /// Judges a response. A refusal passes, because the first page of an API or of a private site is one.
    pub fn judge(&self, page: &Page, status: StatusCode, location: Option<&str>) -> Step {
        match status.as_u16() {
            301..=303 | 307 | 308 => {
                location.and_then(|to| self.resolve(page, to)).map_or(Step::Pass, Step::Follow)
            }
            500 | 502.. => Step::Fail,
            _ => Step::Pass,
        }
    }

    /// Returns the page that a `Location` names, unless it is elsewhere.
    fn resolve(&self, from: &Page, location: &str) -> Option<Page> {
        let location = location.split('#').next()?;
        let scheme = location.split_once(':').filter(|(scheme, _)| !scheme.contains(['/', '?']));
        let (is_https, rest) = match scheme {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("https") => (true, rest),
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("http") => (false, rest),
            Some(_) => return None,
            None => (from.is_https, location),
        };
        let own_port = self.ports[usize::from(is_https)]?;
        let target = if let Some(rest) = rest.strip_prefix("//") {
            let (authority, target) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
            let host = without_port(authority);
            let port = authority[host.len()..].trim_start_matches(':');
            let is_own =
                ["", if is_https { "443" } else { "80" }, &own_port.to_string()].contains(&port);
            if !is_own || !host.eq_ignore_ascii_case(self.host) {
                return None;
            }
            format!("/{}", target.strip_prefix('/').unwrap_or(target))
        } else if rest.starts_with('/') {
            rest.to_owned()
        } else if rest.starts_with('?') || rest.is_empty() {
            format!("{}{rest}", from.path())
        } else {
            let directory = from.path().rsplit_once('/').map_or("", |(directory, _)| directory);
            format!("{directory}/{}", rest.trim_start_matches("./"))
        };
        Some(Page { is_https, target })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_redirects_within_the_host_are_followed() {
        let from = Page { is_https: false, target: "/a/b?c".into() };
        let follow = |ports, location| match (Site { host: "shop.example", ports }).judge(
            &from,
            StatusCode::FOUND,
            Some(location),
        ) {
            Step::Follow(page) => Some((page.is_https, page.target)),
            step => (step != Step::Pass).then(|| panic!("{step:?}")),
        };
        for (location, expected) in [
            ("/login?next=http://x/#top", Some((false, "/login?next=http://x/"))),
            ("c", Some((false, "/a/c"))),
            ("?d", Some((false, "/a/b?d"))),
            ("HTTPS://Shop.example", Some((true, "/"))),
            ("https://shop.example:8443/x", Some((true, "/x"))),
            ("//shop.example?x", Some((false, "/?x"))),
            ("https://shop.example:9000/", None),
            ("https://www.shop.example/", None),
            ("//shop.example@other.example/", None),
            ("mailto:a@shop.example", None),
        ] {
            let expected = expected.map(|(is_https, target)| (is_https, target.to_owned()));
            assert_eq!(follow([Some(80), Some(8443)], location), expected, "{location}");
        }
        assert_eq!(follow([Some(80), None], "https://shop.example/"), None);
    }

    #[test]
    fn only_server_errors_fail() {
        let site = Site { host: "a", ports: [None; 2] };
        let page = Page { is_https: false, target: "/".into() };
        let fails =
            |code| site.judge(&page, StatusCode::from_u16(code).unwrap(), None) == Step::Fail;
        assert_eq!([200, 302, 401, 404, 501].map(fails), [false; 5]);
        assert_eq!([500, 502, 503, 504].map(fails), [true; 4]);
    }
}
