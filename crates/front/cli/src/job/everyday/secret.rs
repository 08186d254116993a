//! `synod secret`: the secret files of an application.
//!
//! **Invariant**: no output has a value, or a word of the command line that may be one.

use super::target::{Finder, FoundJob, Intent, ProjectArgs};
use crate::CliResult;
use crate::client::password;
use crate::job::{variables, with_timeout};
use clap::Subcommand;
use serde_json::json;
use std::collections::BTreeSet;
use std::io::Read;
use synod_changes::secrets::{self, VALUE_BYTES_MAX, check_name, check_removal, uses};
use synod_cli_base::note;
use synod_client::{Session, SessionOptions};
use synod_compose::read_secrets;
use synod_formats::decode_text;
use synod_jobs_placement::validate_name;
use synod_jobs_records::api::Subjects;
use synod_jobs_records::releases::secret_file;

const USAGE: &str = "expected NAME=VALUE, or NAME with the value on stdin, or NAME FILE";

/// The subcommands of `synod secret`.
#[derive(Subcommand)]
pub enum SecretCommand {
    /// Create or replace secrets. Running instances keep the old value until they restart
    #[command(alias = "create")]
    Set {
        /// NAME=VALUE, any number of times; or NAME, to read the value from stdin; or NAME FILE
        #[arg(required = true, value_name = "NAME[=VALUE]")]
        words: Vec<String>,
        /// Read the value from this file
        #[arg(long, value_name = "FILE")]
        from_file: Option<String>,
        #[command(flatten)]
        project: ProjectArgs,
    },
    /// Set a secret for each NAME=VALUE line on stdin, in the format of .env. Put a value with $ or # in
    /// single quotes
    Import(ProjectArgs),
    /// List the secrets, and the services that use them
    List(ProjectArgs),
    /// Delete secrets
    #[command(alias = "unset")]
    Remove {
        /// Names of the secrets
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Delete a secret although a service uses it, and could not start again
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        project: ProjectArgs,
    },
}

/// Reads a file, or stdin for `-`.
fn read_value(path: &str) -> CliResult<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut read = |input: &mut dyn Read| input.take(VALUE_BYTES_MAX + 1).read_to_end(&mut bytes);
    let count = match path {
        "-" => read(&mut std::io::stdin()),
        _ => std::fs::File::open(path).and_then(|mut file| read(&mut file)),
    };
    match count.map_err(|e| format!("cannot read the value's file: {e}; {USAGE}"))? as u64 {
        0 => Err(format!("the input is empty, so nothing was changed; {USAGE}")),
        1..=VALUE_BYTES_MAX => Ok(bytes),
        _ => Err(format!("a secret is limited to {} KiB", VALUE_BYTES_MAX >> 10)),
    }
}

fn read_values(
    mut words: Vec<String>,
    from_file: Option<String>,
) -> CliResult<Vec<(String, Vec<u8>)>> {
    let pair =
        |word: &String| word.split_once('=').map(|(name, value)| (name.into(), value.into()));
    if let Some(pairs) =
        words.iter().map(pair).collect::<Option<_>>().filter(|_| from_file.is_none())
    {
        return Ok(pairs);
    }
    words.extend(from_file);
    check_name(&words[0]).map_err(|rule| format!("{USAGE}; {rule}"))?;
    let value = match &words[..] {
        [name] => match password::ask_twice(&format!("value of {name}")).transpose()? {
            Some(typed) if typed.is_empty() => return Err("nothing was changed".into()),
            Some(typed) => typed.into_bytes(),
            None => read_value("-")?,
        },
        [_, path] => read_value(path)?,
        _ => return Err(USAGE.into()),
    };
    Ok(vec![(words.swap_remove(0), value)])
}

/// The secrets of one application.
struct Secrets {
    finder: Finder,
    application: String,
    jobs: Vec<FoundJob>,
    session: Session,
}

impl SecretCommand {
    pub(super) async fn run(self) -> CliResult {
        let (SecretCommand::Set { project, .. }
        | SecretCommand::Remove { project, .. }
        | SecretCommand::Import(project)
        | SecretCommand::List(project)) = &self;
        let finder = project.open(Intent::Change).await?;
        let application = finder.application()?.to_owned();
        validate_name("application", &application)?;
        // The job API does not see a write of a file.
        if !matches!(self, SecretCommand::List(_)) {
            let subjects = Subjects::application(&application);
            with_timeout(&finder.connect, finder.jobs.confirm(&subjects)).await?;
        }
        // Typing may take longer than a session lasts.
        let values = match &self {
            SecretCommand::Set { words, from_file, .. } => {
                read_values(words.clone(), from_file.clone())?
            }
            SecretCommand::Import(_) => {
                let text = decode_text(&read_value("-")?).map_err(|e| format!("stdin: {e}"))?;
                let variables = read_secrets(&text, &variables::environment())
                    .map_err(|e| format!("nothing was changed: {e}"))?;
                variables.into_iter().map(|(name, value)| (name, value.into_bytes())).collect()
            }
            _ => Vec::new(),
        };
        let jobs = finder.read(Some(&application)).await?;
        let client = finder.jobs.client();
        let session =
            async { Ok(client.open_session(SessionOptions::named("synod secret")).await?) };
        let session = with_timeout(&finder.connect, session).await?;
        let secrets = Secrets { finder, application, jobs, session };
        let done = match self {
            SecretCommand::List(_) => secrets.list().await,
            SecretCommand::Remove { names, force, .. } => secrets.remove(&names, force).await,
            _ => secrets.set(values).await,
        };
        let Secrets { finder, session, .. } = secrets;
        let _ = with_timeout(&finder.connect, async { Ok(session.close().await?) }).await;
        done
    }
}

impl Secrets {
    async fn call<T>(
        &self,
        call: impl Future<Output = Result<T, synod_client::Error>>,
    ) -> CliResult<T> {
        let done = with_timeout(&self.finder.connect, async { Ok(call.await?) }).await;
        done.map_err(|e| format!("the secrets of {}: {e}", self.application))
    }

    /// Returns the jobs that use a secret, and can start again by themselves.
    fn users(&self, name: &str) -> Vec<String> {
        let file = secret_file(&self.application, name);
        let is_user = |job: &&FoundJob| !job.has_ended() && uses(job.spec(), &file);
        self.jobs.iter().filter(is_user).map(FoundJob::label).collect()
    }

    fn describe(&self, name: &str) -> serde_json::Value {
        let file = secret_file(&self.application, name);
        json!({ "application": self.application, "name": name, "file": file, "used_by": self.users(name) })
    }

    fn print(&self, name: &str, state: &str) {
        let mut object = self.describe(name);
        object["state"] = state.into();
        self.finder.connect.print(object, format!("{name}: {state}"));
    }

    async fn set(&self, values: Vec<(String, Vec<u8>)>) -> CliResult {
        values.iter().try_for_each(|(name, _)| check_name(name))?;
        let mut is_sealed = true;
        let mut unused = Vec::new();
        let mut users = BTreeSet::<String>::new();
        for (name, value) in values {
            let file = secret_file(&self.application, &name);
            is_sealed &= self.call(self.session.files().set_secret(&file, value)).await?.1;
            self.print(&name, "set");
            let project = self.finder.project_of(&self.application);
            let declared = project.and_then(|project| project.secrets.get(&file));
            if matches!(declared, Some(Some(_))) {
                note(&format!(
                    "the next `synod deploy` overwrites {name}, unless you declare it `external`"
                ));
            }
            match self.users(&name) {
                own if own.is_empty() && matches!(declared, Some(None)) => {
                    note(&format!(
                        "`synod deploy` gives {name} to the services of the Compose file"
                    ));
                }
                own if own.is_empty() => unused.push(name),
                own => users.extend(own),
            }
        }
        if !is_sealed {
            note(
                "secrets are stored in clear text, because sealing (encryption of secrets) is not enabled",
            );
        }
        if let Some(name) = unused.first() {
            let names = unused.join(", ");
            let file = secret_file(&self.application, name);
            note(&format!(
                "no service uses {names} yet. Add this to the Compose file, and run `synod deploy`:\n  \
                 at the top:   secrets: {{ {name}: {{ external: true }} }}\n  \
                 in a service: secrets: [{{ source: {name}, x-synod: {{ env: {name} }} }}]\n\
                 or pass `--env-from {name}={file}` to `synod deploy SERVICE`"
            ));
        }
        if let Some(first) = users.pop_first() {
            let restart =
                users.iter().fold(synod_advice::restart(first), |all, user| all.arg(user));
            note(&format!("{restart} applies the new value"));
        }
        Ok(())
    }

    async fn names(&self) -> CliResult<Vec<String>> {
        self.call(secrets::names(self.session.files(), &self.application)).await
    }

    async fn list(&self) -> CliResult {
        let names = self.names().await?;
        if names.is_empty() {
            note(&format!("{} has no secrets; `synod secret set` adds one", self.application));
        }
        let row = |name: &String| [name.clone(), self.users(name).join(", ")];
        self.finder.connect.print_list(
            &names,
            |name| self.describe(name),
            ["NAME", "USED BY"],
            row,
        );
        Ok(())
    }

    async fn remove(&self, names: &[String], force: bool) -> CliResult {
        let existing = self.names().await?;
        for name in names {
            let users = if force { Vec::new() } else { self.users(name) };
            check_removal(&self.application, name, &existing, &users)?;
        }
        for name in names {
            self.call(secrets::remove(self.session.files(), &self.application, name)).await?;
            self.print(name, "removed");
        }
        Ok(())
    }
}
