//! One client connection: its session, its requests in order, and its watch events. Reads are in
//! [`crate::reads`].

use crate::auth;
use crate::budget::Limit;
use crate::dispatcher::Notification;
use crate::four_letter;
use crate::jute::JuteWrite;
use crate::metrics;
use crate::permissions::{self, AuditTarget};
use crate::problems::ClientProblem;
use crate::request::{self, ConnectRequest, Operation, Request, ResultShape, code, failing_op};
use crate::response;
use crate::sasl::Challenge;
use crate::server::ServerState;
use crate::traffic::Meter;
use crate::watches::ConnectionId;
use bytes::{Buf, Bytes, BytesMut};
use std::collections::VecDeque;
use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use synod_kv_services::access::ResourcePolicy;
use synod_kv_services::znode::{self, Session, TreeView};
use synod_kv_services::{Error, ErrorCode, access};
use synod_kv_state::{Acl, AuthId, NewZnode, ZnodeError, ZnodeOp};
use synod_tls::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

/// Limits on the operations and bytes of pipelined writes batched into one proposal.
const MAX_BATCH_OPS: usize = 1_000;
const MAX_BATCH_BYTES: usize = 1 << 20;
/// Minimum read buffer size.
const READ_BUFFER_BYTES: usize = 16 << 10;
/// Maximum output buffer capacity retained between responses.
const MAX_RETAINED_BYTES: usize = 64 << 10;
/// Maximum parsed requests queued per connection.
const MAX_QUEUED_REQUESTS: usize = 1_000;

pub fn protocol_error(err: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, err)
}

/// A connection's socket and buffers.
pub struct Transport {
    stream: Stream,
    input: BytesMut,
    pub output: BytesMut,
    /// Held from before a large response is built until it is sent.
    pub large_response: Option<OwnedSemaphorePermit>,
    message_bytes_max: usize,
    io_timeout: Duration,
    meter: Meter,
}

impl Transport {
    /// Reads more input. Cancel-safe.
    async fn fill(&mut self) -> io::Result<()> {
        self.input.reserve(READ_BUFFER_BYTES);
        match self.stream.read_buf(&mut self.input).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    /// Returns the next complete message, if buffered.
    fn next_message(&mut self) -> io::Result<Option<Bytes>> {
        let Some(head) = self.input.first_chunk::<4>() else { return Ok(None) };
        let length = u32::from_be_bytes(*head) as usize;
        if length > self.message_bytes_max {
            return Err(protocol_error("a message is longer than jute.maxbuffer"));
        }
        if self.input.len() < 4 + length {
            self.input.reserve(4 + length - self.input.len());
            return Ok(None);
        }
        self.input.advance(4);
        self.meter.on_request();
        Ok(Some(self.input.split_to(length).freeze()))
    }

    async fn flush(&mut self) -> io::Result<()> {
        if !self.output.is_empty() {
            self.meter.on_output(&self.output);
            timeout(self.io_timeout, self.stream.write_all(&self.output)).await??;
            self.output.clear();
            if self.output.capacity() > MAX_RETAINED_BYTES {
                self.output = BytesMut::new();
            }
            timeout(self.io_timeout, self.stream.flush()).await??;
        }
        self.large_response = None;
        Ok(())
    }
}

/// Serves a connection on behalf of the current task's caller, whose certificate has `subject`.
pub async fn serve(
    server: &Arc<ServerState>,
    stream: Stream,
    address: SocketAddr,
    subject: Option<&str>,
) -> io::Result<()> {
    let message_bytes = server.limits.message_bytes;
    let io_timeout = server.limits.io_timeout;
    let input = BytesMut::new();
    let output = BytesMut::new();
    let large_response = None;
    let meter = server.traffic.track(address);
    let mut wire = Transport {
        stream,
        input,
        output,
        large_response,
        message_bytes_max: message_bytes,
        io_timeout,
        meter,
    };
    let Some(connect) = timeout(io_timeout, read_first_message(server, &mut wire)).await?? else {
        return Ok(());
    };
    let connect = request::parse_connect(connect)
        .map_err(|_| protocol_error("the client's connect request is malformed"))?;
    let ids = initial_ids(server, subject);
    let Some(session) = establish_session(server, &mut wire, &connect, &ids).await? else {
        return Ok(());
    };
    let (client, events) = server.dispatcher.register(session);
    let heartbeat = Heartbeat::new(session);
    let queued = VecDeque::new();
    let deferred = None;
    let operation = "connect";
    let mut connection = Connection {
        server,
        wire,
        session,
        ids,
        client,
        operation,
        events,
        deferred,
        heartbeat,
        queued,
        challenge: None,
    };
    let served = match znode::owns_session(&server.cell, &session) {
        Ok(true) => connection.run().await,
        // Another connection took over the session before this one was registered.
        _ => Ok(()),
    };
    server.dispatcher.unregister(client);
    served
}

/// Reads the first message. Returns `None` if the caller may not have a session, or after answering
/// a four-letter command, which needs no user.
async fn read_first_message(
    server: &ServerState,
    wire: &mut Transport,
) -> io::Result<Option<Bytes>> {
    let head = loop {
        match wire.input.first_chunk::<4>().copied() {
            Some(head) => break head,
            None => wire.fill().await?,
        }
    };
    if four_letter::is_command(head) {
        let response = four_letter::respond(server, head).await;
        wire.stream.write_all(response.as_bytes()).await?;
        wire.stream.shutdown().await?;
        return Ok(None);
    }
    if !permissions::admit(&server.cell.users()) {
        server.problems.record_for_caller(ClientProblem::Unauthenticated);
        return Ok(None);
    }
    loop {
        if let Some(connect) = wire.next_message()? {
            return Ok(Some(connect));
        }
        wire.fill().await?;
    }
}

/// Returns the caller's initial identities, before any `addauth`.
fn initial_ids(server: &ServerState, subject: Option<&str>) -> Vec<AuthId> {
    let mut ids: Vec<AuthId> =
        access::current_address().map(auth::ip_identity).into_iter().collect();
    ids.extend(subject.map(auth::x509_identity));
    if access::is_root(&server.cell.users()) {
        ids.push(AuthId::SUPER);
    }
    ids
}

/// Opens or resumes a session and sends the connect response. Returns `None` if the client gets no
/// session here.
async fn establish_session(
    server: &ServerState,
    wire: &mut Transport,
    connect: &ConnectRequest,
    ids: &[AuthId],
) -> io::Result<Option<Session>> {
    let cell = &server.cell;
    if connect.last_zxid > TreeView::current(cell).revision() {
        cell.barrier().await.map_err(to_io_error)?;
        let revision = TreeView::current(cell).revision();
        if connect.last_zxid > revision {
            // Like ZooKeeper, close without a response so that the client tries another server.
            tracing::warn!(
                revision,
                "a ZooKeeper client has seen a zxid that is ahead of this cluster"
            );
            return Ok(None);
        }
    }
    let (min_ms, max_ms) = server.limits.timeout_ms;
    let found = if connect.session == 0 {
        let requested_ms = connect.timeout_ms.max(0) as u32;
        let opened = znode::open(cell, requested_ms.clamp(min_ms, max_ms), ids).await;
        match &opened {
            Ok(_) => server.problems.clear_session_failure(),
            Err(err) => {
                server.metrics.no_session.inc();
                server.problems.record_session_failure(err);
            }
        }
        Some(opened.map_err(to_io_error)?)
    } else {
        let password = connect.password[..].try_into().unwrap_or_default();
        let resumed =
            znode::resume(cell, connect.session, &password, ids).await.map_err(to_io_error)?;
        if resumed.is_none() {
            server.metrics.expired.inc();
            server.problems.record_for_caller(ClientProblem::Expired);
        }
        resumed.map(|session| (session, password))
    };
    let session_info = found.map(|(session, password)| (session.id, session.timeout_ms, password));
    response::write_connect(&mut wire.output, session_info, connect.has_read_only);
    wire.flush().await?;
    wire.meter.on_answered(0);
    Ok(found.map(|(session, _)| session))
}

pub fn to_io_error(err: Error) -> io::Error {
    io::Error::other(err.to_string())
}

/// Renews the session while the client is active.
struct Heartbeat {
    interval: Duration,
    /// Time without a response from the cell after which the client must reconnect elsewhere.
    timeout: Duration,
    last_renewal: Instant,
    in_flight: Option<JoinHandle<Result<bool, Error>>>,
    /// Start of the earliest unacknowledged renewal.
    unacked_since: Option<Instant>,
}

impl Heartbeat {
    fn new(session: Session) -> Heartbeat {
        let timeout = Duration::from_millis(session.timeout_ms.into());
        let interval = Duration::from_millis(session.renew_interval_ms());
        let last_renewal = Instant::now();
        let renewal_interval = timeout / 3;
        Heartbeat {
            interval,
            timeout: renewal_interval,
            last_renewal,
            in_flight: None,
            unacked_since: None,
        }
    }

    /// Records client activity and starts a renewal if one is due.
    fn on_activity(&mut self, server: &Arc<ServerState>, session: Session) {
        if self.in_flight.is_some() || self.last_renewal.elapsed() < self.interval {
            return;
        }
        self.last_renewal = Instant::now();
        self.unacked_since.get_or_insert(self.last_renewal);
        let server = server.clone();
        let renewal = async move { znode::keep_alive(&server.cell, &session).await };
        self.in_flight = Some(access::spawn(renewal));
    }

    /// Waits until the session can no longer be relied on.
    async fn wait_until_lost(&mut self) {
        loop {
            let until = self.unacked_since.map(|since| since + self.timeout);
            let timeout = async {
                match until {
                    Some(until) => sleep_until(until).await,
                    None => pending().await,
                }
            };
            let Some(running) = &mut self.in_flight else { return timeout.await };
            let renewed = tokio::select! {
                renewed = running => renewed,
                () = timeout => return,
            };
            self.in_flight = None;
            match renewed {
                Ok(Ok(true)) => self.unacked_since = None,
                Ok(Ok(false)) => return,
                // The client's next activity triggers a retry.
                Ok(Err(_)) | Err(_) => {}
            }
        }
    }
}

pub struct Connection<'d> {
    pub server: &'d Arc<ServerState>,
    pub wire: Transport,
    pub session: Session,
    /// The client's identities.
    pub ids: Vec<AuthId>,
    pub client: ConnectionId,
    /// Name of the current read, for the audit log.
    pub operation: &'static str,
    events: UnboundedReceiver<Notification>,
    /// An event held back because it is newer than the last response.
    deferred: Option<Notification>,
    heartbeat: Heartbeat,
    pub queued: VecDeque<Request>,
    /// The SASL challenge that the client has yet to answer.
    pub challenge: Option<Challenge>,
}

/// The data needed to respond to a write request.
struct PendingWrite {
    xid: i32,
    /// Each operation's response type and whether it is a check.
    shapes: Vec<(ResultShape, bool)>,
    targets: Vec<AuditTarget>,
    multi: bool,
}

/// Whether to keep the connection open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum NextStep {
    Continue,
    Close,
}

impl Connection<'_> {
    async fn run(&mut self) -> io::Result<()> {
        let mut changes = self.server.cell.changes();
        let mut drain = self.server.counts.on_drain();
        loop {
            self.check_user()?;
            self.parse_requests()?;
            while !self.queued.is_empty() {
                self.send_backlog().await?;
                self.check_user()?;
                let next = self.handle_next().await?;
                self.wire.flush().await?;
                self.wire.meter.on_answered(self.queued.len());
                if next == NextStep::Close {
                    return Ok(());
                }
                self.parse_requests()?;
            }
            self.write_events_bounded(i64::MAX, MAX_RETAINED_BYTES)?;
            self.wire.flush().await?;
            let notification = tokio::select! {
                came = self.wire.fill() => {
                    came?;
                    self.heartbeat.on_activity(self.server, self.session);
                    continue;
                }
                notification = self.events.recv() => notification,
                () = self.heartbeat.wait_until_lost() => return Ok(()),
                () = &mut drain => return Ok(()),
                Ok(()) = changes.changed() => continue,
            };
            let Some(notification) = notification else { return Ok(()) };
            self.deferred = Some(notification);
        }
    }

    fn parse_requests(&mut self) -> io::Result<()> {
        while self.queued.len() < MAX_QUEUED_REQUESTS
            && let Some(message) = self.wire.next_message()?
        {
            let request =
                request::parse(message).map_err(|_| protocol_error("a request is malformed"))?;
            self.server.metrics.record_request(&request.operation);
            self.queued.push_back(request);
        }
        Ok(())
    }

    /// Writes an event if the client may read its node. Fails if the session is over.
    fn write_notification(&mut self, notification: Notification) -> io::Result<()> {
        match notification {
            Notification::Event(watch_event, revision, acl, _room) => {
                self.check_user()?;
                if self.may_read(&watch_event.path, &acl) {
                    response::write_event(&mut self.wire.output, &watch_event, revision);
                }
                Ok(())
            }
            Notification::Close => {
                Err(protocol_error("the session has expired or moved to another connection"))
            }
        }
    }

    /// Writes the events up to revision `until`. Newer ones follow the next response, because a
    /// client registers a watch only when it receives the response.
    pub fn write_events(&mut self, until: i64) -> io::Result<()> {
        self.write_events_bounded(until, usize::MAX).map(drop)
    }

    /// Like [`Self::write_events`], but stops once the given number of bytes is queued. Returns
    /// whether it stopped for that reason.
    fn write_events_bounded(&mut self, until: i64, bytes_max: usize) -> io::Result<bool> {
        while let Some(notification) = self.deferred.take().or_else(|| self.events.try_recv().ok())
        {
            if matches!(notification, Notification::Event(_, revision, ..) if revision > until) {
                self.deferred = Some(notification);
                break;
            }
            self.write_notification(notification)?;
            if self.wire.output.len() >= bytes_max {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Sends queued events in pieces, so that they are not all copied in front of the next response.
    async fn send_backlog(&mut self) -> io::Result<()> {
        let until = self.server.dispatcher.dispatched_revision();
        while self.write_events_bounded(until, MAX_RETAINED_BYTES)? {
            self.wire.flush().await?;
        }
        Ok(())
    }

    /// Writes all events up to `revision`, which must precede a response at that revision.
    pub async fn catch_up(&mut self, revision: i64) -> io::Result<()> {
        self.server.dispatcher.wait_for(revision).await;
        self.write_events(revision)
    }

    /// Writes a response at the latest dispatched revision, after all events up to it.
    pub fn reply(
        &mut self,
        xid: i32,
        error: i32,
        body: impl FnOnce(&mut BytesMut),
    ) -> io::Result<()> {
        let revision = self.server.dispatcher.dispatched_revision();
        self.write_events(revision)?;
        response::write_reply(&mut self.wire.output, (xid, revision, error), body);
        Ok(())
    }

    /// Writes a response without a body.
    pub fn reply_empty(&mut self, xid: i32, error: i32) -> io::Result<()> {
        self.reply(xid, error, |_| {})
    }

    /// Refuses a request that exceeds a limit. The connection stays open.
    pub fn reject_over_limit(&mut self, xid: i32, limit: Limit) -> io::Result<()> {
        limit.report();
        self.reply_empty(xid, code::BAD_ARGUMENTS)
    }

    async fn handle_next(&mut self) -> io::Result<NextStep> {
        if self.refuse_without_sasl()? {
            return Ok(NextStep::Close);
        }
        if matches!(self.queued.front(), Some(Request { operation: Operation::Write { .. }, .. })) {
            return self.handle_writes().await;
        }
        let Some(Request { xid, operation }) = self.queued.pop_front() else {
            return Ok(NextStep::Continue);
        };
        self.operation = metrics::operation_name(&operation);
        match operation {
            Operation::Ping => self.reply_empty(xid, 0)?,
            Operation::Close => return self.close(xid).await,
            Operation::Sync { path } => {
                self.server.cell.barrier().await.map_err(to_io_error)?;
                let revision = TreeView::current(&self.server.cell).revision();
                self.catch_up(revision).await?;
                response::write_reply(&mut self.wire.output, (xid, revision, 0), |out| {
                    out.string(&path);
                });
            }
            Operation::Unsupported(feature) => {
                self.server.record_unsupported(feature);
                self.reply_empty(xid, code::UNIMPLEMENTED)?;
            }
            Operation::Invalid(error) => self.reply_empty(xid, error)?,
            Operation::TooLarge(limit) => self.reject_over_limit(xid, limit)?,
            Operation::Auth { scheme, credentials } => {
                return self.add_auth(xid, &scheme, &credentials).await;
            }
            Operation::Sasl(token) => return self.sasl_step(xid, &token).await,
            read => self.handle_read(xid, read).await?,
        }
        Ok(NextStep::Continue)
    }

    async fn close(&mut self, xid: i32) -> io::Result<NextStep> {
        let revision = znode::close(&self.server.cell, &self.session).await.map_err(to_io_error)?;
        response::write_reply(&mut self.wire.output, (xid, revision, 0), |_| {});
        Ok(NextStep::Close)
    }

    /// Expands an operation's ACL. An invalid ACL turns it into an operation that always fails.
    fn expand_op(&self, (mut op, shape): (ZnodeOp, ResultShape)) -> (ZnodeOp, ResultShape) {
        let (ZnodeOp::Create(NewZnode { path, acl, .. }) | ZnodeOp::SetAcl { path, acl, .. }) =
            &mut op
        else {
            return (op, shape);
        };
        let is_within_limit = |acl: &Acl| auth::check_size(acl).map_err(Limit::report).is_ok();
        // Check the size before expanding, which takes quadratic time, and after, because `auth`
        // entries multiply.
        let expanded = if is_within_limit(acl) { auth::expand_acl(acl, &self.ids) } else { None };
        match expanded.filter(is_within_limit) {
            Some(expanded) => {
                *acl = expanded;
                (op, shape)
            }
            None => (failing_op(path.clone()), ResultShape::Invalid(code::INVALID_ACL)),
        }
    }

    /// Expands the ACLs of a request, unless that makes it too large.
    fn expand(
        &self,
        ops: Vec<(ZnodeOp, ResultShape)>,
    ) -> Result<Vec<(ZnodeOp, ResultShape)>, Limit> {
        let mut expanded = Vec::with_capacity(ops.len());
        let mut bytes = 0;
        for op in ops {
            let (op, shape) = self.expand_op(op);
            bytes += op_size(&op);
            self.server.limits.expanded_bytes().check(bytes)?;
            expanded.push((op, shape));
        }
        Ok(expanded)
    }

    /// Proposes the writes at the front of the queue as one batch.
    async fn handle_writes(&mut self) -> io::Result<NextStep> {
        let mut pending_writes = Vec::new();
        let mut requests = Vec::new();
        let mut count = 0;
        let mut bytes = 0;
        while let Some(Request { operation: Operation::Write { ops, .. }, .. }) =
            self.queued.front()
        {
            count += ops.len();
            let request_bytes = ops.iter().map(|(op, _)| op_size(op)).sum::<usize>();
            if !requests.is_empty()
                && (count > MAX_BATCH_OPS || bytes + request_bytes > MAX_BATCH_BYTES)
            {
                break;
            }
            let Some(Request { xid, operation: Operation::Write { ops, multi } }) =
                self.queued.pop_front()
            else {
                break;
            };
            let ops = match self.expand(ops) {
                Ok(ops) => ops,
                Err(limit) if requests.is_empty() => {
                    return self.reject_over_limit(xid, limit).map(|()| NextStep::Continue);
                }
                Err(limit) => {
                    // Requeue it, so that the earlier requests are answered first.
                    self.queued.push_front(Request { xid, operation: Operation::TooLarge(limit) });
                    break;
                }
            };
            bytes += ops.iter().map(|(op, _)| op_size(op)).sum::<usize>();
            let targets = ops.iter().map(|(op, _)| AuditTarget::from_op(op)).collect();
            let is_check = |op: &ZnodeOp| matches!(op, ZnodeOp::Check { .. });
            let (shapes, ops) =
                ops.into_iter().map(|(op, shape)| ((shape, is_check(&op)), op)).unzip();
            pending_writes.push(PendingWrite { xid, shapes, targets, multi });
            requests.push(ops);
        }
        let unbatched = if requests.len() > 1 { requests.clone() } else { Vec::new() };
        match self.write(requests).await? {
            Ok(answers) => self.reply_writes(&pending_writes, &answers).await?,
            // Retry individually, so that one rejected request does not fail the others.
            Err(_) if !unbatched.is_empty() => {
                for (pending, request) in pending_writes.iter().zip(unbatched) {
                    match self.write(vec![request]).await? {
                        Ok(answers) => {
                            self.reply_writes(std::slice::from_ref(pending), &answers).await?
                        }
                        Err(error) => self.reply_write_error(pending, error)?,
                    }
                }
            }
            Err(error) => {
                for pending in &pending_writes {
                    self.reply_write_error(pending, error)?;
                }
            }
        }
        Ok(NextStep::Continue)
    }

    /// Proposes writes. The inner error goes to the client. The outer one closes the connection,
    /// because the outcome is unknown.
    async fn write(
        &self,
        requests: Vec<Vec<ZnodeOp>>,
    ) -> io::Result<Result<Vec<synod_kv_state::ZnodeResponse>, i32>> {
        match znode::write(&self.server.cell, &self.session, requests).await {
            Ok(answers) => Ok(Ok(answers)),
            Err(err) => match err.kind() {
                ErrorCode::PermissionDenied | ErrorCode::Unauthenticated => Ok(Err(code::NO_AUTH)),
                ErrorCode::ResourceExhausted => Ok(Err(code::SYSTEM)),
                // Larger than the server's request limit.
                ErrorCode::InvalidArgument => Ok(Err(code::BAD_ARGUMENTS)),
                _ => Err(to_io_error(err)),
            },
        }
    }

    /// Answers a request that was refused as a whole.
    fn reply_write_error(&mut self, pending: &PendingWrite, error: i32) -> io::Result<()> {
        if error == code::NO_AUTH {
            self.audit_write(&pending.targets, ResourcePolicy::Abstains);
        }
        self.reply_empty(pending.xid, error)
    }

    async fn reply_writes(
        &mut self,
        pending_writes: &[PendingWrite],
        answers: &[synod_kv_state::ZnodeResponse],
    ) -> io::Result<()> {
        for (PendingWrite { xid, shapes, targets, multi }, answer) in
            pending_writes.iter().zip(answers)
        {
            if let Err((failed_index, ZnodeError::NoAuth)) = &answer.result
                && let Some(target) = targets.get(*failed_index)
            {
                self.audit_write(std::slice::from_ref(target), ResourcePolicy::Denies);
            }
            self.catch_up(answer.revision).await?;
            response::write_results(&mut self.wire.output, *xid, answer, shapes, *multi);
        }
        Ok(())
    }
}

/// Returns an operation's approximate encoded size.
fn op_size(op: &ZnodeOp) -> usize {
    let data_len = |data: &Option<Bytes>| data.as_ref().map_or(0, Bytes::len);
    let (path, extra_bytes) = match op {
        ZnodeOp::Create(new) => (&new.path, data_len(&new.data) + auth::acl_bytes(&new.acl)),
        ZnodeOp::Set { path, data, .. } => (path, data_len(data)),
        ZnodeOp::SetAcl { path, acl, .. } => (path, auth::acl_bytes(acl)),
        ZnodeOp::Delete { path, .. }
        | ZnodeOp::Check { path, .. }
        | ZnodeOp::DeleteContainer { path } => (path, 0),
    };
    path.len() + extra_bytes + 16
}
