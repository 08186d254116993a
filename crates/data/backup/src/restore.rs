//! Builds a member's data directory from a backup.

mod moment_copies;

use crate::check::verify;
use crate::lineage::{ORIGIN_KEY, Origin};
use crate::manifest::{CellManifest, Manifest};
use crate::reading::{ExtentReader, read_cell, split_cells};
use crate::records::read_catalog;
use crate::status::{ORIGINAL_NODES_KEY, REHEARSAL_KEY, ROOT};
use crate::{BackupError, ProgressFn, Repository, Result};
use serde_json::Value;
use std::path::PathBuf;
use synod_kv_coordination::{
    ACME_PAUSED, CONSOLE_SESSIONS, JOB_PENDING_LOADS, JOB_RECORDS, JOB_TARGETS, JOBS,
    JOBS_CONFINED, KEYRING, SERVICES, keys_of_service, prefix_range,
};
use synod_kv_runtime::{RestoreTarget, StartError, StateEditor};
use synod_public_dns::keys as dns;
use synod_s3::backup::{BlobRestorer, node_prefixes, placement_prefixes, without_url};

/// The number of blob records per transaction.
const RECORD_BATCH_SIZE: usize = 1_000;

/// The member whose data directory is restored.
pub struct NewMember {
    /// The data directory.
    pub data_dir: PathBuf,
    pub name: String,
    /// The names of all members of the new cluster.
    pub members: Vec<String>,
    /// The amount by which the cells' revisions are raised.
    pub revision_bump: i64,
    /// Whether the cluster is only compared with the backup, and so is not [detached](detach).
    pub is_temporary: bool,
    /// Whether the cluster must not act on anything outside itself.
    pub is_rehearsal: bool,
    /// Whether the cluster replaces its original. This stores the time, so it needs a single member.
    pub takes_over: bool,
}

/// Writes this member's blob files, and replaces the old cluster's placement records.
fn restore_objects(
    repository: &Repository,
    manifest: &Manifest,
    member: &NewMember,
    editor: &mut StateEditor<'_>,
    progress: ProgressFn<'_>,
) -> Result<()> {
    for prefix in placement_prefixes() {
        editor.delete_prefix(&prefix).map_err(BackupError::local)?;
    }
    let old_nodes = editor.delete_prefix(synod_s3::NODES.as_bytes()).map_err(BackupError::local)?;
    if old_nodes == 0 && manifest.catalog.count == 0 {
        return Ok(());
    }
    let dir = member.data_dir.join("objects");
    let failed = |e: std::io::Error| BackupError::Local(format!("{}: {e}", dir.display()));
    let restorer =
        BlobRestorer::open(&dir, &member.name, member.members.clone()).map_err(failed)?;
    let mut reader = ExtentReader::new(repository);
    let mut records = restorer.node_records();
    let mut done = 0;
    for entry in read_catalog(repository, &manifest.catalog) {
        let entry = entry?;
        if let Some(mut file) =
            restorer.place_blob(&entry.to_ref(), &mut records).map_err(failed)?
        {
            let mut written = done;
            for extent in &entry.extents {
                file.write(reader.read(extent)?).map_err(failed)?;
                written += u64::from(extent.length);
                progress("restoring objects", written, Some(manifest.blob_bytes));
            }
            file.finish().map_err(failed)?;
        }
        done += entry.size;
        if records.len() >= RECORD_BATCH_SIZE {
            editor.put_all(std::mem::take(&mut records)).map_err(BackupError::local)?;
        }
    }
    editor.put_all(records).map_err(BackupError::local)?;
    restorer.sync().map_err(failed)
}

/// Cuts a restored cluster's ties to the original, which may still be running. The copy forgets the
/// original's backups, so it gets an identity of its own and cannot prune them. It also ends the
/// sessions of the original's workers and instances, and forgets the addresses of its storage nodes and
/// of its WireGuard, so it sends them no command and no request. It owns none of the original's DNS records.
pub fn detach(editor: &mut StateEditor<'_>) -> Result<(), StartError> {
    for prefix in [ROOT, JOBS_CONFINED, ACME_PAUSED, dns::STATE, dns::BALANCER_ROOT] {
        editor.delete_prefix(prefix.as_bytes())?;
    }
    // A session may have been ended since the backup.
    editor.delete_prefix(CONSOLE_SESSIONS.as_bytes())?;
    editor.revoke_leases(prefix_range(JOBS.as_bytes()))?;
    for record in editor.pairs(prefix_range(JOB_RECORDS.as_bytes()))? {
        let job = String::from_utf8_lossy(&record.key[JOB_RECORDS.len()..]);
        editor.revoke_leases(keys_of_service(&job))?;
    }
    // The original may have finished these loads and releases, on a worker that outlives it.
    let mut marks = editor.pairs(prefix_range(JOB_PENDING_LOADS.as_bytes()))?;
    marks.extend(editor.pairs(prefix_range(JOB_TARGETS.as_bytes()))?);
    let restored = marks.into_iter().filter_map(|mark| {
        let value = synod_facts::edit(&mark.value, &|fields| {
            fields.insert("is_restored".into(), true.into());
        })?;
        Some((mark.key.into(), value))
    });
    editor.put_all(restored.collect())?;
    let records = editor.pairs(prefix_range(format!("{JOBS}node/").as_bytes()))?.into_iter();
    let without_network = records.filter_map(|node| {
        let value = synod_facts::edit(&node.value, &|fields| {
            fields.remove("network");
        })?;
        Some((node.key.into(), value))
    });
    editor.put_all(without_network.collect())?;
    for prefix in node_prefixes() {
        let nodes = editor.pairs(prefix_range(&prefix))?.into_iter();
        let cleared = nodes.filter_map(|node| Some((node.key.into(), without_url(&node.value)?)));
        editor.put_all(cleared.collect())?;
    }
    forget_open_incidents(editor)?;
    moment_copies::retire(editor)?;
    record_original_nodes(editor)
}

/// Forgets what was wrong at the time of the backup, which the original has probably resolved long ago. A
/// problem that this cluster has too becomes a new incident.
fn forget_open_incidents(editor: &mut StateEditor<'_>) -> Result<(), StartError> {
    editor.delete_prefix(format!("{KEYRING}/incident/open/").as_bytes())?;

    let ledgers = editor.pairs(prefix_range(format!("{KEYRING}/notify/ledger/").as_bytes()))?;
    let settled = ledgers.into_iter().filter_map(|ledger| {
        let value = synod_facts::edit(&ledger.value, &|fields| {
            fields.remove("unsent");
            // An event gets no resolution, and its entry keeps it from being announced again.
            if let Some(Value::Object(reported)) = fields.get_mut("reported") {
                reported.retain(|_, entry| entry["is_event"] == true);
            }
        })?;
        Some((ledger.key.into(), value))
    });
    editor.put_all(settled.collect())
}

/// Lets the diagnosis tell the original's machines from those of this cluster that have failed.
fn record_original_nodes(editor: &mut StateEditor<'_>) -> Result<(), StartError> {
    let field = |json: &[u8], name: &str| -> Option<Value> {
        synod_facts::if_readable::<Value>(json)?.get(name).cloned()
    };
    let mut sessions = serde_json::Map::new();
    for volume in editor.pairs(prefix_range(format!("{JOBS}volume/").as_bytes()))? {
        if let Some(Value::String(node)) = field(&volume.value, "node") {
            sessions.insert(node, Value::from(0));
        }
    }
    let prefix = format!("{JOBS}node/");
    for node in editor.pairs(prefix_range(prefix.as_bytes()))? {
        let name = String::from_utf8_lossy(&node.key[prefix.len()..]);
        if let Some(session) = field(&node.value, "session") {
            sessions.insert(name.into_owned(), session);
        }
    }
    if sessions.is_empty() {
        return Ok(());
    }
    let json = Value::Object(sessions).to_string();
    editor.put_all(vec![(ORIGINAL_NODES_KEY.into(), json.into_bytes())])
}

fn clear_addresses(record: &mut Value) {
    match record {
        Value::Array(items) => items.iter_mut().for_each(clear_addresses),
        Value::Object(fields) => clear_fields(fields),
        _ => {}
    }
}

fn clear_fields(fields: &mut serde_json::Map<String, Value>) {
    fields.values_mut().for_each(clear_addresses);
    if let Some(Value::String(address)) = fields.get_mut("address") {
        address.clear();
    }
}

/// Marks a cluster as a rehearsal. Members, workers and balancers may read different keys, so each kind
/// has its own. It also forgets the instances that have registered themselves, which balancers would call,
/// the machines that have the output of earlier runs, and the DNS zones.
fn mark_rehearsal(editor: &mut StateEditor<'_>, backup: &str) -> Result<(), StartError> {
    editor.delete_prefix(SERVICES.as_bytes())?;
    editor.delete_prefix(dns::ZONES.as_bytes())?;
    let tasks = editor.pairs(prefix_range(format!("{JOBS}task/").as_bytes()))?.into_iter();
    let cleared = tasks.filter_map(|task| {
        let value = synod_facts::edit(&task.value, &clear_fields)?;
        Some((task.key.into(), value))
    });
    let marks = [REHEARSAL_KEY, JOBS_CONFINED, ACME_PAUSED].map(|key| (key.into(), backup.into()));
    editor.put_all(cleared.chain(marks).collect())
}

/// Lets the cluster's backups announce whose place it has taken.
fn record_origin(editor: &mut StateEditor<'_>, backup: &Manifest) -> Result<(), StartError> {
    let origin = Origin {
        cluster: backup.cluster.clone(),
        revision: backup.revision(),
        rebuilt_ms: synod_clock::now_ms(),
    };
    editor.put_all(vec![(ORIGIN_KEY.into(), serde_json::json!(origin).to_string().into_bytes())])
}

/// Restores one member of a new cluster, and returns the revision at which `main` starts.
/// `create_data_dir` is called only if the whole backup is intact.
pub fn restore(
    repository: &Repository,
    manifest: &Manifest,
    member: &NewMember,
    create_data_dir: impl FnOnce() -> Result<RestoreTarget, String>,
    progress: ProgressFn<'_>,
) -> Result<i64> {
    verify(repository, manifest, progress)?;
    let (main, others) = split_cells(manifest)?;
    let fill = |cell: &CellManifest, target: &mut RestoreTarget| {
        let report = |done: u64| progress("restoring keys", done, Some(cell.state.bytes));
        read_cell(repository, cell, &report, |pairs| target.put(pairs).map_err(BackupError::local))
    };
    let mut target = create_data_dir().map_err(BackupError::Local)?;
    // Members restored from different backups must not form one cluster.
    target.salt_token(synod_base::hash64(&[
        manifest.id.as_bytes(),
        &member.revision_bump.to_le_bytes(),
    ]));
    fill(main, &mut target)?;
    let names: Vec<&str> = others.iter().map(|cell| cell.name.as_str()).collect();
    let to_start_error = |e: BackupError| StartError(e.to_string());
    let result = target.finish_with_edit(
        member.revision_bump,
        &names,
        |name, target| {
            let mut cells = others.iter().filter(|cell| cell.name == name);
            cells.try_for_each(|cell| fill(cell, target)).map_err(to_start_error)
        },
        |editor| {
            if !member.is_temporary {
                detach(editor)?;
            }
            if member.is_rehearsal {
                mark_rehearsal(editor, &manifest.id)?;
            } else if member.takes_over {
                record_origin(editor, manifest)?;
            }
            restore_objects(repository, manifest, member, editor, progress).map_err(to_start_error)
        },
    );
    result.map(|(revision, _)| revision).map_err(BackupError::local)
}
