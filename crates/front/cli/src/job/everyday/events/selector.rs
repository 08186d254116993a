//! Translates names and flags into LogQL, and labels back into names.

use super::sources::Source;
use crate::CliResult;
use synod_events::{Labels, Selector, label, label_name, quote};
use synod_jobs_logs::service_of;
use synod_jobs_records::DEFAULT_APPLICATION;

/// Longer operators come before those that they begin with.
const OPERATORS: [&str; 9] = ["=~", "!~", "!=", ">=", "<=", "==", "=", ">", "<"];

/// Narrows a selector to some sources. Without any, it selects all.
pub(in crate::job::everyday) fn select(selector: Selector, sources: &[Source]) -> Selector {
    if sources.is_empty() {
        return selector;
    }

    let applications = sources.iter().map(|source| source.application.as_str());
    let selector = selector.any_of(label::APPLICATION, applications);
    match sources {
        _ if sources.iter().all(|source| source.is_application) => selector,
        [only] => crate::job::log_search::of_job(selector, &only.names[0]).instance(only.instance),
        _ => selector.condition(&Vec::from_iter(sources.iter().map(condition_of)).join(" or ")),
    }
}

fn condition_of(source: &Source) -> String {
    let application = format!("{}={}", label::APPLICATION, quote(&source.application));
    if source.is_application {
        return application;
    }

    // A sender may give its service the name of another application's.
    let job = &source.names[0];
    let name = if service_of(job) == job { label::SERVICE } else { label::JOB };
    let instance = source.instance.map(|number| format!("{}=~\"{number}(@.*)?\"", label::INSTANCE));
    let parts = [application, format!("{name}={}", quote(job))].into_iter().chain(instance);
    format!("({})", Vec::from_iter(parts).join(" and "))
}

#[derive(Clone)]
pub(super) struct Condition {
    pub field: String,
    /// Label filters in LogQL.
    pub filter: String,
    /// Whether it compares with a duration or a size.
    pub has_unit: bool,
}

/// Translates `FIELD OPERATOR VALUE`, whose value needs no quotes, into label filters.
pub(super) fn parse_condition(text: &str) -> CliResult<Condition> {
    let expected = || "expected FIELD=VALUE, or one of != =~ !~ > >= < <= between them".to_owned();
    let (field, rest) = text.split_at(text.find(['=', '!', '<', '>']).ok_or_else(expected)?);
    let operator = OPERATORS.into_iter().find(|it| rest.starts_with(it)).ok_or_else(expected)?;

    let field = parse_field(field)?;
    let value = rest[operator.len()..].trim();
    match operator {
        // An event whose field is no number would pass, with an error.
        ">" | ">=" | "<" | "<=" => {
            match value.starts_with(|c: char| c.is_ascii_digit() || c == '-')
                && value.chars().all(|c| c.is_alphanumeric() || "-.".contains(c))
            {
                true => Ok(Condition {
                    filter: format!("{field} {operator} {value} | __error__=\"\""),
                    has_unit: value.ends_with(char::is_alphabetic),
                    field,
                }),
                false => Err(format!("{operator} needs a number, a duration or a size")),
            }
        }
        "=" | "!="
            if field == "status" && matches!(value.as_bytes(), [b'1'..=b'5', b'x', b'x']) =>
        {
            let filter = format!("{field}{}~\"{}..\"", &operator[..1], &value[..1]);
            Ok(Condition { field, filter, has_unit: false })
        }
        _ => {
            let unquoted = value.strip_prefix('"').and_then(|value| value.strip_suffix('"'));
            let value = quote(unquoted.unwrap_or(value));
            let filter = format!("{field}{}{value}", operator.replace("==", "="));
            Ok(Condition { field, filter, has_unit: false })
        }
    }
}

/// Returns a field's name in LogQL, where `http.route` is `http_route`.
pub(super) fn parse_field(text: &str) -> CliResult<String> {
    match text.trim() {
        "" => Err("a field's name is missing".into()),
        name => Ok(label_name(name).into_owned()),
    }
}

/// The service or job of a stream.
pub(in crate::job) struct Owner<'a> {
    pub application: &'a str,
    /// Its name without the application.
    pub name: &'a str,
}

impl Owner<'_> {
    /// Returns `APPLICATION/SERVICE`, or only the name of a job without an application.
    pub fn label(&self) -> String {
        match self.application {
            DEFAULT_APPLICATION => self.name.to_owned(),
            application => format!("{application}/{}", self.name),
        }
    }
}

/// Returns a stream's owner, by the label `by` or else by its service.
pub(in crate::job) fn owner_of<'a>(labels: &'a Labels, by: &str) -> Owner<'a> {
    let application = labels.get(label::APPLICATION).map_or(DEFAULT_APPLICATION, String::as_str);
    let full = labels.get(by).or(labels.get(label::SERVICE)).map_or("", String::as_str);

    let short = full.strip_prefix(application).and_then(|rest| rest.strip_prefix('-'));
    Owner {
        application,
        name: short.filter(|_| application != DEFAULT_APPLICATION).unwrap_or(full),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_stay_values() {
        for (flag, filter) in [
            ("status=404", r#"status="404""#),
            ("http.route = /a=b", r#"http_route="/a=b""#),
            (r#"用户="张三""#, r#"用户="张三""#),
            (r#"agent!=x" or a="#, r#"agent!="x\" or a=""#),
            ("status=~5..", r#"status=~"5..""#),
            ("status!=4xx", r#"status!~"4..""#),
            ("ms>=1000", r#"ms >= 1000 | __error__="""#),
        ] {
            assert_eq!(parse_condition(flag).unwrap().filter, filter);
        }

        for flag in ["status", "=1", "ms>1 or a=b", "a!b"] {
            assert!(parse_condition(flag).is_err(), "{flag}");
        }
    }
}
