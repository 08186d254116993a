//! The options of `synod route set`.

use clap::Args;
use std::time::Duration;
use synod_api_records::routes::{RouteKind, RouteOptions};

const NAMES: [&str; 5] = ["response-timeout", "redirect-to", "allow", "basic-auth", "rate-limit"];

#[derive(Args)]
pub(super) struct OptionArgs {
    /// How long an instance may take to begin its response, or pause within it, such as 5m
    #[arg(long, value_parser = humantime::parse_duration, value_name = "DURATION")]
    response_timeout: Option<Duration>,
    /// Whether `synod logs --access` gets the route's requests, as it does for a new route
    #[arg(long, value_parser = ["on", "off"], value_name = "on|off")]
    access_log: Option<String>,
    /// Redirect the requests to this host, unless they name it
    #[arg(long, value_name = "HOST")]
    redirect_to: Option<String>,
    /// Serve only clients with these addresses or CIDR blocks, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "CIDRS")]
    allow: Vec<String>,
    /// Serve only this user, as `htpasswd -nB NAME` prints it; can be repeated
    #[arg(long, value_name = "NAME:HASH")]
    basic_auth: Vec<String>,
    /// The requests that each client may send to a balancer, such as 10/s, 100/m or 1000/h
    #[arg(long, value_name = "RATE")]
    rate_limit: Option<String>,
    /// Remove these options, which the route keeps otherwise
    #[arg(long, value_parser = NAMES, value_delimiter = ',', value_name = "OPTIONS")]
    unset: Vec<String>,
}

impl OptionArgs {
    /// Returns a route's new options. Those that the command does not name stay, so that it never opens a
    /// route by accident.
    pub fn apply(&self, route: &str, old: RouteOptions) -> RouteOptions {
        let [timeout, redirect, allow, users, rate] =
            NAMES.map(|name| self.unset.iter().all(|one| one != name));
        let list = |new: &[String], old: Vec<String>, is_kept: bool| {
            if new.is_empty() && is_kept { old } else { new.to_vec() }
        };
        let timeout_ms =
            self.response_timeout.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX));
        RouteOptions {
            passthrough: RouteKind::of(route) != RouteKind::Http,
            no_access_log: self.access_log.as_ref().map_or(old.no_access_log, |word| word == "off"),
            is_default: old.is_default,
            timeout_ms: timeout_ms.or(old.timeout_ms.filter(|_| timeout)),
            redirect_to: self.redirect_to.clone().or(old.redirect_to.filter(|_| redirect)),
            allow: list(&self.allow, old.allow, allow),
            basic_auth: list(&self.basic_auth, old.basic_auth, users),
            rate_limit: self.rate_limit.clone().or(old.rate_limit.filter(|_| rate)),
        }
    }
}
