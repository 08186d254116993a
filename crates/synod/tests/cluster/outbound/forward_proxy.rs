//! A forward proxy that needs a login, and reaches only the test's own servers. Like a company's
//! proxy it ends the TLS of its tunnels, so the servers behind it speak plain HTTP.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub const LOGIN: &str = "ann:open-sesame";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    Reset,
    Stall,
    Unavailable,
    /// The server has handled the request, and half of its response's body arrives.
    ResetMidway,
    StallMidway,
}

const FAULTS: [Fault; 5] =
    [Fault::Reset, Fault::StallMidway, Fault::Unavailable, Fault::ResetMidway, Fault::Stall];

struct State {
    /// The address of each host's server.
    hosts: BTreeMap<String, String>,
    tls: Arc<ServerConfig>,
    /// The heads of the requests that were passed on.
    requests: Mutex<Vec<String>>,
}

pub struct ForwardProxy {
    address: SocketAddr,
    /// The certificate that the proxy presents for every host.
    pub ca_file: String,
    state: Arc<State>,
    faults: Arc<Mutex<Vec<Fault>>>,
}

fn read_head(stream: &mut impl Read) -> io::Result<String> {
    let mut head = String::new();
    let mut byte = [0];
    while !head.ends_with("\r\n\r\n") {
        stream.read_exact(&mut byte)?;
        head.push(char::from(byte[0]));
    }
    Ok(head)
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    headers.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn answer(client: &mut impl Write, status: u16) -> io::Result<()> {
    write!(client, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
}

/// Sends nothing until the client hangs up.
fn stall(client: &mut impl Read) -> io::Result<()> {
    io::copy(client, &mut io::sink()).map(drop)
}

/// Makes the socket end with a reset.
fn arm_reset(socket: &TcpStream) -> io::Result<()> {
    socket2::SockRef::from(socket).set_linger(Some(Duration::ZERO))
}

impl State {
    /// Serves one request. Each has a connection of its own.
    fn serve(&self, mut client: TcpStream, fault: Option<Fault>) -> io::Result<()> {
        let head = read_head(&mut client)?;
        let target = head.split(' ').nth(1).unwrap_or_default();
        let host =
            target.trim_start_matches("http://").split([':', '/']).next().unwrap_or_default();
        let login = format!("Basic {}", BASE64_STANDARD.encode(LOGIN));
        if header(&head, "proxy-authorization") != Some(&login) {
            return answer(&mut client, 407);
        }
        let Some(server) = self.hosts.get(host) else { return answer(&mut client, 403) };
        match fault {
            Some(Fault::Reset) => return arm_reset(&client),
            Some(Fault::Stall) => return stall(&mut client),
            Some(Fault::Unavailable) => return answer(&mut client, 503),
            Some(Fault::ResetMidway) => arm_reset(&client)?,
            _ => {}
        }
        if !head.starts_with("CONNECT ") {
            let head = head.replacen(&format!("http://{host}"), "", 1);
            return self.forward(&mut client, &head, server, fault);
        }
        client.write_all(b"HTTP/1.1 200 Connection established\r\n\r\n")?;
        let tls = ServerConnection::new(self.tls.clone()).map_err(io::Error::other)?;
        let mut client = StreamOwned::new(tls, client);
        let head = read_head(&mut client)?;
        if header(&head, "proxy-authorization").is_some() {
            return answer(&mut client, 400);
        }
        self.forward(&mut client, &head, server, fault)
    }

    fn forward(
        &self,
        client: &mut (impl Read + Write),
        head: &str,
        server: &str,
        fault: Option<Fault>,
    ) -> io::Result<()> {
        let mut body = vec![0; header(head, "content-length").map_or(0, |n| n.parse().unwrap())];
        client.read_exact(&mut body)?;
        self.requests.lock().unwrap().push(head.to_owned());
        // AWS has this rule for buckets with Object Lock, which Synod's server does not need.
        if head.starts_with("PUT /locked/") && header(head, "content-md5").is_none() {
            return answer(client, 400);
        }
        let mut server = TcpStream::connect(server)?;
        server.write_all(head.replacen("\r\n", "\r\nconnection: close\r\n", 1).as_bytes())?;
        server.write_all(&body)?;
        let mut response = read_head(&mut server)?.into_bytes();
        let body_bytes = server.read_to_end(&mut response)?;
        if fault.is_some() {
            // Without a body, the head is cut.
            response.truncate(response.len() - (body_bytes / 2).max(1));
        }
        client.write_all(&response)?;
        client.flush()?;
        if fault == Some(Fault::StallMidway) { stall(client) } else { Ok(()) }
    }
}

impl ForwardProxy {
    /// Serves until the test ends. With `fails`, every third request gets the next kind of fault.
    pub fn start(dir: &Path, hosts: &[(&str, &str)], fails: bool) -> ForwardProxy {
        let hosts: BTreeMap<String, String> =
            hosts.iter().map(|&(host, server)| (host.into(), server.into())).collect();
        let lifetime = Duration::from_secs(3_600);
        let pair = synod_tls::self_signed(hosts.keys().cloned().collect(), lifetime).unwrap();
        let certificate = CertificateDer::from_pem_slice(pair.cert.as_bytes()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).unwrap();
        let tls =
            ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate], key);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let ca_file = dir.join(format!("proxy-{}.pem", address.port())).display().to_string();
        std::fs::write(&ca_file, pair.cert).unwrap();
        let state =
            Arc::new(State { hosts, tls: Arc::new(tls.unwrap()), requests: Mutex::default() });
        let proxy = ForwardProxy { address, ca_file, state: state.clone(), faults: Arc::default() };
        let faults = proxy.faults.clone();
        std::thread::spawn(move || {
            for (number, client) in listener.incoming().flatten().enumerate() {
                let fault = (fails && number % 3 == 0).then(|| FAULTS[number / 3 % FAULTS.len()]);
                faults.lock().unwrap().extend(fault);
                let state = state.clone();
                std::thread::spawn(move || state.serve(client, fault));
            }
        });
        proxy
    }

    pub fn url(&self) -> String {
        format!("http://{LOGIN}@{}", self.address)
    }

    pub fn requests(&self) -> Vec<String> {
        self.state.requests.lock().unwrap().clone()
    }

    pub fn assert_every_fault_was_used(&self) {
        let used = self.faults.lock().unwrap();
        assert!(FAULTS.iter().all(|fault| used.contains(fault)), "only {used:?}");
    }
}
