//! The limits of `synod.v1`.

use super::{RequestResult, check};
use crate::common::{Cluster, block_on};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::file_client::FileClient;
use synod_api_proto::synod::v1::lock_client::LockClient;
use synod_api_proto::synod::v1::service_client::ServiceClient;
use synod_api_proto::synod::v1::session_client::SessionClient;

fn outcome<T>(response: Result<T, tonic::Status>) -> RequestResult {
    response.map(drop).map_err(|status| status.message().to_owned())
}

pub fn requests(node: &Cluster) {
    let open = |name: String| {
        let request = v1::SessionOpenRequest { ttl_s: 60, name, ..Default::default() };
        block_on(async { SessionClient::new(node.channel(0)).open(request).await })
    };
    let session = open("budgets".into()).unwrap().into_inner().session;
    let set = |path: String, bytes: usize| {
        let contents = "x".repeat(bytes).into();
        let request = v1::FileSetRequest { path, contents, parents: true, ..Default::default() };
        outcome(block_on(async { FileClient::new(node.channel(0)).set(request).await }))
    };
    let register = |service: String, instance: String, tags: Vec<String>| {
        // A session is one instance.
        let session = open(String::new()).unwrap().into_inner().session;
        let address = node.endpoint(0);
        let request = v1::ServiceRegisterRequest {
            service,
            instance,
            session,
            address,
            tags,
            ..Default::default()
        };
        outcome(block_on(async { ServiceClient::new(node.channel(0)).register(request).await }))
    };
    let session_name = |bytes: usize| outcome(open("s".repeat(bytes)));
    let contents = |bytes: usize| set("file".into(), bytes);
    let path = |bytes: usize| set("p".repeat(bytes), 1);
    let depth = |names: usize| set(vec!["d"; names].join("/"), 1);
    let lock = |bytes: usize| {
        let name = "l".repeat(bytes).into();
        let request = v1::LockAcquireRequest { name, session, ..Default::default() };
        outcome(block_on(async { LockClient::new(node.channel(0)).acquire(request).await }))
    };
    let service = |bytes: usize| register("s".repeat(bytes), "i".into(), Vec::new());
    let instance = |bytes: usize| register("s".into(), "i".repeat(bytes), Vec::new());
    let tags = |count: usize| {
        register("s".into(), "tags".into(), (0..count).map(|n| format!("t{n}")).collect())
    };
    let tag = |bytes: usize| register("s".into(), "tag".into(), vec!["t".repeat(bytes)]);
    check(
        node,
        &[
            ("session's name", 256, 257, "at most 256 bytes", &session_name),
            ("file", 256 << 10, (256 << 10) + 1, "at most 262144 bytes", &contents),
            ("file's path", 1_024, 1_025, "longer than 1024 bytes", &path),
            ("names in a path", 64, 65, "more than 64 components", &depth),
            ("lock's name", 1_024, 1_025, "1 to 1024 bytes", &lock),
            ("service's name", 128, 129, "1 to 128", &service),
            ("instance's name", 128, 129, "1 to 128", &instance),
            ("tags", 32, 33, "at most 32 tags", &tags),
            ("tag", 256, 257, "256", &tag),
        ],
    );
}
