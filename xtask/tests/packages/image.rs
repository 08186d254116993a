//! The image: three containers form the cluster that the compose file describes.

use crate::container::{Container, Image, said};
use crate::net::Net;
use crate::{package, root};
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const CLUSTER_FILE: &str = "etc/synod/cluster.pem";

/// The nodes that a file in `deploy` describes: each one's hostname and environment.
type Nodes = Vec<(String, Vec<(String, String)>)>;

fn documents(name: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(root().join("deploy").join(name)).unwrap();
    serde_saphyr::from_multiple(&text).unwrap()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

fn compose() -> Nodes {
    let file = documents("compose.yaml").remove(0);
    let services = file["services"].as_object().unwrap();
    let environment = |service: &Value| {
        let variables = service["environment"].as_object().unwrap();
        variables.iter().map(|(name, value)| (name.clone(), text(value))).collect()
    };
    let nodes = services.iter().filter(|(name, _)| *name != "cluster-file");
    nodes.map(|(name, service)| (name.clone(), environment(service))).collect()
}

/// Returns the pods that Kubernetes would create from the StatefulSet.
fn kubernetes() -> Nodes {
    let manifests = documents("kubernetes.yaml");
    let set = &manifests.iter().find(|d| d["kind"] == "StatefulSet").unwrap()["spec"];
    let service = text(&set["serviceName"]);
    assert!(manifests.iter().any(|d| d["kind"] == "Service" && d["metadata"]["name"] == service));
    let node = |number: u64| {
        let name = format!("synod-{number}");
        let variables = set["template"]["spec"]["containers"][0]["env"].as_array().unwrap();
        let value = |variable: &Value| match variable["valueFrom"].pointer("/fieldRef/fieldPath") {
            Some(path) if path == "metadata.name" => name.clone(),
            Some(path) if path == "metadata.namespace" => "default".to_owned(),
            Some(path) => panic!("{path} is not known here"),
            None => text(&variable["value"])
                .replace("$(SYNOD_NAME)", &name)
                .replace("$(POD_NAMESPACE)", "default"),
        };
        let environment = variables.iter().map(|v| (text(&v["name"]), value(v))).collect();
        (format!("{name}.{service}"), environment)
    };
    (0..set["replicas"].as_u64().unwrap()).map(node).collect()
}

/// Creates containers for these nodes, with their root filesystems under the given directory.
fn containers<'a>(
    image: &'a Image,
    net: &'a Net,
    folder: &Path,
    nodes: Nodes,
) -> Vec<Container<'a>> {
    let hosts = nodes.iter().enumerate().map(|(i, n)| format!("{} {}\n", Net::address(i), n.0));
    let hosts: String = hosts.collect();
    let container = |(i, (name, environment))| {
        Container::new(image, (net, i), folder.join(name), &hosts, environment)
    };
    let containers: Vec<_> = nodes.into_iter().enumerate().map(container).collect();

    // Both manifests mount one cluster file into all nodes.
    assert!(containers[0].exec(&["admin", "cluster-file", "/tmp/cluster.pem"]).0);
    for container in &containers {
        let file = container.root.join(CLUSTER_FILE);
        std::fs::create_dir(file.parent().unwrap()).unwrap();
        std::fs::copy(containers[0].root.join("tmp/cluster.pem"), &file).unwrap();
        std::os::unix::fs::chown(file, Some(65_532), None).unwrap();
    }
    containers
}

#[test]
fn kubernetes_manifest_forms_a_three_node_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let image = Image::open(&package("synod-image-amd64.tar"));
    let net = Net::new(3);
    let mut nodes = containers(&image, &net, dir.path(), kubernetes());
    assert_eq!(nodes.len(), 3);
    nodes.iter_mut().for_each(Container::start);
    nodes.iter().for_each(Container::wait_healthy);
    assert!(nodes[0].exec(&["put", "greeting", "hello"]).0);
    assert_eq!(nodes[2].exec(&["get", "greeting"]), (true, "hello".into()));
    // The endpoint that the readiness probe requests.
    let page = format!("https://{}:7070/readyz", Net::address(1));
    assert_eq!(
        said(net.command_on(0).args(["curl", "--silent", "--fail", "--insecure", &page])),
        (true, "ok".into())
    );
}

#[test]
fn compose_file_forms_a_three_node_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let image = Image::open(&package("synod-image-amd64.tar"));
    let net = Net::new(3);
    let mut nodes = containers(&image, &net, dir.path(), compose());
    assert_eq!(nodes.len(), 3);
    let (healthy, why) = nodes[0].health();
    assert!(!healthy && why.contains("no endpoint answers"), "{why}");

    nodes.iter_mut().for_each(Container::start);
    nodes.iter().for_each(Container::wait_healthy);
    assert!(nodes[0].exec(&["put", "greeting", "hello"]).0);
    assert_eq!(nodes[2].exec(&["get", "greeting"]), (true, "hello".into()));
    let (_, status) = nodes[1].exec(&["status"]);
    for name in ["n1", "n2", "n3", "leads term"] {
        assert!(status.contains(name), "{status}");
    }
    // Cross-check with etcdctl.
    let etcdctl = root().join("target/peers/deb/etcd-client/usr/bin/etcdctl");
    assert!(nodes[0].exec(&["admin", "certificate", "root"]).0);
    let endpoint = format!("--endpoints=https://{}:2379", Net::address(1));
    let file = |flag: &str, name: &str| {
        format!("--{flag}={}", nodes[0].root.join("data").join(name).display())
    };
    // This namespace cannot resolve the names in the nodes' certificates.
    let tls =
        [file("cert", "root.pem"), file("key", "root.key"), "--insecure-skip-tls-verify".into()];
    let mut get = net.command_on(0);
    let read = said(
        get.arg(etcdctl).args(tls).args([&endpoint, "get", "greeting"]).env("ETCDCTL_API", "3"),
    );
    assert_eq!(read, (true, "greeting\nhello".into()));
    let data = nodes[0].root.join("data/n1.synod");
    assert_eq!(std::fs::metadata(data).unwrap().uid(), 65_532);

    assert!(nodes[0].stop());
    assert!(nodes[1].exec(&["put", "greeting", "again"]).0);
    nodes[0].start();
    nodes[0].wait_healthy();
    assert_eq!(nodes[0].exec(&["get", "greeting"]), (true, "again".into()));

    // A single node has no quorum, and its health check reports why.
    assert!(nodes[0].stop() && nodes[1].stop());
    let (healthy, why) = nodes[2].health();
    assert!(!healthy && why.contains("is not ready: linearizable_read failed"), "{why}");
}
