//! Version 4 of Cloudflare's API, with a token.

use crate::describe;
use crate::provider::{CALL_TIMEOUT, Pause, RECORDS_MAX, too_large};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use serde::Deserialize;
use serde_json::{Value, json};
use std::net::IpAddr;
use synod_http_client::Network;
use synod_http_client::outbound::{HttpClient, Trust, read_body};
use synod_public_dns::{Data, Options, Record, Update};

/// The TTL that stands for "automatic", which every proxied record has.
const AUTOMATIC_TTL: u32 = 1;
/// The time for which Cloudflare blocks all calls of a user who has exceeded its rate limit, s.
const BLOCKED_S: u64 = 300;
const PAGE_SIZE: usize = 5_000;
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub(crate) struct Cloudflare {
    http: HttpClient,
    token: String,
    /// The start of each request's URL.
    url: String,
    pause: Pause,
}

#[derive(Deserialize)]
struct Listed {
    id: String,
    name: String,
    r#type: String,
    #[serde(default)]
    content: String,
    ttl: u32,
    proxied: Option<bool>,
    comment: Option<String>,
    tags: Option<Vec<String>>,
    #[serde(default)]
    settings: Value,
}

fn decode(listed: Listed) -> Result<Record, String> {
    let Listed { id, name, r#type, content, ttl, proxied, comment, tags, settings } = listed;
    let data = match r#type.as_str() {
        "A" | "AAAA" => Data::Address(content.parse::<IpAddr>().map_err(describe)?),
        "CNAME" => Data::Alias(content),
        "TXT" => Data::Text(content.trim_matches('"').into()),
        "NS" => Data::Delegation,
        _ => Data::Other,
    };

    let options = Options {
        is_proxied: proxied.unwrap_or(false),
        comment,
        tags: tags.unwrap_or_default(),
        ipv4_only: settings["ipv4_only"] == true,
        ipv6_only: settings["ipv6_only"] == true,
    };
    Ok(Record { name: name.to_ascii_lowercase(), data, ttl_s: ttl, id, options })
}

fn encode(record: &Record) -> Result<Value, String> {
    let (kind, content) = match &record.data {
        Data::Address(IpAddr::V4(address)) => ("A", address.to_string()),
        Data::Address(IpAddr::V6(address)) => ("AAAA", address.to_string()),
        Data::Text(text) => ("TXT", format!("\"{text}\"")),
        Data::Alias(_) | Data::Delegation | Data::Other => {
            return Err("only addresses and texts are created".into());
        }
    };
    let mut body =
        json!({ "name": record.name, "type": kind, "content": content, "ttl": record.ttl_s });

    // Only fields that were set are sent, because some plans lack tags and settings.
    let Options { is_proxied, comment, tags, ipv4_only, ipv6_only } = &record.options;
    if *is_proxied {
        body["proxied"] = true.into();
        body["ttl"] = AUTOMATIC_TTL.into();
    }
    if let Some(comment) = comment {
        body["comment"] = json!(comment);
    }
    if !tags.is_empty() {
        body["tags"] = json!(tags);
    }
    if *ipv4_only || *ipv6_only {
        body["settings"] = json!({ "ipv4_only": ipv4_only, "ipv6_only": ipv6_only });
    }

    Ok(body)
}

/// Creates a client, which reads the system's certificates from disk.
fn http_client() -> Result<HttpClient, String> {
    let network = Network::from_env(&|name| std::env::var(name).ok(), CALL_TIMEOUT)?;
    HttpClient::new(&network, Trust::default(), 1, "SSL_CERT_FILE")
}

impl Cloudflare {
    pub async fn open(
        url: &str,
        zone: &str,
        token: &str,
        pause: Pause,
    ) -> Result<Cloudflare, String> {
        let http = synod_task::spawn_blocking(http_client).await.map_err(describe)??;
        let url = format!("{}/zones", url.trim_end_matches('/'));
        let api = Cloudflare { http, token: token.into(), url, pause };
        let found = api.call(Method::GET, &format!("?name={zone}"), Bytes::new()).await?;
        let id = found["result"][0]["id"].as_str();
        let id = id.ok_or_else(|| format!("the token gives access to no zone {zone}"))?;
        Ok(Cloudflare { url: format!("{}/{id}/dns_records", api.url), ..api })
    }

    async fn call(&self, method: Method, path: &str, body: Bytes) -> Result<Value, String> {
        self.pause.check()?;

        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header(header::AUTHORIZATION, format!("Bearer {}", self.token))
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::USER_AGENT, "synod")
            .body(body)
            .map_err(describe)?;
        let (head, body) = self.http.send(request).await?.into_parts();
        if head.status == StatusCode::TOO_MANY_REQUESTS {
            let asked = head.headers.get(header::RETRY_AFTER);
            let asked = asked.and_then(|value| value.to_str().ok()?.parse().ok());
            self.pause.begin(asked.unwrap_or(BLOCKED_S));
            self.pause.check()?;
        }

        let body = read_body(body, RESPONSE_BYTES_MAX).await?.ok_or("the response is too large")?;
        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
        if head.status.is_success() && body["success"].as_bool() == Some(true) {
            return Ok(body);
        }
        let reason = body["errors"][0]["message"].as_str().unwrap_or("no reason given");
        Err(format!("Cloudflare answers with status {}: {reason}", head.status.as_u16()))
    }

    pub async fn list(&self) -> Result<Vec<Record>, String> {
        let mut records = Vec::new();
        for page in 1..=RECORDS_MAX / PAGE_SIZE {
            let path = format!("?per_page={PAGE_SIZE}&page={page}");
            let body = self.call(Method::GET, &path, Bytes::new()).await?;
            for listed in Vec::<Listed>::deserialize(&body["result"]).map_err(describe)? {
                records.push(decode(listed)?);
            }
            let pages = body["result_info"]["total_pages"].as_u64();
            if pages.ok_or("the response does not count its pages")? <= page as u64 {
                return Ok(records);
            }
        }
        Err(too_large())
    }

    pub async fn apply(&self, update: &Update) -> Result<(), String> {
        let deletes = Vec::from_iter(update.remove.iter().map(|one| json!({ "id": one.id })));
        let posts = update.add.iter().map(encode).collect::<Result<Vec<_>, _>>()?;
        let body = json!({ "deletes": deletes, "posts": posts }).to_string();
        self.call(Method::POST, "/batch", body.into()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    /// Answers one request for each response, and then refuses connections.
    fn serve(responses: Vec<String>) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());

        std::thread::spawn(move || {
            for response in responses {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).lines().find(|line| line.as_ref().unwrap().is_empty());
                stream.write_all(response.as_bytes()).unwrap();
            }
        });
        url
    }

    fn response(head: &str, body: &str) -> String {
        format!(
            "HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    }

    #[test]
    fn rate_limit_stops_all_calls_for_as_long_as_cloudflare_asks() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();

        for (head, seconds) in [("429 Too Many\r\nRetry-After: 42", 42), ("429 Too Many", 300)] {
            let zones = response("200 OK", r#"{"success":true,"result":[{"id":"z"}]}"#);
            let url = serve(vec![zones, response(head, "{}")]);
            let pause = Pause::default();

            runtime.block_on(async {
                let api = Cloudflare::open(&url, "a.test", "token", pause.clone()).await.unwrap();
                for error in [api.list().await.err(), api.apply(&Update::default()).await.err()] {
                    assert!(error.as_ref().unwrap().contains("rate limit"), "{error:?}");
                }
            });
            assert_eq!(pause.seconds(), Some(seconds));
        }
    }
}
