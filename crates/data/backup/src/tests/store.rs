//! An S3 store in memory that can protect its files.

use crate::{BackupKey, Repository, Target};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use synod_formats::format_timestamp_ms;

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Policy {
    #[default]
    Open,
    NoDelete,
    /// A file can be neither overwritten nor deleted for this many nights.
    Locked(u64),
    NoAccess,
}

#[derive(Clone, Default)]
pub struct State {
    pub policy: Policy,
    pub night: u64,
    /// Whether each write arrives twice, as after a lost response.
    pub repeats_writes: bool,
    pub requests: usize,
    /// The number of requests after which all fail, with a status that the client does not retry.
    pub fails_after: Option<usize>,
    /// The status with which a listing of versions is refused.
    pub hides_versions: Option<u16>,
    /// Whether a conditional write is answered with "not implemented".
    pub lacks_conditions: bool,
    /// Whether an ETag is not the MD5 of its file, as with SSE-KMS.
    pub has_opaque_etags: bool,
    /// Whether it admits to its versions, as every bucket at Backblaze B2 does.
    pub shows_versioning: bool,
    /// Whether the key may read the bucket's settings.
    pub hides_settings: bool,
    /// The days of the lifecycle rule for noncurrent versions.
    pub noncurrent_days: Option<u32>,
    /// The names of the files that requests have downloaded.
    pub downloaded: Vec<String>,
    /// The header with each file's metadata. Like a careful forger, [`State::change`] keeps it.
    metadata: BTreeMap<String, String>,
    /// The names of the files that requests have overwritten.
    pub overwritten: Vec<String>,
    /// The night in which each file was written, and its content.
    pub files: BTreeMap<String, (u64, Vec<u8>)>,
    /// Each write and deletion. Its index is its version's ID, and its time in seconds.
    changes: Vec<(String, Option<Vec<u8>>)>,
    /// The IDs of the versions that a lifecycle rule has removed.
    expired: BTreeSet<usize>,
    written_ms: BTreeMap<String, u64>,
    url: String,
}

impl State {
    /// Writes or deletes a file, and keeps its earlier versions.
    pub fn change(&mut self, name: &str, content: Option<Vec<u8>>) {
        self.written_ms.insert(name.into(), self.changes.len() as u64 * 1_000);
        self.changes.push((name.into(), content.clone()));
        match content {
            Some(bytes) => self.files.insert(name.into(), (self.night, bytes)),
            None => self.files.remove(name),
        };
    }

    /// Removes the versions of the deleted files whose names contain a text.
    pub fn expire(&mut self, text: &str) {
        for (id, (name, _)) in self.changes.iter().enumerate() {
            if name.contains(text) && !self.files.contains_key(name) {
                self.expired.insert(id);
            }
        }
    }

    /// Returns the space that all versions take.
    pub fn billed_bytes(&self) -> usize {
        let kept = self.changes.iter().enumerate().filter(|(id, _)| !self.expired.contains(id));
        kept.filter_map(|(_, (_, content))| content.as_ref()).map(Vec::len).sum()
    }

    fn lifecycle(&self) -> (u16, Vec<u8>) {
        let Some(days) = self.noncurrent_days else { return (404, Vec::new()) };
        let rules = format!(
            "<LifecycleConfiguration><Rule><Filter><Prefix></Prefix></Filter><Status>Enabled</Status>\
             <NoncurrentVersionExpiration><NoncurrentDays>{days}</NoncurrentDays>\
             </NoncurrentVersionExpiration></Rule></LifecycleConfiguration>"
        );
        (200, rules.into())
    }

    fn versions(&self) -> Vec<u8> {
        let kept = self.changes.iter().enumerate().filter(|(id, _)| !self.expired.contains(id));
        let entries = kept.map(|(id, (name, content))| {
            let time = format_timestamp_ms(id as u64 * 1_000);
            let facts = format!(
                "<Key>{name}</Key><VersionId>{id}</VersionId><LastModified>{time}</LastModified>"
            );
            match content {
                Some(bytes) => format!("<Version>{facts}<Size>{}</Size></Version>", bytes.len()),
                None => format!("<DeleteMarker>{facts}</DeleteMarker>"),
            }
        });
        format!("<ListVersionsResult>{}</ListVersionsResult>", String::from_iter(entries)).into()
    }

    fn query(&self, query: &str) -> (u16, Vec<u8>) {
        match query.split_once('=').unwrap() {
            ("object-lock", _) => (404, Vec::new()),
            ("versioning" | "lifecycle", _) if self.hides_settings => (403, Vec::new()),
            ("versioning", _) => {
                let status = if self.shows_versioning { "<Status>Enabled</Status>" } else { "" };
                (200, format!("<VersioningConfiguration>{status}</VersioningConfiguration>").into())
            }
            ("lifecycle", _) => self.lifecycle(),
            ("versions", _) => match self.hides_versions {
                Some(status) => (status, Vec::new()),
                None => (200, self.versions()),
            },
            ("versionId", id) => {
                (200, self.changes[id.parse::<usize>().unwrap()].1.clone().unwrap())
            }
            _ => (200, self.list(query)),
        }
    }

    fn list(&self, query: &str) -> Vec<u8> {
        let prefix = query.split('&').find_map(|pair| pair.strip_prefix("prefix=")).unwrap();
        let after = query.split('&').find_map(|pair| pair.strip_prefix("start-after="));
        let files = self.files.iter().filter(|(name, _)| Some(name.as_str()) > after);
        let entries = files.filter_map(|(name, (_, bytes))| {
            Some(
                match name
                    .strip_prefix(prefix)?
                    .split_once('/')
                    .filter(|_| query.contains("delimiter"))
                {
                    Some((dir, _)) => {
                        format!("<CommonPrefixes><Prefix>{prefix}{dir}/</Prefix></CommonPrefixes>")
                    }
                    None => format!(
                        "<Contents><Key>{name}</Key><Size>{}</Size>\
                     <LastModified>{}</LastModified></Contents>",
                        bytes.len(),
                        format_timestamp_ms(self.written_ms.get(name).copied().unwrap_or(0))
                    ),
                },
            )
        });
        let entries = String::from_iter(BTreeSet::from_iter(entries));
        format!("<ListBucketResult>{entries}</ListBucketResult>").into()
    }

    fn answer(
        &mut self,
        method: &str,
        path: &str,
        is_conditional: bool,
        body: Vec<u8>,
    ) -> (u16, Vec<u8>) {
        self.requests += 1;
        let name = path.trim_start_matches("/b/");
        let status = match (method, self.policy, self.files.get(name)) {
            _ if self.fails_after.is_some_and(|last| self.requests > last) => 400,
            (_, Policy::NoAccess, _) | ("DELETE", Policy::NoDelete, _) => 403,
            ("PUT" | "DELETE", Policy::Locked(nights), Some((written, _)))
                if self.night - written < nights =>
            {
                409
            }
            ("PUT", ..) if is_conditional && self.lacks_conditions => 501,
            ("PUT", _, Some(_)) if is_conditional => 412,
            ("PUT", _, existing) => {
                self.overwritten.extend(existing.map(|_| name.to_owned()));
                self.change(name, Some(body));
                200
            }
            ("DELETE", ..) => {
                self.change(name, None);
                204
            }
            (.., Some((_, bytes))) => {
                self.downloaded.extend((method == "GET").then(|| name.to_owned()));
                return (200, bytes.clone());
            }
            _ => match path.split_once('?') {
                Some((_, query)) => return self.query(query),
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
        store.state().url = format!("http://{}", listener.local_addr().unwrap());
        let server = store.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten().map(BufReader::new) {
                let server = server.clone();
                std::thread::spawn(move || while server.serve(&mut stream).is_some() {});
            }
        });

        let key = BackupKey::derive(&[1; 32]).unwrap();
        let repository = Repository::open(store.target(), key).unwrap();
        (store, repository)
    }

    pub fn target(&self) -> Target {
        let url = self.state().url.clone();
        let variable = |name: &str| match name {
            "AWS_ENDPOINT_URL" | "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Some(url.clone()),
            "AWS_ACCESS_KEY_ID" | "AWS_SECRET_ACCESS_KEY" => Some("test".to_owned()),
            _ => None,
        };
        Target::parse("s3://b", variable, |_| {}).unwrap()
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Runs `attempt` from the present state, with an outage after 0, 1, 2… requests, until it needs no more.
    /// `judge` gets each result once the store is back.
    pub fn interrupt_each<T>(&self, attempt: impl Fn() -> T, judge: impl Fn(T)) {
        let start = self.state().clone();

        for last in 0.. {
            *self.state() = State { requests: 0, fails_after: Some(last), ..start.clone() };
            let result = attempt();
            let was_interrupted = self.state().requests > last;
            self.state().fails_after = None;

            judge(result);
            if !was_interrupted {
                return;
            }
        }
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
        let is_conditional = head.iter().any(|line| line == "if-none-match: *");
        if method == "PUT" && self.state().repeats_writes {
            self.state().answer(method, &path, is_conditional, body.clone());
        }

        let mut state = self.state();
        let (status, body) = state.answer(method, &path, is_conditional, body);
        if method == "PUT" && status == 200 {
            let metadata = head.iter().filter(|line| line.starts_with("x-amz-meta-"));
            state
                .metadata
                .insert(path.clone(), metadata.map(|line| line.clone() + "\r\n").collect());
        }

        let mut metadata = state.metadata.get(&path).cloned().unwrap_or_default();
        if state.shows_versioning
            && let Some(id) =
                state.changes.iter().rposition(|(name, _)| path == format!("/b/{name}"))
        {
            metadata += &format!("x-amz-version-id: {id}\r\n");
        }
        let etag = match method == "HEAD" && !state.has_opaque_etags {
            true => synod_base::hex(&synod_s3_md5::md5(&body)),
            false => "1".into(),
        };
        drop(state);

        let length = body.len();
        let head = format!(
            "HTTP/1.1 {status} X\r\netag: \"{etag}\"\r\n{metadata}content-length: {length}\r\n\r\n"
        );
        let body = if method == "HEAD" { Vec::new() } else { body };
        stream.get_mut().write_all(&[head.into_bytes(), body].concat()).ok()
    }
}
