//! The store's side of a [`Loan`]: when a lent pair ends, and what it may do.
//!
//! **Invariant**: a lent pair makes nothing that gives access after it has ended, such as another
//! pair, a policy or a grant. Forms and the registry do not accept it.

use crate::api::router::{S3Request, subresource_of};
use crate::auth::identity::Requester;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use crate::metadata::keyspace::KeyPair;
use http::{HeaderMap, Method};
use synod_kv_coordination::session_key;
use synod_s3_records::Loan;
use synod_s3_records::cluster::HOLDERS_PARAM;

impl StoreContext {
    /// Like [`StoreContext::resolve_signer`], for a lent pair. The requester is its lender.
    pub async fn resolve_borrower(
        &self,
        loan: &Loan,
        lender: &str,
    ) -> S3Result<(KeyPair, Requester)> {
        self.keys.barrier().await?;
        if self.keys.get(session_key(loan.session).to_vec()).await?.is_none() {
            let message = "This key pair was lent to a job that has ended, or in another cluster.";
            return Err(S3Error::denied("InvalidAccessKeyId", message));
        }

        let (lender_pair, requester) = self.resolve_signer(Some(lender)).await?;
        Ok((loan.key_pair(&lender_pair), requester))
    }
}

/// Returns whether an operation only reads or writes objects. `None` stands for any other operation.
fn is_write(method: &Method, subresource: &str, has_key: bool) -> Option<bool> {
    match (method.as_str(), subresource, has_key) {
        ("GET" | "HEAD", "", _) | ("GET", HOLDERS_PARAM, true) => Some(false),
        ("PUT" | "DELETE", "", true)
        | ("POST", "uploads", true)
        | (_, "uploadId", true)
        | ("GET", "uploads", false)
        | ("POST", "delete", false) => Some(true),
        _ => None,
    }
}

/// Returns whether a request reads a second object, grants access or locks an object.
fn has_side_effect(headers: &HeaderMap) -> bool {
    let prefixes = ["x-amz-copy-source", "x-amz-acl", "x-amz-grant-", "x-amz-object-lock-"];
    headers.keys().any(|name| prefixes.iter().any(|prefix| name.as_str().starts_with(prefix)))
}

/// Refuses a request beyond the terms of its loan.
pub(crate) fn check_terms(loan: &Loan, call: &S3Request) -> S3Result<()> {
    let subresource = subresource_of(&call.head.method, &call.query);
    let may_write = loan.writable.contains(&call.bucket);
    let is_allowed = match is_write(&call.head.method, subresource, !call.key.is_empty()) {
        Some(true) => may_write,
        Some(false) => may_write || loan.readable.contains(&call.bucket),
        None => false,
    };

    if is_allowed && !has_side_effect(&call.head.headers) {
        return Ok(());
    }
    let message = "A job's key pair can only read the objects of its input's buckets, and write those \
                   of its output's bucket.";
    Err(S3Error::denied("AccessDenied", message))
}
