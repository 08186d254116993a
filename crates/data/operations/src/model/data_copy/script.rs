//! The commands that a copy runs in containers.

use super::Method;
use crate::model::postgres_upgrade::{self as upgrade, postgres_script};
use synod_jobs_records::{Database, Job};
use synod_jobs_rules::volumes::databases::{Script, script_for};

/// A step in a container of the source, of the target, or of a temporary service.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Task<'a> {
    /// Runs the user's script.
    Scrub(Method, &'a str),
    /// A step that PostgreSQL's upgrade has too.
    Shared(upgrade::Task),
    /// Dumps PostgreSQL without passwords, and without its ties to other servers. It changes the database.
    PostgresDump,
    PostgresRoles,
    MysqlAwait,
    /// Lists the user's databases that have tables.
    MysqlDatabases,
    /// Dumps the user's databases, which have no accounts.
    MysqlDump,
    MysqlAccounts,
    MysqlLoad,
}

impl Task<'_> {
    pub fn script(self, job: &Job) -> Script {
        let postgres =
            |call: &str| postgres_script(job, &[include_str!("postgresql.sh"), call].concat());
        let mysql = |call: &str| {
            script_for(Database::Mysql, job, &[include_str!("mysql.sh"), call].concat())
        };

        match self {
            Task::Scrub(method, text) => {
                let scrub = include_str!("scrub.sh");
                let script = match method {
                    Method::Postgresql => postgres(&format!("prepare_psql\n{scrub}")),
                    Method::Mysql => mysql(scrub),
                    Method::Files => Script { command: scrub.into(), input: String::new() },
                };
                // Commands are logged, and have a lower limit than input.
                Script { input: script.input + text, ..script }
            }
            Task::Shared(task) => task.script(job),
            Task::PostgresDump => postgres("dump_without_passwords"),
            Task::PostgresRoles => postgres("dump_roles"),
            Task::MysqlAwait => mysql("settle"),
            Task::MysqlDatabases => mysql("list_databases"),
            Task::MysqlDump => mysql("dump_without_accounts"),
            Task::MysqlAccounts => mysql("dump_accounts"),
            Task::MysqlLoad => mysql("load"),
        }
    }
}
