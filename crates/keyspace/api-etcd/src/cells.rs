//! The Cells service, and routing of requests to the cell that owns their keys.

use crate::error;
use crate::handler::EtcdApi;
use crate::maintenance::alarm_name;
use std::time::Duration;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::cells_server::Cells;
use synod_kv_services::cells::{self, CellStatus, CreateCellRequest};
use synod_kv_state::{KeyRange, TxnRequest};
use tonic::{Request, Response, Status};

/// How long a request waits for a cell's member to start. It is less than a client's usual timeout.
const START_POLLS: u32 = 200;
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl EtcdApi {
    /// Returns the handler of the cell that owns the whole range, or `None` for this cell.
    pub(crate) async fn route_range(&self, range: &KeyRange) -> Result<Option<EtcdApi>, Status> {
        let number = cells::route_range(self.keyspace(), range).map_err(error::to_status)?;
        self.when_started(number).await
    }

    /// Like `route_range`, for one key.
    pub(crate) async fn route_key(&self, key: &bytes::Bytes) -> Result<Option<EtcdApi>, Status> {
        self.route_range(&KeyRange { key: key.clone(), end: Default::default() }).await
    }

    /// Like `route_range`, for all keys that a transaction may touch.
    pub(crate) async fn route_txn(&self, txn: &TxnRequest) -> Result<Option<EtcdApi>, Status> {
        let number = cells::route_txn(self.keyspace(), txn).map_err(error::to_status)?;
        self.when_started(number).await
    }

    /// Returns the handler of a cell. Its member starts a moment after this node has learned of
    /// the cell, as after a restart, so this waits for the member.
    async fn when_started(&self, number: Option<u32>) -> Result<Option<EtcdApi>, Status> {
        let Some(number) = number else { return Ok(None) };
        for _ in 0..START_POLLS {
            if self.handle().for_cell(number).is_some() {
                break;
            }
            // Boxed so that other requests do not pay for this future.
            Box::pin(tokio::time::sleep(START_POLL_INTERVAL)).await;
        }
        self.for_cell(number).map(Some)
    }
}

fn cell_to_proto(cell: CellStatus) -> v1::Cell {
    v1::Cell {
        number: cell.number,
        name: cell.name,
        prefix: cell.prefix,
        protocol: cell.protocol,
        leader: cell.leader,
        revision: cell.revision,
        size: cell.size,
        port_offset: cell.port_offset.into(),
        quota_bytes: cell.quota_bytes,
        alarms: cell.alarms.into_iter().map(|kind| alarm_name(kind).into()).collect(),
    }
}

#[tonic::async_trait]
impl Cells for EtcdApi {
    async fn create(
        &self,
        request: Request<v1::CellCreateRequest>,
    ) -> Result<Response<v1::CellCreateResponse>, Status> {
        let r = request.into_inner();
        let protocol = match &r.protocol[..] {
            "" => None,
            name => Some(name.parse().map_err(|reason: String| Status::invalid_argument(reason))?),
        };
        let create = CreateCellRequest {
            name: r.name,
            prefix: r.prefix,
            protocol,
            quota_bytes: if r.quota_bytes > 0 { r.quota_bytes } else { self.config().quota_bytes },
            port_offset: r.port_offset,
        };
        let cell = cells::create(self.keyspace(), create, &self.free_space().await)
            .await
            .map_err(error::to_status)?;
        Ok(Response::new(v1::CellCreateResponse { cell: Some(cell_to_proto(cell)) }))
    }

    async fn change(
        &self,
        request: Request<v1::CellChangeRequest>,
    ) -> Result<Response<v1::CellChangeResponse>, Status> {
        let v1::CellChangeRequest { name, quota_bytes, port_offset } = request.into_inner();
        let changed = cells::change(self.keyspace(), &name, quota_bytes, port_offset).await;
        let cell = Some(cell_to_proto(changed.map_err(error::to_status)?));
        Ok(Response::new(v1::CellChangeResponse { cell }))
    }

    async fn list(
        &self,
        _: Request<v1::CellListRequest>,
    ) -> Result<Response<v1::CellListResponse>, Status> {
        let cells = cells::list(self.keyspace()).await.map_err(error::to_status)?;
        let mut cells: Vec<v1::Cell> = cells.into_iter().map(cell_to_proto).collect();
        if let Some(main) = cells.first_mut() {
            main.quota_bytes = self.config().quota_bytes;
        }
        Ok(Response::new(v1::CellListResponse { cells }))
    }

    async fn remove(
        &self,
        request: Request<v1::CellRemoveRequest>,
    ) -> Result<Response<v1::CellRemoveResponse>, Status> {
        let v1::CellRemoveRequest { name, with_keys } = request.into_inner();
        cells::remove(self.keyspace(), name, with_keys).await.map_err(error::to_status)?;
        Ok(Response::new(v1::CellRemoveResponse {}))
    }
}
