//! Authenticates and authorizes every request before it reaches an API.

use crate::security::credentials::{Credentials, from_consul_token, parse_credentials};
use crate::security::local_access;
use std::net::IpAddr;
use std::sync::Arc;
use synod_http::{
    Admission, Caller, Guard, Rejection, Request, RevocationFuture, ServedPaths, is_read_only,
};
use synod_kv_coordination::ClientCertificate;
use synod_kv_services::access::{AuthAction, Principal, RequiredAccess, UserId, authorize_caller};
use synod_kv_services::login::{Login, WRONG_PASSWORD};
use synod_kv_services::{Error, Keyspace, audit};

/// A guard backed by the cluster's users and roles.
pub struct UserGuard {
    keyspace: Keyspace,
    login: Login,
    open_metrics: bool,
    /// Finds the credentials in a request.
    credentials: fn(&Request) -> Credentials,
}

/// Creates a node's guard. With `open_metrics`, anyone may read `/metrics`, regardless of
/// credentials.
pub fn guard(keyspace: &Keyspace, login: &Login, open_metrics: bool) -> UserGuard {
    let credentials = |request: &Request| parse_credentials(request.headers());
    UserGuard { keyspace: keyspace.clone(), login: login.clone(), open_metrics, credentials }
}

/// Creates the guard of the Consul listeners, which also accepts tokens as Consul's clients send them.
pub(crate) fn consul_guard(keyspace: &Keyspace, login: &Login) -> UserGuard {
    UserGuard { credentials: consul_credentials, ..guard(keyspace, login, false) }
}

fn consul_credentials(request: &Request) -> Credentials {
    let token = synod_api_consul::token(request.uri(), request.headers());
    token.map_or_else(|| parse_credentials(request.headers()), from_consul_token)
}

fn rejection(reason: Error) -> Rejection {
    Rejection(reason.kind(), reason.to_string())
}

/// Audits and rejects a wrong password or token, which never reaches the authorizer.
fn unauthenticated(principal: &Principal, from: IpAddr, path: &str, reason: Error) -> Rejection {
    audit::log_rejected(principal, Some(from), path, b"", &format!("{:?}", reason.kind()));
    rejection(reason)
}

impl Guard for UserGuard {
    fn admit(&self, request: &Request, need: RequiredAccess, caller: &mut Caller) -> Admission {
        let users = self.keyspace.users();
        if !users.enabled && caller.identity == Principal::Guest {
            if local_access::is_open_call(&self.keyspace, request.uri().path(), need) {
                caller.identity = Principal::Anonymous;
                return Admission::Admit;
            }
            return match local_access::check_guest(&users, request.uri().path(), need, caller) {
                Ok(()) => Admission::Admit,
                Err(reason) => Admission::Reject(rejection(reason)),
            };
        }
        if !users.enabled || caller.identity == Principal::Member {
            return Admission::Admit;
        }
        let path = request.uri().path();
        if self.open_metrics && path == "/metrics" && is_read_only(request.method()) {
            return Admission::Admit;
        }
        let from = caller.address.ip();
        let action = AuthAction::Call(need);
        let certificate = caller.certificate.as_deref();
        // A token or password cannot override a revoked certificate.
        let presented = if certificate.is_some_and(|cert| cert.is_revoked(&users)) {
            Credentials::None
        } else {
            (self.credentials)(request)
        };
        let principal = match presented {
            Credentials::Token(token) => match self.login.verify_token(&users, &token) {
                Ok(principal) => principal,
                Err(_) if need == RequiredAccess::Public && !path.ends_with("AuthStatus") => {
                    Principal::Anonymous
                }
                Err(reason) => {
                    return Admission::Reject(unauthenticated(
                        &Principal::Anonymous,
                        from,
                        path,
                        reason,
                    ));
                }
            },
            Credentials::Password(name, password) => {
                let login = self.login.clone();
                let path = path.to_owned();
                return Admission::Deferred(Box::pin(async move {
                    let principal = Principal::User(UserId::current(&users, name.as_str().into()));
                    match login.verify_password(&name, password, from).await {
                        Ok(true) => {
                            authorize_caller(&users, &principal, Some(from), Some(&path), action)
                                .map_err(rejection)
                                .map(|()| principal)
                        }
                        Ok(false) => Err(unauthenticated(&principal, from, &path, WRONG_PASSWORD)),
                        Err(reason) => Err(unauthenticated(&principal, from, &path, reason)),
                    }
                }));
            }
            Credentials::None => match certificate {
                Some(certificate) => certificate.principal(&users),
                // Anonymous, unless this is an in-process connection on behalf of a user.
                None => caller.identity.clone(),
            },
        };
        if let Err(reason) = authorize_caller(&users, &principal, Some(from), Some(path), action) {
            return Admission::Reject(rejection(reason));
        }
        caller.identity = principal;
        Admission::Admit
    }

    fn admits_name(&self, name: &str, serves: ServedPaths) -> bool {
        let needs_credentials = self.keyspace.users().enabled && serves == ServedPaths::All;
        needs_credentials || local_access::is_cluster_name(&self.keyspace, name)
    }

    fn revocation(&self, certificate: &Arc<ClientCertificate>) -> Option<RevocationFuture> {
        synod_join::routes::revocation(&self.keyspace, certificate)
    }
}
