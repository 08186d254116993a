//! Keeps decoded copies of the records under a prefix.

use bytes::Bytes;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_client::{Client, Entry, Error, MirrorUpdate};
use tokio::sync::watch;

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Records by the rest of their keys. One that has never been readable is `None`.
pub(crate) type Records<T> = BTreeMap<String, Option<T>>;
/// The latest records, or `None` until they have been read.
pub(crate) type Mirrored<T> = watch::Receiver<Option<Records<T>>>;

/// The records of one kind.
pub(crate) struct Source<T> {
    pub prefix: &'static str,
    pub decode: fn(&Entry) -> Option<T>,
}

impl<T: Send + Sync + 'static> Source<T> {
    fn name(&self, key: &Bytes) -> String {
        String::from_utf8_lossy(&key[self.prefix.len()..]).into_owned()
    }

    pub async fn read(&self, client: &Client) -> Result<Records<T>, Error> {
        let (_, entries) = client.read_all(self.prefix).await?;
        Ok(entries.iter().map(|(key, entry)| (self.name(key), (self.decode)(entry))).collect())
    }

    /// Follows the records until the result is dropped. The copy stays as it is while the cluster is
    /// unreachable, and a record that becomes unreadable keeps its last value.
    pub fn follow(self, client: &Client) -> Mirrored<T> {
        let ((sender, records), mut mirror) = (watch::channel(None), client.mirror(self.prefix));
        synod_task::spawn(async move {
            loop {
                let update = tokio::select! {
                    update = mirror.next_update() => update,
                    () = sender.closed() => return,
                };
                let keys = match update {
                    Ok(MirrorUpdate::Keys(keys)) if keys.is_empty() => continue,
                    Ok(MirrorUpdate::Keys(keys)) => Some(keys),
                    Ok(MirrorUpdate::Reloaded) => None,
                    Err(e) => {
                        tracing::debug!(error = %e, "cannot watch the records of the network");
                        tokio::time::sleep(RETRY_DELAY).await;
                        continue;
                    }
                };
                sender.send_modify(|records: &mut Option<Records<T>>| {
                    let records = records.get_or_insert_default();
                    let entries = mirror.entries();
                    let keys = keys.unwrap_or_else(|| {
                        let known = records.keys().map(|name| [self.prefix, name].concat().into());
                        known.chain(entries.keys().cloned()).collect()
                    });
                    for key in keys {
                        let last = records.remove(&self.name(&key)).flatten();
                        let now = entries.get(&key).map(|entry| (self.decode)(entry).or(last));
                        records.extend(now.map(|record| (self.name(&key), record)));
                    }
                });
            }
        });
        records
    }
}
