//! Consul's `register` at a proxy.

use crate::common::http::{http, try_http};
use crate::common::shell::{run, synod, text, until};
use crate::common::{Cluster, consul, free_ports};
use crate::snapshots::Process;
use serde_json::{Map, Value, json};

/// Returns a proxy, the address of its Consul API, and the directory of its registrations.
fn start_proxy(cluster: &Cluster) -> (Process, String, String) {
    let at = cluster.endpoints();
    let ports = free_ports(2);
    let front = format!("127.0.0.1:{}", ports[0]);
    let pages = format!("127.0.0.1:{}", ports[1]);
    let dir = cluster.dir().join("registered").display().to_string();
    let args = ["proxy", "--listen", &front, "--pages", &pages, "--register", &dir];
    let proxy = Process(synod(&at, &args).spawn().unwrap());
    until("the proxy", || try_http(&pages, "GET", "/v1/agent/services", "", b"").is_ok());
    (proxy, pages, dir)
}

#[test]
fn nodes_and_proxies_return_the_meta_of_each_others_services() {
    let (cluster, nodes) = consul::start_cluster(1);
    let (_proxy, pages, _) = start_proxy(&cluster);
    let mut meta: Map<_, _> = (0..63).map(|n| (format!("key{n}"), json!("a=b, c"))).collect();
    meta.insert("k".repeat(128), json!("v".repeat(512)));
    let apis = [&nodes[0], &consul::Consul(pages)];
    for (name, writer) in ["at-node", "at-proxy"].into_iter().zip(apis) {
        let body = json!({"Name": name, "Port": 1, "Tags": ["blue"], "Meta": meta}).to_string();
        let reply = writer.try_call("PUT", "agent/service/register", &body).unwrap();
        assert_eq!(reply.status, 200, "{reply:?}");
        for reader in apis {
            let path = format!("catalog/service/{name}");
            let read = || reader.try_call("GET", &path, "").unwrap().json()[0].clone();
            until("the service", || read() != Value::Null);
            let service = read();
            assert_eq!(service["ServiceTags"], json!(["blue"]));
            assert!(
                meta.iter().all(|(key, value)| service["ServiceMeta"][key] == *value),
                "{service}"
            );
        }
    }
}

#[test]
fn register_fails_unless_the_cluster_accepts() {
    let mut cluster = Cluster::start(1);
    let (at, (_proxy, pages, dir)) = (cluster.endpoints(), start_proxy(&cluster));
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
