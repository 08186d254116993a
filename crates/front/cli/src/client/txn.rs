//! `synod txn`: runs, lists and explains transactions.

use super::{ConnectArgs, EXIT_TEMPFAIL, FenceFlag, display_bytes, display_inline, kv_json};
use super::{txn_parser, txn_resolve};
use crate::CliResult;
use clap::{Args, Subcommand};
use serde_json::json;
use std::io::{IsTerminal, stdin};
use synod_api_proto::etcdserverpb as pb;
use synod_api_proto::etcdserverpb::kv_client::KvClient;
use synod_api_proto::mvccpb::KeyValue;
use synod_api_proto::synod::v1;
use synod_api_proto::synod::v1::transaction_client::TransactionClient;
use synod_cli_base::input;
use synod_kv_twophase::CROSS_CELL_HEADER;

/// Arguments of `synod txn`.
///
/// A condition is `value(KEY)=X`, `version(KEY)>N`, `create(KEY)=N`, `mod(KEY)<N` or
/// `lease(KEY)!=N`; an operation is `put KEY VALUE`, `get KEY` or `del KEY`.
///
/// If none are given, the transaction is read from standard input in etcdctl's `txn` format.
#[derive(Args)]
#[command(verbatim_doc_comment, args_conflicts_with_subcommands = true)]
pub struct TxnArgs {
    #[command(subcommand)]
    command: Option<TxnCommand>,
    /// Condition, such as 'mod(KEY)=0'; all conditions must hold
    #[arg(long = "if", value_name = "CONDITION")]
    conditions: Vec<String>,
    /// Operation to run if all conditions hold, such as 'put KEY VALUE'
    #[arg(long = "then", value_name = "OPERATION")]
    success: Vec<String>,
    /// Operation to run if any condition fails
    #[arg(long = "else", value_name = "OPERATION")]
    failure: Vec<String>,
    /// Exit with 75 if any condition fails
    #[arg(long)]
    exit_code: bool,
    #[command(flatten)]
    fence: FenceFlag,
    #[command(flatten)]
    connect: ConnectArgs,
}

/// Number of hex digits in a transaction ID.
const ID_DIGITS: usize = 32;

#[derive(Subcommand)]
enum TxnCommand {
    /// List undecided cross-cell transactions and the keys they hold
    List,
    /// Commit or roll back a PostgreSQL database's prepared transactions according to the cluster's
    /// decisions
    Resolve(txn_resolve::ResolveArgs),
}

async fn pending(c: &ConnectArgs) -> CliResult<Vec<v1::PendingTransaction>> {
    let mut client = TransactionClient::new(c.open().await?);
    Ok(c.call(client.list(v1::TransactionListRequest {})).await?.transactions)
}

/// Prints the pending cross-cell transactions known to the contacted member.
async fn list(c: &ConnectArgs) -> CliResult {
    for v1::PendingTransaction { id, cell, home, keys, .. } in pending(c).await? {
        let keys: Vec<String> = keys.iter().map(|key| display_inline(key)).collect();
        let text = format!("{id}  {cell} waits for {home}: {}", keys.join(" "));
        c.print_raw(json!({ "id": id, "cell": cell, "home": home, "keys": keys }), text);
    }
    Ok(())
}

/// Runs `synod explain txn`, which shows what a cross-cell transaction is waiting for.
pub(super) async fn explain(c: &ConnectArgs, id: &str) -> CliResult {
    let matching: Vec<_> = pending(c).await?.into_iter().filter(|txn| txn.id == id).collect();
    if matching.is_empty() && (id.len() != ID_DIGITS || !id.bytes().all(|b| b.is_ascii_hexdigit()))
    {
        let id = display_inline(id.as_bytes());
        return Err(format!(
            "{id} is not a transaction ID: `synod keyspace txn list` shows the pending ones"
        ));
    }
    if c.is_json() {
        let cell = |txn: &v1::PendingTransaction| json!({"cell": txn.cell, "home": txn.home});
        println!("{}", json!({"id": id, "pending": matching.iter().map(cell).collect::<Vec<_>>()}));
        return Ok(());
    }
    if matching.is_empty() {
        println!(
            "no transaction {} holds locks: it has finished, or never existed",
            display_inline(id.as_bytes())
        );
    }
    for txn in matching {
        let keys: Vec<String> = txn.keys.iter().map(|key| display_inline(key)).collect();
        println!("in cell {}, the transaction holds locks on {}", txn.cell, keys.join(" "));
        println!(
            "  waiting for cell {} to commit or abort the transaction; if the coordinator has \
             died, this takes at most a second, provided that cell {} has a leader (`synod keyspace cell list`)",
            txn.home, txn.home
        );
    }
    Ok(())
}

impl TxnArgs {
    /// Builds the request from the flags, or else from stdin.
    fn request(&self) -> CliResult<pb::TxnRequest> {
        let ops = |list: &[String]| {
            list.iter().map(|t| parse_operation(t)).collect::<CliResult<Vec<_>>>()
        };
        let mut request = pb::TxnRequest {
            compare: self
                .conditions
                .iter()
                .map(|t| parse_condition(t))
                .collect::<CliResult<_>>()?,
            success: ops(&self.success)?,
            failure: ops(&self.failure)?,
        };
        let is_empty = |request: &pb::TxnRequest| *request == pb::TxnRequest::default();
        if is_empty(&request) && !stdin().is_terminal() {
            let bytes = input::read(stdin(), input::DOCUMENT_BYTES_MAX)
                .map_err(|e| format!("standard input: {e}"))?;
            let text = String::from_utf8(bytes).map_err(|e| format!("standard input: {e}"))?;
            if !text.is_empty() {
                request = txn_parser::parse_txn(&text)?;
            }
        }
        match is_empty(&request) {
            true => Err("the transaction is empty: pass --if, --then and --else, \
                         or provide it on standard input in `etcdctl txn` format"
                .into()),
            false => Ok(request),
        }
    }

    pub(crate) async fn run(self) -> CliResult {
        match self.command {
            Some(TxnCommand::List) => return list(&self.connect).await,
            Some(TxnCommand::Resolve(args)) => return args.run(&self.connect).await,
            None => {}
        }
        let request = self.request()?;
        let channel = self.connect.open().await?;
        let request = self.fence.wrap_request(&self.connect, &channel, request).await?;
        let mut retry_request =
            tonic::Request::new(v1::TransactionRequest { txn: Some(request.get_ref().clone()) });
        // The metadata carries the sequencer.
        retry_request.metadata_mut().clone_from(request.metadata());
        let done = async {
            match KvClient::new(channel.clone()).txn(request).await {
                // The keys span several cells, which etcd's Txn call does not support.
                Err(status) if status.metadata().contains_key(CROSS_CELL_HEADER) => {
                    let done = TransactionClient::new(channel.clone()).run(retry_request).await?;
                    Ok(done.map(|done| (done.succeeded, done.responses)))
                }
                done => done.map(|done| done.map(|done| (done.succeeded, done.responses))),
            }
        };
        let (succeeded, responses) = self.connect.call(done).await?;
        let branch = if succeeded { "then" } else { "else" };
        let mut read_kvs = Vec::new();
        for op in responses {
            if let Some(pb::response_op::Response::ResponseRange(r)) = op.response {
                read_kvs.extend(r.kvs);
            }
        }
        let line =
            |kv: &KeyValue| format!("\n{}\t{}", display_bytes(&kv.key), display_bytes(&kv.value));
        let json = json!({ "branch": branch, "kvs": Vec::from_iter(read_kvs.iter().map(kv_json)) });
        self.connect
            .print_raw(json, branch.to_owned() + &String::from_iter(read_kvs.iter().map(line)));
        if self.exit_code && !succeeded {
            std::process::exit(EXIT_TEMPFAIL);
        }
        Ok(())
    }
}

fn parse_condition(text: &str) -> CliResult<pb::Compare> {
    use pb::compare::TargetUnion;
    let invalid_condition =
        || format!("{text:?} is not a condition such as mod(KEY)=0 or value(KEY)!=x");
    let (target, rest) = text.split_once('(').ok_or_else(invalid_condition)?;
    let (key, rest) = rest.split_once(')').ok_or_else(invalid_condition)?;
    let split = |(sign, result)| Some((result, rest.trim().strip_prefix(sign)?.trim()));
    let (result, operand) =
        txn_parser::SIGNS.into_iter().find_map(split).ok_or_else(invalid_condition)?;
    let number = || operand.parse::<i64>().map_err(|_| invalid_condition());
    let operand = match target.trim() {
        "value" => TargetUnion::Value(operand.to_owned().into()),
        "version" => TargetUnion::Version(number()?),
        "create" => TargetUnion::CreateRevision(number()?),
        "mod" => TargetUnion::ModRevision(number()?),
        "lease" => TargetUnion::Lease(number()?),
        _ => return Err(invalid_condition()),
    };
    Ok(txn_parser::comparison(key.into(), result, operand))
}

fn parse_operation(text: &str) -> CliResult<pb::RequestOp> {
    use pb::request_op::Request;
    let mut args = text.splitn(3, ' ');
    let key = |w: Option<&str>| w.map(|k| k.to_owned().into());
    let request = match (args.next(), key(args.next()), args.next()) {
        (Some("put"), Some(key), Some(value)) => Request::RequestPut(pb::PutRequest {
            key,
            value: value.to_owned().into(),
            ..Default::default()
        }),
        (Some("get"), Some(key), None) => {
            Request::RequestRange(pb::RangeRequest { key, ..Default::default() })
        }
        (Some("del"), Some(key), None) => {
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, ..Default::default() })
        }
        _ => {
            return Err(format!(
                "{text:?} is not a valid operation: expected put KEY VALUE, get KEY or del KEY"
            ));
        }
    };
    Ok(pb::RequestOp { request: Some(request) })
}
