//! etcd's Cluster service: membership.

use crate::error;
use crate::handler::EtcdApi;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::cluster_server::Cluster;
use synod_kv_services::members;
use synod_kv_state::MemberInfo;
use tonic::{Request, Response, Status};

impl EtcdApi {
    fn member_list(&self) -> Vec<pb::Member> {
        let published = self.handle().published();
        let learners = &self.handle().status().consensus.membership.learners;
        let member = |m: &MemberInfo| pb::Member {
            id: m.id.0,
            name: m.name.clone(),
            peer_ur_ls: m.peer_urls.clone(),
            client_ur_ls: m.client_urls.clone(),
            is_learner: learners.contains(&m.id),
        };
        published.members().values().map(member).collect()
    }
}

#[tonic::async_trait]
impl Cluster for EtcdApi {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let pb::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();
        let added = members::add(self.keyspace(), peer_ur_ls.clone(), is_learner).await;
        let id = added.map_err(error::to_status)?.0;
        let member = pb::Member { id, peer_ur_ls, is_learner, ..Default::default() };
        Ok(Response::new(pb::MemberAddResponse {
            header: Some(self.current_header()),
            member: Some(member),
            members: self.member_list(),
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        members::remove(self.keyspace(), request.into_inner().id)
            .await
            .map_err(error::to_status)?;
        let header = Some(self.current_header());
        let members = self.member_list();
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let r = request.into_inner();
        members::update(self.keyspace(), r.id, r.peer_ur_ls).await.map_err(error::to_status)?;
        let header = Some(self.current_header());
        let members = self.member_list();
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        self.read_barrier(!request.into_inner().linearizable).await?;
        let header = Some(self.current_header());
        let members = EtcdApi::member_list(self);
        Ok(Response::new(pb::MemberListResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        members::promote(self.keyspace(), request.into_inner().id)
            .await
            .map_err(error::to_status)?;
        let header = Some(self.current_header());
        let members = self.member_list();
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}

/// The Cluster service on a cell's own ports. Membership follows that of the first cell.
pub(crate) struct CellClusterService {
    pub cell: EtcdApi,
    pub first: EtcdApi,
}

impl CellClusterService {
    /// Lists the members with their client URLs for this cell.
    fn list(&self) -> Vec<pb::Member> {
        let mut members = self.cell.member_list();
        let number = self.cell.handle().cell();
        let published = self.first.handle().published();
        if let Some(offset) = published.cells().get(number).map(|cell| cell.port_offset) {
            for member in &mut members {
                let first_cell_member =
                    published.members().values().find(|first| first.name == member.name);
                let urls = first_cell_member
                    .into_iter()
                    .flat_map(|first_cell_member| &first_cell_member.client_urls);
                member.client_ur_ls = urls.filter_map(|url| offset_port(url, offset)).collect();
            }
        }
        members
    }
}

/// Adds `offset` to a URL's port.
fn offset_port(url: &str, offset: u16) -> Option<String> {
    let (host, port) = url.trim_end_matches('/').rsplit_once(':')?;
    Some(format!("{host}:{}", port.parse::<u16>().ok()?.checked_add(offset)?))
}

#[tonic::async_trait]
impl Cluster for CellClusterService {
    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        self.first.member_add(request).await
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        self.first.member_remove(request).await
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        self.first.member_update(request).await
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let response = Cluster::member_list(&self.cell, request).await?;
        Ok(response.map(|response| pb::MemberListResponse { members: self.list(), ..response }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        self.first.member_promote(request).await
    }
}

#[cfg(test)]
mod tests {
    use super::offset_port;

    #[test]
    fn cell_url_adds_port_offset() {
        assert_eq!(offset_port("http://[::1]:2379", 3_100).as_deref(), Some("http://[::1]:5479"));
        assert_eq!(
            (offset_port("http://a:65000", 1_000), offset_port("http://a", 1)),
            (None, None)
        );
    }
}
