//! Multipart uploads with explicit completion.

use super::Place;
use super::objects::document;
use super::send::{Ask, Buckets, refusal};
use crate::xml::Xml;
use http::Method;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// The minimum part size. S3 requires 5 MiB for all parts but the last.
const PIECE: u64 = 8 << 20;
/// S3's limit on parts per upload.
const PIECES_MAX: u64 = 10_000;

/// An upload that has been sent but not completed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pending {
    /// The upload ID.
    pub id: String,
    /// The ETags of the parts, in order.
    pub tags: Vec<String>,
}

impl Buckets {
    /// Uploads a file, which becomes an object on [`Buckets::complete`].
    pub fn upload(&self, place: &Place, file: &Path) -> io::Result<Pending> {
        let begun = self.send(Ask::new(Method::POST, place).query("uploads", ""))?;
        let begun = document(begun.body(), "InitiateMultipartUploadResult", place)?;
        let id = begun.get("UploadId").unwrap_or_default().to_owned();
        match self.pieces(place, &id, file) {
            Ok(tags) => Ok(Pending { id, tags }),
            Err(e) => {
                // If the abort fails too, the next user of this location cleans up.
                let _ = self.abort(place, &id);
                Err(e)
            }
        }
    }

    fn pieces(&self, place: &Place, id: &str, file: &Path) -> io::Result<Vec<String>> {
        let mut file = File::open(file)?;
        let size = file.metadata()?.len();
        let length = PIECE.max(size.div_ceil(PIECES_MAX));
        let mut tags = Vec::new();
        // Send one empty part for an empty file, since completion needs at least one.
        for number in 1..=size.div_ceil(length).max(1) {
            let mut piece = Vec::new();
            (&mut file).take(length).read_to_end(&mut piece)?;
            let ask =
                Ask::new(Method::PUT, place).query("partNumber", number).query("uploadId", id);
            let answer = self.send(ask.body(piece))?;
            let tag = answer.headers().get("etag").and_then(|tag| tag.to_str().ok());
            let tag =
                tag.ok_or_else(|| io::Error::other(format!("{place}: a piece has no ETag")))?;
            tags.push(tag.trim_matches('"').to_owned());
        }
        Ok(tags)
    }

    /// Completes an upload, which creates the object.
    pub fn complete(&self, place: &Place, upload: &Pending) -> io::Result<()> {
        let mut xml = Xml::new("CompleteMultipartUpload");
        for (number, tag) in (1..).zip(&upload.tags) {
            xml.open("Part").value("PartNumber", number).text("ETag", tag).close();
        }
        let ask = Ask::new(Method::POST, place).query("uploadId", &upload.id).body(xml.finish());
        match self.send(ask.clone()) {
            // A store that has already sent status 200 reports the failure in the body.
            Ok(answer) if document(answer.body(), "Error", place).is_ok() => {
                Err(refusal(&ask, &answer))
            }
            // An earlier attempt succeeded, but its response was lost.
            Err(e) if e.kind() == ErrorKind::NotFound && self.find(place)?.is_some() => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Aborts an upload.
    pub fn abort(&self, place: &Place, id: &str) -> io::Result<()> {
        match self.send(Ask::new(Method::DELETE, place).query("uploadId", id)) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
            answer => answer.map(drop),
        }
    }

    /// Aborts all incomplete uploads under a prefix.
    pub fn abort_all(&self, below: &Place) -> io::Result<()> {
        let bucket = Place { bucket: below.bucket.clone(), key: String::new() };
        loop {
            let ask = Ask::new(Method::GET, &bucket).query("prefix", &below.key);
            let page = self.send(ask.query("uploads", ""))?;
            let page = document(page.body(), "ListMultipartUploadsResult", below)?;
            let uploads = page.children.iter().filter(|child| child.name == "Upload");
            let uploads: Vec<_> =
                uploads.filter_map(|one| Some((one.exact("Key")?, one.get("UploadId")?))).collect();
            for (key, id) in &uploads {
                let place = Place { bucket: below.bucket.clone(), key: (*key).to_owned() };
                self.abort(&place, id)?;
            }
            if uploads.is_empty() || page.get("IsTruncated") != Some("true") {
                return Ok(());
            }
        }
    }
}
