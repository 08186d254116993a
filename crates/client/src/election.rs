//! Leader election: candidates, leaders and observers.

use crate::backoff::jittered;
use crate::lock::Acquisitions;
use crate::{Client, Error, Sequencer, Session};
use bytes::Bytes;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::election_client::ElectionClient;
use synod_kv_coordination::{CandidateRecord, preempting_candidate};
use tokio::runtime::Handle;
use tonic::{Code, Status, Streaming};

/// Delay before retrying on another endpoint.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A candidate's election parameters.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Candidacy {
    /// The highest priority wins; ties go to the longest-standing candidate.
    pub priority: i64,
    /// Marks the candidate as temporarily ineligible.
    pub failing: bool,
    /// Whether to preempt a current leader with a lower priority.
    pub preempts: bool,
    /// Human-readable name; defaults to the session's name if empty.
    pub owner: String,
    /// Value shown to observers while this candidate leads.
    pub value: Bytes,
}

/// A candidate in an election.
pub struct Candidate<'a> {
    session: &'a Session,
    name: String,
    candidacy: Mutex<Candidacy>,
    withdrawn: bool,
    runtime: Handle,
}

/// The reason a leader must stop.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Stop {
    /// The session's deadline is near. Work must finish by then, because another candidate may lead
    /// afterwards.
    Deadline,
    /// Leadership was revoked although the session is alive: someone resigned with its sequencer or
    /// deleted its key. Another candidate may already lead.
    Deposed,
    /// The named higher-priority candidate is preempting the leader, which should resign.
    Outranked(String),
}

impl<'a> Candidate<'a> {
    pub(crate) async fn stand(
        session: &'a Session,
        name: &str,
        candidacy: Candidacy,
    ) -> Result<Candidate<'a>, Error> {
        let name = name.to_owned();
        let candidacy = Mutex::new(candidacy);
        let runtime = Handle::current();
        let candidate = Candidate { session, name, candidacy, withdrawn: false, runtime };
        candidate.publish_candidacy().await?;
        Ok(candidate)
    }

    fn candidacy(&self) -> MutexGuard<'_, Candidacy> {
        self.candidacy.lock().unwrap_or_else(|e| e.into_inner())
    }

    async fn publish_candidacy(&self) -> Result<(), Error> {
        let c = self.candidacy().clone();
        let stand = v1::ElectionStandRequest {
            name: self.name.clone().into(),
            session: self.session.id(),
            priority: c.priority,
            failing: c.failing,
            preempts: c.preempts,
            owner: c.owner,
        };
        let stand = |channel| {
            let stand = stand.clone();
            async move { ElectionClient::new(channel).stand(stand).await }
        };
        self.session.client().call_with_retry(stand).await.map(drop)
    }

    /// Sets whether the candidate is ineligible, before or during a campaign. A failing leader
    /// should resign instead.
    pub async fn set_failing(&self, failing: bool) -> Result<(), Error> {
        self.candidacy().failing = failing;
        self.publish_candidacy().await
    }

    /// Waits until this candidate is the leader, registering it again if it had resigned. If the
    /// future is dropped, the candidacy remains, and others wait until it campaigns again or
    /// withdraws. Like [`Session::lock_with`], succeeds only while the session is safe.
    pub async fn campaign(&self) -> Result<Leadership<'a>, Error> {
        self.publish_candidacy().await?;
        let session = self.session;
        let client = self.session.client();
        let acquisitions = session.acquisitions();
        let value = self.candidacy().value.clone();
        let request = v1::ElectionCampaignRequest {
            name: self.name.clone().into(),
            session: session.id(),
            value: value.clone(),
            attempt: acquisitions.next(),
        };
        // Leadership is a lock, so a campaign with an unknown outcome is cleaned up like one.
        let mut guard = acquisitions.guard(
            client,
            v1::LockAcquireRequest {
                name: request.name.clone(),
                session: request.session,
                attempt: request.attempt,
                value,
                ..Default::default()
            },
        );
        let outcome = tokio::select! {
            won = campaign_with_retry(client, acquisitions, request) => won,
            () = session.over() => Err(Error::SessionOver),
        };
        guard.disarm();
        let invalid_sequencer = |e| Error::Refused(Status::internal(format!("{e}")));
        let sequencer = outcome?.parse::<Sequencer>().map_err(invalid_sequencer)?;
        let name = self.name.clone();
        let runtime = self.runtime.clone();
        let leadership = Leadership { session, name, sequencer, is_leader: true, runtime };
        // On failure, dropping `leadership` resigns in the background.
        session.wait_until_safe().await.then_some(leadership).ok_or(Error::SessionOver)
    }

    /// Withdraws the candidacy. A dropped candidate withdraws in the background instead, so its
    /// session must not join the same election again.
    pub async fn withdraw(mut self) -> Result<(), Error> {
        let done = withdraw(self.session.client(), &self.name, self.session.id()).await;
        self.withdrawn = !matches!(done, Err(Error::Unavailable(_)));
        done
    }
}

impl Drop for Candidate<'_> {
    fn drop(&mut self) {
        if !self.withdrawn {
            let client = self.session.client().clone();
            let id = self.session.id();
            let name = std::mem::take(&mut self.name);
            // If this fails, the candidacy ends with the session.
            self.runtime
                .spawn(synod_task::boxed(async move { withdraw(&client, &name, id).await }));
        }
    }
}

/// Retries until a server gives a definite answer, and returns the sequencer. The attempt number
/// lets a retry find its own queue entry.
async fn campaign_with_retry(
    client: &Client,
    acquisitions: &Acquisitions,
    request: v1::ElectionCampaignRequest,
) -> Result<String, Error> {
    loop {
        let (number, channel) = client.endpoints.current();
        let cleanups_before = acquisitions.cleanup_count();
        let mut elections = ElectionClient::new(channel);
        match client.await_or_failover(number, elections.campaign(request.clone())).await {
            Ok(response) => return Ok(response.into_inner().sequencer),
            Err(Error::Unavailable(_)) => tokio::time::sleep(jittered(RETRY_DELAY)).await,
            // The entry may belong to a call that was just cancelled.
            Err(Error::Refused(s)) if s.code() == Code::AlreadyExists => {
                if !acquisitions.wait_for_cleanups(cleanups_before).await {
                    return Err(Error::Refused(s));
                }
            }
            Err(e) => return Err(e),
        }
    }
}

async fn withdraw(client: &Client, name: &str, session: i64) -> Result<(), Error> {
    let withdraw = |channel| {
        let withdraw = v1::ElectionWithdrawRequest { name: name.to_owned().into(), session };
        async move { ElectionClient::new(channel).withdraw(withdraw).await }
    };
    client.call_with_retry(withdraw).await.map(drop)
}

/// Leadership of an election, held while the session is safe and until it is resigned. Use its
/// [`Sequencer`] for fencing. Dropping it resigns in the background.
pub struct Leadership<'a> {
    session: &'a Session,
    name: String,
    sequencer: Sequencer,
    is_leader: bool,
    runtime: Handle,
}

impl Leadership<'_> {
    /// Returns the sequencer that proves leadership.
    pub fn sequencer(&self) -> &Sequencer {
        &self.sequencer
    }

    /// Returns the fencing token, which is greater than that of every earlier leader.
    pub fn token(&self) -> i64 {
        self.sequencer.token
    }

    /// Updates the value shown to observers. Returns [`Error::Stale`] if leadership was lost.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        let sequencer = self.sequencer.to_string();
        let value = value.into();
        let proclaim = |channel| {
            let sequencer = sequencer.clone();
            let value = value.clone();
            let proclaim = v1::ElectionProclaimRequest { sequencer, value };
            async move { ElectionClient::new(channel).proclaim(proclaim).await }
        };
        self.session.client().call_with_retry(proclaim).await.map(drop)
    }

    /// Waits until the leader must stop, and returns the reason: less than `margin` remains before
    /// the session's deadline, leadership was revoked, or a better candidate is preempting it.
    pub async fn must_stop(&self, margin: Duration) -> Stop {
        tokio::select! {
            () = self.session.closer_than(margin) => Stop::Deadline,
            () = self.session.client().lost(&self.sequencer) => Stop::Deposed,
            owner = self.wait_outranked() => Stop::Outranked(owner),
        }
    }

    async fn wait_outranked(&self) -> String {
        loop {
            let mut observer = self.session.client().observe(&self.name);
            while let Ok(leadership) = observer.next().await {
                let candidates: Vec<_> = leadership.candidates.into_iter().map(candidate).collect();
                if let Some(better) = preempting_candidate(&candidates, self.session.id()) {
                    return better.record.owner.clone();
                }
            }
            tokio::time::sleep(jittered(RETRY_DELAY)).await;
        }
    }

    /// Resigns and withdraws the candidacy. Returns [`Error::Stale`] if leadership was already
    /// lost.
    pub async fn resign(mut self) -> Result<(), Error> {
        let resigned = resign(self.session.client(), &self.sequencer).await;
        // If unavailable, `Drop` retries in the background.
        self.is_leader = matches!(resigned, Err(Error::Unavailable(_)));
        resigned
    }
}

/// Converts a candidate for [`synod_kv_coordination`]. Candidates arrive already ordered.
fn candidate(c: v1::ElectionCandidate) -> synod_kv_coordination::Candidate {
    let record = CandidateRecord {
        owner: c.owner,
        priority: c.priority,
        healthy: !c.failing,
        preempts: c.preempts,
        since_ms: c.since_ms,
    };
    synod_kv_coordination::Candidate { session: c.session, since: 0, record }
}

impl Drop for Leadership<'_> {
    fn drop(&mut self) {
        if self.is_leader {
            let client = self.session.client().clone();
            let s = self.sequencer.clone();
            // If this fails, leadership ends with the session.
            self.runtime.spawn(synod_task::boxed(async move { resign(&client, &s).await }));
        }
    }
}

async fn resign(client: &Client, sequencer: &Sequencer) -> Result<(), Error> {
    let sequencer = sequencer.to_string();
    let mut tries = 0;
    loop {
        tries += 1;
        let (number, channel) = client.endpoints.current();
        let resign = v1::ElectionResignRequest { sequencer: sequencer.clone() };
        let done = ElectionClient::new(channel).resign(resign).await;
        match client.record_outcome(number, done) {
            Ok(_) => return Ok(()),
            // An earlier attempt may have succeeded.
            Err(Error::Stale(_)) if tries > 1 => return Ok(()),
            Err(Error::Unavailable(e)) if tries > 2 * client.endpoints.count() => {
                return Err(Error::Unavailable(e));
            }
            Err(Error::Unavailable(_)) => tokio::time::sleep(jittered(RETRY_DELAY)).await,
            Err(e) => return Err(e),
        }
    }
}

/// A watch on an election.
pub struct Observer {
    client: Client,
    name: String,
    /// Endpoint index and its response stream.
    stream: Option<(usize, Streaming<v1::ElectionObserveResponse>)>,
}

impl Observer {
    /// Returns the leader and candidates: first the current state, then each change. Calling it
    /// again after an error resumes on another member.
    pub async fn next(&mut self) -> Result<v1::ElectionObserveResponse, Error> {
        let (number, mut stream) = match self.stream.take() {
            Some(open) => open,
            None => {
                let (number, channel) = self.client.endpoints.current();
                let request = v1::ElectionObserveRequest { name: self.name.clone().into() };
                let opened = ElectionClient::new(channel).observe(request).await;
                (number, self.client.record_outcome(number, opened)?.into_inner())
            }
        };
        let seen = self.client.await_or_failover(number, stream.message()).await?;
        let seen = seen.ok_or_else(|| Error::Unavailable("the stream ended".into()))?;
        self.stream = Some((number, stream));
        Ok(seen)
    }
}

impl Client {
    /// Watches an election's leader and candidates.
    pub fn observe(&self, name: &str) -> Observer {
        Observer { client: self.clone(), name: name.into(), stream: None }
    }
}
