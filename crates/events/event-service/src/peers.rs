//! What members ask of each other.

use crate::part::{CancelOnDrop, Coverage, Part, Question, Work};
use crate::{Events, Peer, lock};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;
use synod_events::{Deletion, Error};
use tokio::time::{sleep, timeout};

/// A scan may take minutes, so pings tell a busy member from a dead one.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for a member whose last call has failed, so that it does not hold up every query.
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(400);

#[derive(Serialize, Deserialize)]
pub(crate) enum Call {
    Ping,
    ScanRecent(Question),
    ScanSealed(Question, Vec<Coverage>, Part),
    EraseQuotes(crate::quotes::Quotes),
    DeleteRecent(Question),
    DeleteSealed(Question, Vec<Coverage>),
}

/// The members whose last call has failed.
#[derive(Default)]
pub(crate) struct Suspects(Mutex<BTreeSet<String>>);

/// The outer error says that the peer did not answer.
pub(crate) type Reply<T> = Result<Result<T, Error>, String>;

fn encode(value: &impl Serialize) -> Result<Bytes, Error> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|e| Error::Invalid(e.to_string()))
}

impl Events {
    pub(crate) async fn ask<T: DeserializeOwned + Send + 'static>(
        &self,
        peer: &Peer,
        call: &Call,
    ) -> Reply<T> {
        let body = encode(call).map_err(|e| e.to_string())?;
        let answer = tokio::select! {
            answer = self.0.cluster.call(peer, body) => answer,
            reason = self.wait_for_silence(peer) => Err(reason),
        };

        match &answer {
            Ok(_) => lock(&self.0.suspects.0).remove(&peer.name),
            Err(_) => lock(&self.0.suspects.0).insert(peer.name.clone()),
        };

        let answer = answer?;
        let decoded = synod_task::spawn_blocking(move || serde_json::from_slice(&answer)).await;
        decoded.map_err(|e| e.to_string())?.map_err(|e| e.to_string())
    }

    /// Returns when a peer fails a ping.
    async fn wait_for_silence(&self, peer: &Peer) -> String {
        let mut is_suspect = lock(&self.0.suspects.0).contains(&peer.name);
        loop {
            if !is_suspect {
                sleep(PING_INTERVAL).await;
            }

            let ping = self.0.cluster.call(peer, encode(&Call::Ping).unwrap_or_default());
            let patience = if is_suspect { SUSPECT_TIMEOUT } else { PING_TIMEOUT };
            match timeout(patience, ping).await {
                Ok(Ok(_)) => is_suspect = false,
                Ok(Err(reason)) => return reason,
                Err(elapsed) => return elapsed.to_string(),
            }
        }
    }

    pub(crate) async fn answers(&self, peer: &Peer) -> bool {
        let ping = self.0.cluster.call(peer, encode(&Call::Ping).unwrap_or_default());
        matches!(timeout(PING_TIMEOUT, ping).await, Ok(Ok(_)))
    }

    /// Pings the suspects with full patience, so that one on a slow link does not stay a suspect.
    pub(crate) async fn clear_suspects(&self) {
        let suspects = lock(&self.0.suspects.0).clone();
        if suspects.is_empty() {
            return;
        }

        let mut silent = BTreeSet::new();
        for peer in self.0.cluster.peers().into_iter().filter(|peer| suspects.contains(&peer.name))
        {
            if !self.answers(&peer).await {
                silent.insert(peer.name);
            }
        }
        lock(&self.0.suspects.0).retain(|name| silent.contains(name) || !suspects.contains(name));
    }

    /// Answers the body of a request to [`PEER_PATH`](crate::PEER_PATH). The caller has checked that
    /// it comes from a member.
    pub async fn answer_peer(&self, body: &[u8]) -> Result<Bytes, Error> {
        match serde_json::from_slice(body).map_err(|e| Error::Invalid(e.to_string()))? {
            Call::Ping => Ok(Bytes::new()),
            Call::ScanRecent(question) => {
                let work = CancelOnDrop(Work::new(question)?);
                self.reply(self.scan_recent(&work.0).await).await
            }
            Call::ScanSealed(question, covered, part) => {
                let work = CancelOnDrop(Work::new(question)?);
                self.reply(self.scan_sealed(&work.0, &covered, part).await).await
            }
            Call::EraseQuotes(quotes) => self.reply(self.erase_quotes_here(&quotes).await).await,
            Call::DeleteRecent(question) => {
                self.reply::<(Deletion, Coverage)>(self.delete_recent(Work::new(question)?).await)
                    .await
            }
            Call::DeleteSealed(question, covered) => {
                self.reply(self.delete_sealed(Work::new(question)?, &covered).await).await
            }
        }
    }

    async fn reply<T: Serialize + Send + 'static>(
        &self,
        result: Result<T, Error>,
    ) -> Result<Bytes, Error> {
        self.run_blocking(move |_| encode(&result)).await
    }
}
