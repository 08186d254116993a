//! `synod alarm`: lists and clears the alarms that make a cluster reject requests.

use super::{CellFlag, ConnectArgs};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::json;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::alarm_request::AlarmAction;
use synod_api_proto::etcdserverpb::maintenance_client::MaintenanceClient;

/// Arguments of `synod alarm`.
#[derive(Args)]
pub struct AlarmArgs {
    #[command(subcommand)]
    command: AlarmCommand,
    #[command(flatten)]
    cell: CellFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum AlarmCommand {
    /// List active alarms
    List,
    /// Clear all alarms, so that the cluster accepts requests again
    Disarm,
}

impl AlarmArgs {
    pub(crate) async fn run(self) -> CliResult {
        let c = &self.connect;
        let cell = &self.cell;
        let channel = c.open().await?;
        let mut client = MaintenanceClient::new(channel.clone());
        let get = pb::AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
        let get = cell.wrap_request(c, &channel, get).await?;
        let active_alarms = c.call(client.alarm(get)).await?.alarms;
        if let AlarmCommand::Disarm = self.command {
            for pb::AlarmMember { member_id, alarm } in active_alarms {
                let disarm =
                    pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id, alarm };
                c.call(client.alarm(cell.wrap_request(c, &channel, disarm).await?)).await?;
            }
            return Ok(());
        }
        let rows = active_alarms.iter().map(|pb::AlarmMember { member_id, alarm }| {
            let name = pb::AlarmType::try_from(*alarm).map(|kind| kind.as_str_name().to_owned());
            [format!("{member_id:x}"), name.unwrap_or_else(|_| alarm.to_string())]
        });
        let json = |[member, alarm]: [String; 2]| json!({ "member": member, "alarm": alarm });
        c.print_list(rows, json, ["MEMBER", "ALARM"], |row| row);
        Ok(())
    }
}
