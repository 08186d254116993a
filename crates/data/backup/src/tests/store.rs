//! An S3 store in memory that can protect its files.

use crate::{BackupKey, Repository, Target};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    #[default]
    Open,
    NoDelete,
    /// A file can be neither overwritten nor deleted for this many nights.
    Locked(u64),
    NoAccess,
}

#[derive(Default)]
pub struct State {
    pub policy: Policy,
    pub night: u64,
    /// Whether each write arrives twice, as after a lost response.
    pub repeats_writes: bool,
    pub requests: usize,
    /// The night in which each file was written, and its content.
    pub files: BTreeMap<String, (u64, Vec<u8>)>,
}

impl State {
    fn list(&self, query: &str) -> Vec<u8> {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap();
        let entries = self.files.iter().filter_map(|(name, (_, bytes))| {
            Some(match name.strip_prefix(prefix)?.split_once('/') {
                Some((dir, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{name}</Key><Size>{}</Size>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    bytes.len()
                ),
            })
        });
        let entries = String::from_iter(BTreeSet::from_iter(entries));
        format!("<ListBucketResult>{entries}</ListBucketResult>").into()
    }

    fn answer(&mut self, method: &str, path: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        self.requests += 1;
        let name = path.trim_start_matches("/b/");
        let status = match (method, self.policy, self.files.get(name)) {
            (_, Policy::NoAccess, _) | ("DELETE", Policy::NoDelete, _) => 403,
            ("PUT" | "DELETE", Policy::Locked(nights), Some((written, _)))
                if self.night - written < nights =>
            {
                409
            }
            ("PUT", ..) => {
                self.files.insert(name.into(), (self.night, body));
                200
            }
            ("DELETE", ..) => {
                self.files.remove(name);
                204
            }
            (.., Some((_, bytes))) => return (200, bytes.clone()),
            _ => match path.split_once('?') {
                Some((_, query)) => return (200, self.list(query)),
                None => 404,
            },
        };
        (status, Vec::new())
    }
}

#[derive(Clone, Default)]
pub struct Store(Arc<Mutex<State>>);

impl Store {
    /// Serves a bucket until the test ends.
    pub fn start(policy: Policy) -> (Store, Repository) {
        let store = Store::default();
        store.state().policy = policy;

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = store.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten().map(BufReader::new) {
                let server = server.clone();
                std::thread::spawn(move || while server.serve(&mut stream).is_some() {});
            }
        });

        let variable = |name: &str| match name {
            "AWS_ENDPOINT_URL" | "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Some(url.clone()),
            "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" => Some("test".to_owned()),
            _ => None,
        };
        let target = Target::parse("s3://b", variable, |_| {}).unwrap();
        (store, Repository::open(target, BackupKey::derive(&[1; 32]).unwrap()).unwrap())
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Counts the files whose names contain a text.
    pub fn count(&self, text: &str) -> usize {
        self.state().files.keys().filter(|name| name.contains(text)).count()
    }

    /// Deletes the files whose names contain a text.
    pub fn lose(&self, text: &str) {
        self.state().files.retain(|name, _| !name.contains(text));
    }

    fn serve(&self, stream: &mut BufReader<TcpStream>) -> Option<()> {
        let lines = stream.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |text| text.parse().unwrap())];
        stream.read_exact(&mut body).ok()?;

        let mut words = head.first()?.split(' ');
        let method = words.next()?;
        let path = words.next()?.replace("%2F", "/").replace("%7E", "~").replace("%40", "@");
        if method == "PUT" && self.state().repeats_writes {
            self.state().answer(method, &path, body.clone());
        }

        let (status, body) = self.state().answer(method, &path, body);
        let head =
            format!("HTTP/1.1 {status} X\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n", body.len());
        let body = if method == "HEAD" { Vec::new() } else { body };
        stream.get_mut().write_all(&[head.into_bytes(), body].concat()).ok()
    }
}
