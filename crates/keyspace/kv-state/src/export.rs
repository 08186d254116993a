//! Exports the retained history, write by write, for another program that keeps history.

use crate::reader::PublishedState;
use crate::storage::interface::{Space, StoreError, StoreView};
use crate::storage::records::{self, HistoryRecord};
use crate::types::KeyValue;

/// A write in the retained history.
#[derive(Clone, PartialEq, Debug)]
pub struct ExportedWrite {
    /// The sub-revision, which orders the writes of one revision.
    pub sub: u32,
    /// Whether the key was deleted. If so, `kv` holds only the key and revision.
    pub deleted: bool,
    /// The pair as it was written.
    pub kv: KeyValue,
}

impl<V: StoreView> PublishedState<V> {
    /// Calls `visit` for every write, oldest first, including superseded versions that have not been
    /// swept.
    pub fn for_each_write<E: From<StoreError>>(
        &self,
        mut visit: impl FnMut(ExportedWrite) -> Result<(), E>,
    ) -> Result<(), E> {
        for item in self.view.scan(Space::History, &[], None, false) {
            let (key, record) = item?;
            let HistoryRecord { deleted, kv, sub, .. } =
                HistoryRecord::decode(records::parse_history_key(&key)?, record)?;
            visit(ExportedWrite { sub, deleted, kv })?;
        }
        Ok(())
    }
}
