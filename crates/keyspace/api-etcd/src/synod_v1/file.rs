//! Small files.

use super::fence::parse_sequencer;
use super::{ResponseStream, response_stream};
use crate::handler::EtcdApi;
use crate::{convert, error};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::file_event::Kind as EventKind;
use synod_api_proto::synod::v1::file_server::File;
use synod_kv_coordination::Sequencer;
use synod_kv_coordination::file::{
    CacheKey, CacheKeyKind, Child, Expect, Registration, SECRET_HEADER,
};
use synod_kv_services::ResponseMeta;
use synod_kv_services::file::{self, DeleteFileRequest, Event, ListRequest, SetRequest};
use tonic::{Request, Response, Status};

fn optional_sequencer(text: &str) -> Result<Option<Sequencer>, Status> {
    if text.is_empty() { Ok(None) } else { parse_sequencer(text).map(Some) }
}

fn registration_from_proto(r: v1::FileRegistration) -> Result<Registration, Status> {
    let object = if r.children {
        file::path(&r.path).map(CacheKey::children)
    } else {
        file::node_path(&r.path).map(CacheKey::contents)
    };
    Ok(Registration { object: object.map_err(error::to_status)?, revision: r.registered })
}

fn invalidation_to_proto((r, meta): (Registration, ResponseMeta)) -> v1::FileInvalidation {
    let registration = v1::FileRegistration {
        path: r.object.path.to_string(),
        children: r.object.kind == CacheKeyKind::Children,
        registered: r.revision,
    };
    v1::FileInvalidation { header: Some(convert::header(meta)), registration: Some(registration) }
}

fn event_to_proto((event, meta): (Event, ResponseMeta)) -> v1::FileEvent {
    let mut message = v1::FileEvent { header: Some(convert::header(meta)), ..Default::default() };
    let kind = match event {
        Event::Started(generation) => {
            message.generation = generation;
            EventKind::Begun
        }
        Event::Created(generation) => {
            message.generation = generation;
            EventKind::Created
        }
        Event::Changed(generation) => {
            message.generation = generation;
            EventKind::Changed
        }
        Event::Deleted => EventKind::Deleted,
        Event::ChildAdded(name, generation) => {
            (message.name, message.generation) = (name, generation);
            EventKind::ChildAdded
        }
        Event::ChildChanged(name, generation) => {
            (message.name, message.generation) = (name, generation);
            EventKind::ChildChanged
        }
        Event::ChildRemoved(name) => {
            message.name = name;
            EventKind::ChildRemoved
        }
        Event::LockAcquired(sequencer, owner) => {
            (message.sequencer, message.owner) = (sequencer.to_string(), owner);
            EventKind::LockAcquired
        }
        Event::LockConflict(owner) => {
            message.owner = owner;
            EventKind::LockConflict
        }
        Event::FailedOver => EventKind::FailedOver,
    };
    message.kind = kind.into();
    message
}

#[tonic::async_trait]
impl File for EtcdApi {
    async fn get(
        &self,
        request: Request<v1::FileGetRequest>,
    ) -> Result<Response<v1::FileGetResponse>, Status> {
        let r = request.into_inner();
        let result = file::get(self.keyspace(), &r.path, r.cache_for, r.lock).await;
        let result = result.map_err(error::to_status)?;
        let node = result.node.map(|n| v1::FileNode {
            contents: n.contents,
            instance: n.instance,
            generation: n.generation,
            lock_generation: result.lock_generation,
            acl_generation: n.acl_generation,
            checksum: n.checksum,
            writes: n.writes,
            session: n.session,
        });
        let header = Some(convert::header(result.meta));
        let registered = result.registered;
        Ok(Response::new(v1::FileGetResponse { header, node, registered }))
    }

    async fn set(
        &self,
        request: Request<v1::FileSetRequest>,
    ) -> Result<Response<v1::FileSetResponse>, Status> {
        let secret = request.metadata().contains_key(SECRET_HEADER);
        let r = request.into_inner();
        let expect = match (r.absent, r.generation) {
            (false, 0) => Expect::Anything,
            (true, 0) => Expect::Absent,
            (false, generation) if generation > 0 => Expect::Generation(generation),
            _ => {
                let reason = "synod: a write cannot both require a generation and require that the file does not exist";
                return Err(Status::invalid_argument(reason));
            }
        };
        let set = SetRequest {
            path: r.path,
            contents: r.contents,
            secret,
            expect,
            session: r.session,
            sequencer: optional_sequencer(&r.sequencer)?,
            parents: r.parents,
            wait_ms: r.wait_ms,
        };
        let result = file::set(self.keyspace(), set).await.map_err(error::to_status)?;
        let header = Some(convert::header(result.meta));
        let created = result.names_changed;
        let generation = result.generation;
        Ok(Response::new(v1::FileSetResponse { header, generation, created }))
    }

    async fn delete(
        &self,
        request: Request<v1::FileDeleteRequest>,
    ) -> Result<Response<v1::FileDeleteResponse>, Status> {
        let r = request.into_inner();
        let expect = match r.generation {
            0 => Expect::Anything,
            generation if generation > 0 => Expect::Generation(generation),
            _ => return Err(Status::invalid_argument("synod: the generation must be positive")),
        };
        let path = r.path;
        let sequencer = optional_sequencer(&r.sequencer)?;
        let wait_ms = r.wait_ms;
        let delete = DeleteFileRequest { path, expect, sequencer, wait_ms };
        let result = file::delete(self.keyspace(), delete).await.map_err(error::to_status)?;
        Ok(Response::new(v1::FileDeleteResponse { header: Some(convert::header(result.meta)) }))
    }

    async fn list(
        &self,
        request: Request<v1::FileListRequest>,
    ) -> Result<Response<v1::FileListResponse>, Status> {
        let v1::FileListRequest { path, cache_for, limit, after } = request.into_inner();
        let list_request = ListRequest { path, cache_for, limit, after };
        let found = file::list(self.keyspace(), list_request).await.map_err(error::to_status)?;
        let child = |Child { name, instance, session }| v1::FileChild { name, instance, session };
        Ok(Response::new(v1::FileListResponse {
            header: Some(convert::header(found.meta)),
            children: found.children.into_iter().map(child).collect(),
            registered: found.registered,
            more: found.has_more,
        }))
    }

    type EventsStream = ResponseStream<v1::FileEvent>;

    async fn events(
        &self,
        request: Request<v1::FileEventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let events = file::events(self.keyspace(), &request.into_inner().path);
        Ok(Response::new(response_stream(events.map_err(error::to_status)?, event_to_proto)))
    }

    type InvalidationsStream = ResponseStream<v1::FileInvalidation>;

    async fn invalidations(
        &self,
        request: Request<v1::FileInvalidationsRequest>,
    ) -> Result<Response<Self::InvalidationsStream>, Status> {
        let stream = file::invalidations(self.keyspace(), request.into_inner().session);
        Ok(Response::new(response_stream(stream, invalidation_to_proto)))
    }

    async fn release(
        &self,
        request: Request<v1::FileReleaseRequest>,
    ) -> Result<Response<v1::FileReleaseResponse>, Status> {
        let r = request.into_inner();
        let registrations: Vec<_> =
            r.registrations.into_iter().map(registration_from_proto).collect::<Result<_, _>>()?;
        let result = file::release(self.keyspace(), r.session, &registrations).await;
        let header = Some(convert::header(result.map_err(error::to_status)?));
        Ok(Response::new(v1::FileReleaseResponse { header }))
    }
}
