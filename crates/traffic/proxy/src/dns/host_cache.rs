//! Resolves instances registered by host name. DNS clients want addresses, and few resolve a name
//! that they receive in a response.

use crate::upstream::pool::host_port;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use synod_client::Instance;
use tokio::runtime::Handle;

/// Time for which a result from the system resolver is cached.
const CACHE_TTL: Duration = Duration::from_secs(10);

type Entries = BTreeMap<String, (Instant, Vec<IpAddr>)>;

/// A cache of resolved host names.
#[derive(Clone, Default)]
pub(crate) struct HostCache(Arc<Mutex<Entries>>);

impl HostCache {
    fn entries(&self) -> std::sync::MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts resolving these instances' hosts, and evicts all others.
    pub fn refresh(&self, instances: &[Instance]) {
        let hosts = instances.iter().filter_map(|instance| {
            let (host, _) = host_port(&instance.record.address).ok()?.rsplit_once(':')?;
            let is_name = host.trim_matches(['[', ']']).parse::<IpAddr>().is_err();
            is_name.then(|| host.to_owned())
        });
        let hosts: BTreeSet<String> = hosts.collect();
        self.entries().retain(|host, _| hosts.contains(host));
        hosts.iter().for_each(|host| drop(self.addresses(host)));
    }

    /// Returns a host's cached addresses, refreshing them in the background.
    pub fn addresses(&self, host: &str) -> Vec<IpAddr> {
        let mut entries = self.entries();
        let (since, addresses) = entries.get(host).cloned().unzip();
        if since.is_none_or(|since: Instant| since.elapsed() > CACHE_TTL)
            && let Ok(runtime) = Handle::try_current()
        {
            entries
                .insert(host.to_owned(), (Instant::now(), addresses.clone().unwrap_or_default()));
            let hosts = self.clone();
            let host = host.to_owned();
            runtime.spawn(synod_task::boxed(async move {
                let found = tokio::net::lookup_host((&host[..], 0)).await;
                // On failure, keep the previous result.
                if let (Ok(found), Some(entries)) = (found, hosts.entries().get_mut(&host)) {
                    entries.1 = found.map(|address| address.ip()).collect();
                }
            }));
        }
        addresses.unwrap_or_default()
    }
}
