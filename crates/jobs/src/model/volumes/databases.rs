//! Automatic dumps for the official images of databases.
//!
//! **Invariants**
//! - An automatic dump is saved beside the copy of the volume's files, never in its place.
//! - A script reaches only the server in its own container.
//! - No password is in a script, because commands are logged. Those in a service's command go to the
//!   script's stdin.

use crate::{DUMP_VARIABLE, ImageReference, Job};
use std::path::Path;

/// The variable in a job's environment that turns automatic dumps off, with the value `off`.
pub const AUTOMATIC_DUMP_VARIABLE: &str = "SYNOD_BACKUP_AUTO_DUMP";
const DOCKER_HUB: [&str; 3] = ["docker.io", "index.docker.io", "registry-1.docker.io"];

/// A database that Synod can dump without a command. MariaDB counts as MySQL.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Database {
    Postgresql,
    Mysql,
    Redis,
    Mongodb,
}

/// A shell command, and the lines that precede its input.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Script {
    pub command: String,
    pub input: String,
}

impl Database {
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
        use Database::*;
        [Postgresql, Mysql, Redis, Mongodb].into_iter().find(|database| database.name() == name)
    }

    fn of_image(image: &str) -> Option<Database> {
        let ImageReference { registry, name, .. } = image.parse().ok()?;
        if registry.is_some_and(|host| !DOCKER_HUB.contains(&host.as_str())) {
            return None;
        }
        match name.strip_prefix("library/").unwrap_or(&name) {
            "postgres" => Some(Database::Postgresql),
            "mysql" | "mariadb" => Some(Database::Mysql),
            "redis" => Some(Database::Redis),
            "mongo" => Some(Database::Mongodb),
            _ => None,
        }
    }

    fn keeps_data_in(self, job: &Job, path: &str) -> bool {
        let usual: &[&str] = match (self, job.env.get("PGDATA")) {
            (Database::Postgresql, Some(data)) if Path::new(data).starts_with(path) => return true,
            (Database::Postgresql, _) => &["/var/lib/postgresql", "/var/lib/postgresql/data"],
            (Database::Mysql, _) => &["/var/lib/mysql"],
            (Database::Redis, _) => &["/data"],
            (Database::Mongodb, _) => &["/data/db", "/data/configdb"],
        };
        usual.contains(&path.trim_end_matches('/'))
    }

    /// Returns the script that writes a dump to stdout.
    pub fn dump_script(self, job: &Job) -> Script {
        self.script(job, "dump")
    }

    /// Returns the script that loads a dump from stdin into a new instance.
    pub fn load_script(self, job: &Job) -> Script {
        self.script(job, "load")
    }

    fn script(self, job: &Job, function: &str) -> Script {
        let words = job.shell_words();
        let option = |name: &str| option(&words, name);
        let (text, options) = match self {
            Database::Postgresql => (include_str!("databases/postgresql.sh"), vec![]),
            Database::Mysql => (include_str!("databases/mysql.sh"), vec![]),
            Database::Redis => (
                include_str!("databases/redis.sh"),
                vec![option("--port"), option("--requirepass"), config_file(&words)],
            ),
            Database::Mongodb => (include_str!("databases/mongodb.sh"), vec![option("--port")]),
        };
        let lines = include_str!("databases/common.sh").lines().chain(text.lines());
        let code = lines.map(str::trim_start).filter(|line| !line.starts_with('#'));
        let one_line =
            |word: Option<&str>| word.filter(|w| !w.contains('\n')).unwrap_or("").to_owned();
        Script {
            command: Vec::from_iter(code.chain([function])).join("\n"),
            input: options.into_iter().map(|word| one_line(word) + "\n").collect(),
        }
    }

    /// Returns whether a restore should take the dump instead of the files. Without an append-only
    /// file, the files of Redis may be an hour older than its data.
    pub(crate) fn prefers_dump(self, job: &Job) -> bool {
        let words = job.shell_words();
        let appends = option(&words, "--appendonly").is_some_and(|value| value.contains("yes"));
        // The server would not start on an empty volume.
        let needs_files = words.iter().any(|word| word.contains("/data/"))
            || config_file(&words).is_some_and(|file| !file.contains('/'));
        self == Database::Redis && !appends && !needs_files
    }
}

/// Returns the value of the last option with this name.
fn option<'a>(words: &'a [String], name: &str) -> Option<&'a str> {
    words.windows(2).rfind(|pair| unquoted(&pair[0]) == name).map(|pair| pair[1].as_str())
}

fn config_file(words: &[String]) -> Option<&str> {
    words.iter().map(String::as_str).find(|word| unquoted(word).ends_with(".conf"))
}

fn unquoted(word: &str) -> &str {
    word.trim_matches(['\'', '"'])
}

/// Splits a shell script into words, which keep their quotes and substitutions. Operators separate
/// words, so no word redirects anything or starts another command outside a substitution.
fn split_script(script: &str) -> Vec<String> {
    let (mut words, mut word, mut open) = (Vec::new(), String::new(), Vec::new());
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
    fn shell_words(&self) -> Vec<String> {
        let entrypoint =
            self.isolation.iter().flat_map(|i| i.container.entrypoint.iter().flatten());
        let (mut words, mut is_script) = (Vec::new(), false);
        for argument in entrypoint.chain(&self.command) {
            let quoted = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
            match argument.split_once([' ', '=']).filter(|_| argument.starts_with("--")) {
                _ if is_script => words.extend(split_script(argument)),
                Some((name, value)) => words.extend([quoted(name), quoted(value)]),
                None => words.push(quoted(argument)),
            }
            is_script = ["-c", "-ec"].contains(&argument.as_str());
        }
        words
    }

    /// Returns the database that a backup dumps without being asked to.
    pub fn automatic_dump(&self) -> Option<Database> {
        let database = Database::of_image(&self.image.as_ref()?.name)?;
        // On the machine's network, another server could have the port.
        let is_reachable = matches!(database, Database::Postgresql | Database::Mysql)
            || self.isolation.is_some() && !self.has_host_network();
        let setting = self.command_in(AUTOMATIC_DUMP_VARIABLE);
        let is_off = setting.is_some_and(|value| !["on", "true", "yes", "1"].contains(&value));
        // A dump stands for all volumes of an instance.
        let covers_all = self.own_volumes().all(|mount| database.keeps_data_in(self, &mount.path));
        let is_wanted = self.count == 1 && !is_off && self.command_in(DUMP_VARIABLE).is_none();
        (is_wanted && is_reachable && self.owns_volumes() && covers_all).then_some(database)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Isolation, PinnedImage, VolumeMount};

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
    fn only_one_instance_of_an_official_image_is_dumped() {
        let found = |image, path| service(image, path, &[]).automatic_dump().map(Database::name);
        assert_eq!(found("postgres:18-alpine", "/var/lib/postgresql"), Some("postgresql"));
        assert_eq!(found("docker.io/library/mariadb", "/var/lib/mysql/"), Some("mysql"));
        assert_eq!(found("mongo:8", "/data/db"), Some("mongodb"));
        for image in ["bitnami/redis", "example.com/redis:7", "redis-exporter"] {
            assert_eq!(found(image, "/data"), None, "{image}");
        }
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
    fn password_in_the_command_reaches_only_the_input() {
        let input = |command: &[&str]| {
            let script = Database::Redis.dump_script(&service("redis", "/data", command));
            assert!(!script.command.contains("s3"));
            script.input
        };
        assert_eq!(input(&["--requirepass", "s3'$x", "--port 7"]), "'7'\n's3'\\''$x'\n\n");
        let script =
            "exec redis-server /etc/r.conf \\\n --requirepass \"$(cat \"/run/s3 x\")\">log";
        assert_eq!(input(&["sh", "-c", script]), "\n\"$(cat \"/run/s3 x\")\"\n/etc/r.conf\n");
    }

    #[test]
    fn redis_is_restored_from_its_dump_unless_its_files_are_current_or_needed() {
        let prefers =
            |argv: &[&str]| Database::Redis.prefers_dump(&service("redis", "/data", argv));
        assert!(prefers(&[]) && prefers(&["redis-server", "/etc/redis.conf"]));
        assert!(!prefers(&["--appendonly", "yes"]) && !prefers(&["/data/redis.conf"]));
    }
}
