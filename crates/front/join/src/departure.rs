//! Ends what a person's credential or user has obtained, and reads the inventory for `exposure.rs`.

use crate::exposure::{Inventory, Person, leftovers};
use crate::messages::{Creator, CredentialInfo, Leftover, UserDeleted};
use crate::records::{TokenRecord, token_key, worker_key};
use crate::service::{JoinService, Refusal};
use synod_api_records::console::ROUTE_VALUE;
use synod_api_records::monitoring::CURRENT_KEYS;
use synod_api_records::routes::StoredRoutes;
use synod_clock::now_ms;
use synod_jobs_records::JobRecord;
use synod_kv_coordination::file::{FILES, FilePath, Node};
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    ErrorCode, JOB_RECORDS, KEYRING, Principal, ROUTES, S3_SECRET, prefix_range,
};
use synod_kv_services::access::run_as;
use synod_kv_services::sealing::{SealState, is_sealed};
use synod_kv_services::users;
use synod_kv_state::{AuthChange, AuthStore, KeyValue};
use synod_public_dns::keys::ZONES;

/// The most credentials that can stand behind another.
const ORIGIN_MAX: usize = 100;

impl JoinService {
    /// Returns who is behind what `caller` creates: the caller, and those behind its credential.
    pub fn origin_of(&self, caller: &Principal) -> Result<Vec<Creator>, Refusal> {
        let Principal::User(id) = caller else { return Ok(Vec::new()) };
        let credential = match id.serial() {
            Some(serial) => self.read::<CredentialInfo>(crate::key_of_serial(serial))?.0,
            None => None,
        };

        // A credential that was revoked just now has lost its record, and must not pass for the cluster file.
        if id.is_revoked(&self.keyspace.users()) {
            return Err(Refusal::Conflict("your credential is revoked".into()));
        }

        let (credential, origin) = credential.map(|one| (one.id, one.origin)).unzip();
        let mut origin = origin.unwrap_or_default();
        if origin.len() >= ORIGIN_MAX {
            return Err(Refusal::Conflict(format!(
                "your credential descends from {ORIGIN_MAX} others: get a new one with `synod login USER@HOST`"
            )));
        }
        origin.push(Creator { user: id.name().to_string(), credential });
        Ok(origin)
    }

    /// Ends the certificates for applications' keys that a user has fetched.
    pub async fn end_loans(&self, user: &str) -> Result<(), Refusal> {
        for name in users::lent_to(&self.keyspace, user) {
            users::change(&self.keyspace, AuthChange::DeleteUser(name)).await?;
        }
        Ok(())
    }

    /// Deletes a user on behalf of `caller`, and lists what is left to rotate.
    pub async fn delete_user(
        &self,
        name: &str,
        caller: &Principal,
    ) -> Result<UserDeleted, Refusal> {
        self.keyspace.barrier().await?;
        let before = self.keyspace.users();
        if !before.users.contains_key(name) {
            let reason =
                format!("user name not found: {name:?}; `synod user list` shows all users");
            return Err(Refusal::Invalid(reason));
        }

        // The roles go with the user, so a list that fails afterwards cannot be asked for again.
        self.inventory().await?;

        let deletion = users::change(&self.keyspace, AuthChange::DeleteUser(name.to_owned()));
        let mut error = match run_as(caller.clone(), deletion).await {
            Ok(_) => None,
            // Another cell has not confirmed it.
            Err(e) if !self.keyspace.users().users.contains_key(name) => Some(e.to_string()),
            Err(e) if e.kind() == ErrorCode::Unavailable => return Err(e.into()),
            Err(e) => return Err(Refusal::Conflict(e.to_string())),
        };
        if let Err(refusal) = self.end_loans(name).await {
            error = Some(crate::routes::describe(&refusal).1.to_owned());
        }

        Ok(UserDeleted { rotate: self.leftovers(&before, name, None).await?, error })
    }

    /// Lists what is left to rotate. Call it after the person's access has ended, so that nothing can be added.
    pub async fn leftovers(
        &self,
        users: &AuthStore,
        user: &str,
        credential: Option<&CredentialInfo>,
    ) -> Result<Vec<Leftover>, Refusal> {
        Ok(leftovers(&Person { users, user, credential }, &self.inventory().await?))
    }

    /// Returns the pairs below a prefix, each with the rest of its key.
    fn named(&self, prefix: &str) -> Result<Vec<(String, KeyValue)>, Refusal> {
        let pairs = self.page(&prefix_range(prefix.as_bytes()))?.into_iter();
        Ok(pairs.map(|kv| (String::from_utf8_lossy(&kv.key[prefix.len()..]).into(), kv)).collect())
    }

    async fn inventory(&self) -> Result<Inventory, Refusal> {
        let sealer = self.keyspace.sealer();
        let mut cluster = Inventory {
            credentials: self.credentials().await?,
            has_cluster_file: self.cluster_file.is_some(),
            has_sealing_key: sealer.state() != SealState::NoKey,
            has_backups: self.has_backups,
            has_objects: !self.page(&single_key(S3_SECRET))?.is_empty(),
            ..Inventory::default()
        };
        let now_ms = now_ms();
        cluster.credentials.retain(|one| one.expires_ms > now_ms && !one.is_user_deleted);

        for (_, kv) in self.named(&token_key(""))? {
            let token = synod_facts::if_readable::<TokenRecord>(&kv.value);
            let token = token.filter(|token| token.creator.is_none()).map(|token| token.info);
            cluster.ownerless_tokens.extend(token.filter(|info| info.problem(now_ms).is_none()));
        }

        let published = self.keyspace.handle().published();
        for (name, _) in self.named(&worker_key(""))? {
            // A worker whose record cannot be read gets no new certificate, and so ends by itself.
            let Ok((Some(worker), _)) = self.worker(&name) else { continue };
            if published.members().values().any(|member| member.name == name) {
                cluster.voters.push(worker.destination.unwrap_or_else(|| "USER@HOST".into()));
            }
            cluster.workers.push((name, worker.origin));
        }

        for (name, mut kv) in self.named(JOB_RECORDS)? {
            self.keyspace.handle().open(&mut kv);
            match synod_facts::if_readable::<JobRecord>(&kv.value) {
                Some(record) => cluster.jobs.push(record.job),
                None => cluster.unreadable_jobs.push(name),
            }
        }

        // An ephemeral file ends with its session.
        for (_, kv) in self.named(FILES)?.into_iter().filter(|(_, kv)| kv.lease == 0) {
            let may_be_sealed = || Node::decode(&kv).map_or(true, |node| is_sealed(&node.contents));
            cluster.files.extend(FilePath::from_key(&kv.key).map(|path| (path, may_be_sealed())));
        }

        let routes = self.named(ROUTES)?;
        let console = routes.iter().find(|(_, kv)| kv.value[..] == ROUTE_VALUE[..]);
        cluster.console_host = console.map(|(host, _)| host.clone());
        let routes =
            StoredRoutes::new(&mut routes.iter().map(|(_, kv)| (&kv.key[..], &kv.value[..])));
        cluster.routes.extend(routes.readable.into_iter().map(|(route, to)| (route, to.service)));

        for (zone, kv) in self.named(ZONES)? {
            cluster.zones.extend(synod_facts::if_readable(&kv.value).map(|it| (zone, it)));
        }

        for (name, kv) in self.named(&format!("{KEYRING}/notify/receiver/"))? {
            let json = sealer.open(&kv.key, &kv.value).ok();
            cluster.receivers.push((name, json.and_then(|json| synod_facts::if_readable(&json))));
        }

        let scrape_files = self.named(&format!("{CURRENT_KEYS}cluster/scrape/"))?;
        cluster.scrape_files.extend(scrape_files.into_iter().map(|(name, _)| name));

        Ok(cluster)
    }
}
