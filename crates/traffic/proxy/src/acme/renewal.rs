//! Watches the cluster's certificates, and orders those that are due.

use super::advice::poll_forever;
use super::agreement::{announce_forever, compare_forever};
use super::coverage::{self, Coverage};
use super::dns_challenge::{self, Challenge};
use super::protocol::{Http, as_throttle, describe, generate_account_key, obtain, open_account};
use super::schedule::Authority;
use super::{Certificates, Loaded, certificate_file};
use crate::Catalog;
use bytes::Bytes;
use instant_acme::CertificateIdentifier;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use synod_api_records::routes::wildcard_of;
use synod_client::claim::{Claim, Terms};
use synod_client::{Change, Client, Condition, Entry, Error, Session, SessionOptions};
use synod_diagnose::{CERTIFICATES, CertificateRecord};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const PREFIX: &str = "synod/acme/";
const ORDERS: &str = synod_api_records::routes::CERTIFICATE_ORDERS;
const CHALLENGES: &str = "synod/acme/challenge/";
const ACCOUNT_FILE: &str = ".acme/account";

/// The session TTL: the time until another balancer takes over a dead balancer's order.
const SESSION_TTL: Duration = Duration::from_secs(5);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after the cluster has refused or not answered a request.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The time allowed for a challenge response to reach the other balancers.
const PROPAGATION_DELAY: Duration = Duration::from_secs(1);
const ORDER_TIMEOUT: Duration = Duration::from_secs(180);
/// Maximum attempts to store a new certificate while the cluster changes its leader.
const STORE_ATTEMPTS: usize = 5;
/// Maximum length of a stored error, in characters.
const ERROR_MAX: usize = 500;

pub(super) type Entries = BTreeMap<Bytes, Entry>;

/// The certificate authority that a balancer orders from.
pub struct AcmeSettings {
    pub(super) directory: String,
    pub(super) authority: Authority,
    email: Option<String>,
    pub(super) http: Http,
}

/// The reason why an order has failed.
struct OrderFailure {
    reason: String,
    /// The time to wait, if the CA has asked to come back later.
    throttle_s: Option<i64>,
}

impl From<String> for OrderFailure {
    fn from(reason: String) -> OrderFailure {
        OrderFailure { reason, throttle_s: None }
    }
}

impl From<instant_acme::Error> for OrderFailure {
    fn from(error: instant_acme::Error) -> OrderFailure {
        match as_throttle(&error) {
            Some(throttle) => {
                OrderFailure { reason: throttle.to_string(), throttle_s: Some(throttle.delay_s) }
            }
            None => describe(error).into(),
        }
    }
}

impl AcmeSettings {
    /// Creates the settings. `ca_file` holds the root certificates for verifying the directory's
    /// server, by default the system's. The CA is not contacted until a host needs a certificate.
    pub fn new(
        directory: String,
        email: Option<String>,
        ca_file: Option<&Path>,
    ) -> Result<AcmeSettings, String> {
        if !directory.starts_with("https://") {
            return Err(format!("the ACME directory {directory:?} must begin with https://"));
        }
        let authority = Authority::new(&directory);
        if authority.is_staging {
            tracing::warn!(target: "synod::proxy", "the ACME directory is a staging service, whose certificates clients do not trust; those of other authorities stay until they are due");
        }

        let http = Http::new(ca_file, &|name| std::env::var(name).ok())?;
        Ok(AcmeSettings { directory, authority, email, http })
    }
}

pub(super) fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() as i64
}

/// Returns the entries under a prefix, with the prefix stripped from their keys.
pub(super) fn entries_under<'a>(entries: &'a Entries, prefix: &str) -> Vec<(&'a str, &'a Entry)> {
    let mut found = Vec::new();
    for (key, entry) in entries {
        let rest = std::str::from_utf8(key).ok().and_then(|key| key.strip_prefix(prefix));
        found.extend(rest.map(|rest| (rest, entry)));
    }
    found
}

pub(super) fn try_decode(entry: &Entry) -> Option<CertificateRecord> {
    synod_facts::if_readable(&entry.value)
}

pub(super) fn decode(entry: &Entry) -> CertificateRecord {
    try_decode(entry).unwrap_or_default()
}

fn put_record(host: &str, record: &CertificateRecord) -> Change {
    let value = serde_json::to_vec(record).unwrap_or_default();
    Change::Put(format!("{CERTIFICATES}{host}"), value.into(), 0)
}

/// Writes a record unless it has changed since revision `modified`, and returns the new revision.
pub(super) async fn replace_record(
    client: &Client,
    host: &str,
    modified: i64,
    record: &CertificateRecord,
) -> Result<Option<i64>, Error> {
    let unchanged = Condition::Modified(format!("{CERTIFICATES}{host}"), modified);
    client.write_if(vec![unchanged], vec![put_record(host, record)], None).await
}

/// The TTL is short, so that a dead balancer's file cache rarely delays a write.
fn session_options() -> SessionOptions {
    SessionOptions { ttl: SESSION_TTL, ..SessionOptions::named("acme") }
}

pub(super) async fn open_session(client: &Client) -> Result<Session, Error> {
    client.open_session(session_options()).await
}

/// Keeps the catalog's certificates current for as long as the future is polled. While the cluster
/// is unreachable, the last ones stay in use.
pub async fn maintain_certificates(catalog: &Catalog, client: &Client, settings: &AcmeSettings) {
    let (store, (sender, entries)) = (&*catalog.certificates, watch::channel(Entries::new()));
    let is_agreed = AtomicBool::new(false);
    let call_authority = async {
        let paused = synod_kv_coordination::ACME_PAUSED.as_bytes();
        let may_call = |all: &Entries| !all.is_empty() && !all.contains_key(paused);
        let _ = entries.clone().wait_for(may_call).await;
        tokio::select! {
            () = poll_forever(store, client, settings, entries.clone()) => {}
            () = order_forever(store, client, settings, entries.clone(), &is_agreed) => {}
        }
    };
    tokio::select! {
        () = follow(store, client, &sender) => {}
        () = load_forever(store, client, entries.clone()) => {}
        () = announce_forever(client, &settings.authority) => {}
        () = compare_forever(&settings.authority, entries.clone(), &is_agreed) => {}
        () = call_authority => {}
    }
}

/// Tells a balancer without an HTTPS listener which hosts it must not serve in clear text.
pub async fn follow_certificate_requests(catalog: &Catalog, client: &Client) {
    follow(&catalog.certificates, client, &watch::Sender::new(Entries::new())).await;
}

async fn follow(store: &Certificates, client: &Client, sender: &watch::Sender<Entries>) {
    let mut mirror = client.mirror(PREFIX);
    let mut has_warned = false;
    loop {
        if let Err(e) = mirror.changed().await {
            if matches!(e, Error::Refused(_)) && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(target: "synod::proxy", key = PREFIX, error = %e, "cannot watch certificates");
            }
            sleep(CHECK_INTERVAL).await;
            continue;
        }
        has_warned = false;
        apply(store, mirror.entries());
        sender.send_replace(mirror.entries().clone());
    }
}

fn apply(store: &Certificates, entries: &Entries) {
    let records = entries_under(entries, CERTIFICATES).into_iter();
    let last_readable = |host: &str, entry: &Entry| {
        try_decode(entry).or_else(|| store.read().records.get(host).cloned()).unwrap_or_default()
    };
    let records: BTreeMap<_, _> =
        records.map(|(host, entry)| (host.to_owned(), last_readable(host, entry))).collect();
    let challenges = entries_under(entries, CHALLENGES).into_iter();
    let mut state = store.write();
    state.is_read = true;
    state.challenges =
        challenges.map(|(token, entry)| (token.to_owned(), entry.value.clone())).collect();
    let earlier = std::mem::take(&mut state.records);
    // A team's certificate that was withdrawn is not served until its successor arrives.
    state.loaded.retain(|host, _| {
        let was_of_team = earlier.get(host).is_some_and(|old| old.team.is_some());
        records.get(host).is_some_and(|new| new.generation != 0 || !was_of_team)
    });
    state.records = records;
}

async fn load_forever(
    store: &Certificates,
    client: &Client,
    mut entries: watch::Receiver<Entries>,
) {
    loop {
        let current = entries.borrow_and_update().clone();
        let mut is_complete = true;
        for (host, entry) in entries_under(&current, CERTIFICATES) {
            let loaded_generation =
                store.read().loaded.get(host).map(|(generation, _)| *generation);
            let generation = decode(entry).generation;
            if generation != 0
                && loaded_generation != Some(generation)
                && let Err(error) = load(store, client, host, entry).await
            {
                tracing::warn!(target: "synod::proxy", host, error, "cannot load a certificate");
                is_complete = false;
            }
        }
        if !is_complete {
            sleep(RETRY_DELAY).await;
        } else if entries.changed().await.is_err() {
            return;
        }
    }
}

async fn load(
    store: &Certificates,
    client: &Client,
    host: &str,
    entry: &Entry,
) -> Result<(), String> {
    let session = open_session(client).await.map_err(|e| e.to_string())?;
    let file = session.files().get(&certificate_file(host)).await;
    let _ = session.close().await;
    let Some(file) = file.map_err(|e| e.to_string())? else {
        // The file was deleted, so order a new certificate.
        let reset = decode(entry).without_certificate(now());
        let written = replace_record(client, host, entry.modified, &reset).await;
        return written.map(drop).map_err(|e| e.to_string());
    };
    let loaded = (decode(entry).generation, Loaded::parse(&file.contents)?);
    let mut state = store.write();
    if state.records.get(host).is_some_and(|record| record.generation != 0) {
        state.loaded.insert(host.to_owned(), loaded);
    }
    Ok(())
}

async fn order_forever(
    store: &Certificates,
    client: &Client,
    settings: &AcmeSettings,
    entries: watch::Receiver<Entries>,
    is_agreed: &AtomicBool,
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let current = entries.borrow().clone();
        for (host, entry) in entries_under(&current, CERTIFICATES) {
            let is_claimed = current.contains_key(format!("{ORDERS}{host}").as_bytes());
            let is_agreed = is_agreed.load(Relaxed);
            if !is_claimed
                && let Err(e) =
                    advance(store, client, settings, host, entry, &entries, is_agreed).await
            {
                tracing::warn!(target: "synod::proxy", host, error = %e, "cannot record the state of a certificate order in the cluster");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Takes the next step for a host, if one is due.
async fn advance(
    store: &Certificates,
    client: &Client,
    settings: &AcmeSettings,
    host: &str,
    entry: &Entry,
    entries: &watch::Receiver<Entries>,
    is_agreed: bool,
) -> Result<(), Error> {
    // An unreadable record may be that of a user's certificate, which an order would overwrite.
    let Some(record) = try_decode(entry) else { return Ok(()) };

    let wildcard = wildcard_of(host).and_then(|name| store.read().records.get(&name).cloned());
    match coverage::decide(&record, wildcard.as_ref(), now()) {
        Coverage::Unchanged => {}
        Coverage::Pending => return Ok(()),
        Coverage::Replace(new) => {
            return replace_record(client, host, entry.modified, &new).await.map(drop);
        }
    }

    let authority = &settings.authority;
    if is_agreed {
        let is_staging = store.inspect(host, &record, |loaded| loaded.is_staging);
        let adopted = authority.adopt(&record, is_staging, now());
        if adopted != record {
            return replace_record(client, host, entry.modified, &adopted).await.map(drop);
        }
    }
    if !authority.should_order(&record, is_agreed, now()) {
        return Ok(());
    }
    let id = store.inspect(host, &record, |loaded| loaded.id.clone()).flatten();
    let replaces = id.filter(|_| record.authority == authority.id);
    let zones = dns_challenge::read_zones(&entries.borrow());
    let challenge = Challenge::choose(host, record.failures, &zones);
    try_order(client, settings, host, entry, challenge, replaces).await
}

/// Orders a certificate and records the outcome, unless another balancer claims the order first.
async fn try_order(
    client: &Client,
    settings: &AcmeSettings,
    host: &str,
    entry: &Entry,
    challenge: Challenge,
    replaces: Option<CertificateIdentifier<'_>>,
) -> Result<(), Error> {
    let record_key = format!("{CERTIFICATES}{host}");
    let terms = Terms {
        keys: vec![format!("{ORDERS}{host}")],
        session: session_options(),
        conditions: vec![Condition::Modified(record_key.clone(), entry.modified)],
        ..Terms::default()
    };
    let Some(claim) = Claim::take(client, terms).await? else { return Ok(()) };

    // A CA limits the orders, so one goes on while its claim is only in doubt, as during an election.
    tracing::info!(target: "synod::proxy", host, "ordering a certificate");
    let ordering =
        timeout(ORDER_TIMEOUT, order(client, claim.session(), settings, host, challenge, replaces));
    let outcome = tokio::select! {
        outcome = ordering => outcome,
        () = claim.session().over() => return Err(Error::SessionOver),
    };

    let outcome = outcome
        .unwrap_or_else(|_| Err("the CA did not complete the order in time".to_owned().into()));
    let record = outcome.unwrap_or_else(|OrderFailure { reason, throttle_s }| {
        let error: String =
            reason.replace(char::is_control, " ").chars().take(ERROR_MAX).collect();
        tracing::warn!(target: "synod::proxy", host, error, seconds = throttle_s, "cannot obtain a certificate");
        let failed = decode(entry).after_failure(&settings.authority.id, error, now());
        match throttle_s {
            Some(delay_s) => failed.throttled(delay_s, now()),
            None => failed,
        }
    });

    let is_same_record = Condition::Created(record_key, entry.created);
    claim.write_if(vec![is_same_record], vec![put_record(host, &record)]).await?;
    claim.release().await
}

async fn account_key(session: &Session) -> Result<Vec<u8>, String> {
    let failed = |e: Error| format!("cannot access {ACCOUNT_FILE} in the cluster: {e}");
    if let Some(file) = session.files().get(ACCOUNT_FILE).await.map_err(failed)? {
        return Ok(file.contents.to_vec());
    }
    let key = generate_account_key().map_err(describe)?;
    session.files().set_secret(ACCOUNT_FILE, key.clone()).await.map_err(failed)?;
    Ok(key)
}

/// Obtains and stores a certificate, and returns the host's new record.
async fn order(
    client: &Client,
    session: &Session,
    settings: &AcmeSettings,
    host: &str,
    challenge: Challenge,
    replaces: Option<CertificateIdentifier<'_>>,
) -> Result<CertificateRecord, OrderFailure> {
    let AcmeSettings { directory, authority, email, http } = settings;
    let key = account_key(session).await?;
    let account = open_account(http.clone(), directory, key, email.as_deref()).await?;
    let serve = async |token: &str, answer: &str| -> Result<(), String> {
        if challenge == Challenge::Dns {
            return dns_challenge::publish(client, session.id(), host, answer).await;
        }
        let key = format!("{CHALLENGES}{token}");
        client.put(&key, answer.to_owned(), session.id()).await.map_err(|e| e.to_string())?;
        sleep(PROPAGATION_DELAY).await;
        Ok(())
    };
    let pem = obtain(&account, host, challenge, replaces, serve).await?;
    let Loaded { not_before, not_after, .. } = Loaded::parse(pem.as_bytes())?;
    let generation = store_file(session, host, pem).await?;
    let record = CertificateRecord {
        generation,
        not_before,
        not_after,
        authority: authority.id.clone(),
        issued_at: now(),
        ..CertificateRecord::default()
    };
    if record.due_at() <= now() {
        // Without a delay, this would order certificates until the CA's limit is reached.
        return Ok(record.after_failure(
            &authority.id,
            "the new certificate is already due for renewal; check the clock".into(),
            now(),
        ));
    }
    Ok(record)
}

/// Writes a certificate's file, and returns its generation. CAs issue only a few a week.
async fn store_file(session: &Session, host: &str, pem: String) -> Result<i64, String> {
    let file = certificate_file(host);
    let mut attempts = 0;
    loop {
        attempts += 1;
        match session.files().set_secret(&file, pem.clone()).await {
            Ok((generation, true)) => return Ok(generation),
            Ok((generation, false)) => {
                tracing::warn!(target: "synod::proxy", file, "the cluster's secrets are not sealed (encrypted at rest), so a private key is stored in clear text; see `synod admin secrets`");
                return Ok(generation);
            }
            Err(Error::Unavailable(_) | Error::Cached(_)) if attempts < STORE_ATTEMPTS => {
                sleep(CHECK_INTERVAL).await;
            }
            Err(e) => return Err(format!("cannot store {file} in the cluster: {e}")),
        }
    }
}
