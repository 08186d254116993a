//! A record that cannot be decoded, as one that a newer version wrote, does not count as absent.

use crate::common::http::http;
use crate::common::{Cluster, block_on, output, synod_binary};
use std::path::Path;
use synod_client::{Change, Client};
use synod_jobs::model::state::keys;

fn cluster_with_unreadable_job(name: &str) -> Cluster {
    let cluster = Cluster::with_settings(1, &["--jobs"]);
    block_on(async {
        let client = Client::connect([cluster.endpoint(0)]).await.unwrap();
        let damage = vec![Change::Put(keys::job(name), "{".into(), 0)];
        client.write_if(Vec::new(), damage, None).await.unwrap().unwrap();
    });
    cluster
}

#[test]
fn page_of_an_unreadable_job_is_unavailable_and_not_missing() {
    let cluster = cluster_with_unreadable_job("web");
    let page = |job| http(&cluster.endpoint(0), "GET", &format!("/synod/jobs?job={job}"), "").0;
    assert_eq!((page("web"), page("other")), (503, 404));
}

#[test]
fn status_of_an_unreadable_job_names_the_cause() {
    let cluster = cluster_with_unreadable_job("web");
    let args = ["job", "status", "web", "--endpoints", &cluster.endpoints()];
    let (has_succeeded, _, error) = output(Path::new(synod_binary()), &args);
    assert!(!has_succeeded && error.contains("cannot be read"), "{error}");
}
