//! The HTTP API of the documents. Reads use this node's replica, and so need no quorum.

use crate::rights::Rights;
use crate::store::Record;
use crate::{Service, invalid};
use http::{Method, Response, StatusCode};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use synod_api_records::availability::AVAILABILITY_PATH;
use synod_api_records::monitoring::{
    Action, CHANGE_PATH, ChangeRequest, DOCUMENT_PATH, DOCUMENTS_PATH, Document, DocumentId,
    HISTORY_PATH, Listing, MONITOR_PATH, NODE_PATH, NODES_PATH, TEXT_BYTES_MAX,
};
use synod_facts::{Error, ErrorKind};
use synod_http::{Body, Caller, Request, Router, query_param, read_body, respond};
use synod_kv_coordination::{JOBS, Principal, RequiredAccess};
use synod_kv_services::access::{CallerContext, run_as_caller};
use synod_kv_state::KeyPermission;
use synod_tls::audit::Entry;

const TEXT: &str = "text/plain; charset=utf-8";
/// JSON may need several bytes for one of a text.
const REQUEST_BYTES_MAX: usize = 4 * TEXT_BYTES_MAX;
/// How long a read waits for this node to learn of the latest changes.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

/// The handlers limit each call to the caller's applications.
fn permission(request: &Request) -> RequiredAccess {
    match request.uri().path() {
        CHANGE_PATH => RequiredAccess::ApiOrApplication(JOBS, KeyPermission::Write),
        NODE_PATH | NODES_PATH => RequiredAccess::READ_SERIES,
        _ => RequiredAccess::READ_OWN_SERIES,
    }
}

pub(crate) fn route(router: &mut Router, service: Arc<Service>) {
    router.route(MONITOR_PATH, permission, move |request: Request, caller: Caller| {
        let service = service.clone();
        let member = CallerContext::new(Principal::Member, Some(caller.address.ip()));
        run_as_caller(member, async move {
            let response = match (request.uri().path(), request.method()) {
                (CHANGE_PATH, &Method::POST) => service.handle_change(request, &caller).await,
                (_, &Method::GET) => service.handle_read(request, &caller).await.map(json_response),
                _ => Err(unknown_path()),
            };
            response.unwrap_or_else(error_response)
        })
    });
}

fn json_response(value: Value) -> Response<Body> {
    respond(StatusCode::OK, "application/json", value.to_string())
}

fn error_response(error: Error) -> Response<Body> {
    let status = match error.kind {
        ErrorKind::Invalid => StatusCode::BAD_REQUEST,
        ErrorKind::Denied => StatusCode::FORBIDDEN,
        ErrorKind::NotFound => StatusCode::NOT_FOUND,
        ErrorKind::Conflict => StatusCode::CONFLICT,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    respond(status, TEXT, format!("{error}\n"))
}

fn not_found(reason: String) -> Error {
    Error::new(ErrorKind::NotFound, reason)
}

fn unknown_path() -> Error {
    not_found("no such path or method".into())
}

/// Refuses a name that would lead to the keys of another application.
fn check_application(name: Option<&str>) -> Result<(), Error> {
    let check = |name| synod_jobs_placement::validate_name("application", name).map_err(invalid);
    name.map_or(Ok(()), check)
}

impl Service {
    async fn handle_read(
        self: &Arc<Self>,
        request: Request,
        caller: &Caller,
    ) -> Result<Value, Error> {
        let path = request.uri().path().to_owned();
        match path.as_str() {
            NODE_PATH => {
                let config = self.node_config().map(|config| json!(config));
                return config.ok_or_else(|| not_found("this node has no monitor".into()));
            }
            NODES_PATH => return Ok(json!(self.node_reports().await)),
            AVAILABILITY_PATH | DOCUMENTS_PATH | DOCUMENT_PATH | HISTORY_PATH => {}
            _ => return Err(unknown_path()),
        }

        let parameter = |name| query_param(&request, name).filter(|value| !value.is_empty());
        let [application, kind, name, version] =
            ["application", "kind", "name", "version"].map(parameter);
        check_application(application.as_deref())?;

        let is_current = matches!(
            tokio::time::timeout(CATCH_UP_TIMEOUT, self.store.0.barrier()).await,
            Ok(Ok(_))
        );
        let users = self.store.0.users();
        let rights = Rights { users: &users, caller: &caller.identity };
        match path.as_str() {
            AVAILABILITY_PATH => {
                let mut report = self.availability(&caller.identity, application).await?;
                let gap = "this node has no quorum, and may lack the requests that only the others have seen";
                report.warnings.extend((!is_current).then(|| gap.into()));
                Ok(json!(report))
            }
            DOCUMENTS_PATH => Ok(json!(self.list(&rights, is_current).await?)),
            HISTORY_PATH => {
                rights.check_list(application.as_deref())?;
                let records =
                    self.run_blocking(move |it| it.history(application.as_deref())).await?;
                Ok(json!(Vec::from_iter(records.iter().rev().map(Record::describe))))
            }
            _ => {
                let path = format!("{}/{}", kind.unwrap_or_default(), name.unwrap_or_default());
                let id = DocumentId::parse(application.as_deref(), &path).map_err(invalid)?;
                rights.check_read(&id)?;

                let version = version.map(|text| text.parse()).transpose();
                match version.map_err(|_| invalid("the version is not a number"))? {
                    Some(version) => {
                        Ok(json!(self.run_blocking(move |it| it.version(&id, version)).await?))
                    }
                    None => Ok(json!(self.current(&id).await?)),
                }
            }
        }
    }

    async fn handle_change(
        self: &Arc<Self>,
        request: Request,
        caller: &Caller,
    ) -> Result<Response<Body>, Error> {
        let body = read_body(request.into_body(), REQUEST_BYTES_MAX).await.ok();
        // The parser's error could quote a password.
        let request = body.and_then(|body| serde_json::from_slice::<ChangeRequest>(&body).ok());
        let request = request.ok_or_else(|| {
            invalid(format!("the request is invalid, or has over {REQUEST_BYTES_MAX} bytes"))
        })?;

        let application = request.id.application.as_deref();
        check_application(application)?;
        request.id.validate().map_err(invalid)?;
        Rights { users: &self.store.0.users(), caller: &caller.identity }
            .check_change(application)?;

        let method = match request.action {
            _ if request.dry_run => None,
            Action::Set(_) => Some("MonitorSet"),
            Action::Remove => Some("MonitorRemove"),
        };
        let accepts_loss = request.is_confirmed || request.dry_run;
        let user = caller.identity.user().map(|user| &**user);
        let response = self.change(request, user.map(str::to_owned)).await?;

        if let Some(loss) = response.loss.as_ref().filter(|_| !accepts_loss) {
            return Ok(respond(StatusCode::PRECONDITION_REQUIRED, TEXT, format!("{loss}\n")));
        }

        if let Some(method) = method.filter(|_| response.is_changed) {
            let (address, key) = (Some(caller.address.ip()), response.id.to_string());
            Entry { user, address, method, key: Some(&key), code: "OK" }.log_change();
        }
        Ok(json_response(json!(response)))
    }

    async fn list(
        self: &Arc<Self>,
        rights: &Rights<'_>,
        is_current: bool,
    ) -> Result<Listing, Error> {
        let contents = self.contents().await?;
        let mut documents = Vec::from_iter(contents.entries.into_values().map(|it| it.document));
        documents.extend(contents.shadowed);
        documents.retain(|one| rights.check_list(one.id.application.as_deref()).is_ok());

        let unreadable = contents.unreadable_releases.into_iter();
        let unreadable = unreadable.filter(|(name, _)| rights.check_list(Some(name)).is_ok());
        let mut warnings = Vec::from_iter(
            unreadable.map(|(name, why)| format!("the release of {name} cannot be read: {why}")),
        );
        if !is_current {
            warnings.push("this node has no quorum, and may lack the latest changes".into());
        }

        let mut may_change = Vec::from_iter(self.config.viewers.applications().await);
        may_change.retain(|name| rights.check_change(Some(name)).is_ok());
        let may_change_cluster = rights.check_change(None).is_ok();
        Ok(Listing { documents, warnings, may_change_cluster, may_change })
    }

    async fn current(self: &Arc<Self>, id: &DocumentId) -> Result<Document, Error> {
        let entry = self.contents().await?.entries.remove(id);
        let entry = entry.ok_or_else(|| not_found(format!("there is no {id}")))?;

        match entry.document.error {
            Some(reason) => Err(Error::new(ErrorKind::Unreadable, reason)),
            None => {
                Ok(Document { text: entry.text.as_deref().map(str::to_owned), ..entry.document })
            }
        }
    }

    /// Returns the changes of the cluster, or those of an application since it has had its name. Blocks.
    fn history(&self, application: Option<&str>) -> Result<Vec<Record>, Error> {
        let tenure_ms = application.map_or(Ok(Some(0)), |name| self.tenure_ms(name))?;
        let Some(tenure_ms) = tenure_ms else { return Ok(Vec::new()) };

        // The diagnosis reports the unreadable ones.
        let records = self.store.history(application)?.present.into_iter().map(|(_, it)| it);
        Ok(records.filter(|record| !record.precedes(tenure_ms)).collect())
    }

    /// Blocks.
    fn version(&self, id: &DocumentId, version: u64) -> Result<Document, Error> {
        let mut records = self.history(id.application.as_deref())?.into_iter();
        let record = records.find(|record| record.id == *id && record.version == version);

        let record = record
            .ok_or_else(|| not_found(format!("the history has no version {version} of {id}")))?;
        Ok(Document { text: Some(self.store.text_of(&record)?), ..record.describe() })
    }
}
