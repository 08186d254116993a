//! The part of S3's API that pgBackRest needs to write and expire. Keys are `SERVICE/SERIES/NAME`.

use super::{PATH, Refusal, Turn};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, ETAG, LAST_MODIFIED, RANGE};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode};
use http_body::Frame;
use std::collections::BTreeMap;
use std::io;
use synod_backup::BackupError;
use synod_backup::wal_archive::{Mark, Series, Tail};
use synod_http::{Body, respond};
use synod_s3_records::xml::{XmlWriter, parse_document};

/// pgBackRest requires a file's time, but decides nothing by it.
const HTTP_TIME: &str = "Sat, 01 Jan 2000 00:00:00 GMT";
const ISO_TIME: &str = "2000-01-01T00:00:00.000Z";

#[derive(PartialEq, Eq, Debug)]
pub(super) enum Operation {
    /// Asks whether this node takes the database's WAL. This is not a part of S3.
    Enroll,
    /// A primary's report. This is not a part of S3 either.
    Report(Option<Mark>),
    /// The WAL since the last report, which is no part of S3.
    Extend(Tail),
    Read {
        has_body: bool,
    },
    List {
        is_recursive: bool,
    },
    Put,
    BeginUpload,
    PutPart {
        upload: String,
        number: usize,
    },
    Complete {
        upload: String,
        lengths: Vec<u32>,
    },
    Delete(Vec<String>),
}

impl Operation {
    pub fn stores_file(&self) -> bool {
        matches!(
            self,
            Operation::Put
                | Operation::Extend(_)
                | Operation::PutPart { .. }
                | Operation::Complete { .. }
        )
    }

    pub fn is_read(&self) -> bool {
        matches!(self, Operation::Read { .. } | Operation::List { .. })
    }
}

#[derive(PartialEq, Eq, Debug)]
pub(super) struct Call {
    pub service: String,
    pub series: String,
    /// A file, or the prefix of a listing.
    name: String,
    pub operation: Operation,
}

/// Returns the text of `field` in each child of a document that has one.
fn fields(document: &[u8], root: &str, field: &str) -> Option<Vec<String>> {
    let children = parse_document(document, root).ok()?.children;
    Some(children.iter().filter_map(|one| one.get_untrimmed(field)).map(String::from).collect())
}

fn xml(status: StatusCode, document: XmlWriter) -> Response<Body> {
    respond(status, "application/xml", document.finish())
}

fn result(root: &'static str, field: &str, text: &str) -> Response<Body> {
    let mut document = XmlWriter::new(root);
    document.text(field, text);
    xml(StatusCode::OK, document)
}

pub(super) fn refuse((status, reason): Refusal) -> Response<Body> {
    let mut document = XmlWriter::without_namespace("Error");
    document.value("Code", status.as_u16()).text("Message", &reason);
    xml(status, document)
}

impl Call {
    /// `message` is the body of a request other than `PUT`.
    pub fn parse(head: &Parts, message: &[u8]) -> Option<Call> {
        let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
        let query: BTreeMap<String, String> = query.into_owned().collect();
        let has = |name: &str| query.contains_key(name);
        let upload = query.get("uploadId").cloned();
        let path = head.uri.path().strip_prefix(PATH)?.trim_start_matches('/');
        let keys = match (head.method.as_str(), path) {
            ("GET", "") => vec![query.get("prefix")?.clone()],
            ("POST", "") if has("delete") => fields(message, "Delete", "Key")?,
            _ => vec![percent_encoding::percent_decode_str(path).decode_utf8().ok()?.into()],
        };
        let (service, rest) = keys.first()?.split_once('/')?;
        let (series, name) = rest.split_once('/')?;
        let scope = format!("{service}/{series}/");
        let names = keys.iter().map(|key| key.strip_prefix(&scope).map(String::from));
        let operation = match (head.method.as_str(), path, upload) {
            _ if head.headers.contains_key(RANGE) => return None,
            ("GET", "", None) => Operation::List { is_recursive: !has("delimiter") },
            (method @ ("GET" | "HEAD"), _, None) => Operation::Read { has_body: method == "GET" },
            ("POST", "", None) | ("DELETE", _, None) => {
                Operation::Delete(names.collect::<Option<_>>()?)
            }
            ("PUT", _, None) => Operation::Put,
            ("PUT", _, Some(upload)) => {
                Operation::PutPart { upload, number: query.get("partNumber")?.parse().ok()? }
            }
            ("POST", _, Some(upload)) => {
                let tags = fields(message, "CompleteMultipartUpload", "ETag")?;
                let lengths = tags.iter().map(|tag| tag.parse().ok()).collect::<Option<_>>()?;
                Operation::Complete { upload, lengths }
            }
            ("POST", ..) if has("uploads") => Operation::BeginUpload,
            ("POST", ..) if has("enroll") => Operation::Enroll,
            ("POST", ..) if has("tail") => Operation::Extend(Tail::parse(message)?),
            ("POST", ..) if has("report") => {
                Operation::Report(serde_json::from_slice(message).ok()?)
            }
            _ => return None,
        };
        Some(Call { service: service.into(), series: series.into(), name: name.into(), operation })
    }

    /// Runs an operation of S3, and blocks meanwhile.
    pub fn run(
        &self,
        series: &Series,
        content: Vec<u8>,
        turn: Turn,
    ) -> Result<Response<Body>, BackupError> {
        let name = &self.name;
        let mut done = Response::new(Body::empty());
        // A part's tag is its length, so the node needs no memory of an upload.
        done.headers_mut().insert(ETAG, content.len().into());
        match &self.operation {
            Operation::Read { has_body } => read(series, name, *has_body, turn),
            Operation::List { is_recursive } => self.list(series, *is_recursive),
            Operation::Put => series.put(name, content).map(|()| done),
            Operation::BeginUpload => {
                Ok(result("InitiateMultipartUploadResult", "UploadId", &Series::new_upload()?))
            }
            Operation::PutPart { upload, number } => {
                series.put_part(name, upload, *number, content).map(|()| done)
            }
            Operation::Complete { upload, lengths } => {
                series.complete(name, upload, lengths)?;
                Ok(result("CompleteMultipartUploadResult", "ETag", upload))
            }
            Operation::Delete(names) => {
                // A refusal would fail each base backup. Protected files stay listed, so the next
                // expiry tries them again.
                series.delete(names).map(|_| xml(StatusCode::OK, XmlWriter::new("DeleteResult")))
            }
            Operation::Enroll | Operation::Report(_) | Operation::Extend(_) => {
                Err(BackupError::Unsupported("not an operation of S3".into()))
            }
        }
    }

    /// Only a recursive listing shows parts. pgBackRest makes one to delete a directory.
    fn list(&self, series: &Series, is_recursive: bool) -> Result<Response<Body>, BackupError> {
        let parent = &self.name[..self.name.rfind('/').map_or(0, |at| at + 1)];
        let dir = parent.trim_end_matches('/');
        let mut entries = if is_recursive {
            Vec::from_iter(series.walk(dir)?.into_iter().map(|(name, bytes)| (name, Some(bytes))))
        } else {
            let shown = series.list(dir)?.into_iter().filter(|(name, _)| !Series::is_part(name));
            shown.map(|(name, bytes)| (format!("{parent}{name}"), bytes)).collect()
        };
        entries.sort();
        let mut document = XmlWriter::new("ListBucketResult");
        document.value("IsTruncated", false);
        for (name, bytes) in entries.iter().filter(|(name, _)| name.starts_with(&self.name)) {
            let key = format!("{}/{}/{name}", self.service, self.series);
            if let Some(bytes) = bytes {
                document.open("Contents").text("Key", &key).value("Size", bytes);
                document.text("LastModified", ISO_TIME).close();
            } else {
                document.open("CommonPrefixes").text("Prefix", &(key + "/")).close();
            }
        }
        Ok(xml(StatusCode::OK, document))
    }
}

fn read(
    series: &Series,
    name: &str,
    has_body: bool,
    turn: Turn,
) -> Result<Response<Body>, BackupError> {
    let (length, pieces) = series.read(name)?;
    let frames = futures_util::stream::try_unfold((pieces, turn), |mut state| async {
        let next = synod_task::spawn_blocking(move || (state.0.next(), state));
        let (piece, state) = next.await.map_err(io::Error::other)?;
        let piece = piece.transpose().map_err(io::Error::other)?;
        io::Result::Ok(piece.map(|piece| (Frame::data(Bytes::from(piece)), state)))
    });
    let body = if has_body {
        Body::stream(http_body_util::StreamBody::new(frames))
    } else {
        Body::empty()
    };
    let mut response = respond(StatusCode::OK, "application/octet-stream", body);
    response.headers_mut().insert(CONTENT_LENGTH, length.into());
    response.headers_mut().insert(LAST_MODIFIED, HeaderValue::from_static(HTTP_TIME));
    Ok(response)
}
