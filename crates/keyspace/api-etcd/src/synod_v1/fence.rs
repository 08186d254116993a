//! Fenced writes: etcd's write RPCs with a sequencer in an extra header.

use http::HeaderMap;
use synod_kv_coordination::{JOBS_HEADER, Sequencer};
use synod_kv_services::WriteCredentials;
use tonic::Status;

/// The header (gRPC metadata, or HTTP in front of the JSON gateway) that carries
/// a sequencer.
pub(crate) const FENCE_HEADER: &str = "synod-sequencer";

/// Parses the request's sequencer header, if any.
pub(crate) fn sequencer_from(headers: &HeaderMap) -> Result<Option<Sequencer>, Status> {
    let mut values = headers.get_all(FENCE_HEADER).iter();
    let Some(value) = values.next() else { return Ok(None) };
    if values.next().is_some() {
        return Err(Status::invalid_argument(format!(
            "synod: the request has more than one {FENCE_HEADER} header"
        )));
    }
    parse_sequencer(value.to_str().unwrap_or_default()).map(Some)
}

/// Extracts a write request's credentials from its headers.
pub(crate) fn credentials_from(headers: &HeaderMap) -> Result<WriteCredentials, Status> {
    Ok(WriteCredentials {
        fence: sequencer_from(headers)?,
        writes_job_keys: headers.contains_key(JOBS_HEADER),
    })
}

/// Rejects a sequencer on RPCs that do not check it, so that they cannot appear to be fenced.
pub(crate) fn reject_unchecked_fence(headers: &HeaderMap, path: &str) -> Result<(), Status> {
    let fenced = ["Put", "DeleteRange", "Txn"];
    let supports_fence =
        path.strip_prefix("/etcdserverpb.KV/").is_some_and(|call| fenced.contains(&call));
    if supports_fence || !headers.contains_key(FENCE_HEADER) {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "synod: {path} does not support {FENCE_HEADER}: only Put, DeleteRange and Txn do; \
         nothing was done"
    )))
}

/// Parses a sequencer from a client.
pub(crate) fn parse_sequencer(text: &str) -> Result<Sequencer, Status> {
    text.parse().map_err(|e| Status::invalid_argument(format!("synod: {text:?} is {e}")))
}
