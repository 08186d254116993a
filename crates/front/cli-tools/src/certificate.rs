//! `synod certificate`: issues a certificate, or revokes one.

use crate::CliResult;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use serde_json::json;
use std::path::PathBuf;
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::auth_client::AuthClient;
use synod_cli::client::ConnectArgs;
use synod_cli_base::printable;
use synod_kv_coordination::{RECORDS_HEADER, REVOKED_PREFIX};
use synod_server::CertificateArgs;
use synod_tls::{MEMBER_COMMON_NAME, PeerCertificate};
use tonic::metadata::MetadataValue;

/// Arguments of `synod certificate`. They are parsed by hand because the derived parser would
/// demand a user for `revoke` whenever the environment names a cluster file.
pub enum CertificateCommand {
    /// `synod admin certificate USER`
    Issue(CertificateArgs),
    /// `synod admin certificate revoke`
    Revoke(Box<RevokeArgs>),
}

/// Arguments of `synod certificate revoke`.
#[derive(Args)]
pub struct RevokeArgs {
    /// Certificate to revoke (PEM)
    #[arg(required_unless_present_any = ["serial", "list"], conflicts_with_all = ["serial", "list"])]
    file: Option<PathBuf>,
    /// Select the certificate by serial number, as printed by `openssl x509 -serial`
    #[arg(long, value_name = "HEX", value_parser = parse_serial, conflicts_with = "list")]
    serial: Option<String>,
    /// List the serial numbers of revoked certificates instead
    #[arg(long)]
    list: bool,
    #[command(flatten)]
    connect: ConnectArgs,
}

impl FromArgMatches for CertificateCommand {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(match matches.subcommand() {
            Some((_, inner)) => Self::Revoke(Box::new(RevokeArgs::from_arg_matches(inner)?)),
            None => Self::Issue(CertificateArgs::from_arg_matches(matches)?),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for CertificateCommand {
    fn augment_args(command: Command) -> Command {
        let revoke = RevokeArgs::augment_args(Command::new("revoke")).about(
            "Revoke a user's certificate across the whole cluster, or list revoked certificates",
        );
        CertificateArgs::augment_args(command)
            .subcommand(revoke)
            .subcommand_negates_reqs(true)
            .args_conflicts_with_subcommands(true)
            .disable_help_subcommand(true)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl CertificateCommand {
    /// Runs the command.
    pub fn run(self) -> CliResult {
        match self {
            Self::Issue(args) => args.run(),
            Self::Revoke(args) => tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .map_err(|e| format!("cannot start a runtime: {e}"))?
                .block_on(args.run()),
        }
    }
}

fn parse_serial(text: &str) -> Result<String, String> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err("expected a hexadecimal serial number".into());
    }
    Ok(digits.trim_start_matches('0').to_owned())
}

impl RevokeArgs {
    async fn run(&self) -> CliResult {
        let Some(file) = &self.file else {
            return match self.serial.as_deref().filter(|_| !self.list) {
                Some(serial) => revoke(&self.connect, serial).await,
                None => list(&self.connect).await,
            };
        };
        let certificate = PeerCertificate::open(file)?;
        if certificate.name.as_deref() == Some(MEMBER_COMMON_NAME) {
            return Err(
                "a node's certificate cannot be revoked: replace the cluster file instead".into()
            );
        }
        let damaged = || format!("{}: the certificate is damaged", file.display());
        let serial = certificate.serial().ok_or_else(damaged)?;
        revoke(&self.connect, &serial).await
    }
}

async fn revoke(connect: &ConnectArgs, serial: &str) -> CliResult {
    let mut auth = AuthClient::new(connect.open().await?);
    if !connect.call(auth.auth_status(pb::AuthStatusRequest {})).await?.enabled {
        let reason = "authentication is disabled, so the revocation would have no effect: enable authentication, or \
             list the certificate in client-crl-file";
        return Err(reason.into());
    }
    let record = pb::AuthRoleAddRequest { name: format!("{REVOKED_PREFIX}{serial}") };
    if let Err(reason) = connect.call(auth.role_add(record)).await
        && !reason.contains("role name already exists")
    {
        return Err(reason);
    }
    if connect.is_json() {
        println!("{}", json!({ "serial": serial }))
    } else {
        println!("certificate {serial} is revoked")
    }
    Ok(())
}

async fn list(connect: &ConnectArgs) -> CliResult {
    let mut auth = AuthClient::new(connect.open().await?);
    let mut request = tonic::Request::new(pb::AuthRoleListRequest {});
    request.metadata_mut().insert(RECORDS_HEADER, MetadataValue::from_static("1"));
    let roles = connect.call(auth.role_list(request)).await?.roles;
    for serial in roles.iter().filter_map(|role| role.strip_prefix(REVOKED_PREFIX)) {
        if connect.is_json() {
            println!("{}", json!({ "serial": serial }))
        } else {
            println!("{}", printable(serial))
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serial_numbers_are_normalized() {
        assert_eq!(parse_serial("00:0A:F0").as_deref(), Ok("af0"));
        assert!(parse_serial("").is_err() && parse_serial("serial=0A").is_err());
    }
}
