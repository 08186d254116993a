//! Divides the series that are scraped from deployed services among their applications.
//!
//! A series takes memory until it leaves the head, long after its last sample. An application is
//! therefore charged for every series that it has brought there, not for those on its current pages.

use crate::monitor::{Monitor, lock_ignoring_poison};
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use synod_promql::{Labels, NAME};
use synod_tsdb::{Head, SeriesId};

/// How often the series that have left the head are taken off the accounts.
pub(crate) const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// The series that are looked up under one lock of the head.
const PRUNE_BATCH: usize = 1_000;

/// Takes an application and its series before and after a scrape. Returns the verdict of its quota,
/// or `None` if it has no quota.
pub type SeriesQuotaFn = Arc<dyn Fn(&str, u64, u64) -> Option<Result<(), String>> + Send + Sync>;

/// The series in the head that each application's scrapes have acquired.
pub(crate) struct SeriesShares {
    quota: SeriesQuotaFn,
    accounts: Mutex<HashMap<String, HashSet<SeriesId>>>,
}

/// Returns how many series an owner without a quota may have: three quarters of what the others leave
/// of `max`. So there is always room for one more owner.
pub(crate) fn default_share(max: usize, others: usize) -> usize {
    max.saturating_sub(others).saturating_mul(3) / 4
}

/// Returns the end of a refusal, which names the label of a series that is the likeliest cause.
pub(crate) fn name_widest_label(head: &Head, series: &Labels) -> String {
    let names = series.iter().map(|(name, _)| name).filter(|name| *name != NAME);
    let widest = names.max_by_key(|name| head.value_count(name));

    let metric = series.get(NAME);
    widest.map_or(String::new(), |name| {
        format!("; the label {name:?} of {metric:?} has the most values")
    })
}

impl SeriesShares {
    pub fn new(quota: SeriesQuotaFn) -> SeriesShares {
        SeriesShares { quota, accounts: Mutex::default() }
    }

    pub fn charge(&self, application: &str, series: &[SeriesId]) {
        if !series.is_empty() {
            let mut accounts = lock_ignoring_poison(&self.accounts);
            accounts.entry(application.to_owned()).or_default().extend(series);
        }
    }
}

impl Monitor {
    /// Returns the series in memory that were scraped from an application's services.
    pub fn application_series(&self, application: &str) -> u64 {
        let accounts = lock_ignoring_poison(&self.0.shares.accounts);
        accounts.get(application).map_or(0, HashSet::len) as u64
    }

    /// Checks that an application's scrape may acquire these series.
    pub(crate) fn admit_series<'a>(
        &self,
        application: &str,
        wanted: impl Iterator<Item = &'a Labels>,
    ) -> Result<(), String> {
        let mut last_new = None;
        let look_up = |labels| {
            let id = self.head().find(labels);
            last_new = if id.is_none() { Some(labels) } else { last_new };
            id
        };
        let found: Vec<Option<SeriesId>> = wanted.map(look_up).collect();
        if found.is_empty() {
            return Ok(());
        }
        let accounts = lock_ignoring_poison(&self.0.shares.accounts);
        let own = accounts.get(application);
        let is_charged = |id: &SeriesId| own.is_some_and(|own| own.contains(id));
        let used = own.map_or(0, HashSet::len);
        let needed = used + found.iter().filter(|id| !id.as_ref().is_some_and(is_charged)).count();
        let of_others = accounts.values().map(HashSet::len).sum::<usize>() - used;
        drop(accounts);

        // These series are scraped without being configured, so they must leave capacity for all
        // other series. What else fills the node takes only from the rest.
        let max = self.0.settings.limits.series;
        let created = found.iter().filter(|id| id.is_none()).count();
        let total = self.head().stats().series + created;
        let share =
            default_share(max / 2, of_others).min(default_share(max, total.saturating_sub(needed)));

        let refusal = match (self.0.shares.quota)(application, used as u64, needed as u64) {
            Some(Err(refusal)) => refusal,
            _ if created == 0 => return Ok(()),
            None if needed > share => format!(
                "series limit exceeded: this scrape would bring application {application} above its \
                 share of {share} series on this node"
            ),
            _ if needed + of_others > max / 2 || total > max - max / 40 => format!(
                "series limit exceeded: this scrape would leave too few of this node's {max} series for others"
            ),
            _ => return Ok(()),
        };

        let cause = last_new.map(|labels| name_widest_label(&self.head(), labels));
        Err(refusal + &cause.unwrap_or_default())
    }

    /// Takes the series that have left the head off the accounts. Blocks.
    pub(crate) fn prune_shares(&self) {
        let accounts = || lock_ignoring_poison(&self.0.shares.accounts);
        let copy = accounts().clone();
        for (application, series) in copy {
            for batch in Vec::from_iter(series).chunks(PRUNE_BATCH) {
                let head = self.head();
                let gone: Vec<_> = batch.iter().filter(|id| head.labels(**id).is_none()).collect();
                drop(head);
                if let Some(own) = accounts().get_mut(&application) {
                    for id in gone {
                        own.remove(id);
                    }
                }
            }
        }
        accounts().retain(|_, series| !series.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use crate::scrape::deployed;
    use crate::scrape::scraper::{ScrapedPage, Scraper};
    use crate::{APPLICATION, ClusterContext, Monitor, Settings, Target};
    use std::sync::Arc;
    use std::time::Duration;
    use synod_promql::Labels;

    /// Scrapes an instance whose page has one series for each of these label values.
    fn scrape(
        monitor: &Monitor,
        name: &str,
        values: std::ops::Range<u32>,
    ) -> Result<String, String> {
        let labels =
            Labels::new([("__address__", "127.0.0.1:1"), ("service", name), (APPLICATION, name)]);
        let target = Target::new(&Arc::new(deployed::job()), &labels).unwrap().unwrap();
        let text: String = values.map(|value| format!("hits{{id=\"{value}\"}} 1\n")).collect();
        let page = ScrapedPage { text: text.into(), openmetrics: false, histograms: Vec::new() };
        let mut scraper = Scraper::new(monitor.clone(), target);
        scraper.application = Some(name.into());
        scraper.ingest(crate::monitor::now_ms(), Duration::ZERO, Ok(page))
    }

    #[tokio::test]
    async fn churning_application_leaves_series_for_its_neighbours() {
        let dir = tempfile::tempdir().unwrap();
        let mut settings = Settings::in_dir(dir.path());
        (settings.limits.series, settings.reserve) = (2_000, 0);
        let series_quota = Arc::new(|name: &str, _, needed| {
            (name == "capped").then(|| if needed > 20 { Err("quota".to_owned()) } else { Ok(()) })
        });
        let cluster = ClusterContext { series_quota, ..ClusterContext::standalone() };
        let monitor = Monitor::start(settings, cluster).unwrap();
        while !monitor.is_ready() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let mut pages = (0..200).map(|n| scrape(&monitor, "careless", 10 * n..10 * n + 10));
        let refusal = pages.find_map(Result::err).unwrap();
        assert!(refusal.contains("application careless above its share"), "{refusal}");
        assert!(refusal.contains(r#"the label "id" of "hits""#), "{refusal}");
        assert!(scrape(&monitor, "careless", 0..10).is_ok(), "its old series go on");
        assert!(scrape(&monitor, "shop", 0..100).is_ok());
        assert!(scrape(&monitor, "capped", 0..20).is_ok());
        assert!(scrape(&monitor, "capped", 20..21).unwrap_err().starts_with("quota"));
        monitor.prune_shares();
        assert_eq!(["shop", "capped"].map(|name| monitor.application_series(name)), [100, 20]);

        let pushed = |id: u32| Labels::new([("__name__", "a"), ("id", &id.to_string())]);
        assert!((0..2_000).any(|id| monitor.pushed_series(&pushed(id)).is_err()));
        assert!(scrape(&monitor, "late", 0..50).is_ok(), "pushes leave room for it");
        monitor.close();
    }
}
