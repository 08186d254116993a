//! `synod route behind-proxy`.

use crate::CliResult;
use crate::client::ConnectArgs;
use clap::Args;
use serde_json::json;
use synod_api_records::routes::{FRONT_PROXY, FRONT_PROXY_COPY, FrontProxy, HEALTH_PATH};
use synod_changes::routes::is_denied;
use synod_cli_base::{note, printable};
use synod_client::{Change, Client};

#[derive(Args)]
pub(super) struct BehindProxyArgs {
    /// `cloudflare`, the addresses or CIDR blocks of other proxies, or `off` [default: show the setting]
    #[arg(value_delimiter = ',', value_name = "PROXY")]
    proxies: Vec<String>,
}

fn describe_error(error: synod_client::Error) -> String {
    match is_denied(&error) {
        true => format!("only an administrator can see or change this setting: {error}"),
        false => error.to_string(),
    }
}

fn describe(proxy: Option<&FrontProxy>) -> String {
    let Some(FrontProxy { networks, cloudflare }) = proxy else {
        return "the cluster is behind no proxy".into();
    };

    let preset = format!("Cloudflare ({} networks)", cloudflare.len());
    let mut names = Vec::from_iter((!cloudflare.is_empty()).then_some(preset));
    names.extend(networks.iter().cloned());
    printable(&format!(
        "the cluster is behind {}; health checks go to {HEALTH_PATH}",
        names.join(", ")
    ))
}

async fn read(client: &Client) -> CliResult<Option<FrontProxy>> {
    let stored = client.get(FRONT_PROXY).await.map_err(describe_error)?;
    Ok(synod_facts::Record::read(FRONT_PROXY, stored.as_deref()).known()?)
}

/// Writes the balancers' copy too, so that they need not wait for the leader.
async fn write(client: &Client, proxy: Option<&FrontProxy>) -> CliResult {
    let change = |key: &str| match proxy {
        Some(proxy) => Change::Put(key.into(), json!(proxy).to_string().into(), 0),
        None => Change::Delete(key.into()),
    };

    let changes = vec![change(FRONT_PROXY), change(FRONT_PROXY_COPY)];
    client.write_if(Vec::new(), changes, None).await.map_err(describe_error)?;
    note("the balancers apply this to new connections at once, and renew the open ones");
    Ok(())
}

impl BehindProxyArgs {
    pub async fn run(&self, client: &Client, connect: &ConnectArgs) -> CliResult {
        let proxy = match &self.proxies[..] {
            [] => read(client).await?,
            [word] if word == "off" => {
                write(client, None).await?;
                None
            }
            words => {
                let proxy = FrontProxy::from_words(words)?;
                write(client, Some(&proxy)).await?;
                Some(proxy)
            }
        };

        let text = describe(proxy.as_ref());
        connect.print(json!({ "proxy": proxy, "health_path": HEALTH_PATH }), text);
        Ok(())
    }
}
