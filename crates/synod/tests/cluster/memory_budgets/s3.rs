//! The limits of S3's API.

use super::{MIB, RequestResult, check, concat_map};
use crate::common::{Cluster, output, synod_binary};
use std::path::{Path, PathBuf};
use synod_testkit::wait_until;

/// Sends signed requests with curl.
struct Client<'a> {
    url: &'a str,
    key_pair: String,
    body_file: PathBuf,
}

impl Client<'_> {
    /// Returns the body of a successful response.
    fn fetch(&self, method: &str, path: &str, header: &str, body: &str) -> Result<String, String> {
        std::fs::write(&self.body_file, body).unwrap();
        let data = format!("@{}", self.body_file.display());
        let url = format!("{}/{path}", self.url);
        let mut args = vec!["--aws-sigv4", "aws:amz:us-east-1:s3", "-u", self.key_pair.as_str()];
        args.extend(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "-H", "Expect:"]);
        if !header.is_empty() {
            args.extend(["-H", header]);
        }
        args.extend(["-sm", "60", "-w", "\n%{http_code}", "-X", method]);
        args.extend(["--data-binary", data.as_str(), url.as_str()]);
        let printed = output(Path::new("curl"), &args).1;
        let (body, status) = printed.rsplit_once('\n').unwrap();
        if status.starts_with('2') { Ok(body.to_owned()) } else { Err(format!("{status} {body}")) }
    }

    fn put(&self, path: &str, header: &str, body: &str) -> RequestResult {
        self.fetch("PUT", path, header, body).map(drop)
    }

    fn delete(&self, inner: &str) -> RequestResult {
        self.fetch("POST", "box?delete=", "", &format!("<Delete>{inner}</Delete>")).map(drop)
    }
}

fn connect<'a>(node: &Cluster, url: &'a str) -> Client<'a> {
    let synod = Path::new(synod_binary());
    let key = || output(synod, &["object", "key", "--endpoints", &node.endpoint(0)]);
    wait_until("the key pair exists", || key().0);
    let variables = key().1;
    let pair = variables.split_whitespace().filter_map(|word| Some(word.split_once('=')?.1));
    let key_pair = pair.collect::<Vec<_>>().join(":");
    let client = Client { url, key_pair, body_file: node.dir().join("body") };
    wait_until("the bucket exists", || client.put("box", "", "").is_ok());
    wait_until("objects are accepted", || client.put("box/first", "", "x").is_ok());
    client
}

pub fn requests(node: &Cluster, url: &str) {
    let s3 = connect(node, url);
    // The declared size decides, so a size beyond the limit needs no body of that size.
    let object = |bytes: usize| match bytes > 5 << 30 {
        true => s3.put("box/large", &format!("Content-Length: {bytes}"), "x"),
        false => s3.put("box/large", "", &"x".repeat(bytes)),
    };
    let upload = s3.fetch("POST", "box/parts?uploads=", "", "").unwrap();
    let id = upload.split("UploadId>").nth(1).unwrap().trim_end_matches("</");
    let part = |n: usize| s3.put(&format!("box/parts?partNumber={n}&uploadId={id}"), "", "x");
    let key = |bytes: usize| s3.put(&format!("box/{}", "k".repeat(bytes)), "", "x");
    let metadata =
        |bytes: usize| s3.put("box/m", &format!("x-amz-meta-a: {}", "m".repeat(bytes - 1)), "x");
    let tags = |path: &str, count: usize| {
        let tags = concat_map(count, |n| format!("<Tag><Key>k{n}</Key><Value>v</Value></Tag>"));
        s3.put(path, "", &format!("<Tagging><TagSet>{tags}</TagSet></Tagging>"))
    };
    let object_tags = |count: usize| tags("box/first?tagging=", count);
    let bucket_tags = |count: usize| tags("box?tagging=", count);
    let object_xml = "<Object><Key>none</Key></Object>";
    let objects = |count: usize| {
        s3.delete(&concat_map(count, |n| format!("<Object><Key>{n:01024}</Key></Object>")))
    };
    let deletion = |bytes: usize| s3.delete(&format!("{object_xml}{}", " ".repeat(bytes)));
    let elements = |count: usize| s3.delete(&format!("{object_xml}{}", "<a/>".repeat(count)));
    let levels =
        |n: usize| s3.delete(&format!("{object_xml}{}{}", "<a>".repeat(n), "</a>".repeat(n)));
    let lifecycle = |bytes: usize| {
        let rule = "<Rule><ID>a</ID><Filter><Prefix>none/</Prefix></Filter>\
                    <Status>Enabled</Status><Expiration><Days>1</Days></Expiration></Rule>";
        let padding = " ".repeat(bytes);
        let document = format!("<LifecycleConfiguration>{rule}{padding}</LifecycleConfiguration>");
        s3.put("box?lifecycle=", "", &document)
    };
    let too_long_code = "MaxMessageLengthExceeded";
    check(
        node,
        &[
            ("object", 32 * MIB, (5 << 30) + 1, "EntityTooLarge", &object),
            ("parts", 10_000, 10_001, "from 1 to 10000", &part),
            ("key", 1_024, 1_025, "KeyTooLongError", &key),
            ("metadata", 2_048, 2_049, "MetadataTooLarge", &metadata),
            ("tags of an object", 10, 11, "the limit is 10", &object_tags),
            ("tags of a bucket", 50, 51, "the limit is 50", &bucket_tags),
            ("objects to delete", 1_000, 1_001, "1 to 1000 objects", &objects),
            ("body of a deletion", 8 * MIB - 1_024, 8 * MIB, too_long_code, &deletion),
            ("bucket's setting", 4 * MIB - 1_024, 4 * MIB, too_long_code, &lifecycle),
            ("XML tags", 0, 250_000, "more than 250000 tags", &elements),
            ("XML levels", 0, 9, "MalformedXML", &levels),
        ],
    );
}
