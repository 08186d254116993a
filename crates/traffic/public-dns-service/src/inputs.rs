//! Reads all that the writer needs from the keyspace.

use crate::describe;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use synod_client::{Change, Client, Condition, Entry};
use synod_facts::{Listing, Table};
use synod_kv_coordination::ROUTES;
use synod_public_dns::{
    Addresses, ChallengeAnswer, Presence, Zone, ZoneStatus, host_of_route, keys, zone_of,
};

/// Maximum challenges that are published at once. Each balancer has at most one.
const CHALLENGES_MAX: usize = 64;

type Entries = BTreeMap<Bytes, Entry>;

pub(crate) struct Inputs {
    pub revision: i64,
    /// The revision of an operator's last request, whose command waits for a newer status.
    pub requested: i64,
    pub owner: Option<String>,
    pub zones: BTreeMap<String, Zone>,
    pub statuses: BTreeMap<String, ZoneStatus>,
    pub addresses: BTreeMap<String, Addresses>,
    /// The revision of each host's request.
    pub takeovers: BTreeMap<String, i64>,
    pub withdrawals: BTreeSet<String>,
    pub present: Vec<Presence>,
    pub hosts: BTreeSet<String>,
    pub challenges: Vec<Challenge>,
    /// The stored value of each zone's [`keys::HTTP_HOSTS`].
    pub http_hosts: BTreeMap<String, Bytes>,
}

pub(crate) struct Challenge {
    pub host: String,
    pub value: String,
    session: i64,
    created: i64,
    is_answered: bool,
}

fn under<'a>(entries: &'a Entries, prefix: &str) -> BTreeMap<String, &'a Entry> {
    let named = entries.iter().filter_map(|(key, entry)| {
        Some((std::str::from_utf8(key).ok()?.strip_prefix(prefix)?.to_owned(), entry))
    });
    named.collect()
}

fn list<T: DeserializeOwned>(entries: &Entries, prefix: &'static str) -> Listing<T> {
    Table::new(prefix).list(&mut entries.iter().map(|(key, entry)| (&key[..], &entry.value[..])))
}

/// Decodes records on which all zones depend.
fn decode<T: DeserializeOwned>(
    entries: &Entries,
    prefix: &'static str,
) -> Result<BTreeMap<String, T>, String> {
    let mut listing = list::<T>(entries, prefix);
    match listing.unreadable.pop() {
        Some((_, record)) => Err(record.into()),
        None => Ok(listing.present.into_iter().collect()),
    }
}

impl Inputs {
    pub async fn read(client: &Client) -> Result<Inputs, String> {
        let (revision, own) = client.read_all(keys::ROOT).await.map_err(describe)?;
        let (_, balancers) = client.read_all(keys::BALANCER_ROOT).await.map_err(describe)?;
        let (_, routes) = client.read_all(ROUTES).await.map_err(describe)?;
        let answers = under(&balancers, keys::ANSWERS);
        let mut challenges = Vec::new();
        for (value, entry) in under(&balancers, keys::CHALLENGES).into_iter().take(CHALLENGES_MAX) {
            challenges.push(Challenge {
                host: synod_facts::if_readable(&entry.value).unwrap_or_default(),
                is_answered: answers.contains_key(&value),
                value,
                session: entry.session,
                created: entry.created,
            });
        }

        // An unreadable zone is left alone, and its hosts do not fall to the zone above it.
        let zones = BTreeMap::from_iter(list::<Zone>(&own, keys::ZONES).present);
        let all_zones = under(&own, keys::ZONES);
        let is_known = |host: &str| {
            zone_of(host, all_zones.keys()).is_none_or(|zone| zones.contains_key(zone))
        };
        challenges.retain(|challenge| is_known(&challenge.host));
        let hosts = under(&routes, ROUTES)
            .keys()
            .filter_map(|route| host_of_route(route).map(String::from))
            .filter(|host| is_known(host))
            .collect();

        let requests = own.iter().filter(|(key, _)| !key.starts_with(keys::STATUSES.as_bytes()));
        Ok(Inputs {
            revision,
            requested: requests.map(|(_, entry)| entry.modified).max().unwrap_or(0),
            owner: decode::<String>(&own, keys::OWNER)?.remove(""),
            zones,
            // Without an earlier status, the removal of unrouted hosts only comes later.
            statuses: list(&own, keys::STATUSES).present.into_iter().collect(),
            addresses: decode(&own, keys::ADDRESSES)?,
            takeovers: under(&own, keys::TAKEOVERS)
                .into_iter()
                .map(|(host, entry)| (host, entry.modified))
                .collect(),
            withdrawals: under(&own, keys::WITHDRAWALS).into_keys().collect(),
            present: decode::<Presence>(&balancers, keys::PRESENCES)?.into_values().collect(),
            hosts,
            challenges,
            http_hosts: under(&balancers, keys::HTTP_HOSTS)
                .into_iter()
                .map(|(zone, entry)| (zone, entry.value.clone()))
                .collect(),
        })
    }
}

impl Challenge {
    /// Answers the balancer once, if it still waits.
    pub async fn answer(&self, client: &Client, answer: ChallengeAnswer) -> Result<(), String> {
        if self.is_answered {
            return Ok(());
        }
        let waits = Condition::Created(format!("{}{}", keys::CHALLENGES, self.value), self.created);
        let json = serde_json::to_vec(&answer).map_err(describe)?;
        let put =
            Change::Put(format!("{}{}", keys::ANSWERS, self.value), json.into(), self.session);
        client.write_if(vec![waits], vec![put], None).await.map(drop).map_err(describe)
    }
}
