//! `synod endpoint`: checks the health of each endpoint.

use super::{ConnectArgs, endpoint};
use crate::CliResult;
use clap::{Args, Subcommand};
use std::time::{Duration, Instant};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_cli_base::access;
use tonic::Code;

/// The key that `etcdctl endpoint health` reads. It need not exist.
const HEALTH_KEY: &str = "health";

/// Arguments of `synod endpoint`.
#[derive(Args)]
pub struct EndpointArgs {
    #[command(subcommand)]
    command: EndpointCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum EndpointCommand {
    /// Check each endpoint with a read; exit with 1 if any does not respond
    Health {
        /// Check all cluster members, even if endpoints are specified
        #[arg(long)]
        cluster: bool,
    },
}

/// The result and latency of one endpoint's health check.
struct ProbeResult {
    endpoint: String,
    latency: Duration,
    error: Option<String>,
}

impl EndpointArgs {
    pub(crate) async fn run(self) -> CliResult {
        let EndpointCommand::Health { cluster } = self.command;
        let endpoints = match cluster || !access::has_explicit_endpoints() {
            false => self.connect.endpoints.clone(),
            true => super::member_urls(&self.connect).await?,
        };
        let probes = endpoints.into_iter().map(|address| probe(address, self.connect.time_limit()));
        let results = futures_util::future::join_all(probes).await;
        let headings = ["ENDPOINT", "HEALTH", "TOOK"];
        self.connect.print_list(&results, ProbeResult::json, headings, ProbeResult::row);
        match results.iter().filter(|result| result.error.is_some()).count() {
            0 => Ok(()),
            failed => Err(format!("{failed} of {} endpoints are not serving", results.len())),
        }
    }
}

impl ProbeResult {
    fn row(&self) -> [String; 3] {
        let (health, latency) = match &self.error {
            None => ("healthy".to_owned(), format!("{:.1} ms", self.latency.as_secs_f64() * 1e3)),
            Some(reason) => (format!("failing: {reason}"), String::new()),
        };
        [self.endpoint.clone(), health, latency]
    }

    /// Formats the result with etcdctl's field names.
    fn json(&self) -> serde_json::Value {
        let mut json = serde_json::json!({
            "endpoint": self.endpoint, "health": self.error.is_none(),
            "took": format!("{:?}", self.latency),
        });
        if let Some(reason) = &self.error {
            json["error"] = reason.as_str().into();
        }
        json
    }
}

/// Probes an endpoint with a quorum read. "Permission denied" counts as healthy.
async fn probe(address: String, timeout: Duration) -> ProbeResult {
    let started = Instant::now();
    let read = async {
        let request = pb::RangeRequest { key: HEALTH_KEY.into(), ..Default::default() };
        match KvClient::new(endpoint(&address)?).range(request).await {
            Err(e) if e.code() != Code::PermissionDenied => Err(super::words(&e)),
            _ => Ok(()),
        }
    };
    let error = match tokio::time::timeout(timeout, read).await {
        Ok(done) => done.err(),
        Err(_) => Some(super::no_answer(timeout)),
    };
    ProbeResult { endpoint: address, latency: started.elapsed(), error }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refused_connection_is_reported_as_unhealthy() {
        let result = probe("127.0.0.1:1".into(), Duration::from_secs(5)).await;
        assert!(result.row()[1].contains("refused"), "{:?}", result.error);
        let json = result.json();
        assert_eq!((&json["endpoint"], &json["health"]), (&"127.0.0.1:1".into(), &false.into()));
    }
}
