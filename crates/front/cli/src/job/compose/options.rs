//! The options of `synod deploy` that apply to Compose files.

use crate::client::ConnectArgs;
use crate::job::DeployArgs;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

// Not a doc comment, which clap would take for the command's description.
#[derive(Args, Default, PartialEq, Eq)]
pub(in crate::job) struct ComposeArgs {
    /// Show what would change and which options are ignored, without changing anything. Also for a
    /// service from flags or a job file
    #[arg(long, help_heading = "Compose files")]
    pub dry_run: bool,
    /// Stop all of the application's services, and keep its volumes
    #[arg(long, help_heading = "Compose files")]
    pub down: bool,
    /// Stop services that are no longer in the file
    #[arg(long, help_heading = "Compose files")]
    pub remove_orphans: bool,
    /// Convert a PostgreSQL's data to the major version in the file. The database is down meanwhile
    #[arg(long, conflicts_with_all = ["down", "print_config"], help_heading = "Compose files")]
    pub upgrade_database: bool,
    /// Return a PostgreSQL to its data from before its upgrade, without what was written since
    #[arg(long, group = "question", conflicts_with_all = ["down", "print_config", "upgrade_database"], help_heading = "Compose files")]
    pub undo_database_upgrade: bool,
    /// Move the running project in from Docker, with its images and data: from this computer, or
    /// over SSH from USER@HOST
    #[arg(
        long, group = "question", value_name = "USER@HOST", num_args = 0..=1, require_equals = true, default_missing_value = "",
        conflicts_with_all = ["down", "print_config", "upgrade_database", "services", "build", "no_cache"],
        help_heading = "Compose files"
    )]
    pub adopt: Option<String>,
    /// With --adopt=USER@HOST, the Synod version whose binary runs there [default: this program if
    /// it fits the machine, or else the download of its version]
    #[arg(long, requires = "adopt", value_name = "DIR|URL", help_heading = "Compose files")]
    pub binaries: Option<String>,
    /// With --adopt, go ahead although this path on Docker's machine, or this service, does not move;
    /// repeatable
    #[arg(long, requires = "adopt", value_name = "PATH|SERVICE", help_heading = "Compose files")]
    pub leave_behind: Vec<String>,
    /// Create new volumes empty, even if Docker on this computer has data for them
    #[arg(long, conflicts_with_all = ["down", "print_config"], help_heading = "Compose files")]
    pub start_empty: bool,
    /// With --adopt or --undo-database-upgrade, go ahead without asking
    #[arg(long, requires = "question", help_heading = "Compose files")]
    pub yes: bool,
    /// Do not copy the volumes before a release that may migrate their data
    #[arg(long, conflicts_with_all = ["down", "print_config"], help_heading = "Compose files")]
    pub no_restore_point: bool,
    /// Replace the volume's version of this mounted file with yours, or of each file in this directory that
    /// you have changed; repeatable
    #[arg(long, value_name = "PATH", conflicts_with_all = ["down", "print_config", "adopt"], help_heading = "Compose files")]
    pub prefer_local: Vec<PathBuf>,
    /// Leave out your changes to this mounted file or directory, and keep what its volume has; repeatable
    #[arg(long, value_name = "PATH", conflicts_with_all = ["down", "print_config", "adopt"], help_heading = "Compose files")]
    pub prefer_volume: Vec<PathBuf>,
    /// Deploy only this service and those that it depends on; repeatable
    #[arg(long = "service", value_name = "NAME", conflicts_with_all = ["down", "print_config"], help_heading = "Compose files")]
    pub services: Vec<String>,
    /// With --service, leave the services that it depends on alone
    #[arg(long, requires = "services", help_heading = "Compose files")]
    pub no_deps: bool,
    /// Application name [default: `name` in the file, or the name of its directory]
    #[arg(long, short, value_name = "NAME", help_heading = "Compose files")]
    pub project_name: Option<String>,
    /// Environment of the project, such as staging; also --env NAME [env: SYNOD_ENV=]
    #[arg(long, value_name = "NAME", help_heading = "Compose files")]
    pub environment: Option<String>,
    /// Make an existing application that has the environment's name that environment, with its data
    #[arg(long, conflicts_with_all = ["down", "print_config"], help_heading = "Compose files")]
    pub use_existing: bool,
    /// Also run the services in this profile
    #[arg(long = "profile", value_name = "NAME", help_heading = "Compose files")]
    pub profiles: Vec<String>,
    /// Merge this Compose file into the first, instead of compose.override.yaml; repeatable
    #[arg(long = "override", value_name = "FILE", help_heading = "Compose files")]
    pub overrides: Vec<PathBuf>,
    /// Do not read compose.override.yaml
    #[arg(long, conflicts_with = "overrides", help_heading = "Compose files")]
    pub no_override: bool,
    /// Do not build images; use those in the cluster's registry
    #[arg(long, help_heading = "Compose files")]
    pub no_build: bool,
    /// Build images even if their inputs have not changed; with --pull always, on the newest bases
    #[arg(long, conflicts_with = "no_build", help_heading = "Compose files")]
    pub build: bool,
    /// Like --build, without the engine's build cache
    #[arg(long, conflicts_with = "no_build", help_heading = "Compose files")]
    pub no_cache: bool,
    /// Print the services as they were read, as JSON, without contacting the cluster
    #[arg(long, conflicts_with_all = ["dry_run", "down"], help_heading = "Compose files")]
    pub print_config: bool,
    /// Read variables from this file instead of .env. A single service gets them as its environment
    #[arg(long = "env-file", value_name = "FILE", help_heading = "Compose files")]
    pub env_files: Vec<PathBuf>,
    /// Docker Compose's flag for the file and its overrides
    #[arg(long = "file", short, conflicts_with = "name", hide = true)]
    pub files: Vec<PathBuf>,
    // The files that the project's `.env` has selected, and not the user.
    #[arg(skip)]
    pub implied_files: Vec<PathBuf>,
    // Whether `env_files` has the `.env` files that were found, and none that the user has named.
    #[arg(skip)]
    pub has_implied_env_files: bool,
}

impl ComposeArgs {
    /// Returns whether the user asks for fresh builds.
    pub fn forces_builds(&self) -> bool {
        self.build || self.no_cache
    }
}

/// The single-service options that were given on the command line. This type declares no arguments
/// of its own, and must be the first field of [`DeployArgs`], because later fields remove their
/// values from the matches.
pub(in crate::job) struct ServiceOptions(pub Vec<String>);

impl ServiceOptions {
    /// Returns whether an option of `synod deploy` does not apply to a Compose file.
    pub fn includes(argument: &clap::Arg) -> bool {
        static SHARED: LazyLock<Command> = LazyLock::new(|| {
            ConnectArgs::augment_args(ComposeArgs::augment_args(Command::new("deploy")))
        });
        let id = argument.get_id();
        !["name", "anyway", "take_over", "min_healthy_time", "pull", "detach"]
            .contains(&id.as_str())
            && SHARED.get_arguments().all(|other| other.get_id() != id)
    }
}

impl FromArgMatches for ServiceOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let deploy_command = DeployArgs::augment_args(Command::new("deploy"));
        let explicit_args = deploy_command.get_arguments().filter(|argument| {
            ServiceOptions::includes(argument)
                && matches.value_source(argument.get_id().as_str())
                    == Some(ValueSource::CommandLine)
        });
        let names = explicit_args.filter_map(|argument| argument.get_long());
        Ok(ServiceOptions(names.map(|name| format!("--{name}")).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for ServiceOptions {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

/// Returns whether the argument names a Compose file. A service may be called `app.yaml` too.
pub(in crate::job) fn is_compose_file(name: &str, options: &ServiceOptions) -> bool {
    (name.ends_with(".yaml") || name.ends_with(".yml"))
        && (options.0.is_empty() || Path::new(name).exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_options_that_describe_a_single_service() {
        let flags_in = |line: &str| {
            let command = DeployArgs::augment_args(Command::new("deploy"));
            let matches = command.try_get_matches_from(line.split(' ')).expect("valid arguments");
            ServiceOptions::from_arg_matches(&matches).unwrap().0
        };
        assert!(
            flags_in("deploy compose.yaml --dry-run --profile a --output json --anyway").is_empty()
        );
        assert_eq!(
            flags_in("deploy compose.yaml --count 2 --memory 1GiB"),
            ["--count", "--memory"]
        );
    }
}
