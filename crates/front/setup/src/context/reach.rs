//! Finds the way to a cluster: directly if that works, and else through SSH.

use super::store::Context;
use crate::error::Result;
use crate::ssh::{SharedConnection, tunnel};
use crate::system;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use synod_client::Access;
use synod_join::credential::{Credential, Standing};

/// The variable with SSH destinations that replace those of a context.
const SSH_VARIABLE: &str = "SYNOD_SSH";
/// The time that the direct path gets if it has failed before. A VPN may be up by now.
const HEAD_START: Duration = Duration::from_millis(500);

/// The SSH destinations through which the cluster may be reached, best first.
#[derive(Default, PartialEq, Eq, Debug)]
pub struct Gateways {
    destinations: Vec<String>,
    /// Whether the direct path is likely to fail.
    is_needed: bool,
}

/// Returns a destination, and the same user at each voter's address, in case that machine is dead.
fn with_other_voters(destination: &str, endpoints: &[String]) -> Vec<String> {
    let user = destination.rfind('@').map_or("", |at| &destination[..=at]);
    let addresses = endpoints.iter().filter_map(|endpoint| endpoint.parse::<SocketAddr>().ok());
    let others = addresses.map(|one| format!("{user}{}", one.ip()));
    [destination.to_owned()].into_iter().chain(others).collect()
}

impl Context {
    /// Returns the SSH destinations by the machines' names.
    pub fn hosts(&self) -> BTreeMap<String, String> {
        self.inventory.destinations(self.login_host.as_deref())
    }

    /// Returns the SSH destinations of the cluster's machines, beginning with the last gateway.
    pub fn destinations(&self) -> Vec<String> {
        let endpoints = &self.credential.endpoints;
        let logins = self.login_host.iter().flat_map(|host| with_other_voters(host, endpoints));

        // Those that have worked from this computer come before a colleague's.
        let mut all = Vec::from_iter(self.inventory.hosts.values().cloned());
        for destination in logins.chain(self.hosts().into_values()) {
            if !all.contains(&destination) {
                all.push(destination);
            }
        }

        all.sort_by_key(|one| Some(one) != self.gateway.as_ref());
        all
    }

    pub fn gateways(&self) -> Gateways {
        Gateways { destinations: self.destinations(), is_needed: self.gateway.is_some() }
    }
}

impl Gateways {
    pub fn only(destination: &str) -> Gateways {
        Gateways { destinations: vec![destination.to_owned()], is_needed: false }
    }

    fn parse(list: &str) -> Gateways {
        let destinations = list.split([',', ' ']).filter(|one| !one.is_empty());
        Gateways { destinations: destinations.map(str::to_owned).collect(), is_needed: true }
    }
}

/// Asks the cluster about a credential. If that needs a tunnel, the process's later connections use it too.
pub fn reach(credential: &Credential, access: &Access, gateways: Gateways) -> Result<Standing> {
    let Gateways { destinations, is_needed } =
        std::env::var(SSH_VARIABLE).map_or(gateways, |list| Gateways::parse(&list));
    let check = || system::block_on(credential.check(access));
    let Some(first) = destinations.first().filter(|_| tunnel::gateway().is_none()) else {
        return check();
    };
    let direct = match is_needed {
        false => Some(check()?),
        // A command has just needed the tunnel.
        true if SharedConnection::to(first).is_ok_and(|first| first.is_open()) => None,
        true => system::block_on(async {
            tokio::time::timeout(HEAD_START, credential.check(access)).await.ok()
        })?,
    };
    if let Some(answer @ (Standing::Valid(_) | Standing::Revoked)) = direct {
        return Ok(answer);
    }
    let failure = tunnel::open(&destinations, &credential.endpoints).err();
    let standing = direct.filter(|_| failure.is_some()).map_or_else(check, Ok)?;
    if let Standing::Valid(endpoints) = &standing {
        tunnel::set_members(endpoints);
    }
    if let (Standing::Unknown(_), Some(failure)) = (&standing, failure) {
        synod_cli_base::note(&format!(
            "the cluster answers neither directly nor through ssh ({failure})"
        ));
    }
    Ok(standing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn gateways(mut stored: serde_json::Value) -> (String, bool) {
        let endpoints = ["10.0.0.2:2379", "[fd00::3]:2379", "-x:1"];
        let credential = json!({
            "id": "1", "user": "root", "expires_ms": 0, "endpoints": endpoints, "ca": "", "identity": "",
        });
        stored.as_object_mut().unwrap().extend(credential.as_object().unwrap().clone());
        let gateways = serde_json::from_value::<Context>(stored).unwrap().gateways();
        (gateways.destinations.join(" "), gateways.is_needed)
    }

    #[test]
    fn login_falls_back_to_the_addresses_of_the_voters() {
        assert_eq!(gateways(json!({ "login_host": "ann@a" })).0, "ann@a ann@10.0.0.2 ann@fd00::3");
        assert_eq!(gateways(json!({ "login_host": "a" })).0, "a 10.0.0.2 fd00::3");
    }

    #[test]
    fn last_gateway_comes_first_unless_its_machine_was_removed() {
        let hosts = json!({ "a": "a", "b": "b", "c": "c" });
        assert_eq!(gateways(json!({})), (String::new(), false));
        assert_eq!(gateways(json!({ "hosts": hosts })), ("a b c".into(), false));
        assert_eq!(gateways(json!({ "hosts": hosts, "gateway": "c" })), ("c a b".into(), true));
        assert_eq!(gateways(json!({ "hosts": hosts, "gateway": "d" })), ("a b c".into(), true));
    }

    #[test]
    fn variable_lists_destinations() {
        assert_eq!(Gateways::parse("ci@a, ci@b,").destinations, ["ci@a", "ci@b"]);
    }
}
