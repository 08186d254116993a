//! Compares whom two sets of a route's options let in. An absent list admits everybody.

use super::RouteOptions;
use core::net::IpAddr;
use serde_json::Value;
use std::collections::BTreeSet;

pub const ALLOW: &str = "allow";
pub const BASIC_AUTH: &str = "basic_auth";
pub const AUTH_PATHS: &str = "basic_auth_paths";
pub(crate) const MAINTENANCE: &str = "maintenance_s";
/// The networks that pass maintenance. Unlike the other lists, an absent one admits nobody.
pub const STAFF: &str = "maintenance_allow";
const RATE_LIMIT: &str = "rate_limit";
const MAX_BODY: &str = "max_body";
/// The options that decide who gets in. [`AUTH_PATHS`] means something only together with the users.
pub const ACCESS_OPTIONS: [&str; 4] = [ALLOW, BASIC_AUTH, MAINTENANCE, STAFF];
const LIMITS: [&str; 2] = [RATE_LIMIT, MAX_BODY];
/// The longest list that a balancer accepts.
const ENTRIES_MAX: usize = 100;

/// One difference between two states of a route. It quotes no hash and no page.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RouteNote {
    /// Empty for a port, which has no route.
    pub route: String,
    pub text: String,
    /// Whether it lets in a request that was refused before.
    pub widens: bool,
}

impl std::fmt::Display for RouteNote {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let prefix = if self.widens { "widens access: " } else { "" };
        match self.route.as_str() {
            "" => write!(f, "{prefix}{}", self.text),
            route => write!(f, "{prefix}route {route}: {}", self.text),
        }
    }
}

fn entries(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

fn user_of(entry: &str) -> &str {
    entry.split_once(':').map_or("", |(name, _)| name)
}

fn has_user(list: &[&str], entry: &str) -> bool {
    list.iter().any(|other| user_of(other) == user_of(entry))
}

struct Network {
    is_ipv4: bool,
    /// The address, aligned to the left.
    bits: u128,
    prefix_length: u32,
}

impl Network {
    fn parse(text: &str) -> Option<Network> {
        let mut parts = text.splitn(2, '/');
        let address = parts.next()?.parse::<IpAddr>().ok()?.to_canonical();
        let (bits, width) = match address {
            IpAddr::V4(address) => (u128::from(address.to_bits()) << 96, 32),
            IpAddr::V6(address) => (address.to_bits(), 128),
        };
        let prefix_length = parts.next().map_or(Ok(width), str::parse).ok()?;

        Some(Network { is_ipv4: address.is_ipv4(), bits, prefix_length })
    }

    fn contains(&self, inner: &Network) -> bool {
        self.is_ipv4 == inner.is_ipv4
            && self.prefix_length <= inner.prefix_length
            && (self.bits ^ inner.bits).leading_zeros() >= self.prefix_length
    }
}

fn has_network(list: &[&str], entry: &str) -> bool {
    let mut networks = list.iter().filter_map(|text| Network::parse(text));
    Network::parse(entry).is_some_and(|inner| networks.any(|outer| outer.contains(&inner)))
}

/// Returns the value of an option that is closest to `wanted`, and admits nobody whom `live` refuses.
pub fn without_widening(
    option: &str,
    live: Option<&Value>,
    wanted: Option<&Value>,
) -> Option<Value> {
    if !ACCESS_OPTIONS.contains(&option) {
        return wanted.cloned();
    }
    let Some((live, wanted)) = live.zip(wanted) else {
        return live.or(wanted).filter(|_| option != STAFF).cloned();
    };

    let admitted = entries(live);
    let asked = entries(wanted);
    let mut common = Vec::new();
    if option == BASIC_AUTH {
        // An earlier password may have leaked, so each user keeps the current one.
        common.extend(admitted.iter().filter(|entry| has_user(&asked, entry)));
    } else {
        common.extend(asked.iter().filter(|entry| has_network(&admitted, entry)));
        for entry in admitted {
            if has_network(&asked, entry) && !has_network(&common, entry) {
                common.push(entry);
            }
        }
    }

    if option == STAFF && common.is_empty() {
        return None;
    }

    // An empty list would admit everybody.
    Some(if (1..=ENTRIES_MAX).contains(&common.len()) { common.into() } else { live.clone() })
}

/// Returns the paths that need a password, each with all below it.
fn protected_paths(options: &RouteOptions) -> Vec<&str> {
    if options.get(BASIC_AUTH).is_none_or(|users| entries(users).is_empty()) {
        return Vec::new();
    }

    let paths = options.get(AUTH_PATHS).map(entries).unwrap_or_default();
    if paths.is_empty() { vec!["/"] } else { paths }
}

fn has_path(list: &[&str], path: &str) -> bool {
    list.iter().any(|outer| {
        let rest = path.strip_prefix(outer.trim_end_matches('/'));
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    })
}

/// Returns the paths that need a password with the options `old`, but not with `new`.
pub fn unprotected_paths<'a>(old: &'a RouteOptions, new: &RouteOptions) -> Vec<&'a str> {
    let remaining = protected_paths(new);
    let mut paths = protected_paths(old);
    paths.retain(|path| !has_path(&remaining, path));
    paths
}

/// Makes the users of `options`, if it has any, guard each path that needs a password in a source.
pub fn protect_paths(options: &mut RouteOptions, sources: &[&RouteOptions]) {
    let mut paths = Vec::new();
    for path in sources.iter().flat_map(|source| protected_paths(source)) {
        if !has_path(&paths, path) {
            paths.push(path);
        }
    }

    // Without a list, every path needs the password.
    let is_partial = (1..=ENTRIES_MAX).contains(&paths.len()) && !paths.contains(&"/");
    if is_partial && options.contains_key(BASIC_AUTH) {
        options.insert(AUTH_PATHS.into(), paths.into());
    } else {
        options.remove(AUTH_PATHS);
    }
}

/// Returns an option's name as users know it.
pub fn label(option: &str) -> &str {
    option.trim_end_matches("_ms").trim_end_matches("_s")
}

/// Describes the changes of a list of users or networks, each with whether it widens access.
fn compare_lists(option: &str, old: &[&str], new: &[&str]) -> Vec<(String, bool)> {
    let has = if option == BASIC_AUTH { has_user } else { has_network };
    let subject = |entry: &str| match option {
        BASIC_AUTH => format!("user {}", user_of(entry)),
        _ => entry.to_owned(),
    };
    let when = if option == STAFF { " during maintenance" } else { "" };

    let mut changes = Vec::new();
    for entry in new {
        if !has(old, entry) {
            changes.push((format!("lets in {}{when}", subject(entry)), true));
        } else if option == BASIC_AUTH && !old.contains(entry) {
            changes.push((format!("{} gets another password", subject(entry)), true));
        }
    }
    for entry in old.iter().filter(|entry| !has(new, entry)) {
        changes.push((format!("{} leaves its `{option}`", subject(entry)), false));
    }

    changes
}

/// Returns the limits of `old` that are missing or looser in `new`.
pub fn loosened_limits(old: &RouteOptions, new: &RouteOptions) -> Vec<&'static str> {
    let is_loosened = |limit: &&str| {
        let Some(old) = old.get(*limit) else { return false };
        new.get(*limit).is_none_or(|new| new != old && is_looser(new, old))
    };
    LIMITS.into_iter().filter(is_loosened).collect()
}

/// Returns whether a limit admits larger bodies than another, or more requests at once or within an hour.
fn is_looser(new: &Value, old: &Value) -> bool {
    if let Some((new, old)) = new.as_u64().zip(old.as_u64()) {
        return new > old;
    }

    let parse = |limit: &Value| {
        let (count, unit) = limit.as_str()?.split_once('/')?;
        let count: u64 = count.parse().ok()?;
        let periods = [("s", 3_600), ("m", 60), ("h", 1)];
        let (_, per_hour) = periods.into_iter().find(|(name, _)| *name == unit)?;
        Some((count, count.saturating_mul(per_hour)))
    };

    parse(new).zip(parse(old)).is_none_or(|(new, old)| new.0 > old.0 || new.1 > old.1)
}

/// Describes the changes of the paths that need a password, each with whether it widens access.
fn compare_paths(old: &RouteOptions, new: &RouteOptions) -> Vec<(String, bool)> {
    let subject = |path: &str| if path == "/" { "every path".to_owned() } else { path.to_owned() };

    let mut changes = Vec::new();
    for path in unprotected_paths(old, new) {
        changes.push((format!("no longer asks for a password at {}", subject(path)), true));
    }
    for path in unprotected_paths(new, old) {
        changes.push((format!("asks for a password at {}", subject(path)), false));
    }
    changes
}

/// Describes how the options of a route differ.
pub fn compare_options(route: &str, old: &RouteOptions, new: &RouteOptions) -> Vec<RouteNote> {
    let mut changes = Vec::new();
    for option in BTreeSet::from_iter(old.keys().chain(new.keys()).map(String::as_str)) {
        let name = label(option);
        let is_set = |value: &&Value| value.as_array().is_none_or(|list| !list.is_empty());
        match (old.get(option).filter(is_set), new.get(option).filter(is_set)) {
            (from, to) if from == to => {}
            _ if option == AUTH_PATHS => changes.extend(compare_paths(old, new)),
            (from, to) if option == STAFF => {
                let [from, to] = [from, to].map(|list| list.map(entries).unwrap_or_default());
                changes.extend(compare_lists(option, &from, &to));
            }
            (Some(from), Some(to)) if [ALLOW, BASIC_AUTH].contains(&option) => {
                changes.extend(compare_lists(option, &entries(from), &entries(to)));
            }
            (Some(from), Some(to)) if LIMITS.contains(&option) => {
                changes.push((
                    format!("its `{name}` changes from {from} to {to}"),
                    is_looser(to, from),
                ));
            }
            (_, None) => {
                let widens = ACCESS_OPTIONS.contains(&option) || LIMITS.contains(&option);
                changes.push((format!("its `{name}` is removed"), widens));
            }
            (None, _) => changes.push((format!("gets `{name}`"), false)),
            _ => changes.push((format!("its `{name}` changes"), false)),
        }
    }

    let note = |(text, widens)| RouteNote { route: route.to_owned(), text, widens };
    changes.into_iter().map(note).collect()
}
