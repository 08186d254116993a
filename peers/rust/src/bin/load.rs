//! A load from the etcd-client crate: `load get|put CLIENTS SECONDS ENDPOINTS`. Its keys, values
//! and JSON fields are those of `synod tool bench`. For `get`, the keys must exist.
//!
//! Like the tasks of an application, all clients share one `Client`, which balances its requests
//! over the endpoints. The first failed request ends the run with an error.

use etcd_client::{Client, KvClient};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const USAGE: &str = "usage: load get|put CLIENTS SECONDS ENDPOINTS";
const KEYS: usize = 10_000;
/// It has no factor in common with [`KEYS`], so each client visits all keys, far apart.
const KEY_STRIDE: usize = 7_919;
const VALUE_BYTES: usize = 256;
/// How long the last requests may take after the end of the run.
const GRACE: Duration = Duration::from_secs(20);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().collect();
    let [_, operation, clients, seconds, endpoints] = &args[..] else { return Err(USAGE.into()) };
    let value: Option<Vec<u8>> = match operation.as_str() {
        "get" => None,
        "put" => Some((b'a'..=b'z').cycle().take(VALUE_BYTES).collect()),
        _ => return Err(USAGE.into()),
    };
    let clients: usize = clients.parse()?;
    let duration = Duration::try_from_secs_f64(seconds.parse()?)?;
    let endpoints: Vec<&str> = endpoints.split(',').collect();
    let client = Client::connect(&endpoints, None).await?;

    let started = Instant::now();
    let mut tasks = JoinSet::new();
    for number in 0..clients {
        let first_key = number * KEYS / clients;
        tasks.spawn(send(client.kv_client(), value.clone(), first_key, started + duration));
    }
    let mut latencies: Vec<Duration> = Vec::new();
    while let Some(result) = tokio::time::timeout(duration + GRACE, tasks.join_next()).await? {
        latencies.extend(result??);
    }
    let ok = latencies.len();
    if ok == 0 {
        return Err("no request was answered".into());
    }
    let rate = ok as f64 / started.elapsed().as_secs_f64();
    latencies.sort_unstable();
    let percentile_ms = |percent: usize| latencies[ok * percent / 100].as_secs_f64() * 1e3;
    let p50 = percentile_ms(50);
    let p99 = percentile_ms(99);
    println!(r#"{{"ok":{ok},"per_second":{rate},"p50_ms":{p50},"p99_ms":{p99}}}"#);
    Ok(())
}

/// Sends one request at a time until `end`, and returns their latencies. Without a value, it reads.
async fn send(
    mut client: KvClient,
    value: Option<Vec<u8>>,
    mut key_index: usize,
    end: Instant,
) -> Result<Vec<Duration>, String> {
    let mut latencies = Vec::new();
    loop {
        let sent = Instant::now();
        if sent >= end {
            return Ok(latencies);
        }
        let key = format!("bench/{key_index:012}");
        if let Some(value) = &value {
            client.put(key, value.clone(), None).await.map_err(|e| e.to_string())?;
        } else if client.get(key, None).await.map_err(|e| e.to_string())?.count() != 1 {
            return Err(format!("key {key_index} is not there"));
        }
        latencies.push(sent.elapsed());
        key_index = (key_index + KEY_STRIDE) % KEYS;
    }
}
