//! The claim to a piece of work that only one process may do: an operation, trials or a certificate's order.
//!
//! A claim is a key that ends with its session. Unlike a lock it has no queue, and it is taken in one
//! transaction with the record of its work. The holder writes only through the claim, so a holder that has
//! lost it changes nothing.

use crate::{Change, Client, Condition, Error, Session, SessionOptions};
use synod_task::BoxFuture;

/// The terms on which a claim is taken.
#[derive(Default)]
pub struct Terms {
    /// The claim's keys, none of which may exist.
    pub keys: Vec<String>,
    /// The value of the keys.
    pub holder: String,
    /// The session's TTL is the time after which others may take over from a dead holder.
    pub session: SessionOptions,
    /// The state from which the holder has concluded that the work is due.
    pub conditions: Vec<Condition>,
    /// Written together with the keys.
    pub changes: Vec<Change>,
}

/// A claim that was taken. If it is dropped, it ends after its TTL.
pub struct Claim {
    client: Client,
    session: Session,
    is_held: Vec<Condition>,
}

impl Claim {
    /// Takes a claim, unless somebody has it or a condition fails.
    pub fn take(client: &Client, terms: Terms) -> BoxFuture<'_, Result<Option<Claim>, Error>> {
        Box::pin(async move {
            let Terms { keys, holder, session, mut conditions, mut changes } = terms;
            let session = client.open_session(session).await?;
            for key in &keys {
                conditions.push(Condition::Created(key.clone(), 0));
                changes.push(Change::Put(key.clone(), holder.clone().into(), session.id()));
            }

            let written = client.write_if(conditions, changes, None).await;
            let Ok(Some(revision)) = written else {
                // This also frees the keys of a write that has succeeded without an answer.
                let _ = session.close().await;
                return written.map(|_| None);
            };

            let is_held = keys.into_iter().map(|key| Condition::Created(key, revision)).collect();
            Ok(Some(Claim { client: client.clone(), session, is_held }))
        })
    }

    /// Returns the session, which tells for how long the claim is safe.
    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Writes if the claim and the conditions still hold, and returns whether they did.
    pub async fn write_if(
        &self,
        mut conditions: Vec<Condition>,
        changes: Vec<Change>,
    ) -> Result<bool, Error> {
        conditions.extend_from_slice(&self.is_held);
        Ok(self.client.write_if(conditions, changes, None).await?.is_some())
    }

    /// Lets others take the claim at once.
    pub async fn release(self) -> Result<(), Error> {
        self.session.close().await
    }
}
