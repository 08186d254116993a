//! Decides whose lines a balancer has sent.
//!
//! **Invariant**: lines that arrive late never pass to a later job of the same name, unless that job has
//! also inherited a route from their time.

use crate::replica::Replica;
use std::cell::LazyCell;
use std::io;
use synod_api_records::routes::RouteTarget;
use synod_jobs::logs::ACCESS_SUFFIX;
use synod_jobs_output::access_segment;
use synod_kv_coordination::{JOB_RECORDS, ROUTES, prefix_range};
use synod_kv_services::Keyspace;

/// Maximum routes, and bytes of them, that are read.
const ROUTES_MAX: usize = 100_000;
const ROUTE_BYTES_MAX: usize = 64 << 20;

/// Returns the revision that has created a job's oldest route, or `None` if the routes cannot be read.
fn oldest_route(keyspace: &Keyspace, job: &str) -> Option<i64> {
    let range = prefix_range(ROUTES.as_bytes());
    let routes = keyspace.handle().published().page(&range, ROUTES_MAX, ROUTE_BYTES_MAX).ok()?;
    let own = routes.into_iter().filter(|route| {
        synod_facts::if_readable::<RouteTarget>(&route.value).is_some_and(|to| to.service == job)
    });
    Some(own.map(|route| route.create_revision).min().unwrap_or(i64::MAX))
}

/// Returns the segment for a service's records. It is empty unless the service is a job, because only a
/// job's record says who may read them. Blocks.
pub(crate) fn pack(keyspace: &Keyspace, job: &str, records: &[u8]) -> io::Result<Vec<u8>> {
    let stored = Replica::from_keyspace(keyspace).get(format!("{JOB_RECORDS}{job}").as_bytes());
    let Some(stored) = stored.map_err(|e| io::Error::other(e.to_string()))? else {
        return Ok(Vec::new());
    };
    // A team reads the runs whose token is later than its job's creation.
    let run = format!("{job}{ACCESS_SUFFIX}.0.{}", stored.created + 1);
    let oldest = LazyCell::new(|| oldest_route(keyspace, job));
    let mut is_unknown = false;
    let segment = access_segment(records, &run, |revision| {
        is_unknown |= revision < stored.created && oldest.is_none();
        revision >= stored.created || oldest.is_some_and(|oldest| revision >= oldest)
    });
    if is_unknown { Err(io::Error::other("this node cannot read the routes")) } else { segment }
}
