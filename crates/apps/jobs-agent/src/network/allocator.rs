//! Stores the subnets of nodes and the virtual addresses of names.
//!
//! Every node that may schedule does this. Each write depends on the revision of the network's record.

use super::records::{NAMES, NETWORK, NODES, record};
use crate::mirrored::{Records, Source};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use synod_client::{Change, Client, Condition, Error};
use synod_jobs::model::services::network::{NetworkNames, machines};
use synod_jobs::model::state::records::{decode, encode};
use synod_jobs::{JobRecord, NodeRecord};
use synod_jobs_network::{
    NAMES_PREFIX, NameRecord, NetworkRecord, RECORD_KEY, assign_names, assign_subnets,
};
use synod_kv_coordination::JOB_RECORDS;

const JOBS: Source<NetworkNames> = Source {
    prefix: JOB_RECORDS,
    decode: |entry| Some(decode::<JobRecord>(&entry.value)?.network_names()),
};
/// The time for which changes are batched, and the delay after a failure.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The most networks in one transaction.
const NETWORKS_MAX: usize = 4;

/// Returns the writes that are due, and the revision that they depend on.
fn plan(
    network: &Records<(NetworkRecord, i64)>,
    names: &Records<NameRecord>,
    nodes: &Records<NodeRecord>,
    jobs: &Records<NetworkNames>,
) -> Option<(i64, Vec<Change>)> {
    let mut wanted = BTreeMap::<String, BTreeSet<String>>::new();
    for (network, names) in jobs.values().flatten().flatten() {
        wanted.entry(network.clone()).or_default().extend(names.iter().cloned());
    }
    // A record that cannot be read is left alone, and may hold any address.
    let revision = match network.get("") {
        None if wanted.is_empty() => return None,
        None => 0,
        Some(stored) => stored.as_ref()?.1,
    };
    let nodes = nodes.iter().map(|(name, node)| (name, node.as_ref()));
    let mut next = assign_subnets(record(network), &machines(nodes));
    let stored = names.iter().map(|(network, names)| Some((&**network, names.as_ref()?)));
    let stored = stored.collect::<Option<BTreeMap<_, _>>>();
    let tables = stored.map(|stored| assign_names(&mut next, &stored, &wanted)).unwrap_or_default();
    let knows_all_jobs = jobs.values().all(Option::is_some);
    let change = |(network, names): (String, Option<NameRecord>)| match names {
        Some(names) => Some(Change::Put(format!("{NAMES_PREFIX}{network}"), encode(&names), 0)),
        None => knows_all_jobs.then(|| Change::Delete(format!("{NAMES_PREFIX}{network}"))),
    };
    let mut changes = Vec::from_iter(tables.into_iter().filter_map(change).take(NETWORKS_MAX));
    if changes.is_empty() && Some(&next) == record(network) {
        return None;
    }
    changes.push(Change::Put(RECORD_KEY.into(), encode(&next), 0));
    Some((revision, changes))
}

/// Plans again from current records, because each mirror lags by a different amount.
async fn write(client: &Client) -> Result<(), Error> {
    let network = NETWORK.read(client).await?;
    let names = NAMES.read(client).await?;
    let nodes = NODES.read(client).await?;
    let jobs = JOBS.read(client).await?;
    let Some((revision, changes)) = plan(&network, &names, &nodes, &jobs) else { return Ok(()) };
    let unchanged = Condition::Modified(RECORD_KEY.into(), revision);
    client.write_if(vec![unchanged], changes, None).await.map(drop)
}

/// Runs until it is dropped.
pub(crate) async fn run(client: Client) {
    let mut network = NETWORK.follow(&client);
    let mut names = NAMES.follow(&client);
    let mut nodes = NODES.follow(&client);
    let mut jobs = JOBS.follow(&client);
    loop {
        let changed = tokio::select! {
            changed = network.changed() => changed,
            changed = names.changed() => changed,
            changed = nodes.changed() => changed,
            changed = jobs.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
        let mut due = || {
            let network = network.borrow_and_update();
            let names = names.borrow_and_update();
            let nodes = nodes.borrow_and_update();
            let jobs = jobs.borrow_and_update();
            plan(network.as_ref()?, names.as_ref()?, nodes.as_ref()?, jobs.as_ref()?)
        };
        while due().is_some()
            && let Err(e) = write(&client).await
        {
            tracing::debug!(error = %e, "cannot assign the addresses of the containers' network");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        tokio::time::sleep(BATCH_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_begins_with_an_isolated_job_and_unreadable_records_free_nothing() {
        let job = |names: Option<NetworkNames>| Records::from([("db".to_owned(), names)]);
        let none = Records::new();
        let nodes = Records::new();
        assert_eq!(plan(&none, &Records::new(), &nodes, &job(Some(NetworkNames::new()))), None);
        let isolated = job(Some([("shop/default".into(), ["db".into()].into())].into()));
        let (revision, changes) = plan(&none, &Records::new(), &nodes, &isolated).unwrap();
        let [Change::Put(_, names, _), Change::Put(_, stored, _)] = &changes[..] else { panic!() };
        assert_eq!(revision, 0);

        let network = Records::from([(String::new(), Some((decode(stored).unwrap(), 7)))]);
        let names = Records::from([("shop/default".to_owned(), decode(names))]);
        assert_eq!(plan(&network, &names, &nodes, &isolated), None);
        assert_eq!(plan(&network, &names, &nodes, &job(None)), None);
        assert_eq!(plan(&[(String::new(), None)].into(), &names, &nodes, &isolated), None);
        let (revision, changes) = plan(&network, &names, &nodes, &Records::new()).unwrap();
        assert!(revision == 7 && matches!(changes[0], Change::Delete(_)), "{changes:?}");
    }
}
