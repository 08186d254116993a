//! Decodes request bodies and verifies their declared lengths, checksums and signatures.

use crate::api::aws_chunked::ChunkedDecoder;
use crate::api::checksum::{self, ChecksumAlgorithm, ChecksumHasher, DeclaredChecksum};
use crate::api::etag::EtagHasher;
use crate::api::post_object::FormFileDecoder;
use crate::auth::sigv4::{PayloadMode, VerifiedSignature};
use crate::error::{S3Error, S3Result};
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use ring::digest::{self, SHA256};
use synod_base::hex;
use synod_http::{BODY_IDLE_TIMEOUT, drain_body};

/// A body's framing.
enum Framing {
    Plain,
    Chunks(ChunkedDecoder),
    /// A form, with the minimum and maximum size of its file.
    Form(FormFileDecoder, (u64, u64)),
    /// No framing and no known length.
    Unsized,
}

/// A body that is being read.
pub struct Payload {
    body: Incoming,
    /// The decoded bytes still expected. For a form or an unknown length, the bytes still allowed.
    remaining: u64,
    framing: Framing,
    sha256: Option<(digest::Context, String)>,
    md5: EtagHasher,
    md5_claimed: Option<Vec<u8>>,
    claim: DeclaredChecksum,
    hashers: Vec<ChecksumHasher>,
    /// Whether the client is waiting for `100 Continue`, and so sends nothing if rejected now.
    expects_continue: bool,
    ended: bool,
}

/// The checksums of a complete body.
pub struct BodyChecksums {
    /// For the ETag.
    pub md5: [u8; 16],
    /// The checksums that the client sent or requested.
    pub checksums: Vec<(ChecksumAlgorithm, Vec<u8>)>,
}

impl Payload {
    /// Wraps a request body. `requested` is a checksum to compute even if the client does not send
    /// it.
    pub fn new(
        body: Incoming,
        headers: &HeaderMap,
        verified: VerifiedSignature,
        requested: Option<ChecksumAlgorithm>,
    ) -> S3Result<Payload> {
        let encoded = matches!(verified.mode, PayloadMode::Chunked { .. });
        let length_header =
            if encoded { "x-amz-decoded-content-length" } else { CONTENT_LENGTH.as_str() };
        let remaining = headers
            .get(length_header)
            .and_then(|length_header| length_header.to_str().ok()?.parse().ok());
        let remaining = remaining.or((!encoded && body.is_end_stream()).then_some(0));
        let remaining = remaining.ok_or_else(|| {
            let message = format!("The header {length_header} is missing or not a number.");
            S3Error::new(StatusCode::LENGTH_REQUIRED, "MissingContentLength", message)
        })?;
        let md5_claimed = match headers.get("content-md5") {
            None => None,
            Some(text) => {
                let sum = checksum::decode(text.to_str().unwrap_or_default());
                let sum = sum.filter(|sum| sum.len() == 16);
                Some(sum.ok_or_else(|| {
                    S3Error::bad_request("InvalidDigest", "Content-MD5 is not a valid MD5 digest.")
                })?)
            }
        };
        let claim = checksum::from_headers(headers)?;
        let claimed = match claim {
            DeclaredChecksum::Absent => None,
            DeclaredChecksum::InHeader(kind, _) | DeclaredChecksum::InTrailer(kind) => Some(kind),
        };
        let kinds = claimed.into_iter().chain(requested.filter(|kind| Some(*kind) != claimed));
        let mut framing = Framing::Plain;
        let mut sha256 = None;
        match verified.mode {
            PayloadMode::Unsigned => {}
            PayloadMode::Hashed(sum) => sha256 = Some((digest::Context::new(&SHA256), sum)),
            PayloadMode::Chunked { .. } => {
                framing = Framing::Chunks(ChunkedDecoder::new(verified.verifier))
            }
        }
        let expects_continue = headers.contains_key(EXPECT);
        let md5 = EtagHasher::new();
        let hashers = kinds.map(ChecksumHasher::new).collect();
        let ended = false;
        Ok(Payload {
            body,
            remaining,
            framing,
            sha256,
            md5,
            md5_claimed,
            claim,
            hashers,
            expects_continue,
            ended,
        })
    }

    /// Wraps a body of unknown length, limited to `limit` bytes.
    pub fn with_limit(
        body: Incoming,
        headers: &HeaderMap,
        limit: u64,
        requested: Option<ChecksumAlgorithm>,
    ) -> Payload {
        Payload {
            body,
            remaining: limit,
            framing: Framing::Unsized,
            sha256: None,
            md5: EtagHasher::new(),
            md5_claimed: None,
            claim: DeclaredChecksum::Absent,
            hashers: requested.into_iter().map(ChecksumHasher::new).collect(),
            expects_continue: headers.contains_key(EXPECT),
            ended: false,
        }
    }

    /// Wraps a form's file. `headers` come from the form's fields, and `size_range` is the allowed
    /// range of file sizes.
    pub fn from_form(
        body: Incoming,
        headers: &HeaderMap,
        file: FormFileDecoder,
        size_range: (u64, u64),
    ) -> S3Result<Payload> {
        let claim = checksum::from_headers(headers)?;
        let claimed = match claim {
            DeclaredChecksum::Absent => None,
            DeclaredChecksum::InHeader(kind, _) | DeclaredChecksum::InTrailer(kind) => Some(kind),
        };
        Ok(Payload {
            body,
            remaining: size_range.1,
            framing: Framing::Form(file, size_range),
            sha256: None,
            md5: EtagHasher::new(),
            md5_claimed: None,
            claim,
            hashers: claimed.into_iter().map(ChecksumHasher::new).collect(),
            expects_continue: false,
            ended: false,
        })
    }

    /// Returns the number of bytes remaining, if known.
    pub fn remaining(&self) -> Option<u64> {
        if matches!(self.framing, Framing::Form(..) | Framing::Unsized) {
            None
        } else {
            Some(self.remaining)
        }
    }

    /// Returns the next decoded chunk, or `None` at the end.
    pub async fn next(&mut self) -> S3Result<Option<Bytes>> {
        loop {
            let decoded = match &mut self.framing {
                Framing::Chunks(chunks) => chunks.next(),
                Framing::Form(file, _) => file.next(),
                Framing::Plain | Framing::Unsized => None,
            };
            if let Some(data) = decoded {
                return self.count_and_hash(data).await.map(Some);
            }
            if self.ended {
                return Ok(None);
            }
            let Some(data) = self.receive().await? else {
                self.ended = true;
                continue;
            };
            match &mut self.framing {
                Framing::Chunks(chunks) => chunks.feed(&data)?,
                Framing::Form(file, _) => file.feed(&data)?,
                Framing::Plain | Framing::Unsized if data.is_empty() => {}
                Framing::Plain | Framing::Unsized => {
                    return self.count_and_hash(data).await.map(Some);
                }
            }
        }
    }

    async fn receive(&mut self) -> S3Result<Option<Bytes>> {
        self.expects_continue = false;
        loop {
            let Ok(frame) = tokio::time::timeout(BODY_IDLE_TIMEOUT, self.body.frame()).await else {
                let message =
                    format!("No data was received for {} s.", BODY_IDLE_TIMEOUT.as_secs());
                return Err(S3Error::bad_request("RequestTimeout", message));
            };
            match frame {
                None => return Ok(None),
                Some(Err(e)) => {
                    let message = format!("The connection closed before the end of the body: {e}.");
                    return Err(S3Error::bad_request("IncompleteBody", message));
                }
                // Ignore HTTP trailers.
                Some(Ok(frame)) => {
                    if let Ok(data) = frame.into_data() {
                        return Ok(Some(data));
                    }
                }
            }
        }
    }

    async fn count_and_hash(&mut self, data: Bytes) -> S3Result<Bytes> {
        let left = self.remaining.checked_sub(data.len() as u64);
        self.remaining = left.ok_or_else(|| match &self.framing {
            Framing::Form(_, (_, limit)) => S3Error::bad_request(
                "EntityTooLarge",
                format!("The file has more than {limit} bytes."),
            ),
            Framing::Unsized => {
                let message = "The body exceeds the size limit of one request.";
                S3Error::new(StatusCode::PAYLOAD_TOO_LARGE, "EntityTooLarge", message)
            }
            _ => S3Error::bad_request("IncompleteBody", "The body exceeds its declared length."),
        })?;
        self.md5.update(&data).await?;
        if let Some((context, _)) = &mut self.sha256 {
            context.update(&data);
        }
        self.hashers.iter_mut().for_each(|sum| sum.update(&data));
        Ok(data)
    }

    /// Verifies the body against its declared length and checksums.
    pub async fn finish(self) -> S3Result<BodyChecksums> {
        if let Framing::Form(file, (min, limit)) = &self.framing {
            file.finish()?;
            if limit - self.remaining < *min {
                let message = format!("The file has less than {min} bytes.");
                return Err(S3Error::bad_request("EntityTooSmall", message));
            }
        } else if self.remaining > 0 && !matches!(self.framing, Framing::Unsized) {
            let message =
                format!("The body is {} bytes shorter than its declared length.", self.remaining);
            return Err(S3Error::bad_request("IncompleteBody", message));
        }
        if let Some((context, claimed)) = self.sha256
            && hex(context.finish().as_ref()) != claimed
        {
            let message = "The body does not match x-amz-content-sha256.";
            return Err(S3Error::bad_request("XAmzContentSHA256Mismatch", message));
        }
        let md5 = self.md5.finish().await?;
        if self.md5_claimed.is_some_and(|claimed| claimed != md5) {
            let message = "The body does not match Content-MD5.";
            return Err(S3Error::bad_request("BadDigest", message));
        }
        let trailers = match self.framing {
            Framing::Chunks(chunks) => chunks.finish()?,
            _ => Vec::new(),
        };
        let claimed = match self.claim {
            DeclaredChecksum::Absent => None,
            DeclaredChecksum::InHeader(kind, sum) => Some((kind, sum)),
            DeclaredChecksum::InTrailer(kind) => {
                let sum = trailers.into_iter().find(|(name, _)| *name == kind.header());
                let (_, sum) = sum.ok_or_else(|| {
                    let message = format!("The trailer {} is missing.", kind.header());
                    S3Error::bad_request("MalformedTrailerError", message)
                })?;
                Some((kind, sum))
            }
        };
        let checksums: Vec<_> =
            self.hashers.into_iter().map(|sum| (sum.algorithm, sum.finish())).collect();
        if let Some((kind, claimed)) = claimed {
            let found = checksums.iter().find(|(known, _)| *known == kind).map(|(_, sum)| sum);
            if found != checksum::decode(&claimed).as_ref() {
                let message = format!(
                    "The body's {} is {}, but the request declares {claimed}.",
                    kind.name(),
                    found.map(|sum| checksum::encode(sum)).unwrap_or_default()
                );
                return Err(S3Error::bad_request("BadDigest", message));
            }
        }
        Ok(BodyChecksums { md5, checksums })
    }

    /// Reads and verifies the whole body, which may have at most `limit` bytes.
    pub async fn read_all(mut self, limit: usize) -> S3Result<Bytes> {
        if self.remaining > limit as u64 {
            let message = format!("The request has more than {limit} bytes.");
            self.drain().await;
            return Err(S3Error::bad_request("MaxMessageLengthExceeded", message));
        }
        let mut buffer = BytesMut::new();
        while let Some(data) = self.next().await? {
            buffer.extend_from_slice(&data);
        }
        self.finish().await?;
        Ok(buffer.freeze())
    }

    /// Drains the body within limits, so that the client gets to read the response.
    pub async fn drain(&mut self) {
        if !self.expects_continue && !self.ended {
            drain_body(&mut self.body).await;
        }
    }
}

/// Drains the unread body of a rejected request, unless the client is waiting for `100 Continue`.
pub async fn drain_rejected(expects_continue: bool, body: Incoming) {
    if !expects_continue {
        drain_body(body).await;
    }
}
