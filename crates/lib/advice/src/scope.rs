//! Makes the commands in a message reach the cluster and the application that it is about.

/// The commands that set up a cluster, its processes or a login, and so select no cluster.
const UNSCOPED: &str =
    "context demo etcd help init join login logout proxy server takeover tool up worker";
/// The commands that take their application from the current directory.
const OF_APPLICATION: &str = "cp env errors exec logs port-forward profile ps release releases restart rollback run scale secret start stop";
/// The words after which the rest of a command line can be another program's.
const BEFORE_PROGRAM: &str = "-- --command exec run";

/// What a bare command lacks to act on the same things as this process. All words are already
/// [quoted](crate::quote).
#[derive(Clone, Default, Debug)]
pub struct Scope {
    /// The assignments that select the cluster, such as `SYNOD_CONTEXT=staging`.
    pub variables: Vec<String>,
    /// The flags that select the cluster.
    pub cluster: Vec<String>,
    /// The commands that take those flags, such as `job stop`.
    pub cluster_commands: Vec<String>,
    /// The application that this process is about, if any.
    pub name: Option<String>,
    /// The flags that select the application. There are none if the directory implies it.
    pub application: Vec<String>,
    /// The flags that select the application's variables.
    pub environment: Vec<String>,
    /// The arguments that select the files and profiles of `deploy`.
    pub compose: Vec<String>,
}

fn is_in(list: &str, word: &str) -> bool {
    list.split(' ').any(|known| known == word)
}

/// Returns whether a top-level command is a client of the cluster that the user has selected.
pub fn selects_cluster(command: &str) -> bool {
    !is_in(UNSCOPED, command)
}

impl Scope {
    /// Adds the scope to each command that `message` has between backticks or in `export $(…)`.
    pub fn apply(&self, message: &str) -> String {
        self.apply_between(&self.apply_between(message, "`", '`'), "export $(", ')')
    }

    fn apply_between(&self, mut rest: &str, open: &str, close: char) -> String {
        let mut scoped = String::new();
        let start = format!("{open}synod ");
        while let Some((before, after)) = rest.split_once(&start)
            && let Some((line, after)) = after.split_once(close)
        {
            scoped += &format!("{before}{open}{}{close}", self.complete(line));
            rest = after;
        }
        scoped + rest
    }

    /// Returns the whole command for the arguments in `line`.
    fn complete(&self, line: &str) -> String {
        let mut words: Vec<&str> = line.split(' ').collect();
        if !selects_cluster(words[0]) || line.contains('\n') {
            return format!("synod {line}");
        }
        let commands = self.cluster_commands.iter().map(|name| Vec::from_iter(name.split(' ')));
        let depth = commands.filter(|name| words.starts_with(name)).map(|name| name.len()).max();

        let mut flags = self.application_flags(&mut words);
        flags.extend(self.cluster.iter().filter(|_| depth.is_some()));
        let has_program = words.iter().any(|word| is_in(BEFORE_PROGRAM, word));
        let position = match has_program && words[0] != "secret" {
            true => depth.unwrap_or(1),
            false => words.len(),
        };
        let mut all: Vec<&str> = self.variables.iter().map(String::as_str).collect();
        all.push("synod");
        all.extend(&words[..position]);
        all.extend(flags.into_iter().map(String::as_str));
        all.extend(&words[position..]);
        all.join(" ")
    }

    /// Returns the flags that keep a command with its application. Removes the words that they replace.
    fn application_flags(&self, words: &mut Vec<&str>) -> Vec<&String> {
        if is_in(OF_APPLICATION, words[0]) {
            let application = self.application.iter().filter(|_| !names_application(words));
            return application.chain(&self.environment).collect();
        }
        if !deploys_compose_file(words) {
            return Vec::new();
        }

        if let Some(at) = words.iter().position(|word| *word == "-p") {
            // These files and variables may be production's, and must not reach another application.
            if words.get(at + 1).copied() != self.name.as_deref() {
                return Vec::new();
            }
            words.drain(at..words.len().min(at + 2));
        }
        self.compose.iter().chain(&self.environment).chain(&self.application).collect()
    }
}

/// Returns whether a command is a `deploy` that names neither a service nor a file.
fn deploys_compose_file(words: &[&str]) -> bool {
    words[0] == "deploy"
        && words.get(1).is_none_or(|word| word.starts_with('-'))
        && !words.contains(&"--upload")
}

/// Returns whether a command has `-p`, or an argument such as `shop/web`. `web/0` is an instance.
fn names_application(words: &[&str]) -> bool {
    let parts = words.get(1).and_then(|word| word.split_once('/'));
    words.contains(&"-p") || parts.is_some_and(|(_, rest)| rest.parse::<u32>().is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_gets_the_flags_that_it_takes() {
        let commands = ["deploy", "exec", "job", "job run", "secret set", "stop", "worker"];
        let scope = Scope {
            cluster: vec!["--endpoints b:1".into()],
            cluster_commands: commands.map(String::from).into(),
            application: vec!["-p staging".into()],
            compose: vec!["other.yaml".into()],
            ..Scope::default()
        };
        for (bare, scoped) in [
            ("secret set KEY", "secret set KEY -p staging --endpoints b:1"),
            ("stop shop/web", "stop shop/web --endpoints b:1"),
            ("exec web/0 env", "exec -p staging --endpoints b:1 web/0 env"),
            ("deploy", "deploy other.yaml -p staging --endpoints b:1"),
            ("deploy NAME --upload", "deploy NAME --upload --endpoints b:1"),
            ("job run --command X", "job run --endpoints b:1 --command X"),
            ("job stop 'a  b'", "job stop 'a  b' --endpoints b:1"),
            ("backup key FILE", "backup key FILE"),
            ("worker --join TOKEN", "worker --join TOKEN"),
        ] {
            let message = format!("run `synod {bare}` now");
            assert_eq!(scope.apply(&message), format!("run `synod {scoped}` now"));
            assert_eq!(Scope::default().apply(&message), message);
        }
    }

    #[test]
    fn deployment_gets_the_whole_context_of_its_own_application_only() {
        let scope = Scope {
            name: Some("staging".into()),
            application: vec!["-p staging".into()],
            environment: vec!["--env-file e".into()],
            compose: vec!["a.yaml --profile b".into()],
            ..Scope::default()
        };
        for (bare, scoped) in [
            ("deploy --any-flag", "deploy --any-flag a.yaml --profile b --env-file e -p staging"),
            (
                "deploy -p staging --down",
                "deploy --down a.yaml --profile b --env-file e -p staging",
            ),
            ("deploy -p shop --down", "deploy -p shop --down"),
            ("deploy --upload --command X", "deploy --upload --command X"),
            ("rollback -p staging --to 1", "rollback -p staging --to 1 --env-file e"),
            ("release list", "release list -p staging --env-file e"),
        ] {
            assert_eq!(scope.apply(&format!("`synod {bare}`")), format!("`synod {scoped}`"));
        }

        let implied = Scope { name: Some("shop".into()), ..Scope::default() };
        assert_eq!(implied.apply("`synod deploy -p shop --down`"), "`synod deploy --down`");
    }

    #[test]
    fn variables_precede_every_command_and_other_text_stays() {
        let scope = Scope { variables: vec!["A=b".into()], ..Scope::default() };
        assert_eq!(
            scope.apply("`x` `synod ps`, `synod up`, export $(synod object key), `synod cut"),
            "`x` `A=b synod ps`, `synod up`, export $(A=b synod object key), `synod cut"
        );
    }
}
