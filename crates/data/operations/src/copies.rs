//! `synod volume backups`: the copies of one volume, which its team may see without the backups' key.

use crate::cluster::Jobs;
use crate::ownership::{check_own_history, check_owner, first_revision};
use crate::summary::kind_of;
use crate::{Backups, Context, OpResult, read_history};
use serde::Serialize;
use synod_backup::{History, Manifest, Selection, VolumeCopy};
use synod_base::printable;
use synod_jobs_records::JobSnapshot;
use synod_jobs_records::volumes::operations::VolumeBackups;

/// A copy of a volume in one backup.
#[derive(Serialize)]
pub struct ListedCopy {
    pub backup: String,
    pub created: String,
    pub instance: u32,
    pub kind: &'static str,
    pub dump_bytes: u64,
    /// Whether it has the data of another volume that has had this name.
    pub namesake: bool,
    #[serde(skip)]
    pub age_ms: u64,
}

/// Returns whether a copy is not of the present volume of its name, or, if there is none, of the last.
fn is_namesake(
    copy: &VolumeCopy<'_>,
    name: &str,
    history: &History,
    view: Option<&JobSnapshot>,
) -> bool {
    let instance = copy.volumes.instance;
    let saved_id = |backup: &Manifest| {
        let mut all = backup.dumps().filter(|(volumes, _)| volumes.instance == instance);
        all.find_map(|(volumes, _)| volumes.created_ms.get(name).copied())
    };

    let mut backups = history.backups().iter();
    let ids = match view.and_then(|view| view.volumes.get(&(name.to_owned(), instance))) {
        // A dump is loaded into a new directory.
        Some(stored) => {
            let loaded = backups.find(|backup| backup.id == stored.record.loaded_from);
            [Some(stored.record.data_id()), loaded.and_then(saved_id)]
        }
        None => [backups.rev().find_map(saved_id), None],
    };
    ids[0].is_some() && !ids.into_iter().flatten().any(|id| copy.is_of(name, id))
}

/// Returns the copies, oldest first. The user may be confined to the application `team`.
pub fn list(
    context: &Context,
    backups: &dyn Backups,
    VolumeBackups { volume }: &VolumeBackups,
    team: Option<&str>,
) -> OpResult<Vec<ListedCopy>> {
    let repository = backups.open()?.for_volumes();
    let mut history = read_history(context, &repository, Selection::Latest)?;
    let view = Jobs::connect(context).and_then(|jobs| jobs.view());
    if team.is_some() {
        let view = view.as_ref().map_err(Clone::clone)?;
        check_owner(view, volume, team)?;
        check_own_history(&repository, &history)?;
        history = history.since(first_revision(view, team));
    } else if view.is_err() {
        context.note("the cluster cannot be read, so the newest copy stands for the volume");
    }

    let name = volume.split_once('/').map_or(volume.as_str(), |(name, _)| name);
    let mut copies = Vec::new();
    for backup in history.backups() {
        for (volumes, dump) in backup.dumps() {
            if volumes.has(volume) || volumes.labels().contains(volume) {
                let copy = VolumeCopy { backup, volumes, dump };
                copies.push(ListedCopy {
                    backup: backup.id.clone(),
                    created: backup.created.clone(),
                    instance: volumes.instance,
                    kind: kind_of(volumes),
                    dump_bytes: dump.content_bytes(),
                    namesake: is_namesake(&copy, name, &history, view.as_ref().ok()),
                    age_ms: history.age_ms(backup),
                });
            }
        }
    }

    if copies.is_empty() {
        return Err(printable(&format!("the backups have no copy of volume {volume}")));
    }
    Ok(copies)
}
