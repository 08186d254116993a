//! What a team may recover: a bucket's own past. The job API has checked the team's roles on the buckets.

use crate::cluster::Jobs;
use crate::ownership::first_revision;
use crate::{Context, OpResult};
use serde_json::Value;
use synod_backup::{Manifest, Repository, read_keys, read_users};
use synod_jobs_records::volumes::operations::BackupRecover;
use synod_kv_coordination::prefix_range;
use synod_kv_state::KeyPermission;
use synod_s3_records::backup::{access_rules_key, bucket_grant_prefix, bucket_key};

/// Returns whether a bucket's access rules have a policy that may deny something.
fn may_deny(setting: &[u8]) -> bool {
    let Some(setting) = synod_facts::if_readable::<Value>(setting) else { return true };
    let Some(text) = setting["policy"].as_str() else { return false };
    let Ok(policy) = serde_json::from_str::<Value>(text) else { return true };
    let statements = &policy["Statement"];
    let statements = statements.as_array().map_or(std::slice::from_ref(statements), Vec::as_slice);
    statements.iter().any(|one| one["Effect"] != "Allow")
}

fn refuse(reason: &str) -> OpResult {
    Err(format!("nothing was changed: {reason}, so ask an administrator"))
}

/// Fails unless `user`, of the team of `application`, may make this recovery.
pub(super) fn check(
    request: &BackupRecover,
    context: &Context,
    (repository, backup): (&Repository, &Manifest),
    (application, user): (&str, &str),
) -> OpResult {
    let Some(bucket) = &request.bucket else { return refuse("a team can recover only a bucket") };
    let jobs = Jobs::connect(context)?;
    if backup.revision() < first_revision(&jobs.view()?, Some(application)) {
        return refuse(&format!("the backup is older than the jobs of application {application}"));
    }
    let client = jobs.client.client();
    let key = bucket_key(bucket);
    let mut saved = None;
    let main = backup.cells.first().ok_or("the backup has no cells")?;
    let rules_key = access_rules_key(bucket).into_bytes();
    let mut was_restricted = false;
    let read = read_keys(repository, main, b"", |pairs| {
        was_restricted |= pairs.iter().any(|pair| pair.key == rules_key && may_deny(&pair.value));
        if let Some(pair) = pairs.iter().find(|pair| pair.key == key) {
            saved = Some(pair.create_revision);
        }
        Ok(())
    });
    read.map_err(|e| e.to_string())?;
    let created = saved.ok_or_else(|| format!("the backup has no bucket {bucket:?}"))?;
    let (_, current) = jobs.call(client.read_all(&String::from_utf8_lossy(&key)))?;
    if current.get(&key[..]).is_none_or(|entry| entry.created != created) {
        return refuse(&format!(
            "bucket {bucket} was deleted after this backup, and may have been another team's"
        ));
    }
    // A bucket can also be emptied, and then granted to another team.
    let users = read_users(repository, backup).map_err(|e| e.to_string())?;
    let grant = prefix_range(bucket_grant_prefix(bucket).as_bytes());
    if was_restricted || !users.is_permitted(user, &grant, KeyPermission::Read) {
        return refuse(&format!(
            "you lacked full access to bucket {bucket} when this backup was made"
        ));
    }
    // The objects are written with the cluster's key pair, to which a denial of the user does not apply.
    for name in std::iter::once(bucket).chain(&request.into) {
        let rules = jobs.call(client.get(&access_rules_key(name)))?;
        if rules.is_some_and(|json| may_deny(&json)) {
            return refuse(&format!("the policy of bucket {name} may deny you some objects"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_a_policy_that_allows_leaves_the_decision_to_the_roles() {
        let denies = |statements: Value| {
            let policy = json!({ "Statement": statements }).to_string();
            may_deny(json!({ "policy": policy }).to_string().as_bytes())
        };
        let allow = json!({ "Effect": "Allow" });
        let deny = json!({ "Effect": "Deny" });
        assert!(!denies(json!([allow])) && denies(json!([allow, deny])));
        assert!(!denies(allow) && denies(deny));
        assert!(!may_deny(b"{}") && may_deny(b"{"));
    }
}
