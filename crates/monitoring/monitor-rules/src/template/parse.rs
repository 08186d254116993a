//! The template parser.

use super::TemplateError;
use super::functions::is_function;
use super::lex::{Segment, Token, Word, tokenize};
use std::collections::BTreeMap;

/// Maximum nesting of blocks and parentheses.
const DEPTH_MAX: usize = 50;

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Node {
    Text(String),
    Action(Pipeline),
    If(Branch),
    Range(Branch),
    With(Branch),
    /// A call to a named template, with the pipeline as its dot.
    Template(String, Option<Pipeline>),
    Break,
    Continue,
}

/// A condition with its body and `else` branch.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Branch {
    pub pipeline: Pipeline,
    pub then: Vec<Node>,
    pub otherwise: Vec<Node>,
}

/// A chain of commands. Each receives the previous result as its last argument.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Pipeline {
    /// Variables that receive the result.
    pub variables: Vec<String>,
    /// True for assignment (`=`), false for declaration (`:=`).
    pub assigns: bool,
    pub commands: Vec<Vec<Operand>>,
    pub line: usize,
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Operand {
    Nil,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    Dot,
    Variable(String),
    Function(String),
    Inner(Pipeline),
    /// A field of another operand.
    Field(Box<Operand>, String),
}

/// A template's body and the named templates that it defines.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tree {
    pub body: Vec<Node>,
    pub definitions: BTreeMap<String, Vec<Node>>,
}

struct Parser {
    segments: std::vec::IntoIter<Segment>,
    definitions: BTreeMap<String, Vec<Node>>,
    /// Variables in scope.
    variables: Vec<String>,
    /// Number of enclosing loops.
    loops: usize,
    depth: usize,
    line: usize,
}

/// The terminator of a node list.
enum Terminator {
    End,
    Else(Vec<Word>),
    Eof,
}

/// Parses a template with `variables` predefined.
pub(crate) fn parse(text: &str, variables: &[&str]) -> Result<Tree, TemplateError> {
    let segments = tokenize(text)?.into_iter();
    let variables = variables.iter().map(|v| (*v).to_owned()).collect();
    let mut parser =
        Parser { segments, definitions: BTreeMap::new(), variables, loops: 0, depth: 0, line: 1 };
    let (body, end) = parser.list()?;
    match end {
        Terminator::Eof => Ok(Tree { body, definitions: parser.definitions }),
        Terminator::End => Err(parser.fail("unexpected {{end}}")),
        Terminator::Else(_) => Err(parser.fail("unexpected {{else}}")),
    }
}

impl Parser {
    fn fail(&self, reason: impl Into<String>) -> TemplateError {
        TemplateError { line: self.line, message: reason.into() }
    }

    fn enter(&mut self) -> Result<(), TemplateError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(self.fail(format!("the template is nested deeper than {DEPTH_MAX} levels")));
        }
        Ok(())
    }

    fn list(&mut self) -> Result<(Vec<Node>, Terminator), TemplateError> {
        let mut nodes = Vec::new();
        while let Some(piece) = self.segments.next() {
            let (tokens, line) = match piece {
                Segment::Text(text) => {
                    nodes.push(Node::Text(text));
                    continue;
                }
                Segment::Action { words: tokens, line } => (tokens, line),
            };
            self.line = line;
            let first = match tokens.first().map(|w| &w.token) {
                Some(Token::Ident(word)) => word.clone(),
                _ => String::new(),
            };
            let rest = tokens.get(1..).unwrap_or_default();
            match first.as_str() {
                "end" => {
                    self.expect_no_args(rest, "end")?;
                    return Ok((nodes, Terminator::End));
                }
                "else" => return Ok((nodes, Terminator::Else(rest.to_vec()))),
                "if" => nodes.push(Node::If(self.branch(rest, "if")?)),
                "with" => nodes.push(Node::With(self.branch(rest, "with")?)),
                "range" => nodes.push(Node::Range(self.branch(rest, "range")?)),
                "define" => self.define(rest)?,
                "block" => nodes.push(self.block(rest)?),
                "template" => nodes.push(self.template(rest)?),
                "break" | "continue" => {
                    self.expect_no_args(rest, &first)?;
                    if self.loops == 0 {
                        return Err(self.fail(format!("{{{{{first}}}}} outside {{{{range}}}}")));
                    }
                    nodes.push(if first == "break" { Node::Break } else { Node::Continue });
                }
                _ => nodes.push(Node::Action(self.full_pipeline(&tokens, "command")?)),
            }
        }
        Ok((nodes, Terminator::Eof))
    }

    fn expect_no_args(&self, rest: &[Word], keyword: &str) -> Result<(), TemplateError> {
        if rest.is_empty() {
            Ok(())
        } else {
            Err(self.fail(format!("unexpected arguments in {keyword}")))
        }
    }

    /// Parses `if`, `with` or `range`, from after the keyword to its `end`.
    fn branch(&mut self, tokens: &[Word], kind: &str) -> Result<Branch, TemplateError> {
        self.enter()?;
        let scope = self.variables.len();
        let pipeline = self.full_pipeline(tokens, kind)?;
        self.loops += usize::from(kind == "range");
        let (body, end) = self.list()?;
        self.loops -= usize::from(kind == "range");
        let otherwise = match end {
            Terminator::Eof => return Err(self.fail("unexpected EOF")),
            Terminator::End => Vec::new(),
            Terminator::Else(rest) => match rest.first().map(|w| &w.token) {
                None => match self.list()? {
                    (nodes, Terminator::End) => nodes,
                    (_, Terminator::Else(_)) => {
                        return Err(self.fail("expected end; found {{else}}"));
                    }
                    (_, Terminator::Eof) => return Err(self.fail("unexpected EOF")),
                },
                // `else if` shares the outer `end`.
                Some(Token::Ident(word)) if word == kind && kind != "range" => {
                    let inner = self.branch(&rest[1..], kind)?;
                    vec![if kind == "if" { Node::If(inner) } else { Node::With(inner) }]
                }
                Some(_) => return Err(self.fail("unexpected arguments in else")),
            },
        };
        self.variables.truncate(scope);
        self.depth -= 1;
        Ok(Branch { pipeline, then: body, otherwise })
    }

    fn name(&self, tokens: &[Word], context: &str) -> Result<String, TemplateError> {
        match tokens.first().map(|w| &w.token) {
            Some(Token::Text(name)) => Ok(name.clone()),
            _ => Err(self.fail(format!("a name in quotes is expected in {context}"))),
        }
    }

    /// Parses the body of `define` or `block`, where only `$` is in scope.
    fn body(&mut self) -> Result<Vec<Node>, TemplateError> {
        self.enter()?;
        let outer = std::mem::take(&mut self.variables);
        let loops = std::mem::take(&mut self.loops);
        let (nodes, end) = self.list()?;
        self.variables = outer;
        self.loops = loops;
        self.depth -= 1;
        if matches!(end, Terminator::End) { Ok(nodes) } else { Err(self.fail("expected {{end}}")) }
    }

    fn define(&mut self, tokens: &[Word]) -> Result<(), TemplateError> {
        let name = self.name(tokens, "define clause")?;
        self.expect_no_args(&tokens[1..], "define clause")?;
        let body = self.body()?;
        self.add_definition(name, body)
    }

    fn add_definition(&mut self, name: String, body: Vec<Node>) -> Result<(), TemplateError> {
        if self.definitions.insert(name.clone(), body).is_some() {
            return Err(self.fail(format!("template: multiple definition of template {name:?}")));
        }
        Ok(())
    }

    fn block(&mut self, tokens: &[Word]) -> Result<Node, TemplateError> {
        let name = self.name(tokens, "block clause")?;
        let pipeline = self.full_pipeline(&tokens[1..], "block clause")?;
        let body = self.body()?;
        self.add_definition(name.clone(), body)?;
        Ok(Node::Template(name, Some(pipeline)))
    }

    fn template(&mut self, tokens: &[Word]) -> Result<Node, TemplateError> {
        let name = self.name(tokens, "template clause")?;
        let pipeline = match &tokens[1..] {
            [] => None,
            rest => Some(self.full_pipeline(rest, "template clause")?),
        };
        Ok(Node::Template(name, pipeline))
    }

    /// Parses a pipeline that must consume all tokens.
    fn full_pipeline(&mut self, tokens: &[Word], context: &str) -> Result<Pipeline, TemplateError> {
        let mut tokens: TokenStream<'_> = tokens.iter().peekable();
        let pipeline = self.pipeline(&mut tokens, context)?;
        if tokens.next().is_some() {
            return Err(self.fail(format!("unexpected right paren in {context}")));
        }
        Ok(pipeline)
    }

    fn declarations(&self, tokens: &mut TokenStream<'_>, context: &str) -> (Vec<String>, bool) {
        let token =
            |tokens: &TokenStream<'_>, pos: usize| tokens.clone().nth(pos).map(|w| w.token.clone());
        let Some(Token::Variable(first)) = token(tokens, 0) else { return (Vec::new(), false) };
        let (names, length, operator) = match (token(tokens, 1), token(tokens, 2), token(tokens, 3))
        {
            (Some(Token::Comma), Some(Token::Variable(second)), operator) if context == "range" => {
                (vec![first, second], 4, operator)
            }
            (operator, ..) => (vec![first], 2, operator),
        };
        if !matches!(operator, Some(Token::Declare | Token::Assign)) {
            return (Vec::new(), false);
        }
        tokens.nth(length - 1);
        (names, operator == Some(Token::Assign))
    }

    fn pipeline(
        &mut self,
        tokens: &mut TokenStream<'_>,
        context: &str,
    ) -> Result<Pipeline, TemplateError> {
        self.enter()?;
        let line = self.line;
        let (variables, assigns) = self.declarations(tokens, context);
        let mut commands = Vec::new();
        loop {
            let command = self.command(tokens)?;
            if command.is_empty() {
                return Err(self.fail(format!("missing value for {context}")));
            }
            let constant = matches!(
                command[0],
                Operand::Nil
                    | Operand::Bool(_)
                    | Operand::Int(_)
                    | Operand::Float(_)
                    | Operand::Text(_)
                    | Operand::Dot
            );
            if constant && !commands.is_empty() {
                let stage = commands.len() + 1;
                return Err(self.fail(format!("non executable command in pipeline stage {stage}")));
            }
            commands.push(command);
            let has_pipe = tokens.next_if(|w| w.token == Token::Pipe).is_some();
            // A trailing pipe is accepted, as in Go.
            if !has_pipe || tokens.peek().is_none_or(|w| w.token == Token::Close) {
                break;
            }
        }
        // Assigning to an undeclared variable fails at run time, as in Go.
        self.variables.extend(variables.iter().cloned());
        self.depth -= 1;
        Ok(Pipeline { variables, assigns, commands, line })
    }

    fn is_in_scope(&self, variable: &str) -> bool {
        variable.is_empty() || self.variables.iter().any(|v| v == variable)
    }

    fn command(&mut self, tokens: &mut TokenStream<'_>) -> Result<Vec<Operand>, TemplateError> {
        let mut operands: Vec<Operand> = Vec::new();
        while let Some(word) = tokens.next_if(|w| !matches!(w.token, Token::Pipe | Token::Close)) {
            let field = matches!(word.token, Token::Field(_));
            // `.a .b` is two operands, and `.a.b` is one.
            let is_separated = !word.adjacent || field || operands.is_empty();
            if !is_separated && !matches!(word.token, Token::Open) {
                return Err(self.fail("space is missing between two operands"));
            }
            let mut operand = self.operand(word.token.clone(), tokens)?;
            while let Some(next) =
                tokens.next_if(|w| w.adjacent && matches!(w.token, Token::Field(_)))
            {
                if let Token::Field(name) = &next.token {
                    operand = self.field(operand, name.clone())?;
                }
            }
            operands.push(operand);
        }
        Ok(operands)
    }

    fn field(&mut self, receiver: Operand, name: String) -> Result<Operand, TemplateError> {
        let mut depth = 0;
        let mut inner = &receiver;
        while let Operand::Field(next, _) = inner {
            (inner, depth) = (next, depth + 1);
        }
        if depth > DEPTH_MAX {
            return Err(self.fail(format!("the template is nested deeper than {DEPTH_MAX} levels")));
        }
        match inner {
            Operand::Nil | Operand::Bool(_) | Operand::Int(_) | Operand::Float(_) => {
                Err(self.fail(format!("unexpected . after term {name:?}")))
            }
            Operand::Text(_) => Err(self.fail("unexpected . after a string")),
            _ => Ok(Operand::Field(Box::new(receiver), name)),
        }
    }

    fn operand(
        &mut self,
        token: Token,
        tokens: &mut TokenStream<'_>,
    ) -> Result<Operand, TemplateError> {
        Ok(match token {
            Token::Dot => Operand::Dot,
            Token::Field(name) => Operand::Field(Box::new(Operand::Dot), name),
            Token::Int(n) => Operand::Int(n),
            Token::Float(n) => Operand::Float(n),
            Token::Text(text) => Operand::Text(text),
            Token::Variable(name) => {
                if !self.is_in_scope(&name) {
                    return Err(self.fail(format!("undefined variable \"${name}\"")));
                }
                Operand::Variable(name)
            }
            Token::Ident(word) => match word.as_str() {
                "true" => Operand::Bool(true),
                "false" => Operand::Bool(false),
                "nil" => Operand::Nil,
                name if is_function(name) => Operand::Function(word),
                _ => return Err(self.fail(format!("function {word:?} not defined"))),
            },
            Token::Open => {
                let inner = self.pipeline(tokens, "parenthesized pipeline")?;
                match tokens.next().map(|w| &w.token) {
                    Some(Token::Close) => Operand::Inner(inner),
                    _ => return Err(self.fail("unclosed left paren")),
                }
            }
            Token::Comma | Token::Declare | Token::Assign | Token::Pipe | Token::Close => {
                return Err(self.fail("unexpected punctuation in operand"));
            }
        })
    }
}

type TokenStream<'a> = std::iter::Peekable<std::slice::Iter<'a, Word>>;
