//! Consul's `register` succeeds only if the cluster has accepted the instance.

use crate::common::http::{http, try_http};
use crate::common::shell::{run, synod, text, until};
use crate::common::{Cluster, free_ports};
use crate::snapshots::Process;
use serde_json::json;

#[test]
fn register_fails_unless_the_cluster_accepts() {
    let mut cluster = Cluster::start(1);
    let (at, ports) = (cluster.endpoints(), free_ports(2));
    let (front, pages) = (format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
    let dir = cluster.dir().join("registered").display().to_string();
    let args = ["proxy", "--listen", &front, "--pages", &pages, "--register", &dir];
    let _proxy = Process(synod(&at, &args).spawn().unwrap());
    until("the proxy", || try_http(&pages, "GET", "/v1/agent/services", "", b"").is_ok());
    let register = |name: &str, tags: usize| {
        let tags: Vec<String> = (0..tags).map(|n| format!("tag{n}")).collect();
        let body = json!({"Name": name, "Port": 1, "Tags": tags}).to_string();
        http(&pages, "PUT", "/v1/agent/service/register", &body)
    };

    for _ in 0..2 {
        let (status, reason) = register("web", 33);
        assert!(status == 500 && reason.contains("at most 32 tags"), "{status} {reason}");
        assert_eq!(http(&pages, "GET", "/v1/agent/services", "").1, "{}");
        assert_eq!(std::fs::read_dir(&dir).expect("the directory is readable").count(), 0);
    }

    assert_eq!(register("web", 1).0, 200);
    let listed = text(&run(&at, &["service", "list", "web", "--output", "json"]).stdout);
    assert!(listed.contains("tag0"), "{listed}");

    cluster.kill(0);
    let (status, reason) = register("db", 1);
    assert!(status == 500 && reason.contains("keeps retrying"), "{status} {reason}");
}
