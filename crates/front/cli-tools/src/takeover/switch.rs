//! `synod takeover switch`: raises the alarm that makes etcd refuse writes, or leaves etcd as it was.

use super::{alarm, auth_fingerprint};
use crate::CliResult;
use synod_api_proto::etcdserverpb::{
    self as pb, alarm_request::AlarmAction, maintenance_client::MaintenanceClient,
};
use synod_cli::client::ConnectArgs;
use synod_cli_base::note;
use synod_client::Connection;

/// Major and minor version of the oldest etcd that can be taken over.
const OLDEST_ETCD: (u32, u32) = (3, 5);

pub(super) async fn run(connect: &ConnectArgs, etcd: &Connection) -> CliResult {
    let checked = check(connect, etcd).await;
    checked.map_err(|reason| format!("{reason}; nothing was changed in etcd"))?;
    let revision = raise_alarm(async |action| alarm(connect, etcd, action).await).await?;
    if connect.is_json() {
        println!("{}", serde_json::json!({ "revision": revision }))
    } else {
        println!("etcd refuses writes from now on; its last revision is {revision}")
    }
    note(
        "if etcd has leases, each `synod tool takeover follow` waits until etcd is stopped: stop etcd once every one of those commands asks you to",
    );
    Ok(())
}

/// Checks that this etcd meets the requirements for finishing a copy.
async fn check(connect: &ConnectArgs, etcd: &Connection) -> CliResult {
    let mut maintenance = MaintenanceClient::new(etcd.clone());
    check_version(&connect.call(maintenance.status(pb::StatusRequest {})).await?.version)?;
    auth_fingerprint(connect, etcd).await.map(drop)
}

fn check_version(version: &str) -> CliResult {
    let mut numbers = version.split('.').map(|number| number.parse::<u32>().ok());
    let found = numbers.next().flatten().zip(numbers.next().flatten());
    if found.is_some_and(|found| found >= OLDEST_ETCD) {
        return Ok(());
    }
    let (major, minor) = OLDEST_ETCD;
    Err(format!(
        "etcd must be {major}.{minor} or later, but is {version:?}: upgrade it, or migrate from \
         a snapshot with `synod keyspace snapshot restore`"
    ))
}

/// Raises the alarm and returns etcd's last revision. `send` behaves like [`alarm`].
async fn raise_alarm(
    mut send: impl AsyncFnMut(AlarmAction) -> CliResult<Option<i64>>,
) -> CliResult<i64> {
    // An earlier switch must never be undone: Synod may have taken writes since.
    if let Some(revision) = send(AlarmAction::Get).await? {
        return Ok(revision);
    }
    let confirmed = match send(AlarmAction::Activate).await {
        Ok(_) => send(AlarmAction::Get).await,
        // A request without an answer may still have been applied.
        Err(reason) => Err(reason),
    };
    let reason = match confirmed {
        Ok(Some(revision)) => return Ok(revision),
        Ok(None) => "etcd did not confirm the alarm that blocks writes".to_owned(),
        Err(reason) => reason,
    };
    Err(match send(AlarmAction::Deactivate).await {
        Ok(_) => format!(
            "{reason}; the switch was rolled back and etcd accepts writes again: remove any copy \
             that has finished"
        ),
        Err(also) => format!(
            "{reason}; undoing the switch failed too ({also}), so etcd may refuse writes: switch \
             again, or run `etcdctl alarm disarm`"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use AlarmAction::{Activate, Deactivate, Get};

    /// Runs the switch against scripted responses; returns its result and the requests that it
    /// sent.
    fn switch(responses: Vec<CliResult<Option<i64>>>) -> (CliResult<i64>, Vec<AlarmAction>) {
        let mut responses = responses.into_iter();
        let mut sent = Vec::new();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let result = runtime.block_on(raise_alarm(async |action| {
            sent.push(action);
            responses.next().unwrap()
        }));
        (result, sent)
    }

    #[test]
    fn old_and_unknown_versions_are_refused() {
        for version in ["3.5.1", "3.7.0-alpha.0", "3.10.2", "4.0.0"] {
            assert_eq!(check_version(version), Ok(()), "{version}");
        }
        for version in ["3.4.23", "2.9.0", "3", ""] {
            assert!(check_version(version).is_err(), "{version}");
        }
    }

    #[test]
    fn confirmed_alarm_stays_active() {
        let first = switch(vec![Ok(None), Ok(Some(7)), Ok(Some(7))]);
        assert_eq!(first, (Ok(7), vec![Get, Activate, Get]));
        assert_eq!(switch(vec![Ok(Some(7))]), (Ok(7), vec![Get]));
        assert_eq!(switch(vec![Err("timeout".into())]).1, [Get]);
    }

    #[test]
    fn failed_switch_is_rolled_back() {
        let timeout = || -> CliResult<Option<i64>> { Err("timeout".into()) };
        for responses in [
            vec![Ok(None), timeout(), Ok(None)],
            vec![Ok(None), Ok(None), Ok(None), Ok(None)],
            vec![Ok(None), Ok(Some(7)), timeout(), Ok(None)],
        ] {
            let (result, sent) = switch(responses);
            assert!(result.is_err_and(|reason| reason.contains("was rolled back")));
            assert_eq!(sent.last(), Some(&Deactivate));
        }
        let (result, _) = switch(vec![Ok(None), timeout(), timeout()]);
        assert!(result.is_err_and(|reason| reason.contains("etcdctl alarm disarm")));
    }
}
