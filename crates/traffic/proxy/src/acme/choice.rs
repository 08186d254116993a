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

    /// Returns whether a host is redirected to HTTPS. Somebody else's wildcard decides that only
    /// if the host has asked for a certificate.
    pub(super) fn requires_https(&self, host: &str) -> bool {
        self.loaded.contains_key(host)
            || !self.loaded.is_empty()
                && (!self.foreign_hosts.contains(host) || self.records.contains_key(host))
                && self.choose(host).is_some()
    }
}

impl Certificates {
    pub fn set_foreign_hosts(&self, hosts: BTreeSet<String>) {
        self.write().foreign_hosts = hosts;
    }
}
