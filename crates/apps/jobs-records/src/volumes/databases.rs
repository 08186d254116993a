//! Recognises databases by their program, data directory or image, and says which get an automatic dump.
//!
//! **Invariant**: an automatic dump is saved beside the copy of the volume's files, never in its place.

use crate::{DUMP_VARIABLE, ImageReference, Job, VolumeMount};
use std::path::Path;

/// The variable in a job's environment that turns automatic dumps off, with the value `off`.
pub const AUTOMATIC_DUMP_VARIABLE: &str = "SYNOD_BACKUP_AUTO_DUMP";
/// The variables from which images add options to a server's command.
const OPTION_VARIABLES: [&str; 3] = ["REDIS_ARGS", "REDIS_EXTRA_FLAGS", "VALKEY_EXTRA_FLAGS"];
/// The programs and the images of sidecars that dump a server in another container.
const DUMP_PROGRAMS: [&str; 8] = [
    "pg_dump",
    "pg_dumpall",
    "mysqldump",
    "mariadb-dump",
    "mongodump",
    "backup.sh",
    "dump.sh",
    "pg_backup.sh",
];
const DUMP_IMAGES: [&str; 3] = ["postgres-backup-local", "postgres-backup-s3", "postgres-backup"];
/// Programs that start a server, besides shell scripts.
const LAUNCHERS: [&str; 6] =
    ["entrypoint", "pg_ctl", "patroni", "mysqld_safe", "mariadbd-safe", "supervisord"];

/// A database that Synod can dump without a command. MariaDB counts as MySQL, and Valkey and KeyDB as Redis.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Database {
    Postgresql,
    Mysql,
    Redis,
    Mongodb,
}

impl Database {
    const ALL: [Database; 4] =
        [Database::Postgresql, Database::Mysql, Database::Redis, Database::Mongodb];

    /// Returns the name that backups store.
    pub fn name(self) -> &'static str {
        match self {
            Database::Postgresql => "postgresql",
            Database::Mysql => "mysql",
            Database::Redis => "redis",
            Database::Mongodb => "mongodb",
        }
    }

    pub fn from_name(name: &str) -> Option<Database> {
        Database::ALL.into_iter().find(|database| database.name() == name)
    }

    /// Returns whether the job's image is named after this database, and so runs nothing else.
    pub fn has_image(self, job: &Job) -> bool {
        let names: &[&str] = match self {
            Database::Postgresql => &["postgres", "pgvector", "postgis", "timescaledb"],
            Database::Mysql => &["mysql", "mariadb"],
            Database::Redis => &["redis", "valkey", "keydb", "redis-stack-server"],
            Database::Mongodb => &["mongo", "mongodb"],
        };
        names.contains(&job.image_base_name().as_str())
    }

    fn is_in_command(self, job: &Job) -> bool {
        job.shell_words().iter().any(|word| self.programs().contains(&base_name(unquoted(word))))
    }

    fn programs(self) -> &'static [&'static str] {
        match self {
            Database::Postgresql => &["postgres"],
            Database::Mysql => &["mysqld", "mariadbd"],
            Database::Redis => &["redis-server", "valkey-server", "keydb-server"],
            Database::Mongodb => &["mongod"],
        }
    }

    /// Returns whether a job only dumps another's server. Its image may still declare the data directory
    /// as a volume. Any sign of a server counts against that, because a wrong guess would cost a dump.
    fn is_dumped_by(self, job: &Job) -> bool {
        let words = job.shell_words();
        let names = Vec::from_iter(words.iter().map(|word| base_name(unquoted(word))));
        let Some(dump_at) = names.iter().position(|name| DUMP_PROGRAMS.contains(name)) else {
            return DUMP_IMAGES.contains(&job.image_base_name().as_str());
        };

        let starts_server = |(at, name): (usize, &&str)| {
            // `postgres` is also the usual name of the user, the host and the database.
            let is_argument = match names[..at].last().copied() {
                Some("-U" | "-h" | "-d" | "--username" | "--host" | "--dbname") => true,
                Some("exec" | "done") => false,
                _ => at > dump_at,
            };
            self.programs().contains(name) && !is_argument
                || LAUNCHERS.contains(name)
                || name.ends_with(".sh") && !DUMP_PROGRAMS.contains(name)
        };
        !job.starts_database() && !names.iter().enumerate().any(starts_server)
    }

    /// Returns whether a job runs this database, provided that it mounts the data directory.
    pub fn runs_in(self, job: &Job) -> bool {
        let is_evident = match self {
            _ if self.is_dumped_by(job) => return false,
            // No other program uses their directories.
            Database::Postgresql | Database::Mysql => true,
            Database::Mongodb => job.volumes.iter().any(|mount| mount.path == "/data/configdb"),
            Database::Redis if job.runs_only_sentinel() => return false,
            Database::Redis => false,
        };
        is_evident || self.has_image(job) || self.is_in_command(job)
    }

    /// Returns whether the volume at `path` has data that a dump stands for.
    pub fn keeps_data_in(self, job: &Job, path: &str) -> bool {
        let words = job.shell_words();
        let path = path.trim_end_matches('/');
        let (usual, flag): (&[&str], _) = match self {
            Database::Postgresql => {
                let mut dirs =
                    ["PGDATA", "POSTGRES_INITDB_WALDIR"].iter().filter_map(|v| job.env.get(*v));
                let below = path.strip_prefix("/var/lib/postgresql");
                return below.is_some_and(|rest| {
                    ["", "/data"].contains(&rest) || rest.ends_with("/docker")
                }) || dirs.any(|dir| Path::new(dir).starts_with(path));
            }
            Database::Mysql => (&["/var/lib/mysql"], "--datadir"),
            Database::Redis => (&["/data", "/bitnami/redis/data", "/bitnami/valkey/data"], "--dir"),
            Database::Mongodb => (&["/data/db", "/data/configdb"], "--dbpath"),
        };
        let chosen =
            option(&words, flag).filter(|_| self.has_image(job) || self.is_in_command(job));
        usual.contains(&path)
            || chosen.is_some_and(|dir| Path::new(unquoted(dir)) == Path::new(path))
    }

    /// Returns whether a restore should take the dump instead of the files. Without an append-only
    /// file, the files of Redis may be an hour older than its data.
    pub fn prefers_dump(self, job: &Job) -> bool {
        let words = job.shell_words();
        // The server would not start on an empty volume.
        let needs_files = words.iter().any(|word| word.contains("/data/"))
            || config_file(&words).is_some_and(|file| !file.contains('/'));
        self == Database::Redis && !appends(&words) && !needs_files
    }
}

fn appends(words: &[String]) -> bool {
    option(words, "--appendonly").is_some_and(|value| value.contains("yes"))
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Returns the value of the last option with this name.
pub fn option<'a>(words: &'a [String], name: &str) -> Option<&'a str> {
    words.windows(2).rfind(|pair| unquoted(&pair[0]) == name).map(|pair| pair[1].as_str())
}

pub fn config_file(words: &[String]) -> Option<&str> {
    words.iter().map(String::as_str).find(|word| unquoted(word).ends_with(".conf"))
}

pub fn unquoted(word: &str) -> &str {
    word.trim_matches(['\'', '"'])
}

/// Splits a shell script into words, which keep their quotes and substitutions. Operators separate
/// words, so no word redirects anything or starts another command outside a substitution.
fn split_script(script: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut open = Vec::new();
    let mut chars = script.chars();
    while let Some(c) = chars.next() {
        match (open.last().copied(), c) {
            (Some(end), _) if c == end => drop(open.pop()),
            (Some('\''), _) => {}
            (_, '\\') => {
                word.extend(
                    chars.next().filter(|c| *c != '\n').into_iter().flat_map(|c| ['\\', c]),
                );
                continue;
            }
            (_, '(') if word.ends_with('$') => open.push(')'),
            (_, '{') if word.ends_with('$') => open.push('}'),
            (_, '"' | '`') | (None | Some(')'), '\'') => open.push(c),
            (None, _) if c.is_whitespace() || ";&|<>()".contains(c) => {
                words.push(std::mem::take(&mut word));
                continue;
            }
            _ => {}
        }
        word.push(c);
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

impl Job {
    /// Returns the container's command as words for a shell. Those of `sh -c` may have substitutions.
    pub fn shell_words(&self) -> Vec<String> {
        let entrypoint =
            self.isolation.iter().flat_map(|i| i.container.entrypoint.iter().flatten());
        let mut words = Vec::new();
        let mut is_script = false;
        let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
        for argument in entrypoint.chain(&self.command) {
            match argument.split_once([' ', '=']).filter(|_| argument.starts_with("--")) {
                _ if is_script => words.extend(split_script(argument)),
                Some((name, value)) => words.extend([quoted(name), quoted(value)]),
                None => words.push(quoted(argument)),
            }
            let flags =
                argument.strip_prefix('-').filter(|flags| flags.chars().all(char::is_alphabetic));
            let is_shell = |word: &String| {
                ["sh", "ash", "dash", "bash", "zsh"].contains(&base_name(unquoted(word)))
            };
            is_script =
                flags.is_some_and(|flags| flags.contains('c')) && words.iter().any(is_shell);
        }
        let added = OPTION_VARIABLES.iter().filter_map(|name| self.env.get(*name));
        words.extend(added.flat_map(|options| options.split_whitespace()).map(quoted));
        words
    }

    /// Returns whether the job starts a database's server, and not one of its clients.
    pub fn starts_database(&self) -> bool {
        let words = self.shell_words();
        let program =
            words.first().map(|word| unquoted(word)).filter(|word| !word.starts_with('-'));
        Database::ALL.into_iter().any(|database| match program {
            Some(program) => database.programs().contains(&base_name(program)),
            None => database.has_image(self),
        })
    }

    /// Returns whether the command starts a Sentinel, and no Redis that has data. It ignores
    /// names, because a wrong guess would cost a server its dump.
    fn runs_only_sentinel(&self) -> bool {
        let words = self.shell_words();
        let count = |names: &[&str]| {
            words.iter().filter(|word| names.contains(&base_name(unquoted(word)))).count()
        };
        let flags = count(&["--sentinel"]);
        flags + count(&["redis-sentinel", "valkey-sentinel", "keydb-sentinel"]) > 0
            && count(Database::Redis.programs()) <= flags
    }

    /// Returns whether its command names a database's server anywhere, as in a shell script.
    pub(crate) fn mentions_database_server(&self) -> bool {
        // `postgres` is also the usual name of a host or a user.
        let is_started = |database: &Database| {
            database.is_in_command(self)
                && (*database != Database::Postgresql || database.has_image(self))
        };
        Database::ALL.iter().any(is_started)
    }

    /// Returns the last part of the image's repository, such as `postgres`.
    pub fn image_base_name(&self) -> String {
        let image = self.image.as_ref().and_then(|image| image.name.parse::<ImageReference>().ok());
        image.map_or(String::new(), |image| base_name(&image.name).to_owned())
    }

    /// Returns the database that keeps its data in a volume, as far as the spec tells.
    pub fn database_in(&self, mount: &VolumeMount) -> Option<Database> {
        let mut all = Database::ALL.into_iter().filter(|_| self.image.is_some());
        all.find(|database| database.keeps_data_in(self, &mount.path) && database.runs_in(self))
    }

    /// Returns whether a volume may have only the last snapshot of data that is in memory.
    pub fn keeps_in_memory(&self, mount: &VolumeMount) -> bool {
        self.database_in(mount) == Some(Database::Redis) && !appends(&self.shell_words())
            || self.image_base_name() == "dragonfly"
    }

    fn has_mysql_setting(&self, name: &str) -> bool {
        let variables =
            ["MYSQL", "MARIADB"].map(|of| [format!("{of}_{name}"), format!("{of}_{name}_FILE")]);
        variables.iter().flatten().any(|variable| self.command_in(variable).is_some())
    }

    pub fn lacks_root_password(&self) -> bool {
        self.has_mysql_setting("RANDOM_ROOT_PASSWORD")
            || self.has_mysql_setting("ROOT_PASSWORD_HASH")
                && !self.has_mysql_setting("ROOT_PASSWORD")
    }

    fn allows_automatic_dumps(&self) -> bool {
        let setting = self.command_in(AUTOMATIC_DUMP_VARIABLE);
        setting.is_none_or(|value| ["on", "true", "yes", "1"].contains(&value))
    }

    /// On the machine's network, another server could have the port.
    fn has_ports_to_itself(&self) -> bool {
        self.isolation.is_some() && !self.has_host_network()
    }

    /// Returns whether a backup may ask a Redis in this job for a snapshot, and may need one.
    pub fn gets_flushed(&self) -> bool {
        self.allows_automatic_dumps() && self.has_ports_to_itself() && !appends(&self.shell_words())
    }

    /// Returns whether a script in this job reaches no other server of this kind than the job's own.
    fn can_reach(&self, database: Database) -> bool {
        matches!(database, Database::Postgresql | Database::Mysql) || self.has_ports_to_itself()
    }

    /// Returns the database that this job runs, with or without a volume, if a script can reach it.
    pub fn reachable_database(&self) -> Option<Database> {
        let in_volume = self.own_volumes().find_map(|mount| self.database_in(mount));
        let is_server = self.starts_database() && !self.runs_only_sentinel();
        let in_image = Database::ALL.into_iter().find(|known| is_server && known.has_image(self));

        in_volume.or(in_image).filter(|database| self.can_reach(*database))
    }

    /// Returns why this job's database gets no automatic dump, if it gets none.
    pub fn obstacle_to_dump(&self, database: Database) -> Option<&'static str> {
        let lacks_login = database == Database::Mysql
            && self.lacks_root_password()
            && !["USER", "PASSWORD", "DATABASE"].iter().all(|name| self.has_mysql_setting(name));
        let is_shared =
            |mount: &VolumeMount| mount.shared && database.keeps_data_in(self, &mount.path);
        let obstacles = [
            (self.command_in(DUMP_VARIABLE).is_some(), "its service has a dump command"),
            (!self.allows_automatic_dumps(), "that is turned off"),
            (self.count != 1, "its service does not have exactly one instance"),
            (self.volumes.iter().any(is_shared), "several services write to it"),
            (!self.can_reach(database), "its service has no network of its own"),
            (lacks_login, "root's password is random or hashed, and no user has a database"),
        ];
        obstacles.into_iter().find_map(|(applies, obstacle)| applies.then_some(obstacle))
    }

    /// Returns the database that a backup dumps without being asked to.
    pub fn automatic_dump(&self) -> Option<Database> {
        let database = self.own_volumes().find_map(|mount| self.database_in(mount))?;
        self.obstacle_to_dump(database).is_none().then_some(database)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Isolation, PinnedImage};

    fn service(image: &str, path: &str, command: &[&str]) -> Job {
        Job {
            image: Some(PinnedImage { name: image.into(), digest: None }),
            volumes: vec![VolumeMount::new("data", path)],
            command: command.iter().map(|word| word.to_string()).collect(),
            isolation: Some(Isolation::default()),
            ..Job::service("db")
        }
    }

    #[test]
    fn one_instance_of_a_database_is_dumped_whatever_its_image() {
        let found = |image, path| service(image, path, &[]).automatic_dump().map(Database::name);
        assert_eq!(found("postgres:18-alpine", "/var/lib/postgresql"), Some("postgresql"));
        assert_eq!(found("docker.io/library/mariadb", "/var/lib/mysql/"), Some("mysql"));
        assert_eq!(found("mongo:8", "/data/db"), Some("mongodb"));
        assert_eq!(found("shop/db", "/var/lib/postgresql/data"), Some("postgresql"));
        assert_eq!(found("example.com/valkey/valkey:8", "/data"), Some("redis"));
        assert_eq!((found("redis-exporter", "/data"), found("app", "/data/db")), (None, None));
        let script = ["bash", "-euc", "exec /bin/valkey-server --dir /v"];
        assert_eq!(service("app", "/v", &script).automatic_dump(), Some(Database::Redis));
        assert_eq!(service("app", "/v", &["geth", "--datadir=/v"]).automatic_dump(), None);
        assert_eq!(found("postgres:17", "/backups"), None);
        let redis = service("redis:7", "/data", &[]);
        let with = |name: &str| Job { env: [(name.into(), "off".into())].into(), ..redis.clone() };
        for job in [
            with(AUTOMATIC_DUMP_VARIABLE),
            with(DUMP_VARIABLE),
            Job { count: 2, ..redis.clone() },
            Job { isolation: None, ..redis.clone() },
        ] {
            assert_eq!(job.automatic_dump(), None);
        }
    }

    #[test]
    fn sidecar_that_only_dumps_is_no_database() {
        const DATA: &str = "/var/lib/postgresql/data";

        for (script, is_server) in [
            ("while :; do pg_dump -h db -U postgres postgres >/b/x; sleep 9; done", false),
            ("pg_isready -h postgres -U postgres && pg_dumpall | gzip >/b/x", false),
            ("/scripts/backup.sh", false),
            ("postgres & while sleep 9; do pg_dump; done", true),
            ("while sleep 9; do pg_dump; done & postgres", true),
            ("/backup.sh & docker-entrypoint.sh postgres", true),
        ] {
            let job = service("postgres:17", DATA, &["sh", "-c", script]);
            assert_eq!(job.automatic_dump().is_some(), is_server, "{script}");
        }
        assert_eq!(service("someone/postgres-backup-local", DATA, &[]).automatic_dump(), None);
    }

    #[test]
    fn long_pause_needs_the_consent_of_its_service() {
        let mut job = service("app", "/data", &[]);
        assert_eq!(job.permitted_pause(), None);

        for (value, seconds) in [("120", Some(120)), ("86400", Some(600)), ("long", None)] {
            job.env.insert("SYNOD_BACKUP_PAUSE_S".into(), value.into());
            assert_eq!(job.permitted_pause().map(|pause| pause.as_secs()), seconds, "{value}");
        }
    }

    #[test]
    fn sentinel_is_no_database() {
        let found = |script| service("redis", "/data", &["sh", "-c", script]).automatic_dump();
        assert_eq!(found("cp /s.conf .; exec redis-sentinel s.conf"), None);
        assert_eq!(found("valkey-server s.conf --sentinel"), None);
        assert_eq!(found("ping -c1 redis-sentinel; redis-server"), Some(Database::Redis));
        assert_eq!(found("redis-server s.conf --sentinel & redis-server"), Some(Database::Redis));
    }

    #[test]
    fn redis_is_restored_from_its_dump_unless_its_files_are_current_or_needed() {
        let prefers =
            |argv: &[&str]| Database::Redis.prefers_dump(&service("redis", "/data", argv));
        assert!(prefers(&[]) && prefers(&["redis-server", "/etc/redis.conf"]));
        assert!(!prefers(&["--appendonly", "yes"]) && !prefers(&["/data/redis.conf"]));
    }
}
