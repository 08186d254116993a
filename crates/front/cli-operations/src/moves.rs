//! Submits and watches the moves of volumes: for `synod volume move`, a drain, a replacement or a reboot.

use crate::{CliResult, host, stored, with_timeout};
use std::time::Duration;
use synod_cli_base::connect::ConnectArgs;
use synod_jobs_client::JobClient;
use synod_jobs_records::api::methods;
use synod_jobs_records::volume_label;
use synod_jobs_records::volumes::operations::{
    Command, Evacuation, OldData, OperationQuery, OperationRequest, Purpose, VolumeMove,
};
use synod_operations::drain::{self, PlannedMove};
use synod_operations::volume_move;

/// Has the cluster make a move, or else makes it here. Returns the request that was sent.
async fn submit(
    connect: &ConnectArgs,
    jobs: &JobClient,
    planned: PlannedMove,
    evacuation: Option<Evacuation>,
) -> CliResult<OperationRequest> {
    let command = Command::VolumeMove(planned.request.clone());
    let application = planned.application.as_deref();
    let mut request = synod_changes::operation_request(application, command, connect.is_json());
    request.evacuation = evacuation;

    match stored::submit_request(connect, jobs, request.clone()).await? {
        Some(operation) => stored::outcome(&operation)?,
        None => volume_move::run(&host::context(connect), jobs, &planned.request).await?,
    }

    Ok(request)
}

/// Moves a volume, and those that are tied to it, to `node`.
pub async fn move_volume(
    connect: &ConnectArgs,
    jobs: &JobClient,
    volume: &str,
    node: &str,
    health_timeout: Duration,
) -> CliResult {
    let view = with_timeout(connect, jobs.view()).await?;
    let key = volume_move::select(&view, volume)?;

    let application = Some(view.volumes[&key].record.application_name().to_owned());
    let request = VolumeMove {
        volume: volume_label(&key),
        node: node.into(),
        health_timeout_s: health_timeout.as_secs(),
        old_data: OldData::Delete,
    };

    submit(connect, jobs, PlannedMove { request, application }, None).await.map(drop)
}

/// Moves the volumes off a node. The cluster submits each move after the first.
pub async fn evacuate(
    connect: &ConnectArgs,
    jobs: &JobClient,
    node: &str,
    purpose: Purpose,
) -> CliResult {
    let connect = &connect.reachable_first().await;
    let context = &host::context(connect);
    let evacuation = Evacuation { node: node.to_owned(), purpose };
    let query = OperationQuery { after: usize::MAX, ..OperationQuery::default() };
    let mut last: Option<OperationRequest> = None;

    loop {
        let listing = jobs.call::<methods::Operations>(&query);
        let operations = with_timeout(connect, listing).await?;

        if let Some(known) = evacuation.move_to_watch(&operations, last.as_ref()) {
            stored::outcome(&stored::follow(connect, jobs, &known.request).await?)?;
            last = Some(known.request.clone());
        } else if let Some(planned) = drain::next_move(context, jobs, &evacuation).await? {
            last = Some(submit(connect, jobs, planned, Some(evacuation.clone())).await?);
        } else {
            return drain::conclude(context, jobs, &evacuation).await;
        }
    }
}
