//! Cross-cell transactions: the I/O shell around [`Driver`].

use crate::access::{Who, on_behalf, permit_txn};
use crate::sealing::writes_secret;
use crate::write::leave_reserved_alone;
use crate::{Error, Keyspace, LOCKED_WITHIN, Result, pause};
use std::collections::BTreeMap;
use std::time::Instant;
use synod_cell::{Failure, Work};
use synod_host::{Handle, RequestError};
use synod_mvcc::{
    Command, Error as StateError, FIRST_CELL, PartStep, TxnId, TxnRequest, TxnResult, UsersError,
};
use synod_txn::{Answered, Done, Driver, Plan, Seen, Step, Why, was_at_once};
use tokio::sync::oneshot;

/// The coordinator cell's time limit for a commit, in milliseconds of its lease clock.
const UNTIL_MS: u64 = 10_000;
/// Permissions have changed since the transaction was authorized.
const STALE: StateError = StateError::Users(UsersError::Stale);
/// The number of optimistic attempts before a read-only transaction takes locks.
const READ_TRIES: usize = 4;

/// Proposes a command in one cell.
pub(crate) async fn propose(handle: &Handle, command: &Command) -> Answered {
    match handle.propose(Work::Command(command.encode())).await {
        Ok((outcome, ..)) => Answered::Done(outcome),
        Err(RequestError::Failed(Failure::State(why))) => Answered::Refused(why),
        Err(RequestError::Failed(Failure::Refused(_) | Failure::TimedOut)) => Answered::Lost,
        Err(RequestError::Failed(Failure::Unknown) | RequestError::Stopped) => Answered::Unknown,
    }
}

/// Runs a transaction atomically in the cells of its plan (see [`synod_txn::split`]).
pub async fn run(cell: &Keyspace, txn: &TxnRequest, mut plan: Plan) -> Result<TxnResult> {
    permit_over(cell, txn, &plan)?;
    txn.success.iter().chain(&txn.failure).try_for_each(leave_reserved_alone)?;
    if txn.success.iter().chain(&txn.failure).any(writes_secret) {
        cell.barrier().await?;
        plan.parts.values_mut().try_for_each(|part| cell.sealer().seal_txn(part))?;
    }
    let read = if txn.only_reads() { read_over(cell, &plan).await? } else { None };
    let Done { succeeded, responses } = match read {
        Some(done) => done,
        None => run_over(cell, txn, plan).await?,
    };
    Ok(TxnResult { succeeded, responses })
}

/// Authorizes the whole transaction. Returns the user revision of the check, or `None` if users
/// were never configured.
fn permit_over(cell: &Keyspace, txn: &TxnRequest, plan: &Plan) -> Result<Option<u64>> {
    let users = cell.users();
    if users.enabled {
        permit_txn(&users, txn)?;
        for (number, part) in &plan.parts {
            match number {
                &FIRST_CELL => cell.permit_leases(part)?,
                number => cell.of_cell(*number)?.permit_leases(part)?,
            }
        }
    }
    Ok(users.were_changed().then_some(users.revision))
}

/// Runs two-phase commit. The driver keeps notifying participants after the client has its response
/// or disconnects.
async fn run_over(cell: &Keyspace, txn: &TxnRequest, plan: Plan) -> Result<Done> {
    let begun = Instant::now();
    loop {
        let allowed_at = permit_over(cell, txn, &plan)?;
        let home = cell.handle_of(plan.home())?;
        let number = || getrandom::u64().map_err(|e| Error::Internal(e.to_string()));
        let id = TxnId(u128::from(number()?) << 64 | u128::from(number()?));
        let until = home.lease_clock() + UNTIL_MS;
        let driver = Driver::new(id, until, plan.clone());
        let (tx, rx) = oneshot::channel();
        let driving = drive(cell.clone(), driver, allowed_at, begun, tx);
        tokio::spawn(on_behalf(Who::Member, driving));
        let failed = |why| Err(Error::Cell(RequestError::Failed(why)));
        return match rx.await.unwrap_or(Err(Why::Unknown)) {
            Ok(done) => Ok(done),
            Err(Why::Overtaken) if begun.elapsed() < LOCKED_WITHIN => continue,
            // Users have changed, so authorize again.
            Err(Why::Refused(STALE)) if begun.elapsed() < LOCKED_WITHIN => {
                cell.barrier().await?;
                continue;
            }
            Err(Why::Refused(why)) => Err(why.into()),
            Err(Why::Locked) => Err(StateError::Locked.into()),
            Err(Why::TimedOut | Why::Overtaken) => failed(Failure::TimedOut),
            Err(Why::Unknown) => failed(Failure::Unknown),
        };
    }
}

async fn look(cell: &Keyspace, part: &TxnRequest) -> Result<Seen> {
    cell.barrier().await?;
    let published = cell.until_readable(|parts| parts.bars_txn(part)).await?;
    let part = part.clone();
    Ok(cell.beside(move || Seen::look(&published, &part)).await???)
}

async fn look_at_all(cell: &Keyspace, plan: &Plan) -> Result<BTreeMap<u32, Seen>> {
    let all = plan.parts.iter().map(|(number, part)| async {
        let cell = if *number == FIRST_CELL { cell.clone() } else { cell.of_cell(*number)? };
        Ok((*number, look(&cell, part).await?))
    });
    futures_util::future::try_join_all(all).await.map(|all| all.into_iter().collect())
}

/// Runs a read-only transaction without locks. Returns `None` if concurrent writes prevent a
/// consistent read.
async fn read_over(cell: &Keyspace, plan: &Plan) -> Result<Option<Done>> {
    let mut before = look_at_all(cell, plan).await?;
    for _ in 0..READ_TRIES {
        let now = look_at_all(cell, plan).await?;
        if was_at_once(plan, &before, &now) {
            return Ok(synod_txn::answer(plan, before));
        }
        before = now;
    }
    Ok(None)
}

/// Wraps the prepare and decide steps, so that they fail if users have changed since authorization.
fn checked(step: Command, allowed_at: Option<u64>) -> Command {
    let decides = matches!(step, Command::Part(PartStep::Prepare(_) | PartStep::Decide { .. }));
    match allowed_at.filter(|_| decides) {
        Some(revision) => Command::Checked { revision, command: Box::new(step) },
        None => step,
    }
}

async fn drive(
    cell: Keyspace,
    mut driver: Driver,
    allowed_at: Option<u64>,
    begun: Instant,
    answer: oneshot::Sender<Result<Done, Why>>,
) {
    let (mut answer, mut answers) = (Some(answer), Vec::new());
    loop {
        match driver.next(std::mem::take(&mut answers), begun.elapsed() > LOCKED_WITHIN) {
            Step::Propose(commands) => {
                let all = commands.into_iter().map(|(number, command)| {
                    let handle = cell.handle_of(number);
                    async move {
                        match handle {
                            Ok(handle) => propose(&handle, &checked(command, allowed_at)).await,
                            Err(_) => Answered::Lost,
                        }
                    }
                });
                answers = futures_util::future::join_all(all).await;
            }
            Step::Wait => tokio::time::sleep(pause(begun.elapsed())).await,
            Step::Answer(result) => {
                if let Some(answer) = answer.take() {
                    // The caller may have disconnected.
                    let _ = answer.send(result);
                }
            }
            Step::End => return,
        }
    }
}
