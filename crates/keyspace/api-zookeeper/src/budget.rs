//! Limits on the bytes and the work that a client can demand. The manual lists them all.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use synod_kv_services::access;
use synod_tls::LogLimiter;

/// One limit, with its name for the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Limit {
    pub name: &'static str,
    pub max: usize,
}

pub const RESPONSE_BYTES: Limit = Limit { name: "bytes per response", max: 8 << 20 };
/// A response up to this size needs no [`LARGE_RESPONSES`] permit. The data of any znode fits,
/// unless the request size limit was raised.
pub const SMALL_RESPONSE_BYTES: usize = (1 << 20) + (64 << 10);
pub const LARGE_RESPONSES: Limit = Limit { name: "concurrent large responses per node", max: 8 };
/// Timeout for a large response to get a permit.
pub const LARGE_RESPONSE_WAIT: Duration = Duration::from_millis(500);
pub const CHILDREN: Limit = Limit { name: "children in a list", max: 250_000 };
pub const MULTI_READS: Limit = Limit { name: "operations per multiRead", max: 1_000 };
pub const MULTI_WRITES: Limit = Limit { name: "operations per multi", max: 10_000 };
pub const EXPANDED_BYTES: Limit = Limit { name: "bytes per multi, including ACLs", max: 2 << 20 };
pub const ACL_ENTRIES: Limit = Limit { name: "entries per ACL", max: 128 };
pub const ACL_BYTES: Limit = Limit { name: "bytes per ACL", max: 16 << 10 };
pub const AUTH_IDS: Limit = Limit { name: "digest ids per connection", max: 16 };
pub const AUTH_BYTES: Limit = Limit { name: "bytes of credentials", max: 1 << 10 };
pub const RESTORED_WATCHES: Limit = Limit { name: "paths per setWatches", max: 50_000 };
pub const WATCHED_BYTES: Limit = Limit { name: "bytes of watched paths", max: 32 << 20 };
pub const WATCH_MEMORY: Limit = Limit { name: "memory for a node's watches", max: 256 << 20 };
/// A connection within both of these limits is exempt from [`WATCH_MEMORY`], so that a client with
/// many watches cannot starve clients with few.
pub const EXEMPT_WATCHES: usize = 1_000;
pub const EXEMPT_WATCHED_BYTES: usize = 256 << 10;
pub const EVENT_BYTES: Limit = Limit { name: "bytes of unsent events", max: 32 << 20 };

static LOG_RATE: Mutex<LogLimiter> = Mutex::new(LogLimiter::new());

impl Limit {
    /// Fails with this limit if the amount is above it.
    pub fn check(self, amount: usize) -> Result<(), Limit> {
        if amount > self.max { Err(self) } else { Ok(()) }
    }

    /// Logs that a client has exceeded this limit: ZooKeeper's error codes cannot say which it was.
    pub fn report(self) {
        let suppressed = LOG_RATE.lock().unwrap_or_else(PoisonError::into_inner).admit();
        let Some(suppressed) = suppressed else { return };
        tracing::warn!(
            address = access::current_address().map(tracing::field::display),
            reason = self.name,
            limit = self.max,
            left_out = Some(suppressed).filter(|count| *count > 0),
            "a ZooKeeper client exceeded a limit"
        );
    }

    /// Logs the violation and returns the error that closes the connection.
    pub fn disconnect(self) -> std::io::Error {
        self.report();
        std::io::Error::other(format!("exceeded the limit on {}", self.name))
    }
}
