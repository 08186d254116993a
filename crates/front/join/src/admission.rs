//! The node side of joining as a whole machine: decides whether the machine becomes a member, gives
//! its worker and balancer their users, and promotes learners.

use crate::messages::{
    Admission, BACKUP_FILES, Enrollment, JoinRequest, MachineCredentials, MachineRequest, Members,
    NodeSeed, PEER_PORT, Returning, Roster, TokenScope, VOTERS,
};
use crate::records::{MachineRecord, WorkerRecord, hash_secret, revoked_ms};
use crate::service::{JoinService, Refusal, choose_host, name_taken, parse_key};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use synod_clock::now_ms;
use synod_jobs_placement::validate_name;
use synod_jobs_records::releases::balancer_user;
use synod_kv_coordination::{Principal, WORKER_ROLE, prefix_range, worker_user};
use synod_kv_services::members;
use synod_kv_state::{AuthStore, MemberInfo, RangeGrant};

/// The role of the balancers of joined machines.
const BALANCER_ROLE: &str = "synod:balancer";
/// The prefixes of that role, and whether it may write them. A balancer reads services and routes,
/// keeps the HTTPS certificates, and reports its load.
const BALANCER_PREFIXES: [(&str, bool); 5] = [
    ("synod/service/", false),
    ("synod/route/", false),
    ("synod/acme/", true),
    ("synod/file/.acme", true),
    ("synod/job/load/", true),
];

/// Returns the name of the caller's machine, if the caller is its balancer and is not revoked.
pub(super) fn balancer_name<'a>(users: &AuthStore, principal: &'a Principal) -> Option<&'a str> {
    let Principal::User(id) = principal else { return None };
    let name = id.name().strip_prefix(&balancer_user(""))?;
    let has_role = users.users.get(&**id.name())?.roles.contains(BALANCER_ROLE);
    (has_role && id.exists(users) && !id.is_revoked(users)).then_some(name)
}

/// A machine's place among the members.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Seat {
    /// It runs no node.
    None,
    /// It runs the first node, and has the cluster file.
    Founder,
    /// It is to be added as a learner.
    New,
    /// An earlier request has added it.
    Reserved,
    /// It returns as the member with this ID, perhaps at another address.
    Kept(u64),
}

/// The facts about a machine that decide its seat.
#[derive(Clone, Copy)]
struct Candidate<'a> {
    name: &'a str,
    peer_url: &'a str,
    scope: TokenScope,
    is_founder: bool,
    /// Whether it has proved that it made an earlier request under this name.
    is_repeated: bool,
}

fn choose_seat(members: &[MemberInfo], candidate: Candidate<'_>) -> Result<Seat, Refusal> {
    let Candidate { name, peer_url, scope, is_founder, is_repeated } = candidate;
    let is_at_address = |member: &MemberInfo| member.peer_urls.iter().any(|url| url == peer_url);
    let conflict = |reason: String| Err(Refusal::Conflict(reason));
    if members.iter().any(|member| member.name == name && !is_at_address(member)) {
        return conflict(format!("a member has the name {name:?}: choose another with --name"));
    }
    match members.iter().find(|member| is_at_address(member)) {
        Some(member) if is_founder && member.name == name => Ok(Seat::Founder),
        _ if is_founder => conflict(format!("the cluster has no member {name:?} at {peer_url}")),
        Some(_) if is_repeated && scope == TokenScope::Member => Ok(Seat::Reserved),
        Some(_) => conflict(format!(
            "the cluster already has a member at {peer_url}. If that member is gone for good, run \
             `synod machine remove NAME` on another machine, and join with a new token"
        )),
        None if scope == TokenScope::Member && members.len() < VOTERS => Ok(Seat::New),
        None => Ok(Seat::None),
    }
}

/// Chooses the seat of a machine that has proved that it is the one last seen at `old_url`.
fn choose_seat_again(
    members: &[MemberInfo],
    candidate: Candidate<'_>,
    old_url: &str,
    Returning { has_node }: Returning,
) -> Result<Seat, Refusal> {
    let Candidate { name, peer_url, .. } = candidate;
    let is_at = |member: &MemberInfo, url: &str| member.peer_urls.iter().any(|one| one == url);
    // A member gets its name when it first starts.
    let is_own = |member: &&MemberInfo| match member.name.is_empty() {
        true => is_at(member, old_url),
        false => member.name == name && (is_at(member, old_url) || is_at(member, peer_url)),
    };
    if members.iter().any(|member| is_at(member, peer_url) && !is_own(&member)) {
        return Err(Refusal::Conflict(format!("another member has the address {peer_url}")));
    }
    match members.iter().find(is_own) {
        Some(own) if has_node || !own.name.is_empty() => Ok(Seat::Kept(own.id.0)),
        None if has_node => Err(Refusal::Conflict(format!(
            "the node of {name} is no longer a member: run {}, and start over there (docs/guides/machines.md#uninstall)",
            synod_advice::machine_remove(name)
        ))),
        _ => choose_seat(members, Candidate { is_founder: false, ..candidate }),
    }
}

fn peer_url_of(host: &str) -> Result<String, Refusal> {
    let address =
        host.parse().map_err(|_| Refusal::Invalid("a machine needs an IP address".into()))?;
    Ok(format!("https://{}", SocketAddr::new(address, PEER_PORT)))
}

/// Returns how many of the `ready` learners to promote. Two voters are worse than one, because the
/// loss of either stops the cluster.
fn promotions(voters: usize, ready: usize) -> usize {
    let missing = VOTERS.saturating_sub(voters);
    if ready >= missing { missing } else { 0 }
}

impl JoinService {
    fn members(&self) -> Vec<MemberInfo> {
        self.keyspace.handle().published().members().values().cloned().collect()
    }

    pub fn roster(&self) -> Result<Roster, Refusal> {
        let id = self.keyspace.handle().id();
        let (mut own, mut others): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|member| member.id == id);
        let own =
            own.pop().ok_or_else(|| Refusal::Unavailable("this node has not joined yet".into()))?;
        others.sort_by(|a, b| a.name.cmp(&b.name));
        let others = others.into_iter().map(|one| (one.name, one.client_urls.into_iter().next()));
        Ok(Roster { name: own.name, others: others.collect() })
    }

    /// Admits a machine. A repeated request completes what an earlier one began, and counts as one
    /// use of the same token.
    pub async fn admit(
        &self,
        request: &MachineRequest,
        from: IpAddr,
    ) -> Result<Admission, Refusal> {
        let JoinRequest { id, secret, name, public_key, host } = &request.worker;
        self.keyspace.reject_on_learner()?;
        self.keyspace.barrier().await?;
        let (mut token, token_revision) = self.token(id, secret)?;
        let (known, revision) = self.worker(name)?;
        let machine = Some(MachineRecord {
            proof_hash: hash_secret(&request.proof),
            balancer_key: request.balancer_key.clone(),
        });
        let is_known = known.is_some();
        let own = known.filter(|known| known.public_key == *public_key && known.machine == machine);
        let is_moved = request.returning.is_some()
            && own.as_ref().is_some_and(|own| host.as_ref() != Some(&own.host));
        let has_used_token = !is_moved && own.as_ref().is_some_and(|own| own.token == *id);
        if has_used_token {
            token.info.used = 0;
        }
        if let Some(problem) = token.info.problem(now_ms()) {
            return Err(Refusal::BadToken(format!(
                "the token is {problem}; `synod admin join-token create --machines` prints a new one"
            )));
        }
        if token.info.scope.is_worker() {
            let reason = "the token is for `synod worker --join`; `synod admin join-token create --machines` prints one for `synod join`";
            return Err(Refusal::Conflict(reason.into()));
        }
        let is_repeated = own.is_some();
        let mut record = match own {
            Some(own) => WorkerRecord { token: id.clone(), ..own },
            None if request.returning.is_some() => {
                return Err(Refusal::Conflict(format!(
                    "{name} was removed from the cluster. To use it again, start over there (docs/guides/machines.md#uninstall)"
                )));
            }
            None => {
                self.check_newcomer(request, is_known)?;
                WorkerRecord {
                    token: id.clone(),
                    public_key: public_key.clone(),
                    host: choose_host(host.as_deref(), from, &token.info)?,
                    joined_ms: now_ms().max(revoked_ms(&self.keyspace.users(), name) + 1),
                    machine,
                    destination: None,
                    origin: token.origin.clone(),
                }
            }
        };
        let old_url = peer_url_of(&record.host)?;
        if is_moved {
            record.host = choose_host(host.as_deref(), from, &token.info)?;
        }
        let peer_url = peer_url_of(&record.host)?;
        let scope = token.info.scope;
        let is_founder = request.is_founder;
        let candidate = Candidate { name, peer_url: &peer_url, scope, is_founder, is_repeated };
        let seat = match request.returning {
            Some(returning) => choose_seat_again(&self.members(), candidate, &old_url, returning)?,
            None => choose_seat(&self.members(), candidate)?,
        };
        let is_member = seat != Seat::None;
        if request.dry_run {
            return Ok(Admission { is_member, credentials: None });
        }
        if let (Seat::Kept(id), true) = (seat, is_moved) {
            // This comes first, because a repeated request finds the member by the record's address.
            members::update(&self.keyspace, id, vec![peer_url.clone()]).await?;
        }
        if !has_used_token {
            self.use_token((&mut token, token_revision), name, (&record, revision)).await?;
        }
        let credentials = self.provision(name, &peer_url, seat).await?;
        Ok(Admission { is_member, credentials: Some(credentials) })
    }

    fn check_newcomer(&self, request: &MachineRequest, is_known: bool) -> Result<(), Refusal> {
        let name = &request.worker.name;
        validate_name("the machine's name", name).map_err(Refusal::Invalid)?;
        parse_key(&request.worker.public_key)?;
        parse_key(&request.balancer_key)?;
        self.authority()?;
        let has_balancer = self.keyspace.users().users.contains_key(&balancer_user(name));
        if is_known || has_balancer || self.has_worker(name)? {
            return Err(name_taken(name));
        }
        Ok(())
    }

    /// Creates whatever an admitted machine still lacks, and returns its credentials.
    async fn provision(
        &self,
        name: &str,
        peer_url: &str,
        seat: Seat,
    ) -> Result<MachineCredentials, Refusal> {
        let grant = |(prefix, write): (&str, bool)| RangeGrant {
            range: prefix_range(prefix.as_bytes()),
            read: true,
            write,
        };
        self.ensure_role(BALANCER_ROLE, BALANCER_PREFIXES.map(grant).into()).await?;
        self.ensure_user(worker_user(name), &[WORKER_ROLE]).await?;
        self.ensure_user(balancer_user(name), &[BALANCER_ROLE]).await?;
        if seat == Seat::New {
            // The second and third machines are both learners until they are promoted together.
            members::add_within(&self.keyspace, vec![peer_url.to_owned()], true, VOTERS - 1)
                .await?;
        }
        let node =
            matches!(seat, Seat::New | Seat::Reserved).then(|| self.seed(name)).transpose()?;
        Ok(MachineCredentials {
            worker: self.certify(name)?,
            balancer: self.certify_balancer(name)?,
            node,
        })
    }

    fn seed(&self, name: &str) -> Result<NodeSeed, Refusal> {
        let text = self.cluster_file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        let unreadable = || Refusal::Unavailable("this node cannot read its cluster file".into());
        let others = self.members().into_iter();
        let others = others.filter(|member| !member.name.is_empty() && member.name != name);
        let peers =
            others.filter_map(|member| Some((member.name, member.peer_urls.into_iter().next()?)));
        Ok(NodeSeed {
            cluster_file: text.ok_or_else(unreadable)?,
            peers: peers.collect(),
            s3_port: self.s3_port,
            backup_files: self.cluster_file.as_deref().map_or(Ok(None), read_backup_files)?,
        })
    }

    /// Signs the key of a machine's balancer. The certificate names no host, so a balancer cannot
    /// pose as its machine's node.
    pub fn certify_balancer(&self, name: &str) -> Result<Enrollment, Refusal> {
        let unknown =
            || Refusal::Conflict(format!("the cluster has no record of machine {name:?}"));
        let record = self.worker(name)?.0.ok_or_else(unknown)?;
        let key = &record.machine.as_ref().ok_or_else(unknown)?.balancer_key;
        self.sign(&balancer_user(name), key, Vec::new(), &record)
    }

    /// Promotes the learners that have joined as machines, if that makes three voters.
    pub async fn promote(&self) -> Result<Members, Refusal> {
        self.keyspace.reject_on_learner()?;
        self.keyspace.barrier().await?;
        let membership = self.keyspace.handle().status().consensus.membership.clone();
        let (mut voters, mut learners): (Vec<_>, Vec<_>) = (self.members().into_iter())
            .filter(|member| !member.client_urls.is_empty())
            .partition(|member| membership.voters.contains(&member.id));
        // A learner at a voter's address is that voter after losing its disk. It replaces it by itself.
        learners.retain(|learner| voters.iter().all(|voter| voter.peer_urls != learner.peer_urls));
        let is_machine = |member: &&MemberInfo| {
            matches!(
                self.worker(&member.name),
                Ok((Some(WorkerRecord { machine: Some(_), .. }), _))
            )
        };
        let mut ready: Vec<_> =
            learners.iter().filter(is_machine).map(|member| member.id).collect();
        ready.truncate(promotions(membership.voters.len(), ready.len()));
        if !ready.is_empty() {
            members::promote_all(&self.keyspace, ready.iter().copied().collect()).await?;
            voters.extend(learners.extract_if(.., |member| ready.contains(&member.id)));
        }
        let names = |members: Vec<MemberInfo>| {
            let mut names: Vec<String> = members.into_iter().map(|member| member.name).collect();
            names.sort();
            names
        };
        Ok(Members { voters: names(voters), learners: names(learners) })
    }
}

/// Reads the settings and the key of backups, if this node has them. A member that joined without
/// them would make no backups while it leads.
fn read_backup_files(cluster_file: &Path) -> Result<Option<[String; 2]>, Refusal> {
    let read = |name: &str| match std::fs::read_to_string(cluster_file.with_file_name(name)) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Refusal::Unavailable(format!("this node cannot read its {name}: {e}"))),
    };
    let [settings, key] = BACKUP_FILES.map(read);
    Ok(settings?.zip(key?).map(Into::into))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns members at the peer URLs `1`, `2` and so on.
    fn members(names: &[&str]) -> Vec<MemberInfo> {
        let member = |(name, number): (&&str, u32)| MemberInfo {
            name: (*name).into(),
            peer_urls: vec![number.to_string()],
            ..MemberInfo::default()
        };
        names.iter().zip(1..).map(member).collect()
    }

    const NEWCOMER: Candidate<'static> = Candidate {
        name: "x",
        peer_url: "9",
        scope: TokenScope::Member,
        is_founder: false,
        is_repeated: false,
    };

    #[test]
    fn only_the_first_three_machines_become_members() {
        assert_eq!(choose_seat(&members(&["a"]), NEWCOMER), Ok(Seat::New));
        assert_eq!(choose_seat(&members(&["a", ""]), NEWCOMER), Ok(Seat::New));
        assert_eq!(choose_seat(&members(&["a", "", ""]), NEWCOMER), Ok(Seat::None));
    }

    #[test]
    fn token_for_later_machines_never_yields_the_cluster_file() {
        let members = members(&["a", "b"]);
        for (name, peer_url) in [("x", "9"), ("b", "2"), ("x", "2"), ("b", "9")] {
            for (is_founder, is_repeated) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                let scope = TokenScope::Machine;
                let candidate = Candidate { name, peer_url, scope, is_founder, is_repeated };
                let seat = choose_seat(&members, candidate);
                assert!(!matches!(seat, Ok(Seat::New | Seat::Reserved)), "{name} at {peer_url}");
            }
        }
    }

    #[test]
    fn members_address_and_name_are_its_own() {
        let members = members(&["a", ""]);
        let at = |name, peer_url| Candidate { name, peer_url, ..NEWCOMER };
        assert!(choose_seat(&members, at("a", "9")).is_err());
        assert!(choose_seat(&members, at("a", "1")).is_err());
        assert!(choose_seat(&members, at("x", "2")).is_err());
        let repeated = Candidate { is_repeated: true, ..at("x", "2") };
        assert_eq!(choose_seat(&members, repeated), Ok(Seat::Reserved));
        let founder = |name, peer_url| Candidate { is_founder: true, ..at(name, peer_url) };
        assert_eq!(choose_seat(&members, founder("a", "1")), Ok(Seat::Founder));
        assert!(choose_seat(&members, founder("x", "1")).is_err());
        assert!(choose_seat(&members, founder("x", "9")).is_err());
    }

    #[test]
    fn returning_machine_keeps_its_seat_or_takes_a_free_one() {
        let seat = |names: &[&str], name, (old_url, peer_url), has_node, scope| {
            let candidate = Candidate { name, peer_url, scope, is_repeated: true, ..NEWCOMER };
            choose_seat_again(&members(names), candidate, old_url, Returning { has_node }).ok()
        };
        let two = &["a", "b"];
        let full = TokenScope::Member;
        let limited = TokenScope::Machine;
        for urls in [("2", "2"), ("2", "9"), ("9", "2")] {
            assert_eq!(seat(two, "b", urls, true, limited), Some(Seat::Kept(0)));
        }
        assert_eq!(seat(two, "b", ("2", "1"), true, full), None);
        assert_eq!(seat(two, "b", ("8", "9"), false, full), None);
        assert_eq!(seat(two, "x", ("9", "9"), true, full), None);
        assert_eq!(seat(two, "x", ("9", "9"), false, full), Some(Seat::New));
        assert_eq!(seat(two, "x", ("9", "9"), false, limited), Some(Seat::None));
        assert_eq!(seat(&["a", "b", ""], "x", ("3", "3"), false, full), Some(Seat::Reserved));
        assert_eq!(seat(&["a", "b", ""], "x", ("9", "3"), false, full), None);
    }

    #[test]
    fn promotion_never_leaves_two_voters() {
        let cases = [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (2, 2), (3, 1), (5, 1)];
        assert_eq!(
            cases.map(|(voters, ready)| promotions(voters, ready)),
            [0, 0, 2, 0, 1, 1, 0, 0]
        );
    }

    #[test]
    fn unreadable_backup_key_is_not_a_cluster_without_backups() {
        let dir = tempfile::tempdir().unwrap();
        let read = || read_backup_files(&dir.path().join("cluster.pem"));
        assert_eq!(read(), Ok(None));
        for name in BACKUP_FILES {
            std::fs::write(dir.path().join(name), name).unwrap();
        }
        assert_eq!(read(), Ok(Some(BACKUP_FILES.map(String::from))));
        std::fs::write(dir.path().join(BACKUP_FILES[1]), [0xff]).unwrap();
        assert!(matches!(read(), Err(Refusal::Unavailable(_))));
    }
}
