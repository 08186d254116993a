//! The options of `synod route set`.

use crate::CliResult;
use clap::Args;
use clap::builder::PossibleValuesParser;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;
use synod_api_records::routes::{PAGE_BYTES_MAX, POLICIES, RouteKind, RouteOptions};
use synod_jobs_records::spec::units::parse_bytes;

const NAMES: [&str; 15] = [
    "response-timeout",
    "redirect-to",
    "allow",
    "basic-auth",
    "rate-limit",
    "compress",
    "maintenance-page",
    "error-page",
    "policy",
    "sticky",
    "basic-auth-paths",
    "maintenance-allow",
    "max-body",
    "response-headers",
    "objective",
];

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
    /// Ask for the password only at these paths and below them, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "PATHS")]
    basic_auth_paths: Vec<String>,
    /// Serve the clients with these addresses or CIDR blocks during maintenance, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "CIDRS")]
    maintenance_allow: Vec<String>,
    /// Refuse requests whose body is larger than this, such as 10MiB
    #[arg(long, value_parser = parse_size, value_name = "SIZE")]
    max_body: Option<u64>,
    /// Set this header in each response, or remove it if VALUE is empty; can be repeated
    #[arg(long, value_parser = parse_header, value_name = "NAME: VALUE")]
    response_header: Vec<(String, String)>,
    /// The requests that each client may send to a balancer, such as 10/s, 100/m or 1000/h
    #[arg(long, value_name = "RATE")]
    rate_limit: Option<String>,
    /// Compress text with zstd or gzip for the clients that accept it
    #[arg(long)]
    compress: bool,
    /// How a request's instance is chosen [default: the balancer's --policy]
    #[arg(long, value_parser = POLICIES, value_name = "POLICY")]
    policy: Option<String>,
    /// Keep each client with one instance: cookie (which the balancer sets), address, cookie:NAME or header:NAME
    #[arg(long, value_name = "BY")]
    sticky: Option<String>,
    /// The HTML file that visitors get during maintenance
    #[arg(long, value_name = "FILE")]
    maintenance_page: Option<PathBuf>,
    /// The HTML file that visitors get when no instance answers
    #[arg(long, value_name = "FILE")]
    error_page: Option<PathBuf>,
    /// The share of requests that must succeed, such as 99.9% or '99% within 300ms'. It brings an error budget and alerts
    #[arg(long, value_name = "SHARE")]
    objective: Option<String>,
    /// Give the host's other routes to this service the same allowed addresses, users and protected paths
    #[arg(long)]
    pub all_paths: bool,
    /// Remove these options, which the route keeps otherwise
    #[arg(long, value_parser = PossibleValuesParser::new(NAMES.into_iter().chain(["strip", "probe"])), value_delimiter = ',', value_name = "OPTIONS")]
    unset: Vec<String>,
}

fn parse_size(text: &str) -> Result<u64, String> {
    let size = text.parse().or_else(|_| parse_bytes(text));
    size.map_err(|_| "expected a size such as 512KiB or 10MiB".into())
}

fn parse_header(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once(':').ok_or("expected NAME: VALUE")?;
    Ok((name.to_ascii_lowercase(), value.trim().to_owned()))
}

/// Reads a text file of at most `bytes_max` bytes.
pub(super) fn read_text(path: &Path, bytes_max: usize) -> CliResult<String> {
    let mut bytes = Vec::new();
    let name = path.display();
    std::fs::File::open(path)
        .and_then(|file| file.take(bytes_max as u64 + 1).read_to_end(&mut bytes))
        .map_err(|e| format!("{name}: {e}"))?;
    if bytes.len() > bytes_max {
        return Err(format!("{name} is larger than {} KiB", bytes_max >> 10));
    }
    String::from_utf8(bytes).map_err(|_| format!("{name} is not text in UTF-8"))
}

impl OptionArgs {
    pub fn keeps(&self, option: &str) -> bool {
        self.unset.iter().all(|name| name != option)
    }

    /// Returns a route's new options. Those that the command does not name stay, so that it never opens a
    /// route by accident.
    pub fn apply(&self, route: &str, old: RouteOptions) -> CliResult<RouteOptions> {
        let [timeout, redirect, allow, users, rate, compress, maintenance, error, rest @ ..] =
            NAMES.map(|name| self.keeps(name));
        let [policy, sticky, paths, staff, max_body, headers, objective] = rest;
        let list = |new: &[String], old: Vec<String>, is_kept: bool| {
            if new.is_empty() && is_kept { old } else { new.to_vec() }
        };
        let timeout_ms =
            self.response_timeout.map(|time| time.as_millis().try_into().unwrap_or(u64::MAX));
        let page = |path: &Option<PathBuf>| {
            path.as_deref().map(|path| read_text(path, PAGE_BYTES_MAX)).transpose()
        };

        let basic_auth = list(&self.basic_auth, old.basic_auth, users);
        let paths = paths && !basic_auth.is_empty();
        let mut response_headers = if headers { old.response_headers } else { Default::default() };
        response_headers.extend(self.response_header.iter().cloned());

        Ok(RouteOptions {
            passthrough: RouteKind::of(route) != RouteKind::Http,
            no_access_log: self.access_log.as_ref().map_or(old.no_access_log, |word| word == "off"),
            is_default: old.is_default,
            timeout_ms: timeout_ms.or(old.timeout_ms.filter(|_| timeout)),
            redirect_to: self.redirect_to.clone().or(old.redirect_to.filter(|_| redirect)),
            allow: list(&self.allow, old.allow, allow),
            basic_auth,
            basic_auth_paths: list(&self.basic_auth_paths, old.basic_auth_paths, paths),
            maintenance_allow: list(&self.maintenance_allow, old.maintenance_allow, staff),
            max_body: self.max_body.or(old.max_body.filter(|_| max_body)),
            response_headers,
            rate_limit: self.rate_limit.clone().or(old.rate_limit.filter(|_| rate)),
            compress: self.compress || old.compress && compress,
            policy: self.policy.clone().or(old.policy.filter(|_| policy)),
            sticky: self.sticky.clone().or(old.sticky.filter(|_| sticky)),
            objective: self.objective.clone().or(old.objective.filter(|_| objective)),
            maintenance_s: old.maintenance_s,
            maintenance_page: page(&self.maintenance_page)?
                .or(old.maintenance_page.filter(|_| maintenance)),
            error_page: page(&self.error_page)?.or(old.error_page.filter(|_| error)),
        })
    }
}
