//! Tests of the client against three in-process nodes.

use crate::test_nodes::TestCluster;
use std::io::{ErrorKind, Read};
use synod_s3_client::*;

fn buckets(nodes: &TestCluster, secret: &str) -> S3Client {
    let url = format!("http://{}", nodes.serving[0].addresses[0]);
    let account = S3Account::from_env(|name| match name {
        "AWS_ENDPOINT_URL" => Some(url.clone()),
        "AWS_ACCESS_KEY_ID" => Some(nodes.access.access_key.clone()),
        "AWS_SECRET_ACCESS_KEY" => Some(secret.to_owned()),
        _ => None,
    });
    S3Client::open(account.unwrap()).unwrap()
}

fn parse_url(text: &str) -> S3Url {
    S3Url::parse(text).unwrap()
}

fn text(buckets: &S3Client, place: &S3Url, from: u64, length: u64) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    buckets.read(place, from, length, None).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_are_written_listed_read_and_deleted() {
    let nodes = TestCluster::start().await;
    let buckets = buckets(&nodes, "secret");
    let work = move || {
        // A space, a plus and a non-ASCII letter are each encoded differently.
        for name in ["s3://b/in/a b+c é", "s3://b/in/sub/x", "s3://b/inner"] {
            buckets.put(&parse_url(name), name.into()).expect("the object is written");
        }
        let here = buckets.list(&parse_url("s3://b/in/"), false).unwrap();
        assert_eq!(here.objects.iter().map(|o| &*o.key).collect::<Vec<_>>(), ["in/a b+c é"]);
        assert_eq!(here.prefixes, ["in/sub/"]);
        assert_eq!(buckets.list(&parse_url("s3://b/in"), true).unwrap().objects.len(), 3);
        let first = &here.objects[0];
        assert_eq!(
            buckets
                .find(&parse_url("s3://b/in/a b+c é"))
                .expect("the lookup gets a response")
                .as_ref(),
            Some(first)
        );
        assert_eq!(
            buckets.find(&parse_url("s3://b/in")).expect("the lookup gets a response"),
            None
        );

        let data: Vec<u8> = (0..9_000_000_u32).flat_map(u32::to_le_bytes).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), &data).expect("the file is written");
        let url = parse_url("s3://b/out/large");
        let sent = buckets.upload(&url, file.path()).expect("the parts are uploaded");
        assert_eq!(
            (sent.etags.len(), buckets.find(&url).expect("the lookup gets a response")),
            (5, None)
        );
        buckets.complete(&url, &sent).unwrap();
        // Retry, as if the response had been lost.
        buckets.complete(&url, &sent).unwrap();
        for (from, wanted) in [(0, data.len()), (7, 5_000_000), (35_999_990, 0), (36_000_000, 0)] {
            let read =
                text(&buckets, &url, from as u64, wanted as u64).expect("the object is readable");
            assert!(read == data[from..], "{from} to {wanted}");
        }

        let empty = tempfile::NamedTempFile::new().unwrap();
        let url = parse_url("s3://b/out/empty");
        let sent = buckets.upload(&url, empty.path()).expect("the parts are uploaded");
        buckets.complete(&url, &sent).unwrap();
        assert!(text(&buckets, &url, 0, 0).expect("the object is readable").is_empty());
        let left = buckets
            .upload(&parse_url("s3://b/out/left"), file.path())
            .expect("the parts are uploaded");
        buckets.abort_all(&parse_url("s3://b/out/")).expect("the uploads are aborted");
        assert!(buckets.complete(&parse_url("s3://b/out/left"), &left).is_err());

        let objects = buckets.list(&parse_url("s3://b/"), true).unwrap().objects;
        assert_eq!(objects.len(), 5);
        let keys: Vec<String> = objects.into_iter().map(|object| object.key).collect();
        buckets.delete("b", &keys).expect("the objects are deleted");
        assert_eq!(buckets.list(&parse_url("s3://b/"), true).unwrap(), Listing::default());
    };
    synod_task::spawn_blocking(work).await.expect("the lock is not poisoned");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_errors_explain_the_cause() {
    let nodes = TestCluster::start().await;
    let good = buckets(&nodes, "secret");
    let bad = buckets(&nodes, "other");
    let work = move || {
        let url = parse_url("s3://b/x");
        good.put(&url, b"one".to_vec()).expect("the object is written");
        let found = good.find(&url).expect("the lookup gets a response").unwrap();
        good.put(&url, b"two".to_vec()).expect("the object is written");
        let changed = good.read(&url, 0, 3, Some(&found.etag)).read_to_end(&mut Vec::new());
        let changed = changed.expect_err("it is another");
        assert!(
            changed.to_string() == "s3://b/x: the object was modified concurrently",
            "{changed}"
        );
        let missing = good.get(&parse_url("s3://b/y")).expect_err("it is not there");
        assert_eq!(missing.kind(), ErrorKind::NotFound);
        let error = good.list(&parse_url("s3://nobody/"), true).expect_err("no bucket").to_string();
        assert!(error.starts_with("s3://nobody/: The bucket \"nobody\" does not exist"), "{error}");
        let error = bad.get(&url).expect_err("it is refused");
        let reply = error.to_string();
        assert!(
            error.kind() == ErrorKind::PermissionDenied && reply.contains("secret key"),
            "{error}"
        );
    };
    synod_task::spawn_blocking(work).await.expect("the lock is not poisoned");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_discovers_nodes_and_object_holders() {
    let nodes = TestCluster::start().await;
    let (buckets, stranger) = (buckets(&nodes, "secret"), buckets(&nodes, "wrong"));
    let work = move || {
        let object = parse_url("s3://b/x");
        let missing = parse_url("s3://b/missing");
        buckets.put(&object, vec![7; 100_000]).expect("the object is written");
        let urls = buckets.nodes(&missing).unwrap();
        let holders = buckets.holders(&[object.clone(), missing]);
        let mut shares: Vec<(&str, u64)> = holders[0].in_range(1_000, u64::MAX).collect();
        shares.sort_unstable();
        assert_eq!(shares, urls.keys().map(|name| (&**name, 99_000)).collect::<Vec<_>>());
        assert_eq!((shares.len(), holders[1].in_range(0, u64::MAX).count()), (3, 0));
        assert_eq!(stranger.nodes(&object), None);
        // The first address accepts connections but does not speak HTTP.
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let first = format!("http://{}", other.local_addr().unwrap());
        let closes = std::thread::spawn(move || other.accept().map(drop));
        buckets.set_endpoints(Some(&first), urls.values().map(String::as_str));
        assert_eq!(
            buckets.get(&object).expect("the client tries the next endpoint").len(),
            100_000
        );
        closes.join().expect("the first endpoint was tried").unwrap();
    };
    synod_task::spawn_blocking(work).await.expect("the task does not panic");
}
