//! Has the leader publish a DNS challenge, so that a balancer needs no provider's token. The leader
//! removes the record when the order's session ends.

use super::renewal::CHECK_INTERVAL;
use std::time::Duration;
use synod_client::Client;
use synod_public_dns::{ChallengeAnswer, keys};
use tokio::time::{Instant, sleep};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);

/// Returns whether a host is a wildcard, which a CA validates only through DNS.
pub(super) fn is_needed(host: &str) -> bool {
    host.starts_with("*.")
}

/// Returns once the zone's name servers have had the time to learn the record.
pub(super) async fn publish(
    client: &Client,
    session: i64,
    host: &str,
    value: &str,
) -> Result<(), String> {
    let [request, answer] =
        [keys::CHALLENGES, keys::ANSWERS].map(|prefix| format!("{prefix}{value}"));
    client
        .put(&request, serde_json::json!(host).to_string(), session)
        .await
        .map_err(|e| e.to_string())?;
    let deadline = Instant::now() + ANSWER_TIMEOUT;
    while Instant::now() < deadline {
        sleep(CHECK_INTERVAL).await;
        if let Ok(Some(json)) = client.get(&answer).await {
            let answer: ChallengeAnswer =
                synod_facts::decode(answer.as_bytes(), &json).map_err(|e| e.to_string())?;
            sleep(Duration::from_secs(u64::from(answer?))).await;
            return Ok(());
        }
    }
    Err(format!(
        "the DNS challenge was not published: check that {host} has a route, and see {}",
        synod_advice::dns_status()
    ))
}
