//! Decodes request bodies and verifies their declared lengths, checksums and signatures.

use crate::blob_id::hex;
use crate::chunks::Chunks;
use crate::error::{Outcome, Refused};
use crate::form::File;
use crate::md5::Md5;
use crate::sign::{Checked, Form};
use crate::sums::{self, Claim, Kind, Running};
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, EXPECT};
use http::{HeaderMap, StatusCode};
use http_body::Body as _;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use ring::digest::{self, SHA256};
use std::time::Duration;
use synod_http::PIECE_WITHIN;

/// The limits for draining a rejected body. Most clients read the response only after sending
/// everything.
const PASSED_OVER_MAX: u64 = 64 << 20;
const PASSED_OVER_FOR: Duration = Duration::from_secs(5);

/// A body's framing.
enum Around {
    Nothing,
    Chunks(Chunks),
    /// A form, with the minimum and maximum size of its file.
    Form(File, (u64, u64)),
    /// No framing and no known length.
    Open,
}

/// A body that is being read.
pub struct Payload {
    body: Incoming,
    /// The decoded bytes still expected. For a form or an unknown length, the bytes still allowed.
    left: u64,
    around: Around,
    sha256: Option<(digest::Context, String)>,
    md5: Md5,
    md5_claimed: Option<Vec<u8>>,
    claim: Claim,
    sums: Vec<Running>,
    /// Whether the client is waiting for `100 Continue`, and so sends nothing if rejected now.
    waits: bool,
    ended: bool,
}

/// The checksums of a complete body.
pub struct Sums {
    /// For the ETag.
    pub md5: [u8; 16],
    /// The checksums that the client sent or requested.
    pub sums: Vec<(Kind, Vec<u8>)>,
}

impl Payload {
    /// Wraps a request body. `wanted` is a checksum to compute even if the client does not send it.
    pub fn new(
        body: Incoming,
        headers: &HeaderMap,
        checked: Checked,
        wanted: Option<Kind>,
    ) -> Outcome<Payload> {
        let encoded = matches!(checked.form, Form::Chunks { .. });
        let length = if encoded { "x-amz-decoded-content-length" } else { CONTENT_LENGTH.as_str() };
        let left = headers.get(length).and_then(|length| length.to_str().ok()?.parse().ok());
        let left = left.or((!encoded && body.is_end_stream()).then_some(0));
        let left = left.ok_or_else(|| {
            let message = format!("The request has no {length}, or it is no number.");
            Refused::new(StatusCode::LENGTH_REQUIRED, "MissingContentLength", message)
        })?;
        let md5_claimed = match headers.get("content-md5") {
            None => None,
            Some(text) => {
                let sum = sums::decode(text.to_str().unwrap_or_default());
                let sum = sum.filter(|sum| sum.len() == 16);
                Some(sum.ok_or_else(|| Refused::bad("InvalidDigest", "Content-MD5 is no MD5."))?)
            }
        };
        let claim = sums::claim(headers)?;
        let claimed = match claim {
            Claim::Nothing => None,
            Claim::Is(kind, _) | Claim::Follows(kind) => Some(kind),
        };
        let kinds = claimed.into_iter().chain(wanted.filter(|kind| Some(*kind) != claimed));
        let (mut around, mut sha256) = (Around::Nothing, None);
        match checked.form {
            Form::Plain => {}
            Form::Hashed(sum) => sha256 = Some((digest::Context::new(&SHA256), sum)),
            Form::Chunks { .. } => around = Around::Chunks(Chunks::new(checked.chain)),
        }
        let waits = headers.contains_key(EXPECT);
        let (md5, sums) = (Md5::new(), kinds.map(Running::new).collect());
        let ended = false;
        Ok(Payload { body, left, around, sha256, md5, md5_claimed, claim, sums, waits, ended })
    }

    /// Wraps a body of unknown length, limited to `most` bytes.
    pub fn open(body: Incoming, headers: &HeaderMap, most: u64, wanted: Option<Kind>) -> Payload {
        Payload {
            body,
            left: most,
            around: Around::Open,
            sha256: None,
            md5: Md5::new(),
            md5_claimed: None,
            claim: Claim::Nothing,
            sums: wanted.into_iter().map(Running::new).collect(),
            waits: headers.contains_key(EXPECT),
            ended: false,
        }
    }

    /// Wraps a form's file. `headers` come from the form's fields, and `length` is the allowed size
    /// range.
    pub fn of_form(
        body: Incoming,
        headers: &HeaderMap,
        file: File,
        length: (u64, u64),
    ) -> Outcome<Payload> {
        let claim = sums::claim(headers)?;
        let claimed = match claim {
            Claim::Nothing => None,
            Claim::Is(kind, _) | Claim::Follows(kind) => Some(kind),
        };
        Ok(Payload {
            body,
            left: length.1,
            around: Around::Form(file, length),
            sha256: None,
            md5: Md5::new(),
            md5_claimed: None,
            claim,
            sums: claimed.into_iter().map(Running::new).collect(),
            waits: false,
            ended: false,
        })
    }

    /// Returns the number of bytes remaining, if known.
    pub fn left(&self) -> Option<u64> {
        if matches!(self.around, Around::Form(..) | Around::Open) { None } else { Some(self.left) }
    }

    /// Returns the next decoded chunk, or `None` at the end.
    pub async fn next(&mut self) -> Outcome<Option<Bytes>> {
        loop {
            let decoded = match &mut self.around {
                Around::Chunks(chunks) => chunks.next(),
                Around::Form(file, _) => file.next(),
                Around::Nothing | Around::Open => None,
            };
            if let Some(data) = decoded {
                return self.count(data).await.map(Some);
            }
            if self.ended {
                return Ok(None);
            }
            let Some(data) = self.receive().await? else {
                self.ended = true;
                continue;
            };
            match &mut self.around {
                Around::Chunks(chunks) => chunks.take(&data)?,
                Around::Form(file, _) => file.take(&data)?,
                Around::Nothing | Around::Open if data.is_empty() => {}
                Around::Nothing | Around::Open => return self.count(data).await.map(Some),
            }
        }
    }

    async fn receive(&mut self) -> Outcome<Option<Bytes>> {
        self.waits = false;
        loop {
            let Ok(frame) = tokio::time::timeout(PIECE_WITHIN, self.body.frame()).await else {
                let message = format!("Nothing more came for {} s.", PIECE_WITHIN.as_secs());
                return Err(Refused::bad("RequestTimeout", message));
            };
            match frame {
                None => return Ok(None),
                Some(Err(e)) => {
                    let message = format!("The connection ended within the body: {e}.");
                    return Err(Refused::bad("IncompleteBody", message));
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

    async fn count(&mut self, data: Bytes) -> Outcome<Bytes> {
        let left = self.left.checked_sub(data.len() as u64);
        self.left = left.ok_or_else(|| match &self.around {
            Around::Form(_, (_, most)) => {
                Refused::bad("EntityTooLarge", format!("The file has more than {most} bytes."))
            }
            Around::Open => {
                let message = "The body is longer than is taken at once.";
                Refused::new(StatusCode::PAYLOAD_TOO_LARGE, "EntityTooLarge", message)
            }
            _ => Refused::bad("IncompleteBody", "The body is longer than the request says."),
        })?;
        self.md5.take(&data).await?;
        if let Some((context, _)) = &mut self.sha256 {
            context.update(&data);
        }
        self.sums.iter_mut().for_each(|sum| sum.update(&data));
        Ok(data)
    }

    /// Verifies the body against its declared length and checksums.
    pub async fn finish(self) -> Outcome<Sums> {
        if let Around::Form(file, (least, most)) = &self.around {
            file.finish()?;
            if most - self.left < *least {
                let message = format!("The file has less than {least} bytes.");
                return Err(Refused::bad("EntityTooSmall", message));
            }
        } else if self.left > 0 && !matches!(self.around, Around::Open) {
            let message = format!("{} bytes of the body did not come.", self.left);
            return Err(Refused::bad("IncompleteBody", message));
        }
        if let Some((context, claimed)) = self.sha256
            && hex(context.finish().as_ref()) != claimed
        {
            let message = "The body has not the SHA-256 that x-amz-content-sha256 says.";
            return Err(Refused::bad("XAmzContentSHA256Mismatch", message));
        }
        let md5 = self.md5.finish().await?;
        if self.md5_claimed.is_some_and(|claimed| claimed != md5) {
            let message = "The body has not the MD5 that Content-MD5 says.";
            return Err(Refused::bad("BadDigest", message));
        }
        let trailers = match self.around {
            Around::Chunks(chunks) => chunks.finish()?,
            _ => Vec::new(),
        };
        let claimed = match self.claim {
            Claim::Nothing => None,
            Claim::Is(kind, sum) => Some((kind, sum)),
            Claim::Follows(kind) => {
                let sum = trailers.into_iter().find(|(name, _)| *name == kind.header());
                let (_, sum) = sum.ok_or_else(|| {
                    let message = format!("{} does not follow the body.", kind.header());
                    Refused::bad("MalformedTrailerError", message)
                })?;
                Some((kind, sum))
            }
        };
        let sums: Vec<_> = self.sums.into_iter().map(|sum| (sum.kind, sum.finish())).collect();
        if let Some((kind, claimed)) = claimed {
            let found = sums.iter().find(|(known, _)| *known == kind).map(|(_, sum)| sum);
            if found != sums::decode(&claimed).as_ref() {
                let message = format!(
                    "The body's {} is {}, not {claimed} as the request says.",
                    kind.name(),
                    found.map(|sum| sums::encode(sum)).unwrap_or_default()
                );
                return Err(Refused::bad("BadDigest", message));
            }
        }
        Ok(Sums { md5, sums })
    }

    /// Reads and verifies the whole body, which may have at most `most` bytes.
    pub async fn whole(mut self, most: usize) -> Outcome<Bytes> {
        if self.left > most as u64 {
            let message = format!("The request has more than {most} bytes.");
            self.pass_over().await;
            return Err(Refused::bad("MaxMessageLengthExceeded", message));
        }
        let mut all = BytesMut::new();
        while let Some(data) = self.next().await? {
            all.extend_from_slice(&data);
        }
        self.finish().await?;
        Ok(all.freeze())
    }

    /// Drains the body within limits, so that the client gets to read the response.
    pub async fn pass_over(&mut self) {
        if !self.waits && !self.ended {
            pass_over(&mut self.body).await;
        }
    }
}

/// Drains the unread body of a rejected request, unless the client `waits` for `100 Continue`.
pub async fn refuse(waits: bool, mut body: Incoming) {
    if !waits {
        pass_over(&mut body).await;
    }
}

async fn pass_over(body: &mut Incoming) {
    let mut left = PASSED_OVER_MAX;
    let reading = async {
        while let Some(Ok(frame)) = body.frame().await {
            left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len) as u64);
            if left == 0 {
                return;
            }
        }
    };
    let _ = tokio::time::timeout(PASSED_OVER_FOR, reading).await;
}
