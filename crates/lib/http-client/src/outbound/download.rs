//! Fetches a public file.

use super::{HttpClient, Trust};
use crate::resolve_redirect;
use crate::{Network, error_chain, is_loopback};
use bytes::Bytes;
use http::header::{LOCATION, USER_AGENT};
use http::{Request, Response, StatusCode, Uri};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use std::io::Write;
use std::time::Duration;

const REDIRECTS_MAX: usize = 5;
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

fn parse(url: &str) -> Result<Uri, String> {
    let uri: Uri = url.parse().map_err(|e| format!("invalid URL: {e}"))?;
    match (uri.scheme_str(), uri.host()) {
        (Some("https"), Some(_)) => Ok(uri),
        (Some("http"), Some(_)) if is_loopback(&uri) => Ok(uri),
        _ => Err("use https://, because others could change the file on its way".into()),
    }
}

fn redirect(from: &Uri, location: &str) -> Result<Uri, String> {
    let url = resolve_redirect(from, location);
    if from.scheme_str() == Some("https") && !url.starts_with("https:") {
        return Err("the server redirects to a URL without HTTPS".into());
    }
    parse(&url).map_err(|reason| format!("cannot follow a redirect: {reason}"))
}

async fn get(mut uri: Uri) -> Result<Response<Incoming>, String> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let network = Network::from_env(&variable, STALL_TIMEOUT)?;
    let client = HttpClient::new(&network, Trust::default(), 0, "SSL_CERT_FILE")?;
    for _ in 0..=REDIRECTS_MAX {
        let request = Request::get(&uri).header(USER_AGENT, "synod").body(Bytes::new());
        let response = client.send(request.map_err(|e| e.to_string())?).await?;
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        match (response.status(), location) {
            (StatusCode::OK, _) => return Ok(response),
            (status, Some(location)) if status.is_redirection() => uri = redirect(&uri, location)?,
            (status, _) => return Err(format!("the server answered {status}")),
        }
    }
    Err(format!("the server redirected more than {REDIRECTS_MAX} times"))
}

/// Writes the file at `url` to `out`, through the environment's proxy. Only loopback may use plain HTTP.
pub async fn download(url: &str, out: &mut impl Write, max_bytes: usize) -> Result<(), String> {
    let mut body = get(parse(url)?).await?.into_body();
    let mut count = 0;
    while let Some(frame) = body.frame().await {
        let cut_off =
            |e: hyper::Error| format!("it was cut off after {count} bytes: {}", error_chain(&e));
        let Ok(data) = frame.map_err(cut_off)?.into_data() else { continue };
        count += data.len();
        if count > max_bytes {
            return Err(format!("it has more than {max_bytes} bytes"));
        }
        out.write_all(&data).map_err(|e| format!("cannot store it: {e}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirects_are_resolved_and_never_leave_https() {
        let from = parse("https://a.test/v1/file?x").unwrap();
        for (location, expected) in [
            ("https://b.test/f?s=1", "https://b.test/f?s=1"),
            ("//b.test/f", "https://b.test/f"),
            ("/f", "https://a.test/f"),
            ("f", "https://a.test/v1/f"),
        ] {
            assert_eq!(redirect(&from, location).unwrap(), expected);
        }
        assert!(redirect(&from, "http://127.0.0.1/f").is_err());
        assert!(parse("http://a.test/f").is_err() && parse("http://127.0.0.1:1/f").is_ok());
    }
}
