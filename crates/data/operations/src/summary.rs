//! Describes backups and their copies of volumes.

use crate::Context;
use synod_backup::{History, Manifest, VolumeCopy};
use synod_base::printable;
use synod_formats::{format_age, format_bytes};

/// The number of unreadable objects that are named in messages.
pub const UNREADABLE_SHOWN: usize = 10;

pub fn warn_of_unreadable(context: &Context, backups: &synod_backup::Unreadable) {
    for (id, reason) in backups {
        context.warn(&printable(&format!("ignoring backup {id}, which cannot be read: {reason}")));
    }
}

pub fn to_json(manifest: &Manifest) -> serde_json::Value {
    let cells = manifest.cells.iter().map(|cell| {
        serde_json::json!({ "name": cell.name, "revision": cell.revision, "keys": cell.keys })
    });
    let cells: Vec<serde_json::Value> = cells.collect();
    let volumes = manifest.volumes.iter().map(|volumes| {
        let bytes = volumes.dump().map(|dump| dump.content_bytes());
        serde_json::json!({
            "service": volumes.service, "instance": volumes.instance, "names": volumes.names,
            "dump_bytes": bytes, "kind": bytes.map(|_| kind_of(volumes)), "left_out": volumes.omission_reason(),
            "database": volumes.database, "remark": volumes.remark, "primary": volumes.is_primary,
        })
    });
    let volumes: Vec<serde_json::Value> = volumes.collect();
    serde_json::json!({
        "id": manifest.id,
        "created": manifest.created,
        "cluster": manifest.cluster,
        "release": manifest.release,
        "sealed": manifest.sealed,
        "cells": cells,
        "keys": manifest.keys(),
        "blobs": manifest.catalog.count,
        "object_bytes": manifest.blob_bytes,
        "added_bytes": manifest.added_bytes,
        "volumes": volumes,
        "unreadable": manifest.unreadable,
    })
}

/// Returns whether volumes that were left out are orphans beside the saved volumes of the same name.
pub fn has_saved_namesake(manifest: &Manifest, omitted: &synod_backup::InstanceVolumes) -> bool {
    manifest.dumps().any(|(saved, _)| {
        saved.instance == omitted.instance && omitted.names.iter().all(|n| saved.names.contains(n))
    })
}

/// Warns of the volumes and objects that are missing from the backup.
pub fn report_left_out(context: &Context, manifest: &Manifest) {
    let warn = |subject: &str, reason: &str| {
        context.warn(&printable(&format!("{subject} is not in the backup: {reason}")));
    };
    for volumes in &manifest.volumes {
        if let Some(remark) = &volumes.remark {
            context.warn(&printable(&format!("volume {}: {remark}", volumes.labels().join(", "))));
        }
        if let Some(reason) = volumes.omission_reason() {
            let what =
                if has_saved_namesake(manifest, volumes) { "another directory of " } else { "" };
            match volumes.names.first().filter(|name| name.starts_with('/')) {
                Some(host_path) => warn(host_path, reason),
                None => warn(&format!("{what}volume {}", volumes.labels().join(", ")), reason),
            }
        }
    }
    for blob in manifest.unreadable.iter().take(UNREADABLE_SHOWN) {
        warn(&blob.object, &blob.reason);
    }
    if manifest.unreadable.len() > UNREADABLE_SHOWN {
        context.note("`synod backup list --output json` lists the other unreadable objects");
    }
}

/// Says that a host path's dump returns only by hand.
pub fn describe_host_dump(path: &str) -> String {
    format!("the host path {path} is not restored; `synod backup dump` writes its dump to a file")
}

pub fn describe_copy(history: &History, copy: &VolumeCopy<'_>) -> String {
    let size = format_bytes(copy.dump.content_bytes());
    let age = format_age(history.age_ms(copy.backup));
    let cause = if copy.backup.is_extra() { ", made after a release" } else { "" };
    format!("the {} in backup {} ({size}, {age} old{cause})", kind_of(copy.volumes), copy.backup.id)
}

pub fn kind_of(volumes: &synod_backup::InstanceVolumes) -> &'static str {
    if volumes.is_files { "files" } else { "dump" }
}

pub fn describe(manifest: &Manifest) -> String {
    format!("backup {} of cluster {}, created {}", manifest.id, manifest.cluster, manifest.created)
}
