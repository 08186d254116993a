//! Authenticates and authorizes every request before it reaches an API.

use crate::credentials::{Credentials, credentials};
use std::net::IpAddr;
use synod_door_etcd::Etcd;
use synod_http::{Admission, Caller, Guard, Refusal, Request, only_reads};
use synod_services::access::{Action, Need, UserId, Who, authorize_caller};
use synod_services::login::{Login, WRONG_PASSWORD};
use synod_services::{Error, Keyspace, audit};

/// A guard backed by the cluster's users and roles.
pub struct OfUsers {
    keyspace: Keyspace,
    login: Login,
    open_metrics: bool,
}

/// Creates a node's guard. With `open_metrics`, anyone may read `/metrics`, regardless of
/// credentials.
pub fn guard(door: &Etcd, open_metrics: bool) -> OfUsers {
    OfUsers { keyspace: door.keyspace().clone(), login: door.login().clone(), open_metrics }
}

fn refusal(why: Error) -> Refusal {
    Refusal(why.kind(), why.to_string())
}

/// Audits and rejects a wrong password or token, which never reaches the authorizer.
fn unauthenticated(who: &Who, from: IpAddr, path: &str, why: Error) -> Refusal {
    audit::refused(who, Some(from), path, b"", &format!("{:?}", why.kind()));
    refusal(why)
}

impl Guard for OfUsers {
    fn admit(&self, request: &Request, need: Need, caller: &mut Caller) -> Admission {
        let users = self.keyspace.users();
        if !users.enabled || caller.who == Who::Member {
            return Admission::Yes;
        }
        let path = request.uri().path();
        if self.open_metrics && path == "/metrics" && only_reads(request.method()) {
            return Admission::Yes;
        }
        let (from, action) = (caller.address.ip(), Action::Call(need));
        let certificate = caller.certificate.as_deref();
        // A token or password cannot override a revoked certificate.
        let shown = match certificate.is_some_and(|one| one.is_revoked(&users)) {
            true => Credentials::None,
            false => credentials(request.headers()),
        };
        let who = match shown {
            Credentials::Token(token) => match self.login.who(&users, &token) {
                Ok(who) => who,
                Err(_) if need == Need::Nothing && !path.ends_with("AuthStatus") => Who::Nobody,
                Err(why) => return Admission::No(unauthenticated(&Who::Nobody, from, path, why)),
            },
            Credentials::Password(name, password) => {
                let (login, path) = (self.login.clone(), path.to_owned());
                return Admission::Later(Box::pin(async move {
                    let who = Who::User(UserId::current(&users, name.as_str().into()));
                    match login.is_password(&name, password, from).await {
                        Ok(true) => authorize_caller(&users, &who, Some(from), Some(&path), action)
                            .map_err(refusal)
                            .map(|()| who),
                        Ok(false) => Err(unauthenticated(&who, from, &path, WRONG_PASSWORD)),
                        Err(why) => Err(unauthenticated(&who, from, &path, why)),
                    }
                }));
            }
            Credentials::None => match certificate {
                Some(certificate) => certificate.holder(&users),
                // Anonymous, unless this is an in-process connection on behalf of a user.
                None => caller.who.clone(),
            },
        };
        if let Err(why) = authorize_caller(&users, &who, Some(from), Some(path), action) {
            return Admission::No(refusal(why));
        }
        caller.who = who;
        Admission::Yes
    }
}
