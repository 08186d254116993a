//! The table of all actions.

use super::call::{Call, Outcome};
use super::rights::Right::{self, Backups, Dashboards, Jobs, Nodes, Root, Routes, Secrets};
use super::{backups, cluster, dashboards, releases, services, settings};
use Subject::{Application, Cluster, Job};
use std::pin::Pin;

type Handler = fn(Call) -> Pin<Box<dyn Future<Output = Outcome> + Send>>;

/// What the parameter `name` names. A colon and a number may follow each name.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Subject {
    /// A job, or several with commas between them.
    Job,
    Application,
    /// Something that belongs to no application.
    Cluster,
}

pub(super) struct Action {
    pub name: &'static str,
    pub subject: Subject,
    pub right: Right,
    pub handler: Handler,
}

const fn action(name: &'static str, subject: Subject, right: Right, handler: Handler) -> Action {
    Action { name, subject, right, handler }
}

/// The actions that change nothing in an application, and so need no confirmation in a protected one.
pub(super) const HARMLESS: [&str; 5] =
    ["backup", "ignore-error", "list-backups", "plan-restore", "unignore-error"];

/// The actions that have a plan. Each changes nothing but through [`Call::submit`].
pub(super) const PLANNED: [&str; 4] =
    ["revert", "rollback-release", "set-variable", "unset-variable"];

pub(super) static ACTIONS: &[Action] = &[
    action("start", Job, Jobs, |call| Box::pin(services::start(call))),
    action("stop", Job, Jobs, |call| Box::pin(services::stop(call))),
    action("restart", Job, Jobs, |call| Box::pin(services::restart(call))),
    action("scale", Job, Jobs, |call| Box::pin(services::scale(call))),
    action("run-schedule", Job, Jobs, |call| Box::pin(services::run_schedule(call))),
    action("start-application", Application, Jobs, |call| Box::pin(services::start_all(call))),
    action("stop-application", Application, Jobs, |call| Box::pin(services::stop_all(call))),
    action("restart-application", Application, Jobs, |call| Box::pin(services::restart_all(call))),
    action("revert", Job, Jobs, |call| Box::pin(releases::revert(call))),
    action("rollback", Job, Jobs, |call| Box::pin(releases::roll_back_services(call))),
    action("rollback-release", Application, Jobs, |call| Box::pin(releases::roll_back(call))),
    action("cancel-release", Application, Jobs, |call| Box::pin(releases::cancel(call))),
    action("set-variable", Job, Jobs, |call| Box::pin(settings::set_variable(call, true))),
    action("unset-variable", Job, Jobs, |call| Box::pin(settings::set_variable(call, false))),
    action("set-secret", Application, Secrets, |call| Box::pin(settings::set_secret(call, true))),
    action("unset-secret", Application, Secrets, |call| {
        Box::pin(settings::set_secret(call, false))
    }),
    action("maintenance-on", Job, Routes, |call| Box::pin(settings::maintenance(call, true))),
    action("maintenance-off", Job, Routes, |call| Box::pin(settings::maintenance(call, false))),
    action("ignore-error", Job, Jobs, |call| Box::pin(settings::ignore_error(call, true))),
    action("unignore-error", Job, Jobs, |call| Box::pin(settings::ignore_error(call, false))),
    action("backup", Application, Backups, |call| Box::pin(backups::create(call))),
    action("list-backups", Application, Backups, |call| Box::pin(backups::list(call))),
    action("plan-restore", Application, Backups, |call| Box::pin(backups::restore(call, true))),
    action("restore", Application, Backups, |call| Box::pin(backups::restore(call, false))),
    action("drain", Cluster, Nodes, |call| Box::pin(cluster::drain(call, true))),
    action("undrain", Cluster, Nodes, |call| Box::pin(cluster::drain(call, false))),
    action("lead", Cluster, Root, |call| Box::pin(cluster::transfer_leadership(call))),
    action("save-panel", Cluster, Dashboards, |call| Box::pin(dashboards::save_panel(call))),
    action("save-dashboard", Cluster, Dashboards, |call| Box::pin(dashboards::save(call))),
    action("edit-dashboard", Cluster, Dashboards, |call| Box::pin(dashboards::edit(call))),
    action("remove-dashboard", Cluster, Dashboards, |call| Box::pin(dashboards::remove(call))),
];
