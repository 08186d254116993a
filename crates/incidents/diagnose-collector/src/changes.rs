//! Feeds the change timeline from this node's replica of the cluster state, and manages the files
//! stored next to the recording.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use synod_diagnose::{ChangeKind, Node, ServiceSummary, Timeline, service_state};
use synod_diagnose_recorder::TIMELINE_FILE;
use synod_kv_runtime::MemberHandle;

/// The tracked objects of each kind, each as a name and a description of its state.
pub type TrackedObjects = Vec<(ChangeKind, Vec<(String, String)>)>;

const INCIDENTS_FILE: &str = "incidents.json";
const SETTINGS_FILE: &str = "settings.json";
/// Prefix of a setting value that has been replaced by its checksum.
const CHECKSUM_PREFIX: char = '#';

/// Loads a JSON file. Errors are ignored, since a missing or corrupt file loses only history.
pub(crate) fn load<T: DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(file).ok()?).ok()
}

pub(crate) fn store(file: &Path, value: &impl Serialize) -> std::io::Result<()> {
    let temp_file = file.with_extension("new");
    std::fs::write(&temp_file, serde_json::to_vec(value)?)?;
    std::fs::rename(temp_file, file)
}

/// Loads the timeline from a node's recording directory.
pub fn load_timeline(dir: &Path) -> Timeline {
    load(&dir.join(TIMELINE_FILE)).unwrap_or_default()
}

pub(crate) fn save_timeline(dir: &Path, timeline: &Timeline) -> std::io::Result<()> {
    store(&dir.join(TIMELINE_FILE), timeline)
}

/// Loads the incidents saved by earlier runs of this node, as JSON.
pub(crate) fn load_incidents(dir: &Path) -> Vec<Value> {
    load(&dir.join(INCIDENTS_FILE)).unwrap_or_default()
}

/// Saves the incidents, marking open ones as ended now. The next run detects them again if they
/// persist.
pub(crate) fn save_incidents(
    dir: &Path,
    mut incidents: Vec<Value>,
    now_ms: u64,
) -> std::io::Result<()> {
    for past in incidents.iter_mut().filter(|past| past.is_object() && past["until_ms"].is_null()) {
        past["until_ms"] = now_ms.into();
    }
    store(&dir.join(INCIDENTS_FILE), &incidents)
}

/// Returns the stored form of a setting's value. Strings may contain passwords, so only their
/// checksum is kept.
pub fn encode_setting(value: &Value) -> String {
    match value.as_str() {
        Some(text) => {
            format!("{CHECKSUM_PREFIX}{:x}", synod_base::crc32c_concat(&[text.as_bytes()]))
        }
        None => value.to_string(),
    }
}

/// Describes the settings that changed since the last start, and saves the current ones for the
/// next.
pub(crate) fn changed_settings(dir: &Path, current: &BTreeMap<String, String>) -> Vec<String> {
    let file = dir.join(SETTINGS_FILE);
    let previous: BTreeMap<String, String> = load(&file).unwrap_or_default();
    // If this fails, the next start has no current baseline to compare with.
    let _ = store(&file, current);
    let describe = |(name, value): (&String, &String)| {
        let before = previous.get(name).filter(|before| *before != value)?;
        Some(if value.starts_with(CHECKSUM_PREFIX) {
            format!("another {name}")
        } else {
            format!("{name} {value} (before: {before})")
        })
    };
    current.iter().filter_map(describe).collect()
}

/// Returns whether this node has applied everything that the members had applied one round ago. A
/// node that is catching up would report old changes as new. `max_applied` holds the previous round's
/// highest applied index and is updated.
pub(crate) fn is_caught_up(
    handle: &MemberHandle,
    nodes: &[Node],
    max_applied: &mut Option<u64>,
) -> bool {
    let reports = nodes.iter().filter_map(|node| node.signals.as_ref());
    let before = std::mem::replace(max_applied, reports.map(|signals| signals.applied).max());
    handle.leader().is_some()
        && before.is_some_and(|max_applied| handle.published().applied() >= max_applied)
}

/// Describes the members, cells, users and the releases of `services`.
pub(crate) fn tracked_objects(
    handle: &MemberHandle,
    services: &[ServiceSummary],
) -> TrackedObjects {
    let published = handle.published();
    let status = handle.status();
    let members = published.members().values().filter(|member| !member.name.is_empty());
    let members = members.map(|member| {
        let is_voter = status.consensus.membership.voters.contains(&member.id);
        let role = if is_voter { "voter" } else { "learner" };
        (member.name.clone(), format!("{role} at {}", member.peer_urls.join(", ")))
    });
    let cells = published.cells().iter().map(|cell| match cell.quota_bytes {
        0 => (cell.name.clone(), "no quota".to_owned()),
        bytes => (cell.name.clone(), format!("a quota of {bytes} bytes")),
    });
    let users = published.users();
    let auth_state = if users.enabled { "on" } else { "off" };
    let users = vec![(
        String::new(),
        format!("{auth_state}, with permissions at revision {}", users.revision),
    )];
    let releases = services.iter().map(|service| {
        let versions = service.releases.iter().map(|release| &*release.version);
        (service.name.clone(), service_state(versions.collect()))
    });
    vec![
        (ChangeKind::Member, members.collect()),
        (ChangeKind::Cell, cells.collect()),
        (ChangeKind::Users, users),
        (ChangeKind::Service, releases.collect()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changed_settings_are_reported_without_leaking_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let start = |ms: u64, hook: &str| {
            let settings = [("election-ms", json!(ms)), ("monitor-webhooks", json!(hook))];
            changed_settings(
                dir.path(),
                &settings.map(|(name, value)| (name.into(), encode_setting(&value))).into(),
            )
        };
        assert_eq!(start(1_000, "http://a:secret@b"), [""; 0]);
        assert_eq!(start(1_000, "http://a:secret@b"), [""; 0]);
        let reports = start(100, "http://a:secret2@b");
        assert_eq!(reports, ["election-ms 100 (before: 1000)", "another monitor-webhooks"]);
        let saved = std::fs::read_to_string(dir.path().join(SETTINGS_FILE)).unwrap();
        assert!(!saved.contains("secret"), "{saved}");
    }
}
