//! Waits for proof that a switched etcd has stopped.
//!
//! Lease renewals bypass etcd's log and its alarms. While etcd runs, a client can therefore keep
//! holding a lock in etcd while the copied lock expires in Synod and goes to a second holder.

use super::{POLL_INTERVAL, final_revision, log_in};
use crate::CliResult;
use std::io::ErrorKind;
use synod_api_proto::etcdserverpb::{
    self as pb, cluster_client::ClusterClient, lease_client::LeaseClient,
    maintenance_client::MaintenanceClient,
};
use synod_cli::client::ConnectArgs;
use synod_cli_base::note;
use synod_client::Connection;
use synod_formats::Address;
use tokio::net::TcpStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

/// Lists etcd's members.
pub(super) async fn members(
    connect: &ConnectArgs,
    etcd: &Connection,
) -> CliResult<Vec<pb::Member>> {
    let mut cluster = ClusterClient::new(etcd.clone());
    let request = pb::MemberListRequest { linearizable: true };
    Ok(connect.call(cluster.member_list(request)).await?.members)
}

/// Returns when every member has stopped, or the operator confirms that by `SIGUSR1`. Fails if the
/// switch at `revision` is undone first.
pub(super) async fn wait(
    connect: &ConnectArgs,
    etcd: &Connection,
    members: &[pb::Member],
    revision: i64,
) -> CliResult {
    let confirmation = signal(SignalKind::user_defined1());
    let mut confirmation = confirmation.map_err(|e| format!("cannot listen for SIGUSR1: {e}"))?;
    let mut running = JoinSet::new();
    let mut sees_all = !members.is_empty();
    for member in members {
        if let Some((url, connection)) = connect_member(connect, member).await {
            running.spawn(synod_task::boxed(wait_stopped(url, connection)));
        } else {
            sees_all = false;
            note(&format!(
                "member {:?} does not answer at {:?}, so this command cannot detect when it stops",
                member.name, member.client_ur_ls
            ));
        }
    }
    note(&format!(
        "the copy has etcd's last revision, but etcd still renews leases: stop etcd on all of \
         its machines once every copy prints this message. If the copy keeps waiting after etcd \
         has stopped, tell it to proceed with `kill -USR1 {}`",
        std::process::id()
    ));
    tokio::select! {
        _ = running.join_all(), if sees_all => note("every member of etcd has stopped"),
        _ = confirmation.recv() => note("received SIGUSR1: assuming that etcd has stopped"),
        () = wait_undone(connect, etcd, revision) => {
            return Err("the switch was undone, so this copy of etcd's data is out of date: run this command again".into());
        }
    }
    Ok(())
}

/// Connects to an advertised URL that responds with this member's ID. A refused connection at any
/// other address, such as `localhost` on the wrong machine, would prove nothing.
async fn connect_member(
    connect: &ConnectArgs,
    member: &pb::Member,
) -> Option<(String, Connection)> {
    for url in &member.client_ur_ls {
        let Ok(connection) = log_in(connect, url).await else { continue };
        let mut maintenance = MaintenanceClient::new(connection.clone());
        let status = connect.call(maintenance.status(pb::StatusRequest {})).await;
        if status.is_ok_and(|status| status.header.is_some_and(|h| h.member_id == member.id)) {
            return Some((url.clone(), connection));
        }
    }
    None
}

/// Returns when the member has closed its renewal streams and refuses connections. A timeout is no
/// proof: a member that is partitioned from this machine may still serve others.
async fn wait_stopped(url: String, connection: Connection) {
    // An address that cannot be dialled never proves that the member has stopped.
    let address = Address::parse(&url).map_or(url, |address| address.to_string());
    let mut leases = LeaseClient::new(connection);
    loop {
        // A stopping etcd closes its port first and keeps serving open streams for a few seconds.
        // This idle stream stays open as long as the other clients' streams do.
        let idle = tokio_stream::pending::<pb::LeaseKeepAliveRequest>();
        if let Ok(response) = leases.lease_keep_alive(idle).await {
            let mut stream = response.into_inner();
            while let Ok(Some(_)) = stream.message().await {}
        }
        if TcpStream::connect(&address)
            .await
            .is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused)
        {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until etcd reports that `revision` is no longer its final revision.
async fn wait_undone(connect: &ConnectArgs, etcd: &Connection, revision: i64) {
    while !final_revision(connect, etcd).await.is_ok_and(|last| last != Some(revision)) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
