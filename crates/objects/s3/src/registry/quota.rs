//! Limits the bytes in an application's repositories: the one with its name, and those below it.
//!
//! Each blob that these repositories link to counts once, until garbage collection deletes it. The
//! data of unfinished pushes counts too.

use super::gc::for_each_pair;
use super::{BUCKET, blob_key, links};
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::{self as keys, KeyspaceError, ObjectMeta, PartRecord, Snapshot};
use std::collections::BTreeSet;
use synod_oci::Digest;

/// Takes the bytes used before and after a change, and returns the refusal if there is one.
type QuotaCheck = Box<dyn Fn(u64, u64) -> Result<(), String> + Send + Sync>;

/// An application's quota on images.
pub struct ImageQuota {
    pub bytes: u64,
    pub check: QuotaCheck,
}

impl ImageQuota {
    pub(super) fn admit(&self, used: u64, added: u64) -> S3Result<()> {
        let checked = (self.check)(used, used.saturating_add(added));
        checked.map_err(|reason| S3Error::denied("QuotaExceeded", reason))
    }
}

fn application_of(repository: &str) -> &str {
    repository.split('/').next().unwrap_or_default()
}

fn blob_bytes(snapshot: &dyn Snapshot, digest: &Digest) -> Result<Option<u64>, KeyspaceError> {
    let key = keys::object(BUCKET, &blob_key(digest));
    let found = snapshot.page(&key, &keys::successor(&key), 1)?.pop();
    found.map(|pair| Ok(keys::decode::<ObjectMeta>(&pair)?.size)).transpose()
}

fn unfinished_bytes(snapshot: &dyn Snapshot, application: &str) -> Result<u64, KeyspaceError> {
    let mut bytes = 0;
    let uploads = keys::uploads(BUCKET, &super::uploads::upload_key(application));
    for_each_pair(snapshot, &uploads, |rest, _| match rest.rsplit_once('\0') {
        Some((below, id)) if below.is_empty() || below.starts_with('/') => {
            for_each_pair(snapshot, &keys::parts(id), |_, part| {
                bytes += keys::decode::<PartRecord>(part)?.size;
                Ok(())
            })
        }
        _ => Ok(()),
    })?;
    Ok(bytes)
}

/// Returns the bytes that an application uses, and the bytes that linking to `wanted` would add.
/// Each wanted blob comes with the size that counts if it is not stored yet.
pub(crate) async fn measure(
    ctx: &StoreContext,
    application: &str,
    wanted: Vec<(Digest, u64)>,
) -> S3Result<(u64, u64)> {
    ctx.keys.barrier().await?;
    let application = application.to_owned();
    let measured = ctx.keys.read(move |snapshot| {
        let mut linked = BTreeSet::new();
        for kind in [links::UPLOADED, links::MANIFESTS] {
            let prefix = keys::object(BUCKET, &format!("{kind}{application}/"));
            for_each_pair(snapshot, &prefix, |rest, _| {
                linked.extend(rest.rsplit('/').next().and_then(links::from_hex));
                Ok(())
            })?;
        }
        let mut used = unfinished_bytes(snapshot, &application)?;
        let mut added = 0;
        for digest in &linked {
            used += blob_bytes(snapshot, digest)?.unwrap_or(0);
        }
        for (digest, size) in wanted.into_iter().filter(|(digest, _)| linked.insert(digest.clone()))
        {
            added += blob_bytes(snapshot, &digest)?.unwrap_or(size);
        }
        Ok((used, added))
    });
    Ok(measured.await?)
}

/// Returns the quota that covers a repository, and the bytes used of it.
pub(super) async fn find(ctx: &StoreContext, name: &str) -> S3Result<Option<(ImageQuota, u64)>> {
    let Some(quota) = ctx.keys.image_quota(application_of(name)) else { return Ok(None) };
    Ok(Some((quota, measure(ctx, application_of(name), Vec::new()).await?.0)))
}

/// Checks that a repository may link to these blobs. See [`measure`] for their sizes.
pub(super) async fn admit_links(
    ctx: &StoreContext,
    name: &str,
    wanted: Vec<(Digest, u64)>,
) -> S3Result<()> {
    let Some(quota) = ctx.keys.image_quota(application_of(name)) else { return Ok(()) };
    let (used, added) = measure(ctx, application_of(name), wanted).await?;
    quota.admit(used, added)
}
