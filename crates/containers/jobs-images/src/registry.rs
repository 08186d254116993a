//! Pulls images from the cluster's object store.

mod blobs;
mod copies;
mod push;

pub use push::SavedImage;

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read};
use std::time::Duration;
use synod_client::{Client, connect_tcp};
use synod_kv_coordination::S3_ACCESS;
use synod_oci::{
    Descriptor, Digest, ImageConfig, ImageReference, MANIFEST_MAX, MEDIA_TYPES, Manifest,
    PinnedImage, Platform,
};
use synod_s3_client::{Repository, S3Account, S3Client, S3Url};
use synod_s3_records::KeyPair;
use synod_s3_records::cluster::{IMAGES, NODES, NodeRecord, URLS_PATH};

/// The connect timeout, after which the next node is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of an image configuration, in bytes.
const CONFIG_MAX: u64 = 8 << 20;
/// The maximum number of layers per image. Docker builds at most about 125.
pub const LAYERS_MAX: usize = 500;
/// The path at which a node serves a user's own key pair.
const OWN_KEY_PAIR_PATH: &str = "/synod/objects/key";
const REGION: &str = "us-east-1";

/// A client for the cluster's image registry.
#[derive(Clone)]
pub struct Registry {
    s3: S3Client,
    /// The `HOST:PORT` of each storage node.
    hosts: Vec<String>,
}

fn host_of(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, host)| host).trim_end_matches('/')
}

/// Returns whether a key under [`NODES`] belongs to the node with this name.
fn is_key_of(key: &[u8], node: &str) -> bool {
    key.strip_prefix(NODES.as_bytes()) == Some(node.as_bytes())
}

fn no_access(error: impl std::fmt::Display) -> String {
    format!(
        "cannot get credentials for the object store, which holds the images: {error}. Set \
         AWS_ENDPOINT_URL to a node's S3 URL, and AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to the \
         values that `synod object key USER` prints"
    )
}

/// Verifies content against its digest.
pub fn verify_digest(expected: &Digest, content: &[u8]) -> io::Result<()> {
    let found = Digest::from_sha256(ring::digest::digest(&ring::digest::SHA256, content).as_ref());
    if found == *expected {
        return Ok(());
    }
    let message = format!("digest mismatch: expected {expected}, found {found}");
    Err(io::Error::new(ErrorKind::InvalidData, message))
}

fn check_layer_count(count: usize) -> io::Result<()> {
    if count > LAYERS_MAX {
        return Err(io::Error::other(format!(
            "the image has {count} layers; the limit is {LAYERS_MAX}"
        )));
    }
    Ok(())
}

/// Refuses layers that have URLs. The registry accepts them unchecked, so their digests could name
/// the layers of a repository that the image's author may not read.
fn check_layers_are_local(layers: &[Descriptor]) -> io::Result<()> {
    match layers.iter().find(|layer| !layer.urls.is_empty()) {
        Some(Descriptor { digest, .. }) => {
            Err(io::Error::other(format!("layer {digest} is stored outside the registry")))
        }
        None => Ok(()),
    }
}

/// Returns whether the kernel runs programs of other architectures through an emulator.
fn has_emulator() -> bool {
    let formats = std::fs::read_dir("/proc/sys/fs/binfmt_misc").into_iter().flatten().flatten();
    let mut names = formats.map(|format| format.file_name().to_string_lossy().into_owned());
    names.any(|name| name.starts_with("qemu-") || name == "rosetta")
}

/// Returns the first URL that accepts a connection.
async fn first_reachable(urls: &[String]) -> Option<&String> {
    for url in urls {
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect_tcp(host_of(url)));
        if matches!(connected.await, Ok(Ok(_))) {
            return Some(url);
        }
    }
    None
}

impl Registry {
    /// Discovers the registry from the cluster's keys. If those are unreadable, uses the AWS
    /// environment variables if they name an endpoint, and else asks a node. Prefers the node `preferred_node`.
    pub async fn discover(client: &Client, preferred_node: &str) -> Result<Registry, String> {
        Registry::discover_with_ca(client, preferred_node, None).await
    }

    /// Like [`Registry::discover`], but trusts the CA in `ca` unless `AWS_CA_BUNDLE` is set. The CA
    /// that `client` trusts for the nodes is always trusted.
    pub async fn discover_with_ca(
        client: &Client,
        preferred_node: &str,
        ca: Option<&std::path::Path>,
    ) -> Result<Registry, String> {
        let variable = |name: &str| std::env::var(name).ok();
        let has_endpoint =
            variable("AWS_ENDPOINT_URL").or(variable("AWS_ENDPOINT_URL_S3")).is_some();
        let pair = client.get(S3_ACCESS).await;
        let nodes = client.list(NODES).await;
        let cluster_ca = client.ca_file().map(std::path::Path::to_path_buf);
        if has_endpoint && (pair.is_err() || nodes.is_err()) {
            let account = S3Account::from_env(variable).map_err(no_access)?;
            let hosts = vec![host_of(&account.endpoint).to_owned()];
            let account = S3Account { cluster_ca, ..account };
            return Ok(Registry { s3: S3Client::open(account)?, hosts });
        }
        // A joined worker and an application's user have key pairs of their own.
        let pair = match pair {
            Ok(pair) => pair,
            Err(_) => Some(client.fetch(OWN_KEY_PAIR_PATH).await.map_err(no_access)?.into()),
        };
        let credentials = synod_facts::Record::<KeyPair>::read(S3_ACCESS, pair.as_deref()).known();
        let credentials = credentials.map_err(|e| e.to_string())?;
        let urls: Vec<String> = match nodes {
            Ok(nodes) => {
                let nodes = nodes.iter().filter_map(|(name, node)| {
                    let node: NodeRecord = synod_facts::if_readable(node)?;
                    Some((!is_key_of(name, preferred_node), node.url))
                });
                BTreeSet::from_iter(nodes).into_iter().map(|(_, url)| url).collect()
            }
            Err(_) => {
                let body = client.fetch(URLS_PATH).await.map_err(no_access)?;
                serde_json::from_slice(&body).map_err(no_access)?
            }
        };
        let Some(credentials) = credentials.filter(|_| !urls.is_empty()) else {
            return Err("this cluster has no object store for images: start its nodes with \
                        --listen-s3-urls"
                .into());
        };
        let hosts: Vec<String> = urls.iter().map(|url| host_of(url).to_owned()).collect();
        let endpoint = first_reachable(&urls)
            .await
            .cloned()
            .ok_or_else(|| format!("cannot reach the object store; tried {}", hosts.join(", ")))?;
        let ca_bundle =
            variable("AWS_CA_BUNDLE").map(Into::into).or(ca.map(std::path::Path::to_path_buf));
        let account = S3Account {
            endpoint,
            region: REGION.into(),
            credentials,
            token: None,
            ca_bundle,
            cluster_ca,
        };
        Ok(Registry { s3: S3Client::open(account)?, hosts })
    }

    /// Returns the S3 URLs of the members. Storage workers serve no clients.
    pub async fn node_urls(client: &Client) -> Result<Vec<String>, String> {
        let nodes = client.list(NODES).await.map_err(|e| e.to_string())?;
        let nodes = nodes.iter().filter_map(|(_, node)| synod_facts::if_readable(node));
        let members = nodes.filter(|node: &NodeRecord| node.worker.is_none());
        Ok(members.map(|node| node.url).collect())
    }

    fn object(key: String) -> S3Url {
        S3Url { bucket: IMAGES.into(), key }
    }

    fn blob(digest: &Digest) -> S3Url {
        Registry::object(format!("blobs/sha256/{}", digest.hex()))
    }

    /// Returns whether `host` is an address of this registry.
    fn is_own_host(&self, host: &str) -> bool {
        let port = |host: &str| host.rsplit_once(':').map(|(_, port)| port.to_owned());
        let is_loopback =
            ["localhost", "127.0.0.1"].iter().any(|known_host| host.starts_with(known_host));
        self.hosts
            .iter()
            .any(|known_host| known_host == host || is_loopback && port(known_host) == port(host))
    }

    /// Resolves an image reference to its current digest. Blocks on network I/O.
    pub fn resolve(&self, text: &str) -> Result<Digest, String> {
        let reference: ImageReference = text.parse()?;
        let own_host = &self.hosts[0];
        let push_hint = || {
            format!(
                "push the image to Synod's registry:\n  docker pull {text}\n  docker \
                 tag {text} {own_host}/{reference}\n  docker push {own_host}/{reference}"
            )
        };
        if reference.registry.as_ref().is_some_and(|host| !self.is_own_host(host)) {
            return Err(format!(
                "{text} is in another registry, but images can run only from Synod's registry: {}",
                push_hint()
            ));
        }
        let describe_error = |e: io::Error| match e.kind() {
            ErrorKind::NotFound => {
                format!("Synod's registry has no image {reference}: {}", push_hint())
            }
            _ => format!("image {reference}: {e}"),
        };
        if let Some(digest) = reference.digest.clone() {
            let found = self.s3.find(&Registry::blob(&digest)).map_err(describe_error)?;
            return found.map(|_| digest).ok_or_else(|| describe_error(ErrorKind::NotFound.into()));
        }
        let tag = Registry::object(format!("tags/{}/{}", reference.name, reference.tag));
        let digest = self.s3.get(&tag).map_err(describe_error)?;
        String::from_utf8_lossy(&digest).trim().parse()
    }

    /// Returns the paths that an image declares with `VOLUME`. Blocks on network I/O.
    pub fn volumes(&self, image: &PinnedImage) -> Result<Vec<String>, String> {
        let digest = image.digest.clone().map_or_else(|| self.resolve(&image.name), Ok)?;
        // A pull copies only the variants that the nodes run, and this computer may have another.
        let mut read = self.read_image(&digest, std::env::consts::ARCH);
        for arch in ["x86_64", "aarch64"].into_iter().filter(|arch| *arch != std::env::consts::ARCH)
        {
            read = read.or_else(|error| self.read_image(&digest, arch).map_err(|_| error));
        }
        let (config, _) = read.map_err(|e| e.to_string())?;
        Ok(ImageConfig::parse(&config)?.volumes())
    }

    /// Returns a client for one repository.
    pub fn repository(&self, name: &str) -> Result<Repository, String> {
        Repository::new(self.s3.account(), name)
    }

    /// Opens a layer for reading.
    pub fn layer(&self, layer: &Descriptor) -> impl Read + use<> {
        self.s3.read(&Registry::blob(&layer.digest), 0, layer.size, None).prefetch()
    }

    /// Reads a small blob and verifies its digest.
    fn read_small_blob(&self, digest: &Digest, max_bytes: u64) -> io::Result<Vec<u8>> {
        let mut content = Vec::new();
        let mut source =
            self.s3.read(&Registry::blob(digest), 0, max_bytes, None).take(max_bytes + 1);
        source.read_to_end(&mut content)?;
        if content.len() as u64 > max_bytes {
            return Err(io::Error::other(format!("{digest} has more than {max_bytes} bytes")));
        }
        verify_digest(digest, &content)?;
        Ok(content)
    }

    /// Returns the configuration and layers of an image that this machine can run.
    pub fn manifest(&self, digest: &Digest) -> io::Result<(Vec<u8>, Vec<Descriptor>)> {
        let (config, layers) = self.read_image(digest, std::env::consts::ARCH)?;
        match Platform::check_image(&config, &[std::env::consts::ARCH.to_owned()]) {
            Err(reason) if !has_emulator() => Err(io::Error::other(reason)),
            _ => Ok((config, layers)),
        }
    }

    /// Returns an image's configuration and layers. For an index, selects the variant for `arch`.
    fn read_image(&self, digest: &Digest, arch: &str) -> io::Result<(Vec<u8>, Vec<Descriptor>)> {
        let read = |digest: &Digest| {
            let text = self.read_small_blob(digest, MANIFEST_MAX as u64)?;
            // The blob does not carry its media type, so try each.
            let read = MEDIA_TYPES.iter().map(|kind| Manifest::parse(kind, &text));
            let read = read.reduce(|found, next| found.or(next));
            read.unwrap_or_else(|| Err("unknown media type".into())).map_err(io::Error::other)
        };
        let manifest = match read(digest)? {
            Manifest::Index(manifests) => {
                let variant = Descriptor::select(&manifests, arch).ok_or_else(|| {
                    io::Error::other(format!("the image has no variant for linux/{arch}"))
                })?;
                read(&variant.digest)?
            }
            image => image,
        };
        match manifest {
            Manifest::Image { config, layers } => {
                check_layer_count(layers.len())?;
                check_layers_are_local(&layers)?;
                Ok((self.read_small_blob(&config.digest, CONFIG_MAX)?, layers))
            }
            Manifest::Index(_) => Err(io::Error::other("nested image indexes are not supported")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_matched_by_its_whole_name() {
        let key = format!("{NODES}node11");
        let names = ["node11", "1", "de11", ""];
        assert_eq!(names.map(|name| is_key_of(key.as_bytes(), name)), [true, false, false, false]);
    }

    #[test]
    fn layers_with_urls_are_refused() {
        let layer = |urls: &[&str]| -> Descriptor {
            let digest = Digest::from_sha256(&[1; 32]);
            let layer = serde_json::json!({ "digest": digest, "size": 1, "urls": urls });
            serde_json::from_value(layer).unwrap()
        };
        assert!(check_layers_are_local(&[layer(&[])]).is_ok());
        assert!(check_layers_are_local(&[layer(&[]), layer(&["elsewhere"])]).is_err());
    }

    #[test]
    fn too_many_layers_are_refused() {
        assert!(check_layer_count(LAYERS_MAX).is_ok());
        let error = check_layer_count(2_000).expect_err("too many").to_string();
        assert_eq!(error, "the image has 2000 layers; the limit is 500");
    }
}
