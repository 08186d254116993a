//! A gate for all packets of a container, which the kernel closes when a lease ends.
//!
//! It is in the container's own namespace, because the relay's connections never pass the router.
//!
//! **Invariant**: a packet passes only before a timeout and before a time of day. The timeout holds if the
//! clock is set back. The time of day holds if the machine is suspended, or if `nft` is delayed.

use super::NAMESPACE_LINK;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;
use synod_client::since_boot_ms;
use synod_jobs_router::{Namespace, nft};

/// The kernel takes a timeout that rounds to zero for none at all.
const TIMEOUT_MIN_MS: u64 = 100;
const CLOSED: &str = "table inet synod_fence {
    set lease { type nf_proto; flags timeout; }
    chain gate { }
    chain input { type filter hook input priority 0; policy drop; jump gate; }
    chain output { type filter hook output priority 0; policy drop; jump gate; }
}
";

/// The end of the time in which a container's packets pass, on two clocks.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub struct FenceLease {
    since_boot_ms: u64,
    unix_ms: u64,
}

impl FenceLease {
    /// Returns a lease that begins now.
    pub fn lasting(ms: u64) -> FenceLease {
        let unix_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        FenceLease { since_boot_ms: since_boot_ms() + ms, unix_ms: unix_ms + ms }
    }

    /// Returns the rules that open the gate for the rest of the lease, if there is a rest.
    fn script(&self, since_boot_ms: u64) -> Option<String> {
        let ms = self.since_boot_ms.saturating_sub(since_boot_ms);
        let end = self.unix_ms / 1_000;
        (ms >= TIMEOUT_MIN_MS).then(|| {
            format!(
                "flush set inet synod_fence lease
                add element inet synod_fence lease {{ ipv4 timeout {ms}ms, ipv6 timeout {ms}ms }}
                flush chain inet synod_fence gate
                add rule inet synod_fence gate meta nfproto @lease meta time < {end} accept\n"
            )
        })
    }

    fn open(&self, container: &Namespace) -> io::Result<()> {
        let Some(script) = self.script(since_boot_ms()) else { return Ok(()) };
        container.enter(|| nft(&script)).map(drop)
    }

    pub(super) fn install(&self, container: &Namespace) -> io::Result<()> {
        let installed = container.enter(|| nft(CLOSED)).and_then(|_| self.open(container));
        installed.map_err(|e| io::Error::other(format!("the fence for its failover: {e}")))
    }

    /// Gives this lease to the container in `bundle`. Returns `false` if that has no network now.
    pub fn apply(&self, bundle: &Path) -> io::Result<bool> {
        let Some(container) = Namespace::follow(&bundle.join(NAMESPACE_LINK)) else {
            return Ok(false);
        };
        self.open(&container).map(|()| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_lease_opens_the_gate_only_for_its_rest() {
        let lease = FenceLease { since_boot_ms: 14_000, unix_ms: 77_900 };
        let script = lease.script(9_000).unwrap();
        assert!(script.contains("timeout 5000ms") && script.contains("time < 77 "), "{script}");
        assert_eq!([13_999, 20_000].map(|now| lease.script(now)), [None, None]);
    }
}
