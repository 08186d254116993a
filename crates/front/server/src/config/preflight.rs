//! Processes the settings as at startup, without opening the data directory or any port.

use crate::security::{certificates, sealing};
use crate::settings::{Settings, parse_initial_cluster};
use crate::{CliResult, log_filter, monitor, zookeeper};
use std::path::Path;
use synod_kv_runtime::ClusterState;

/// Fails if a node would refuse to start with these settings. Does not modify the node's files.
pub(crate) fn check(settings: &Settings) -> CliResult {
    log_filter::parse(&settings.log_level)?;
    super::bootstrap::check(settings)?;
    let cluster = parse_initial_cluster(&settings.initial_cluster)?;
    let is_new = !settings.data_dir.join("member.json").exists()
        && *settings.initial_cluster_state.value() == ClusterState::New;
    if is_new && cluster.iter().all(|(name, _)| *name != settings.name) {
        return Err(format!(
            "this node's name is {:?}, but initial-cluster lists no member with that name",
            settings.name
        ));
    }
    let scratch = tempfile::tempdir().map_err(|e| format!("cannot create a directory: {e}"))?;
    let settings = redirect_writes(scratch.path(), settings);
    // Loading TLS files spawns tasks, which never get to run.
    let runtime = tokio::runtime::Builder::new_current_thread().build();
    let runtime = runtime.map_err(|e| format!("cannot start a runtime: {e}"))?;
    let _entered = runtime.enter();
    certificates::prepare(&settings)?;
    settings.listen()?;
    settings.listen_s3()?;
    settings.listen_zookeeper()?;
    settings.listen_consul()?;
    settings.member_config()?;
    settings.etcd_config()?;
    sealing::master_keys(&settings)?;
    zookeeper::sasl(&settings)?;
    monitor::check(&settings)
}

/// Returns a copy of the settings that redirects the files a node generates to `scratch`.
fn redirect_writes(scratch: &Path, settings: &Settings) -> Settings {
    let mut copy = settings.clone();
    let mut redirects = vec![(settings.data_dir.join("tls"), scratch.join("tls"))];
    if certificates::creates_cluster_file(settings) {
        redirects.push((settings.cluster_file.clone(), scratch.join("cluster.pem")));
    }
    for path in [
        &mut copy.cluster_file,
        &mut copy.cert_file,
        &mut copy.key_file,
        &mut copy.trusted_ca_file,
        &mut copy.peer_cert_file,
        &mut copy.peer_key_file,
        &mut copy.peer_trusted_ca_file,
    ] {
        for (from, to) in redirects.iter().filter(|_| certificates::creates_certificates(settings))
        {
            if let Ok(rest) = path.strip_prefix(from) {
                *path = to.iter().chain(rest).collect();
            }
        }
    }
    copy.data_dir = scratch.to_owned();
    copy
}
