//! Command-line options for client authentication and TLS server verification.

use crate::{CliResult, scope};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use synod_client::{Access, Client};

/// Environment variable for the password, which keeps it out of the process list.
pub const PASSWORD_VARIABLE: &str = "SYNOD_PASSWORD";

/// Default endpoints: those of a `synod up` cluster.
pub const DEFAULT_ENDPOINTS: &str = "127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379";

/// Settings of all commands that connect to a cluster.
#[derive(Args, Clone, Default)]
pub struct AccessArgs {
    /// Authenticate with a certificate made from this cluster file, as root unless --user is given
    #[arg(long, global = true, env = "SYNOD_CLUSTER_FILE", value_name = "FILE")]
    cluster_file: Option<PathBuf>,
    /// Use TLS, and verify servers against this CA certificate (PEM)
    #[arg(long, global = true, env = "SYNOD_CACERT", value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate (PEM)
    #[arg(long = "cert", global = true, env = "SYNOD_CERT", value_name = "FILE")]
    own_cert: Option<PathBuf>,
    /// Private key of the client certificate (PEM)
    #[arg(long = "key", global = true, env = "SYNOD_KEY", value_name = "FILE")]
    own_key: Option<PathBuf>,
    /// Authenticate as this user: NAME:PASSWORD, or NAME with the password in SYNOD_PASSWORD
    #[arg(
        long,
        global = true,
        env = "SYNOD_USER",
        hide_env_values = true,
        value_name = "NAME[:PASSWORD]"
    )]
    user: Option<String>,
}

/// The cluster that a standalone program connects to.
#[derive(Args)]
pub struct MembersArgs {
    /// Comma-separated addresses of cluster members; a subset is enough
    #[arg(
        long,
        env = "SYNOD_ENDPOINTS",
        default_value = DEFAULT_ENDPOINTS,
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub endpoints: Vec<String>,
    /// TLS and authentication.
    #[command(flatten)]
    pub access: AccessArgs,
}

impl AccessArgs {
    /// Returns the cluster file, which grants full access, unless `--cacert` overrides it.
    pub fn cluster_file(&self) -> Option<&Path> {
        self.cluster_file.as_deref().filter(|_| self.cacert.is_none())
    }

    /// Returns the paths of the client certificate and its key.
    pub fn client_cert(&self) -> Option<(&Path, &Path)> {
        self.own_cert.as_deref().zip(self.own_key.as_deref())
    }

    /// Returns whether a certificate or a user is given.
    pub fn has_credentials(&self) -> bool {
        self.own_cert.is_some() || self.own_key.is_some() || self.user.is_some()
    }

    /// Makes all later connections use these files: the CAs, a certificate and its key.
    pub fn use_certificate(&mut self, files: [PathBuf; 3]) -> CliResult {
        let [cacert, own_cert, own_key] = files.map(Some);
        *self = AccessArgs { cacert, own_cert, own_key, ..AccessArgs::default() };
        OBTAINED_ACCESS
            .set(self.open()?)
            .map_err(|_| "this process has already loaded a client certificate".into())
    }

    fn open(&self) -> CliResult<Access> {
        let mut access = Access::default();
        if let (Some(file), None, None) = (&self.cluster_file, &self.cacert, &self.own_cert) {
            let user = self.user.as_deref().unwrap_or("root");
            let name = user.split_once(':').map_or(user, |(name, _)| name);
            return access.with_cluster_file(file, name).map_err(|e| e.to_string());
        }
        let own_cert = self.client_cert();
        if own_cert.is_none() && (self.own_cert.is_some() || self.own_key.is_some()) {
            return Err("--cert and --key must be given together".into());
        }
        // The cluster file also contains the CA certificate, for use with `--cert`.
        match self.cacert.as_ref().or(self.cluster_file.as_ref()) {
            Some(ca) => access = access.with_tls(ca, own_cert).map_err(|e| e.to_string())?,
            None if own_cert.is_some() => return Err("--cert requires --cacert".into()),
            None => {}
        }
        let Some(user) = &self.user else { return Ok(access) };
        let (name, password) = match user.split_once(':') {
            Some((name, password)) => (name, password.to_owned()),
            None => (&user[..], std::env::var(PASSWORD_VARIABLE).unwrap_or_default()),
        };
        if name.is_empty() || password.is_empty() {
            return Err(format!("--user {name} needs a password: set {PASSWORD_VARIABLE}"));
        }
        Ok(access.with_user(name, &password))
    }
}

static ACCESS: OnceLock<Access> = OnceLock::new();
/// Access settings with a certificate obtained at run time. They override [`ACCESS`].
static OBTAINED_ACCESS: OnceLock<Access> = OnceLock::new();
/// Whether the endpoints were given explicitly.
static EXPLICIT_ENDPOINTS: OnceLock<bool> = OnceLock::new();
/// Whether TLS files were given explicitly.
static EXPLICIT_TLS: OnceLock<bool> = OnceLock::new();
/// The cluster that the command fell back on.
static DEFAULT_CLUSTER: OnceLock<DefaultCluster> = OnceLock::new();
/// The variables that were empty when the process started, and are unset now.
static EMPTY_VARIABLES: OnceLock<Vec<OsString>> = OnceLock::new();

/// Remembers the variables that were unset because they were empty.
pub fn set_empty_variables(names: Vec<OsString>) {
    let _ = EMPTY_VARIABLES.set(names);
}

/// Returns whether a variable was set but empty when the process started.
pub fn was_empty(variable: &str) -> bool {
    EMPTY_VARIABLES.get().is_some_and(|names| names.iter().any(|name| name == variable))
}

/// The cluster of a command that is given no TLS files.
pub enum DefaultCluster {
    /// The one that `synod init` or `synod join` has made this machine a part of.
    Machine {
        /// Comma-separated addresses of the members.
        endpoints: String,
        /// The path of the cluster file.
        cluster_file: &'static str,
    },
    /// The one that the user has logged in to.
    Login {
        /// Comma-separated addresses of the members.
        endpoints: String,
        /// The file with its CAs.
        ca: PathBuf,
        /// The file with the user's certificate and its key.
        identity: PathBuf,
    },
    /// This process has no credentials for the machine's cluster. The text tells the user what to do.
    Unusable(&'static str),
}

/// Returns the file with the CAs of the default cluster, if the command uses that cluster.
pub fn default_ca_file() -> Option<&'static Path> {
    match DEFAULT_CLUSTER.get()? {
        DefaultCluster::Machine { cluster_file, .. } => Some(Path::new(cluster_file)),
        DefaultCluster::Login { ca, .. } => Some(ca),
        DefaultCluster::Unusable(_) => None,
    }
}

/// Returns whether the command line or the environment specifies the endpoints.
pub fn has_explicit_endpoints() -> bool {
    EXPLICIT_ENDPOINTS.get() == Some(&true)
}

/// Returns whether the user has named a cluster, by its endpoints or by its TLS files.
pub fn has_explicit_cluster() -> bool {
    has_explicit_endpoints() || EXPLICIT_TLS.get() == Some(&true)
}

/// A failure to reach or use the cluster, whose message suggests no fix.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AccessFailure {
    NeedsTls,
    /// The connection closed during a request.
    Interrupted,
    Anonymous,
    Denied,
    Unanswered,
}

impl AccessFailure {
    /// Recognises a failure in a command's result, which is only a text.
    pub fn in_message(failure: &str) -> Option<AccessFailure> {
        if failure == "etcdserver: permission denied" {
            return Some(AccessFailure::Denied);
        }

        let marks = [
            (synod_client::NO_GRPC, AccessFailure::NeedsTls),
            (synod_client::http::NO_HTTP, AccessFailure::NeedsTls),
            (synod_client::WENT_AWAY, AccessFailure::Interrupted),
            ("user name is empty", AccessFailure::Anonymous),
            ("no endpoint answers", AccessFailure::Unanswered),
        ];
        marks.into_iter().find(|(mark, _)| failure.contains(*mark)).map(|(_, kind)| kind)
    }
}

/// Returns what the user can do about a failure.
pub fn hint_for(failure: AccessFailure) -> &'static str {
    if let Some(DefaultCluster::Unusable(advice)) = DEFAULT_CLUSTER.get()
        && !matches!(failure, AccessFailure::Anonymous | AccessFailure::Denied)
    {
        return advice;
    }

    match failure {
        AccessFailure::NeedsTls => {
            "for TLS, pass the cluster file with --cluster-file, or the CA certificate with --cacert. \
             To use a login at these endpoints, set SYNOD_CONTEXT to its name"
        }
        AccessFailure::Interrupted => {
            "the request may or may not have been applied: check whether it took effect, or retry"
        }
        AccessFailure::Anonymous => {
            "authentication is enabled: pass --user, or a client certificate with --cert"
        }
        AccessFailure::Denied => {
            "use a user whose role has access to these keys, or grant that access (`synod role`)"
        }
        AccessFailure::Unanswered if has_explicit_endpoints() || default_ca_file().is_some() => {
            "check that the nodes are running and reachable at these addresses"
        }
        AccessFailure::Unanswered => {
            "run `synod login`, set the cluster's address with --endpoints HOST:PORT or \
             SYNOD_ENDPOINTS, or start a local cluster with `synod up`"
        }
    }
}

/// Returns the access settings from the command line. The default is no TLS and no user.
pub fn access() -> &'static Access {
    OBTAINED_ACCESS.get().unwrap_or_else(|| ACCESS.get_or_init(Access::default))
}

/// Returns the subcommand that was selected, and its arguments.
fn innermost<'a>(
    mut command: &'a Command,
    mut matches: &'a ArgMatches,
) -> (&'a Command, &'a ArgMatches) {
    while let Some((name, inner)) = matches.subcommand() {
        matches = inner;
        command = command.find_subcommand(name).unwrap_or(command);
    }
    (command, matches)
}

/// Changes the default of an argument in all subcommands.
fn with_default(command: Command, id: &str, value: &'static str) -> Command {
    let set = |arg: Arg| if arg.get_id() == id { arg.default_value(value) } else { arg };
    command.mut_args(set).mut_subcommands(|inner| with_default(inner, id, value))
}

/// Parses the command line, and stores its access settings for all later connections. If the user
/// names no TLS files, `default_cluster` gets the command's name, and can supply the defaults.
/// `has_fallback` tells whether a command without flags and variables would find a cluster.
pub fn parse<C: FromArgMatches>(
    build_command: impl Fn() -> Command,
    args_os: &[OsString],
    with_tip: fn(clap::Error) -> clap::Error,
    default_cluster: fn(&str) -> CliResult<Option<DefaultCluster>>,
    has_fallback: fn() -> bool,
) -> CliResult<C> {
    let parse_with = |mut command: Command| {
        let matches = command.try_get_matches_from_mut(args_os);
        (command, matches.unwrap_or_else(|e| exit_with_usage(&with_tip(e))))
    };
    let (mut root, mut matches) = parse_with(build_command());
    let (command, given) = innermost(&root, &matches);
    let is_given = |id: &str| {
        has_argument(command, id)
            && given.value_source(id).is_some_and(|source| source != ValueSource::DefaultValue)
    };
    let has_own_tls = ["cluster_file", "cacert", "own_cert", "own_key"].into_iter().any(is_given);
    let _ = EXPLICIT_ENDPOINTS.set(is_given("endpoints"));
    let _ = EXPLICIT_TLS.set(has_own_tls);
    if connects(command) && matches.subcommand_name().is_some_and(synod_advice::selects_cluster) {
        let flags = scope::cluster_flags(command, given, has_fallback);
        let commands = scope::cluster_commands(&root);
        scope::update(|scope| (scope.cluster, scope.cluster_commands) = (flags, commands));
    }
    // Hidden commands start tasks, which must never get the machine's credentials.
    let may_use_default = connects(command) && !command.is_hide_set() && !has_own_tls;
    let found = matches.subcommand_name().filter(|_| may_use_default).map(default_cluster);
    let found = found.transpose()?.flatten().map(|found| DEFAULT_CLUSTER.get_or_init(|| found));
    if let Some(
        DefaultCluster::Machine { endpoints, .. } | DefaultCluster::Login { endpoints, .. },
    ) = found
    {
        (root, matches) = parse_with(with_default(build_command(), "endpoints", endpoints));
    }
    let (command, innermost) = innermost(&root, &matches);
    if has_argument(command, "confirm") {
        let names = innermost.get_many::<String>("confirm").into_iter().flatten();
        crate::protection::set_confirmed(names.cloned().collect());
    }
    if has_argument(command, "cacert") && has_argument(command, "own_cert") {
        let mut args = AccessArgs::from_arg_matches(innermost).map_err(|e| e.to_string())?;
        match found {
            Some(DefaultCluster::Machine { cluster_file, .. }) => {
                args.cluster_file = Some(cluster_file.into());
            }
            Some(DefaultCluster::Login { ca, identity, .. }) => {
                args.cacert = Some(ca.clone());
                (args.own_cert, args.own_key) = (Some(identity.clone()), Some(identity.clone()));
            }
            Some(DefaultCluster::Unusable(_)) | None => {}
        }
        // `ACCESS` is still unset, because nothing has connected yet.
        let _ = ACCESS.set(args.open()?);
    }
    C::from_arg_matches(&matches).map_err(|e| e.exit())
}

/// The standard library's number parsing errors, with friendlier replacements.
const NUMBER_ERRORS: [(&str, &str); 5] = [
    ("invalid digit found in string", "expected a whole number"),
    ("cannot parse integer from empty string", "expected a whole number"),
    ("number too large to fit in target type", "the number is too large"),
    ("number too small to fit in target type", "the number is too small"),
    ("invalid float literal", "expected a number"),
];

/// Prints a usage error or the requested help, and exits.
fn exit_with_usage(e: &clap::Error) -> ! {
    if e.kind() == ErrorKind::ValueValidation {
        eprint!("{}", reword_number_errors(&e.to_string()));
        std::process::exit(e.exit_code());
    }
    e.exit()
}

fn reword_number_errors(message: &str) -> String {
    NUMBER_ERRORS.iter().fold(message.to_owned(), |message, (original, replacement)| {
        message.replace(original, replacement)
    })
}

/// Returns whether a command defines an argument. `ArgMatches` can tell only in debug builds.
fn has_argument(command: &Command, argument: &str) -> bool {
    command.get_arguments().any(|known| known.get_id() == argument)
}

/// Returns whether a command takes a cluster's endpoints and credentials.
pub(crate) fn connects(command: &Command) -> bool {
    has_argument(command, "endpoints") && has_argument(command, "own_cert")
}

/// Connects a client to the endpoints.
pub async fn connect<S: AsRef<str>>(endpoints: impl IntoIterator<Item = S>) -> CliResult<Client> {
    Client::connect_as(endpoints, access()).await.map_err(|e| e.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[derive(clap::Parser)]
    struct Sample {
        #[arg(long)]
        count: Option<u64>,
    }

    #[test]
    fn invalid_number_gives_a_readable_error() {
        for (given, wanted) in [
            ("1x", "expected a whole number"),
            ("", "expected a whole number"),
            ("99999999999999999999", "the number is too large"),
        ] {
            let e = Sample::command().try_get_matches_from(["sample", "--count", given]);
            let message = reword_number_errors(&e.expect_err(given).to_string());
            assert!(message.contains("--count") && message.contains(wanted), "{message}");
        }
        assert_eq!(Sample { count: None }.count, None);
    }

    #[test]
    fn unreachable_default_endpoint_suggests_the_endpoints_flag() {
        let of_client = synod_client::Error::Unavailable("refused".into()).to_string();
        for message in [of_client, crate::connect::unreachable_message(&[])] {
            assert_eq!(AccessFailure::in_message(&message), Some(AccessFailure::Unanswered));
        }

        assert!(hint_for(AccessFailure::Unanswered).contains("--endpoints"));
        assert_eq!(AccessFailure::in_message("there is no key"), None);
    }
}
