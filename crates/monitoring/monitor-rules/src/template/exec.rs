//! Template execution.

use super::parse::{Branch, Node, Operand, Pipeline, Tree};
use super::{Data, TemplateContext, TemplateError, Value, functions};
use std::rc::Rc;

/// Maximum number of nodes, operands and calls evaluated per expansion.
const STEPS_MAX: usize = 100_000;
/// Maximum runtime nesting of blocks, parentheses and templates.
const DEPTH_MAX: usize = 150;
/// Maximum size of the output and of any intermediate string, in bytes.
pub(crate) const OUTPUT_MAX: usize = 256 << 10;

/// The reason execution stopped early.
enum Stop {
    Break,
    Continue,
    Failed(TemplateError),
}

impl From<TemplateError> for Stop {
    fn from(e: TemplateError) -> Stop {
        Stop::Failed(e)
    }
}

struct Executor<'a> {
    tree: &'a Tree,
    context: &'a TemplateContext<'a>,
    variables: Vec<(String, Value)>,
    out: String,
    steps: usize,
    depth: usize,
    line: usize,
}

/// Expands a parsed template.
pub(crate) fn expand(tree: &Tree, context: &TemplateContext<'_>) -> Result<String, TemplateError> {
    let root = Value::Data(Rc::new(Data {
        labels: context.labels.clone(),
        external_labels: context.external_labels.clone(),
        external_url: context.external_url.to_owned(),
        value: context.value,
    }));
    let variables = vec![
        (String::new(), root.clone()),
        ("labels".to_owned(), Value::Labels(context.labels.clone())),
        ("externalLabels".to_owned(), Value::Labels(context.external_labels.clone())),
        ("externalURL".to_owned(), Value::Text(context.external_url.to_owned())),
        ("value".to_owned(), Value::Float(context.value)),
    ];
    let mut exec =
        Executor { tree, context, variables, out: String::new(), steps: 0, depth: 0, line: 1 };
    match exec.list(&tree.body, &root) {
        Ok(()) | Err(Stop::Break | Stop::Continue) => Ok(exec.out),
        Err(Stop::Failed(e)) => Err(e),
    }
}

impl Executor<'_> {
    fn fail(&self, reason: impl Into<String>) -> TemplateError {
        TemplateError { line: self.line, message: reason.into() }
    }

    fn step(&mut self) -> Result<(), TemplateError> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return Err(self.fail(format!("template execution takes more than {STEPS_MAX} steps")));
        }
        Ok(())
    }

    fn enter(&mut self) -> Result<(), TemplateError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.fail(format!("the template is nested deeper than {DEPTH_MAX} levels")));
        }
        Ok(())
    }

    fn write(&mut self, text: &str) -> Result<(), TemplateError> {
        if self.out.len() + text.len() > OUTPUT_MAX {
            return Err(self.fail(format!("the template produces more than {OUTPUT_MAX} bytes")));
        }
        self.out.push_str(text);
        Ok(())
    }

    fn list(&mut self, nodes: &[Node], dot: &Value) -> Result<(), Stop> {
        self.enter()?;
        for node in nodes {
            self.step()?;
            match node {
                Node::Text(text) => self.write(text)?,
                Node::Action(pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        self.write(&value.render())?;
                    }
                }
                Node::If(branch) => self.branch(branch, dot, false)?,
                Node::With(branch) => self.branch(branch, dot, true)?,
                Node::Range(branch) => self.range(branch, dot)?,
                Node::Template(name, pipeline) => self.template(name, pipeline.as_ref(), dot)?,
                Node::Break => return Err(Stop::Break),
                Node::Continue => return Err(Stop::Continue),
            }
        }
        self.depth -= 1;
        Ok(())
    }

    /// Runs [`Executor::list`] in a new variable scope.
    fn run_in_scope(&mut self, nodes: &[Node], dot: &Value) -> Result<(), Stop> {
        let scope = self.variables.len();
        let depth = self.depth;
        let result = self.list(nodes, dot);
        self.variables.truncate(scope);
        self.depth = depth;
        result
    }

    fn branch(&mut self, branch: &Branch, dot: &Value, is_with: bool) -> Result<(), Stop> {
        let scope = self.variables.len();
        let value = self.pipeline(&branch.pipeline, dot)?;
        let result = if value.is_truthy() {
            self.run_in_scope(&branch.then, if is_with { &value } else { dot })
        } else {
            self.run_in_scope(&branch.otherwise, dot)
        };
        self.variables.truncate(scope);
        result
    }

    fn range(&mut self, branch: &Branch, dot: &Value) -> Result<(), Stop> {
        let scope = self.variables.len();
        let collection = self.commands(&branch.pipeline, dot)?;
        let items: Vec<(Value, Value)> = match &collection {
            Value::Nil => Vec::new(),
            Value::List(elements) => {
                let elements = elements.iter().cloned().enumerate();
                elements.map(|(i, v)| (Value::Int(i as i64), v)).collect()
            }
            Value::Labels(elements) => {
                let text = |t: &str| Value::Text(t.to_owned());
                elements.iter().map(|(n, v)| (text(n), text(v))).collect()
            }
            Value::Map(elements) => {
                elements.iter().map(|(n, v)| (Value::Text(n.clone()), v.clone())).collect()
            }
            Value::Int(n) => {
                if *n > STEPS_MAX as i64 {
                    return Err(self
                        .fail(format!("template execution takes more than {STEPS_MAX} steps"))
                        .into());
                }
                (0..*n).map(|i| (Value::Int(i), Value::Int(i))).collect()
            }
            other => {
                let reason = format!("range can't iterate over {}", other.render());
                return Err(self.fail(reason).into());
            }
        };
        if items.is_empty() {
            return self.run_in_scope(&branch.otherwise, dot);
        }
        for (key, value) in items {
            self.step()?;
            let mut values = vec![value.clone()];
            if branch.pipeline.variables.len() == 2 {
                values.insert(0, key);
            }
            for (name, value) in branch.pipeline.variables.iter().zip(values) {
                self.set(name, value, branch.pipeline.assigns)?;
            }
            let result = self.run_in_scope(&branch.then, &value);
            self.variables.truncate(scope);
            match result {
                Err(Stop::Break) => break,
                Err(Stop::Continue) | Ok(()) => {}
                failed => return failed,
            }
        }
        Ok(())
    }

    fn template(
        &mut self,
        name: &str,
        pipeline: Option<&Pipeline>,
        dot: &Value,
    ) -> Result<(), Stop> {
        let tree = self.tree;
        let Some(body) = tree.definitions.get(name) else {
            return Err(self.fail(format!("template {name:?} not defined")).into());
        };
        let dot = match pipeline {
            Some(pipeline) => self.pipeline(pipeline, dot)?,
            None => Value::Nil,
        };
        let outer = std::mem::take(&mut self.variables);
        self.variables.push((String::new(), dot.clone()));
        let depth = self.depth;
        let result = self.list(body, &dot);
        self.variables = outer;
        self.depth = depth;
        result
    }

    fn set(&mut self, name: &str, value: Value, assigns: bool) -> Result<(), TemplateError> {
        if !assigns {
            self.variables.push((name.to_owned(), value));
            return Ok(());
        }
        match self.variables.iter_mut().rev().find(|(n, _)| n == name) {
            Some(known) => known.1 = value,
            None => return Err(self.fail(format!("undefined variable \"${name}\""))),
        }
        Ok(())
    }

    fn pipeline(&mut self, pipeline: &Pipeline, dot: &Value) -> Result<Value, TemplateError> {
        let value = self.commands(pipeline, dot)?;
        for name in &pipeline.variables {
            self.set(name, value.clone(), pipeline.assigns)?;
        }
        Ok(value)
    }

    fn commands(&mut self, pipeline: &Pipeline, dot: &Value) -> Result<Value, TemplateError> {
        self.enter()?;
        self.line = pipeline.line;
        let mut last = None;
        for command in &pipeline.commands {
            let value = self.command(command, last.take(), dot)?;
            if matches!(&value, Value::Text(t) if t.len() > OUTPUT_MAX) {
                return Err(
                    self.fail(format!("the template produces more than {OUTPUT_MAX} bytes"))
                );
            }
            last = Some(value);
        }
        self.depth -= 1;
        Ok(last.unwrap_or(Value::Nil))
    }

    fn command(
        &mut self,
        operands: &[Operand],
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Value, TemplateError> {
        self.step()?;
        let (first, rest) = operands.split_first().ok_or_else(|| self.fail("empty command"))?;
        if let Operand::Function(name) = first {
            return self.function(name, rest, piped, dot);
        }
        if !rest.is_empty() || piped.is_some() {
            return Err(self.fail("can't give argument to non-function"));
        }
        match first {
            Operand::Nil => Err(self.fail("nil is not a command")),
            operand => self.operand(operand, dot),
        }
    }

    fn function(
        &mut self,
        name: &str,
        operands: &[Operand],
        piped: Option<Value>,
        dot: &Value,
    ) -> Result<Value, TemplateError> {
        let count = operands.len() + usize::from(piped.is_some());
        if name == "and" || name == "or" {
            if count == 0 {
                return Err(self.fail(format!("wrong number of args for {name}: want at least 1")));
            }
            // Short-circuit: the first deciding operand is the result.
            let mut value = Value::Nil;
            for operand in operands {
                value = self.operand(operand, dot)?;
                if value.is_truthy() == (name == "or") {
                    return Ok(value);
                }
            }
            return Ok(piped.unwrap_or(value));
        }
        let mut args = Vec::with_capacity(count);
        for operand in operands {
            args.push(self.operand(operand, dot)?);
        }
        args.extend(piped);
        functions::call(name, args, self.context)
            .map_err(|reason| self.fail(format!("error calling {name}: {reason}")))
    }

    fn operand(&mut self, operand: &Operand, dot: &Value) -> Result<Value, TemplateError> {
        self.step()?;
        Ok(match operand {
            Operand::Nil => Value::Nil,
            Operand::Bool(b) => Value::Bool(*b),
            Operand::Int(n) => Value::Int(*n),
            Operand::Float(n) => Value::Float(*n),
            Operand::Text(text) => Value::Text(text.clone()),
            Operand::Dot => dot.clone(),
            Operand::Variable(name) => {
                let variable = self.variables.iter().rev().find(|(n, _)| n == name);
                let undefined = || self.fail(format!("undefined variable \"${name}\""));
                variable.map(|(_, v)| v.clone()).ok_or_else(undefined)?
            }
            Operand::Function(name) => self.function(name, &[], None, dot)?,
            Operand::Inner(pipeline) => self.pipeline(pipeline, dot)?,
            Operand::Field(base, name) => {
                let receiver = self.operand(base, dot)?;
                field(&receiver, name).map_err(|reason| self.fail(reason))?
            }
        })
    }
}

/// Evaluates a field, a map key, or a method without arguments.
fn field(receiver: &Value, name: &str) -> Result<Value, String> {
    let found = match receiver {
        Value::Labels(labels) => Some(Value::Text(labels.get(name).to_owned())),
        Value::Map(map) => Some(map.get(name).cloned().unwrap_or(Value::Nil)),
        Value::Sample(labels, value) => match name {
            "Labels" => Some(Value::Labels(labels.clone())),
            "Value" => Some(Value::Float(*value)),
            _ => None,
        },
        Value::Data(data) => match name {
            "Labels" => Some(Value::Labels(data.labels.clone())),
            "ExternalLabels" => Some(Value::Labels(data.external_labels.clone())),
            "ExternalURL" => Some(Value::Text(data.external_url.clone())),
            "Value" => Some(Value::Float(data.value)),
            _ => None,
        },
        Value::Time(ms) => functions::time_part(*ms, name),
        Value::Nil => return Err(format!("nil data; no entry for key {name:?}")),
        _ => None,
    };
    found.ok_or_else(|| format!("can't evaluate field {name} in type {}", receiver.type_name()))
}
