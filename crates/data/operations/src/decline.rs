//! `synod backup decline`: records that a cluster needs no backups.

use crate::cluster::Jobs;
use crate::{Context, OpResult};
use synod_backup::audit::{AUDIT_KEY, Audit};
use synod_backup::status::DECLINED_KEY;
use synod_client::Change;
use synod_facts::Record;
use synod_jobs_client::now_ms;

/// A cluster with a schedule audits its target several times within this period.
const AUDIT_AGE_MAX_MS: u64 = 15 * 60_000;

pub fn decline(context: &Context) -> OpResult {
    let jobs = Jobs::connect(context)?;
    let client = jobs.client.client();

    let stored = jobs.call(client.get(AUDIT_KEY))?;
    let audit = Record::<Audit>::read(AUDIT_KEY, stored.as_deref()).known()?;
    if audit.is_some_and(|audit| now_ms().abs_diff(audit.checked_ms) < AUDIT_AGE_MAX_MS) {
        return Err("nothing was changed: the cluster has scheduled backups. To decline those of \
                    one mount, list it in its service's variable SYNOD_BACKUP_EXCLUDE"
            .into());
    }

    jobs.call(client.put(DECLINED_KEY, "true", 0))?;
    let line = "the cluster needs no backups: nothing warns of data that is on only one disk";
    context.report(serde_json::json!({ "declined": true }), vec![line.into()]);
    Ok(())
}

pub fn undo(context: &Context) -> OpResult {
    let jobs = Jobs::connect(context)?;
    let deletion = vec![Change::Delete(DECLINED_KEY.into())];
    jobs.call(jobs.client.client().write_if(Vec::new(), deletion, None))?;

    let line = "backups are no longer declined";
    context.report(serde_json::json!({ "declined": false }), vec![line.into()]);
    Ok(())
}
