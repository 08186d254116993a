//! Says how an upgrade goes on, and how to undo it.

use crate::layout::{NODE_DIR, PREVIOUS_BINARY};
use synod_api_records::upgrade::{SNAPSHOT_DIR, UpgradeStatus};
use synod_base::Version;

/// The refusal for a cluster whose nodes are older than the previous version.
pub fn too_old(node: &str) -> String {
    format!(
        "nothing was changed, because {node} runs a version that is too old for a rolling upgrade. Stop \
         Synod on all machines, and upgrade them together (docs/guides/upgrade.md)"
    )
}

/// Returns the way back to the previous program. `cluster` is `None` if no member has reported it.
pub fn way_back(cluster: Option<&UpgradeStatus>) -> String {
    let Some(cluster) = cluster.filter(|cluster| Version(cluster.version) >= Version::CURRENT)
    else {
        return format!(
            "To go back, run `{PREVIOUS_BINARY} upgrade --this-machine` as root on each machine that was \
             changed, beginning with the last"
        );
    };

    let risen = format!(
        "The cluster now has version {}, so older programs refuse its data",
        cluster.version
    );
    match &cluster.snapshot_member {
        Some(member) => format!(
            "{risen}. To go back, restore the snapshot that {member} has saved, with `{PREVIOUS_BINARY} \
             keyspace snapshot restore {NODE_DIR}/{SNAPSHOT_DIR}/main.db`. A sealed cluster has \
             to unseal that file first (docs/guides/upgrade.md)"
        ),
        None => format!("{risen}. To go back, restore a backup that the older program has made"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_program_is_the_way_back_only_until_the_version_rises() {
        let status = |version: Version| UpgradeStatus {
            version: version.0,
            migrated: Version::PREVIOUS.0,
            program: Version::CURRENT.0,
            waiting_for: Vec::new(),
            snapshot_member: Some("b".into()),
        };

        assert!(way_back(None).contains("upgrade --this-machine"));
        assert!(way_back(Some(&status(Version::PREVIOUS))).contains("upgrade --this-machine"));

        let risen = way_back(Some(&status(Version::CURRENT)));
        assert!(risen.contains("that b has saved") && !risen.contains("--this-machine"), "{risen}");
    }
}
