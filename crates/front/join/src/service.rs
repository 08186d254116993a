//! The node side of joining: stores the tokens, signs the workers' keys and manages their users.

use crate::machine_list::{Destination, ListedMachine, MachineList};
use crate::messages::{
    ClusterInfo, Enrollment, JoinRequest, NewToken, TokenInfo, TokenRequest, TokenScope, VOTERS,
};
use crate::records::{TokenRecord, WorkerRecord, hash_secret, revoked_ms, token_key, worker_key};
pub(super) use crate::token::CERTIFICATE_LIFETIME;
use crate::token::JoinToken;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::de::DeserializeOwned;
use serde_json::json;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};
use synod_client::address_of;
use synod_clock::now_ms;
use synod_jobs_placement::validate_name;
use synod_jobs_records::NodeRecord;
use synod_jobs_records::releases::balancer_user;
use synod_jobs_records::state::keys;
use synod_jobs_records::state::records::encode;
use synod_kv_coordination::txn::{change_if, delete, mod_revision_eq, put, single_key};
use synod_kv_coordination::{
    JOBS, Principal, RequiredAccess, WORKER_ROLE, prefix_range, worker_role_grants, worker_user,
};
use synod_kv_services::{Error, Keyspace, users};
use synod_kv_state::{AuthChange, Command, KeyRange, KeyValue, Outcome, RangeGrant, TxnRequest};
use synod_tls::{ClusterCa, PublicKey, fingerprints};

/// The additional role of workers that may store objects.
const STORAGE_ROLE: &str = "synod:storage-worker";
const DAY_S: u64 = 86_400;
/// Maximum lifetime of a token.
const TTL_MAX_S: u64 = 30 * DAY_S;
/// Maximum tokens that have not expired.
const TOKENS_MAX: usize = 100;
/// Maximum workers and hosts per token, and the length of a host.
const USES_MAX: u32 = 10_000;
const HOSTS_MAX: usize = 100;
const HOST_BYTES_MAX: usize = 253;
/// Maximum endpoints in a token's text.
const TOKEN_ENDPOINTS_MAX: usize = 5;
/// How often a revocation reads and writes a node's record before it gives up.
const REVOCATION_ATTEMPTS: usize = 5;

/// The reason that a request failed.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Refusal {
    /// The token is unknown, expired or used up.
    BadToken(String),
    /// The caller's address has sent too many bad tokens.
    Paused,
    /// The worker is revoked.
    Revoked,
    /// The request is wrong.
    Invalid(String),
    /// The cluster's state or settings forbid it.
    Conflict(String),
    /// The caller should try again.
    Unavailable(String),
}

impl From<Error> for Refusal {
    fn from(e: Error) -> Refusal {
        Refusal::Unavailable(e.to_string())
    }
}

/// The join operations. They run with the member's permissions, so the routes must authorize the
/// caller.
pub(super) struct JoinService {
    pub keyspace: Keyspace,
    /// The cluster file, if this node identifies users by the certificates that it signs.
    pub cluster_file: Option<PathBuf>,
    /// The port of this node's object store.
    pub s3_port: Option<u16>,
    /// Whether this node has a target and a key for backups.
    pub has_backups: bool,
}

pub(super) fn parse_key(text: &str) -> Result<PublicKey, Refusal> {
    let key = BASE64_STANDARD.decode(text).ok().and_then(PublicKey::from_bytes);
    key.ok_or_else(|| Refusal::Invalid("the public key must be a P-256 point".into()))
}

pub(super) fn name_taken(name: &str) -> Refusal {
    Refusal::Conflict(format!(
        "the name {name:?} is taken: choose another with --name, or free it with {}",
        synod_advice::job_revoke_node(name)
    ))
}

fn check_token_request(request: &TokenRequest) -> Result<(), Refusal> {
    let is_host = |host: &String| {
        let is_plain = host.chars().all(|c| c.is_ascii_alphanumeric() || ".-".contains(c));
        host.parse::<IpAddr>().is_ok() || is_plain && (1..=HOST_BYTES_MAX).contains(&host.len())
    };
    let reason = if !(1..=TTL_MAX_S).contains(&request.ttl_s) {
        format!("--ttl must be between 1 second and {} days", TTL_MAX_S / DAY_S)
    } else if !(1..=USES_MAX).contains(&request.uses) {
        format!("--uses must be between 1 and {USES_MAX}")
    } else if request.hosts.len() > HOSTS_MAX || !request.hosts.iter().all(is_host) {
        format!("--hosts accepts at most {HOSTS_MAX} host names or IP addresses, without ports")
    } else if request.machines && request.storage {
        "--machines cannot be used with --storage".to_owned()
    } else {
        return Ok(());
    };
    Err(Refusal::Invalid(reason))
}

/// Returns the host for a worker's certificate: its source address, or a host that the token
/// allows. With an arbitrary host, a worker could impersonate a member.
pub(super) fn choose_host(
    requested: Option<&str>,
    from: IpAddr,
    token: &TokenInfo,
) -> Result<String, Refusal> {
    match requested.filter(|host| host.parse::<IpAddr>().ok() != Some(from)) {
        None => Ok(from.to_string()),
        Some(host) if token.hosts.iter().any(|known| known == host) => Ok(host.to_owned()),
        Some(host) => Err(Refusal::Invalid(format!(
            "the worker advertises {host:?}, but connects from {from}: change \
             --listen or --advertise-url, or create a token with --hosts"
        ))),
    }
}

fn concurrent_change() -> Refusal {
    Refusal::Unavailable("conflict with a concurrent request; try again".into())
}

impl JoinService {
    pub fn authority(&self) -> Result<ClusterCa, Refusal> {
        let file = self.cluster_file.as_ref().filter(|_| self.keyspace.users().enabled);
        let reason = "joining with a token requires that authentication is enabled, and that the nodes use only their cluster-file for TLS";
        ClusterCa::open(file.ok_or_else(|| Refusal::Conflict(reason.into()))?).map_err(|error| {
            tracing::warn!(error, "cannot sign the certificates of workers");
            Refusal::Unavailable("this node cannot read its cluster file".into())
        })
    }

    /// Returns the certificates of the cluster's CAs.
    pub fn ca(&self) -> Result<String, Refusal> {
        Ok(self.authority()?.pem())
    }

    /// Returns the members' client addresses. Learners come last, because they refuse most calls.
    pub fn endpoints(&self) -> Vec<String> {
        [self.endpoints_of(false), self.endpoints_of(true)].concat()
    }

    /// Returns the client addresses of either the learners or the voters.
    pub fn endpoints_of(&self, are_learners: bool) -> Vec<String> {
        let published = self.keyspace.handle().published();
        let learners = &self.keyspace.handle().status().consensus.membership.learners;
        let members =
            published.members().values().filter(|one| learners.contains(&one.id) == are_learners);
        let urls = members.filter_map(|member| member.client_urls.first());
        urls.map(|url| address_of(url).to_owned()).collect()
    }

    pub fn page(&self, range: &KeyRange) -> Result<Vec<KeyValue>, Refusal> {
        let found = self.keyspace.handle().published().page(range, usize::MAX, usize::MAX);
        found.map_err(|e| Refusal::Unavailable(e.to_string()))
    }

    /// Returns a record, and its revision or 0.
    pub fn read<T: DeserializeOwned>(&self, key: String) -> Result<(Option<T>, i64), Refusal> {
        let Some(kv) = self.page(&single_key(key))?.pop() else { return Ok((None, 0)) };
        let record = crate::records::decode(&kv.key, &kv.value).map_err(Refusal::Conflict)?;
        Ok((Some(record), kv.mod_revision))
    }

    pub async fn commit(&self, txn: TxnRequest) -> Result<(), Refusal> {
        if self.try_commit(txn).await? { Ok(()) } else { Err(concurrent_change()) }
    }

    /// Returns whether the transaction's conditions held.
    async fn try_commit(&self, txn: TxnRequest) -> Result<bool, Refusal> {
        let (outcome, _) = self.keyspace.commit(&Command::Txn(txn)).await?;
        Ok(matches!(outcome, Outcome::Txn(result) if result.succeeded))
    }

    /// Lists the tokens, sorted by expiry.
    pub async fn tokens(&self) -> Result<Vec<TokenInfo>, Refusal> {
        self.keyspace.barrier().await?;
        let pairs = self.page(&prefix_range(token_key("").as_bytes()))?;
        let records =
            pairs.iter().filter_map(|kv| synod_facts::if_readable::<TokenRecord>(&kv.value));

        let users = self.keyspace.users();
        let listed = |mut record: TokenRecord| {
            if record.has_lost_creator(&users) {
                record.info.expires_ms = record.info.expires_ms.min(now_ms());
            }
            record.info
        };
        let mut tokens: Vec<TokenInfo> = records.map(listed).collect();
        tokens.sort_by_key(|token| token.expires_ms);
        Ok(tokens)
    }

    /// Creates a token, and deletes those that have expired.
    pub async fn create_token(
        &self,
        request: TokenRequest,
        caller: &Principal,
    ) -> Result<NewToken, Refusal> {
        check_token_request(&request)?;
        let known = self.tokens().await?;
        let ca = self.ca()?;
        let now_ms = now_ms();
        let (expired, live) =
            known.split_at(known.partition_point(|existing| existing.expires_ms <= now_ms));
        if live.iter().filter(|existing| existing.problem(now_ms).is_none()).count() >= TOKENS_MAX {
            let reason = format!(
                "the limit of {TOKENS_MAX} valid tokens is reached: revoke some, or share one token among workers with --uses"
            );
            return Err(Refusal::Conflict(reason));
        }
        self.ensure_role(WORKER_ROLE, worker_role_grants()).await?;
        if let (true, RequiredAccess::Api(key, _)) =
            (request.storage, RequiredAccess::STORE_OBJECTS)
        {
            let grant = RangeGrant { range: single_key(key), read: false, write: true };
            self.ensure_role(STORAGE_ROLE, vec![grant]).await?;
        }
        // A token that outlives the founding of the cluster must not be worth the cluster file.
        let voters = self.keyspace.handle().status().consensus.membership.voters.len();
        let scope = match request.machines {
            false => TokenScope::Worker,
            true if voters < VOTERS => TokenScope::Member,
            true => TokenScope::Machine,
        };
        // The first CA of a cluster file is the one that signs.
        let ca_hash = fingerprints(&ca).into_iter().next().map(|(hash, _)| hash);
        let ca_hash =
            ca_hash.ok_or_else(|| Refusal::Conflict("the cluster file is damaged".into()))?;
        let endpoints = self.endpoints().into_iter().take(TOKEN_ENDPOINTS_MAX).collect();
        let token = JoinToken::generate(ca_hash, endpoints).map_err(Refusal::Unavailable)?;
        let info = TokenInfo {
            id: token.id.clone(),
            created_by: caller.user().map(|name| name.to_string()).unwrap_or_default(),
            expires_ms: now_ms + request.ttl_s * 1_000,
            uses: request.uses,
            used: 0,
            hosts: request.hosts,
            storage: request.storage,
            scope,
        };
        let creator = match caller {
            Principal::User(id) => Some(String::from_utf8_lossy(&id.encode()).into_owned()),
            _ => None,
        };
        let hash = hash_secret(&token.secret_text());
        let record =
            TokenRecord { hash, info: info.clone(), creator, origin: self.origin_of(caller)? };
        let key = token_key(&token.id);
        let expiry_time_ms = synod_clock::expiry_time_ms(TTL_MAX_S * 1_000);
        let deletions = expired
            .iter()
            .filter(|existing| existing.expires_ms <= expiry_time_ms)
            .take(TOKENS_MAX)
            .map(|existing| delete(single_key(token_key(&existing.id))));
        let changes = deletions.chain([put(key.clone(), json!(record).to_string(), 0)]).collect();
        self.commit(change_if(vec![mod_revision_eq(key, 0)], changes)).await?;
        Ok(NewToken { token: token.to_text(), info })
    }

    /// Creates a role if necessary, and adds any missing grants. Permissions that an operator has
    /// added are kept.
    pub async fn ensure_role(&self, role: &str, grants: Vec<RangeGrant>) -> Result<(), Refusal> {
        let existing_grants = self.keyspace.users().roles.get(role).cloned();
        if existing_grants.is_none() {
            users::change(&self.keyspace, AuthChange::AddRole(role.into())).await?;
        }
        for grant in grants {
            if !existing_grants.iter().flatten().any(|existing| existing.range == grant.range) {
                let change = AuthChange::GrantPermission(role.into(), grant);
                users::change(&self.keyspace, change).await?;
            }
        }
        Ok(())
    }

    /// Deletes a token. The workers that joined with it stay.
    pub async fn revoke_token(&self, id: &str) -> Result<(), Refusal> {
        self.keyspace.barrier().await?;
        if self.page(&single_key(token_key(id)))?.is_empty() {
            let reason =
                format!("token {id:?} not found; `synod admin join-token list` shows the IDs");
            return Err(Refusal::Invalid(reason));
        }
        self.commit(change_if(Vec::new(), vec![delete(single_key(token_key(id)))])).await
    }

    /// Deletes a worker's user, which revokes all of its certificates, and frees its name. The same
    /// happens to the balancer of a whole machine.
    pub async fn revoke_worker(&self, name: &str) -> Result<(), Refusal> {
        self.keyspace.barrier().await?;
        let key = worker_key(name);
        let user = worker_user(name);
        let stored = self.page(&single_key(key.clone()))?.pop();
        let revision = stored.as_ref().map_or(0, |kv| kv.mod_revision);
        let balancer = stored
            .filter(|kv| crate::records::may_be_machine(&kv.value))
            .map(|_| balancer_user(name));
        if let Some(user) = balancer.filter(|user| self.keyspace.users().users.contains_key(user)) {
            users::change(&self.keyspace, AuthChange::DeleteUser(user)).await?;
        }
        if self.keyspace.users().users.contains_key(&user) {
            users::change(&self.keyspace, AuthChange::DeleteUser(user.clone())).await?;
        } else if revision == 0 {
            return Err(Refusal::Invalid(format!("no worker {name:?} has joined with a token")));
        }
        self.end_loans(&user).await?;
        self.revoke_tunnel(name).await?;
        let unchanged = mod_revision_eq(key.clone(), revision);
        self.commit(change_if(vec![unchanged], vec![delete(single_key(key))])).await
    }

    /// Removes the WireGuard key from the record of a node that can no longer write it. The other nodes
    /// then drop its packets.
    async fn revoke_tunnel(&self, name: &str) -> Result<(), Refusal> {
        let key = keys::node(name);

        // The scheduler writes the same record when it notices that the node is gone.
        for _ in 0..REVOCATION_ATTEMPTS {
            let Some(stored) = self.page(&single_key(key.clone()))?.pop() else { return Ok(()) };

            // A worker must not keep its key by writing a record that cannot be read.
            let node = synod_facts::if_readable::<NodeRecord>(&stored.value);
            let unchanged = mod_revision_eq(key.clone(), stored.mod_revision);
            let change = match node {
                Some(node) => put(key.clone(), encode(&NodeRecord { network: None, ..node }), 0),
                None => delete(single_key(key.clone())),
            };
            if self.try_commit(change_if(vec![unchanged], vec![change])).await? {
                return Ok(());
            }
        }
        Err(concurrent_change())
    }

    /// Returns a worker's record unless it is revoked, and the revision of the record's key.
    pub fn worker(&self, name: &str) -> Result<(Option<WorkerRecord>, i64), Refusal> {
        let (record, revision) = self.read::<WorkerRecord>(worker_key(name))?;
        let revoked_ms = revoked_ms(&self.keyspace.users(), name);
        Ok((record.filter(|record| record.joined_ms > revoked_ms), revision))
    }

    /// Like [`JoinService::worker`], for a whole machine.
    fn whole_machine(&self, name: &str) -> Result<Option<(WorkerRecord, i64)>, Refusal> {
        let (record, revision) = self.worker(name).map_err(|refusal| match refusal {
            // Another node may be able to read the record.
            Refusal::Conflict(reason) => Refusal::Unavailable(reason),
            other => other,
        })?;

        Ok(record.filter(|record| record.machine.is_some()).map(|record| (record, revision)))
    }

    /// Lists the whole machines that are not revoked.
    pub async fn machine_list(&self) -> Result<MachineList, Refusal> {
        self.keyspace.barrier().await?;

        let prefix = worker_key("");
        let mut list = MachineList::new();
        for pair in self.page(&prefix_range(prefix.as_bytes()))? {
            let name = String::from_utf8_lossy(&pair.key[prefix.len()..]).into_owned();
            let Some((record, _)) = self.whole_machine(&name)? else { continue };

            let destination = record.destination.and_then(|text| Destination::try_from(text).ok());
            list.insert(name, ListedMachine { joined_ms: record.joined_ms, destination });
        }

        Ok(list)
    }

    /// Stores a machine's destination, unless that machine has left.
    pub async fn set_destination(&self, name: &str, wanted: &ListedMachine) -> Result<(), Refusal> {
        self.keyspace.barrier().await?;

        let found =
            self.whole_machine(name)?.filter(|(record, _)| record.joined_ms == wanted.joined_ms);
        let Some((mut record, revision)) = found else { return Ok(()) };
        record.destination = wanted.destination.as_ref().map(|new| new.as_str().to_owned());

        let unchanged = mod_revision_eq(worker_key(name), revision);
        let change = put(worker_key(name), json!(record).to_string(), 0);
        self.commit(change_if(vec![unchanged], vec![change])).await
    }

    /// Returns whether a worker has this name, however it was set up.
    pub fn has_worker(&self, name: &str) -> Result<bool, Refusal> {
        let published = self.keyspace.handle().published();
        Ok(published.users().users.contains_key(&worker_user(name))
            || !self.page(&single_key(format!("{JOBS}offer/{name}")))?.is_empty())
    }

    /// Returns the record of the token with this secret, and the record's revision.
    pub fn token(&self, id: &str, secret: &str) -> Result<(TokenRecord, i64), Refusal> {
        let (token, revision) = self.read::<TokenRecord>(token_key(id))?;
        let token = token.filter(|token| token.hash == hash_secret(secret)).ok_or_else(|| {
            Refusal::BadToken("the token is unknown: it was revoked, or has expired".into())
        })?;
        if token.has_lost_creator(&self.keyspace.users()) {
            let reason = "the token has ended with the credential or the user that created it";
            return Err(Refusal::BadToken(reason.into()));
        }
        Ok((token, revision))
    }

    /// Counts a use of a token and stores a worker's record, unless either has changed since its
    /// revision.
    pub async fn use_token(
        &self,
        (token, token_revision): (&mut TokenRecord, i64),
        name: &str,
        (record, revision): (&WorkerRecord, i64),
    ) -> Result<(), Refusal> {
        token.info.used += 1;
        let unchanged = vec![
            mod_revision_eq(token_key(&token.info.id), token_revision),
            mod_revision_eq(worker_key(name), revision),
        ];
        let changes = vec![
            put(token_key(&token.info.id), json!(token).to_string(), 0),
            put(worker_key(name), json!(record).to_string(), 0),
        ];
        self.commit(change_if(unchanged, changes)).await
    }

    /// Admits a worker. A request that is retried after a lost response counts as one use of the
    /// token.
    pub async fn enroll(&self, request: &JoinRequest, from: IpAddr) -> Result<Enrollment, Refusal> {
        let JoinRequest { id, secret, name, public_key, host } = request;
        self.keyspace.barrier().await?;
        let (mut token, token_revision) = self.token(id, secret)?;
        let (known, revision) = self.worker(name)?;
        let is_repeated = known
            .as_ref()
            .is_some_and(|known| known.token == *id && known.public_key == *public_key);
        if is_repeated {
            token.info.used = 0;
        }
        if let Some(problem) = token.info.problem(now_ms()) {
            return Err(Refusal::BadToken(format!("the token is {problem}")));
        }
        if !is_repeated {
            validate_name("the worker's name", name).map_err(Refusal::Invalid)?;
            parse_key(public_key)?;
            self.authority()?;
            let is_member = self
                .keyspace
                .handle()
                .published()
                .members()
                .values()
                .any(|member| member.name == *name);
            if known.is_some() || is_member || self.has_worker(name)? {
                return Err(name_taken(name));
            }
            let record = WorkerRecord {
                token: id.clone(),
                public_key: public_key.clone(),
                host: choose_host(host.as_deref(), from, &token.info)?,
                joined_ms: now_ms().max(revoked_ms(&self.keyspace.users(), name) + 1),
                machine: None,
                destination: None,
                origin: token.origin.clone(),
            };
            self.use_token((&mut token, token_revision), name, (&record, revision)).await?;
        }
        let roles: &[&str] =
            if token.info.storage { &[WORKER_ROLE, STORAGE_ROLE] } else { &[WORKER_ROLE] };
        self.ensure_user(worker_user(name), roles).await?;
        self.certify(name)
    }

    /// Creates a user without a password if necessary, and adds any missing roles.
    pub async fn ensure_user(&self, user: String, roles: &[&str]) -> Result<(), Refusal> {
        let existing_roles = self.keyspace.users().users.get(&user).map(|user| user.roles.clone());
        if existing_roles.is_none() {
            users::change(&self.keyspace, AuthChange::AddUser(user.clone(), String::new())).await?;
        }
        for role in roles {
            if !existing_roles.as_ref().is_some_and(|granted| granted.contains(*role)) {
                let change = AuthChange::GrantRole(user.clone(), (*role).to_owned());
                users::change(&self.keyspace, change).await?;
            }
        }
        Ok(())
    }

    /// Signs the key with which a worker has joined.
    pub fn certify(&self, name: &str) -> Result<Enrollment, Refusal> {
        let unknown = || Refusal::Conflict(format!("the cluster has no record of worker {name:?}"));
        let record = self.worker(name)?.0.ok_or_else(unknown)?;
        self.sign(&worker_user(name), &record.public_key, vec![record.host.clone()], &record)
    }

    /// Issues a certificate that counts as issued when the worker of `record` joined.
    pub fn sign(
        &self,
        user: &str,
        public_key: &str,
        hosts: Vec<String>,
        record: &WorkerRecord,
    ) -> Result<Enrollment, Refusal> {
        let authority = self.authority()?;
        let key = parse_key(public_key)?;
        let issued = UNIX_EPOCH + Duration::from_millis(record.joined_ms);
        let certificate = authority
            .certify(user, hosts, CERTIFICATE_LIFETIME, issued, &key)
            .map_err(Refusal::Invalid)?;
        let cluster = ClusterInfo { ca: authority.pem(), endpoints: self.endpoints() };
        Ok(Enrollment { certificate, host: record.host.clone(), cluster })
    }
}
