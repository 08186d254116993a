//! Tests OTLP name translation settings and error responses.

use crate::common::{Fixture, now_ms};

use http::{Method, StatusCode};
use prost::Message;
use serde_json::json;

const PATH: &str = "/api/v1/otlp/v1/metrics";

/// Builds a request with the gauge `http.load`, resource attributes and a scope.
fn body() -> String {
    let attribute = |k: &str, v: &str| json!({"key": k, "value": {"stringValue": v}});
    json!({"resourceMetrics": [{
        "resource": {"attributes": [attribute("service.name", "shop"),
            attribute("deployment.environment", "prod"), attribute("host.name", "h")]},
        "scopeMetrics": [{"scope": {"name": "lib", "version": "2", "attributes": [attribute("a", "b")]},
            "metrics": [{"name": "http.load", "unit": "By", "gauge": {"dataPoints": [
                {"timeUnixNano": (now_ms() * 1_000_000).to_string(), "asInt": "7",
                 "attributes": [attribute("host.name", "own")]}]}}]}]}]})
    .to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn resource_attributes_are_promoted_as_configured() {
    let base = "\"job\":\"shop\"";
    for (otlp, query, labels) in [
        (
            "{}",
            "http_load_bytes",
            format!("\"__name__\":\"http_load_bytes\",\"host_name\":\"own\",{base}"),
        ),
        (
            "{promote_resource_attributes: [deployment.environment, host.name]}",
            "http_load_bytes",
            // Data point attributes take precedence over resource attributes.
            format!(
                "\"__name__\":\"http_load_bytes\",\"deployment_environment\":\"prod\",\"host_name\":\"own\",{base}"
            ),
        ),
        (
            "{promote_all_resource_attributes: true, ignore_resource_attributes: [deployment.environment]}",
            "http_load_bytes",
            format!(
                "\"__name__\":\"http_load_bytes\",\"host_name\":\"own\",{base},\"service_name\":\"shop\""
            ),
        ),
        (
            "{promote_scope_metadata: true, translation_strategy: NoTranslation}",
            "{\"http.load\"}",
            format!(
                "\"__name__\":\"http.load\",\"host.name\":\"own\",{base},\"otel_scope_a\":\"b\",\
                     \"otel_scope_name\":\"lib\",\"otel_scope_version\":\"2\""
            ),
        ),
        (
            "{keep_identifying_resource_attributes: true}",
            "target_info",
            format!(
                "\"__name__\":\"target_info\",\"deployment_environment\":\"prod\",\"host_name\":\"h\",{base},\
                     \"service_name\":\"shop\""
            ),
        ),
    ] {
        let fixture = Fixture::open(&format!("otlp: {otlp}\n"));
        let headers = [("content-type", "application/json")];
        let answer = fixture.send(Method::POST, PATH, &headers, body()).await;
        assert_eq!((answer.status(), &answer.body()[..]), (StatusCode::OK, &b"{}"[..]));
        let value = if query == "target_info" { "1" } else { "7" };
        fixture.wait_for_result(query, &[(&format!("{{{labels}}}"), value)]).await;
    }
}

/// `google.rpc.Status`.
#[derive(Message)]
struct Status {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_use_the_content_type_of_the_request() {
    let fixture = Fixture::open("");
    let send = async |kind: &'static str, body: &'static str| {
        let answer = fixture.send(Method::POST, PATH, &[("content-type", kind)], body).await;
        assert_eq!(answer.status(), StatusCode::BAD_REQUEST);
        assert_eq!(answer.headers()["content-type"], kind);
        answer.into_body()
    };
    let json: serde_json::Value =
        serde_json::from_slice(&send("application/json", "{").await).unwrap();
    assert!(json["code"] == 3 && json["message"].as_str().is_some_and(|m| m.contains("JSON")));
    let status = Status::decode(&*send("application/x-protobuf", "\u{1}").await).unwrap();
    assert!(status.code == 3 && !status.message.is_empty(), "{status:?}");
}
