//! A command line whose arguments stay text in a shell.

use std::fmt::{self, Display};
use std::path::Path;

/// A command of `synod`. It is displayed between backticks, by which a [`crate::Scope`] finds it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub struct Command(String);

/// Returns `text` as one word of a shell, or `placeholder` if it would not survive being printed and
/// pasted: terminals get invisible characters escaped, a backtick ends the command in a message, and
/// a leading hyphen makes a flag.
pub fn quote(text: &str, placeholder: &str) -> String {
    let is_visible = |c: char| c.is_ascii_graphic() || c.escape_debug().len() == 1;
    if text.starts_with('-') || text.contains('`') || !text.chars().all(is_visible) {
        return placeholder.to_owned();
    }
    shell_quote(text)
}

/// Returns any text as one word of a shell.
pub fn shell_quote(text: &str) -> String {
    let quote = |text| shlex::Quoter::new().allow_nul(true).quote(text).unwrap_or_default();
    // `shlex` also quotes commas and equals signs, which mean nothing inside an argument.
    let is_plain = text.split([',', '=']).all(|part| quote(part) == part);
    if is_plain { text.to_owned() } else { quote(text).into_owned() }
}

/// Like [`quote`], for a file's path.
pub fn quote_path(path: &Path) -> String {
    path.to_str().map_or_else(|| "FILE".to_owned(), |path| quote(path, "FILE"))
}

/// Returns a job's name as `APPLICATION/SERVICE`, which means the same in every directory.
pub fn service(application: &str, job: &str) -> String {
    let short = job.strip_prefix(application).and_then(|rest| rest.strip_prefix('-'));
    // Jobs without an application have no prefix, and a number would name an instance.
    let short = short.filter(|name| application != "default" && name.parse::<u32>().is_err());
    format!("{application}/{}", short.unwrap_or(job))
}

/// Begins the name under which the releases of a service without an application are kept. No
/// application's name has a space.
pub const LONE_SERVICE: &str = "service ";

impl Command {
    /// Replaces each word `{name}` of a template with the argument of that name.
    pub(crate) fn fill(template: &str, arguments: &[(&str, String)]) -> Command {
        let fill = |word: &str| {
            let wanted = word.strip_prefix('{').and_then(|word| word.strip_suffix('}'));
            match arguments.iter().find(|(name, _)| Some(*name) == wanted) {
                Some((name, value)) => match value.strip_prefix(LONE_SERVICE) {
                    Some(job) if *name == "application" => quote(&service("default", job), "NAME"),
                    _ => quote(value, &name.to_uppercase()),
                },
                None => word.to_owned(),
            }
        };
        Command(format!("synod {}", Vec::from_iter(template.split(' ').map(fill)).join(" ")))
    }

    /// Appends an argument.
    pub fn arg(self, value: impl Display) -> Command {
        Command(format!("{} {}", self.0, quote(&value.to_string(), "VALUE")))
    }

    /// Appends a flag, such as `--replace`.
    pub fn flag(self, flag: &'static str) -> Command {
        Command(format!("{} {flag}", self.0))
    }

    /// Appends a flag with its value, if there is a value.
    pub fn option(self, flag: &'static str, value: Option<impl Display>) -> Command {
        match value {
            Some(value) => self.flag(flag).arg(value),
            None => self,
        }
    }
}

impl Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.0)
    }
}

#[cfg(test)]
mod tests {
    use crate::{del, service, volume_recover};

    #[test]
    fn argument_stays_one_word() {
        for key in ["a b", "a;b", "$(id)", "it's", "\"", "a\\", "{a,b}", "*", "", "ä", "{key}"] {
            assert_eq!(shlex::split(&del(key).0).unwrap(), ["synod", "del", key]);
        }
        assert_eq!(del("$(id)").to_string(), "`synod del '$(id)'`");
    }

    #[test]
    fn word_is_quoted_only_if_a_shell_would_change_it() {
        for plain in ["n1", "root@a", "n1=http://a:1,n2=http://b:1"] {
            assert_eq!(super::shell_quote(plain), plain);
        }
        for word in ["", "a b", "it's", "$x", "{a,b}", "=a", "a=~", "a\nb"] {
            let quoted = super::shell_quote(word);
            assert_ne!(quoted, word);
            assert_eq!(shlex::split(&quoted).unwrap(), [word]);
        }
    }

    #[test]
    fn plain_arguments_get_no_quotes() {
        let command = volume_recover("n-1").option("--start-empty", Some("a/0,b_c/1"));
        assert_eq!(command.to_string(), "`synod volume recover n-1 --start-empty a/0,b_c/1`");
    }

    #[test]
    fn argument_that_cannot_be_pasted_becomes_a_placeholder() {
        for key in ["--prefix", "a`b", "a\nb", "\x1b[2J", "a\0", "a\u{202e}b"] {
            assert_eq!(del(key).to_string(), "`synod del KEY`", "{key:?}");
        }
    }

    #[test]
    fn service_always_names_its_application() {
        assert_eq!(service("shop", "shop-web"), "shop/web");
        assert_eq!(service("shop", "shop-1"), "shop/shop-1");
        assert_eq!(service("default", "default-web"), "default/default-web");
    }
}
