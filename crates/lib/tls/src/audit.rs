//! Writes audit log entries for denied requests and access changes. This code lives below every
//! API, so that all APIs share one format and one rate limit.

use crate::LogLimiter;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

static REFUSALS: Mutex<LogLimiter> = Mutex::new(LogLimiter::new());

/// A request, as the audit log describes it.
#[derive(Clone, Copy)]
pub struct Entry<'a> {
    /// The name of the user, if the request names one.
    pub user: Option<&'a str>,
    /// The client's address.
    pub address: Option<IpAddr>,
    /// The operation.
    pub method: &'a str,
    /// The resource, if the request names one.
    pub key: Option<&'a str>,
    /// The API's name for the result.
    pub code: &'a str,
}

impl Entry<'_> {
    /// Logs that the request failed authentication or authorization.
    pub fn log_refusal(self, reason: Option<&str>) {
        let left_out = REFUSALS.lock().unwrap_or_else(PoisonError::into_inner).admit();
        let Some(left_out) = left_out else { return };
        tracing::warn!(
            target: "synod::audit",
            event = "refused",
            user = self.user,
            address = self.address.map(tracing::field::display),
            method = self.method,
            key = self.key,
            code = self.code,
            error = reason,
            left_out = Some(left_out).filter(|count| *count > 0),
            "request denied"
        );
    }

    /// Logs a change to users, roles, secrets, members or cells.
    pub fn log_change(self) {
        tracing::info!(
            target: "synod::audit",
            event = "changed",
            user = self.user,
            address = self.address.map(tracing::field::display),
            method = self.method,
            key = self.key,
            code = self.code,
            "changed permissions or membership"
        );
    }
}
