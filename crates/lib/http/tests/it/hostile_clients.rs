//! Normal clients are served while others stall their handshakes or present invalid certificates.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use synod_http::{
    AllowAll, Body, Caller, ConnectionLimits, ListenConfig, Request, RequiredAccess, Router,
    ServerStats,
};
use synod_tls::{CertPair, ClientTls, ClusterCa, MEMBER_COMMON_NAME, Stream, Tls, TlsOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

const DAY: Duration = Duration::from_secs(24 * 3_600);
/// The per-address connection limit, and the number of connections attempted beyond it.
const OF_ONE: usize = 100;
const TOO_MANY: usize = 50;
/// The number of requests from normal clients, and the latency bound for each.
const REQUESTS: usize = 50;
const AT_MOST: Duration = Duration::from_secs(5);

/// Issues a certificate valid for `life` from the directory's CA. Returns the CA, certificate and
/// key files.
fn certify(dir: &Path, name: &str, life: Duration) -> [PathBuf; 3] {
    std::fs::create_dir_all(dir).unwrap();
    let files = ["ca.pem".into(), format!("{name}.pem"), format!("{name}.key")];
    let files = files.map(|file: String| dir.join(file));
    if !files[0].exists() {
        use std::os::unix::fs::PermissionsExt;
        std::fs::write(&files[0], ClusterCa::generate().unwrap()).unwrap();
        let owner_only = std::fs::Permissions::from_mode(0o600);
        std::fs::set_permissions(&files[0], owner_only).expect("the file mode is set");
    }
    let authority = ClusterCa::open(&files[0]).expect("the CA file is valid");
    let CertPair { cert, key } = authority.issue(name, vec!["127.0.0.1".into()], life).unwrap();
    std::fs::write(&files[1], cert).unwrap();
    std::fs::write(&files[2], key).unwrap();
    files
}

async fn connect(from: [u8; 4], to: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((IpAddr::from(from), 0).into())?;
    socket.connect(to).await
}

/// Sends one request on a new connection.
async fn send_request(
    client_tls: &ClientTls,
    from: [u8; 4],
    to: SocketAddr,
) -> std::io::Result<String> {
    let stream = connect(from, to).await?;
    let mut stream: Stream = client_tls.connect("127.0.0.1", "http/1.1", stream).await?;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await?;
    Ok(answer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_handshakes_do_not_block_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let [ca, cert, key] = certify(&dir.path().join("ours"), MEMBER_COMMON_NAME, DAY);
    let options = TlsOptions {
        cert: cert.clone(),
        key: key.clone(),
        ca: ca.clone(),
        ..TlsOptions::default()
    };
    let tls = Tls::open(options).expect("the CA file is valid");
    let valid_client = ClientTls::open(&ca, Some((&cert, &key))).unwrap();
    let [_, cert, key] = certify(&dir.path().join("ours"), "late", Duration::ZERO);
    // Certificate expiry has a granularity of one second.
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    let expired = ClientTls::open(&ca, Some((&cert, &key))).unwrap();
    let [_, cert, key] = certify(&dir.path().join("others"), "ann", DAY);
    let untrusted_client = ClientTls::open(&ca, Some((&cert, &key))).unwrap();

    let counts = Arc::new(ServerStats::default());
    let mut router = Router::new(AllowAll, Vec::new(), counts.clone());
    router.route(
        "/",
        |_| RequiredAccess::Public,
        async |_: Request, _: Caller| http::Response::new(Body::from("here\n")),
    );
    let free = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
    let listen = ListenConfig { tls: Some(tls.clone()), ..free.into() };
    let limits =
        ConnectionLimits { connections: 2 * OF_ONE, connections_per_address: OF_ONE, streams: 100 };
    let address = router.serve(&[listen], limits).await.unwrap().addresses[0];

    let mut endless = Vec::new();
    for _ in 0..OF_ONE + TOO_MANY {
        let mut stream = connect([127, 0, 0, 2], address).await.unwrap();
        // A TLS handshake starts with this byte. Connections over the limit may already be closed.
        let _ = stream.write_all(&[0x16]).await;
        endless.push(stream);
    }
    let expect_rejected = async |by: &ClientTls, from: [u8; 4]| {
        for _ in 0..REQUESTS {
            assert!(send_request(by, from, address).await.is_err(), "{from:?} is let in");
        }
    };
    let valid_requests = async {
        let mut longest = Duration::ZERO;
        for _ in 0..REQUESTS {
            let started = Instant::now();
            let answer = send_request(&valid_client, [127, 0, 0, 1], address).await.unwrap();
            assert!(answer.ends_with("here\n"), "{answer}");
            longest = longest.max(started.elapsed());
        }
        longest
    };
    let ((), (), longest) = tokio::join!(
        expect_rejected(&expired, [127, 0, 0, 3]),
        expect_rejected(&untrusted_client, [127, 0, 0, 4]),
        valid_requests
    );
    assert!(longest < synod_testkit::scaled(AT_MOST), "{longest:?}");
    assert_eq!(counts.rejected_per_address(), TOO_MANY as u64);
    let failures = tls.failures();
    assert_eq!((failures["expired"], failures["unknown_authority"]), (50, 50), "{failures:?}");
    drop(endless);
}
