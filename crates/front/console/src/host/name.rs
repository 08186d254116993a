//! Reads and changes the console's host name.

use super::{ATTEMPTS_MAX, Refusal, Service, contended, read};
use http::StatusCode;
use synod_api_records::console::{HOST_KEY, ROUTE_VALUE, check_route, parse_host, url};
use synod_api_records::routes::{ROUTES, wildcard_of};
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use synod_kv_coordination::txn::{delete, mod_revision_eq, put, single_key, unwritten_since};
use synod_kv_coordination::{CONSOLE_SESSIONS, prefix_range};
use synod_kv_services::Keyspace;

pub(super) struct HostName {
    pub name: String,
    pub revision: i64,
    /// Whether its route is unchanged. A user who may write any route could otherwise collect cookies
    /// with a service of their own, and then put the route back.
    pub is_intact: bool,
}

impl HostName {
    fn stored(keyspace: &Keyspace) -> Result<Option<HostName>, Refusal> {
        let Some(pair) = read(keyspace, &single_key(HOST_KEY))?.pop() else { return Ok(None) };
        let name = String::from_utf8_lossy(&pair.value).into_owned();
        let route = read(keyspace, &single_key(format!("{ROUTES}{name}")))?.pop();
        let is_intact = route.is_some_and(|route| route.mod_revision == pair.mod_revision);
        Ok(Some(HostName { name, revision: pair.mod_revision, is_intact }))
    }

    /// Returns the host at which the console is served, if there is one.
    pub fn active(keyspace: &Keyspace) -> Result<Option<HostName>, Refusal> {
        Ok(HostName::stored(keyspace)?.filter(|host| host.is_intact && keyspace.users().enabled))
    }
}

/// Returns the console's address on its host, if this node knows of one.
pub fn public_url(keyspace: &Keyspace) -> Option<String> {
    HostName::active(keyspace).ok().flatten().map(|host| url(&host.name))
}

/// Fails if a route has the host, or if a team has the key of a certificate for it. `old` is the
/// console's name until now.
fn check_free(keyspace: &Keyspace, host: &str, old: Option<&str>) -> Result<(), Refusal> {
    let taken = |reason: String| Refusal(StatusCode::CONFLICT, reason + "; choose another name");
    for route in read(keyspace, &prefix_range(ROUTES.as_bytes()))? {
        let name = String::from_utf8_lossy(&route.key[ROUTES.len()..]).into_owned();
        if route.value != ROUTE_VALUE {
            check_route(host, &name).map_err(taken)?;
        } else if name != host && Some(name.as_str()) != old {
            // The balancers follow the oldest such route, and would leave this host to other routes.
            let key = format!("{ROUTES}{name}");
            let reason = format!("the key {key:?} is a copy of the console's route; delete it");
            return Err(Refusal(StatusCode::CONFLICT, reason));
        }
    }
    for name in wildcard_of(host).into_iter().chain([host.to_owned()]) {
        let key = single_key(format!("{CERTIFICATES}{name}"));
        let Some(pair) = read(keyspace, &key)?.pop() else { continue };
        let record =
            synod_facts::decode::<CertificateRecord>(&pair.key, &pair.value).map_err(|_| {
                taken(format!("the record of the certificate for {name} is unreadable"))
            })?;
        if let Some(team) = record.team {
            return Err(taken(format!("application {team} has its own certificate for {name}")));
        }
    }
    Ok(())
}

impl Service {
    /// Sets or removes the host name. A change ends all sessions. Returns the name that it has freed.
    pub(super) async fn set_host(&self, wanted: Option<&str>) -> Result<Option<String>, Refusal> {
        let wanted = wanted.map(parse_host).transpose().map_err(Refusal::invalid)?;
        for _ in 0..ATTEMPTS_MAX {
            let revision = self.catch_up().await?;
            let old = HostName::stored(&self.keyspace)?;
            let mut changes = vec![delete(prefix_range(CONSOLE_SESSIONS.as_bytes()))];
            if let Some(host) = &wanted {
                if !self.keyspace.users().enabled {
                    return Err(Refusal::invalid(
                        "the cluster has no users, so every visitor would be root: first run `synod user add root` and `synod auth enable`",
                    ));
                }
                if old.as_ref().is_some_and(|old| old.is_intact && old.name == *host) {
                    return Ok(None);
                }
                check_free(&self.keyspace, host, old.as_ref().map(|old| old.name.as_str()))?;
                changes.push(put(format!("{ROUTES}{host}"), ROUTE_VALUE, 0));
                changes.push(put(HOST_KEY, host.clone(), 0));
            } else {
                changes.push(delete(single_key(HOST_KEY)));
            }
            let conditions = vec![
                mod_revision_eq(HOST_KEY, old.as_ref().map_or(0, |old| old.revision)),
                unwritten_since(prefix_range(ROUTES.as_bytes()), revision),
                unwritten_since(prefix_range(CERTIFICATES.as_bytes()), revision),
            ];
            let mut freed = None;
            if let Some(old) = old.filter(|old| Some(&old.name) != wanted.as_ref()) {
                let route = single_key(format!("{ROUTES}{}", old.name));
                if read(&self.keyspace, &route)?.iter().any(|one| one.value == ROUTE_VALUE) {
                    changes.push(delete(route));
                    // If the command is interrupted, nothing remembers this name to end its renewals.
                    changes.push(delete(single_key(format!("{CERTIFICATES}{}", old.name))));
                    freed = Some(old.name);
                }
            }
            if self.commit(conditions, changes).await? {
                return Ok(freed);
            }
        }
        Err(contended())
    }
}
