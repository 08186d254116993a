//! Commands that run in a container after its start, and before its stop signal.

use crate::Job;
use core::time::Duration;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use synod_jobs_placement::validate_name;

/// Maximum number of hooks of each kind.
const HOOKS_MAX: usize = 16;
/// The least time that a container's `pre_stop` hooks get. Docker Compose sets no limit, but nobody could
/// stop a service whose hook hangs.
const PRE_STOP_TIME_MIN: Duration = Duration::from_secs(300);

/// A command that runs beside a container's program, and by default with its user, directory and variables.
#[derive(Serialize, Deserialize, Clone, PartialEq, Eq, Debug, Default)]
pub struct Hook {
    /// The program and its arguments, run without a shell.
    pub command: Vec<String>,
    /// Another user, as `USER[:GROUP]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
    /// Additional variables.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
}

impl Hook {
    fn validate(&self) -> Result<(), String> {
        if self.command.first().is_none_or(String::is_empty) {
            return Err("a hook needs a command".into());
        }
        if let Some(dir) = self.working_dir.as_ref().filter(|dir| !dir.starts_with('/')) {
            return Err(format!("working_dir {dir:?}: expected an absolute path"));
        }
        if let Some(name) = self.environment.keys().find(|it| it.is_empty() || it.contains('=')) {
            return Err(format!("{name:?} is not a valid variable name"));
        }

        let variables = self.environment.iter().flat_map(|(name, value)| [name, value]);
        if self.command.iter().chain(variables).any(|text| text.contains('\0')) {
            return Err("the command and environment must not contain a zero byte".into());
        }

        let mut names = self.user.iter().flat_map(|user| user.splitn(2, ':'));
        names.try_for_each(|name| validate_name("user", name))
    }

    /// Validates the hooks of one `kind`, such as `post_start`.
    pub(crate) fn validate_all(kind: &str, hooks: &[Hook]) -> Result<(), String> {
        if hooks.len() > HOOKS_MAX {
            return Err(format!("{kind}: a container can have at most {HOOKS_MAX} such hooks"));
        }
        hooks.iter().try_for_each(Hook::validate).map_err(|error| format!("{kind}: {error}"))
    }
}

impl Job {
    /// Returns how long a task's `pre_stop` hooks may take together.
    pub fn pre_stop_time_limit(&self) -> Duration {
        if self.isolation.as_ref().is_none_or(|isolation| isolation.pre_stop.is_empty()) {
            return Duration::ZERO;
        }
        PRE_STOP_TIME_MIN.max(Duration::from_millis(self.stop.grace_ms.unwrap_or(0)))
    }

    /// Returns the longest time from the request to stop a task until it is killed.
    pub fn stop_time_limit(&self) -> Duration {
        self.stop.time_limit() + self.pre_stop_time_limit()
    }
}
