//! Lets the guests of a local cluster read and watch wide ranges, such as all keys, as they can in etcd.
//!
//! **Invariant**: such a range shows a guest no key that a narrow one would refuse.

use crate::access::{AuthAction, Principal, current_principal};
use bytes::Bytes;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{ResourcePolicy, check_access};
use synod_kv_state::{AuthStore, KeyPermission, KeyRange, RangeRequest, SortTarget};

const OWN_KEYS: &[u8] = b"synod/";
/// The first key after Synod's own.
const OWN_KEYS_END: &[u8] = b"synod0";

fn ends_after(range: &KeyRange, key: &[u8]) -> bool {
    range.end[..] == *b"\0" || range.end[..] > *key
}

/// Returns whether a range has both Synod's own keys and others.
fn is_wide(range: &KeyRange) -> bool {
    match &range.key[..] {
        key if key < OWN_KEYS => ends_after(range, OWN_KEYS),
        key => key < OWN_KEYS_END && ends_after(range, OWN_KEYS_END),
    }
}

/// Returns whether the caller is a guest who must get this range without Synod's own keys.
pub(crate) fn must_narrow(users: &AuthStore, range: &KeyRange) -> bool {
    !users.enabled && is_wide(range) && current_principal() == Principal::Guest
}

/// Returns the reads of the keys before and after Synod's own, for a wide range.
pub(crate) fn split(request: &RangeRequest) -> [RangeRequest; 2] {
    let KeyRange { key, end } = &request.range;
    let after_own = Bytes::from_static(OWN_KEYS_END);

    let nothing = || KeyRange { key: after_own.clone(), end: after_own.clone() };
    let before = match key[..] < *OWN_KEYS {
        true => KeyRange { key: key.clone(), end: Bytes::from_static(OWN_KEYS) },
        false => nothing(),
    };
    let after = match ends_after(&request.range, OWN_KEYS_END) {
        true => KeyRange { key: after_own.clone(), end: end.clone() },
        false => nothing(),
    };

    let keys_only = request.keys_only && request.target != SortTarget::Value;
    [before, after].map(|range| RangeRequest { range, keys_only, ..request.clone() })
}

/// Returns whether a guest may see the events of a key.
pub(crate) fn may_read(key: &Bytes) -> bool {
    let action = AuthAction::Keys(&single_key(key.clone()), KeyPermission::Read);
    check_access(&AuthStore::default(), &Principal::Guest, action, ResourcePolicy::Abstains).is_ok()
}
