//! Transactions across cells.

use crate::handler::EtcdApi;
use crate::synod_v1::credentials_from;
use crate::{convert, error};
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::transaction_server::Transaction;
use synod_kv_runtime::memory::Reservation;
use synod_kv_services::transactions;
use synod_kv_state::Op;
use synod_kv_twophase::split;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Transaction for EtcdApi {
    async fn run(
        &self,
        request: Request<v1::TransactionRequest>,
    ) -> Result<Response<v1::TransactionResponse>, Status> {
        let (headers, _, r) = request.into_parts();
        let pb =
            r.txn.ok_or_else(|| Status::invalid_argument("synod: the request has no txn field"))?;
        let txn = convert::txn_request(pb.clone(), self.config().txn_ops_max)?;
        self.read_barrier(false).await?;
        let published = self.handle().published();
        let plan = split(&txn, published.cells()).map_err(|reason| {
            Status::invalid_argument(format!("synod: {reason}; nothing was done"))
        })?;
        let names = plan.parts.keys().map(|cell| published.cells().name(*cell).to_owned());
        let cells = names.collect();
        let credentials = credentials_from(headers.as_ref())?;
        if plan.parts.len() < 2 {
            let response = self.txn(pb, credentials).await?;
            let succeeded = response.succeeded;
            let responses = response.responses;
            return Ok(Response::new(v1::TransactionResponse { succeeded, responses, cells }));
        }
        if credentials.fence.is_some() {
            return Err(Status::unimplemented(
                "synod: a transaction that spans cells cannot check a sequencer; nothing was done",
            ));
        }
        if self.txn_reads_znodes(&txn).await? {
            return Err(Status::invalid_argument(
                "synod: a transaction that spans cells cannot read a range that holds znodes: use a \
                 narrower range; nothing was done",
            ));
        }
        let mut memory = Reservation::default();
        for cell in self.handle().all_cells() {
            if let Some(part) = plan.parts.get(&cell.cell()) {
                self.check_read_budget(&cell, part).await?;
                self.reserve_in(&cell, part, &mut memory).await?;
            }
        }
        let result =
            transactions::run(self.keyspace(), &txn, plan).await.map_err(error::to_status)?;
        let succeeded = result.succeeded;
        let viewer = self.keyspace().viewer_of_results(&result.responses);
        let responses = convert::txn_response(result, &Default::default(), viewer).responses;
        Ok(Response::new(v1::TransactionResponse { succeeded, responses, cells }))
    }

    async fn list(
        &self,
        _: Request<v1::TransactionListRequest>,
    ) -> Result<Response<v1::TransactionListResponse>, Status> {
        let directory = self.handle().published().cells().clone();
        let mut transactions = Vec::new();
        for handle in self.handle().all_cells() {
            for part in handle.published().prepared_txns().prepared().values() {
                let keys =
                    part.txn.success.iter().chain(&part.txn.failure).filter_map(|op| match op {
                        Op::Put(put) => Some(put.key.clone()),
                        Op::Delete(delete) => Some(delete.range.key.clone()),
                        Op::Range(_) | Op::Txn(_) => None,
                    });
                transactions.push(v1::PendingTransaction {
                    id: format!("{:032x}", part.id.0),
                    cell: directory.name(handle.cell()).to_owned(),
                    home: directory.name(part.coordinator).to_owned(),
                    keys: keys.collect(),
                });
            }
        }
        Ok(Response::new(v1::TransactionListResponse { transactions }))
    }
}
