//! Stores the requests of each route in the keyspace. Callers must run as the member.
//!
//! | key below `synod/keyring/monitor/` | content |
//! |---|---|
//! | `availability/SERVICE ROUTE` | an [`Account`] |
//! | `availability-read` | the time up to which the series are in the accounts, ms |
//!
//! **Invariants**
//! - Any node may store at any time. An account knows what it has counted, and replaces only the revision
//!   that it was read from.
//! - The time advances only after all accounts are stored.
//! - An unreadable account is never replaced.

use crate::{Service, unavailable};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::availability::OUTCOMES;
use synod_availability::{Account, CATCH_UP_MS};
use synod_facts::{Error, Table};
use synod_kv_coordination::prefix_range;
use synod_kv_coordination::txn::{change_if, delete, mod_revision_eq, put, single_key};
use synod_kv_state::TxnRequest;
use synod_monitor::Monitor;
use synod_promql::{Matcher, NAME, Series};

const PREFIX: &str = "synod/keyring/monitor/availability/";
pub(crate) const ACCOUNTS: Table<Account> = Table::new(PREFIX);
const READ_KEY: &str = "synod/keyring/monitor/availability-read";

const POLL_INTERVAL: Duration = Duration::from_secs(20);
/// The series keep the time since the last write, so this only bounds what a backup lacks.
const STORE_INTERVAL_MS: u64 = 15 * 60_000;
/// The most time that one selection covers.
pub(crate) const SLICE_MS: u64 = 30 * 60_000;
/// Samples can be stored this late, so each reading repeats that time.
pub(crate) const OVERLAP_MS: u64 = 60_000;
pub(crate) const ACCOUNTS_MAX: usize = 5_000;
/// The accounts of one transaction.
const BATCH_MAX: usize = 16;

/// A service and a route.
pub(crate) type RouteId = (String, String);

pub(crate) struct Stored {
    /// 0 if it is not stored yet.
    revision: i64,
    /// `None` if it cannot be read.
    pub account: Option<Account>,
}

pub(crate) type Accounts = BTreeMap<RouteId, Stored>;

/// Returns the matchers of the balancers' counters that have some values of labels.
pub(crate) fn matchers(labels: &[(&str, &str)]) -> Result<Vec<Matcher>, String> {
    let equal = [(NAME, OUTCOMES)].into_iter().chain(labels.iter().copied());
    let equal = equal.map(|(name, value)| Matcher::new(name, "=", value));
    equal.chain([Matcher::new("balancer", "!=", "")]).collect()
}

/// Adds the requests in some series to the accounts of their routes.
pub(crate) fn add(accounts: &mut Accounts, all: Vec<Series>) {
    let mut by_route = BTreeMap::<RouteId, Vec<Series>>::new();
    for series in all {
        let [service, route] = ["service", "route"].map(|name| series.labels.get(name).to_owned());
        by_route.entry((service, route)).or_default().push(series);
    }

    for (id, series) in by_route {
        if accounts.len() < ACCOUNTS_MAX || accounts.contains_key(&id) {
            let new = || Stored { revision: 0, account: Some(Account::default()) };
            let Stored { account, .. } = accounts.entry(id).or_insert_with(new);
            account.iter_mut().for_each(|account| account.read(&series));
        }
    }
}

/// Returns the transactions that turn the accounts from `before` into `after`.
fn writes(before: &BTreeMap<RouteId, Account>, after: &Accounts) -> Vec<TxnRequest> {
    let changes =
        after.iter().filter_map(|(id @ (service, route), Stored { revision, account })| {
            let account = account.as_ref()?;
            let key = ACCOUNTS.key(&format!("{service} {route}"));
            let condition = mod_revision_eq(key.clone(), *revision);

            match account.is_empty() {
                true => (*revision > 0).then(|| (condition, delete(single_key(key)))),
                false => (before.get(id) != Some(account))
                    .then(|| (condition, put(key, serde_json::json!(account).to_string(), 0))),
            }
        });

    let transaction = |batch: &[_]| {
        let (conditions, changes) = batch.iter().cloned().unzip();
        change_if(conditions, changes)
    };
    Vec::from_iter(changes).chunks(BATCH_MAX).map(transaction).collect()
}

impl Service {
    /// Reads the accounts of the services that are wanted. Blocks.
    pub(crate) fn accounts(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Accounts, Error> {
        let pairs = self.store.page(&prefix_range(PREFIX.as_bytes()))?;
        let stored = pairs.iter().filter_map(|pair| {
            let name = std::str::from_utf8(&pair.key[PREFIX.len()..]).ok()?;
            let (service, route) =
                name.split_once(' ').filter(|(service, _)| is_wanted(service))?;

            let account = synod_facts::if_readable(&pair.value);
            Some(((service.into(), route.into()), Stored { revision: pair.mod_revision, account }))
        });
        Ok(stored.collect())
    }

    /// Returns the time up to which the series are stored, unless it is unknown or in the future.
    pub(crate) fn read_until_ms(&self, now_ms: u64) -> Result<Option<u64>, Error> {
        let pair = self.store.page(&single_key(READ_KEY))?.pop();
        let until_ms = pair.and_then(|pair| synod_facts::if_readable::<u64>(&pair.value));
        Ok(until_ms.filter(|ms| *ms <= now_ms + OVERLAP_MS))
    }

    /// Returns the writes that are due, or `None` if no balancer has reported a route. Blocks.
    fn plan_accounts(
        &self,
        monitor: &Monitor,
        from_ms: u64,
        now_ms: u64,
    ) -> Result<Option<Vec<TxnRequest>>, Error> {
        let matchers = matchers(&[]).map_err(unavailable)?;
        let mut read = None;

        for start_ms in (from_ms..now_ms).step_by(SLICE_MS as usize) {
            let times_ms = (start_ms.saturating_sub(OVERLAP_MS), now_ms.min(start_ms + SLICE_MS));

            // Every node gets every report, so one that is down need not hold this up.
            let series = monitor.select_in_cluster(&matchers, times_ms).map_err(unavailable)?;
            if read.is_none() && !series.is_empty() {
                let accounts = self.accounts(|_| true)?;
                let readable = accounts
                    .iter()
                    .filter_map(|(id, one)| Some((id.clone(), one.account.clone()?)));
                read = Some((BTreeMap::from_iter(readable), accounts));
            }
            if let Some((_, accounts)) = &mut read {
                add(accounts, series);
            }
        }

        Ok(read.map(|(before, mut after)| {
            for account in after.values_mut().filter_map(|stored| stored.account.as_mut()) {
                account.expire(synod_clock::expiry_time_ms);
            }
            let mut writes = writes(&before, &after);
            writes.push(change_if(Vec::new(), vec![put(READ_KEY, now_ms.to_string(), 0)]));
            writes
        }))
    }

    /// Stores what is due. `idle_until_ms` is the time up to which this node has found no series.
    async fn store_accounts(
        self: &Arc<Self>,
        monitor: &Monitor,
        idle_until_ms: &mut u64,
    ) -> Result<(), Error> {
        let now_ms = synod_clock::now_ms();
        let until_ms = self.read_until_ms(now_ms)?;
        if !monitor.is_ready() || until_ms.is_some_and(|ms| now_ms < ms + STORE_INTERVAL_MS) {
            return Ok(());
        }

        // Without a quorum, the growing backlog would be read again and again.
        if until_ms.is_some() {
            self.store.0.barrier().await.map_err(unavailable)?;
        }

        let from_ms = until_ms.unwrap_or(now_ms.saturating_sub(SLICE_MS));
        let from_ms =
            from_ms.max(now_ms.saturating_sub(CATCH_UP_MS)).max(now_ms.min(*idle_until_ms));
        let monitor = monitor.clone();
        let Some(writes) =
            self.run_blocking(move |it| it.plan_accounts(&monitor, from_ms, now_ms)).await?
        else {
            *idle_until_ms = now_ms;
            return Ok(());
        };

        for transaction in writes {
            // Another node is storing them. If it stops halfway, the time stays, and they are due again.
            if !self.store.commit(transaction).await? {
                break;
            }
        }
        Ok(())
    }
}

pub(crate) async fn run(service: Arc<Service>, monitor: Monitor) {
    let mut idle_until_ms = 0;
    let mut has_failed = false;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let stored = service.store_accounts(&monitor, &mut idle_until_ms).await;
        if let Some(error) = stored.as_ref().err().filter(|_| !has_failed) {
            tracing::warn!(%error, "cannot store the availability of the routes; will retry");
        }
        has_failed = stored.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use synod_promql::{Labels, Sample};

    fn series(route: &str, value: f64) -> Series {
        let labels = [("service", "web"), ("route", route), ("since", "9"), ("outcome", "5ms")];
        Series::new(Labels::new(labels), vec![Sample { timestamp_ms: 10, value }])
    }

    #[test]
    fn only_changed_accounts_are_written_and_an_unreadable_one_never() {
        let id = |route: &str| ("web".to_owned(), route.to_owned());
        let mut accounts = Accounts::from([
            (id("expired"), Stored { revision: 3, account: Some(Account::default()) }),
            (id("unreadable"), Stored { revision: 4, account: None }),
        ]);
        add(&mut accounts, vec![series("idle", 1.0)]);
        let before = [(id("idle"), accounts[&id("idle")].account.clone().unwrap())].into();

        add(&mut accounts, ["idle", "new", "unreadable"].map(|route| series(route, 1.0)).into());
        let [transaction] = &writes(&before, &accounts)[..] else { panic!("expected one") };

        let key = |route| ACCOUNTS.key(&format!("web {route}"));
        let conditions = [mod_revision_eq(key("expired"), 3), mod_revision_eq(key("new"), 0)];
        assert_eq!(transaction.compare, conditions);
        assert_eq!(transaction.success[0], delete(single_key(key("expired"))));
    }
}
