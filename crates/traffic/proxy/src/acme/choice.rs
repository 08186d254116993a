//! Chooses a host's certificate: the one with its name, or else that of the wildcard above it.

use super::{Certificates, Loaded, State};
use std::collections::BTreeSet;
use synod_api_records::routes::wildcard_of;

impl State {
    /// A user has the key of their own certificate, so it never stands for somebody else's host.
    pub(super) fn choose(&self, host: &str) -> Option<&Loaded> {
        let found = self.loaded.get(host).or_else(|| {
            let wildcard = wildcard_of(host)?;
            let is_barred =
                self.records.get(&wildcard)?.is_own() && self.foreign_hosts.contains(host);
            self.loaded.get(&wildcard).filter(|_| !is_barred)
        });
        found.map(|(_, loaded)| loaded)
    }

    /// Returns whether a host is served only by HTTPS, because it or its own wildcard has asked for
    /// a certificate.
    pub(super) fn requires_https(&self, host: &str) -> bool {
        self.records.contains_key(host)
            || !self.records.is_empty()
                && !self.foreign_hosts.contains(host)
                && wildcard_of(host).is_some_and(|wildcard| self.records.contains_key(&wildcard))
    }
}

impl Certificates {
    pub fn set_foreign_hosts(&self, hosts: BTreeSet<String>) {
        self.write().foreign_hosts = hosts;
    }
}
