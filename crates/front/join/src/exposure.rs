//! Decides what a person whose access has ended could have copied, and still use. It does no I/O.
//!
//! **Invariants**
//! - The person's rights decide, not what the person is known to have read: reads leave no trace.
//! - The list is in the order of repair. Whatever could fetch a new secret comes before that secret.
//! - Nothing is listed that has ended with the person, such as a pair that is bound to the credential.

use crate::messages::{Creator, CredentialInfo, Leftover, LeftoverKind, TokenInfo};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use synod_advice::{self as advice, Command};
use synod_api_records::routes::{certificate_file, certificate_key};
use synod_jobs_records::Job;
use synod_jobs_records::permission_keys::{jobs_key, unconfined_key};
use synod_jobs_records::releases::settings_with_passwords;
use synod_jobs_records::spec::private::is_private_setting;
use synod_kv_coordination::file::FilePath;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{
    APPLICATIONS, AuthAction, JOBS, Principal, RequiredAccess, S3_ACCESS, UserId, check_roles,
    key_of_file, prefix_range,
};
use synod_kv_state::KeyPermission::{self, Read, Write};
use synod_kv_state::{AuthStore, KeyRange};
use synod_masking::is_secret_variable;
use synod_public_dns::{Provider, Zone, keys::token_file};
use synod_s3_records::Loan;

/// The file with the key of the balancers' account at the certificate authority.
const ACME_ACCOUNT: &str = ".acme/account";
const S3_KEYS: &str = "synod/s3/";

/// The person whose access has ended.
pub(crate) struct Person<'a> {
    /// The users and roles from before that.
    pub users: &'a AuthStore,
    pub user: &'a str,
    /// The credential that was revoked, or `None` if the user was deleted.
    pub credential: Option<&'a CredentialInfo>,
}

/// The cluster's secrets, without their values.
#[derive(Default)]
pub(crate) struct Inventory {
    /// The credentials that still work.
    pub credentials: Vec<CredentialInfo>,
    /// The valid tokens that do not end with their creator, because 0.5 made them.
    pub ownerless_tokens: Vec<TokenInfo>,
    /// The joined workers, each with those who are behind its token.
    pub workers: Vec<(String, Vec<Creator>)>,
    /// The SSH destinations of the voters that `synod init` has set up. Each also runs a worker.
    pub voters: Vec<String>,
    pub has_cluster_file: bool,
    pub has_sealing_key: bool,
    pub has_backups: bool,
    pub has_objects: bool,
    pub jobs: Vec<Job>,
    /// The keys of the jobs' records that cannot be read.
    pub unreadable_jobs: Vec<String>,
    /// Every file, and whether it is sealed.
    pub files: Vec<(FilePath, bool)>,
    /// The service of each route.
    pub routes: BTreeMap<String, String>,
    pub console_host: Option<String>,
    pub zones: BTreeMap<String, Zone>,
    /// The receivers, with their settings if this node can read them.
    pub receivers: Vec<(String, Option<Receiver>)>,
    /// The names of the stored files of scrape jobs.
    pub scrape_files: Vec<String>,
}

fn leftover(
    kind: LeftoverKind,
    name: &str,
    advice: &str,
    commands: impl IntoIterator<Item = Command>,
) -> Leftover {
    let commands = commands.into_iter().map(|command| command.to_string()).collect();
    Leftover { kind, name: name.to_owned(), advice: advice.to_owned(), commands }
}

impl Person<'_> {
    fn may(&self, action: AuthAction<'_>) -> bool {
        let principal = Principal::User(UserId::current(self.users, self.user.into()));
        check_roles(self.users, &principal, action).is_ok()
    }

    fn has(&self, range: &KeyRange, permission: KeyPermission) -> bool {
        self.may(AuthAction::Keys(range, permission))
    }

    fn is_root(&self) -> bool {
        self.may(AuthAction::Call(RequiredAccess::Root))
    }

    /// Returns whether the person's credential was in use under 0.5, whose key pairs have no owner, and
    /// whose viewers saw variables.
    fn has_old_credential(&self) -> bool {
        self.credential.is_some_and(|credential| credential.users_revision.is_none())
    }

    fn has_on_job(&self, job: &Job, permission: KeyPermission) -> bool {
        self.has(&single_key(JOBS), permission)
            || self.has(&single_key(jobs_key(job.application_name())), permission)
    }

    /// Returns whether the person could run a program that reads a worker's files, and so every
    /// application's secrets.
    fn reaches_workers(&self) -> bool {
        let roles = self.users.users.get(self.user).into_iter().flat_map(|user| &user.roles);
        let mut grants = roles.filter_map(|role| self.users.roles.get(role)).flatten();
        let is_unconfined = |key: &[u8]| {
            let key = String::from_utf8_lossy(key);
            let application =
                key.strip_prefix(APPLICATIONS).and_then(|rest| rest.split('/').next());
            application.is_some_and(|name| self.has(&single_key(unconfined_key(name)), Write))
        };

        self.has(&single_key(JOBS), Write)
            || self.has(&prefix_range(APPLICATIONS.as_bytes()), Write)
            || grants.any(|grant| is_unconfined(&grant.range.key))
    }

    fn is_behind(&self, origin: &[Creator]) -> bool {
        origin.iter().any(|creator| match self.credential {
            Some(credential) => creator.credential.as_ref() == Some(&credential.id),
            None => creator.user == self.user,
        })
    }

    /// Returns whether the person may have created something of which only the creator's name is known.
    fn may_be(&self, created_by: &str) -> bool {
        created_by == self.user && (self.credential.is_none() || self.has_old_credential())
    }

    fn may_have_created(&self, other: &CredentialInfo) -> bool {
        let own_ms = self.credential.and_then(|credential| credential.issued_ms);
        let is_earlier = own_ms.zip(other.issued_ms).is_some_and(|(own, other)| other < own);
        let is_unreadable = other.serial.is_empty();

        self.is_behind(&other.origin)
            || other.origin.is_empty() && self.may_be(&other.created_by) && !is_earlier
            || is_unreadable && self.is_root()
    }
}

/// Lists what to rotate.
pub(crate) fn leftovers(person: &Person<'_>, cluster: &Inventory) -> Vec<Leftover> {
    let reaches_workers = person.reaches_workers();
    // Root can also admit a machine as a member, which gets the nodes' files.
    let reaches_nodes = person.is_root() || reaches_workers && !cluster.voters.is_empty();

    let mut all = ways_back_in(person, cluster);
    if reaches_nodes {
        all.extend(node_files(cluster));
    }
    all.extend(own_secrets(person, cluster, reaches_workers));
    all.extend(files(person, cluster, reaches_workers, reaches_nodes));
    all.extend(job_settings(person, cluster, reaches_workers));
    if reaches_nodes {
        all.extend(cluster.receivers.iter().map(|(name, old)| receiver(name, old.as_ref())));
        all.extend(cluster.scrape_files.iter().map(|name| scrape_file(name)));
    }
    all
}

/// Lists the identities that the person may have made. Others may depend on them, so they stay valid.
fn ways_back_in(person: &Person<'_>, cluster: &Inventory) -> Vec<Leftover> {
    let mut all = Vec::new();

    for other in cluster.credentials.iter().filter(|other| person.may_have_created(other)) {
        let CredentialInfo { id, name, user, .. } = other;
        let advice = format!("they created {name:?} for {user}. Give its holder a new one");
        all.push(leftover(LeftoverKind::Credential, id, &advice, [advice::credential_revoke(id)]));
    }

    // A user's number rises with each password.
    let since = person.credential.and_then(|credential| credential.users_revision).unwrap_or(0);
    for (name, user) in person.users.users.iter().filter(|_| person.is_root()) {
        let is_deleted = person.credential.is_none() && name == person.user;
        if !user.hash.is_empty() && user.number > since && !is_deleted {
            let advice = "they may have set it";
            all.push(leftover(LeftoverKind::Password, name, advice, [advice::user_passwd(name)]));
        }
    }

    for token in cluster.ownerless_tokens.iter().filter(|token| person.may_be(&token.created_by)) {
        let revoke = advice::join_token_revoke(&token.id);
        all.push(leftover(
            LeftoverKind::JoinToken,
            &token.id,
            "they may have created it",
            [revoke],
        ));
    }

    for (name, _) in cluster.workers.iter().filter(|(_, origin)| person.is_behind(origin)) {
        let advice = "it joined with their token. Revoke it only if the machine is not yours";
        all.push(leftover(LeftoverKind::Worker, name, advice, [advice::job_revoke_node(name)]));
    }
    all
}

fn node_files(cluster: &Inventory) -> Vec<Leftover> {
    let mut all = Vec::new();

    if cluster.has_cluster_file {
        let advice = "create a new one, and switch the nodes to it in three rounds \
                      (docs/reference/security.md#replace-the-cluster-file)";
        all.push(leftover(LeftoverKind::ClusterFile, "", advice, [advice::new_cluster_file()]));
    }

    if cluster.has_backups {
        let advice = "replace the bucket's access key at your provider, and give later backups a new \
                      key and prefix (docs/reference/security.md#a-new-key-for-later-backups)";
        let command = match cluster.voters.is_empty() {
            true => advice::new_backup_key(),
            false => cluster.voters.iter().fold(advice::init_new_backup_key(), Command::arg),
        };
        all.push(leftover(LeftoverKind::BackupKey, "", advice, [command]));
    }
    all
}

/// Returns the rotation of Synod's own secrets, if the person could have any.
fn own_secrets(
    person: &Person<'_>,
    cluster: &Inventory,
    reaches_workers: bool,
) -> Option<Leftover> {
    let has_relay_secret =
        reaches_workers || person.may(AuthAction::Call(RequiredAccess::REPORT_REQUESTS));
    if has_relay_secret && cluster.has_sealing_key {
        let advice = "this replaces all S3 key pairs, presigned URLs and registry logins, and the keys \
                      of containers' connections. Then give applications their new pairs";
        return Some(leftover(
            LeftoverKind::ClusterSecrets,
            "",
            advice,
            [advice::secrets_rotate()],
        ));
    }

    let buckets = prefix_range(S3_KEYS.as_bytes());
    let uses_objects =
        [Read, Write].into_iter().any(|it| person.may(AuthAction::AnyKey(&buckets, it)));
    let has_lasting_pair = reaches_workers
        || person.has(&single_key(S3_ACCESS), Write)
        || person.may(AuthAction::Call(RequiredAccess::STORE_OBJECTS))
        || person.has_old_credential() && uses_objects;

    let advice =
        "this also ends presigned URLs and registry logins. Then give applications their new pairs";
    (has_lasting_pair && cluster.has_objects)
        .then(|| leftover(LeftoverKind::ObjectKeys, "", advice, [advice::object_key_rotate()]))
}

/// Lists the secret files that the person could read, directly or in a task.
fn files(
    person: &Person<'_>,
    cluster: &Inventory,
    reaches_workers: bool,
    reaches_nodes: bool,
) -> Vec<Leftover> {
    let jobs = cluster.jobs.iter().filter(|job| reaches_workers || person.has_on_job(job, Write));
    let in_tasks = BTreeSet::from_iter(jobs.flat_map(Job::files_to_mask));

    let exposed = cluster.files.iter().filter(|(path, _)| {
        reaches_nodes || in_tasks.contains(path.as_str()) || person.has(&key_of_file(path), Read)
    });
    exposed.filter_map(|(path, is_sealed)| file(path.as_str(), *is_sealed, cluster)).collect()
}

/// Returns how to replace a file, if it holds a secret.
fn file(path: &str, is_sealed: bool, cluster: &Inventory) -> Option<Leftover> {
    if let [application, "secrets", name] = Vec::from_iter(path.splitn(3, '/'))[..] {
        let advice = "change it where it is checked, set the new value, and restart its services";
        let set = advice::secret_set_in(application, name);
        return Some(leftover(
            LeftoverKind::Secret,
            &format!("{application}/{name}"),
            advice,
            [set],
        ));
    }

    if let Some(host) = path.strip_prefix(&certificate_file("")) {
        return Some(certificate(host, cluster));
    }

    if let Some(zone) = path.strip_prefix(&token_file("")) {
        let advice = "delete it at your provider, and enter a new one";

        // The token works even if the settings cannot be read.
        let set = cluster.zones.get(zone).map(|settings| match &settings.provider {
            Provider::Cloudflare { url } => advice::dns_set(zone).option("--server", Some(url)),
            Provider::Rfc2136 { server, key_name } => {
                advice::dns_set_rfc2136(zone, server, key_name)
            }
        });
        return Some(leftover(LeftoverKind::DnsToken, zone, advice, set));
    }

    if path == ACME_ACCOUNT {
        let advice = "the balancers then open a new account at the certificate authority";
        return Some(leftover(LeftoverKind::File, path, advice, [advice::file_del(path)]));
    }

    // A version has an earlier or the present value of a secret that is listed itself.
    let is_version = path.split('/').nth(1) == Some("secret-versions");
    let advice = "change it where it is checked, and store the new contents";
    (is_sealed && !is_version)
        .then(|| leftover(LeftoverKind::File, path, advice, [advice::file_set_secret(path)]))
}

fn certificate(host: &str, cluster: &Inventory) -> Leftover {
    let key = certificate_key(host).ok();
    let route = cluster.routes.iter().find(|(route, _)| certificate_key(route).ok() == key);

    let mut commands = Vec::new();
    if let Some((route, service)) = route {
        commands.extend(["none", "auto"].map(|it| advice::route_certificate(route, service, it)));
    } else {
        commands.extend(key.map(advice::del));
        commands.push(advice::file_del(certificate_file(host)));
        if cluster.console_host.as_deref() == Some(host) {
            commands.push(advice::console("host").arg(host));
        }
    }

    let advice = "have its authority revoke it, and get a new one. HTTPS fails until that arrives";
    leftover(LeftoverKind::Certificate, host, advice, commands)
}

/// Returns whether a job is a round of MapReduce, whose key pair ends by itself.
fn has_lent_pair(job: &Job) -> bool {
    job.env.get("AWS_ACCESS_KEY_ID").is_some_and(|key| Loan::parse(key).is_some())
}

/// Lists the jobs' variables and arguments that look secret, and their files.
fn job_settings(person: &Person<'_>, cluster: &Inventory, reaches_workers: bool) -> Vec<Leftover> {
    let needed = if person.has_old_credential() { Read } else { Write };
    let jobs = cluster.jobs.iter().filter(|job| reaches_workers || person.has_on_job(job, needed));

    let mut all = Vec::new();
    for job in jobs.filter(|job| !has_lent_pair(job)) {
        let service = advice::service(job.application_name(), &job.name);
        let with_passwords = settings_with_passwords(job);
        let is_secret = |(name, value): &(&String, &String)| {
            let setting = format!("env.{name}");
            is_private_setting(&setting) && is_secret_variable(name, value)
                || with_passwords.contains(&setting)
        };
        for (name, _) in job.env.iter().filter(is_secret) {
            let (advice, command) = match job.is_service {
                true => (
                    "change it where it is checked, and in your .env. Export the new value first",
                    Some(advice::env(&service).arg(name)),
                ),
                false => ("change it where it is checked, and in the job's file", None),
            };
            let name = format!("{name} of {service}");
            all.push(leftover(LeftoverKind::Variable, &name, advice, command));
        }

        for setting in with_passwords.iter().filter(|setting| !setting.starts_with("env.")) {
            let advice =
                "change its password where it is checked, and in the job's file. Then deploy that";
            all.push(leftover(
                LeftoverKind::Argument,
                &format!("in {setting} of {service}"),
                advice,
                [],
            ));
        }

        // Their contents are in the registry, so nothing here can tell whether they are secret.
        let paths = job.deployed_paths();
        if !paths.is_empty() {
            let advice = format!(
                "if a password or key is in {}, change it, and deploy again",
                paths.join(", ")
            );
            all.push(leftover(LeftoverKind::Upload, &format!("of {service}"), &advice, []));
        }
    }

    for key in cluster.unreadable_jobs.iter().filter(|_| reaches_workers) {
        let advice = "this job's record cannot be read, so change all its passwords";
        all.push(leftover(LeftoverKind::Variable, key, advice, []));
    }
    all
}

/// The settings of a stored receiver that its replacement needs. Its URL is not read.
#[derive(Deserialize)]
pub(crate) struct Receiver {
    format: String,
    application: Option<String>,
    console_url: Option<String>,
    period_s: Option<u64>,
    #[serde(default)]
    weekly: bool,
}

fn scrape_file(name: &str) -> Leftover {
    let advice = "replace any password, token or key that it has, and store it again";
    leftover(LeftoverKind::ScrapeFile, name, advice, [])
}

fn receiver(name: &str, old: Option<&Receiver>) -> Leftover {
    let mut add = advice::notify_add(name);
    if let Some(old) = old {
        add = add
            .option("--format", Some(&old.format))
            .option("--application", old.application.as_ref())
            .option("--console-url", old.console_url.as_ref())
            .option("--every", old.period_s.map(|seconds| format!("{seconds}s")));
        if old.weekly {
            add = add.flag("--weekly");
        }
    }

    let advice = "delete its URL at the chat or pager, and enter a new one";
    leftover(LeftoverKind::Receiver, name, advice, [advice::notify_remove(name), add])
}

#[cfg(test)]
mod tests;
