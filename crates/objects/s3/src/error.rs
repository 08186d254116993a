//! S3 error responses.

use crate::api::xml::XmlWriter;
use crate::metadata::keyspace::KeyspaceError;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use synod_http::{BadCredentials, Body};

/// An S3 error: an HTTP status, an error code and a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct S3Error {
    /// The HTTP status.
    pub status: StatusCode,
    /// The machine-readable error code.
    pub code: &'static str,
    /// A description of the problem and its remedy.
    pub message: String,
    /// Extra response headers that clients expect.
    pub headers: Vec<(&'static str, String)>,
}

/// The result of an S3 operation.
pub type S3Result<T> = Result<T, S3Error>;

impl S3Error {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> S3Error {
        S3Error { status, code, message: message.into(), headers: Vec::new() }
    }

    /// Adds a response header.
    pub fn with_header(mut self, name: &'static str, value: impl Into<String>) -> S3Error {
        self.headers.push((name, value.into()));
        self
    }

    pub fn bad_request(code: &'static str, message: impl Into<String>) -> S3Error {
        S3Error::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub fn denied(code: &'static str, message: impl Into<String>) -> S3Error {
        S3Error::new(StatusCode::FORBIDDEN, code, message)
    }

    pub fn no_such_bucket(name: &str) -> S3Error {
        let message = format!("The bucket {name:?} does not exist.");
        S3Error::new(StatusCode::NOT_FOUND, "NoSuchBucket", message)
    }

    pub fn no_such_key(key: &str) -> S3Error {
        S3Error::new(
            StatusCode::NOT_FOUND,
            "NoSuchKey",
            format!("The object {key:?} does not exist."),
        )
    }

    pub fn no_such_version(key: &str, version: &str) -> S3Error {
        let message = format!("The object {key:?} has no version {version:?}.");
        S3Error::new(StatusCode::NOT_FOUND, "NoSuchVersion", message)
    }

    pub fn no_such_upload(id: &str) -> S3Error {
        let message = format!("The upload {id:?} does not exist: it was completed or aborted.");
        S3Error::new(StatusCode::NOT_FOUND, "NoSuchUpload", message)
    }

    pub fn not_implemented(feature: &str) -> S3Error {
        let message = format!("Synod does not support {feature}.");
        S3Error::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message)
    }

    pub fn precondition_failed(header: &str) -> S3Error {
        let message = format!("The precondition {header} does not hold.");
        S3Error::new(StatusCode::PRECONDITION_FAILED, "PreconditionFailed", message)
    }

    /// Returns a 503 error, which clients retry.
    pub fn unavailable(message: impl Into<String>) -> S3Error {
        S3Error::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message)
    }

    pub fn internal(message: impl Into<String>) -> S3Error {
        S3Error::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
    }

    /// Builds the HTTP response. `HEAD` and 304 responses have no body.
    pub fn into_response(
        self,
        resource: &str,
        request_id: &str,
        with_body: bool,
    ) -> Response<Body> {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = self.status;
        if matches!(self.code, "InvalidAccessKeyId" | "SignatureDoesNotMatch") {
            response.extensions_mut().insert(BadCredentials);
        }
        for (name, value) in &self.headers {
            if let Ok(value) = HeaderValue::from_str(value) {
                response.headers_mut().insert(*name, value);
            }
        }
        if with_body && self.status != StatusCode::NOT_MODIFIED {
            let mut xml = XmlWriter::without_namespace("Error");
            xml.text("Code", self.code).text("Message", &self.message);
            xml.text("Resource", resource).text("RequestId", request_id);
            *response.body_mut() = xml.finish().into();
            let content_type = HeaderValue::from_static("application/xml");
            response.headers_mut().insert(CONTENT_TYPE, content_type);
        }
        response
    }
}

impl std::fmt::Display for S3Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

impl std::error::Error for S3Error {}

impl From<KeyspaceError> for S3Error {
    fn from(error: KeyspaceError) -> S3Error {
        match error {
            KeyspaceError::Unavailable(reason) => {
                S3Error::unavailable(format!("The keyspace is unavailable: {reason}."))
            }
            KeyspaceError::QuotaExceeded => S3Error::new(
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                "The key-value store, which holds object metadata, has reached its quota. Delete objects or keys, or raise quota-bytes.",
            ),
            KeyspaceError::Forbidden => {
                let message = "The permission was revoked during the request.";
                S3Error::denied("AccessDenied", message)
            }
            KeyspaceError::Corrupt(reason) => {
                S3Error::internal(format!("The object metadata is damaged: {reason}."))
            }
        }
    }
}
