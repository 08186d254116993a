//! Obtains the confirmation that a change of a protected environment needs.
//!
//! A node refuses such a change before it does anything. The client then gets the confirmation from
//! here, and repeats the request, so no command has to know which applications are protected.

use std::sync::OnceLock;

/// A node sets this variable for the processes that do its work, which a user has confirmed before.
pub const NODE_VARIABLE: &str = "SYNOD_NODE_WORK";

/// How a command reaches its user.
pub struct User {
    /// Whether a person is there, who is asked even if the credential needs no confirmation.
    pub is_present: bool,
    /// Returns whether the user confirms a change of an application, which is this environment.
    pub confirms: fn(application: &str, environment: &str) -> bool,
}

static USER: OnceLock<User> = OnceLock::new();

tokio::task_local! {
    static CONFIRMED: String;
}

/// Lets all clients of this process ask its user.
pub fn set_user(user: User) {
    let _ = USER.set(user);
}

/// Runs `work`, whose own task may change this application.
pub async fn confirmed<T>(application: String, work: impl Future<Output = T>) -> T {
    CONFIRMED.scope(application, work).await
}

pub(crate) fn is_attended() -> bool {
    USER.get().is_some_and(|user| user.is_present)
}

pub(crate) fn obtain(application: &str, environment: &str) -> bool {
    if let Ok(is_confirmed) = CONFIRMED.try_with(|name| name == application) {
        return is_confirmed;
    }

    std::env::var_os(NODE_VARIABLE).is_some()
        || USER.get().is_some_and(|user| (user.confirms)(application, environment))
}
