//! Fixtures: a standalone monitor and mock HTTP servers.
#![allow(dead_code)]

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use synod_monitor::{ClusterContext, Monitor, Settings};
use synod_testkit::scaled;
use tempfile::TempDir;
use tokio::net::TcpListener;

/// Timeout for any wait, long enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Fixture {
    pub monitor: Monitor,
    pub dir: TempDir,
}

impl Fixture {
    /// Starts a monitor, with this configuration unless it is empty.
    pub fn open(config: &str) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        if !config.is_empty() {
            std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        }
        Fixture { monitor: start(dir.path(), ClusterContext::standalone()), dir }
    }

    /// Starts a monitor with this configuration and environment.
    pub fn with_context(config: &str, around: ClusterContext) -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("prometheus.yml"), config).unwrap();
        Fixture { monitor: start(dir.path(), around), dir }
    }

    /// Returns the monitor's own metrics page.
    pub fn page(&self) -> String {
        let mut page = synod_metrics::MetricsPage::new(synod_metrics::Format::Text);
        self.monitor.write_metrics(&mut page);
        page.into_text()
    }

    /// Returns the value of one of the monitor's own metrics. The name may include labels.
    pub fn metric_value(&self, name: &str) -> f64 {
        let page = self.page();
        let line = page.lines().find(|l| l.starts_with(name) && !l.starts_with('#'));
        let value = line.and_then(|l| l.rsplit_once(' ')).and_then(|(_, v)| v.parse().ok());
        value.unwrap_or_else(|| panic!("{name} is not shown"))
    }

    /// Restarts the monitor in the same directory.
    pub fn restart(&mut self) {
        self.monitor.close();
        self.monitor = start(self.dir.path(), ClusterContext::standalone());
    }

    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Into<Bytes>,
    ) -> Response<Bytes> {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        self.monitor.handle(request.body(body.into()).unwrap()).await
    }

    pub async fn get(&self, path: &str) -> (StatusCode, Value) {
        let answer = self.send(Method::GET, path, &[], Bytes::new()).await;
        let value = serde_json::from_slice(answer.body()).unwrap();
        (answer.status(), value)
    }

    /// Runs an instant query and returns each series' labels (as JSON) and value.
    pub async fn query(&self, query: &str) -> Vec<(String, String)> {
        let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
        let (status, body) = self.get(&format!("/api/v1/query?query={query}")).await;
        assert_eq!(status, StatusCode::OK, "{body}");
        let found = body["data"]["result"].as_array().unwrap();
        let parse_sample =
            |s: &Value| (s["metric"].to_string(), s["value"][1].as_str().unwrap().to_owned());
        found.iter().map(parse_sample).collect()
    }

    /// Polls until the query returns the expected result.
    pub async fn wait_for_result(&self, query: &str, expected: &[(&str, &str)]) {
        let started = Instant::now();
        loop {
            let found = self.query(query).await;
            let found: Vec<(&str, &str)> = found.iter().map(|(l, v)| (&**l, &**v)).collect();
            if found == expected {
                return;
            }
            assert!(started.elapsed() < scaled(TIMEOUT), "{query}: {found:?}, wanted {expected:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.monitor.close();
    }
}

/// Starts a monitor in this directory, using its `prometheus.yml` if there is one.
pub fn start(dir: &Path, around: ClusterContext) -> Monitor {
    start_with(dir, around, |_| {})
}

/// Starts a monitor in this directory with modified settings.
pub fn start_with(
    dir: &Path,
    around: ClusterContext,
    change: impl FnOnce(&mut Settings),
) -> Monitor {
    let mut settings = Settings::in_dir(&dir.join("series"));
    change(&mut settings);
    settings.sync_interval = Duration::from_millis(20);
    let config = dir.join("prometheus.yml");
    settings.config = config.exists().then_some(config);
    let monitor = Monitor::start(settings, around).unwrap();
    let started = Instant::now();
    while !monitor.is_ready() {
        assert!(started.elapsed() < scaled(TIMEOUT), "the log is not back");
        std::thread::sleep(Duration::from_millis(5));
    }
    monitor
}

pub fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is after 1970").as_millis()
        as i64
}

/// Starts an HTTP server with this handler and returns its address.
pub async fn serve(
    answer: impl Fn(Request<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let answer = Arc::new(answer);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_stream(stream, answer.clone()));
        }
    });
    address
}

/// Serves the requests of one connection.
async fn serve_stream<S, A>(stream: S, answer: Arc<A>)
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
    A: Fn(Request<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
{
    let service = hyper::service::service_fn(move |request: Request<_>| {
        let answer = answer.clone();
        async move {
            let (parts, body): (_, hyper::body::Incoming) = request.into_parts();
            let body = body.collect().await.map(|b| b.to_bytes()).unwrap_or_default();
            let response = answer(Request::from_parts(parts, body));
            Ok::<_, Infallible>(response.map(Full::new))
        }
    });
    let serving = hyper::server::conn::http1::Builder::new();
    // The client may disconnect at any time.
    let _ = serving.serve_connection(TokioIo::new(stream), service).await;
}

/// Returns the directory with the test certificates and keys.
pub fn tls_dir() -> std::path::PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/tls")
}

/// Serves this page over TLS and returns the address. Optionally requires a client certificate
/// signed by the test CA.
pub async fn serve_tls(text: &'static str, known: bool) -> SocketAddr {
    serve_tls_with(known, move |_| page(text)).await
}

/// Starts a TLS server with this handler and returns its address. Optionally requires a client
/// certificate signed by the test CA.
pub async fn serve_tls_with(
    known: bool,
    answer: impl Fn(Request<Bytes>) -> Response<Bytes> + Send + Sync + 'static,
) -> SocketAddr {
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::pki_types::pem::PemObject;
    use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
    use tokio_rustls::rustls::server::WebPkiClientVerifier;
    use tokio_rustls::rustls::{RootCertStore, ServerConfig, crypto};
    let cert = |name: &str| CertificateDer::from_pem_file(tls_dir().join(name)).unwrap();
    let provider = Arc::new(crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(provider.clone());
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let builder = if known {
        let mut roots = RootCertStore::empty();
        roots.add(cert("ca.pem")).unwrap();
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
        builder.with_client_cert_verifier(verifier.build().unwrap())
    } else {
        builder.with_no_client_auth()
    };
    let key = PrivateKeyDer::from_pem_file(tls_dir().join("server.key")).unwrap();
    let config = builder.with_single_cert(vec![cert("server.pem")], key).unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let answer = Arc::new(answer);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            let answer = answer.clone();
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(stream).await else { return };
                serve_stream(stream, answer).await;
            });
        }
    });
    address
}

/// Builds a response in the text exposition format.
pub fn page(text: impl Into<Bytes>) -> Response<Bytes> {
    let page = Response::builder().header("content-type", "text/plain; version=0.0.4");
    page.body(text.into()).unwrap()
}
