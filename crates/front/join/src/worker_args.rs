//! The options of `synod worker` that depend on whether it has joined with a token.

use crate::identity::{Identity, JoinOptions};
use clap::Args;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use synod_cli_base::access::{MembersArgs, has_explicit_endpoints};
use synod_client::address_of;

const DEFAULT_PORT: u16 = 2378;

/// The value of `--listen`, or `None` for `auto`.
#[derive(Clone, Copy)]
struct Listen(Option<SocketAddr>);

fn parse_listen(text: &str) -> Result<Listen, std::net::AddrParseError> {
    (text != "auto").then(|| text.parse()).transpose().map(Listen)
}

/// A worker's token, name and addresses.
#[derive(Args)]
pub struct JoinArgs {
    /// Join with this token from `synod admin join-token create`. The worker keeps its certificate in
    /// --data-dir, so it restarts without a token
    #[arg(long, env = "SYNOD_JOIN", hide_env_values = true, value_name = "TOKEN")]
    join: Option<String>,
    /// Name of this worker; must be unique in the cluster [default: the name with which it joined, or
    /// the host name]
    #[arg(long, env = "SYNOD_NAME", value_name = "NAME")]
    name: Option<String>,
    /// Address on which job output is served; uses TLS if the worker has a certificate. `auto` is
    /// 127.0.0.1:2378, or port 2378 of the address from which the worker joined
    #[arg(long, default_value = "auto", value_parser = parse_listen, value_name = "HOST:PORT")]
    listen: Listen,
    /// URL to advertise, if it differs from the --listen address
    #[arg(long, value_name = "URL")]
    advertise_url: Option<String>,
}

/// A worker's name and addresses, with the defaults filled in.
pub struct Presence {
    /// The worker's name in the cluster.
    pub name: String,
    /// Where it serves its tasks' output.
    pub listen: SocketAddr,
    /// The URL at which others reach it, if that differs.
    pub advertise_url: Option<String>,
    /// The worker's identity, if it has joined with a token.
    pub identity: Option<Identity>,
}

fn host_of(url: &str) -> String {
    let address = address_of(url);
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']']).to_owned()
}

impl JoinArgs {
    /// Joins, or loads the identity from an earlier start, and makes `members` use it.
    pub async fn resolve(
        self,
        members: &mut MembersArgs,
        data_dir: &Path,
    ) -> Result<Presence, synod_facts::Error> {
        let JoinArgs { join, name, listen: Listen(listen), advertise_url } = self;
        let host_name = || rustix::system::uname().nodename().to_string_lossy().into_owned();
        let new_name = name.clone().unwrap_or_else(host_name);
        let own_ip = listen.map(|listen| listen.ip()).filter(|ip| !ip.is_unspecified());
        let options = JoinOptions {
            data_dir,
            token: join.as_deref(),
            name: &new_name,
            host: advertise_url.as_deref().map(host_of).or(own_ip.map(|ip| ip.to_string())),
            endpoints: has_explicit_endpoints().then_some(&members.endpoints[..]),
        };
        let identity = match (members.access.has_credentials(), &join) {
            (false, _) => Identity::open(options).await?,
            (true, None) => None,
            (true, Some(_)) => {
                return Err("--join cannot be used with --cert, --key or --user".into());
            }
        };
        let Some(identity) = identity else {
            let listen = listen.unwrap_or((Ipv4Addr::LOCALHOST, DEFAULT_PORT).into());
            return Ok(Presence { name: new_name, listen, advertise_url, identity: None });
        };
        if let Some(other) = name.filter(|name| *name != identity.name) {
            let joined_name = &identity.name;
            return Err(format!(
                "this worker has joined as {joined_name:?}, and cannot be renamed to {other:?}"
            )
            .into());
        }
        identity.adopt(members)?;
        let ip = identity.host.parse::<IpAddr>().ok();
        let listen =
            listen.unwrap_or((ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), DEFAULT_PORT).into());
        identity.check_address(listen.ip())?;
        let port = listen.port();
        let address = match ip {
            Some(ip) => SocketAddr::new(ip, port).to_string(),
            None => format!("{}:{port}", identity.host),
        };
        let advertise_url = advertise_url.or(Some(format!("https://{address}")));
        Ok(Presence {
            name: identity.name.clone(),
            listen,
            advertise_url,
            identity: Some(identity),
        })
    }
}
