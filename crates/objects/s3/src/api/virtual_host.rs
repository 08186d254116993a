//! Rewrites virtual-hosted-style requests (`http://BUCKET.DOMAIN/KEY`) to path style
//! (`/BUCKET/KEY`).

use http::header::HOST;
use http::request::Parts;
use http::uri::PathAndQuery;
use synod_http::Request;

/// The path as the client sent and signed it.
#[derive(Clone)]
struct OriginalPath(String);

/// Returns the path as the client sent it.
pub fn original_path(head: &Parts) -> &str {
    head.extensions.get::<OriginalPath>().map_or(head.uri.path(), |sent| &sent.0)
}

/// Extracts the bucket from a host name under `domain`.
fn bucket_from_host<'h>(host: &'h str, domain: &str) -> Option<&'h str> {
    let host = host.rsplit_once(':').map_or(host, |(host, _)| host);
    let index = host.len().checked_sub(domain.len() + 1).filter(|pos| *pos > 0)?;
    let (bucket, rest) = host.split_at_checked(index)?;
    let is_subdomain = rest.strip_prefix('.').is_some_and(|rest| rest.eq_ignore_ascii_case(domain));
    (is_subdomain && !domain.is_empty()).then_some(bucket)
}

/// Puts the bucket into the path, if the host names one.
pub fn rewrite_to_path_style(request: &mut Request, domain: &str) {
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    let host = request.uri().authority().map(http::uri::Authority::as_str).or(host);
    let Some(bucket) = host.and_then(|host| bucket_from_host(host, domain)) else { return };
    let path = request.uri().path().to_owned();
    let query = request.uri().query();
    let query = query.map_or(String::new(), |query| format!("?{query}"));
    let rewritten =
        PathAndQuery::try_from(format!("/{}{path}{query}", bucket.to_ascii_lowercase()));
    let mut parts = request.uri().clone().into_parts();
    parts.path_and_query = rewritten.ok();
    if let Ok(uri) = parts.try_into() {
        *request.uri_mut() = uri;
        request.extensions_mut().insert(OriginalPath(path));
    }
}

#[cfg(test)]
mod tests {
    use super::bucket_from_host;

    #[test]
    fn virtual_host_subdomain_names_the_bucket() {
        let bucket_of = |host| bucket_from_host(host, "s3.example.org");
        assert_eq!(bucket_of("photos.s3.example.org:9000"), Some("photos"));
        assert_eq!(bucket_of("a.b.S3.example.org"), Some("a.b"));
        for other in
            ["s3.example.org", "s3.example.org:9000", ".s3.example.org", "xs3.example.org", "é", ""]
        {
            assert_eq!(bucket_of(other), None, "{other}");
        }
        assert_eq!(bucket_from_host("10.0.0.1", ""), None);
    }
}
