//! Serves calls over HTTP.

use crate::agent::{Agent, peer_address};
use crate::blocking::Query;
use crate::catalog::filter::Filter;
use crate::catalog::query::{self, AgentView, Reader, View as CatalogView};
use crate::catalog::store::CatalogCache;
use crate::catalog::{Catalog, Node};
use crate::error::{Error, Result};
use crate::kv::KvOp;
use crate::kv_store::{Store, size};
use crate::layout;
use crate::metrics::Metrics;
use crate::overview::overview;
use crate::permissions::{Client, stored_range};
use crate::request::{self, Call, DATACENTER, ReadOptions, SessionFilter, View};
use crate::response::{self, Response, ok};
use crate::session::{self, SessionRecord};
use bytes::Bytes;
use http::{HeaderValue, StatusCode};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use synod_http::{
    Api, BadCredentials, Body, BodyError, Caller, IdleTime, Principal, Rejection, Request,
    RequiredAccess, Resource, ResponseFuture, ServerStats, drain_body, read_body, record_use,
    respond, timed_use,
};
use synod_kv_coordination::keys_of_service;
use synod_kv_services::access::{run_as, spawn_as_member};
use synod_kv_services::{ErrorCode, Keyspace};
use synod_metrics::MetricsPage;

/// The Consul version that the agent reports. Nomad refuses older versions, and with newer ones
/// clients expect features that Synod lacks.
const CONSUL_VERSION: &str = "1.8.0";
/// The maximum number of distinct unsupported features that are logged.
const LOGGED_FEATURES_MAX: usize = 100;

/// Consul's HTTP API on one node. Cheap to clone.
#[derive(Clone)]
pub struct ConsulApi(Arc<Inner>);

struct Inner {
    agent: Arc<Agent>,
    connections: Arc<ServerStats>,
    logged_features: Mutex<BTreeSet<String>>,
    welcomes_guests: fn(&Keyspace) -> bool,
}

/// Returns the access that a request requires before its keys are known. As in Consul, the status
/// endpoints are public.
pub fn required_access(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        "/v1/status/leader" | "/v1/status/peers" => RequiredAccess::Public,
        _ => RequiredAccess::User,
    }
}

impl ConsulApi {
    /// Creates the API of the node with this name. Blocking queries return when `connections` begin
    /// to drain. While `welcomes_guests`, the guests of a local cluster may register services.
    pub fn new(
        keyspace: Keyspace,
        node: String,
        connections: Arc<ServerStats>,
        welcomes_guests: fn(&Keyspace) -> bool,
    ) -> ConsulApi {
        let store =
            Store { keyspace, metrics: Metrics::default(), catalog: CatalogCache::default() };
        let agent = Arc::new(Agent::new(store, node));
        ConsulApi(Arc::new(Inner {
            agent,
            connections,
            logged_features: Mutex::default(),
            welcomes_guests,
        }))
    }

    /// Spawns the background work for sessions and checks. A node that serves the API must call this.
    pub fn start(&self) {
        let reaper = self.0.agent.clone();
        let renewer = self.0.agent.clone();
        spawn_as_member(async move { reaper.store.reap_sessions().await });
        spawn_as_member(async move { renewer.store.renew_node_leases().await });
        spawn_as_member(self.0.agent.clone().run());
    }

    pub fn write_metrics(&self, page: &mut MetricsPage) {
        let store = self.0.store();
        let unregistered = Node::default();
        let catalog = store.catalog.current();
        store.metrics.write_to(page, catalog.node(&self.0.agent.name).unwrap_or(&unregistered));
    }

    /// Serves the console's summary of the catalog to a caller who may read all services.
    pub async fn overview(self, caller: Caller) -> http::Response<Body> {
        let method = "/synod/consul".to_owned();
        let client = self.0.client(caller, method);
        let result = run_as(Principal::Member, self.0.overview(&client)).await;
        result.unwrap_or_else(|reason| response::text(reason.status(), reason.to_string()))
    }
}

impl Api for ConsulApi {
    fn handle(&self, request: Request, caller: Caller) -> ResponseFuture {
        let inner = self.0.clone();
        Box::pin(run_as(Principal::Member, async move { inner.serve(request, caller).await }))
    }

    fn reject(&self, request: &Request, reason: &Rejection) -> Response {
        let mut response = match reason.0 {
            ErrorCode::ResourceExhausted => reason.to_response(),
            _ => response::text(StatusCode::FORBIDDEN, format!("Permission denied: {}", reason.1)),
        };
        let has_token = request::token(request.uri(), request.headers()).is_some();
        if has_token && reason.0 != ErrorCode::PermissionDenied {
            response.extensions_mut().insert(BadCredentials);
        }
        self.0.store().metrics.record_request("other", response.status().as_u16());
        response
    }
}

impl Inner {
    fn store(&self) -> &Store {
        &self.agent.store
    }

    async fn overview(&self, client: &Client) -> Result<Response> {
        let keyspace = &self.store().keyspace;
        client.permit_read(&keyspace.users(), &keys_of_service(""))?;
        let catalog = self.store().load_catalog().await?;
        Ok(keyspace.run_sized((catalog.size(), 0), move || ok(&overview(&catalog))).await?)
    }

    async fn serve(&self, request: Request, caller: Caller) -> Response {
        let call = request::parse_call(request.method().as_str(), request.uri());
        let name = call.as_ref().map_or("other", Call::name);
        let result = match call {
            Ok(call) => self.read_and_run(call, request, caller).await,
            Err(reason) => {
                drain_body(request.into_body()).await;
                Err(reason)
            }
        };
        let response = result.unwrap_or_else(|reason| {
            if let Error::NotImplemented(feature) = &reason {
                self.log_unsupported(feature);
            }
            response::text(reason.status(), reason.to_string())
        });
        self.store().metrics.record_request(name, response.status().as_u16());
        response
    }

    fn log_unsupported(&self, feature: &str) {
        let mut logged = self.logged_features.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.len() < LOGGED_FEATURES_MAX && logged.insert(feature.to_owned()) {
            tracing::warn!(key = feature, "a client requested an unsupported part of Consul's API");
        }
    }

    fn client(&self, caller: Caller, method: String) -> Client {
        let is_welcome_guest =
            caller.identity == Principal::Guest && (self.welcomes_guests)(&self.store().keyspace);
        Client {
            principal: caller.identity,
            address: caller.address.ip(),
            method,
            is_welcome_guest,
        }
    }

    async fn read_and_run(&self, call: Call, request: Request, caller: Caller) -> Result<Response> {
        let body = match read_body(request.into_body(), call.body_bytes_max()).await {
            Ok(body) => body,
            Err(BodyError::TooLarge(max)) => return Err(Error::TooLarge("the body", max, "bytes")),
            Err(reason) => return Ok(reason.into()),
        };
        let method = format!("Consul/{}", call.name());
        let client = self.client(caller, method);
        self.run(&client, call, body).await
    }

    async fn run(&self, client: &Client, call: Call, body: Bytes) -> Result<Response> {
        let store = self.store();
        match call {
            Call::Read(key, view, options) => {
                // The duration of a blocking query says nothing about the key.
                record_use(Resource::Key, key.as_bytes(), "read", Duration::ZERO);
                self.read_keys(client, key, view, options).await
            }
            Call::Write(op) => {
                let ops = [KvOp { value: body, ..op }];
                let writing = store.execute(client, &ops, false);
                response::write_outcome(
                    timed_use(Resource::Key, ops[0].key.as_bytes(), "write", writing).await?,
                )
            }
            Call::Txn(options) => {
                let ops = request::parse_txn(&body)?;
                let outcome = store.execute(client, &ops, options.is_stale).await?;
                let bytes: usize = outcome.results.iter().map(|entry| entry.value.len()).sum();
                let sizes = (outcome.results.len(), bytes);
                let render = move || response::txn_outcome(&outcome);
                let response = store.keyspace.run_sized(sizes, render).await?;
                Ok(self.with_meta(response, store.state().revision() as u64, Duration::ZERO))
            }
            Call::CreateSession => {
                let record = SessionRecord::parse(&body, &self.agent.name)?;
                let in_catalog = record.node != self.agent.name || record.checks().count() > 0;
                if in_catalog {
                    self.agent.activate().await;
                }
                let id = store.create_session(client, record, in_catalog).await?;
                Ok(ok(&json!({"ID": id})))
            }
            Call::RenewSession(id) => {
                let session = store.renew_session(client, &id).await?;
                Ok(response::sessions(&[session]))
            }
            Call::DestroySession(id) => {
                store.destroy_session(client, &id).await?;
                Ok(ok(&json!(true)))
            }
            Call::ReadSessions(filter, options) => {
                self.read_sessions(client, filter, options).await
            }
            Call::Leader => {
                let (state, leader) = (store.state(), store.keyspace.handle().leader());
                let leader = leader.and_then(|id| state.members().get(&id));
                Ok(ok(&json!(leader.map(peer_address).unwrap_or_default())))
            }
            Call::Peers => {
                let state = store.state();
                Ok(ok(&state.members().values().map(peer_address).collect::<Value>()))
            }
            Call::AgentSelf => Ok(ok(&self.describe_agent())),
            Call::ReadCatalog(query, options) => self.read_catalog(client, query, options).await,
            Call::WriteCatalog(write) => {
                let change = write.with_body(&body)?;
                self.agent.apply(client, &change).await?;
                // Catalog endpoints return `true`; agent endpoints return an empty body.
                let is_catalog = change.node().is_some();
                Ok(if is_catalog { ok(&json!(true)) } else { Response::new(Body::empty()) })
            }
        }
    }

    async fn read_catalog(
        &self,
        client: &Client,
        query: query::Query,
        mut options: ReadOptions,
    ) -> Result<Response> {
        let filter = Filter::parse(&query.filter)?;
        let has_hash = matches!(query.view, CatalogView::Agent(AgentView::Service(_)));
        let hash = if has_hash { query.hash.clone() } else { String::new() };
        if matches!(query.view, CatalogView::Agent(_) | CatalogView::Datacenters) {
            // The agent answers these locally, without blocking.
            (options.is_stale, options.index) = (true, 0);
        }
        if query.view != CatalogView::Datacenters {
            self.agent.activate().await;
        }
        let content_type =
            if query.as_text { "text/plain; charset=utf-8" } else { "application/json" };
        let agent = self.agent.clone();
        let client = client.clone();
        let answer = Arc::new(move |catalog: &Catalog| -> Result<query::Answer> {
            // Permissions may change while the query waits.
            let users = agent.store.keyspace.users();
            client.permit_user(&users)?;
            let may_read = |service: &str| client.can_see_service(&users, service);
            let reader = Reader { datacenter: DATACENTER, agent: &agent.name, may_read: &may_read };
            query::answer(catalog, &query, &filter, &reader)
        });
        let (answer, waited) =
            self.store().query_catalog((options, hash.as_str()), &self.connections, answer).await?;
        let mut response = respond(answer.status, content_type, answer.body);
        if has_hash && let Ok(hash) = HeaderValue::try_from(answer.hash) {
            response.headers_mut().insert("x-consul-contenthash", hash);
        }
        Ok(self.with_meta(response, answer.index, waited))
    }

    async fn read_keys(
        &self,
        client: &Client,
        key: String,
        view: View,
        options: ReadOptions,
    ) -> Result<Response> {
        let keyspace = &self.store().keyspace;
        let query = Query {
            range: stored_range(&key, matches!(view, View::Tree | View::Keys(_))),
            keys_only: matches!(view, View::Keys(_)),
            deletion_marker: layout::key_deletion_marker(),
            options,
        };
        client.permit_read(&keyspace.users(), &query.range)?;
        let listing = self.store().query(&query, &self.connections).await?;
        // The permission may have been revoked in the meantime.
        client.permit_read(&keyspace.users(), &query.range)?;
        let pairs = listing.pairs;
        let sizes = (pairs.len(), size(&pairs));
        let render = move || response::entries(&key, &view, &pairs);
        let response = keyspace.run_sized(sizes, render).await??;
        Ok(self.with_meta(response, listing.index, listing.waited))
    }

    async fn read_sessions(
        &self,
        client: &Client,
        filter: SessionFilter,
        options: ReadOptions,
    ) -> Result<Response> {
        let range = match &filter {
            SessionFilter::Id(id) if layout::is_session_id(id) => layout::session_range(id),
            SessionFilter::Id(_) => return Err(Error::BadRequest("Invalid session ID".into())),
            SessionFilter::All | SessionFilter::Node(_) => layout::all_sessions(),
        };
        let deletion_marker = layout::session_deletion_marker();
        let query = Query { range, keys_only: false, deletion_marker, options };
        let listing = self.store().query(&query, &self.connections).await?;
        let users = self.store().keyspace.users();
        let mut sessions = session::decode(&listing.pairs)?;
        sessions
            .retain(|session| session.is_alive && client.can_see_session(&users, &session.record));
        if let SessionFilter::Node(node) = &filter {
            sessions.retain(|session| session.record.node == *node);
        }
        Ok(self.with_meta(response::sessions(&sessions), listing.index, listing.waited))
    }

    /// Adds the headers of a read, all of which Consul's Go client parses.
    fn with_meta(&self, mut response: Response, index: u64, waited: Duration) -> Response {
        let has_leader = self.store().keyspace.handle().leader().is_some();
        let known_leader = if has_leader { "true" } else { "false" };
        let headers = response.headers_mut();
        headers.insert("x-consul-index", HeaderValue::from(index));
        headers.insert("x-consul-knownleader", HeaderValue::from_static(known_leader));
        headers.insert("x-consul-lastcontact", HeaderValue::from_static("0"));
        response.extensions_mut().insert(IdleTime(waited));
        response
    }

    fn describe_agent(&self) -> Value {
        let ((info, port), name) = (self.agent.describe(), &self.agent.name);
        json!({
            "Config": {
                "Datacenter": DATACENTER,
                "NodeName": name,
                "NodeID": info.id,
                "Revision": "synod",
                "Server": true,
                "Version": CONSUL_VERSION,
            },
            "Member": {
                "Name": name,
                "Addr": info.address,
                "Port": port,
                "Status": 1,
                "Tags": {"dc": DATACENTER, "id": info.id, "role": "consul", "segment": ""},
            },
            "DebugConfig": {"ConnectEnabled": false, "GRPCPort": -1},
            "Meta": {"synod-version": env!("CARGO_PKG_VERSION")},
        })
    }
}
