//! Transactions over several cells: the shell around [`Driver`].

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

/// How long home may decide, ms of its lease clock.
const UNTIL_MS: u64 = 10_000;
/// The rights that a transaction was checked against are not those of now.
const STALE: StateError = StateError::Users(UsersError::Stale);
/// Then the keys are locked to read them.
const READ_TRIES: usize = 4;

/// Has a command agreed on in one cell.
pub(crate) async fn propose(handle: &Handle, command: &Command) -> Answered {
    match handle.propose(Work::Command(command.encode())).await {
        Ok((outcome, ..)) => Answered::Done(outcome),
        Err(RequestError::Failed(Failure::State(why))) => Answered::Refused(why),
        Err(RequestError::Failed(Failure::Refused(_) | Failure::TimedOut)) => Answered::Lost,
        Err(RequestError::Failed(Failure::Unknown) | RequestError::Stopped) => Answered::Unknown,
    }
}

/// Does a transaction in the cells of its plan (see [`synod_txn::split`]): all of it, or nothing.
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

/// Refuses whoever may not do all of this. Gives the revision of users at which he may; `None`:
/// there never was one.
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

/// Does all of it, or nothing. The others are still told when the client has its answer, or
/// is gone.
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
            // Users have changed since: ask for what they may now.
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

/// The answer to a transaction that only reads; none if too much changes.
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

/// The steps that decide whether anything is done do nothing if users have changed since.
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
                    // Whoever asked may have gone.
                    let _ = answer.send(result);
                }
            }
            Step::End => return,
        }
    }
}
