//! Lends the submitter's access to buckets to a job's tasks, for as long as the job runs.
//!
//! The command holds a session, which also ends if the command is killed. This cluster's store accepts
//! a pair that ends with that session. Any other store needs the submitter's own pair, whose secret
//! therefore stays out of the job's record, in files that end with the session.

use super::replay::plan_paths;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;
use synod_cli_base::note;
use synod_client::{Client, Session, SessionOptions, SessionState, SetOptions};
use synod_mapreduce::Plan;
use synod_mapreduce_runner::JobError;
use synod_s3_client::{ENV_VARIABLES, S3Account, S3Client, S3Url};
use synod_s3_records::{KeyPair, Loan};

/// How long the key outlasts a command that was killed, and how long an outage may last.
const SESSION_TTL: Duration = Duration::from_secs(60);
/// The cluster's files that hold the secrets for other stores. The jobs belong to the application `default`.
const DIRECTORY: &str = "default/job-keys";

const ACCESS_KEY: &str = "AWS_ACCESS_KEY_ID";
const SECRET_KEY: &str = "AWS_SECRET_ACCESS_KEY";
const SESSION_TOKEN: &str = "AWS_SESSION_TOKEN";

/// The credentials of a job's tasks.
pub struct TaskKey {
    session: Session,
    account: S3Account,
}

fn terms(plan: &Plan, session: i64) -> Loan {
    let bucket = |path: &String| S3Url::parse(path).map(|url| url.bucket);
    let inputs = plan.splits.iter().flat_map(|split| &split.0).map(|piece| &piece.path);
    Loan {
        session,
        readable: inputs.filter_map(bucket).collect(),
        writable: plan.bucket.iter().filter_map(bucket).collect(),
    }
}

/// Returns a URL in one of the job's buckets.
pub fn any_url(plan: &Plan) -> Option<S3Url> {
    plan.shared.iter().chain(plan_paths(plan)).find_map(|path| S3Url::parse(path))
}

/// Returns the account with the lent pair if the store accepts that, and otherwise the submitter's.
fn choose_account(own: &S3Client, loan: &Loan, url: &S3Url) -> Result<S3Account, String> {
    let account = own.account();
    if account.endpoint.ends_with(".amazonaws.com") {
        return Ok(account.clone());
    }

    let credentials = loan.key_pair(&account.credentials);
    let lent = S3Account { credentials, token: None, ..account.clone() };
    match S3Client::open(lent.clone())?.find(url) {
        Ok(_) => Ok(lent),
        // Some stores call a long access key a bad request.
        Err(e)
            if e.kind() == ErrorKind::PermissionDenied
                || matches!(own.is_synod(url), Ok(false)) =>
        {
            Ok(account.clone())
        }
        Err(e) => Err(format!("cannot check the job's key pair: {e}")),
    }
}

impl TaskKey {
    pub async fn lend(client: &Client, plan: &Plan, own: &S3Client) -> Result<TaskKey, JobError> {
        let name = format!("mapreduce {}", plan.id);
        let options = SessionOptions { ttl: SESSION_TTL, ..SessionOptions::named(&name) };
        let session = client.open_session(options).await;
        let session = session.map_err(|e| JobError::Io(e.to_string()))?;

        let loan = terms(plan, session.id());
        let url = any_url(plan);
        let own = own.clone();
        let chosen = synod_task::spawn_blocking(move || match url {
            Some(url) => choose_account(&own, &loan, &url),
            None => Ok(own.account().clone()),
        });
        let account = chosen.await.map_err(|e| e.to_string()).flatten().map_err(JobError::Io)?;

        Ok(TaskKey { session, account })
    }

    /// Returns whether the pair ends with the job, and is not the submitter's own.
    pub fn is_lent(&self) -> bool {
        let terms = Loan::parse(&self.account.credentials.access_key);
        terms.is_some_and(|(loan, _)| loan.session == self.session.id())
    }

    /// Returns the variables that select the submitter's store, with nothing secret that outlasts the job.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let KeyPair { access_key, secret_key } = &self.account.credentials;
        let value = |name| match name {
            ACCESS_KEY => Some(access_key.clone()),
            SECRET_KEY => self.is_lent().then(|| secret_key.clone()),
            SESSION_TOKEN => None,
            _ => std::env::var(name).ok(),
        };
        ENV_VARIABLES.into_iter().filter_map(|name| Some((name.to_owned(), value(name)?))).collect()
    }

    /// Returns the secrets that outlast the job, by variable.
    fn secrets(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let token = self.account.token.as_deref().map(|token| (SESSION_TOKEN, token));
        let secret = (SECRET_KEY, self.account.credentials.secret_key.as_str());
        (!self.is_lent()).then_some(secret).into_iter().chain(token)
    }

    fn file(&self, variable: &str) -> String {
        format!("{DIRECTORY}/{:x}.{variable}", self.session.id())
    }

    /// Returns the `env_from` of a job that uses the key.
    pub fn files(&self) -> BTreeMap<String, String> {
        self.secrets().map(|(variable, _)| (variable.to_owned(), self.file(variable))).collect()
    }

    /// Writes the secrets to their files.
    pub async fn store(&self) -> Result<(), JobError> {
        for (variable, value) in self.secrets() {
            let options = SetOptions { ephemeral: true, parents: true, ..SetOptions::default() };
            let file = self.file(variable);
            let stored = self.session.files().set_secret_with(&file, value.to_owned(), options);
            stored.await.map_err(|e| {
                JobError::Io(format!("cannot store the tasks' S3 key pair in the cluster: {e}"))
            })?;
        }
        Ok(())
    }

    pub fn has_ended(&self) -> bool {
        *self.session.state().borrow() == SessionState::Expired
    }

    pub async fn end(self) {
        if let Err(e) = self.session.close().await {
            let seconds = SESSION_TTL.as_secs();
            note(&format!("the job's S3 key pair stays valid for up to {seconds} s: {e}"));
        }
    }
}
