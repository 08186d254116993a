//! A small client of S3 and of the registry, for the tests of restores and full disks.

use crate::common::http::try_http;
use crate::common::{Cluster, free_ports};
use crate::objects::Aws;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::time::Duration;
use synod_s3::KeyPair;
use synod_s3_records::signing::presign;
use synod_testkit::wait_for;

/// Long enough for a few rounds of repair.
pub const WITHIN: Duration = Duration::from_secs(60);
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// The body of a successful response, or the status and body of another one.
pub type Reply = Result<String, String>;

pub struct Storage {
    pub address: String,
    pub access: KeyPair,
}

pub fn digest(content: &[u8]) -> String {
    let hex: String = Sha256::digest(content).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("sha256:{hex}")
}

impl Storage {
    /// Creates a client of the node with this S3 address.
    pub fn new(address: &str, access: &KeyPair) -> Storage {
        Storage { address: address.to_owned(), access: access.clone() }
    }

    /// Starts all nodes with objects, and returns a client of the first one.
    pub fn start(cluster: &mut Cluster) -> Storage {
        let ports = free_ports(cluster.nodes.len());
        for (i, port) in ports.iter().enumerate() {
            cluster.spawn_with(i, &["--listen-s3-urls", &format!("http://127.0.0.1:{port}")]);
        }
        cluster.wait_ready();
        for i in 0..ports.len() {
            let is_ready = || cluster.log(i).contains("ready to serve objects");
            wait_for("objects", WITHIN, || is_ready().then_some(()).ok_or("not ready"));
        }
        let keys = Aws::new(cluster).keys;
        let access = KeyPair { access_key: keys[0].1.clone(), secret_key: keys[1].1.clone() };
        Storage { address: format!("127.0.0.1:{}", ports[0]), access }
    }

    fn send(&self, method: &str, path: &str, headers: &str, body: &[u8]) -> Reply {
        match try_http(&self.address, method, path, headers, body).map_err(|e| e.to_string())? {
            (200..300, body) => Ok(body),
            (status, body) => Err(format!("{status} {body}")),
        }
    }

    pub fn s3(&self, method: &str, path: &str, query: &[(&str, &str)], body: &str) -> Reply {
        let parsed = method.parse().unwrap();
        let path =
            presign(&self.access, &parsed, "x", path, query, synod_clock::now_ms() / 1_000, 600);
        self.send(method, &path, "", body.as_bytes())
    }

    pub fn put(&self, path: &str, body: &str) -> Reply {
        self.s3("PUT", path, &[], body)
    }

    pub fn get(&self, path: &str) -> Reply {
        self.s3("GET", path, &[], "")
    }

    pub fn registry(&self, method: &str, path: &str, body: &[u8]) -> Reply {
        self.registry_with(method, path, &format!("Content-Type: {MANIFEST}"), body)
    }

    /// Uploads a blob without announcing its length, as Docker does.
    pub fn upload_chunked(&self, name: &str, blob: &[u8]) -> Reply {
        let body = [format!("{:x}\r\n", blob.len()).as_bytes(), blob, b"\r\n0\r\n\r\n"].concat();
        let path = format!("{name}/blobs/uploads/?digest={}", digest(blob));
        self.registry_with("POST", &path, "Transfer-Encoding: chunked", &body)
    }

    fn registry_with(&self, method: &str, path: &str, header: &str, body: &[u8]) -> Reply {
        let pair = format!("{}:{}", self.access.access_key, self.access.secret_key);
        let pair = BASE64_STANDARD.encode(pair);
        let headers = format!("Authorization: Basic {pair}\r\n{header}\r\n");
        self.send(method, &format!("/v2/{path}"), &headers, body)
    }

    /// Pushes the image `NAME::1` as Docker does: it skips the blobs that the registry says it has.
    pub fn push(&self, name: &str, layer: &[u8]) -> Reply {
        let config = json!({ "config": { "Labels": { "name": name } } }).to_string();
        self.push_with_config(name, &config, layer)
    }

    pub fn push_with_config(&self, name: &str, config: &str, layer: &[u8]) -> Reply {
        for blob in [config.as_bytes(), layer] {
            if self.registry("HEAD", &format!("{name}/blobs/{}", digest(blob)), b"").is_err() {
                let path = format!("{name}/blobs/uploads/?digest={}", digest(blob));
                self.registry("POST", &path, blob)?;
            }
        }
        let entry = |kind: &str, blob: &[u8]| {
            let kind = format!("application/vnd.oci.image.{kind}");
            json!({ "mediaType": kind, "digest": digest(blob), "size": blob.len() })
        };
        let config = entry("config.v1+json", config.as_bytes());
        let layer = entry("layer.v1.tar", layer);
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": [layer] });
        self.registry("PUT", &format!("{name}/manifests/1"), manifest.to_string().as_bytes())
    }

    /// Pulls the image `NAME::1`, and returns its layer.
    pub fn pull(&self, name: &str) -> Reply {
        let manifest = self.registry("GET", &format!("{name}/manifests/1"), b"")?;
        let manifest: serde_json::Value = serde_json::from_str(&manifest).unwrap();
        let blob = |entry: &serde_json::Value| {
            let digest = entry["digest"].as_str().unwrap();
            self.registry("GET", &format!("{name}/blobs/{digest}"), b"")
        };
        blob(&manifest["config"])?;
        blob(&manifest["layers"][0])
    }
}
