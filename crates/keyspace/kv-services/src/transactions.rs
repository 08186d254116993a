//! Cross-cell transactions: the I/O shell around [`TwoPhaseDriver`].

use crate::access::{Principal, is_checked, permit_txn, run_as};
use crate::disk_guard::txn_bytes;
use crate::sealing::writes_secret;
use crate::write::reject_reserved;
use crate::{Error, Keyspace, LOCKED_KEY_TIMEOUT, Result, lock_backoff};
use std::collections::BTreeMap;
use std::time::Instant;
use synod_kv_replica::{RequestFailure, WriteRequest};
use synod_kv_runtime::{MemberHandle, RequestError};
use synod_kv_state::{
    AuthError, Command, Error as StateError, FIRST_CELL, TwoPhaseStep, TxnId, TxnRequest, TxnResult,
};
use synod_kv_twophase::{
    CellRead, CommittedTxn, DriverStep, ProposalResult, TwoPhaseDriver, TxnFailure, TxnPlan,
    is_consistent,
};
use tokio::sync::oneshot;

/// The coordinator cell's time limit for a commit, in milliseconds of its lease clock.
const COMMIT_TIMEOUT_MS: u64 = 10_000;
/// Permissions have changed since the transaction was authorized.
const STALE: StateError = StateError::Users(AuthError::Stale);
/// The number of optimistic attempts before a read-only transaction takes locks.
const OPTIMISTIC_READS_MAX: usize = 4;

/// Proposes a command in one cell.
pub(crate) async fn propose(handle: &MemberHandle, command: &Command) -> ProposalResult {
    match handle.propose(WriteRequest::Command(command.encode())).await {
        Ok((outcome, ..)) => ProposalResult::Applied(outcome),
        Err(RequestError::Failed(RequestFailure::State(reason))) => {
            ProposalResult::Rejected(reason)
        }
        Err(RequestError::Failed(RequestFailure::Rejected(_) | RequestFailure::TimedOut)) => {
            ProposalResult::Lost
        }
        Err(RequestError::Failed(RequestFailure::Unknown) | RequestError::Stopped) => {
            ProposalResult::Unknown
        }
    }
}

/// Runs a transaction atomically in the cells of its plan (see [`synod_kv_twophase::split`]).
pub async fn run(cell: &Keyspace, txn: &TxnRequest, mut plan: TxnPlan) -> Result<TxnResult> {
    authorize_plan(cell, txn, &plan)?;
    txn.success.iter().chain(&txn.failure).try_for_each(reject_reserved)?;
    cell.disk_guard().admit(|| txn_bytes(txn))?;
    if txn.success.iter().chain(&txn.failure).any(writes_secret) {
        cell.barrier().await?;
        plan.parts.values_mut().try_for_each(|part| cell.sealer().seal_txn(part))?;
    }
    let read = if txn.is_read_only() { read_optimistic(cell, &plan).await? } else { None };
    let CommittedTxn { succeeded, responses } = match read {
        Some(done) => done,
        None => run_two_phase(cell, txn, plan).await?,
    };
    Ok(TxnResult { succeeded, responses })
}

/// Authorizes the whole transaction. Returns the user revision of the check, or `None` if users
/// were never configured.
fn authorize_plan(cell: &Keyspace, txn: &TxnRequest, plan: &TxnPlan) -> Result<Option<u64>> {
    let users = cell.users();
    if is_checked(&users) {
        permit_txn(&users, txn)?;
        for (number, part) in &plan.parts {
            match number {
                &FIRST_CELL => cell.permit_leases(part)?,
                number => cell.for_cell(*number)?.permit_leases(part)?,
            }
        }
    }
    Ok(users.was_modified().then_some(users.revision))
}

/// Runs two-phase commit. The driver keeps notifying participants after the client has its response
/// or disconnects.
async fn run_two_phase(cell: &Keyspace, txn: &TxnRequest, plan: TxnPlan) -> Result<CommittedTxn> {
    let started = Instant::now();
    loop {
        let auth_revision = authorize_plan(cell, txn, &plan)?;
        let coordinator = cell.handle_of(plan.coordinator())?;
        let random_u64 = || getrandom::u64().map_err(|e| Error::Internal(e.to_string()));
        let id = TxnId(u128::from(random_u64()?) << 64 | u128::from(random_u64()?));
        let deadline = coordinator.lease_clock() + COMMIT_TIMEOUT_MS;
        let driver = TwoPhaseDriver::new(id, deadline, plan.clone());
        let (tx, rx) = oneshot::channel();
        let driving = drive(cell.clone(), driver, auth_revision, started, tx);
        synod_task::spawn(run_as(Principal::Member, driving));
        let failed = |reason| Err(Error::Cell(RequestError::Failed(reason)));
        return match rx.await.unwrap_or(Err(TxnFailure::Unknown)) {
            Ok(done) => Ok(done),
            Err(TxnFailure::AbortedByRecovery) if started.elapsed() < LOCKED_KEY_TIMEOUT => {
                continue;
            }
            // Users have changed, so authorize again.
            Err(TxnFailure::Rejected(STALE)) if started.elapsed() < LOCKED_KEY_TIMEOUT => {
                cell.barrier().await?;
                continue;
            }
            Err(TxnFailure::Rejected(reason)) => Err(reason.into()),
            Err(TxnFailure::Locked) => Err(StateError::Locked.into()),
            Err(TxnFailure::TimedOut | TxnFailure::AbortedByRecovery) => {
                failed(RequestFailure::TimedOut)
            }
            Err(TxnFailure::Unknown) => failed(RequestFailure::Unknown),
        };
    }
}

async fn read_cell(cell: &Keyspace, part: &TxnRequest) -> Result<CellRead> {
    cell.barrier().await?;
    let published = cell.wait_until_readable(|parts| parts.blocks_txn(part)).await?;
    let part = part.clone();
    Ok(cell.run_blocking(move || CellRead::read(&published, &part)).await???)
}

async fn read_all_cells(cell: &Keyspace, plan: &TxnPlan) -> Result<BTreeMap<u32, CellRead>> {
    let reads = plan.parts.iter().map(|(number, part)| async {
        let cell = if *number == FIRST_CELL { cell.clone() } else { cell.for_cell(*number)? };
        Ok((*number, read_cell(&cell, part).await?))
    });
    futures_util::future::try_join_all(reads).await.map(|reads| reads.into_iter().collect())
}

/// Runs a read-only transaction without locks. Returns `None` if concurrent writes prevent a
/// consistent read.
async fn read_optimistic(cell: &Keyspace, plan: &TxnPlan) -> Result<Option<CommittedTxn>> {
    let mut previous = read_all_cells(cell, plan).await?;
    for _ in 0..OPTIMISTIC_READS_MAX {
        let current = read_all_cells(cell, plan).await?;
        if is_consistent(plan, &previous, &current) {
            return Ok(synod_kv_twophase::combine_reads(plan, previous));
        }
        previous = current;
    }
    Ok(None)
}

/// Wraps the prepare and decide steps, so that they fail if users have changed since authorization.
fn with_auth_check(step: Command, auth_revision: Option<u64>) -> Command {
    let needs_check =
        matches!(step, Command::TwoPhase(TwoPhaseStep::Prepare(_) | TwoPhaseStep::Decide { .. }));
    match auth_revision.filter(|_| needs_check) {
        Some(revision) => Command::Checked { revision, command: Box::new(step) },
        None => step,
    }
}

async fn drive(
    cell: Keyspace,
    mut driver: TwoPhaseDriver,
    auth_revision: Option<u64>,
    started: Instant,
    reply: oneshot::Sender<Result<CommittedTxn, TxnFailure>>,
) {
    let mut reply = Some(reply);
    let mut results = Vec::new();
    loop {
        match driver.next(std::mem::take(&mut results), started.elapsed() > LOCKED_KEY_TIMEOUT) {
            DriverStep::Propose(commands) => {
                let commits = commands.into_iter().map(|(number, command)| {
                    let handle = cell.handle_of(number);
                    async move {
                        match handle {
                            Ok(handle) => {
                                propose(&handle, &with_auth_check(command, auth_revision)).await
                            }
                            Err(_) => ProposalResult::Lost,
                        }
                    }
                });
                results = futures_util::future::join_all(commits).await;
            }
            DriverStep::Wait => tokio::time::sleep(lock_backoff(started.elapsed())).await,
            DriverStep::Respond(result) => {
                if let Some(reply) = reply.take() {
                    // The caller may have disconnected.
                    let _ = reply.send(result);
                }
            }
            DriverStep::End => return,
        }
    }
}
