//! The stored releases of applications, the requests for them, and how they stand.

pub mod access;
pub mod archive;
pub mod closed_ports;
pub mod data_return;
pub mod environment;
pub mod first_start;
pub mod migrations;
mod numbers;
pub mod passwords;
pub mod points;
pub mod ports;
pub mod probes;
pub mod progress;
pub mod record;
pub mod request;
pub mod secrets;
pub mod standing;
pub mod status;
pub mod upgrades;
pub mod verdict;
mod way_back;

pub use access::{RouteNote, compare_options};
pub use archive::release_key;
pub use archive::{Archive, forget_releases, source_key};
pub use closed_ports::{keep_ports_closed, opened_ports, withheld_ports};
pub use data_return::{DataReturn, ReturnPlan, Returned};
pub use environment::{Environment, PRODUCTION, environment_application};
pub use migrations::awaited_seeder;
pub use numbers::{Goal, Number};
pub use passwords::{ReplacedPasswords, keep_passwords, settings_with_passwords};
pub use points::{
    PointReport, PointSettings, RestorePoint, RestorePoints, has_point, migration_warning,
    point_report,
};
pub use ports::{BalancerPorts, balancer_user};
pub use probes::{ProbeRequest, ProbeResults};
pub use progress::{
    Aftermath, Failure, Progress, completion_progress, rollout_progress, runs_steadily,
};
pub use record::hash;
pub use record::{
    Action, Content, Dependency, FailureAction, Monitoring, Outcome, Promotion, Release,
    ReleaseKind, Route, RouteOptions, Run, RunKind, RunState, Service, Step, StepState, Target,
};
pub use request::{
    Authority, Deployment, Intent, Plan, PlannedStep, ReleaseRequest, RunId, Submission,
    Unrestricted, Update,
};
pub use secrets::{ReadFile, StoredFile, secret_file, version_directory, version_file};
pub use standing::{ROLLED_FORWARD, ReleaseStanding, ReleaseStandings};
pub use status::{UnfinishedRelease, unfinished_release, unfinished_releases};
pub use way_back::{WayBack, way_back, way_back_from_failure};
