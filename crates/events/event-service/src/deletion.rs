//! Deletes the events that a query selects.
//!
//! **Invariant**: it succeeds only if no member and no file of the object store has such an event
//! any more. It begins only if all members answer. If it fails later, some events may be deleted, and
//! it can be repeated.

use crate::part::{Coverage, Work};
use crate::peers::Call;
use crate::{Events, Peer, Right, unavailable};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::time::Duration;
use synod_event_store::{FileName, Listing, Partition, without_matches};
use synod_events::{Block, Deletion, Error, Kind, Request, Want, label};
use synod_kv_coordination::Principal;

/// An error repeats its lines, so it goes with them.
fn selected_as(work: &Work, partition: &Partition) -> Option<Kind> {
    let as_lines = (partition.kind == Kind::Error).then_some(Kind::Log);
    let is_selected = |kind: &Kind| work.plan.reads_kind(0, *kind);

    let is_readable = work.question.scope.includes(&partition.application)
        && work.plan.reads_application(0, &partition.application);
    [partition.kind].into_iter().chain(as_lines).find(is_selected).filter(|_| is_readable)
}

fn may_have_matches(work: &Work, name: &FileName) -> bool {
    let (from, to) = name.times();
    let window = work.plan.window(0);
    selected_as(work, &name.partition).is_some() && from < window.end && to >= window.start
}

/// Returns a file's other events, or `None` if it has none to delete.
fn edit(
    work: &Work,
    mut blocks: Vec<Block>,
    total: &mut Deletion,
) -> Result<Option<Vec<Block>>, Error> {
    let Some(first) = blocks.first() else { return Ok(None) };
    let partition = Partition::of(&first.labels)?;
    let Some(kind) = selected_as(work, &partition) else { return Ok(None) };

    let set_kind = |blocks: &mut [Block], kind: Kind| {
        blocks
            .iter_mut()
            .for_each(|it| _ = it.labels.insert(label::KIND.into(), kind.name().into()));
    };
    let oldest_ns = blocks.iter().filter_map(Block::time_bounds).map(|(oldest, _)| oldest).min();

    let mut deleted = 0;
    set_kind(&mut blocks, kind);
    let Some(mut remaining) = without_matches(&work.plan, blocks, &mut deleted)? else {
        return Ok(None);
    };
    set_kind(&mut remaining, partition.kind);

    let deleted = if kind == partition.kind { deleted } else { 0 };
    total.add(Deletion { deleted, oldest_ms: oldest_ns.map(synod_events::millis) });
    Ok(Some(remaining))
}

impl Events {
    /// Deletes the events that a log query selects, in the applications that a caller may change.
    pub async fn delete(&self, caller: &Principal, request: Request) -> Result<Deletion, Error> {
        let request = Request { want: Want::default(), is_masked: false, ..request };
        let mut question = self.question(caller, Right::Write, request).await?;
        // A file outlives the retention of its oldest events.
        question.oldest_ns = i64::MIN;

        let work = Work::new(question.clone())?;
        if work.plan.query().is_metric() {
            return Err(Error::Invalid("a metric query selects no events to delete".into()));
        }

        let peers = self.0.cluster.peers();
        let answers = join_all(peers.iter().map(|peer| self.answers(peer))).await;
        if let Some((peer, _)) = peers.iter().zip(answers).find(|(_, answers)| !answers) {
            return Err(unavailable(format!(
                "nothing was deleted, because the node {} does not answer",
                peer.name
            )));
        }

        self.erase_quotes(&work, &peers).await?;

        let call = Call::DeleteRecent(question.clone());
        let replies =
            join_all(peers.iter().map(|peer| self.require::<(Deletion, Coverage)>(peer, &call)));
        let (own, replies) = tokio::join!(self.delete_recent(work.clone()), replies);

        let mut total = Deletion::default();
        let mut covered = Vec::new();
        for reply in [own].into_iter().chain(replies) {
            let (deletion, coverage) = reply?;
            total.add(deletion);
            covered.push(coverage);
        }

        let peer_with_bucket = peers.iter().zip(&covered[1..]).find(|(_, it)| it.has_bucket);
        match peer_with_bucket.filter(|_| !covered[0].has_bucket) {
            Some((peer, _)) => {
                total.add(self.require(peer, &Call::DeleteSealed(question, covered.clone())).await?)
            }
            None => total.add(self.delete_sealed(work, &covered).await?),
        }
        Ok(total)
    }

    pub(crate) async fn require<T: DeserializeOwned + Send + 'static>(
        &self,
        peer: &Peer,
        call: &Call,
    ) -> Result<T, Error> {
        self.ask(peer, call).await.unwrap_or_else(|reason| {
            Err(Error::InDoubt(format!(
                "some of the events may be deleted, but the node {} does not answer: repeat this when it is back ({reason})",
                peer.name
            )))
        })
    }

    /// Deletes from this member's files, and from their copies in the object store.
    pub(crate) async fn delete_recent(
        &self,
        work: Arc<Work>,
    ) -> Result<(Deletion, Coverage), Error> {
        let failed = |e: std::io::Error| Error::InDoubt(format!("cannot delete all events: {e}"));

        let deletion = self.run_blocking(move |events| {
            let store = &events.0.store;
            events.close_errors(Duration::ZERO)?;
            store.seal_older_than(Duration::ZERO, synod_clock::now_ms()).map_err(failed)?;

            let mut total = Deletion::default();
            let is_wanted = |name: &FileName| may_have_matches(&work, name);
            store.rewrite(is_wanted, |blocks| edit(&work, blocks, &mut total)).map_err(failed)?;
            Ok(total)
        });
        let deletion = deletion.await?;
        self.upload(true).await.map_err(failed)?;

        // Taken last, so that it leaves out a file that was dropped before its turn.
        Ok((deletion, self.coverage(&self.0.store.snapshot(|_| true))))
    }

    /// Deletes from the files that only the object store has.
    pub(crate) async fn delete_sealed(
        &self,
        work: Arc<Work>,
        covered: &[Coverage],
    ) -> Result<Deletion, Error> {
        let failed = |e: std::io::Error| Error::InDoubt(format!("cannot delete all events: {e}"));
        let mut total = Deletion::default();
        let Some(bucket) = self.bucket() else { return Ok(total) };

        bucket.catch_up().await.map_err(failed)?;
        let listing = Listing::new(bucket.list(String::new()).await.map_err(failed)?);
        if crate::archive::has_segments(&listing) {
            return Err(unavailable("the log archive is still being converted: repeat this later"));
        }

        for key in listing.obsolete {
            bucket.delete(key).await.map_err(failed)?;
        }
        for (name, _) in listing.files {
            if !may_have_matches(&work, &name) || covered.iter().any(|it| it.includes(&name)) {
                continue;
            }

            let file = bucket.get(name.key()).await.map_err(failed)?;
            let work = work.clone();
            let edited = self.run_blocking(move |_| {
                let mut deletion = Deletion::default();
                let remaining = edit(&work, synod_event_store::decode(file)?, &mut deletion)?;
                let file = remaining.map(|blocks| synod_event_store::encode(&blocks)).transpose();
                Ok(file.map_err(failed)?.map(|file| (file, deletion)))
            });

            if let Some((file, deletion)) = edited.await? {
                let revised = FileName { revision: name.revision + 1, ..name.clone() };
                bucket.put(revised.key(), file.into()).await.map_err(failed)?;
                bucket.delete(name.key()).await.map_err(failed)?;
                total.add(deletion);
            }
        }
        Ok(total)
    }
}
