//! Multipart uploads with explicit completion.

use crate::S3Url;
use crate::objects::parse_xml;
use crate::transport::{ClientRequest, S3Client, response_error};
use http::Method;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use synod_s3_records::xml::XmlWriter;

/// The minimum part size. S3 requires 5 MiB for all parts but the last.
const PART_BYTES: u64 = 8 << 20;
/// S3's limit on parts per upload.
const MAX_PARTS: u64 = 10_000;

/// An upload that has been sent but not completed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingUpload {
    pub id: String,
    /// The ETags of the parts, in order.
    pub etags: Vec<String>,
}

impl S3Client {
    /// Uploads a file, which becomes an object on [`S3Client::complete`].
    pub fn upload(&self, url: &S3Url, file: &Path) -> io::Result<PendingUpload> {
        let started = self.send(ClientRequest::new(Method::POST, url).query("uploads", ""))?;
        let started = parse_xml(started.body(), "InitiateMultipartUploadResult", url)?;
        let id = started.get("UploadId").unwrap_or_default().to_owned();
        match self.upload_parts(url, &id, file) {
            Ok(etags) => Ok(PendingUpload { id, etags }),
            Err(e) => {
                // If the abort fails too, the next user of this location cleans up.
                let _ = self.abort(url, &id);
                Err(e)
            }
        }
    }

    fn upload_parts(&self, url: &S3Url, id: &str, file: &Path) -> io::Result<Vec<String>> {
        let mut file = File::open(file)?;
        let size = file.metadata()?.len();
        let part_size = PART_BYTES.max(size.div_ceil(MAX_PARTS));
        let mut etags = Vec::new();
        // Send one empty part for an empty file, since completion needs at least one.
        for number in 1..=size.div_ceil(part_size).max(1) {
            let mut part = Vec::new();
            (&mut file).take(part_size).read_to_end(&mut part)?;
            let request = ClientRequest::new(Method::PUT, url)
                .query("partNumber", number)
                .query("uploadId", id);
            let response = self.send(request.body(part))?;
            let etag = response.headers().get("etag").and_then(|etag| etag.to_str().ok());
            let etag = etag
                .ok_or_else(|| io::Error::other(format!("{url}: an uploaded part has no ETag")))?;
            etags.push(etag.trim_matches('"').to_owned());
        }
        Ok(etags)
    }

    /// Completes an upload, which creates the object.
    pub fn complete(&self, url: &S3Url, upload: &PendingUpload) -> io::Result<()> {
        let mut xml = XmlWriter::new("CompleteMultipartUpload");
        for (number, etag) in (1..).zip(&upload.etags) {
            xml.open("Part").value("PartNumber", number).text("ETag", etag).close();
        }
        let request =
            ClientRequest::new(Method::POST, url).query("uploadId", &upload.id).body(xml.finish());
        match self.send(request.clone()) {
            // A store that has already sent status 200 reports the failure in the body.
            Ok(response) if parse_xml(response.body(), "Error", url).is_ok() => {
                Err(response_error(&request, &response))
            }
            // An earlier attempt succeeded, but its response was lost.
            Err(e) if e.kind() == ErrorKind::NotFound && self.find(url)?.is_some() => Ok(()),
            response => response.map(drop),
        }
    }

    /// Aborts an upload.
    pub fn abort(&self, url: &S3Url, id: &str) -> io::Result<()> {
        match self.send(ClientRequest::new(Method::DELETE, url).query("uploadId", id)) {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
            response => response.map(drop),
        }
    }

    /// Aborts all incomplete uploads under a prefix.
    pub fn abort_all(&self, prefix: &S3Url) -> io::Result<()> {
        let bucket = S3Url { bucket: prefix.bucket.clone(), key: String::new() };
        loop {
            let request = ClientRequest::new(Method::GET, &bucket).query("prefix", &prefix.key);
            let page = self.send(request.query("uploads", ""))?;
            let page = parse_xml(page.body(), "ListMultipartUploadsResult", prefix)?;
            let uploads = page.children.iter().filter(|child| child.name == "Upload");
            let uploads: Vec<_> = uploads
                .filter_map(|upload| Some((upload.get_untrimmed("Key")?, upload.get("UploadId")?)))
                .collect();
            for (key, id) in &uploads {
                let url = S3Url { bucket: prefix.bucket.clone(), key: (*key).to_owned() };
                self.abort(&url, id)?;
            }
            if uploads.is_empty() || page.get("IsTruncated") != Some("true") {
                return Ok(());
            }
        }
    }
}
