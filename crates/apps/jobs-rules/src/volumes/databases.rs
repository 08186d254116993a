//! The scripts that dump, load and check databases.
//!
//! **Invariants**
//! - A script reaches only the server in its own container.
//! - No password is in a script, because commands are logged. Those in a service's command go to the
//!   script's stdin.

use synod_jobs_records::volumes::databases::{config_file, option, unquoted};
use synod_jobs_records::{Database, Job};

/// The functions with which a script makes Redis save its data.
pub const REDIS_SNAPSHOT: &str = include_str!("databases/redis_snapshot.sh");
/// The prefixes of the variables that the scripts read.
const SETTING_PREFIXES: [&str; 7] =
    ["PG", "POSTGRES_", "MYSQL_", "MARIADB_", "MONGO_", "REDIS_", "VALKEY_"];

/// A shell command, and the lines that precede its input.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Script {
    pub command: String,
    pub input: String,
}

/// Says what the automatic dump of a job leaves out, if anything.
pub fn dump_gap(database: Database, job: &Job) -> Option<&'static str> {
    (database == Database::Mysql && job.lacks_root_password()).then_some(
        "its dump has only its user's database, and no accounts, because root's password is random or hashed",
    )
}

/// Returns the script that writes a dump to stdout. That of Redis exits with 77 in a replica or a Sentinel.
pub fn dump_script(database: Database, job: &Job) -> Script {
    let redis = [REDIS_SNAPSHOT, include_str!("databases/redis_dump.sh")].concat();
    script_for(database, job, if database == Database::Redis { &redis } else { "dump" })
}

/// Returns the script that loads a dump from stdin into a new instance.
pub fn load_script(database: Database, job: &Job) -> Script {
    script_for(database, job, "load")
}

/// Returns the script that checks the integrity of a copy, which it may change. It prints counts of
/// tables and remarks, one on each line, and exits with 77 if it cannot make the check.
pub fn check_script(database: Database, job: &Job) -> Script {
    script_for(database, job, "check")
}

/// Returns the script that waits for the image's init scripts, and prints each table with its number of rows.
pub fn census_script(database: Database, job: &Job) -> Script {
    script_for(database, job, "census")
}

/// Returns a script that runs the code `main`, which can use the functions in `databases/*.sh`.
pub fn script_for(database: Database, job: &Job, main: &str) -> Script {
    let words = job.shell_words();
    let option = |name: &str| option(&words, name);
    let (text, options) = match database {
        Database::Postgresql => (include_str!("databases/postgresql.sh"), vec![]),
        Database::Mysql => (include_str!("databases/mysql.sh"), vec![]),
        Database::Redis => (
            include_str!("databases/redis.sh"),
            vec![option("--port"), option("--requirepass"), config_file(&words)],
        ),
        Database::Mongodb => (include_str!("databases/mongodb.sh"), vec![option("--port")]),
    };
    let lines = include_str!("databases/common.sh").lines().chain(text.lines());
    let lines = lines.chain(main.lines()).map(str::trim_start);
    let code = lines.filter(|line| !line.starts_with('#'));
    let exports = exports(&words, options.iter().flatten().copied().collect());
    let one_line = |word: Option<&str>| word.filter(|w| !w.contains('\n')).unwrap_or("").to_owned();
    Script {
        command: Vec::from_iter(code).join("\n"),
        input: [Some(exports.as_str())]
            .into_iter()
            .chain(options)
            .map(|word| one_line(word) + "\n")
            .collect(),
    }
}

/// Repeats those assignments of a script that a dump's settings, or the text `needed`, depend on.
fn exports(words: &[String], mut needed: String) -> String {
    let mut commands = Vec::new();
    for (name, value) in words.iter().rev().filter_map(|word| word.split_once('=')) {
        let is_name = name.starts_with(|c: char| !c.is_ascii_digit())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let is_needed = SETTING_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
            || ["$", "${"].iter().any(|sign| needed.contains(&format!("{sign}{name}")));
        if is_name && is_needed {
            needed += value;
            commands.insert(0, format!("{name}={value}; export {name}"));
        }
    }
    commands.join("; ")
}

/// Returns the most connections that this job's database takes. Returns `None` if a mounted file may
/// set another limit than the default.
pub fn connection_limit(job: &Job) -> Option<u64> {
    let (names, default): (&[&str], u64) = match job.reachable_database()? {
        Database::Postgresql => (&["max_connections"], 100),
        Database::Mysql => (&["max_connections", "max-connections"], 151),
        Database::Redis => (&["maxclients"], 10_000),
        Database::Mongodb => return None,
    };

    let words = job.shell_words();
    let setting = |(at, word): (usize, &String)| {
        let word = unquoted(word).trim_start_matches('-');
        let rest = names.iter().find_map(|name| word.strip_prefix(name))?;
        Some(rest.strip_prefix('=').or(words.get(at + 1).map(|next| unquoted(next)))?.parse().ok())
    };
    if let Some(stated) = words.iter().enumerate().rev().find_map(setting) {
        return stated;
    }

    let mut mounts = job.isolation.iter().flat_map(|isolation| &isolation.container.mounts);
    let may_be_configured = job.is_replicated()
        || words.iter().any(|word| word.contains(".conf"))
        || mounts.any(|mount| mount.path.starts_with("/etc") || mount.path.contains(".conf"));
    (!may_be_configured).then_some(default)
}

/// Returns a script that succeeds if Redis runs, and its volume has nothing but snapshots. Any
/// image may do that, and its files alone would then lack the last writes.
pub fn redis_probe(job: &Job) -> Option<Script> {
    let redis = Database::Redis;
    let mounts = job.own_volumes().filter(|mount| redis.keeps_data_in(job, &mount.path));
    let [mount] = Vec::from_iter(mounts)[..] else { return None };
    (job.obstacle_to_dump(redis).is_none() && !redis.has_image(job)).then(|| Script {
        command: include_str!("databases/redis_probe.sh").into(),
        input: format!("{}\n", mount.path),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volumes::protection::VolumeProtection;
    use synod_jobs_records::{Isolation, PinnedImage, VolumeMount};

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
    fn hashed_root_password_needs_a_user_for_the_dump() {
        let mut job = service("mariadb", "/var/lib/mysql", &[]);
        job.env.insert("MARIADB_ROOT_PASSWORD_HASH".into(), "*00".into());
        assert_eq!(job.automatic_dump(), None);

        for name in ["MARIADB_USER", "MARIADB_PASSWORD", "MARIADB_DATABASE"] {
            job.env.insert(name.into(), "shop".into());
        }
        assert_eq!(job.automatic_dump(), Some(Database::Mysql));
        assert!(dump_gap(Database::Mysql, &job).is_some());
    }

    #[test]
    fn password_in_the_command_reaches_only_the_input() {
        let input = |command: &[&str]| {
            let script = dump_script(Database::Redis, &service("redis", "/data", command));
            assert!(!script.command.contains("s3"));
            script.input
        };
        assert_eq!(input(&["--requirepass", "s3'$x", "--port 7"]), "\n'7'\n's3'\\''$x'\n\n");
        let script =
            "exec redis-server /etc/r.conf \\\n --requirepass \"$(cat \"/run/s3 x\")\">log";
        assert_eq!(input(&["sh", "-c", script]), "\n\n\"$(cat \"/run/s3 x\")\"\n/etc/r.conf\n");
        let script = "f=/s3; x=$(migrate); p=$(cat $f); redis-server --requirepass $p";
        assert_eq!(
            input(&["sh", "-lc", script]),
            "f=/s3; export f; p=$(cat $f); export p\n\n$p\n\n"
        );
    }

    #[test]
    fn plan_names_what_a_backup_lacks() {
        let describe = |job: Job| format!("{:?}", VolumeProtection::list(&[&job]));
        let valkey = |argv: &[&str]| describe(service("valkey/valkey", "/data", argv));
        assert!(valkey(&[]).contains("a crash loses"));
        assert!(!valkey(&[]).contains("restore"));
        assert!(valkey(&["/data/v.conf"]).contains("a restore if snapshots are turned off"));
        let unreachable = Job { isolation: None, ..service("redis", "/data", &[]) };
        assert!(describe(unreachable).contains("and so does a restore\""));
        assert!(!valkey(&["--appendonly", "yes"]).contains("memory"));
        let env = [("MYSQL_RANDOM_ROOT_PASSWORD".into(), "1".into())].into();
        let random = describe(Job { env, ..service("mysql", "/var/lib/mysql", &[]) });
        assert!(random.contains("no dump, because root's password is random"), "{random}");
    }
}
