//! Small files.

use super::fence::parse;
use super::{Answers, answers};
use crate::etcd::Etcd;
use crate::{convert, error};
use synod_coord::Sequencer;
use synod_coord::file::{Child, Expect, Kind, Object, Registration, SECRET_HEADER};
use synod_etcd_proto::synod::v1;
use synod_etcd_proto::synod::v1::file_event::Kind as EventKind;
use synod_etcd_proto::synod::v1::file_server::File;
use synod_services::Stamp;
use synod_services::file::{self, Delete, Event, Names, Set};
use tonic::{Request, Response, Status};

fn sequencer(text: &str) -> Result<Option<Sequencer>, Status> {
    if text.is_empty() { Ok(None) } else { parse(text).map(Some) }
}

fn registration(r: v1::FileRegistration) -> Result<Registration, Status> {
    let object = match r.children {
        true => file::path(&r.path).map(Object::children),
        false => file::node_path(&r.path).map(Object::contents),
    };
    Ok(Registration { object: object.map_err(error::of)?, revision: r.registered })
}

fn invalidation((r, at): (Registration, Stamp)) -> v1::FileInvalidation {
    let registration = v1::FileRegistration {
        path: r.object.path.to_string(),
        children: r.object.kind == Kind::Children,
        registered: r.revision,
    };
    v1::FileInvalidation { header: Some(convert::header(at)), registration: Some(registration) }
}

fn event((event, at): (Event, Stamp)) -> v1::FileEvent {
    let mut told = v1::FileEvent { header: Some(convert::header(at)), ..Default::default() };
    let kind = match event {
        Event::Begun(generation) => {
            told.generation = generation;
            EventKind::Begun
        }
        Event::Created(generation) => {
            told.generation = generation;
            EventKind::Created
        }
        Event::Changed(generation) => {
            told.generation = generation;
            EventKind::Changed
        }
        Event::Deleted => EventKind::Deleted,
        Event::ChildAdded(name, generation) => {
            (told.name, told.generation) = (name, generation);
            EventKind::ChildAdded
        }
        Event::ChildChanged(name, generation) => {
            (told.name, told.generation) = (name, generation);
            EventKind::ChildChanged
        }
        Event::ChildRemoved(name) => {
            told.name = name;
            EventKind::ChildRemoved
        }
        Event::LockAcquired(sequencer, owner) => {
            (told.sequencer, told.owner) = (sequencer.to_string(), owner);
            EventKind::LockAcquired
        }
        Event::LockConflict(owner) => {
            told.owner = owner;
            EventKind::LockConflict
        }
        Event::FailedOver => EventKind::FailedOver,
    };
    told.kind = kind.into();
    told
}

#[tonic::async_trait]
impl File for Etcd {
    async fn get(
        &self,
        request: Request<v1::FileGetRequest>,
    ) -> Result<Response<v1::FileGetResponse>, Status> {
        let r = request.into_inner();
        let got = file::get(self.keyspace(), &r.path, r.cache_for, r.lock).await;
        let got = got.map_err(error::of)?;
        let node = got.node.map(|n| v1::FileNode {
            contents: n.contents,
            instance: n.instance,
            generation: n.generation,
            lock_generation: got.lock_generation,
            acl_generation: n.acl_generation,
            checksum: n.checksum,
            writes: n.writes,
            session: n.session,
        });
        let (header, registered) = (Some(convert::header(got.at)), got.registered);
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
                let why = "synod: either a generation (above 0) is expected, or no node";
                return Err(Status::invalid_argument(why));
            }
        };
        let set = Set {
            path: r.path,
            contents: r.contents,
            secret,
            expect,
            session: r.session,
            sequencer: sequencer(&r.sequencer)?,
            parents: r.parents,
            wait_ms: r.wait_ms,
        };
        let done = file::set(self.keyspace(), set).await.map_err(error::of)?;
        let (header, created) = (Some(convert::header(done.at)), done.names_changed);
        let generation = done.generation;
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
            _ => return Err(Status::invalid_argument("synod: a generation is above 0")),
        };
        let (path, sequencer, wait_ms) = (r.path, sequencer(&r.sequencer)?, r.wait_ms);
        let delete = Delete { path, expect, sequencer, wait_ms };
        let done = file::delete(self.keyspace(), delete).await.map_err(error::of)?;
        Ok(Response::new(v1::FileDeleteResponse { header: Some(convert::header(done.at)) }))
    }

    async fn list(
        &self,
        request: Request<v1::FileListRequest>,
    ) -> Result<Response<v1::FileListResponse>, Status> {
        let v1::FileListRequest { path, cache_for, limit, after } = request.into_inner();
        let names = Names { path, cache_for, limit, after };
        let found = file::list(self.keyspace(), names).await.map_err(error::of)?;
        let child = |Child { name, instance, session }| v1::FileChild { name, instance, session };
        Ok(Response::new(v1::FileListResponse {
            header: Some(convert::header(found.at)),
            children: found.children.into_iter().map(child).collect(),
            registered: found.registered,
            more: found.more,
        }))
    }

    type EventsStream = Answers<v1::FileEvent>;

    async fn events(
        &self,
        request: Request<v1::FileEventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let events = file::events(self.keyspace(), &request.into_inner().path);
        Ok(Response::new(answers(events.map_err(error::of)?, event)))
    }

    type InvalidationsStream = Answers<v1::FileInvalidation>;

    async fn invalidations(
        &self,
        request: Request<v1::FileInvalidationsRequest>,
    ) -> Result<Response<Self::InvalidationsStream>, Status> {
        let all = file::invalidations(self.keyspace(), request.into_inner().session);
        Ok(Response::new(answers(all, invalidation)))
    }

    async fn release(
        &self,
        request: Request<v1::FileReleaseRequest>,
    ) -> Result<Response<v1::FileReleaseResponse>, Status> {
        let r = request.into_inner();
        let all: Vec<_> =
            r.registrations.into_iter().map(registration).collect::<Result<_, _>>()?;
        let done = file::release(self.keyspace(), r.session, &all).await;
        let header = Some(convert::header(done.map_err(error::of)?));
        Ok(Response::new(v1::FileReleaseResponse { header }))
    }
}
