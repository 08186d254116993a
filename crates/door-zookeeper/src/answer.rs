//! Encodes responses.
//!
//! **Invariant**: each message is appended whole, with its length prefix.

use crate::ask::{Shape, code};
use crate::jute::Put;
use crate::watches::{Change, News};
use bytes::{BufMut, Bytes, BytesMut};
use synod_mvcc::{AclEntry, AuthId, ZnodeAnswer, ZnodeDone, ZnodeError, ZnodeStat};
use synod_services::znode::Password;

/// The xid of a watch notification.
const EVENT: i32 = -1;
/// The `SyncConnected` state in a watch event.
const CONNECTED: i32 = 3;

fn message(out: &mut BytesMut, fill: impl FnOnce(&mut BytesMut)) {
    let at = out.len();
    out.put_i32(0);
    fill(out);
    let length = (out.len() - at - 4) as i32;
    out[at..at + 4].copy_from_slice(&length.to_be_bytes());
}

/// Writes the connect response. `None` means that the session has expired.
pub fn welcome(out: &mut BytesMut, session: Option<(i64, u32, Password)>, says_read_only: bool) {
    let (id, timeout_ms, password) = session.unwrap_or_default();
    message(out, |out| {
        out.put_i32(0);
        out.put_i32(timeout_ms as i32);
        out.put_i64(id);
        out.string(&password);
        if says_read_only {
            out.put_u8(0);
        }
    });
}

/// Writes a response header with `revision` as its zxid, and the body unless there is an error.
pub fn reply(
    out: &mut BytesMut,
    (xid, revision, error): (i32, i64, i32),
    body: impl FnOnce(&mut BytesMut),
) {
    message(out, |out| {
        out.put_i32(xid);
        out.put_i64(revision);
        out.put_i32(error);
        if error == 0 {
            body(out);
        }
    });
}

/// Writes a watch event. A `revision` of -1 means unknown.
pub fn event(out: &mut BytesMut, news: &News, revision: i64) {
    reply(out, (EVENT, revision, 0), |out| {
        out.put_i32(match news.change {
            Change::Created => 1,
            Change::Deleted => 2,
            Change::Data => 3,
            Change::Children => 4,
        });
        out.put_i32(CONNECTED);
        out.string(&news.path);
    });
}

pub fn stat(out: &mut BytesMut, stat: &ZnodeStat) {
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

pub fn acl(out: &mut BytesMut, entries: &[AclEntry]) {
    out.put_i32(entries.len() as i32);
    for entry in entries {
        out.put_i32(entry.perms);
        out.string(&entry.to.scheme);
        out.string(&entry.to.id);
    }
}

/// Writes the client's identities for `whoAmI`.
pub fn known(out: &mut BytesMut, ids: &[AuthId]) {
    out.put_i32(ids.len() as i32);
    for AuthId { scheme, id } in ids {
        let name = id.split(|b| *b == b':').next().unwrap_or_default();
        out.string(scheme);
        // Only a digest is cut at its colon; an IPv6 address is not.
        out.string(if scheme == "digest" { name } else { id });
    }
}

pub fn names<'n>(out: &mut BytesMut, names: impl ExactSizeIterator<Item = &'n Bytes>) {
    out.put_i32(names.len() as i32);
    names.for_each(|name| out.string(name));
}

fn code_of(error: ZnodeError) -> i32 {
    match error {
        ZnodeError::NoNode => code::NO_NODE,
        ZnodeError::NoAuth => code::NO_AUTH,
        ZnodeError::BadVersion => code::BAD_VERSION,
        ZnodeError::EphemeralParent => code::EPHEMERAL_PARENT,
        ZnodeError::NodeExists => code::NODE_EXISTS,
        ZnodeError::NotEmpty => code::NOT_EMPTY,
        ZnodeError::Root | ZnodeError::TooLong | ZnodeError::NotOver => code::BAD_ARGUMENTS,
    }
}

/// Returns an error's code, preferring that of an operation already known to be invalid.
fn code_for(error: ZnodeError, shape: Shape) -> i32 {
    if let Shape::Never(code) = shape { code } else { code_of(error) }
}

fn done(out: &mut BytesMut, done: &ZnodeDone, shape: Shape) {
    match (done, shape) {
        (ZnodeDone::Created(path, made), Shape::PathAndStat) => {
            out.string(path);
            stat(out, made);
        }
        (ZnodeDone::Created(path, _), _) => out.string(path),
        (ZnodeDone::Set(written), _) => stat(out, written),
        (ZnodeDone::Done, _) => {}
    }
}

/// Returns the opcode of a result in a multi response.
fn kind_of(done: &ZnodeDone, shape: Shape, checks: bool) -> i32 {
    match done {
        ZnodeDone::Created(..) if shape == Shape::PathAndStat => 15,
        ZnodeDone::Created(..) => 1,
        ZnodeDone::Set(_) => 5,
        ZnodeDone::Done if checks => 13,
        ZnodeDone::Done => 2,
    }
}

/// Writes the header of one result in a multi response.
pub fn part(out: &mut BytesMut, kind: i32) {
    out.put_i32(kind);
    out.put_u8(0);
    out.put_i32(0);
}

/// Writes an error result in a multi response.
pub fn failed_part(out: &mut BytesMut, error: i32) {
    out.put_i32(-1);
    out.put_u8(0);
    out.put_i32(error);
    out.put_i32(error);
}

/// Writes the end marker of a multi response.
pub fn last_part(out: &mut BytesMut) {
    out.put_i32(-1);
    out.put_u8(1);
    out.put_i32(-1);
}

/// Writes the response to a write request. `shapes` gives each operation's response type and
/// whether it is a check.
pub fn written(
    out: &mut BytesMut,
    xid: i32,
    answer: &ZnodeAnswer,
    shapes: &[(Shape, bool)],
    multi: bool,
) {
    let revision = answer.revision;
    if !multi {
        let shape = shapes.first().map_or(Shape::Nothing, |(shape, _)| *shape);
        let error = answer.done.as_ref().err().map_or(0, |(_, why)| code_for(*why, shape));
        return reply(out, (xid, revision, error), |out| {
            let all = answer.done.iter().flatten();
            all.for_each(|one| done(out, one, shape));
        });
    }
    reply(out, (xid, revision, 0), |out| {
        match &answer.done {
            Ok(all) => {
                for (one, (shape, checks)) in all.iter().zip(shapes) {
                    part(out, kind_of(one, *shape, *checks));
                    done(out, one, *shape);
                }
            }
            Err((culprit, why)) => {
                for (i, (shape, _)) in shapes.iter().enumerate() {
                    let error = match i.cmp(culprit) {
                        std::cmp::Ordering::Less => 0,
                        std::cmp::Ordering::Equal => code_for(*why, *shape),
                        std::cmp::Ordering::Greater => code::INCONSISTENT,
                    };
                    failed_part(out, error);
                }
            }
        }
        last_part(out);
    });
}
