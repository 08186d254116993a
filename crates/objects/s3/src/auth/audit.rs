//! Describes S3 and registry requests for the common audit log.

use crate::api::query::Query;
use crate::api::router::S3Request;
use crate::auth::identity;
use crate::error::S3Error;
use base64::prelude::{BASE64_STANDARD, Engine};
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, Uri};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use synod_http::{Caller, Request};
use synod_tls::audit::Entry;

/// The request details that the audit log needs after the request is consumed.
pub struct AuditContext {
    method: Method,
    uri: Uri,
    address: Option<IpAddr>,
    authorization: Option<HeaderValue>,
    /// The access key that the request claims, whether valid or not.
    access_key: OnceLock<String>,
}

impl AuditContext {
    /// Captures a request's details and attaches them as an extension.
    pub fn attach(request: &mut Request) -> Arc<AuditContext> {
        let context = Arc::new(AuditContext {
            method: request.method().clone(),
            uri: request.uri().clone(),
            address: request.extensions().get::<Caller>().map(|caller| caller.address.ip()),
            authorization: request.headers().get(AUTHORIZATION).cloned(),
            access_key: OnceLock::new(),
        });
        request.extensions_mut().insert(context.clone());
        context
    }

    /// Logs the error if it is an authentication or authorization failure.
    pub fn log_denial(&self, error: &S3Error) {
        self.log_denial_at(self.uri.path(), error);
    }

    fn log_denial_at(&self, key: &str, error: &S3Error) {
        // Registry clients always try without credentials first.
        let is_failed_login =
            error.status == StatusCode::UNAUTHORIZED && self.authorization.is_some();
        if error.status != StatusCode::FORBIDDEN && !is_failed_login {
            return;
        }
        let user = self.access_key.get().cloned().or_else(|| self.basic_user());
        let user = user.and_then(|key| identity::user_of_key(&key));
        let address = self.address;
        let method = self.operation();
        Entry { user: user.as_deref(), address, method: &method, key: Some(key), code: error.code }
            .log_refusal(Some(&error.message));
    }

    /// Returns an operation name such as `S3/PUT?acl`. Omits the rest of the query, which may hold
    /// a signature.
    fn operation(&self) -> String {
        let query = Query::parse(self.uri.query().unwrap_or_default()).unwrap_or_default();
        match query.0.iter().find(|(name, _)| crate::api::router::is_subresource(name)) {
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

fn audit_context(head: &Parts) -> Option<&Arc<AuditContext>> {
    head.extensions.get()
}

/// Records the access key that a request claims.
pub fn record_access_key(head: &Parts, access_key: Option<&str>) {
    if let Some((attempt, key)) = audit_context(head).zip(access_key) {
        attempt.access_key.get_or_init(|| key.to_owned());
    }
}

/// Logs the denial of one object in a multi-object request.
pub fn log_object_denial(call: &S3Request, key: &str, error: &S3Error) {
    if let Some(attempt) = audit_context(&call.head) {
        attempt.log_denial_at(&format!("/{}/{key}", call.bucket), error);
    }
}

/// Logs that a request has removed an image, or else that the image has expired.
pub fn log_image_removal(call: Option<&S3Request>, image: &str) {
    let user = call.and_then(|call| call.requester.name());
    let address = call.and_then(|call| audit_context(&call.head)?.address);
    let address = address.map(tracing::field::display);
    let method = if call.is_some() { "ImageRemove" } else { "ImageExpire" };
    tracing::info!(target: "synod::audit", event = "image", user, address, method, key = image, "an image was removed");
}

/// Logs a rotation of the secrets.
pub fn log_rotation(call: &S3Request) {
    let address = audit_context(&call.head).and_then(|attempt| attempt.address);
    let user = call.requester.name();
    Entry { user, address, method: "ObjectKeyRotate", key: None, code: "OK" }.log_change();
}
