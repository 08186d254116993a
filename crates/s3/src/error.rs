//! S3 error responses.

use crate::keyspace::Fault;
use crate::xml::Xml;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use synod_http::{BadCredentials, Body};

/// An S3 error: an HTTP status, an error code and a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Refused {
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
pub type Outcome<T> = Result<T, Refused>;

impl Refused {
    pub fn new(status: StatusCode, code: &'static str, message: impl Into<String>) -> Refused {
        Refused { status, code, message: message.into(), headers: Vec::new() }
    }

    /// Adds a response header.
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Refused {
        self.headers.push((name, value.into()));
        self
    }

    pub fn bad(code: &'static str, message: impl Into<String>) -> Refused {
        Refused::new(StatusCode::BAD_REQUEST, code, message)
    }

    pub fn denied(code: &'static str, message: impl Into<String>) -> Refused {
        Refused::new(StatusCode::FORBIDDEN, code, message)
    }

    pub fn no_bucket(name: &str) -> Refused {
        let message = format!("There is no bucket {name:?}.");
        Refused::new(StatusCode::NOT_FOUND, "NoSuchBucket", message)
    }

    pub fn no_key(key: &str) -> Refused {
        Refused::new(StatusCode::NOT_FOUND, "NoSuchKey", format!("There is no object {key:?}."))
    }

    pub fn no_version(key: &str, version: &str) -> Refused {
        let message = format!("The object {key:?} has no version {version:?}.");
        Refused::new(StatusCode::NOT_FOUND, "NoSuchVersion", message)
    }

    pub fn no_upload(id: &str) -> Refused {
        let message = format!("There is no upload {id:?}: it was completed or aborted.");
        Refused::new(StatusCode::NOT_FOUND, "NoSuchUpload", message)
    }

    pub fn not_built(what: &str) -> Refused {
        let message = format!("Synod does not have {what} yet.");
        Refused::new(StatusCode::NOT_IMPLEMENTED, "NotImplemented", message)
    }

    pub fn failed_condition(header: &str) -> Refused {
        let message = format!("The object is not what {header} asks for.");
        Refused::new(StatusCode::PRECONDITION_FAILED, "PreconditionFailed", message)
    }

    /// Returns a 503 error, which clients retry.
    pub fn later(message: impl Into<String>) -> Refused {
        Refused::new(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable", message)
    }

    pub fn internal(message: impl Into<String>) -> Refused {
        Refused::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message)
    }

    /// Builds the HTTP response. `HEAD` and 304 responses have no body.
    pub fn response(self, resource: &str, request_id: &str, with_body: bool) -> Response<Body> {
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
            let mut xml = Xml::bare("Error");
            xml.text("Code", self.code).text("Message", &self.message);
            xml.text("Resource", resource).text("RequestId", request_id);
            *response.body_mut() = xml.finish().into();
            let kind = HeaderValue::from_static("application/xml");
            response.headers_mut().insert(CONTENT_TYPE, kind);
        }
        response
    }
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.code, self.message)
    }
}

impl std::error::Error for Refused {}

impl From<Fault> for Refused {
    fn from(fault: Fault) -> Refused {
        match fault {
            Fault::Unavailable(why) => Refused::later(format!("The keyspace says: {why}.")),
            Fault::Full => Refused::new(
                StatusCode::INSUFFICIENT_STORAGE,
                "InsufficientStorage",
                "The keyspace has used up its quota. Delete objects or keys, or raise quota-bytes.",
            ),
            Fault::Forbidden => {
                let message = "The right to do this was withdrawn meanwhile.";
                Refused::denied("AccessDenied", message)
            }
            Fault::Broken(why) => Refused::internal(format!("The keyspace is damaged: {why}.")),
        }
    }
}
