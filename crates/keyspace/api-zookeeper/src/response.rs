//! Encodes responses.
//!
//! **Invariant**: each message is appended whole, with its length prefix.

use crate::jute::JuteWrite;
use crate::request::{ResultShape, code};
use crate::watches::{EventType, WatchEvent};
use bytes::{BufMut, Bytes, BytesMut};
use synod_kv_services::znode::Password;
use synod_kv_state::{AclEntry, AuthId, ZnodeError, ZnodeOpResult, ZnodeResponse, ZnodeStat};

/// The xid of a watch notification.
const EVENT_XID: i32 = -1;
/// The `SyncConnected` state in a watch event.
const SYNC_CONNECTED: i32 = 3;

fn write_frame(out: &mut BytesMut, fill: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.put_i32(0);
    fill(out);
    let length = (out.len() - start - 4) as i32;
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

/// Writes the connect response. `None` means that the session has expired.
pub fn write_connect(
    out: &mut BytesMut,
    session: Option<(i64, u32, Password)>,
    has_read_only: bool,
) {
    let (id, timeout_ms, password) = session.unwrap_or_default();
    write_frame(out, |out| {
        out.put_i32(0);
        out.put_i32(timeout_ms as i32);
        out.put_i64(id);
        out.string(&password);
        if has_read_only {
            out.put_u8(0);
        }
    });
}

/// Writes a response header with `revision` as its zxid, and the body unless there is an error.
pub fn write_reply(
    out: &mut BytesMut,
    (xid, revision, error): (i32, i64, i32),
    body: impl FnOnce(&mut BytesMut),
) {
    write_frame(out, |out| {
        out.put_i32(xid);
        out.put_i64(revision);
        out.put_i32(error);
        if error == 0 {
            body(out);
        }
    });
}

/// Writes the refusal of a SASL step. Unlike other errors it has a body, which Java's client reads.
pub fn write_sasl_refusal(out: &mut BytesMut, xid: i32) {
    write_frame(out, |out| {
        out.put_i32(xid);
        out.put_i64(0);
        out.put_i32(code::AUTH_FAILED);
        out.buffer(None);
    });
}

/// Writes a watch event. A `revision` of -1 means unknown.
pub fn write_event(out: &mut BytesMut, watch_event: &WatchEvent, revision: i64) {
    write_reply(out, (EVENT_XID, revision, 0), |out| {
        out.put_i32(match watch_event.change {
            EventType::Created => 1,
            EventType::Deleted => 2,
            EventType::Data => 3,
            EventType::Children => 4,
        });
        out.put_i32(SYNC_CONNECTED);
        out.string(&watch_event.path);
    });
}

pub fn write_stat(out: &mut BytesMut, stat: &ZnodeStat) {
    for number in [stat.czxid, stat.mzxid, stat.ctime, stat.mtime] {
        out.put_i64(number);
    }
    for number in [stat.version, stat.cversion, stat.aversion] {
        out.put_i32(number);
    }
    out.put_i64(stat.owner);
    out.put_i32(stat.data_length);
    out.put_i32(stat.children);
    out.put_i64(stat.pzxid);
}

pub fn write_acl(out: &mut BytesMut, entries: &[AclEntry]) {
    out.put_i32(entries.len() as i32);
    for entry in entries {
        out.put_i32(entry.perms);
        out.string(&entry.grantee.scheme);
        out.string(&entry.grantee.id);
    }
}

/// Writes the client's identities for `whoAmI`.
pub fn write_identities(out: &mut BytesMut, ids: &[AuthId]) {
    out.put_i32(ids.len() as i32);
    for AuthId { scheme, id } in ids {
        let name = id.split(|b| *b == b':').next().unwrap_or_default();
        out.string(scheme);
        // Only a digest is cut at its colon; an IPv6 address is not.
        out.string(if scheme == "digest" { name } else { id });
    }
}

pub fn write_names<'n>(out: &mut BytesMut, names: impl ExactSizeIterator<Item = &'n Bytes>) {
    out.put_i32(names.len() as i32);
    names.for_each(|name| out.string(name));
}

fn error_code(error: ZnodeError) -> i32 {
    match error {
        ZnodeError::NoNode => code::NO_NODE,
        ZnodeError::NoAuth => code::NO_AUTH,
        ZnodeError::BadVersion => code::BAD_VERSION,
        ZnodeError::EphemeralParent => code::EPHEMERAL_PARENT,
        ZnodeError::NodeExists => code::NODE_EXISTS,
        ZnodeError::NotEmpty => code::NOT_EMPTY,
        ZnodeError::Root | ZnodeError::TooLong | ZnodeError::NotEmptiedContainer => {
            code::BAD_ARGUMENTS
        }
    }
}

/// Returns an error's code, preferring that of an operation already known to be invalid.
fn op_error_code(error: ZnodeError, shape: ResultShape) -> i32 {
    if let ResultShape::Invalid(code) = shape { code } else { error_code(error) }
}

fn write_result(out: &mut BytesMut, result: &ZnodeOpResult, shape: ResultShape) {
    match (result, shape) {
        (ZnodeOpResult::Created(path, created), ResultShape::PathAndStat) => {
            out.string(path);
            write_stat(out, created);
        }
        (ZnodeOpResult::Created(path, _), _) => out.string(path),
        (ZnodeOpResult::Set(written), _) => write_stat(out, written),
        (ZnodeOpResult::Done, _) => {}
    }
}

/// Returns the opcode of a result in a multi response.
fn result_opcode(result: &ZnodeOpResult, shape: ResultShape, is_check: bool) -> i32 {
    match result {
        ZnodeOpResult::Created(..) if shape == ResultShape::PathAndStat => 15,
        ZnodeOpResult::Created(..) => 1,
        ZnodeOpResult::Set(_) => 5,
        ZnodeOpResult::Done if is_check => 13,
        ZnodeOpResult::Done => 2,
    }
}

/// Writes the header of one result in a multi response.
pub fn write_multi_header(out: &mut BytesMut, opcode: i32) {
    out.put_i32(opcode);
    out.put_u8(0);
    out.put_i32(0);
}

/// Writes an error result in a multi response.
pub fn write_multi_error(out: &mut BytesMut, error: i32) {
    out.put_i32(-1);
    out.put_u8(0);
    out.put_i32(error);
    out.put_i32(error);
}

/// Writes the end marker of a multi response.
pub fn write_multi_end(out: &mut BytesMut) {
    out.put_i32(-1);
    out.put_u8(1);
    out.put_i32(-1);
}

/// Writes the response to a write request. `shapes` gives each operation's response type and
/// whether it is a check.
pub fn write_results(
    out: &mut BytesMut,
    xid: i32,
    response: &ZnodeResponse,
    shapes: &[(ResultShape, bool)],
    multi: bool,
) {
    let revision = response.revision;
    if !multi {
        let shape = shapes.first().map_or(ResultShape::Empty, |(shape, _)| *shape);
        let error = response.result.as_ref().err().map_or(0, |(_, err)| op_error_code(*err, shape));
        return write_reply(out, (xid, revision, error), |out| {
            let results = response.result.iter().flatten();
            results.for_each(|result| write_result(out, result, shape));
        });
    }
    write_reply(out, (xid, revision, 0), |out| {
        match &response.result {
            Ok(results) => {
                for (result, (shape, is_check)) in results.iter().zip(shapes) {
                    write_multi_header(out, result_opcode(result, *shape, *is_check));
                    write_result(out, result, *shape);
                }
            }
            Err((failed_index, err)) => {
                for (i, (shape, _)) in shapes.iter().enumerate() {
                    let error = match i.cmp(failed_index) {
                        std::cmp::Ordering::Less => 0,
                        std::cmp::Ordering::Equal => op_error_code(*err, *shape),
                        std::cmp::Ordering::Greater => code::INCONSISTENT,
                    };
                    write_multi_error(out, error);
                }
            }
        }
        write_multi_end(out);
    });
}
