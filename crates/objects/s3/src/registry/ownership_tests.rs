//! A user who is limited to repositories gains nothing from knowing a digest.

use super::*;
use crate::metadata::keyspace::{self as keys, ObjectMeta, Snapshot, WriteBatch};
use crate::registry::OWN_PARAM;
use crate::registry::tests::{Docker, digest, manifest};
use crate::test_nodes::Rights;
use serde_json::json;
use synod_kv_coordination::prefix_range;
use synod_oci::MEDIA_TYPES;

const READ: Rights = Rights { number: 5, read: true, write: false };
const WRITE: Rights = Rights { write: true, ..READ };

struct Image {
    layer: Digest,
    text: String,
    digest: Digest,
}

async fn status(docker: &Docker, method: &str, path: &str) -> u16 {
    docker.request(method, &format!("/v2/{path}"), "", "").await.0
}

async fn put_image(docker: &Docker, name: &str, text: &str) -> u16 {
    docker.request("PUT", &format!("/v2/{name}/manifests/1"), MEDIA_TYPES[1], text).await.0
}

async fn put_index(docker: &Docker, name: &str, entry: &Digest) -> u16 {
    let index = json!({ "schemaVersion": 2, "manifests": [{ "digest": entry, "size": 1 }] });
    docker
        .request("PUT", &format!("/v2/{name}/manifests/all"), MEDIA_TYPES[3], &index.to_string())
        .await
        .0
}

async fn push_image(docker: &Docker, name: &str) -> Image {
    let config = docker.push(name, &format!("config of {name}")).await;
    let layer = docker.push(name, &format!("layer of {name}")).await;
    let text = manifest(&config, std::slice::from_ref(&layer));
    assert_eq!(put_image(docker, name, &text).await, 201);
    Image { layer, digest: digest(&text), text }
}

/// Leaves the registry as a release without links has written it.
fn remove_links(docker: &Docker) {
    let mut change = WriteBatch::default();
    for prefix in [links::MANIFESTS, links::UPLOADED] {
        change.deletes.push(prefix_range(&keys::object(BUCKET, prefix)));
    }
    let snapshot = keys::Keyspace::snapshot(&*docker.0.keys);
    let blobs = keys::object(BUCKET, "blobs/");
    for pair in Snapshot::page(&*snapshot, &blobs, &keys::prefix_end(&blobs), 100).unwrap() {
        let mut head: ObjectMeta = keys::decode(&pair).unwrap();
        head.headers.retain(|name, _| name == "content-type");
        change.put(pair.key.to_vec(), &head);
    }
    assert!(docker.0.keys.apply(change));
}

/// Checks that the user, who may write `shop`, reaches nothing of the image through it.
async fn assert_out_of_reach(docker: &Docker, Image { layer, text, digest }: &Image) {
    for (method, path, expected) in [
        ("GET", format!("shop/blobs/{layer}"), 404),
        ("HEAD", format!("shop/blobs/{layer}"), 404),
        ("GET", format!("shop/blobs/{digest}"), 404),
        ("GET", format!("shop/manifests/{digest}"), 404),
        ("DELETE", format!("shop/manifests/{digest}"), 404),
        // Status 202 starts an upload, as for a blob that does not exist.
        ("POST", format!("shop/blobs/uploads/?mount={layer}"), 202),
        ("POST", format!("shop/blobs/uploads/?mount={layer}&from=blog"), 202),
        ("POST", format!("shop/blobs/uploads/?mount={layer}&from=shop"), 202),
        ("POST", format!("shop/blobs/uploads/?mount={layer}&from=shop/../blog"), 202),
    ] {
        assert_eq!(status(docker, method, &path).await, expected, "{method} {path}");
    }
    assert_eq!(put_image(docker, "shop", text).await, 400);
    assert_eq!(put_index(docker, "shop", digest).await, 400);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_digest_gives_no_access_to_another_repository() {
    let mut docker = Docker::start().await;
    let foreign_image = push_image(&docker, "blog").await;
    docker.log_in("ann", &[("shop", WRITE)]).await;
    let own_image = push_image(&docker, "shop").await;
    assert_out_of_reach(&docker, &foreign_image).await;
    assert_eq!(put_index(&docker, "shop", &own_image.digest).await, 201);

    // The text of a manifest, uploaded as a blob, is not a manifest of the repository.
    docker.push("shop", &foreign_image.text).await;
    let as_layer = manifest(&own_image.layer, std::slice::from_ref(&foreign_image.digest));
    assert_eq!(put_image(&docker, "shop", &as_layer).await, 201);
    assert_eq!(put_index(&docker, "shop", &foreign_image.digest).await, 400);
    for path in
        [format!("manifests/{}", foreign_image.digest), format!("blobs/{}", foreign_image.layer)]
    {
        assert_eq!(status(&docker, "GET", &format!("shop/{path}")).await, 404, "{path}");
    }

    // A user who has the content may upload it even if it is already stored.
    assert_eq!(docker.push("shop", "layer of blog").await, foreign_image.layer);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn images_without_links_belong_to_the_repositories_that_tag_them() {
    let mut docker = Docker::start().await;
    let foreign = push_image(&docker, "blog").await;
    let base = push_image(&docker, "base").await;
    assert_eq!(put_index(&docker, "multi", &base.digest).await, 201);
    remove_links(&docker);
    // The cluster's key pair is served by every repository, unless it asks for proof.
    for path in [format!("manifests/{}", base.digest), format!("blobs/{}", base.layer)] {
        assert_eq!(status(&docker, "GET", &format!("other/{path}")).await, 200, "{path}");
        for (name, expected) in [("other", 404), ("base", 204), ("multi", 204)] {
            let path = format!("{name}/{path}?{OWN_PARAM}");
            assert_eq!(status(&docker, "HEAD", &path).await, expected, "{path}");
        }
    }

    docker.log_in("ann", &[("shop", WRITE), ("base", READ), ("multi", READ)]).await;
    assert_out_of_reach(&docker, &foreign).await;
    for name in ["base", "multi"] {
        for path in [format!("manifests/{}", base.digest), format!("blobs/{}", base.layer)] {
            assert_eq!(status(&docker, "GET", &format!("{name}/{path}")).await, 200, "{path}");
        }
    }
    let mount = format!("shop/blobs/uploads/?mount={}&from=base", base.layer);
    assert_eq!(status(&docker, "POST", &mount).await, 201);
    assert_eq!(status(&docker, "GET", &format!("shop/blobs/{}", base.layer)).await, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn viewer_of_an_application_cannot_download_its_uploads() {
    let mut docker = Docker::start().await;
    let administrator = docker.1.clone();
    let upload = docker.push("shop/content", "PASSWORD=planted").await;

    for (user, rights, read, mount) in [("viewer", READ, 404, 202), ("owner", WRITE, 200, 201)] {
        docker.1 = administrator.clone();
        docker.log_in(user, &[("shop/content", rights), (user, WRITE)]).await;
        assert_eq!(status(&docker, "GET", &format!("shop/content/blobs/{upload}")).await, read);

        let path = format!("{user}/blobs/uploads/?mount={upload}&from=shop/content");
        assert_eq!(status(&docker, "POST", &path).await, mount, "{user}");
    }
}
