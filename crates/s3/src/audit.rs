//! Describes S3 and registry requests for the common audit log.

use crate::error::Refused;
use crate::query::Query;
use crate::router::Call;
use crate::users;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use synod_http::{Caller, Request};
use synod_net::audit::Entry;

/// The request details that the audit log needs after the request is consumed.
pub struct Attempt {
    method: Method,
    uri: Uri,
    address: Option<IpAddr>,
    authorization: Option<HeaderValue>,
    /// The access key that the request claims, whether valid or not.
    access_key: OnceLock<String>,
}

impl Attempt {
    /// Captures a request's details and attaches them as an extension.
    pub fn attach(request: &mut Request) -> Arc<Attempt> {
        let attempt = Arc::new(Attempt {
            method: request.method().clone(),
            uri: request.uri().clone(),
            address: request.extensions().get::<Caller>().map(|caller| caller.address.ip()),
            authorization: request.headers().get(AUTHORIZATION).cloned(),
            access_key: OnceLock::new(),
        });
        request.extensions_mut().insert(attempt.clone());
        attempt
    }

    /// Logs the error if it is an authentication or authorization failure.
    pub fn refused(&self, refused: &Refused) {
        self.refused_at(self.uri.path(), refused);
    }

    fn refused_at(&self, key: &str, refused: &Refused) {
        // Registry clients always try without credentials first.
        let is_login = refused.status == StatusCode::UNAUTHORIZED && self.authorization.is_some();
        if refused.status != StatusCode::FORBIDDEN && !is_login {
            return;
        }
        let user = self.access_key.get().cloned().or_else(|| self.basic_user());
        let user = user.and_then(|key| users::user_of(&key));
        let (address, method) = (self.address, self.operation());
        Entry {
            user: user.as_deref(),
            address,
            method: &method,
            key: Some(key),
            code: refused.code,
        }
        .refused(Some(&refused.message));
    }

    /// Returns an operation name such as `S3/PUT?acl`. Omits the rest of the query, which may hold
    /// a signature.
    fn operation(&self) -> String {
        let query = Query::read(self.uri.query().unwrap_or_default()).unwrap_or_default();
        match query.0.iter().find(|(name, _)| crate::router::is_operation(name)) {
            Some((name, _)) => format!("S3/{}?{name}", self.method),
            None => format!("S3/{}", self.method),
        }
    }

    fn basic_user(&self) -> Option<String> {
        let pair = self.authorization.as_ref()?.to_str().ok()?.strip_prefix("Basic ")?;
        let pair = String::from_utf8(BASE64_STANDARD.decode(pair.trim()).ok()?).ok()?;
        Some(pair.split_once(':')?.0.to_owned())
    }
}

fn attempt_of(head: &Parts) -> Option<&Arc<Attempt>> {
    head.extensions.get()
}

/// Records the access key that a request claims.
pub fn claims(head: &Parts, access_key: Option<&str>) {
    if let Some((attempt, key)) = attempt_of(head).zip(access_key) {
        attempt.access_key.get_or_init(|| key.to_owned());
    }
}

/// Logs the denial of one object in a multi-object request.
pub fn refused_object(call: &Call, key: &str, refused: &Refused) {
    if let Some(attempt) = attempt_of(&call.head) {
        attempt.refused_at(&format!("/{}/{key}", call.bucket), refused);
    }
}

/// Logs a rotation of the secrets.
pub fn rotated(call: &Call) {
    let address = attempt_of(&call.head).and_then(|attempt| attempt.address);
    let user = call.who.name();
    Entry { user, address, method: "ObjectKeyRotate", key: None, code: "OK" }.changed();
}
