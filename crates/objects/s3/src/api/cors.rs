//! Per-bucket CORS configuration and preflight requests.

use crate::api::bucket_config::{self, read_xml_body};
use crate::api::router::{S3Request, split_path, xml_response};
use crate::api::xml::{Element, XmlWriter};
use crate::auth::sigv4::VerifiedSignature;
use crate::context::StoreContext;
use crate::error::{S3Error, S3Result};
use http::header::*;
use http::request::Parts;
use http::{HeaderMap, Response};
use hyper::body::Incoming;
use serde::{Deserialize, Serialize};
use synod_http::Body;

/// S3's limit.
const RULES_MAX: usize = 100;
const ID_MAX: usize = 255;
const METHODS: [&str; 5] = ["GET", "PUT", "POST", "DELETE", "HEAD"];
/// The name of the setting.
const SETTING: &str = "cors";
/// The `Vary` value, since a response is specific to its origin.
const VARY_VALUE: &str = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method";

/// A CORS rule. `*` is a wildcard in origins and headers.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct CorsRule {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    origins: Vec<String>,
    methods: Vec<String>,
    /// The allowed request headers, in lowercase.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    headers: Vec<String>,
    /// The response headers exposed to the page.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    exposed: Vec<String>,
    /// How long browsers may cache the preflight, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    max_age: Option<u32>,
}

fn matches_pattern(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == text,
        Some((begin, end)) => {
            text.len() >= begin.len() + end.len() && text.starts_with(begin) && text.ends_with(end)
        }
    }
}

impl CorsRule {
    fn from_xml(element: &Element) -> S3Result<CorsRule> {
        let texts = |name: &str| -> Vec<String> {
            let found = element.children.iter().filter(|child| child.name == name);
            found.map(|child| child.text.trim().to_owned()).collect()
        };
        let mut rule = CorsRule {
            id: element.get("ID").map(str::to_owned),
            origins: texts("AllowedOrigin"),
            methods: texts("AllowedMethod"),
            headers: texts("AllowedHeader"),
            exposed: texts("ExposeHeader"),
            max_age: None,
        };
        rule.headers.iter_mut().for_each(|header| header.make_ascii_lowercase());
        if rule.origins.is_empty() || rule.methods.is_empty() {
            let message = "A CORSRule needs an AllowedOrigin and an AllowedMethod.";
            return Err(S3Error::bad_request("MalformedXML", message));
        }
        if let Some(age) = element.get("MaxAgeSeconds") {
            let number = age.parse().map_err(|_| {
                S3Error::bad_request(
                    "MalformedXML",
                    format!("MaxAgeSeconds must be a number, not {age:?}."),
                )
            })?;
            rule.max_age = Some(number);
        }
        if let Some(other) = rule.methods.iter().find(|method| !METHODS.contains(&method.as_str()))
        {
            let message = format!("The method {other:?} is not one of {}.", METHODS.join(", "));
            return Err(S3Error::bad_request("InvalidRequest", message));
        }
        let patterns = rule.origins.iter().chain(&rule.headers);
        if let Some(pattern) = patterns.into_iter().find(|text| text.matches('*').count() > 1) {
            let message = format!("{pattern:?} has more than one *.");
            return Err(S3Error::bad_request("InvalidRequest", message));
        }
        if rule.id.as_ref().is_some_and(|id| id.len() > ID_MAX) {
            let message = format!("The ID of a rule has more than {ID_MAX} characters.");
            return Err(S3Error::bad_request("InvalidRequest", message));
        }
        Ok(rule)
    }

    fn write_xml(&self, xml: &mut XmlWriter) {
        xml.open("CORSRule");
        if let Some(id) = &self.id {
            xml.text("ID", id);
        }
        for (name, values) in [
            ("AllowedHeader", &self.headers),
            ("AllowedMethod", &self.methods),
            ("AllowedOrigin", &self.origins),
            ("ExposeHeader", &self.exposed),
        ] {
            for text in values {
                xml.text(name, text);
            }
        }
        if let Some(age) = self.max_age {
            xml.value("MaxAgeSeconds", age);
        }
        xml.close();
    }

    /// Returns whether the rule allows this origin, method and headers.
    fn allows(&self, origin: &str, method: &str, headers: &[String]) -> bool {
        let allowed =
            |header: &String| self.headers.iter().any(|known| matches_pattern(known, header));
        self.origins.iter().any(|known| matches_pattern(known, origin))
            && self.methods.iter().any(|known| known == method)
            && headers.iter().all(allowed)
    }

    /// Sets the CORS response headers.
    fn set_headers(&self, origin: &str, out: &mut HeaderMap) {
        let mut set = |name, value: &str| {
            if let Ok(value) = HeaderValue::from_str(value) {
                out.insert(name, value);
            }
        };
        if self.origins.iter().any(|known| known == "*") {
            set(ACCESS_CONTROL_ALLOW_ORIGIN, "*");
        } else {
            set(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            set(ACCESS_CONTROL_ALLOW_CREDENTIALS, "true");
        }
        set(ACCESS_CONTROL_ALLOW_METHODS, &self.methods.join(", "));
        if !self.exposed.is_empty() {
            set(ACCESS_CONTROL_EXPOSE_HEADERS, &self.exposed.join(", "));
        }
        if let Some(age) = self.max_age {
            set(ACCESS_CONTROL_MAX_AGE, &age.to_string());
        }
        set(VARY, VARY_VALUE);
    }
}

/// PutBucketCors.
pub async fn put(
    call: &S3Request,
    body: Incoming,
    verified: VerifiedSignature,
) -> S3Result<Response<Body>> {
    let request = read_xml_body(call, body, verified, "CORSConfiguration").await?;
    let rules = request.children.iter().filter(|child| child.name == "CORSRule");
    let rules = rules.map(CorsRule::from_xml).collect::<S3Result<Vec<_>>>()?;
    if rules.is_empty() {
        return Err(S3Error::bad_request("MalformedXML", "At least one CORSRule is required."));
    }
    if rules.len() > RULES_MAX {
        let message =
            format!("The configuration has {} rules; the limit is {RULES_MAX}.", rules.len());
        return Err(S3Error::bad_request("InvalidRequest", message));
    }
    bucket_config::write(call, SETTING, &rules).await?;
    Ok(Response::new(Body::empty()))
}

/// GetBucketCors.
pub async fn get(call: &S3Request) -> S3Result<Response<Body>> {
    let rules: Vec<CorsRule> =
        bucket_config::require(call, SETTING, "NoSuchCORSConfiguration").await?;
    let mut xml = XmlWriter::new("CORSConfiguration");
    rules.iter().for_each(|rule| rule.write_xml(&mut xml));
    Ok(xml_response(xml))
}

/// DeleteBucketCors.
pub async fn delete(call: &S3Request) -> S3Result<Response<Body>> {
    bucket_config::remove(call, SETTING).await
}

fn header_text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// Handles a preflight request, which is never signed.
pub async fn preflight(ctx: &StoreContext, head: &Parts) -> S3Result<Response<Body>> {
    let require_header = |name: HeaderName| {
        let message = format!("A preflight request needs the header {name}.");
        header_text(&head.headers, name).ok_or_else(|| S3Error::bad_request("BadRequest", message))
    };
    let origin = require_header(ORIGIN)?;
    let method = require_header(ACCESS_CONTROL_REQUEST_METHOD)?;
    let requested = header_text(&head.headers, ACCESS_CONTROL_REQUEST_HEADERS).unwrap_or_default();
    let headers = requested.split(',').map(|name| name.trim().to_ascii_lowercase());
    let headers: Vec<String> = headers.filter(|name| !name.is_empty()).collect();
    let (bucket, _) = split_path(head.uri.path())?;
    // Do not reveal whether the bucket exists.
    let rules: Vec<CorsRule> =
        bucket_config::read(ctx, &bucket, SETTING).await?.unwrap_or_default();
    let rule = rules.iter().find(|rule| rule.allows(origin, method, &headers));
    let rule = rule.ok_or_else(|| {
        let message =
            format!("No CORS rule of the bucket allows this {method} request from {origin}.");
        S3Error::denied("AccessForbidden", message)
    })?;
    let mut response = Response::new(Body::empty());
    rule.set_headers(origin, response.headers_mut());
    if let Ok(headers) = HeaderValue::from_str(&headers.join(", "))
        && !headers.is_empty()
    {
        response.headers_mut().insert(ACCESS_CONTROL_ALLOW_HEADERS, headers);
    }
    Ok(response)
}

/// The details of a cross-origin request, saved for the response.
pub struct CorsRequest {
    origin: String,
    method: String,
    path: String,
}

impl CorsRequest {
    pub fn from_request<B>(request: &http::Request<B>) -> Option<CorsRequest> {
        let headers = request.headers();
        let origin = header_text(headers, ORIGIN)?.to_owned();
        let method = header_text(headers, ACCESS_CONTROL_REQUEST_METHOD);
        let method = method.unwrap_or(request.method().as_str()).to_owned();
        Some(CorsRequest { origin, method, path: request.uri().path().to_owned() })
    }

    /// Adds CORS headers to a response, including an error response.
    pub async fn add_headers(&self, ctx: &StoreContext, out: &mut Response<Body>) {
        let Ok((bucket, _)) = split_path(&self.path) else { return };
        // Fail closed: without rules, the page cannot read the response.
        let rules: Option<Vec<CorsRule>> =
            bucket_config::read(ctx, &bucket, SETTING).await.ok().flatten();
        let rules = rules.unwrap_or_default();
        if let Some(rule) = rules.iter().find(|rule| rule.allows(&self.origin, &self.method, &[])) {
            rule.set_headers(&self.origin, out.headers_mut());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_nodes::TestCluster;

    #[test]
    fn wildcard_matches_any_substring() {
        for (pattern, text, right) in [
            ("*", "http://a", true),
            ("http://*.a", "http://x.a", true),
            ("http://*.a", "http://.a", true),
            ("http://*.a", "http://a", false),
            ("ab*ba", "aba", false),
            ("http://a", "http://a:1", false),
        ] {
            assert_eq!(matches_pattern(pattern, text), right, "{pattern} {text}");
        }
    }

    const RULES: &str = "<CORSConfiguration><CORSRule><AllowedOrigin>http://*.a</AllowedOrigin>\
        <AllowedMethod>PUT</AllowedMethod><AllowedHeader>X-Amz-*</AllowedHeader>\
        <ExposeHeader>ETag</ExposeHeader><MaxAgeSeconds>60</MaxAgeSeconds></CORSRule><CORSRule>\
        <AllowedOrigin>*</AllowedOrigin><AllowedMethod>GET</AllowedMethod></CORSRule>\
        </CORSConfiguration>";

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cors_rules_control_preflight_and_response_headers() {
        let nodes = TestCluster::start().await;
        let invalid_rules = RULES.replace("PUT", "PATCH");
        let rule = RULES.split_once("<CORSRule>").map(|(_, rest)| rest.split_once("<CORSRule>"));
        let rule = format!("<CORSRule>{}", rule.flatten().expect("two rules").0);
        let too_many_rules = format!("<CORSConfiguration>{}</CORSConfiguration>", rule.repeat(101));
        nodes
            .assert_responses(&[
                ("GET", "/b?cors=", "", 404, "NoSuchCORSConfiguration"),
                ("PUT", "/b?cors=", &invalid_rules, 400, "InvalidRequest"),
                ("PUT", "/b?cors=", &RULES.replace("*.a", "*.*"), 400, "InvalidRequest"),
                ("PUT", "/b?cors=", &too_many_rules, 400, "InvalidRequest"),
                ("PUT", "/b?cors=", "<CORSConfiguration/>", 400, "MalformedXML"),
                ("PUT", "/none?cors=", RULES, 404, "NoSuchBucket"),
                ("PUT", "/b?cors=", RULES, 200, ""),
                ("GET", "/b?cors=", "", 200, "<AllowedHeader>x-amz-*</AllowedHeader>"),
            ])
            .await;
        let preflight = async |path: &str, origin: &str, method: &str, headers: &str| {
            let requested = [
                ("origin", origin),
                ("access-control-request-method", method),
                ("access-control-request-headers", headers),
            ];
            nodes.request_unsigned("OPTIONS", path, &requested, b"").await
        };
        let (status, head, _) =
            preflight("/b/x", "http://x.a", "PUT", "x-amz-date, X-Amz-Acl").await;
        assert_eq!(
            (status, &head["access-control-allow-origin"]),
            (200, &"http://x.a".parse().unwrap())
        );
        assert_eq!(head["access-control-allow-headers"], "x-amz-date, x-amz-acl");
        assert_eq!(head["access-control-max-age"], "60");
        let (status, head, _) = preflight("/b", "http://other", "GET", "").await;
        assert!(status == 200 && head["access-control-allow-origin"] == "*");
        for (path, origin, method, headers) in [
            ("/b/x", "http://other", "PUT", ""),
            ("/b/x", "http://x.a", "DELETE", ""),
            ("/b/x", "http://x.a", "PUT", "content-type"),
            ("/none/x", "http://x.a", "GET", ""),
        ] {
            let (status, head, message) = preflight(path, origin, method, headers).await;
            assert!(status == 403 && message.contains("AccessForbidden"), "{path}: {message}");
            assert!(!head.contains_key("access-control-allow-origin"));
        }
        let (status, ..) = nodes.request_unsigned("OPTIONS", "/b/x", &[], b"").await;
        assert_eq!(status, 400);

        // Both successful and error responses carry CORS headers.
        let (status, head, _) =
            nodes.request_text("PUT", "/b/x", &[("origin", "http://x.a")], "data").await;
        assert!(status == 200 && head["access-control-expose-headers"] == "ETag");
        let (status, head, _) =
            nodes.request_text("GET", "/b/none", &[("origin", "http://y")], "").await;
        assert!(status == 404 && head["access-control-allow-origin"] == "*");
        let (_, head, _) =
            nodes.request_text("DELETE", "/b/x", &[("origin", "http://x.a")], "").await;
        assert!(!head.contains_key("access-control-allow-origin"));
        nodes.assert_responses(&[("DELETE", "/b?cors=", "", 204, "")]).await;
        assert_eq!(preflight("/b", "http://other", "GET", "").await.0, 403);
    }
}
