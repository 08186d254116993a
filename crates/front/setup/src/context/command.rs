//! `synod login`, `synod logout` and `synod context`.

use super::Inventory;
use super::reach::{Gateways, reach};
use super::select::active_name;
use super::store::{self, Context, LOCAL, Store, check_name};
use crate::command::{Format, read_line};
use crate::error::{Error, Result};
use crate::ssh::{Host, tunnel};
use crate::{inspect, machine_list, system};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::IsTerminal;
use synod_advice::shell_quote;
use synod_cli_base::password::ask_hidden;
use synod_cli_base::{line, note, table};
use synod_jobs_client::now_ms;
use synod_join::credential::{self, Credential, Standing};

/// The context of a rehearsal. It has the original's authority, but no login to the original may replace it.
const REHEARSAL: &str = "rehearsal";

/// Arguments of `synod login`.
#[derive(Args)]
pub struct LoginArgs {
    /// A voting machine, on which `ssh` and root's rights create a credential; or - to read one from
    /// standard input, as `synod credential create` prints it
    #[arg(value_name = "USER@HOST")]
    source: String,
    /// Name of the context [default: the host]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// Arguments of `synod logout`.
#[derive(Args)]
pub struct LogoutArgs {
    /// The context [default: the current one]
    name: Option<String>,
    /// Only delete the context, and leave its credential valid
    #[arg(long)]
    forget: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Text)]
    output: Format,
}

/// Arguments of `synod context`.
#[derive(Args)]
pub struct ContextArgs {
    #[command(subcommand)]
    command: Option<ContextCommand>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Text)]
    output: Format,
}

#[derive(Subcommand)]
enum ContextCommand {
    /// List the contexts; * marks the current one
    List,
    /// Make a context the current one. SYNOD_CONTEXT=NAME overrides it
    Use {
        /// The context, or `local` for none
        name: String,
    },
    /// Print the certificate of the current cluster's CA, which S3 and other clients must trust
    Ca,
}

/// `synod context ca`.
fn print_ca(store: &Store, is_json: bool) -> Result {
    let not_logged_in = || Error::BadArgument("no context is current: run `synod login`".into());
    let name = active_name(store)?.ok_or_else(not_logged_in)?;
    let ca = store.load(&name)?.credential.ca;

    match is_json {
        true => println!("{}", json!({ "context": name, "ca": ca })),
        false => println!("{}", ca.trim_end()),
    }
    Ok(())
}

fn check(credential: &Credential, gateways: Gateways) -> Result<Standing> {
    reach(credential, &store::open(credential)?.0, gateways)
}

/// Revokes a credential, unless it is useless already.
fn revoke(context: &Context) -> Result {
    let credential = &context.credential;
    if credential.expires_ms <= now_ms() {
        return Ok(());
    }
    let endpoints = match check(credential, context.gateways())? {
        Standing::Revoked => return Ok(()),
        Standing::Unknown(reason) => return Err(Error::Cluster(reason)),
        Standing::Valid(endpoints) => endpoints,
    };
    let access = store::open(credential)?.0;
    system::block_on(credential::revoke(&access, &endpoints, &credential.id))?
        .map_err(Error::Cluster)
}

fn create_over_ssh(host: &Host) -> Result<Credential> {
    let user = std::env::var("USER").map(|user| user + "@").unwrap_or_default();
    let holder = shell_quote(&format!("{user}{}", inspect::host_name()));
    let created: Value = host.synod(&format!("credential create {holder}"), "")?;
    let credential = created["credential"].as_str().and_then(Credential::parse);
    credential.ok_or_else(|| host.error("it sent an invalid credential".into()))
}

/// Turns the host of an SSH destination or of an endpoint into a context's name.
fn name_after(host: &str) -> String {
    let host = host.rsplit('@').next().unwrap_or(host).replace(':', "-").replace(['[', ']'], "");
    if check_name(&host).is_ok() { host } else { "cluster".to_owned() }
}

/// Returns the stored context of the same cluster and user.
fn find(
    store: &Store,
    ca: &str,
    user: &str,
    name: Option<&str>,
) -> Result<Option<(String, Context)>> {
    let names =
        store.names()?.into_iter().filter(|one| name.map_or(one != REHEARSAL, |name| name == one));
    let mut stored = names.filter_map(|name| store.load(&name).ok().map(|context| (name, context)));
    Ok(stored
        .find(|(_, Context { credential, .. })| credential.ca == ca && credential.user == user))
}

fn name_taken(name: &str) -> Error {
    Error::BadArgument(format!(
        "context {name} belongs to another cluster or user: choose another name, or run {}",
        synod_advice::logout(name)
    ))
}

/// Stores a credential as the current context, and returns that context's name. An earlier login of
/// the same user to the same cluster is replaced.
fn save(store: &Store, credential: Credential, name: Option<&str>, host: &str) -> Result<String> {
    let earlier = find(store, &credential.ca, &credential.user, name)?;
    let taken = store.names()?;
    let name = match (&earlier, name) {
        (Some((name, _)), _) => name.clone(),
        (None, Some(name)) if taken.iter().any(|one| one == name) => return Err(name_taken(name)),
        (None, Some(name)) => name.to_owned(),
        (None, None) => {
            let base = name_after(host);
            let mut names = [base.clone()].into_iter().chain((2..).map(|n| format!("{base}-{n}")));
            names.find(|name| !taken.contains(name)).unwrap_or_default()
        }
    };
    let old = earlier.map(|(_, context)| context);
    let inventory = old.as_ref().map(|old| old.inventory.clone()).unwrap_or_default();
    let old = old.filter(|old| old.credential.id != credential.id);
    let gateway = tunnel::gateway();
    store.save(&name, &Context { credential, inventory, login_host: None, gateway })?;
    store.set_current(&name)?;
    if let Some((Err(e), old)) = old.map(|old| (revoke(&old), old.credential)) {
        note(&format!("cannot revoke this context's earlier credential, {}: {e}", old.id));
    }
    Ok(name)
}

fn describe_unreachable(reason: &str) -> String {
    format!(
        "this computer cannot reach the cluster ({reason}). Commands need the machines' own \
         addresses, on the ports 2378, 2379 and 2382 (or 9000, if it was founded with that), or a machine whose sshd forwards connections. \
         SYNOD_SSH=USER@HOST names one"
    )
}

/// Logs in to the cluster that `synod init` has set up. Returns the
/// context's name, and whether this computer reaches the cluster.
pub fn log_in_after_init(
    first: &Host,
    name: Option<&str>,
    hosts: BTreeMap<String, String>,
    is_restored: bool,
) -> Result<(String, bool)> {
    let store = Store::locate()?;
    let new = create_over_ssh(first)?;
    if is_restored && let Some((name, old)) = find(&store, &new.ca, &new.user, name)? {
        // The original's machines are gone, and strangers may get their addresses.
        let credential = Credential { endpoints: new.endpoints.clone(), ..old.credential };
        store.save(
            &name,
            &Context {
                credential,
                inventory: Inventory::new(hosts.clone()),
                login_host: None,
                gateway: None,
            },
        )?;
    }
    let name = save(&store, new, name, &first.destination)?;
    let mut context = store.load(&name)?;
    context.inventory.hosts.extend(hosts);
    store.save(&name, &context)?;
    if let Standing::Unknown(reason) = check(&context.credential, context.gateways())? {
        note(&format!("warning: {}", describe_unreachable(&reason)));
        return Ok((name, false));
    }
    store.save(&name, &Context { gateway: tunnel::gateway(), ..context })?;
    Ok((name, true))
}

/// Stores the login to a rehearsal in the place of the last one's, and leaves the current context alone.
pub fn log_in_to_rehearsal(first: &Host, hosts: BTreeMap<String, String>) -> Result {
    let store = Store::locate()?;
    let credential = create_over_ssh(first)?;
    let is_taken = store.names()?.iter().any(|name| name == REHEARSAL);
    if is_taken && store.load(REHEARSAL)?.credential.ca != credential.ca {
        return Err(Error::BadArgument(format!(
            "context {REHEARSAL} belongs to another cluster: run {}, or pass --no-login",
            synod_advice::logout(REHEARSAL)
        )));
    }
    let inventory = Inventory::new(hosts);
    store.save(REHEARSAL, &Context { credential, inventory, login_host: None, gateway: None })?;
    note(&format!("commands reach the rehearsal with SYNOD_CONTEXT={REHEARSAL}"));
    Ok(())
}

impl LoginArgs {
    /// Stores a context, and makes it the current one.
    pub fn run(self) -> std::result::Result<(), Error> {
        let store = Store::locate()?;
        let name = self.context.as_deref();
        name.map(check_name).transpose()?;
        let (credential, host) = if self.source == "-" {
            let text = match std::io::stdin().is_terminal() {
                true => ask_hidden("credential").map_err(Error::BadArgument)?,
                false => read_line()?,
            };
            let reason = "invalid or incomplete credential; `synod credential create` prints one";
            let credential =
                Credential::parse(&text).ok_or_else(|| Error::BadArgument(reason.into()))?;
            let first = credential.endpoints.first().and_then(|first| first.rsplit_once(':'));
            let host = first.map(|(host, _)| host.to_owned()).unwrap_or_default();
            (credential, host)
        } else if Credential::parse(&self.source).is_some() {
            let reason =
                "other users can see arguments: pass -, and the credential on standard input";
            return Err(Error::BadArgument(reason.into()));
        } else {
            (create_over_ssh(&Host::connect(&self.source)?)?, self.source.clone())
        };
        let refuse = |state| Err(Error::Cluster(format!("the credential {state}")));
        let gateways = if self.source == "-" { Gateways::default() } else { Gateways::only(&host) };
        let standing = check(&credential, gateways)?;
        match &standing {
            _ if credential.expires_ms <= now_ms() => return refuse("has expired"),
            Standing::Revoked => return refuse("is revoked"),
            Standing::Unknown(_) | Standing::Valid(_) => {}
        }
        let user = credential.user.clone();
        let id = credential.id.clone();
        let name = save(&store, credential, name, &host)?;

        let mut context = store.load(&name)?;
        context.login_host = (self.source != "-").then_some(host);
        // The cluster may be sick by the time that the list is needed. A team's request would be refused.
        if let Standing::Valid(endpoints) = &standing
            && user == "root"
        {
            let (access, _) = store::open(&context.credential)?;
            machine_list::refresh(&access, endpoints, &mut context.inventory, false);
        }
        store.save(&name, &context)?;

        // The credential may exist nowhere else, so it is kept.
        if let Standing::Unknown(reason) = &standing {
            let problem = describe_unreachable(reason);
            return Err(Error::Cluster(format!("the context {name} is stored, but {problem}")));
        }

        match self.output {
            Format::Json => println!("{}", json!({ "context": name, "user": user, "id": id })),
            Format::Text => line!("logged in as {user}; the current context is {name}"),
        }
        Ok(())
    }
}

impl LogoutArgs {
    /// Revokes a context's credential, and deletes the context.
    pub fn run(self) -> std::result::Result<(), Error> {
        let store = Store::locate()?;
        let reason = "there is no current context: `synod context` lists all";
        let name = match self.name {
            None => active_name(&store)?,
            name => name,
        };
        let name = name.ok_or_else(|| Error::BadArgument(reason.into()))?;
        if !self.forget {
            revoke(&store.load(&name)?).map_err(|e| {
                Error::Cluster(format!(
                    "cannot revoke the credential: {e}\nIf the cluster is gone, run {}",
                    synod_advice::logout_forget(&name)
                ))
            })?;
        }
        store.delete(&name)?;
        match self.output {
            Format::Json => println!("{}", json!({ "context": name, "revoked": !self.forget })),
            Format::Text if self.forget => {
                line!("deleted context {name}; its credential stays valid")
            }
            Format::Text => line!("logged out of {name}; its credential is revoked"),
        }
        Ok(())
    }
}

impl ContextArgs {
    /// Lists the contexts, switches to one, or prints its CA.
    pub fn run(self) -> std::result::Result<(), Error> {
        let store = Store::locate()?;
        let is_json = self.output == Format::Json;
        if let Some(ContextCommand::Ca) = self.command {
            return print_ca(&store, is_json);
        }
        if let Some(ContextCommand::Use { name }) = self.command {
            if name != LOCAL {
                store.load(&name)?;
            }
            store.set_current(&name)?;
            match is_json {
                true => println!("{}", json!({ "context": name })),
                false => line!("the current context is {name}"),
            }
            return Ok(());
        }
        let names = store.names()?;
        let active = active_name(&store)?;
        let mut rows = Vec::new();
        if names.is_empty() && !is_json {
            note("there are no contexts: `synod login USER@HOST` adds one");
        }
        for name in names {
            let Credential { id, user, expires_ms, endpoints, .. } = store.load(&name)?.credential;
            let current = active.as_ref() == Some(&name);
            if is_json {
                let entry = json!({
                    "name": name, "current": current, "user": user, "id": id,
                    "expires_ms": expires_ms, "endpoints": endpoints,
                });
                println!("{entry}");
            } else {
                let mark = if current { "*" } else { "-" };
                rows.push([mark.to_owned(), name, user, id, endpoints.join(",")]);
            }
        }
        table::print(["", "NAME", "USER", "CREDENTIAL", "ENDPOINTS"], &rows);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn any_host_gives_a_valid_name() {
        let hosts = ["root@a.example.com", "10.0.0.1", "[fd00::1]", "root@local", "a/../b"];
        let expected = ["a.example.com", "10.0.0.1", "fd00--1", "cluster", "cluster"];
        assert_eq!(hosts.map(super::name_after), expected);
    }
}
