//! Exports the retained history, write by write, for another program that keeps history.

use crate::reader::Published;
use crate::records::{self, Past};
use crate::store::{Space, StoreError, View};
use crate::types::KeyValue;

/// A write in the retained history.
#[derive(Clone, PartialEq, Debug)]
pub struct Write {
    /// The sub-revision, which orders the writes of one revision.
    pub sub: u32,
    /// Whether the key was deleted. If so, `kv` holds only the key and revision.
    pub deleted: bool,
    /// The pair as it was written.
    pub kv: KeyValue,
}

impl<V: View> Published<V> {
    /// Calls `take` for every write, oldest first, including superseded versions that have not been
    /// swept.
    pub fn each_write<E: From<StoreError>>(
        &self,
        mut take: impl FnMut(Write) -> Result<(), E>,
    ) -> Result<(), E> {
        for item in self.view.scan(Space::History, &[], None, false) {
            let (key, record) = item?;
            let Past { deleted, kv, sub, .. } = Past::decode(records::place_of(&key)?, record)?;
            take(Write { sub, deleted, kv })?;
        }
        Ok(())
    }
}
