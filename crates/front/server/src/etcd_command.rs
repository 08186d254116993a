//! `synod etcd`: accepts etcd's flags and `ETCD_*` variables, so that scripts and unit files for
//! etcd can start Synod. Every flag of etcd 3.5 to 3.7 is applied, ignored with a log message, or
//! rejected because ignoring it would be unsafe. [`FLAGS`] is the table, from which a test
//! generates `docs/reference/etcd-flags.md`.

use crate::config::etcd_file::EtcdFile;
use crate::config::etcd_flags::FLAGS;
use crate::config::etcd_flags::FlagHandling::{self, Applied, Ignored, Rejected};
use crate::settings::{LogFormat, Parsed, PartialSettings, Settings};
use crate::{CliResult, ServerResult, config::env_vars, node};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use synod_api_etcd::ETCD_VERSION;

/// etcd's default quota, also selected by 0.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

fn help() -> String {
    let mut text = String::from(
        "synod tool etcd: a Synod node, started with etcd's flags or ETCD_* variables\n\n",
    );
    for (name, default, handling) in FLAGS {
        let handling = match handling {
            Applied(setting) => format!("applied ({setting})"),
            Ignored(reason) => format!("no effect: {reason}"),
            Rejected(reason) => format!("refused: {reason}"),
        };
        text += &format!("  --{name} '{default}'\n      {handling}\n");
    }
    text
}

/// Runs `synod etcd`. `known` lists the variables that Synod's commands read.
pub fn run(args: &[String], known: &BTreeSet<String>) -> ServerResult {
    if args.iter().any(|a| matches!(a.as_str(), "--version" | "-version")) {
        println!("etcd Version: {ETCD_VERSION}");
        println!("Git SHA: synod-{}", env!("CARGO_PKG_VERSION"));
        println!("Go Version: none (Synod)");
        println!("Go OS/Arch: {}/{}", std::env::consts::OS, std::env::consts::ARCH);
        return Ok(());
    }
    if args.iter().any(|a| matches!(a.as_str(), "--help" | "-help" | "-h")) {
        print!("{}", help());
        return Ok(());
    }
    let mut flag_values = from_environment(utf8_only(std::env::vars_os()));
    flag_values.extend(from_flags(args)?);
    let mut unknown = Vec::new();
    if let Some(path) = flag_values.get("config-file").filter(|path| !path.is_empty()) {
        let file = EtcdFile::read(path.as_ref())?;
        (flag_values, unknown) = (file.flags, file.unknown);
    }
    let (settings, ignored) = to_settings(&flag_values)?;
    node::start_logging(&settings)?;
    // etcd reads this variable to allow unsupported architectures.
    let extra = ["UNSUPPORTED_ARCH"];
    let flags = FLAGS.iter().map(|(name, _, _)| (*name).to_owned());
    let experimental_names = FLAGS.iter().map(|(name, _, _)| format!("experimental-{name}"));
    let flags = flags.chain(experimental_names).chain(extra.map(str::to_owned));
    env_vars::warn_unknown("ETCD_", &flags.map(|name| env_var_name(&name)).collect());
    env_vars::warn_unknown("SYNOD_", known);
    let unknown = unknown.iter().map(|name| (&**name, "etcd has no such setting"));
    for (flag, reason) in ignored.into_iter().chain(unknown) {
        tracing::warn!(flag, reason, "ignoring a flag that has no effect in Synod");
    }
    node::run_node(&settings)
}

fn env_var_name(flag: &str) -> String {
    format!("ETCD_{}", flag.replace('-', "_").to_uppercase())
}

/// Keeps only UTF-8 variables, since no etcd flag takes anything else.
fn utf8_only(
    vars: impl Iterator<Item = (OsString, OsString)>,
) -> impl Iterator<Item = (String, String)> {
    vars.filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
}

fn from_environment(
    vars: impl Iterator<Item = (String, String)>,
) -> BTreeMap<&'static str, String> {
    // As in etcd, an empty value counts as unset.
    let vars: BTreeMap<String, String> = vars.filter(|(_, value)| !value.is_empty()).collect();
    let value = |name: &str| vars.get(&env_var_name(name)).cloned();
    let found_flags = FLAGS.iter().filter_map(|(name, _, _)| {
        let experimental_value = || value(&format!("experimental-{name}"));
        Some((*name, value(name).or_else(experimental_value)?))
    });
    found_flags.collect()
}

/// Looks up a flag by its current or former `experimental-` name.
pub(crate) fn find_flag(name: &str) -> Option<&'static (&'static str, &'static str, FlagHandling)> {
    let find = |name: &str| FLAGS.iter().find(|(known, _, _)| *known == name);
    find(name).or_else(|| find(name.strip_prefix("experimental-")?))
}

fn from_flags(args: &[String]) -> CliResult<BTreeMap<&'static str, String>> {
    let mut flags = BTreeMap::new();
    let mut args = args.iter().peekable();
    while let Some(arg) = args.next() {
        let Some(flag) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
            return Err(match &**arg {
                "gateway" | "grpc-proxy" => format!(
                    "{arg} is not supported: give clients the addresses of all nodes, as in \
                     --endpoints A:2379,B:2379,C:2379"
                ),
                _ => format!("{arg:?} is not a flag"),
            });
        };
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (flag, None),
        };
        let Some((name, default, _)) = find_flag(name) else {
            return Err(format!("etcd has no flag --{name} (see `synod tool etcd --help`)"));
        };
        let value = match value {
            Some(value) => value,
            None if is_bool_flag(default) => "true".into(),
            None => args.next().cloned().ok_or_else(|| format!("--{name} needs a value"))?,
        };
        flags.insert(*name, value);
    }
    Ok(flags)
}

/// Ignored flags, each with the reason.
type IgnoredFlags = Vec<(&'static str, &'static str)>;

/// Parses a boolean as Go does.
fn parse_bool(name: &str, value: &str) -> CliResult<bool> {
    match value {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
        _ => Err(format!("--{name} is {value:?}; expected true or false")),
    }
}

/// Returns whether a flag with this default is boolean.
fn is_bool_flag(default: &str) -> bool {
    matches!(default, "true" | "false")
}

/// Converts etcd flags to node settings, and lists the ignored flags.
fn to_settings(flags: &BTreeMap<&'static str, String>) -> CliResult<(Settings, IgnoredFlags)> {
    let mut flags = flags.clone();
    for (name, ..) in FLAGS.iter().filter(|(_, default, _)| is_bool_flag(default)) {
        if let Some(value) = flags.get_mut(name) {
            *value = parse_bool(name, value)?.to_string();
        }
    }
    let flags = &flags;
    let mut partial = PartialSettings::default();
    let mut ignored = Vec::new();
    for (name, default, handling) in FLAGS {
        let Some(value) = flags.get(name) else { continue };
        match handling {
            Applied(_) if apply_tls_flag(&mut partial, name, value, flags)? => {}
            Applied(_) => apply_flag(&mut partial, name, value, flags)?,
            Ignored(reason) => ignored.push((*name, *reason)),
            Rejected(_) if value == default => {}
            Rejected(reason) => return Err(format!("--{name}={value} is refused: {reason}")),
        }
    }
    // etcd's defaults, where they differ from those of `synod server`.
    let name = partial.name.clone().unwrap_or_else(|| "default".into());
    partial.data_dir.get_or_insert_with(|| format!("{name}.etcd").into());
    partial.listen_http_urls.get_or_insert_default();
    partial.quota_bytes.get_or_insert(DEFAULT_QUOTA_BYTES);
    partial.log_format.get_or_insert_with(|| Parsed::new("etcd", LogFormat::Etcd));
    if let Ok(protocol) = std::env::var("SYNOD_PROTOCOL") {
        partial.protocol = Some(protocol.parse()?);
    }
    partial.cors.get_or_insert_with(|| "*".into());
    partial.client_cert_users.get_or_insert(false);
    partial.open_metrics.get_or_insert(true);
    partial.initial_cluster_token.get_or_insert_with(|| "etcd-cluster".into());
    let mut settings = partial.merge_over(PartialSettings::default());
    if let Some((advertise, listen)) = settings.missing_advertise_setting() {
        // Same message as etcd, although etcd reports it for any listen address.
        return Err(format!("--{advertise} is required when --{listen} is set explicitly"));
    }
    settings.fill_derived();
    settings.validate()?;
    Ok((settings, ignored))
}

/// Applies a TLS flag. Returns `false` for other flags.
fn apply_tls_flag(
    p: &mut PartialSettings,
    name: &str,
    value: &str,
    flags: &BTreeMap<&'static str, String>,
) -> CliResult<bool> {
    match name {
        "client-cert-auth" | "peer-client-cert-auth" => {
            let authority = match name {
                "client-cert-auth" => "trusted-ca-file",
                _ => "peer-trusted-ca-file",
            };
            if value == "true" && !flags.contains_key(authority) {
                return Err(format!("--{name} needs --{authority} to verify certificates"));
            }
            if name == "client-cert-auth" {
                p.client_cert_users = Some(value == "true");
            }
        }
        "cert-file" => p.cert_file = Some(value.into()),
        "key-file" => p.key_file = Some(value.into()),
        "trusted-ca-file" => p.trusted_ca_file = Some(value.into()),
        "peer-cert-file" => p.peer_cert_file = Some(value.into()),
        "peer-key-file" => p.peer_key_file = Some(value.into()),
        "peer-client-cert-file" => p.peer_client_cert_file = Some(value.into()),
        "peer-client-key-file" => p.peer_client_key_file = Some(value.into()),
        "peer-trusted-ca-file" => p.peer_trusted_ca_file = Some(value.into()),
        "client-crl-file" => p.client_crl_file = Some(value.into()),
        "client-cert-allowed-hostname" => p.client_cert_allowed_hostname = Some(value.into()),
        "peer-crl-file" => p.peer_crl_file = Some(value.into()),
        "peer-cert-allowed-cn" => p.peer_cert_allowed_cn = Some(value.into()),
        "peer-cert-allowed-hostname" => p.peer_cert_allowed_hostname = Some(value.into()),
        "auto-tls" => p.auto_tls = Some(value == "true"),
        "peer-auto-tls" => p.peer_auto_tls = Some(value == "true"),
        "self-signed-cert-validity" => {
            let years =
                value.parse().map_err(|_| format!("--{name}: {value:?} is not a number"))?;
            p.self_signed_cert_validity = Some(years);
        }
        "cipher-suites" => p.cipher_suites = Some(value.into()),
        "tls-min-version" => p.tls_min_version = Some(value.into()),
        "tls-max-version" => p.tls_max_version = Some(value.into()),
        _ => return Ok(false),
    }
    Ok(true)
}

fn apply_flag(
    p: &mut PartialSettings,
    name: &str,
    value: &str,
    flags: &BTreeMap<&'static str, String>,
) -> CliResult {
    let text = || Some(value.to_owned());
    let number =
        || value.parse::<u64>().map_err(|_| format!("--{name}: {value:?} is not a number"));
    match name {
        "name" => p.name = text(),
        "cors" => p.cors = Some(value.into()),
        "data-dir" => p.data_dir = Some(value.into()),
        "heartbeat-interval" => p.heartbeat_ms = Some(number()?),
        "election-timeout" => {
            p.election_ms = Some(number()?);
            p.disk_stall_ms = Some(number()?.max(1_000));
        }
        "listen-peer-urls" => p.listen_peer_urls = text(),
        "listen-client-urls" => p.listen_client_urls = text(),
        "quota-backend-bytes" => {
            let bytes: i64 =
                value.parse().map_err(|_| format!("--{name}: {value:?} is not a number"))?;
            // Negative means no quota, which is 0 in Synod's settings.
            p.quota_bytes = match bytes {
                0 => Some(DEFAULT_QUOTA_BYTES),
                bytes => Some(bytes.max(0) as u64),
            };
        }
        "max-concurrent-streams" => {
            p.max_concurrent_streams = Some(u32::try_from(number()?).unwrap_or(u32::MAX));
        }
        "max-txn-ops" => p.max_txn_ops = Some(number()? as usize),
        "max-request-bytes" => {
            let max = number()?;
            p.max_request_bytes = Some(max as usize);
            p.segment_bytes = Some((4 * max).next_power_of_two().max(16 << 20));
        }
        "initial-advertise-peer-urls" => p.initial_advertise_peer_urls = text(),
        "auth-token" => p.auth_token = Some(value.parse()?),
        "auth-token-ttl" => p.auth_token_ttl_s = Some(number()?),
        "bcrypt-cost" => p.bcrypt_cost = Some(u32::try_from(number()?).unwrap_or(u32::MAX)),
        "initial-cluster" => p.initial_cluster = text(),
        "initial-cluster-state" => p.initial_cluster_state = Some(value.parse()?),
        "initial-cluster-token" => p.initial_cluster_token = text(),
        "advertise-client-urls" => p.advertise_client_urls = text(),
        "listen-metrics-urls" => p.listen_metrics_urls = text(),
        "listen-client-http-urls" => p.listen_http_urls = text(),
        "log-level" => p.log_level = Some(log_level(value)),
        "log-format" => {
            let format = match value {
                "console" => "text",
                "json" | "" => "etcd",
                _ => return Err(format!("--{name} is {value:?}; expected json or console")),
            };
            p.log_format = Some(format.parse()?);
        }
        "corrupt-check-time" => {
            p.corrupt_check_s = Some(parse_duration_ms(name, value)?.div_ceil(1_000));
        }
        "watch-progress-notify-interval" => {
            p.watch_progress_ms = Some(parse_duration_ms(name, value)?);
        }
        "warning-apply-duration" | "warning-unary-request-duration" => {
            p.slow_request_ms = Some(parse_duration_ms(name, value)?);
        }
        "auto-compaction-mode" if !matches!(value, "periodic" | "revision") => {
            return Err(format!("--{name} is {value:?}; expected periodic or revision"));
        }
        "auto-compaction-retention" => {
            if flags.get("auto-compaction-mode").is_some_and(|mode| mode == "revision") {
                p.auto_compaction_revisions = Some(number()?);
            } else {
                // A bare number means hours. Round up, because 0 seconds means never.
                let ms = match value.parse::<u64>() {
                    Ok(hours) => hours.saturating_mul(3_600_000),
                    Err(_) => parse_duration_ms(name, value)?,
                };
                p.auto_compaction_s = Some(ms.div_ceil(1_000));
            }
        }
        _ => {}
    }
    Ok(())
}

fn log_level(value: &str) -> String {
    match value {
        "panic" | "fatal" | "dpanic" => "error".into(),
        other => other.into(),
    }
}

/// Parses a Go duration, such as `1h30m` or `500ms`, into milliseconds.
pub(crate) fn parse_duration_ms(name: &str, text: &str) -> CliResult<u64> {
    let nanos = if text.is_empty() { Some(0) } else { synod_formats::parse_duration_ns(text) };
    let nanos = nanos
        .ok_or_else(|| format!("--{name}: {text:?} is not a duration such as 10m or 1h30m"))?;
    // Do not round a nonzero duration down to 0, which often means never.
    Ok((nanos / 1_000_000).max(u64::from(nanos > 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_args(args: &[&str]) -> CliResult<(Settings, IgnoredFlags)> {
        let args: Vec<String> = args.iter().map(|a| (*a).to_owned()).collect();
        to_settings(&from_flags(&args)?)
    }

    #[test]
    fn flags_are_applied_ignored_or_refused() {
        let (s, ignored) =
            parse_args(&["--name=x", "-election-timeout", "500", "--max-wals", "3", "--pre-vote"])
                .unwrap();
        assert_eq!((s.name.as_str(), s.election_ms), ("x", 500));
        assert_eq!(s.data_dir.to_str(), Some("x.etcd"));
        assert_eq!(ignored.iter().map(|n| n.0).collect::<Vec<_>>(), ["max-wals", "pre-vote"]);
        // Ignoring these is safe.
        let (_, ignored) = parse_args(&["--pre-vote=false", "--unsafe-no-fsync"]).unwrap();
        assert_eq!(
            ignored.iter().map(|n| n.0).collect::<Vec<_>>(),
            ["pre-vote", "unsafe-no-fsync"]
        );
        let (s, _) = parse_args(&["--auto-tls", "--self-signed-cert-validity=2"]).unwrap();
        assert_eq!(s.cert_file.to_str(), Some("default.etcd/tls/clients.pem"));
        assert!(s.auto_tls && !s.peer_auto_tls && s.self_signed_cert_validity == 2);
        let (s, _) = parse_args(&["--auto-tls", "--cert-file=x", "--key-file=y"]).unwrap();
        assert!(!s.auto_tls && s.cert_file.to_str() == Some("x"), "there are certificates");
        assert!(parse_args(&["--peer-auto-tls", "--peer-trusted-ca-file=x"]).is_err());
        let (s, _) = parse_args(&["--peer-crl-file=x", "--auth-token-ttl=60"]).unwrap();
        assert_eq!((s.peer_crl_file.to_str(), s.auth_token_ttl_s), (Some("x"), 60));
        assert!(parse_args(&["--bcrypt-cost=3"]).expect_err("refused").contains("4 to 31"));
        let (s, _) = parse_args(&["--trusted-ca-file=ca", "--client-cert-auth"]).unwrap();
        assert_eq!(s.trusted_ca_file.to_str(), Some("ca"));
        assert!(
            parse_args(&["--client-cert-auth"]).expect_err("refused").contains("--trusted-ca-file")
        );
        assert!(parse_args(&["--nonsense"]).is_err());
        assert!(parse_args(&["gateway", "start"]).expect_err("refused").contains("--endpoints"));
        // As kubeadm writes them.
        let (s, _) = parse_args(&[
            "--feature-gates=InitialCorruptCheck=true",
            "--watch-progress-notify-interval=5s",
        ])
        .unwrap();
        assert_eq!(s.watch_progress_ms, 5_000);
        assert!(parse_args(&["--strict-reconfig-check=false"]).is_ok());
        let (s, _) = parse_args(&["--auto-compaction-retention=1h30m"]).unwrap();
        assert_eq!(s.auto_compaction_s, 5_400);
        for (retention, seconds) in
            [("500ms", 1), ("1ns", 1), ("1500ms", 2), ("2", 7_200), ("0", 0), ("0s", 0)]
        {
            let (s, _) = parse_args(&["--auto-compaction-retention", retention]).unwrap();
            assert_eq!(s.auto_compaction_s, seconds, "{retention}");
        }
        let (s, _) = parse_args(&["--experimental-corrupt-check-time=10ms"]).unwrap();
        assert_eq!(s.corrupt_check_s, 1);
        for args in [&["--auto-compaction-mode=foo"][..], &["--auto-compaction-retention=soon"]] {
            assert!(parse_args(args).is_err(), "{args:?}");
        }
        let mode = "--auto-compaction-mode=revision";
        let (s, _) = parse_args(&[mode, "--auto-compaction-retention=1000"]).unwrap();
        assert_eq!(s.auto_compaction_revisions, 1_000);
    }

    #[test]
    fn boolean_flags_accept_go_spellings() {
        let ca = "--trusted-ca-file=ca";
        for yes in ["1", "t", "T", "TRUE", "true", "True"] {
            let flags = from_environment(
                [("ETCD_CLIENT_CERT_AUTH", yes), ("ETCD_TRUSTED_CA_FILE", "ca")]
                    .map(|(name, value)| (name.to_owned(), value.to_owned()))
                    .into_iter(),
            );
            assert!(
                to_settings(&flags).expect("the settings are valid").0.client_cert_users,
                "{yes}"
            );
            assert!(parse_args(&[&format!("--force-new-cluster={yes}")]).is_err(), "{yes}");
        }
        for no in ["0", "f", "F", "FALSE", "false", "False"] {
            let (s, _) = parse_args(&[
                &format!("--client-cert-auth={no}"),
                ca,
                &format!("--force-new-cluster={no}"),
            ])
            .unwrap();
            assert!(!s.client_cert_users, "{no}");
        }
        assert!(
            parse_args(&["--client-cert-auth=yes", ca])
                .expect_err("refused")
                .contains("true or false")
        );
        // Certificate names identify users only when explicitly enabled.
        assert!(!parse_args(&[ca]).unwrap().0.client_cert_users);
    }

    #[test]
    fn metrics_address_serves_nothing_else() {
        let (s, _) = parse_args(&["--listen-metrics-urls=http://0.0.0.0:2381"]).unwrap();
        assert_eq!((&*s.listen_metrics_urls, &*s.listen_http_urls), ("http://0.0.0.0:2381", ""));
    }

    #[test]
    fn non_utf8_variables_are_skipped() {
        use std::os::unix::ffi::OsStringExt;
        let not_utf8 = || OsString::from_vec(vec![0xff]);
        let vars =
            [("ETCD_NAME".into(), "n1".into()), ("A".into(), not_utf8()), (not_utf8(), "b".into())];
        let valid_vars: Vec<_> = utf8_only(vars.into_iter()).collect();
        assert_eq!(valid_vars, [("ETCD_NAME".to_owned(), "n1".to_owned())]);
    }

    #[test]
    fn quota_flag_matches_etcd() {
        for (args, bytes) in [
            (&[][..], 2 << 30),
            (&["--quota-backend-bytes=0"], 2 << 30),
            (&["--quota-backend-bytes", "8589934592"], 8 << 30),
            (&["--quota-backend-bytes=-1"], 0),
            (&["--quota-backend-bytes", "-5"], 0),
        ] {
            assert_eq!(parse_args(args).unwrap().0.quota_bytes, bytes, "{args:?}");
        }
        assert!(parse_args(&["--quota-backend-bytes=-x"]).is_err());
        assert!(parse_args(&["--quota-backend-bytes=2G"]).is_err());
    }

    #[test]
    fn unspecified_address_is_never_advertised() {
        let wildcard_flag = "--listen-client-urls=http://0.0.0.0:2379";
        assert_eq!(
            parse_args(&[wildcard_flag]).expect_err("refused"),
            "--advertise-client-urls is required when --listen-client-urls is set explicitly"
        );
        let (s, _) = parse_args(&[wildcard_flag, "--advertise-client-urls=http://h:2379"]).unwrap();
        assert_eq!(s.advertise_client_urls, "http://h:2379");
        assert!(parse_args(&["--listen-peer-urls=http://[::]:2380"]).is_err());
        let (s, _) = parse_args(&["--listen-client-urls=http://10.0.0.1:2379"]).unwrap();
        assert_eq!(s.advertise_client_urls, "http://10.0.0.1:2379");
    }

    #[test]
    fn environment_variables_map_to_flags() {
        let vars = [("ETCD_INITIAL_CLUSTER_STATE".to_owned(), "existing".to_owned())];
        let flags = from_environment(vars.into_iter());
        assert_eq!(flags.get("initial-cluster-state").map(String::as_str), Some("existing"));
    }

    /// `SYNOD_REWRITE=1` regenerates the table.
    #[test]
    fn documented_flag_table_is_current() {
        let mut page = String::from(
            "# etcd's flags in `synod tool etcd`\n\nThis page is generated from `crates/front/server/src/config/etcd_flags.rs`. Each flag can also be set as an \
             `ETCD_*` environment variable. Flags that etcd once prefixed with `experimental-` also accept that prefix.\n\nAn *applied* flag maps to the [Synod setting](settings.md) that is named. A flag with *no effect* is accepted, and logs a warning. A *refused* flag prevents the node from starting, unless it is set to etcd's default.\n\nAs in etcd, `--quota-backend-bytes=0` (the default) means 2 GiB, and a negative value means \
             no limit.\n\n| flag | etcd's default | in Synod |\n|---|---|---|\n",
        );
        for (name, default, handling) in FLAGS {
            let handling = match handling {
                Applied(note) if note.contains(' ') => format!("applied: {note}"),
                Applied(setting) => format!("applied: `{setting}`"),
                Ignored(reason) => format!("no effect: {reason}"),
                Rejected(reason) => format!("refused: {reason}"),
            };
            let default = if default.is_empty() { String::new() } else { format!("`{default}`") };
            page += &format!("| `--{name}` | {default} | {handling} |\n");
        }
        synod_testkit::assert_generated("docs/reference/etcd-flags.md", &page);
    }
}
