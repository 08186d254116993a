//! Lets root's commands on a machine that is set up reach its cluster without flags.

use crate::inspect;
use crate::layout::CLUSTER_FILE;
use synod_supervisor::access::LocalCluster;

/// The commands that take endpoints, but must never use the cluster file: the services, which have
/// their own identities, and the demo, which has its own cluster.
const EXCLUDED: [&str; 3] = ["worker", "proxy", "demo"];

/// Returns the cluster that `command` uses if it is given no other, or `None` on a machine that
/// neither `synod init` nor `synod join` has set up.
pub fn local_cluster(command: &str) -> Option<LocalCluster> {
    if EXCLUDED.contains(&command) {
        return None;
    }
    let machine = inspect::record().ok()??;
    let identity = inspect::worker_identity().ok().flatten();
    if !std::path::Path::new(CLUSTER_FILE).exists() {
        return Some(LocalCluster::Unusable(
            "this machine has no credentials to manage its cluster: run the command as root on a voting machine",
        ));
    }
    if !rustix::process::geteuid().is_root() {
        return Some(LocalCluster::Unusable(
            "only root can use this machine's cluster without credentials: try sudo",
        ));
    }
    // The worker keeps its list of the members current.
    let endpoints =
        identity.map_or_else(|| machine.endpoint(), |identity| identity.endpoints.join(","));
    Some(LocalCluster::Usable { endpoints, cluster_file: CLUSTER_FILE })
}
