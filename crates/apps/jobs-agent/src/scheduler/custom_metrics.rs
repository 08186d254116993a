//! Custom autoscaling metrics: PromQL queries evaluated by a node's monitoring. The scheduler
//! stores the results so that users can see why a service has its size.

use crate::NodeSettings;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use synod_client::{Change, Client};
use synod_jobs::model::state::keys;
use synod_jobs::model::state::records::encode;
use tokio::sync::watch;
use tokio::task::JoinSet;

const QUERY_INTERVAL: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum concurrent queries.
const CONCURRENT_QUERIES_MAX: usize = 16;
/// Relative changes up to this are not written.
const TOLERANCE: f64 = 0.02;

/// Queries by service name.
pub(crate) type Queries = BTreeMap<String, String>;

/// Periodically evaluates the queries and stores the results, until dropped.
pub(crate) async fn run(
    client: &Client,
    session: i64,
    settings: &NodeSettings,
    mut queries: watch::Receiver<Queries>,
) {
    let mut published: Option<BTreeMap<String, f64>> = None;
    loop {
        if queries
            .wait_for(|current_queries| !current_queries.is_empty() || published.is_some())
            .await
            .is_err()
        {
            return;
        }
        let current_queries = queries.borrow_and_update().clone();
        let mut values = BTreeMap::new();
        let current_queries: Vec<_> = current_queries.into_iter().collect();
        for batch in current_queries.chunks(CONCURRENT_QUERIES_MAX) {
            // Run concurrently, so that a slow query does not block the others.
            let mut pending = JoinSet::new();
            for (service, query) in batch.iter().cloned() {
                let settings = settings.clone();
                pending.spawn(synod_task::boxed(async move {
                    let value = evaluate(&settings, &service, &query).await;
                    (service, value)
                }));
            }
            for (service, response) in pending.join_all().await {
                match response {
                    Ok(value) => drop(values.insert(service, value)),
                    Err(reason) => {
                        tracing::debug!(
                            job = service,
                            error = reason,
                            "an autoscaling query failed"
                        );
                    }
                }
            }
        }
        if published.as_ref().is_none_or(|published| has_changed(published, &values)) {
            let change = if values.is_empty() {
                Change::Delete(keys::QUERY_RESULTS.into())
            } else {
                Change::Put(keys::QUERY_RESULTS.into(), encode(&values), session)
            };
            let written = client.write_if(Vec::new(), vec![change], None).await.is_ok();
            published = (written && !values.is_empty()).then_some(values);
        }
        tokio::time::sleep(QUERY_INTERVAL).await;
    }
}

fn has_changed(old: &BTreeMap<String, f64>, new: &BTreeMap<String, f64>) -> bool {
    let differs = |(service, current): (&String, &f64)| {
        old.get(service)
            .is_none_or(|previous| (current - previous).abs() > TOLERANCE * previous.abs())
    };
    old.len() != new.len() || new.iter().any(differs)
}

/// Tries each endpoint until one returns a number. The query sees only the service's application.
async fn evaluate(settings: &NodeSettings, service: &str, query: &str) -> Result<f64, String> {
    let [service, query] = [service, query]
        .map(|text| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>());
    let path = format!("/api/v1/query?for_job={service}&query={query}");
    let mut error = String::new();
    for endpoint in &settings.endpoints {
        let response =
            tokio::time::timeout(QUERY_TIMEOUT, settings.access.get(endpoint, &path)).await;
        error = match response {
            Ok(Ok((_, _, body))) => match parse_value(&body) {
                Ok(number) => return Ok(number),
                Err(error) => error,
            },
            Ok(Err(e)) => e.to_string(),
            Err(_) => "timed out".into(),
        };
    }
    Err(error)
}

/// Extracts the single value from a Prometheus query response.
fn parse_value(body: &[u8]) -> Result<f64, String> {
    let response: Value = serde_json::from_slice(body).map_err(|e| format!("no JSON: {e}"))?;
    if let Some(error) = response["error"].as_str() {
        return Err(error.into());
    }
    let result = &response["data"]["result"];
    let sample = match (response["data"]["resultType"].as_str(), result.as_array()) {
        (Some("scalar"), _) => result,
        (_, Some(series)) if series.len() == 1 => &series[0]["value"],
        (_, series) => {
            return Err(format!(
                "the query returned {} series; expected one",
                series.map_or(0, Vec::len)
            ));
        }
    };
    let number = sample[1].as_str().and_then(|text| text.parse().ok());
    number
        .filter(|number: &f64| number.is_finite())
        .ok_or_else(|| "the query returned no number".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_result_must_be_a_single_number() {
        let response = |kind: &str, result: &str| {
            let text = format!(
                r#"{{"status":"success","data":{{"resultType":"{kind}","result":{result}}}}}"#
            );
            parse_value(text.as_bytes())
        };
        assert_eq!(response("scalar", r#"[1.5,"7"]"#), Ok(7.0));
        assert_eq!(response("vector", r#"[{"metric":{},"value":[1.5,"0.5"]}]"#), Ok(0.5));
        for (kind, result) in [
            ("vector", "[]"),
            ("vector", r#"[{"value":[1,"1"]},{"value":[1,"2"]}]"#),
            ("vector", r#"[{"value":[1,"NaN"]}]"#),
            ("matrix", r#"[{"values":[[1,"1"]]}]"#),
        ] {
            assert!(response(kind, result).is_err(), "{result}");
        }
        let refused = parse_value(br#"{"status":"error","error":"parse error"}"#);
        assert_eq!(refused, Err("parse error".into()));
        assert!(parse_value(b"<html>").is_err());
    }
}
