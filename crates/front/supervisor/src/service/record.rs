//! Publishes an instance's record. It is created once per agent session and rewritten on every
//! change.

use super::{InstanceConfig, RETRY_DELAY};
use crate::CliResult;
use crate::words;
use synod_client::{Client, Error, InstanceRecord, Session};
use tokio::sync::watch;
use tonic::Code;

/// The outcome of a registration.
pub enum RegisterOutcome {
    /// The instance is registered.
    Done,
    /// The session ended first.
    Lost,
}

/// Registers the session as the configured instance. If the name is taken by a session that is no
/// longer renewed (a killed agent's, or this agent's previous one), waits for it to expire. Fails
/// if that session is alive, or if the service's instances use another mode.
pub async fn register(
    client: &Client,
    config: &InstanceConfig,
    session: &Session,
    previous_session: Option<i64>,
    record: &InstanceRecord,
) -> CliResult<RegisterOutcome> {
    let mut rival = RivalSession::default();
    let mut last_message = String::new();
    loop {
        let result = tokio::select! {
            done = client.register(&config.service, &config.instance, session.id(), record) => done,
            () = session.over() => return Ok(RegisterOutcome::Lost),
        };
        match result {
            Ok(()) => return Ok(RegisterOutcome::Done),
            Err(Error::SessionOver) => return Ok(RegisterOutcome::Lost),
            Err(Error::Taken(error)) => {
                let current = find_rival(client, config).await;
                let is_previous_session = current.map(|n| n.0) == previous_session;
                if rival.is_alive(current) && !is_previous_session {
                    return Err(error);
                }
                if !is_previous_session {
                    log_once(
                        config,
                        &mut last_message,
                        format!(
                            "is waiting for the registration of another instance with the same name to expire: {error}"
                        ),
                    );
                }
            }
            Err(e) => match permanent_error(&e) {
                Some(error) => return Err(error),
                None => log_once(config, &mut last_message, format!("is not registered yet: {e}")),
            },
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Logs a message unless it repeats the previous one.
fn log_once(config: &InstanceConfig, last_message: &mut String, message: String) {
    if message != *last_message {
        config.log(&message);
        *last_message = message;
    }
}

/// Returns a message if the error is permanent, so that retrying is pointless.
pub fn permanent_error(e: &Error) -> Option<String> {
    let Error::Refused(status) = e else { return None };
    match status.code() {
        Code::Unimplemented => Some("this server has no service registry: it is not Synod".into()),
        Code::FailedPrecondition | Code::InvalidArgument | Code::OutOfRange => Some(words(status)),
        _ => None,
    }
}

/// Observations of another session that has registered the same instance name.
#[derive(Default)]
struct RivalSession {
    /// The session's ID and expiry time.
    last_seen: Option<(i64, u64)>,
    renewals: u32,
}

impl RivalSession {
    /// Records an observation, and returns whether the session is provably alive. That takes two
    /// renewals, because one may have been in flight when its agent was killed.
    fn is_alive(&mut self, current: Option<(i64, u64)>) -> bool {
        match (self.last_seen, current) {
            (_, None) => return false,
            (Some((before, ends)), Some(n)) if before == n.0 => {
                self.renewals += u32::from(ends != n.1);
            }
            _ => self.renewals = 0,
        }
        self.last_seen = current;
        self.renewals >= 2
    }
}

/// Returns the ID and expiry time of the session that has this instance name, if known.
async fn find_rival(client: &Client, config: &InstanceConfig) -> Option<(i64, u64)> {
    let instances = client.instances(Some(&config.service)).await.ok()?;
    instances.iter().find(|i| i.instance == config.instance).map(|i| (i.session, i.ends_ms))
}

/// Writes the record on every change, until the session ends or the sender is dropped.
pub async fn publish(
    client: Client,
    (service, instance): (String, String),
    session: i64,
    mut record: watch::Receiver<InstanceRecord>,
) {
    while record.changed().await.is_ok() {
        loop {
            let value = record.borrow_and_update().clone();
            match client.register(&service, &instance, session, &value).await {
                Ok(()) => break,
                Err(Error::SessionOver) => return,
                // Retry on any error, because the cluster's record is stale until this succeeds.
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
            if record.has_changed().is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_renewal_does_not_prove_liveness() {
        let mut other = RivalSession::default();
        assert!(!other.is_alive(Some((1, 100))) && !other.is_alive(Some((1, 100))));
        // This renewal was in flight when the agent was killed; none follows it.
        assert!(!other.is_alive(Some((1, 200))) && !other.is_alive(None));
        assert!(!other.is_alive(Some((1, 200))) && other.is_alive(Some((1, 300))));
        // The count restarts for a different holder.
        assert!(!other.is_alive(Some((2, 400))) && !other.is_alive(Some((2, 500))));
        assert!(other.is_alive(Some((2, 600))));
    }

    #[test]
    fn permanent_errors_are_not_retried() {
        let refused = |code| permanent_error(&Error::Refused(tonic::Status::new(code, "why")));
        assert!(refused(Code::Unimplemented).is_some_and(|w| w.contains("not Synod")));
        assert_eq!(refused(Code::InvalidArgument).as_deref(), Some("why"));
        assert_eq!(refused(Code::OutOfRange).as_deref(), Some("why"));
        assert_eq!(refused(Code::Internal), None);
        assert_eq!(permanent_error(&Error::SessionOver), None);
    }
}
