//! Parses the `log-level` setting.

use crate::CliResult;
use tracing_subscriber::EnvFilter;

/// The log targets of earlier versions, and the crates and modules that they map to.
const FORMER_TARGETS: &[(&str, &str)] = &[
    ("synod_console", "synod_diagnose_collector"),
    ("synod_console::record", "synod_diagnose_collector::recording"),
    ("synod_containers", "synod_jobs_containers"),
    ("synod_containers::image", "synod_jobs_containers::image_cache"),
    ("synod_door_prom", "synod_monitor"),
    ("synod_door_prom::discovery", "synod_monitor::scrape::discovery"),
    ("synod_door_prom::federate", "synod_monitor::api::federate"),
    ("synod_door_prom::keep", "synod_monitor::storage::persistence"),
    ("synod_door_prom::push", "synod_monitor::ingest"),
    ("synod_door_prom::push::gateway", "synod_monitor::ingest::gateway"),
    ("synod_door_prom::push::otlp", "synod_monitor::ingest::otlp"),
    ("synod_door_prom::read", "synod_monitor::api::remote_read"),
    ("synod_door_prom::refused", "synod_monitor::storage::rejections"),
    ("synod_door_prom::room", "synod_monitor::storage::disk_guard"),
    ("synod_door_prom::rules::notify", "synod_monitor::rules::notifier"),
    ("synod_door_prom::scrape", "synod_monitor::scrape::manager"),
    ("synod_door_prom::scraper", "synod_monitor::scrape::scraper"),
    ("synod_door_prom::send", "synod_monitor::remote_write"),
    ("synod_door_prom::send::sender", "synod_monitor::remote_write::sender"),
    ("synod_door_prom::store", "synod_monitor::monitor"),
    ("synod_door_zookeeper", "synod_api_zookeeper"),
    ("synod_door_zookeeper::troubles", "synod_api_zookeeper::problems"),
    ("synod_host", "synod_kv_runtime"),
    ("synod_host::peer_server", "synod_kv_runtime::peer::server"),
    ("synod_host::rebuild", "synod_kv_runtime::storage::rebuild"),
    ("synod_host::transport", "synod_kv_runtime::peer::transport"),
    ("synod_jobs::agent", "synod_jobs_agent::reconciler"),
    // The modules below it. The rest of the directive begins with the second colon.
    ("synod_jobs::agent:", "synod_jobs_agent:"),
    ("synod_jobs::logs", "synod_jobs_output"),
    ("synod_jobs::machine", "synod_jobs_agent::fingerprint"),
    ("synod_jobs::measure", "synod_jobs_agent::scheduler::custom_metrics"),
    ("synod_jobs::node", "synod_jobs_agent::node"),
    ("synod_jobs::scheduler", "synod_jobs_agent::scheduler"),
    ("synod_jobs::serve", "synod_jobs_agent::registration"),
    ("synod_jobs::work", "synod_jobs_agent::task_runner"),
    ("synod_net", "synod_tls"),
    ("synod_net::tls", "synod_tls::config"),
    ("synod_s3::copies", "synod_s3::replicas::writer"),
    ("synod_s3::expire", "synod_s3::repair::expiration"),
    ("synod_s3::hub", "synod_s3::context"),
    ("synod_s3::lost", "synod_s3::repair::lost_nodes"),
    ("synod_s3::md5", "synod_s3::api::etag"),
    ("synod_s3::parts", "synod_s3::replicas::shard_reader"),
    ("synod_s3::read", "synod_s3::replicas::reader"),
    ("synod_s3::registry::sweep", "synod_s3::registry::gc"),
    ("synod_s3::repair", "synod_s3::repair::repairer"),
    ("synod_s3::router", "synod_s3::api::router"),
    ("synod_s3::start", "synod_s3::server"),
    ("synod_server::addresses", "synod_server::listeners"),
    ("synod_server::cells", "synod_server::cell_listeners"),
    ("synod_server::etcd", "synod_server::etcd_command"),
    ("synod_server::job_api", "synod_api_jobs"),
    ("synod_server::join", "synod_join"),
    ("synod_server::security::worker_guard", "synod_api_jobs::worker_guard"),
    ("synod_server::service_ranking", "synod_diagnose_services::ranking"),
    ("synod_server::jobs", "synod_server::job_agent"),
    ("synod_server::notify", "synod_server::sd_notify"),
    ("synod_server::registrar", "synod_api_consul::proxy::agent"),
    ("synod_server::consul_registrar", "synod_api_consul::proxy::agent"),
    ("synod_server::backup", "synod_backup_service"),
    ("synod_server::secure", "synod_server::security::certificates"),
    ("synod_server::variables", "synod_server::config::env_vars"),
    ("synod_services", "synod_kv_services"),
    ("synod_services::queue", "synod_kv_services::lock_queue"),
    ("synod_services::settling", "synod_kv_services::txn_recovery"),
    ("synod_services::silence", "synod_kv_services::failure_detector"),
];

/// Crates that a directive for `synod_server` selects too.
const SERVER_PARTS: [&str; 5] = [
    "synod_api_consul::proxy::agent",
    "synod_api_jobs",
    "synod_backup_service",
    "synod_diagnose_services",
    "synod_join",
];

/// Parses a level, or per-module directives such as `synod_kv_runtime=debug`.
pub(crate) fn parse(text: &str) -> CliResult<EnvFilter> {
    let levels = ["error", "warn", "info", "debug", "trace", "off"];
    // Any other word would be taken as a module name and silence everything else.
    let is_valid = |part: &str| {
        let part = part.trim().to_ascii_lowercase();
        levels.contains(&&*part) || part.starts_with("synod") || part.contains('=')
    };
    let directives: Vec<String> = text.split(',').map(with_current_target).collect();
    let filter = EnvFilter::try_new(directives.join(",")).ok();
    filter
        .filter(|_| text.split(',').all(is_valid))
        .ok_or_else(|| format!("log-level is {text:?}; expected error, warn, info, debug or trace"))
}

/// Replaces the longest legacy target that prefixes `directive` with its current name.
fn with_current_target(directive: &str) -> String {
    let level = directive.trim().strip_prefix("synod_server");
    if let Some(level) = level.filter(|rest| rest.is_empty() || rest.starts_with('=')) {
        return SERVER_PARTS.map(|part| format!("{part}{level},")).concat() + directive.trim();
    }
    let renamed = FORMER_TARGETS.iter().filter_map(|(former, current)| {
        let rest = directive.trim_start().strip_prefix(former)?;
        (rest.is_empty() || rest.starts_with([':', '=', '['])).then_some((current, rest))
    });
    match renamed.min_by_key(|(_, rest)| rest.len()) {
        Some((current, rest)) => format!("{current}{rest}"),
        None => directive.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_log_level_is_refused() {
        for level in ["info", "WARN", "info,synod_kv_runtime=trace", "synod_cell"] {
            assert!(parse(level).is_ok(), "{level}");
        }
        for wrong in ["inof", "", "info,verbose", "a=b=c"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn former_targets_still_select_their_modules() {
        for (former, current) in [
            ("synod_host=debug", "synod_kv_runtime=debug"),
            ("synod_host::bootstrap", "synod_kv_runtime::bootstrap"),
            ("synod_console::record=off", "synod_diagnose_collector::recording=off"),
            ("synod_jobs::agent::volumes=debug", "synod_jobs_agent::volumes=debug"),
            ("synod_jobs::agent=off", "synod_jobs_agent::reconciler=off"),
            (
                "synod_server=off",
                "synod_api_consul::proxy::agent=off,synod_api_jobs=off,synod_backup_service=off,\
                 synod_diagnose_services=off,synod_join=off,synod_server=off",
            ),
            ("synod_hostile=debug", "synod_hostile=debug"),
            ("synod::event=off", "synod::event=off"),
        ] {
            assert_eq!(with_current_target(former), current);
        }
    }
}
