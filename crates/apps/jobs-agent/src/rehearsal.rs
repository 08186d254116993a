//! Keeps the tasks of a cluster that rehearses a restore from reaching anything outside it.

use crate::task_runner::AgentContext;
use std::borrow::Cow;
use std::sync::OnceLock;
use std::time::Duration;
use synod_client::Error;
use synod_jobs::Job;
use synod_kv_coordination::JOBS_CONFINED;

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Asks only once, because a cluster is a rehearsal from its first start, or never.
async fn is_rehearsal(shared: &AgentContext) -> Result<bool, String> {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    loop {
        if let Some(known) = ANSWER.get() {
            return Ok(*known);
        }
        match shared.client.get(JOBS_CONFINED).await {
            Ok(mark) => return Ok(*ANSWER.get_or_init(|| mark.is_some())),
            Err(Error::Unavailable(_)) if !shared.should_give_up() => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            Err(e) => return Err(format!("cannot check whether this is a rehearsal: {e}")),
        }
    }
}

/// Returns the spec with which a task may start.
pub(crate) async fn confine<'a>(
    shared: &AgentContext,
    job: &'a Job,
) -> Result<Cow<'a, Job>, String> {
    if !is_rehearsal(shared).await? {
        return Ok(Cow::Borrowed(job));
    }
    let refusal = "a rehearsal runs only isolated containers without host resources";
    job.confined().map(Cow::Owned).ok_or_else(|| refusal.into())
}
