//! Lifecycle rules round-trip unchanged, and invalid ones are rejected.

use super::*;
use crate::test_nodes::TestCluster;

fn rule(inner: &str) -> String {
    format!("<Rule><Status>Enabled</Status>{inner}</Rule>")
}

fn configuration(rules: &str) -> String {
    format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>")
}

const DAYS: &str = "<Expiration><Days>1</Days></Expiration>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lifecycle_rules_round_trip() {
    let nodes = TestCluster::start().await;
    let path = "/b?lifecycle=";
    let and = "<Filter><And><Prefix>a/</Prefix><Tag><Key>k</Key><Value>v</Value></Tag>\
        <ObjectSizeGreaterThan>5</ObjectSizeGreaterThan></And></Filter>";
    let old = "<NoncurrentVersionExpiration><NoncurrentDays>3</NoncurrentDays>\
        <NewerNoncurrentVersions>2</NewerNoncurrentVersions></NoncurrentVersionExpiration>";
    let uploads = "<AbortIncompleteMultipartUpload><DaysAfterInitiation>7</DaysAfterInitiation>\
        </AbortIncompleteMultipartUpload>";
    let date = "<Expiration><Date>2030-01-01T00:00:00.000Z</Date></Expiration>";
    let markers =
        "<Expiration><ExpiredObjectDeleteMarker>true</ExpiredObjectDeleteMarker></Expiration>";
    let rules = [
        rule(&format!("<ID>one</ID>{and}{DAYS}{old}")),
        rule(&format!("<ID>two</ID><Prefix>b</Prefix>{uploads}{date}")),
        rule(&format!("<ID>three</ID><Filter></Filter>{markers}")),
    ];
    nodes
        .assert_responses(&[
            ("GET", path, "", 404, "NoSuchLifecycleConfiguration"),
            ("PUT", path, &configuration(&rules.concat()), 200, ""),
        ])
        .await;
    let (_, _, reply) = nodes.request_text("GET", path, &[], "").await;
    for part in [
        and,
        DAYS,
        old,
        uploads,
        date,
        markers,
        "<ID>two</ID><Prefix>b</Prefix>",
        "<ID>three</ID><Filter></Filter>",
    ] {
        assert!(reply.contains(part), "{part}: {reply}");
    }
    nodes.assert_responses(&[("DELETE", path, "", 204, ""), ("GET", path, "", 404, "")]).await;
}

/// Terraform's provider waits until it reads back what it has written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn details_without_effect_read_back_as_written() {
    let nodes = TestCluster::start().await;
    let tags = "<Filter><And><Tag><Key>z</Key><Value>1</Value></Tag>\
        <Tag><Key>a</Key><Value>2</Value></Tag></And></Filter>";
    let keeps = "<ExpiredObjectDeleteMarker>false</ExpiredObjectDeleteMarker></Expiration>";
    let rules = format!(
        "<Rule><Expiration><Days>1</Days>{keeps}<ID>a</ID>{tags}<Status>Enabled</Status></Rule>\
         <Rule><Expiration>{keeps}<ID>b</ID><Filter></Filter><Status>Disabled</Status></Rule>"
    );
    for size in MINIMUM_SIZES {
        let header = [(MINIMUM_SIZE_HEADER, size)];
        let (status, put, _) =
            nodes.request_text("PUT", "/b?lifecycle=", &header, &configuration(&rules)).await;
        let (_, got, text) = nodes.request_text("GET", "/b?lifecycle=", &[], "").await;
        assert!(status == 200 && text.contains(&rules), "{status} {text}");
        assert!(put[MINIMUM_SIZE_HEADER] == size && got[MINIMUM_SIZE_HEADER] == size, "{got:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_include_the_expiration_header() {
    let nodes = TestCluster::start().await;
    let date = "<Expiration><Date>2130-01-01T00:00:00.000Z</Date></Expiration>";
    let rules = rule(&format!("<ID>a b</ID><Filter><Prefix>log/</Prefix></Filter>{date}"));
    nodes.assert_responses(&[("PUT", "/b?lifecycle=", &configuration(&rules), 200, "")]).await;
    for method in ["PUT", "GET", "HEAD"] {
        let (_, headers, _) = nodes.request_text(method, "/b/log/x", &[], "").await;
        let end = "expiry-date=\"Sun, 01 Jan 2130 00:00:00 GMT\", rule-id=\"a%20b\"";
        assert_eq!(headers["x-amz-expiration"], end, "{method}");
        assert!(
            !nodes.request_text("PUT", "/b/x", &[], "").await.1.contains_key("x-amz-expiration")
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_lifecycle_rules_are_rejected() {
    let nodes = TestCluster::start().await;
    let put = async |rules: &str, status: u16, fragment: &str| {
        nodes
            .assert_responses(&[("PUT", "/b?lifecycle=", &configuration(rules), status, fragment)])
            .await;
    };
    let filter = "<Filter/>";
    let valid_rule = rule(&format!("{filter}{DAYS}"));
    put(&valid_rule, 200, "").await;
    put(&valid_rule.repeat(1_000), 200, "").await;
    put(&valid_rule.repeat(1_001), 400, "MalformedXML").await;
    put("", 400, "MalformedXML").await;
    put(&valid_rule.replace("Enabled", "enabled"), 400, "MalformedXML").await;
    put(&rule(DAYS), 400, "MalformedXML").await;
    put(&rule(filter), 400, "InvalidRequest").await;
    put(&rule(&format!("<ID>a</ID>{filter}{DAYS}")).repeat(2), 400, "InvalidArgument").await;
    put(&valid_rule.replace("<Days>1", "<Days>0"), 400, "InvalidArgument").await;
    put(&valid_rule.replace("<Days>1", "<Days>x"), 400, "MalformedXML").await;
    let noon = "<Expiration><Date>2030-01-01T12:00:00Z</Date></Expiration>";
    put(&rule(&format!("{filter}{noon}")), 400, "InvalidArgument").await;
    let days_and_date = DAYS.replace("</Days>", "</Days><Date>2030-01-01</Date>");
    put(&rule(&format!("{filter}{days_and_date}")), 400, "MalformedXML").await;
    let ambiguous_filter =
        "<Filter><Prefix>a</Prefix><Tag><Key>k</Key><Value>v</Value></Tag></Filter>";
    put(&rule(&format!("{ambiguous_filter}{DAYS}")), 400, "MalformedXML").await;
    let class = "<Transition><Days>1</Days><StorageClass>GLACIER</StorageClass></Transition>";
    put(&rule(&format!("{filter}{class}")), 501, "NotImplemented").await;
    let id = format!("<ID>{}</ID>", "i".repeat(256));
    put(&rule(&format!("{id}{filter}{DAYS}")), 400, "InvalidArgument").await;
}

#[test]
fn expiration_is_rounded_up_to_midnight() {
    let noon = DAY_MS / 2;
    assert!(!is_past(noon, 1, noon + DAY_MS) && is_past(noon, 1, 2 * DAY_MS));
    assert!(is_past(0, 1, DAY_MS) && !is_past(0, 1, DAY_MS - 1) && !is_past(u64::MAX, 9, 5));
}
