//! `synod alarm`: lists and clears the alarms that make a cluster reject requests.

use super::{CellFlag, ConnectArgs, table};
use crate::CliResult;
use clap::{Args, Subcommand};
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
        let (c, cell) = (&self.connect, &self.cell);
        let action = match self.command {
            AlarmCommand::List => AlarmAction::Get,
            AlarmCommand::Disarm => AlarmAction::Deactivate,
        };
        let channel = c.open().await?;
        let mut client = MaintenanceClient::new(channel.clone());
        let get = pb::AlarmRequest { action: AlarmAction::Get.into(), ..Default::default() };
        let get = cell.wrap_request(c, &channel, get).await?;
        let active_alarms = c.call(client.alarm(get)).await?.alarms;
        if action == AlarmAction::Deactivate {
            for alarm in &active_alarms {
                let pb::AlarmMember { member_id, alarm } = *alarm;
                let disarm = pb::AlarmRequest { action: action.into(), member_id, alarm };
                let disarm = cell.wrap_request(c, &channel, disarm).await?;
                c.call(client.alarm(disarm)).await?;
            }
            return Ok(());
        }
        let alarm_name = |alarm: &pb::AlarmMember| match pb::AlarmType::try_from(alarm.alarm) {
            Ok(kind) => kind.as_str_name().to_owned(),
            Err(_) => alarm.alarm.to_string(),
        };
        let row = |a: &pb::AlarmMember| [format!("{:x}", a.member_id), alarm_name(a)];
        if !c.is_json() {
            let rows: Vec<_> = active_alarms.iter().map(row).collect();
            table::print(["MEMBER", "ALARM"], &rows);
            return Ok(());
        }
        for alarm in &active_alarms {
            let [member, alarm] = row(alarm);
            println!("{}", serde_json::json!({ "member": member, "alarm": alarm }));
        }
        Ok(())
    }
}
