//! Chooses the cluster of a command that is given no TLS files.

use super::Inventory;
use super::reach::{Gateways, reach};
use super::store::{self, LOCAL, Store};
use crate::error::{Error, Result};
use crate::layout::CLUSTER_FILE;
use crate::ssh::tunnel;
use crate::{inspect, machine_list};
use std::collections::BTreeMap;
use std::net::TcpStream;
use std::sync::OnceLock;
use std::time::Duration;
use synod_cli_base::access::{
    DEFAULT_ENDPOINTS, DefaultCluster, has_explicit_cluster, has_explicit_endpoints, was_empty,
};
use synod_cli_base::{CliResult, note, scope};
use synod_jobs_client::now_ms;
use synod_join::credential::{Credential, Standing};

const CONTEXT_VARIABLE: &str = "SYNOD_CONTEXT";
const CREDENTIAL_VARIABLE: &str = "SYNOD_CREDENTIAL";
/// The variables that say who the user is, even if a context is named.
const IDENTITY_VARIABLES: [&str; 2] = [CREDENTIAL_VARIABLE, "SYNOD_USER"];
/// The other variables that replace the current context, or this machine's cluster.
const CLUSTER_VARIABLES: [&str; 6] = [
    CONTEXT_VARIABLE,
    "SYNOD_ENDPOINTS",
    "SYNOD_CLUSTER_FILE",
    "SYNOD_CACERT",
    "SYNOD_CERT",
    "SYNOD_KEY",
];
/// The commands that take endpoints, but must never use a default's credentials: the services, which
/// have their own identities, the demo, which has its own cluster, and the client of an etcd.
const EXCLUDED: [&str; 4] = ["worker", "proxy", "demo", "takeover"];
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
const DAY_MS: u64 = 86_400_000;
/// How many days before its expiry a stored credential gets a warning.
const WARNING_DAYS: u64 = 14;

/// The context that this process uses.
static SELECTED: OnceLock<String> = OnceLock::new();

#[derive(PartialEq, Eq, Debug)]
enum Choice<'a> {
    /// The endpoints as given, this machine's cluster, or the defaults.
    Local,
    /// Something listens at the default ports, and this context is the current one.
    Ambiguous(&'a str),
    /// The context that a variable names.
    Named(&'a str),
    Current(&'a str),
}

/// Never guesses between a trial cluster and the current context. The first may be a stranger's, who
/// would get a secret, and the second may be production, which would get an experiment.
fn choose<'a>(
    named: Option<&'a str>,
    current: Option<&'a str>,
    has_endpoints: bool,
    has_trial_cluster: impl FnOnce() -> bool,
) -> Choice<'a> {
    match (named, current.filter(|_| !has_endpoints)) {
        (Some(LOCAL), _) | (None, None) => Choice::Local,
        (Some(name), _) => Choice::Named(name),
        (None, Some(name)) if has_trial_cluster() => Choice::Ambiguous(name),
        (None, Some(name)) => Choice::Current(name),
    }
}

/// Returns whether something like `synod up` runs. A machine's own node has the same port.
fn has_trial_cluster() -> bool {
    let mut addresses = DEFAULT_ENDPOINTS.split(',').filter_map(|address| address.parse().ok());
    !matches!(inspect::record(), Ok(Some(_)))
        && addresses.any(|address| TcpStream::connect_timeout(&address, PROBE_TIMEOUT).is_ok())
}

/// Returns the cluster that `command` uses if it is given no TLS files.
pub fn default_cluster(command: &str) -> CliResult<Option<DefaultCluster>> {
    if EXCLUDED.contains(&command) {
        return Ok(None);
    }
    select().map_err(|e| e.to_string())
}

/// Returns a variable. One that is not UTF-8 must not count as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

fn current_name() -> Result<Option<String>> {
    Store::locate().map_or(Ok(None), |store| store.current())
}

/// Returns whether a command that names no cluster would find one with stored credentials.
pub fn has_fallback_cluster() -> bool {
    match variable(CONTEXT_VARIABLE) {
        Some(name) => name != LOCAL,
        None => !matches!(current_name(), Ok(None)) || matches!(inspect::record(), Ok(Some(_))),
    }
}

/// Fails if one of the variables was empty. That is how a missing secret looks in CI, and stored
/// credentials may have more rights, or belong to another cluster.
fn refuse_empty(variables: &[&str]) -> Result {
    // Setup clears the variables on other machines in this way.
    let is_local = variable(CONTEXT_VARIABLE).is_some_and(|name| name == LOCAL);
    match variables.iter().find(|name| was_empty(name)).filter(|_| !is_local) {
        Some(name) => Err(Error::BadArgument(format!(
            "{name} is set but empty: give it a value, or unset it"
        ))),
        None => Ok(()),
    }
}

/// Checks that the user has not tried to name something else than the stored credentials.
fn allow_stored_credentials() -> Result {
    refuse_empty(&IDENTITY_VARIABLES)?;
    match variable(CONTEXT_VARIABLE) {
        Some(_) => Ok(()),
        None => refuse_empty(&CLUSTER_VARIABLES),
    }
}

/// Makes advice repeat the context's variable, if a command without it would choose otherwise.
fn advise_context() {
    let Some(name) = variable(CONTEXT_VARIABLE) else { return };
    let is_implied = current_name().is_ok_and(|current| {
        match choose(None, current.as_deref(), has_explicit_endpoints(), has_trial_cluster) {
            Choice::Current(current) => current == name,
            Choice::Ambiguous(_) => false,
            Choice::Local | Choice::Named(_) => name == LOCAL,
        }
    });
    if !is_implied {
        let assignment = format!("{CONTEXT_VARIABLE}={}", synod_advice::quote(&name, "NAME"));
        scope::update(|scope| scope.variables = vec![assignment]);
    }
}

fn select() -> Result<Option<DefaultCluster>> {
    refuse_empty(&[CREDENTIAL_VARIABLE])?;
    if let Some(text) = variable(CREDENTIAL_VARIABLE) {
        let reason = "is invalid or incomplete; `synod credential create` prints a credential";
        let invalid = || Error::BadArgument(format!("{CREDENTIAL_VARIABLE} {reason}"));
        let mut credential = Credential::parse(&text).ok_or_else(invalid)?;
        let (cluster, _) = connect(&mut credential, Gateways::default())?;
        if has_fallback_cluster() {
            // In a shell that lacks the credential, this is empty, and so refused.
            let assignment = format!("{CREDENTIAL_VARIABLE}=\"${CREDENTIAL_VARIABLE}\"");
            scope::update(|scope| scope.variables = vec![assignment]);
        }
        return Ok(Some(cluster));
    }
    advise_context();
    let named = variable(CONTEXT_VARIABLE);
    let has_endpoints = has_explicit_endpoints();
    let current = if named.is_some() || has_endpoints { None } else { current_name()? };
    match choose(named.as_deref(), current.as_deref(), has_endpoints, has_trial_cluster) {
        Choice::Local if has_endpoints => Ok(None),
        Choice::Local => machine_cluster(),
        Choice::Ambiguous(name) => Err(Error::BadArgument(format!(
            "context {name} is current, but a cluster also runs on this computer: choose with \
             {CONTEXT_VARIABLE}={name} or {CONTEXT_VARIABLE}={LOCAL}"
        ))),
        Choice::Named(name) => {
            allow_stored_credentials()?;
            use_context(name).map(Some)
        }
        Choice::Current(name) => {
            allow_stored_credentials()?;
            note(&format!("using context {name}"));
            use_context(name).map(Some)
        }
    }
}

fn use_context(name: &str) -> Result<DefaultCluster> {
    let store = Store::locate()?;
    let mut context = store.load(name)?;
    let known = context.credential.endpoints.clone();
    let gateways = context.gateways();
    let (cluster, has_answered) = connect(&mut context.credential, gateways)?;
    let has_new_path = has_answered && context.gateway != tunnel::gateway();
    if has_new_path {
        context.gateway = tunnel::gateway();
    }
    let Credential { endpoints, expires_ms, .. } = &context.credential;
    let has_new_members = endpoints.iter().any(|one| !known.contains(one));
    if has_new_path || has_new_members || endpoints.len() != known.len() {
        store.save(name, &context).unwrap_or_else(|e| note(&e.to_string()));
    }
    if (now_ms()..now_ms() + WARNING_DAYS * DAY_MS).contains(expires_ms) {
        note(&format!(
            "context {name} expires within {WARNING_DAYS} days: run `synod login` again"
        ));
    }
    let _ = SELECTED.set(name.to_owned());
    Ok(cluster)
}

/// Brings a credential's endpoints up to date, and tells whether that has worked. A useless credential
/// is no error here, because the command may not need the cluster.
fn connect(credential: &mut Credential, gateways: Gateways) -> Result<(DefaultCluster, bool)> {
    let mut has_answered = false;
    let (access, [ca, identity]) = store::open(credential)?;
    let advice = "run `synod login` again, or get a new one from `synod credential create`";
    if credential.expires_ms <= now_ms() {
        note(&format!("credential {} has expired: {advice}", credential.id));
    } else if !has_explicit_endpoints() {
        match reach(credential, &access, gateways)? {
            Standing::Valid(endpoints) => (credential.endpoints, has_answered) = (endpoints, true),
            Standing::Revoked => {
                note(&format!("credential {} is revoked: {advice}", credential.id))
            }
            Standing::Unknown(_) => {}
        }
    }
    let endpoints = credential.endpoints.join(",");
    Ok((DefaultCluster::Login { endpoints, ca, identity }, has_answered))
}

/// Returns the cluster of a machine that `synod init` or `synod join` has set up.
fn machine_cluster() -> Result<Option<DefaultCluster>> {
    // Without the record, the command has no credentials, and the machine's cluster refuses it.
    let Ok(Some(machine)) = inspect::record() else { return Ok(None) };
    let identity = inspect::worker_identity().ok().flatten();
    if !std::path::Path::new(CLUSTER_FILE).exists() {
        return Ok(Some(DefaultCluster::Unusable(
            "this machine has no credentials to manage its cluster: run the command as root on a voting machine, or run `synod login`",
        )));
    }
    if !rustix::process::geteuid().is_root() {
        return Ok(Some(DefaultCluster::Unusable(
            "only root can use this machine's cluster without credentials: try sudo",
        )));
    }
    allow_stored_credentials()?;
    // The worker keeps its list of the members current.
    let endpoints =
        identity.map_or_else(|| machine.endpoint(), |identity| identity.endpoints.join(","));
    Ok(Some(DefaultCluster::Machine { endpoints, cluster_file: CLUSTER_FILE }))
}

/// Returns the context that a variable names, or else the current one.
pub fn active_name(store: &Store) -> Result<Option<String>> {
    refuse_empty(&[CONTEXT_VARIABLE])?;
    match variable(CONTEXT_VARIABLE) {
        Some(name) => Ok((name != LOCAL).then_some(name)),
        None => store.current(),
    }
}

/// Returns the endpoints and the credentials of the active context, if that knows this SSH destination.
pub fn login_for(destination: &str) -> Result<(Vec<String>, synod_client::Access)> {
    let store = Store::locate()?;
    let context = active_name(&store)?.map(|name| store.load(&name)).transpose()?;
    let context =
        context.filter(|context| context.hosts().values().any(|known| known == destination));
    let unknown = || Error::BadArgument(format!("the current context does not know {destination}"));
    let mut context = context.ok_or_else(unknown)?;
    allow_stored_credentials()?;
    let gateways = context.gateways();
    connect(&mut context.credential, gateways)?;
    let (access, _) = store::open(&context.credential)?;
    Ok((context.credential.endpoints, access))
}

/// Returns the SSH destinations of the active context's cluster.
pub fn stored_hosts(dry_run: bool) -> Result<Vec<String>> {
    let store = Store::locate()?;
    let Some(name) = active_name(&store)? else { return Ok(Vec::new()) };
    allow_stored_credentials()?;
    advise_context();
    note(&format!("using context {name}"));

    refresh_active(dry_run);
    Ok(store.load(&name)?.hosts().into_values().collect())
}

/// Like [`refresh_machines`], for a command that has not connected, and goes on if it cannot.
fn refresh_active(dry_run: bool) {
    let refresh = || -> Result {
        let store = Store::locate()?;
        let Some(name) = active_name(&store)? else { return Ok(()) };
        allow_stored_credentials()?;

        refresh_context(&store, &name, dry_run)
    };

    refresh().unwrap_or_else(|e| note(&format!("cannot update the list of machines: {e}")));
}

/// Brings the machines of the context that this process uses up to date, if the cluster answers.
pub fn refresh_machines(dry_run: bool) -> Result {
    // With other endpoints, the command may mean a rehearsal, which accepts the same credential.
    match SELECTED.get().filter(|_| !has_explicit_endpoints()) {
        Some(name) => refresh_context(&Store::locate()?, name, dry_run),
        None => Ok(()),
    }
}

fn refresh_context(store: &Store, name: &str, dry_run: bool) -> Result {
    let context = store.load(name)?;
    let (access, _) = store::open(&context.credential)?;

    // This puts a member that answers first.
    let Standing::Valid(endpoints) = reach(&context.credential, &access, context.gateways())?
    else {
        note("using this computer's list of machines, because the cluster's cannot be read");
        return Ok(());
    };

    let mut inventory = context.inventory.clone();
    machine_list::refresh(&access, &endpoints, &mut inventory, dry_run);
    if inventory == context.inventory {
        return Ok(());
    }

    store.save(name, &store::Context { inventory, ..store.load(name)? })
}

/// Returns the machines of the cluster that this process uses by default: their SSH destinations, or an
/// empty one for this machine. A cluster that the user has named in another way has none.
pub fn default_hosts() -> Result<Vec<String>> {
    if has_explicit_cluster() || std::env::var_os(CREDENTIAL_VARIABLE).is_some() {
        return Ok(Vec::new());
    }
    let named = SELECTED.get().cloned().or_else(|| variable(CONTEXT_VARIABLE));
    let current = if named.is_some() { None } else { current_name()? };
    advise_context();
    match choose(named.as_deref(), current.as_deref(), false, has_trial_cluster) {
        Choice::Local if matches!(machine_cluster()?, Some(DefaultCluster::Machine { .. })) => {
            Ok(vec![String::new()])
        }
        Choice::Local | Choice::Ambiguous(_) => Ok(Vec::new()),
        Choice::Named(name) | Choice::Current(name) => {
            allow_stored_credentials()?;
            Ok(Store::locate()?.load(name)?.destinations())
        }
    }
}

/// Returns the SSH destinations of the context that this process uses, by the machines' names.
pub fn selected_hosts() -> Result<BTreeMap<String, String>> {
    SELECTED.get().map_or(Ok(BTreeMap::new()), |name| Ok(Store::locate()?.load(name)?.hosts()))
}

/// Returns the cluster's machines that [`selected_hosts`] lacks.
pub fn machines_without_destination() -> Result<Vec<String>> {
    let Some(name) = SELECTED.get() else { return Ok(Vec::new()) };
    Ok(Store::locate()?.load(name)?.inventory.without_destination())
}

/// Changes the SSH destinations of the context that this process uses, if it uses one.
pub fn change_inventory(change: impl FnOnce(&mut Inventory)) -> Result {
    change_context(|context| change(&mut context.inventory))
}

/// Gives that context a member's address. If that is the only member, no other can tell it.
pub fn add_endpoint(endpoint: String) -> Result {
    change_context(|context| {
        let endpoints = &mut context.credential.endpoints;
        if !endpoints.contains(&endpoint) {
            endpoints.push(endpoint);
        }
    })
}

fn change_context(change: impl FnOnce(&mut store::Context)) -> Result {
    let Some(name) = SELECTED.get() else { return Ok(()) };
    let store = Store::locate()?;
    let mut context = store.load(name)?;
    change(&mut context);
    store.save(name, &context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variable_puts_a_context_before_endpoints_or_a_trial_cluster() {
        let a = Some("a");
        let b = Some("b");
        assert_eq!(choose(None, a, false, || false), Choice::Current("a"));
        assert_eq!(choose(None, a, false, || true), Choice::Ambiguous("a"));
        assert_eq!(choose(None, a, true, || unreachable!()), Choice::Local);
        assert_eq!(choose(None, None, false, || unreachable!()), Choice::Local);
        assert_eq!(choose(b, a, true, || unreachable!()), Choice::Named("b"));
        assert_eq!(choose(Some(LOCAL), a, false, || unreachable!()), Choice::Local);
    }
}
