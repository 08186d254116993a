//! Browser form uploads, split at every position.

use super::*;
use crate::test_nodes::{TestCluster, element_text};
use base64::prelude::{BASE64_STANDARD, Engine};

const MARK: &[u8] = b"\r\n--xYz";

fn form(fields: &[(&str, &str)], file: Option<&str>) -> String {
    let field = |(name, value): &(&str, &str)| {
        format!("--xYz\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n")
    };
    let mut body: String = fields.iter().map(field).collect();
    if let Some(file) = file {
        body +=
            "--xYz\r\nContent-Disposition: form-data; name=\"file\"; filename=\"C:\\a;b.txt\"\r\n";
        body += &format!("Content-Type: text/plain\r\n\r\n{file}\r\n");
    }
    body + "--xYz--\r\n"
}

#[test]
fn form_is_parsed_at_any_chunk_boundary() {
    let file = "one\r\n--xY\r\n--\r\n\r\n--xYtwo";
    let form = form(&[("Key", "a\r\nb"), ("x", "")], Some(file));
    let form = form.as_bytes();
    let (found, length) = parse_fields(form, MARK).unwrap().expect("all fields");
    assert_eq!(
        found.values,
        [("key", "a\r\nb"), ("x", "")].map(|(n, v)| (n.into(), v.into())).into()
    );
    assert_eq!(found.filename, "a;b.txt");
    for cut in 0..length {
        assert!(
            parse_fields(&form[..cut], MARK).expect("the partial form is valid").is_none(),
            "cut at {cut}"
        );
    }
    for step in 1..40 {
        let mut decoder = FormFileDecoder::new(MARK);
        let mut data = Vec::new();
        for piece in form[length..].chunks(step) {
            decoder.feed(piece).unwrap();
            while let Some(some) = decoder.next() {
                data.extend_from_slice(&some);
            }
        }
        assert!(decoder.finish().is_ok() && data == file.as_bytes(), "steps of {step}");
    }
    let mut truncated = FormFileDecoder::new(MARK);
    truncated.feed(&form[length..form.len() - 10]).expect("the partial form is valid");
    assert!(truncated.finish().is_err());
}

#[test]
fn malformed_forms_are_rejected() {
    let code =
        |text: &str| parse_fields(text.as_bytes(), MARK).err().map_or("", |refused| refused.code);
    assert_eq!(code(&form(&[("a", "b")], None)), "InvalidArgument");
    assert_eq!(code(&form(&[("a", "b"), ("A", "b")], Some(""))), "MalformedPOSTRequest");
    assert_eq!(code("--other\r\n\r\n"), "MalformedPOSTRequest");
    assert_eq!(code("--xYz\r\nContent-Type: a/b\r\n\r\nx\r\n--xYz--"), "MalformedPOSTRequest");
    let mut file = FormFileDecoder::new(MARK);
    file.feed(b"x\r\n--xYz\r\n").unwrap();
    assert!(file.feed(&vec![b'x'; MAX_TRAILING_BYTES + 1]).is_err());
}

fn policy(conditions: &str) -> String {
    let document = format!(
        "{{\"expiration\":\"2100-01-01T00:00:00Z\",\"conditions\":[{{\"bucket\":\"b\"}},{conditions}]}}"
    );
    BASE64_STANDARD.encode(document)
}

/// Returns the fields of a form signed with version 4.
fn signed_fields(nodes: &TestCluster, conditions: &str) -> Vec<(&'static str, String)> {
    let date = synod_formats::format_compact(synod_clock::now_ms() / 1_000);
    let scope = format!("{}/us-east-1/s3/aws4_request", &date[..8]);
    let credential = format!("{}/{scope}", nodes.access.access_key);
    let auth_conditions = ["x-amz-algorithm", "x-amz-credential", "x-amz-date"];
    let auth_conditions =
        auth_conditions.map(|name| format!("[\"starts-with\",\"${name}\",\"\"]")).join(",");
    let policy = policy(&format!("{auth_conditions},{conditions}"));
    let signature = crate::auth::sigv4::sign_policy(&nodes.access, &date, &scope, &policy);
    vec![
        ("x-amz-algorithm", "AWS4-HMAC-SHA256".into()),
        ("x-amz-credential", credential),
        ("x-amz-date", date),
        ("policy", policy),
        ("x-amz-signature", signature),
    ]
}

async fn post(
    nodes: &TestCluster,
    signed: &[(&str, String)],
    more: &[(&str, &str)],
    file: Option<&str>,
) -> (u16, HeaderMap, String) {
    let mut fields: Vec<(&str, &str)> = signed.iter().map(|(n, v)| (*n, v.as_str())).collect();
    fields.extend(more);
    let kind = [("content-type", "multipart/form-data; boundary=xYz")];
    nodes.request_unsigned("POST", "/b", &kind, form(&fields, file).as_bytes()).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn post_policy_restricts_form_uploads() {
    let nodes = TestCluster::start().await;
    let rules = "[\"starts-with\",\"$key\",\"up/\"],[\"content-length-range\",2,5],\
        {\"success_action_status\":\"201\"},[\"starts-with\",\"$Content-Type\",\"text/\"]";
    let signed = signed_fields(&nodes, rules);
    let key = ("key", "up/${filename}");
    let status = ("success_action_status", "201");
    let kind = ("Content-Type", "text/x");
    let right = [key, status, kind];
    let (code, head, reply) = post(&nodes, &signed, &right, Some("12345")).await;
    assert!(code == 201 && element_text(&reply, "Key") == "up/a;b.txt", "{code}: {reply}");
    assert!(head.contains_key("etag") && head.contains_key("location"));
    let (_, head, reply) = nodes.request_text("GET", "/b/up/a%3Bb.txt", &[], "").await;
    assert!(head["content-type"] == "text/x" && reply == "12345");

    let mut other = signed.clone();
    other[4].1 = "00".repeat(32);
    for (signed, fields, file, code, fragment) in [
        (&signed, &right[..], Some("123456"), 400, "EntityTooLarge"),
        (&signed, &right, Some("1"), 400, "EntityTooSmall"),
        (&signed, &right, None, 400, "InvalidArgument"),
        (&signed, &[status, kind], Some("123"), 403, "AccessDenied"),
        (&signed, &[("key", "x"), status, kind], Some("123"), 403, "AccessDenied"),
        (&signed, &[key, status, kind, ("acl", "private")], Some("123"), 403, "AccessDenied"),
        (&other, &right, Some("123"), 403, "SignatureDoesNotMatch"),
        (&vec![], &right, Some("123"), 403, "AccessDenied"),
    ] {
        let (found, _, reply) = post(&nodes, signed, fields, file).await;
        assert!(found == code && reply.contains(fragment), "{fields:?}: {found}: {reply}");
    }
    let fields = [("x", &*"y".repeat(MAX_FIELDS_BYTES))];
    let (code, _, reply) = post(&nodes, &signed, &fields, Some("123")).await;
    assert!(code == 400 && reply.contains("MaxPostPreDataLengthExceeded"), "{reply}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn form_uploads_support_sigv2_redirects_and_large_files() {
    let nodes = TestCluster::start().await;
    let policy = policy(
        "[\"starts-with\",\"$key\",\"\"],[\"starts-with\",\"$success_action_redirect\",\"\"]",
    );
    let key = ring::hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY;
    let key = ring::hmac::Key::new(key, nodes.access.secret_key.as_bytes());
    let signature = BASE64_STANDARD.encode(ring::hmac::sign(&key, policy.as_bytes()));
    let access_key = nodes.access.access_key.clone();
    let signed = [("AWSAccessKeyId", access_key), ("policy", policy), ("signature", signature)];
    let large_file = "0123456789".repeat(200_000);
    let next = ("success_action_redirect", "http://page/done?x=1");
    let (code, head, reply) =
        post(&nodes, &signed, &[("key", "a b"), next], Some(&large_file)).await;
    assert_eq!(code, 303, "{reply}");
    let location = head["location"].to_str().unwrap();
    assert!(location.starts_with("http://page/done?x=1&bucket=b&key=a%20b&etag=%22"), "{location}");
    let (_, _, reply) = nodes.request_text("GET", "/b/a%20b", &[], "").await;
    assert!(reply == large_file, "{} bytes", reply.len());
    // An empty file is valid.
    assert_eq!(post(&nodes, &signed, &[("key", "empty")], Some("")).await.0, 204);
    nodes.assert_responses(&[("GET", "/b/empty", "", 200, "")]).await;
}
