//! Creates, renews and ends sessions, and runs the background work that they need.

use crate::error::{Error, Result};
use crate::kv_store::{State, Store, get, size};
use crate::layout::{self, Entry};
use crate::limits::{SESSIONS_MAX, USER_SESSIONS_MAX};
use crate::permissions::Client;
use crate::session::{self, HeldKeys, Session, SessionRecord};
use std::time::{Duration, Instant};
use synod_kv_services::lease;
use synod_kv_state::{AuthStore, Command};

const KEYS_PER_SESSION: usize = 3;
/// A node that has not renewed its sessions' leases for this long fails `serfHealth`.
const NODE_TIMEOUT: Duration = Duration::from_secs(20);
const NODE_RENEWAL_INTERVAL: Duration = Duration::from_secs(4);
/// The keys and bytes that one transaction frees when a session ends.
const END_BATCH_KEYS: usize = 500;
const END_BATCH_BYTES: usize = 1 << 20;
/// How long a follower leaves dead sessions to the leader, which may not serve this API.
const FOLLOWER_PAUSE: Duration = Duration::from_millis(200);
/// The pause between two searches for dead sessions.
const SWEEP_PAUSE: Duration = Duration::from_millis(50);
const RETRY_PAUSE: Duration = Duration::from_secs(1);

fn random_id() -> Result<String> {
    let mut bits = [0; 16];
    getrandom::fill(&mut bits)
        .map_err(|reason| Error::Rejected(format!("no entropy: {reason}")))?;
    Ok(layout::uuid(u128::from_be_bytes(bits)))
}

fn load(state: &State, id: &str) -> Result<Option<Session>> {
    if !layout::is_session_id(id) {
        return Ok(None);
    }
    let pairs = state.page(&layout::session_range(id), KEYS_PER_SESSION, usize::MAX)?;
    Ok(session::decode(&pairs)?.pop())
}

/// Reads the first batch of the keys that a session has acquired.
fn held_keys(state: &State, id: &str) -> Result<HeldKeys> {
    let range = layout::held_range(id);
    let mut keys = HeldKeys { revision: state.revision(), ..HeldKeys::default() };
    let mut bytes = 0;
    for (position, pair) in state.page(&range, END_BATCH_KEYS + 1, usize::MAX)?.iter().enumerate() {
        if position == END_BATCH_KEYS || bytes >= END_BATCH_BYTES {
            keys.has_more = true;
            break;
        }
        let key =
            str::from_utf8(&pair.key[range.key.len()..]).map_err(|_| Error::corrupt(&pair.key))?;
        let entry = get(state, layout::entry_key(key))?.as_ref().map(Entry::decode).transpose()?;
        bytes += key.len() + entry.as_ref().map_or(0, |entry| entry.value.len());
        match entry {
            Some(entry) if entry.session == id => keys.entries.push(entry),
            _ => keys.lost.push(key.to_owned()),
        }
    }
    Ok(keys)
}

impl Store {
    /// Grants a lease that lasts at least this long. Returns 0 for no lifetime.
    async fn grant_lease(&self, lifetime: Option<Duration>) -> Result<i64> {
        let Some(lifetime) = lifetime else { return Ok(0) };
        Ok(lease::grant(&self.keyspace, 0, lifetime.as_secs_f64().ceil() as i64).await?.id)
    }

    /// Returns all sessions.
    async fn sessions(&self) -> Result<Vec<Session>> {
        let pairs = self.read(&self.state(), layout::all_sessions(), false).await?;
        self.keyspace
            .run_sized((pairs.len(), size(&pairs)), move || session::decode(&pairs))
            .await?
    }

    /// Refuses a new session if the cluster or the client's user has too many.
    async fn check_session_limits(&self, client: &Client) -> Result<()> {
        let count = self.count(&self.state(), layout::all_sessions(), 0).await? / KEYS_PER_SESSION;
        if count >= SESSIONS_MAX {
            return Err(Error::Busy(format!(
                "the cluster has reached its limit of {SESSIONS_MAX} sessions"
            )));
        }
        if count >= USER_SESSIONS_MAX && !client.is_root(&self.keyspace.users()) {
            let sessions = self.sessions().await?;
            let owner = client.owner();
            if sessions.iter().filter(|session| session.record.owner == owner).count()
                >= USER_SESSIONS_MAX
            {
                return Err(Error::Busy(format!(
                    "this user has reached the limit of {USER_SESSIONS_MAX} sessions"
                )));
            }
        }
        Ok(())
    }

    /// Creates a session, and returns its ID. With `in_catalog`, its node and its checks must exist
    /// in the catalog.
    pub async fn create_session(
        &self,
        client: &Client,
        record: SessionRecord,
        in_catalog: bool,
    ) -> Result<String> {
        let permit = |users: &AuthStore| client.permit_new_session(users);
        permit(&self.keyspace.users())?;
        self.check_session_limits(client).await?;
        if in_catalog {
            // Validate first: a rejected session would leave its leases behind until they expire.
            self.keyspace.barrier().await?;
            record.check_node(self.load_catalog().await?.node(&record.node))?;
        }
        let id = random_id()?;
        let lifetime = record.lifetime()?;
        let leases = tokio::try_join!(
            self.grant_lease(lifetime),
            self.grant_lease(record.checks_node.then_some(NODE_TIMEOUT))
        )?;
        let record = SessionRecord { owner: client.owner(), ..record };
        let txn = session::create_txn(&id, &record, self.keyspace.handle().id().0, leases);
        if in_catalog {
            // Commit it as a change to the node, so that it conflicts with a concurrent check
            // failure.
            self.update_node(
                &record.node,
                |users, _| permit(users),
                |node| record.check_node(node.as_ref()).map(|()| txn.success.clone()),
            )
            .await?;
        } else {
            self.commit(txn, permit).await?.ok_or_else(Error::conflict)?;
        }
        Ok(id)
    }

    /// Returns the IDs of the node's sessions that end when `checks` fail or the node is removed.
    pub async fn invalidated_sessions(
        &self,
        node: &str,
        checks: &[&str],
        is_node_removed: bool,
    ) -> Result<Vec<String>> {
        if checks.is_empty() && !is_node_removed {
            return Ok(Vec::new());
        }
        let mut sessions = self.sessions().await?;
        sessions.retain(|Session { record, .. }| {
            record.node == node
                && (is_node_removed || record.checks().any(|id| checks.contains(&id)))
        });
        Ok(sessions.into_iter().map(|session| session.id).collect())
    }

    /// Reads a session after a barrier, and checks that the client may use it.
    async fn authorized_session(&self, client: &Client, id: &str) -> Result<Option<Session>> {
        self.keyspace.barrier().await?;
        let session = load(&self.state(), id)?;
        if let Some(session) = &session {
            client.permit_session(&self.keyspace.users(), &session.record)?;
        }
        Ok(session)
    }

    pub async fn renew_session(&self, client: &Client, id: &str) -> Result<Session> {
        let not_found = || Error::NoSession(id.to_owned());
        let session = self.authorized_session(client, id).await?;
        let session = session.filter(|session| session.is_alive).ok_or_else(not_found)?;
        if session.ttl_lease != 0 && lease::renew(&self.keyspace, session.ttl_lease).await? == 0 {
            return Err(not_found());
        }
        Ok(session)
    }

    pub async fn destroy_session(&self, client: &Client, id: &str) -> Result<()> {
        let Some(session) = self.authorized_session(client, id).await? else { return Ok(()) };
        self.end_session(id).await?;
        if session.ttl_lease != 0 {
            // The lease is empty now. If this fails, it simply expires.
            let _ = lease::revoke(&self.keyspace, session.ttl_lease).await;
        }
        Ok(())
    }

    /// Frees a session's keys and removes it. Returns `false` if another call removed it first.
    pub async fn end_session(&self, id: &str) -> Result<bool> {
        let mut started = Instant::now();
        loop {
            let state = self.state();
            let Some(session) = load(&state, id)? else { return Ok(false) };
            let keys = held_keys(&state, id)?;
            let delay = session.record.lock_delay();
            let is_delayed = !delay.is_zero() && !keys.entries.is_empty();
            let delay_lease = self.grant_lease(is_delayed.then_some(delay)).await?;
            let txn = session::end_txn(&session, &keys, delay_lease);
            if self.commit(txn, |_| Ok(())).await?.is_none() {
                self.back_off(started).await?;
                continue;
            }
            if is_delayed {
                // The delay counts from the release. If this fails, it counts from the grant.
                let _ = lease::renew(&self.keyspace, delay_lease).await;
            }
            if !keys.has_more {
                return Ok(true);
            }
            started = Instant::now();
        }
    }

    /// Ends the sessions that have lost a lease. Every node that serves the API runs this.
    pub async fn reap_sessions(&self) {
        loop {
            let revision = self.state().revision();
            let swept = self.sweep().await;
            if let Err(reason) = swept {
                tracing::warn!(error = %reason, "cannot end expired Consul sessions; retrying");
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            tokio::time::sleep(SWEEP_PAUSE).await;
            self.keyspace.wait_for_change(layout::all_sessions(), revision + 1, true).await;
            if !self.keyspace.handle().is_leader() {
                tokio::time::sleep(FOLLOWER_PAUSE).await;
            }
        }
    }

    async fn sweep(&self) -> Result<()> {
        let pairs = self.read(&self.state(), layout::all_sessions(), true).await?;
        let mut result = Ok(());
        for id in session::dead_ids(&pairs) {
            // A failure to end one session must not block the release of other sessions' locks.
            let ended = self.end_session(&id).await;
            match ended {
                Ok(true) => {
                    self.metrics.sessions_expired.inc();
                    let reason = "its TTL expired or its node failed";
                    tracing::info!(key = id, reason, "ended a Consul session");
                }
                Ok(false) => {}
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Keeps `serfHealth` passing for the sessions that this member created, including those from
    /// before a restart.
    pub async fn renew_node_leases(&self) {
        loop {
            let renewed = self.renew_node_leases_once().await;
            if let Err(reason) = &renewed {
                tracing::debug!(error = %reason, "cannot renew the leases of Consul sessions that depend on node health checks");
            }
            let pause = if renewed.is_ok() { NODE_RENEWAL_INTERVAL } else { RETRY_PAUSE };
            tokio::time::sleep(pause).await;
        }
    }

    async fn renew_node_leases_once(&self) -> Result<()> {
        let pairs = self.read(&self.state(), layout::all_sessions(), false).await?;
        let ids = session::node_leases(&pairs, self.keyspace.handle().id().0);
        if !ids.is_empty() {
            self.keyspace.commit(&Command::LeaseRenew { ids, clock: 0 }).await?;
        }
        Ok(())
    }
}
