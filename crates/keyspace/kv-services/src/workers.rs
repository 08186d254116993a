//! The permissions that a joined worker has because of the tasks and volumes that are placed on it.

use crate::access::{AuthAction, authorize, current_principal};
use crate::delegation::RequiredPermissions;
use crate::{Keyspace, Result};
use bytes::Bytes;
use synod_kv_coordination::txn::single_key;
use synod_kv_coordination::{VolumeWrite, is_worker_txn, worker_name, written_volumes};
use synod_kv_state::{AuthStore, KeyPermission, KeyRange, TxnRequest};

/// The rights that the named worker has through its assigned work. The node supplies these functions,
/// because this crate cannot read job records.
#[derive(Clone, Copy)]
pub struct WorkerScope {
    /// Decides on a permission for a file or a service.
    pub includes: fn(&Keyspace, &str, &KeyRange, KeyPermission) -> bool,
    pub may_write_volume: fn(&Keyspace, &str, &VolumeWrite<'_>) -> bool,
}

/// Returns whether the caller is a worker and the transaction writes only that worker's own keys.
pub(crate) fn is_own_txn(users: &AuthStore, txn: &TxnRequest) -> bool {
    worker_name(users, &current_principal()).is_some_and(|worker| is_worker_txn(worker, txn))
}

impl Keyspace {
    fn is_in_scope(&self, worker: &str, range: &KeyRange, permission: KeyPermission) -> bool {
        self.worker_scope().is_some_and(|scope| (scope.includes)(self, worker, range, permission))
    }

    /// Refuses a worker's write to a volume's record, unless its scope or one of its roles allows that.
    pub(crate) fn permit_volumes(&self, users: &AuthStore, txn: &TxnRequest) -> Result<()> {
        for write in written_volumes(txn) {
            let key = single_key(Bytes::copy_from_slice(write.key));
            let principal = current_principal();
            let Some(worker) = worker_name(users, &principal) else { break };
            let scope = self.worker_scope();
            if !scope.is_some_and(|scope| (scope.may_write_volume)(self, worker, &write)) {
                authorize(users, AuthAction::Keys(&key, KeyPermission::Write))?;
            }
        }
        Ok(())
    }

    /// Removes from `required` the permissions that the caller already has as a worker. Use it only
    /// for short-lived calls, because these permissions are not rechecked.
    pub(crate) async fn beyond_worker_scope(
        &self,
        mut required: RequiredPermissions,
    ) -> Result<RequiredPermissions> {
        let principal = current_principal();
        let Some(worker) = worker_name(&self.users(), &principal) else { return Ok(required) };
        // The task may just have been placed or ended through another member.
        self.barrier().await?;
        required.retain(|(range, permission)| !self.is_in_scope(worker, range, *permission));
        Ok(required)
    }
}
