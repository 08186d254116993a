//! Asks the user before a protected environment is changed.

use crate::{input, note, printable};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::error::Elapsed;

struct Answers {
    /// The environments and applications that the user has confirmed.
    confirmed: Vec<String>,
    questions: u64,
}

static ANSWERS: Mutex<Answers> = Mutex::new(Answers { confirmed: Vec::new(), questions: 0 });

fn answers() -> MutexGuard<'static, Answers> {
    ANSWERS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records the values of `--confirm`.
pub(crate) fn set_confirmed(names: Vec<String>) {
    answers().confirmed = names;
}

/// Returns whether a person runs the command. Some CI systems give their steps a terminal.
pub fn is_person_present() -> bool {
    input::is_attended() && std::env::var_os("CI").is_none()
}

/// Returns whether the user has confirmed a change of an application, or does so now. `environment` is
/// empty if it is unknown.
pub fn confirms(application: &str, environment: &str) -> bool {
    let word = if environment.is_empty() { application } else { environment };
    let is_right = |name: &str| name == word || name == application;
    if answers().confirmed.iter().any(|name| is_right(name)) {
        return true;
    }
    if !is_person_present() {
        return false;
    }

    let prompt = printable(&format!("{application} is protected. Type {word} to change it: "));
    let answer = input::show_prompt(&prompt).and_then(|()| input::read_line());
    answers().questions += 1;

    let answer = answer.inspect_err(|error| note(&format!("cannot read the answer: {error}")));
    let is_confirmed = answer.is_ok_and(|answer| is_right(answer.trim()));
    answers().confirmed.extend(is_confirmed.then(|| application.to_owned()));
    is_confirmed
}

/// Like [`tokio::time::timeout`], but the time begins again after a question.
pub async fn timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, Elapsed> {
    let mut work = std::pin::pin!(work);
    loop {
        let before = answers().questions;
        let result = tokio::time::timeout(limit, work.as_mut()).await;

        if result.is_ok() || answers().questions == before {
            return result;
        }
    }
}
