//! The tools, their schemas, and the command line of a call.

use serde_json::{Map, Value, json};
use synod_cli_base::CliResult;

const ARGUMENT_BYTES_MAX: usize = 4096;
const LINES_DEFAULT: u64 = 100;
const LINES_MAX: u64 = 1000;

/// How an argument enters the command line.
#[derive(Clone, Copy)]
enum Form {
    /// `--NAME=TEXT`.
    Flag,
    /// `--NAME=NUMBER`, which has a default and a maximum.
    Lines,
    /// `--NAME`, if it is true.
    Switch,
    /// The text follows `--` and these words. It must be a tool's last parameter.
    Operand(&'static [&'static str]),
}

/// A name, a form and a description.
type Parameter = (&'static str, Form, &'static str);

pub(crate) struct Tool {
    pub name: &'static str,
    pub description: &'static str,
    pub command: &'static str,
    parameters: &'static [Parameter],
    required: &'static [&'static str],
    /// Whether a cut keeps the end of the result.
    pub is_newest_last: bool,
    pub is_masked_by_cluster: bool,
}

const TIME: &str = "An age such as 10m or 2d, or a time such as 2030-01-31T12:00:00Z";
const SINCE: Parameter = ("since", Form::Flag, TIME);
const APPLICATION: Parameter = ("application", Form::Flag, "An application, such as shop");
const SERVICE: Parameter = (
    "service",
    Form::Operand(&[]),
    "A service (shop/web or shop-web), or a whole application (shop). The default is the \
     application of the Compose file in the server's directory, or else all",
);

const DEFAULTS: Tool = Tool {
    name: "",
    description: "",
    command: "",
    parameters: &[],
    required: &[],
    is_newest_last: false,
    is_masked_by_cluster: false,
};

pub(crate) const TOOLS: &[Tool] = &[
    Tool {
        name: "incidents",
        description: "Start here. Lists open and past incidents, by default of 7 days, with the \
                      harmed service, the origin, the evidence and a remedy.",
        command: "incidents",
        parameters: &[SINCE, APPLICATION, ("id", Form::Operand(&[]), "Only this incident")],
        is_newest_last: true,
        is_masked_by_cluster: true,
        ..DEFAULTS
    },
    Tool {
        name: "explain",
        description: "Gives the verdict on the cluster or on one service, now or at a past time: \
                      what is wrong, where it began, and why.",
        command: "explain",
        parameters: &[
            ("at", Form::Flag, TIME),
            ("service", Form::Operand(&["service"]), "A service, such as shop/web or shop-web"),
        ],
        ..DEFAULTS
    },
    Tool {
        name: "errors",
        description: "Groups the errors and exceptions that services have logged, by default in \
                      the last hour, with their counts and latest stack traces.",
        command: "errors",
        parameters: &[SINCE, ("id", Form::Flag, "Only the error with this ID"), SERVICE],
        is_newest_last: true,
        ..DEFAULTS
    },
    Tool {
        name: "logs",
        description: "Returns the last lines that services have written, or their last requests.",
        command: "logs",
        parameters: &[
            SINCE,
            ("until", Form::Flag, TIME),
            ("grep", Form::Flag, "Only lines that contain this regular expression"),
            ("tail", Form::Lines, "The number of lines of each service"),
            ("access", Form::Switch, "Return the requests that the balancers have answered"),
            SERVICE,
        ],
        is_newest_last: true,
        ..DEFAULTS
    },
    Tool {
        name: "events",
        description: "Runs LogQL over log lines, errors, requests, calls and spans, by default of the last \
                      hour. The labels include application, service and kind (log, error, request, call \
                      or span), and the fields of JSON and logfmt lines need no parser. For example: \
                      sum by (path) (count_over_time({kind=\"request\"} | status >= 500 [1h])).",
        command: "events",
        parameters: &[
            ("query", Form::Flag, "The query"),
            SINCE,
            ("until", Form::Flag, TIME),
            ("step", Form::Flag, "Evaluate a metric query at this interval, such as 1m"),
            ("tail", Form::Lines, "The number of events that a log query returns"),
        ],
        required: &["query"],
        is_newest_last: true,
        ..DEFAULTS
    },
    Tool {
        name: "instances",
        description: "Lists the instances of services, with their health, releases and machines.",
        command: "ps --all",
        parameters: &[SERVICE],
        ..DEFAULTS
    },
    Tool {
        name: "releases",
        description: "Lists an application's releases, with their authors, commits and results, \
            and a verdict on whether each is worse than the one before.",
        command: "release list",
        parameters: &[APPLICATION],
        required: &["application"],
        ..DEFAULTS
    },
    Tool {
        name: "versions",
        description: "Lists the releases of each service, with their images and what each changed.",
        command: "releases",
        parameters: &[SERVICE],
        ..DEFAULTS
    },
    Tool {
        name: "history",
        description: "Lists who has changed an application, and when: deployments, variables, \
                      scaling, stops, routes, secrets and commands, with old and new values.",
        command: "history",
        parameters: &[
            SINCE,
            ("until", Form::Flag, TIME),
            ("tail", Form::Lines, "The number of changes"),
            SERVICE,
        ],
        is_newest_last: true,
        ..DEFAULTS
    },
    Tool {
        name: "changes",
        description: "Lists what has changed: deployments, restarts, settings and members.",
        command: "explain --changes",
        ..DEFAULTS
    },
    Tool {
        name: "query",
        description: "Evaluates PromQL. To list the metrics of a service, use \
                      count by (__name__) ({service=\"shop-web\"}).",
        command: "query",
        parameters: &[
            ("range", Form::Flag, "Evaluate over this duration, such as 10m"),
            ("step", Form::Flag, "The resolution of a range, such as 1m"),
            ("time", Form::Flag, "Evaluate at this time, in Unix seconds or RFC 3339"),
            ("promql", Form::Operand(&[]), "The expression"),
        ],
        required: &["promql"],
        ..DEFAULTS
    },
];

fn text<'a>(name: &str, value: &'a Value) -> CliResult<&'a str> {
    let text = value.as_str().filter(|one| one.len() <= ARGUMENT_BYTES_MAX && !one.contains('\0'));
    text.ok_or_else(|| format!("`{name}` must be text of at most {ARGUMENT_BYTES_MAX} bytes"))
}

impl Tool {
    pub fn find(name: &str) -> Option<&'static Tool> {
        TOOLS.iter().find(|tool| tool.name == name)
    }

    pub fn schema(&self) -> Map<String, Value> {
        let mut properties = Map::new();
        for &(name, form, description) in self.parameters {
            let mut property = match form {
                Form::Flag | Form::Operand(_) => json!({ "type": "string" }),
                Form::Switch => json!({ "type": "boolean" }),
                Form::Lines => json!({
                    "type": "integer", "minimum": 1, "maximum": LINES_MAX, "default": LINES_DEFAULT,
                }),
            };
            property["description"] = description.into();
            properties.insert(name.to_owned(), property);
        }
        Map::from_iter([
            ("type".to_owned(), json!("object")),
            ("properties".to_owned(), Value::Object(properties)),
            ("required".to_owned(), json!(self.required)),
            ("additionalProperties".to_owned(), json!(false)),
        ])
    }

    /// Returns the words that follow the command.
    pub fn command_line(&self, arguments: &Map<String, Value>) -> CliResult<Vec<String>> {
        let names = Vec::from_iter(self.parameters.iter().map(|parameter| parameter.0));
        if arguments.keys().any(|name| !names.contains(&name.as_str())) {
            return Err(format!("unknown argument: `{}` takes {names:?}", self.name));
        }
        let mut words = vec!["--output=json".to_owned()];
        for &(name, form, _) in self.parameters {
            // Some models fill in every parameter.
            let given =
                arguments.get(name).filter(|one| !one.is_null() && one.as_str() != Some(""));
            match (form, given) {
                (Form::Lines, _) => match given.map_or(Some(LINES_DEFAULT), Value::as_u64) {
                    Some(count @ 1..=LINES_MAX) => words.push(format!("--{name}={count}")),
                    _ => return Err(format!("`{name}` must be a number from 1 to {LINES_MAX}")),
                },
                (_, None) if self.required.contains(&name) => {
                    return Err(format!("`{name}` is required"));
                }
                (_, None) | (Form::Switch, Some(Value::Bool(false))) => {}
                (Form::Switch, Some(Value::Bool(true))) => words.push(format!("--{name}")),
                (Form::Switch, _) => return Err(format!("`{name}` must be true or false")),
                (Form::Flag, Some(value)) => words.push(format!("--{name}={}", text(name, value)?)),
                (Form::Operand(before), Some(value)) => {
                    words.push("--".to_owned());
                    words.extend(before.iter().copied().map(str::to_owned));
                    words.push(text(name, value)?.to_owned());
                }
            }
        }
        Ok(words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(tool: &str, arguments: Value) -> CliResult<String> {
        let words = Tool::find(tool).unwrap().command_line(arguments.as_object().unwrap())?;
        Ok(words[1..].join("|"))
    }

    #[test]
    fn arguments_stay_values() {
        let errors = line("errors", json!({ "id": "1 --ignore=1", "service": "--ignore=1" }));
        assert_eq!(errors.unwrap(), "--id=1 --ignore=1|--|--ignore=1");
        assert_eq!(line("explain", json!({ "service": "txn" })).unwrap(), "--|service|txn");
        let logs = line("logs", json!({ "grep": "", "since": null, "access": true }));
        assert_eq!(logs.unwrap(), "--tail=100|--access");
        for tool in TOOLS {
            let mut earlier = tool.parameters.iter().rev().skip(1);
            assert!(!earlier.any(|one| matches!(one.1, Form::Operand(_))), "{}", tool.name);
        }
    }

    #[test]
    fn unknown_missing_and_unbounded_arguments_are_refused() {
        assert!(line("query", json!({})).is_err());
        for arguments in [
            json!({ "follow": true }),
            json!({ "tail": "all" }),
            json!({ "tail": LINES_MAX + 1 }),
            json!({ "access": "yes" }),
            json!({ "service": ["a", "b"] }),
            json!({ "grep": "x".repeat(ARGUMENT_BYTES_MAX + 1) }),
        ] {
            assert!(line("logs", arguments.clone()).is_err(), "{arguments}");
        }
    }
}
