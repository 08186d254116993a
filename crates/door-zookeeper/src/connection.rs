//! One client connection: its session, its requests in order, and its watch events. Reads are in
//! [`crate::reads`].

use crate::answer;
use crate::ask::{self, Ask, Hello, Request, Shape, code, never};
use crate::auth;
use crate::budget::{AUTH_BYTES, AUTH_IDS, EXPANDED_BYTES, Limit};
use crate::follow::Told;
use crate::jute::Put;
use crate::metrics;
use crate::rights::Target;
use crate::server::Inner;
use crate::troubles::Trouble;
use crate::watches::Client;
use crate::words;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use synod_mvcc::{Acl, AuthId, NewZnode, ZnodeError, ZnodeOp};
use synod_net::Stream;
use synod_services::access::ResourcePolicy;
use synod_services::znode::{self, Session, Tree};
use synod_services::{Error, Kind, access};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

/// Limits on the operations and bytes of pipelined writes batched into one proposal.
const TOGETHER_MAX: usize = 1_000;
const TOGETHER_BYTES: usize = 1 << 20;
/// Minimum read buffer size.
const AT_ONCE: usize = 16 << 10;
/// Maximum output buffer capacity retained between responses.
const KEPT_MAX: usize = 64 << 10;
/// Maximum parsed requests queued per connection.
const WAITING_MAX: usize = 1_000;

pub fn broken(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

/// A connection's socket and buffers.
pub struct Wire {
    stream: Stream,
    came: BytesMut,
    pub goes: BytesMut,
    /// Held from before a large response is built until it is sent.
    pub large_response: Option<OwnedSemaphorePermit>,
    message_bytes: usize,
    patience: Duration,
}

impl Wire {
    /// Reads more input. Cancel-safe.
    async fn fill(&mut self) -> io::Result<()> {
        self.came.reserve(AT_ONCE);
        match self.stream.read_buf(&mut self.came).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Returns the next complete message, if buffered.
    fn message(&mut self) -> io::Result<Option<Bytes>> {
        let Some(head) = self.came.first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_be_bytes(*head) as usize;
        if length > self.message_bytes {
            return Err(broken("a message is longer than jute.maxbuffer"));
        }
        if self.came.len() < 4 + length {
            self.came.reserve(4 + length - self.came.len());
            return Ok(None);
        }
        self.came.advance(4);
        Ok(Some(self.came.split_to(length).freeze()))
    }

    async fn flush(&mut self) -> io::Result<()> {
        if !self.goes.is_empty() {
            timeout(self.patience, self.stream.write_all(&self.goes)).await??;
            self.goes.clear();
            if self.goes.capacity() > KEPT_MAX {
                self.goes = BytesMut::new();
            }
            timeout(self.patience, self.stream.flush()).await??;
        }
        self.large_response = None;
        Ok(())
    }
}

/// Serves a connection on behalf of the current task's caller.
pub async fn serve(server: &Arc<Inner>, stream: Stream) -> io::Result<()> {
    let (message_bytes, patience) = (server.limits.message_bytes, server.limits.patience);
    let (came, goes) = (BytesMut::new(), BytesMut::new());
    let mut wire = Wire { stream, came, goes, large_response: None, message_bytes, patience };
    let Some(hello) = timeout(patience, begin(server, &mut wire)).await?? else { return Ok(()) };
    let hello = ask::hello(hello).map_err(|_| broken("the first message is malformed"))?;
    let ids = ids(server);
    let Some(session) = session(server, &mut wire, &hello, &ids).await? else { return Ok(()) };
    let (client, hears) = server.follow.enter(session);
    let (beat, waiting) = (Beat::new(session), VecDeque::new());
    let (held, operation) = (None, "connect");
    let mut connection =
        Connection { server, wire, session, ids, client, operation, hears, held, beat, waiting };
    let served = match znode::is_own(&server.cell, &session) {
        Ok(true) => connection.run().await,
        // Another connection took over the session before this one was registered.
        _ => Ok(()),
    };
    server.follow.leave(client);
    served
}

/// Reads the first message. Returns `None` after answering a four-letter command.
async fn begin(server: &Inner, wire: &mut Wire) -> io::Result<Option<Bytes>> {
    loop {
        if let Some(head) = wire.came.first_chunk::<4>()
            && words::is_word(*head)
        {
            wire.goes.put_slice(words::answer(server, *head).as_bytes());
            wire.flush().await?;
            wire.stream.shutdown().await?;
            return Ok(None);
        }
        if let Some(hello) = wire.message()? {
            return Ok(Some(hello));
        }
        wire.fill().await?;
    }
}

/// Returns the caller's initial identities, before any `addauth`.
fn ids(server: &Inner) -> Vec<AuthId> {
    let mut ids: Vec<AuthId> = access::from().map(auth::from).into_iter().collect();
    if access::is_root(&server.cell.users()) {
        ids.push(AuthId::SUPER);
    }
    ids
}

/// Opens or resumes a session and sends the connect response. Returns `None` if the client gets no
/// session here.
async fn session(
    server: &Inner,
    wire: &mut Wire,
    hello: &Hello,
    ids: &[AuthId],
) -> io::Result<Option<Session>> {
    let cell = &server.cell;
    if hello.seen > Tree::now(cell).revision() {
        cell.barrier().await.map_err(failed)?;
        let revision = Tree::now(cell).revision();
        if hello.seen > revision {
            // Like ZooKeeper, close without a response so that the client tries another server.
            tracing::warn!(revision, "a ZooKeeper client has seen a later revision than there is");
            return Ok(None);
        }
    }
    let (least, most) = server.limits.timeout_ms;
    let found = if hello.session == 0 {
        let wanted = hello.timeout_ms.max(0) as u32;
        let opened = znode::open(cell, wanted.clamp(least, most), ids).await;
        match &opened {
            Ok(_) => server.troubles.session(),
            Err(why) => {
                server.metrics.no_session.inc();
                server.troubles.no_session(why);
            }
        }
        Some(opened.map_err(failed)?)
    } else {
        let password = hello.password[..].try_into().unwrap_or_default();
        let resumed = znode::resume(cell, hello.session, &password, ids).await.map_err(failed)?;
        if resumed.is_none() {
            server.metrics.expired.inc();
            server.troubles.meet(Trouble::Expired);
        }
        resumed.map(|session| (session, password))
    };
    let welcome = found.map(|(session, password)| (session.id, session.timeout_ms, password));
    answer::welcome(&mut wire.goes, welcome, hello.says_read_only);
    wire.flush().await?;
    Ok(found.map(|(session, _)| session))
}

pub fn failed(why: Error) -> io::Error {
    io::Error::other(why.to_string())
}

/// Renews the session while the client is active.
struct Beat {
    every: Duration,
    /// Time without a response from the cell after which the client must reconnect elsewhere.
    patience: Duration,
    begun: Instant,
    running: Option<JoinHandle<Result<bool, Error>>>,
    /// Start of the earliest unacknowledged renewal.
    unheard: Option<Instant>,
}

impl Beat {
    fn new(session: Session) -> Beat {
        let timeout = Duration::from_millis(session.timeout_ms.into());
        let every = Duration::from_millis(session.renew_every_ms());
        let (begun, patience) = (Instant::now(), timeout / 3);
        Beat { every, patience, begun, running: None, unheard: None }
    }

    /// Records client activity and starts a renewal if one is due.
    fn heard(&mut self, server: &Arc<Inner>, session: Session) {
        if self.running.is_some() || self.begun.elapsed() < self.every {
            return;
        }
        self.begun = Instant::now();
        self.unheard.get_or_insert(self.begun);
        let server = server.clone();
        let renewal = async move { znode::keep_alive(&server.cell, &session).await };
        self.running = Some(access::spawn(renewal));
    }

    /// Waits until the session can no longer be relied on.
    async fn lost(&mut self) {
        loop {
            let until = self.unheard.map(|since| since + self.patience);
            let late = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => pending().await,
                }
            };
            let Some(running) = &mut self.running else { return late.await };
            let renewed = tokio::select! {
                renewed = running => renewed,
                () = late => return,
            };
            self.running = None;
            match renewed {
                Ok(Ok(true)) => self.unheard = None,
                Ok(Ok(false)) => return,
                // The client's next activity triggers a retry.
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }
}

pub struct Connection<'d> {
    pub server: &'d Arc<Inner>,
    pub wire: Wire,
    pub session: Session,
    /// The client's identities.
    pub ids: Vec<AuthId>,
    pub client: Client,
    /// Name of the current read, for the audit log.
    pub operation: &'static str,
    hears: UnboundedReceiver<Told>,
    /// An event held back because it is newer than the last response.
    held: Option<Told>,
    beat: Beat,
    waiting: VecDeque<Request>,
}

/// The data needed to respond to a write request.
struct Asked {
    xid: i32,
    /// Each operation's response type and whether it is a check.
    shapes: Vec<(Shape, bool)>,
    targets: Vec<Target>,
    multi: bool,
}

/// Whether to keep the connection open.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Then {
    Go,
    End,
}

impl Connection<'_> {
    async fn run(&mut self) -> io::Result<()> {
        let mut changes = self.server.cell.changes();
        loop {
            self.check_user()?;
            self.take_messages()?;
            while !self.waiting.is_empty() {
                self.send_backlog().await?;
                self.check_user()?;
                let then = self.answer_next().await?;
                self.wire.flush().await?;
                if then == Then::End {
                    return Ok(());
                }
                self.take_messages()?;
            }
            self.hear_some(i64::MAX, KEPT_MAX)?;
            self.wire.flush().await?;
            let told = tokio::select! {
                came = self.wire.fill() => {
                    came?;
                    self.beat.heard(self.server, self.session);
                    continue;
                }
                told = self.hears.recv() => told,
                () = self.beat.lost() => return Ok(()),
                () = self.server.counts.left() => return Ok(()),
                Ok(()) = changes.changed() => continue,
            };
            let Some(told) = told else { return Ok(()) };
            self.held = Some(told);
        }
    }

    fn take_messages(&mut self) -> io::Result<()> {
        while self.waiting.len() < WAITING_MAX
            && let Some(message) = self.wire.message()?
        {
            let request = ask::read(message).map_err(|_| broken("a request is malformed"))?;
            self.server.metrics.asked(&request.ask);
            self.waiting.push_back(request);
        }
        Ok(())
    }

    /// Writes an event if the client may read its node. Fails if the session is over.
    fn tell(&mut self, told: Told) -> io::Result<()> {
        match told {
            Told::News(news, revision, acl, _room) => {
                self.check_user()?;
                if self.may_read(&news.path, &acl) {
                    answer::event(&mut self.wire.goes, &news, revision);
                }
                Ok(())
            }
            Told::Over => Err(broken("the session is over, or another connection's")),
        }
    }

    /// Writes the events up to revision `until`. Newer ones follow the next response, because a
    /// client registers a watch only when it receives the response.
    pub fn hear(&mut self, until: i64) -> io::Result<()> {
        self.hear_some(until, usize::MAX).map(drop)
    }

    /// Like [`Self::hear`], but stops when so many bytes wait to be sent. Returns whether it stopped
    /// for that reason.
    fn hear_some(&mut self, until: i64, bytes_max: usize) -> io::Result<bool> {
        while let Some(told) = self.held.take().or_else(|| self.hears.try_recv().ok()) {
            if matches!(told, Told::News(_, revision, ..) if revision > until) {
                self.held = Some(told);
                break;
            }
            self.tell(told)?;
            if self.wire.goes.len() >= bytes_max {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sends queued events in pieces, so that they are not all copied in front of the next response.
    async fn send_backlog(&mut self) -> io::Result<()> {
        let until = self.server.follow.told();
        while self.hear_some(until, KEPT_MAX)? {
            self.wire.flush().await?;
        }
        Ok(())
    }

    /// Writes all events up to `revision`, which must precede a response at that revision.
    pub async fn catch_up(&mut self, revision: i64) -> io::Result<()> {
        self.server.follow.until(revision).await;
        self.hear(revision)
    }

    /// Writes a response at the latest dispatched revision, after all events up to it.
    pub fn reply(
        &mut self,
        xid: i32,
        error: i32,
        body: impl FnOnce(&mut BytesMut),
    ) -> io::Result<()> {
        let revision = self.server.follow.told();
        self.hear(revision)?;
        answer::reply(&mut self.wire.goes, (xid, revision, error), body);
        Ok(())
    }

    /// Writes a response without a body.
    pub fn bare(&mut self, xid: i32, error: i32) -> io::Result<()> {
        self.reply(xid, error, |_| {})
    }

    /// Refuses a request that exceeds a limit. The connection stays open.
    pub fn refuse(&mut self, xid: i32, limit: Limit) -> io::Result<()> {
        limit.report();
        self.bare(xid, code::BAD_ARGUMENTS)
    }

    async fn answer_next(&mut self) -> io::Result<Then> {
        if matches!(self.waiting.front(), Some(Request { ask: Ask::Write { .. }, .. })) {
            return self.answer_writes().await;
        }
        let Some(Request { xid, ask }) = self.waiting.pop_front() else { return Ok(Then::Go) };
        self.operation = metrics::name(&ask);
        match ask {
            Ask::Ping => self.bare(xid, 0)?,
            Ask::Close => return self.close(xid).await,
            Ask::Sync { path } => {
                self.server.cell.barrier().await.map_err(failed)?;
                let revision = Tree::now(&self.server.cell).revision();
                self.catch_up(revision).await?;
                answer::reply(&mut self.wire.goes, (xid, revision, 0), |out| {
                    out.string(&path);
                });
            }
            Ask::Refused(what) => {
                self.server.refuse(what);
                // After any other error, a client would continue as if it were authenticated.
                let error = if what == "sasl" { code::AUTH_FAILED } else { code::UNIMPLEMENTED };
                self.bare(xid, error)?;
            }
            Ask::Wrong(error) => self.bare(xid, error)?,
            Ask::TooLarge(limit) => self.refuse(xid, limit)?,
            Ask::Auth { scheme, proof } => return self.authenticate(xid, &scheme, &proof).await,
            read => self.answer_read(xid, read).await?,
        }
        Ok(Then::Go)
    }

    async fn close(&mut self, xid: i32) -> io::Result<Then> {
        let revision = znode::close(&self.server.cell, &self.session).await.map_err(failed)?;
        answer::reply(&mut self.wire.goes, (xid, revision, 0), |_| {});
        Ok(Then::End)
    }

    /// Adds an identity to the connection, and to the replicated session that authorizes its
    /// writes.
    async fn authenticate(&mut self, xid: i32, scheme: &[u8], proof: &[u8]) -> io::Result<Then> {
        let shown = auth::shown(scheme, proof);
        let others =
            self.ids.iter().filter(|id| id.scheme == "digest" && Some(*id) != shown.as_ref());
        let count = others.count() + usize::from(shown.is_some());
        if let Err(limit) = AUTH_BYTES.check(proof.len()).and(AUTH_IDS.check(count)) {
            limit.report();
            self.bare(xid, code::AUTH_FAILED)?;
            return Ok(Then::End);
        }
        match shown {
            Some(id) if self.ids.contains(&id) => {}
            Some(id) => {
                self.ids.push(id);
                if !znode::identify(&self.server.cell, &self.session, &self.ids)
                    .await
                    .map_err(failed)?
                {
                    return Ok(Then::End);
                }
            }
            // The `ip` identity was added on connect.
            None if scheme == b"ip" => {}
            None => {
                self.server.refuse("addauth with another scheme than digest");
                self.bare(xid, code::AUTH_FAILED)?;
                return Ok(Then::End);
            }
        }
        self.bare(xid, 0)?;
        Ok(Then::Go)
    }

    /// Expands an operation's ACL. An invalid ACL turns it into an operation that always fails.
    fn meant(&self, (mut op, shape): (ZnodeOp, Shape)) -> (ZnodeOp, Shape) {
        let (ZnodeOp::Create(NewZnode { path, acl, .. }) | ZnodeOp::SetAcl { path, acl, .. }) =
            &mut op
        else {
            return (op, shape);
        };
        let fits = |acl: &Acl| auth::check_size(acl).map_err(Limit::report).is_ok();
        // Check the size before expanding, which takes quadratic time, and after, because `auth`
        // entries multiply.
        let meant = if fits(acl) { auth::meant(acl, &self.ids) } else { None };
        match meant.filter(fits) {
            Some(meant) => {
                *acl = meant;
                (op, shape)
            }
            None => (never(path.clone()), Shape::Never(code::INVALID_ACL)),
        }
    }

    /// Expands the ACLs of a request, unless that makes it too large.
    fn expand(&self, ops: Vec<(ZnodeOp, Shape)>) -> Result<Vec<(ZnodeOp, Shape)>, Limit> {
        let (mut expanded, mut bytes) = (Vec::with_capacity(ops.len()), 0);
        for op in ops {
            let (op, shape) = self.meant(op);
            bytes += size(&op);
            EXPANDED_BYTES.check(bytes)?;
            expanded.push((op, shape));
        }
        Ok(expanded)
    }

    /// Proposes the writes at the front of the queue as one batch.
    async fn answer_writes(&mut self) -> io::Result<Then> {
        let (mut asked, mut requests) = (Vec::new(), Vec::new());
        let (mut count, mut bytes) = (0, 0);
        while let Some(Request { ask: Ask::Write { ops, .. }, .. }) = self.waiting.front() {
            count += ops.len();
            let next = ops.iter().map(|(op, _)| size(op)).sum::<usize>();
            if !requests.is_empty() && (count > TOGETHER_MAX || bytes + next > TOGETHER_BYTES) {
                break;
            }
            let Some(Request { xid, ask: Ask::Write { ops, multi } }) = self.waiting.pop_front()
            else {
                break;
            };
            let ops = match self.expand(ops) {
                Ok(ops) => ops,
                Err(limit) if requests.is_empty() => {
                    return self.refuse(xid, limit).map(|()| Then::Go);
                }
                Err(limit) => {
                    // The requests before it are answered first.
                    self.waiting.push_front(Request { xid, ask: Ask::TooLarge(limit) });
                    break;
                }
            };
            bytes += ops.iter().map(|(op, _)| size(op)).sum::<usize>();
            let targets = ops.iter().map(|(op, _)| Target::of(op)).collect();
            let checks = |op: &ZnodeOp| matches!(op, ZnodeOp::Check { .. });
            let (shapes, ops) =
                ops.into_iter().map(|(op, shape)| ((shape, checks(&op)), op)).unzip();
            asked.push(Asked { xid, shapes, targets, multi });
            requests.push(ops);
        }
        let apart = if requests.len() > 1 { requests.clone() } else { Vec::new() };
        match self.write(requests).await? {
            Ok(answers) => self.written(&asked, &answers).await?,
            // Retry individually, so that one rejected request does not fail the others.
            Err(_) if !apart.is_empty() => {
                for (one, request) in asked.iter().zip(apart) {
                    match self.write(vec![request]).await? {
                        Ok(answers) => self.written(std::slice::from_ref(one), &answers).await?,
                        Err(error) => self.not_written(one, error)?,
                    }
                }
            }
            Err(error) => {
                for one in &asked {
                    self.not_written(one, error)?;
                }
            }
        }
        Ok(Then::Go)
    }

    /// Proposes writes. The inner error goes to the client. The outer one closes the connection,
    /// because the outcome is unknown.
    async fn write(
        &self,
        requests: Vec<Vec<ZnodeOp>>,
    ) -> io::Result<Result<Vec<synod_mvcc::ZnodeAnswer>, i32>> {
        match znode::write(&self.server.cell, &self.session, requests).await {
            Ok(answers) => Ok(Ok(answers)),
            Err(why) => match why.kind() {
                Kind::PermissionDenied | Kind::Unauthenticated => Ok(Err(code::NO_AUTH)),
                Kind::ResourceExhausted => Ok(Err(code::SYSTEM)),
                // Larger than the server's request limit.
                Kind::InvalidArgument => Ok(Err(code::BAD_ARGUMENTS)),
                _ => Err(failed(why)),
            },
        }
    }

    /// Answers a request that was refused as a whole.
    fn not_written(&mut self, asked: &Asked, error: i32) -> io::Result<()> {
        if error == code::NO_AUTH {
            self.audit_write(&asked.targets, ResourcePolicy::Abstains);
        }
        self.bare(asked.xid, error)
    }

    async fn written(
        &mut self,
        asked: &[Asked],
        answers: &[synod_mvcc::ZnodeAnswer],
    ) -> io::Result<()> {
        for (Asked { xid, shapes, targets, multi }, answer) in asked.iter().zip(answers) {
            if let Err((culprit, ZnodeError::NoAuth)) = &answer.done
                && let Some(target) = targets.get(*culprit)
            {
                self.audit_write(std::slice::from_ref(target), ResourcePolicy::Denies);
            }
            self.catch_up(answer.revision).await?;
            answer::written(&mut self.wire.goes, *xid, answer, shapes, *multi);
        }
        Ok(())
    }
}

/// Returns an operation's approximate encoded size.
fn size(op: &ZnodeOp) -> usize {
    let of_data = |data: &Option<Bytes>| data.as_ref().map_or(0, Bytes::len);
    let (path, more) = match op {
        ZnodeOp::Create(new) => (&new.path, of_data(&new.data) + auth::acl_bytes(&new.acl)),
        ZnodeOp::Set { path, data, .. } => (path, of_data(data)),
        ZnodeOp::SetAcl { path, acl, .. } => (path, auth::acl_bytes(acl)),
        ZnodeOp::Delete { path, .. } | ZnodeOp::Check { path, .. } | ZnodeOp::Clear { path } => {
            (path, 0)
        }
    };
    path.len() + more + 16
}
