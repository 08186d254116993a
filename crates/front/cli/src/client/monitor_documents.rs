//! `synod scrape`, `synod retention`, and the commands of `synod rules` for the files that the cluster
//! stores.

use super::node_http::get_json;
use super::notify::{Node, check_status, parse};
use super::{ConnectArgs, format_timestamp};
use crate::{CliResult, rules};
use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;
use std::path::PathBuf;
use synod_api_records::monitoring::{
    Action, CHANGE_PATH, ChangeRequest, ChangeResponse, DOCUMENT_PATH, DOCUMENTS_PATH, Document,
    DocumentId, HISTORY_PATH, Kind, Listing, NODES_PATH, NodeReport, RETENTION_NAME,
};
use synod_cli_base::protection::is_person_present;
use synod_cli_base::{input, note};
use synod_formats::format_bytes;
use synod_promql::format_duration;

const RULE_KINDS: &[Kind] = &[Kind::Rules, Kind::LogRules];

#[derive(Subcommand)]
pub(super) enum StoredRulesCommand {
    /// Store a rule file in the cluster, for all nodes
    Set {
        #[command(flatten)]
        subject: RulesName,
        /// Rule file; use - for standard input
        file: PathBuf,
        /// Check the file with the cluster, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the stored rule files and those of releases, and the nodes whose own files differ
    Files,
    /// Print a stored rule file
    Show {
        #[command(flatten)]
        subject: RulesName,
        /// Print an earlier version, as `history` lists it
        #[arg(long, value_name = "NUMBER")]
        at_version: Option<u64>,
    },
    /// Remove a stored rule file
    Remove(RulesName),
    /// List the changes of stored rule files
    History {
        /// List an application's changes instead of the cluster's
        #[arg(long, value_name = "NAME")]
        application: Option<String>,
    },
}

#[derive(Args)]
pub(super) struct RulesName {
    /// Name of the stored file
    name: String,
    /// The rules are over events, in the format of Loki's ruler
    #[arg(long)]
    logql: bool,
    /// Application that the rules belong to, and whose data they see
    #[arg(long, value_name = "NAME")]
    application: Option<String>,
}

impl RulesName {
    fn id(self) -> DocumentId {
        let kind = if self.logql { Kind::LogRules } else { Kind::Rules };
        DocumentId { application: self.application, kind, name: self.name }
    }
}

impl StoredRulesCommand {
    pub(super) async fn run(self, connect: &ConnectArgs) -> CliResult {
        match self {
            StoredRulesCommand::Set { subject, file, dry_run } => {
                let action = Action::Set(rules::read(&file)?);
                change(
                    connect,
                    ChangeRequest { dry_run, ..ChangeRequest::new(subject.id(), action) },
                )
                .await
            }
            StoredRulesCommand::Files => list(connect, RULE_KINDS).await,
            StoredRulesCommand::Show { subject, at_version } => {
                show(connect, subject.id(), at_version).await
            }
            StoredRulesCommand::Remove(subject) => {
                change(connect, ChangeRequest::new(subject.id(), Action::Remove)).await
            }
            StoredRulesCommand::History { application } => {
                history(connect, application, RULE_KINDS).await
            }
        }
    }
}

/// Arguments of `synod scrape`.
#[derive(Args)]
pub struct ScrapeArgs {
    #[command(subcommand)]
    command: ScrapeCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum ScrapeCommand {
    /// Store a file of scrape_configs in the cluster, for all nodes
    Set {
        /// Name of the stored file
        name: String,
        /// File with scrape_configs, as in prometheus.yml; use - for standard input
        file: PathBuf,
        /// Check the file with the cluster, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// List the stored files, and the nodes whose own files differ
    List,
    /// Print a stored file
    Show {
        /// Name of the stored file
        name: String,
        /// Print an earlier version, as `history` lists it
        #[arg(long, value_name = "NUMBER")]
        at_version: Option<u64>,
    },
    /// Remove a stored file
    Remove {
        /// Name of the stored file
        name: String,
    },
    /// List the changes of stored files
    History,
}

impl ScrapeArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        let id = |name| DocumentId { application: None, kind: Kind::Scrape, name };

        match self.command {
            ScrapeCommand::Set { name, file, dry_run } => {
                let action = Action::Set(rules::read(&file)?);
                change(connect, ChangeRequest { dry_run, ..ChangeRequest::new(id(name), action) })
                    .await
            }
            ScrapeCommand::List => list(connect, &[Kind::Scrape]).await,
            ScrapeCommand::Show { name, at_version } => show(connect, id(name), at_version).await,
            ScrapeCommand::Remove { name } => {
                change(connect, ChangeRequest::new(id(name), Action::Remove)).await
            }
            ScrapeCommand::History => history(connect, None, &[Kind::Scrape]).await,
        }
    }
}

/// Arguments of `synod retention`.
#[derive(Args)]
pub struct RetentionArgs {
    #[command(subcommand)]
    command: RetentionCommand,
    #[command(flatten)]
    connect: ConnectArgs,
}

#[derive(Subcommand)]
enum RetentionCommand {
    /// Show how long and how much each node keeps
    Show,
    /// Store the retention of all nodes; what you leave out is up to each node's settings
    #[command(group(ArgGroup::new("limit").required(true).multiple(true)))]
    Set {
        /// How long samples are kept, such as 90d or 1y
        #[arg(group = "limit")]
        time: Option<String>,
        /// How much each node keeps at most, such as 20GB; 0 is no limit
        #[arg(long, group = "limit")]
        size: Option<String>,
        /// Do not ask before samples are deleted
        #[arg(long)]
        yes: bool,
    },
    /// Return to each node's own settings
    Remove {
        /// Do not ask before samples are deleted
        #[arg(long)]
        yes: bool,
    },
    /// List the changes of the retention
    History,
}

impl RetentionArgs {
    pub(crate) async fn run(self) -> CliResult {
        let connect = &self.connect;
        let (action, is_confirmed) = match self.command {
            RetentionCommand::Show => return show_retention(connect).await,
            RetentionCommand::History => return history(connect, None, &[Kind::Retention]).await,
            RetentionCommand::Remove { yes } => (Action::Remove, yes),
            RetentionCommand::Set { time, size, yes } => {
                let fields = [("time", time), ("size", size)].into_iter();
                let lines =
                    fields.filter_map(|(name, value)| Some(format!("{name}: {}\n", json!(value?))));
                (Action::Set(lines.collect()), yes)
            }
        };

        let id =
            DocumentId { application: None, kind: Kind::Retention, name: RETENTION_NAME.into() };
        change(connect, ChangeRequest { is_confirmed, ..ChangeRequest::new(id, action) }).await
    }
}

fn with_query(path: &str, pairs: &[(&str, Option<String>)]) -> String {
    let given = pairs.iter().filter_map(|(name, value)| Some((name, value.as_ref()?)));
    format!(
        "{path}?{}",
        form_urlencoded::Serializer::new(String::new()).extend_pairs(given).finish()
    )
}

async fn change(connect: &ConnectArgs, mut request: ChangeRequest) -> CliResult {
    request.id.validate()?;
    if let Action::Set(text) = &request.action {
        request.id.check_size(text).map_err(|reason| format!("{}: {reason}", request.id))?;
    }
    let (node, _) = Node::list(connect, DOCUMENTS_PATH, check_status).await?;

    if request.id.kind == Kind::Retention && !request.is_confirmed {
        let trial = json!(ChangeRequest { dry_run: true, ..request.clone() });
        let planned: ChangeResponse = parse(&node.post(CHANGE_PATH, trial).await?)?;

        if let Some(loss) = planned.loss {
            let refusal = format!("nothing was changed: {loss}. Pass --yes to accept that");
            if !is_person_present() {
                return Err(refusal);
            }
            input::require_yes(&format!("{loss}. Go on?"), "nothing was changed")?;
            request.is_confirmed = true;
        }
    }

    let body = node.post(CHANGE_PATH, json!(request)).await?;
    let ChangeResponse { id, version, is_changed, warnings, .. } = parse(&body)?;
    warnings.iter().for_each(|warning| note(warning));

    let outcome = match request.action {
        _ if !is_changed => format!("unchanged since version {version}"),
        _ if request.dry_run => "valid; nothing was changed".to_owned(),
        Action::Set(_) => format!("stored as version {version}"),
        Action::Remove => "removed".to_owned(),
    };
    connect.print(body, format!("{id}: {outcome}"));
    Ok(())
}

fn print_documents(connect: &ConnectArgs, documents: Vec<Document>) {
    let row = |document: Document| {
        let origin = match (document.release, document.version) {
            (Some(number), _) => format!("release {number}"),
            (None, Some(number)) => format!("version {number}"),
            (None, None) => "-".into(),
        };
        let removal = document.is_removal.then(|| "removed".to_owned());

        [
            document.id.to_string(),
            origin,
            format_timestamp(document.at_ms),
            document.user.unwrap_or_else(|| "-".into()),
            document.error.or(removal).unwrap_or_default(),
        ]
    };
    connect.print_list(documents, |one| json!(one), ["FILE", "FROM", "TIME", "USER", "NOTE"], row);
}

async fn list(connect: &ConnectArgs, kinds: &[Kind]) -> CliResult {
    let Listing { mut documents, warnings, .. } = get_json(connect, DOCUMENTS_PATH).await?;
    documents.retain(|document| kinds.contains(&document.id.kind));

    warnings.iter().for_each(|warning| note(warning));
    if documents.is_empty() && !connect.is_json() {
        note("the cluster stores no such file: `set NAME FILE` adds one");
    }
    print_documents(connect, documents);

    let accept = |status, text| match status {
        // A team sees no nodes.
        403 => Ok("[]".to_owned()),
        _ => check_status(status, text),
    };
    let (_, reports) = Node::list(connect, NODES_PATH, accept).await?;
    for NodeReport { node, warnings, .. } in parse::<Vec<NodeReport>>(&reports)? {
        warnings.iter().for_each(|warning| note(&format!("{node} {warning}")));
    }
    Ok(())
}

async fn show(connect: &ConnectArgs, id: DocumentId, version: Option<u64>) -> CliResult {
    let pairs = [
        ("application", id.application),
        ("kind", Some(id.kind.name().to_owned())),
        ("name", Some(id.name)),
        ("version", version.map(|number| number.to_string())),
    ];
    let document: Document = get_json(connect, &with_query(DOCUMENT_PATH, &pairs)).await?;

    // A redirection must get the file as it was stored, and a terminal must not obey it.
    let text = document.text.as_deref().unwrap_or_default();
    if connect.is_json() || std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        connect.print_lines(json!(document), text.lines().map(str::to_owned));
    } else {
        print!("{text}");
    }
    Ok(())
}

async fn history(connect: &ConnectArgs, application: Option<String>, kinds: &[Kind]) -> CliResult {
    let path = with_query(HISTORY_PATH, &[("application", application)]);
    let mut changes: Vec<Document> = get_json(connect, &path).await?;

    changes.retain(|change| kinds.contains(&change.id.kind));
    print_documents(connect, changes);
    Ok(())
}

async fn show_retention(connect: &ConnectArgs) -> CliResult {
    let reports: Vec<NodeReport> = get_json(connect, NODES_PATH).await?;

    let row = |NodeReport { node, config, .. }| {
        let Some(config) = config else { return [node, "unknown".into(), "unknown".into()] };
        let size = match config.retention.bytes {
            0 => "no limit".into(),
            bytes => format_bytes(bytes),
        };
        [node, format_duration(config.retention.time_ms as i64), size]
    };
    connect.print_list(reports, |report| json!(report), ["NODE", "TIME", "SIZE"], row);
    Ok(())
}
