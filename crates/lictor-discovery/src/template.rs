//! Evaluates go-sockaddr templates: Go's `text/template` syntax, with functions that select interface addresses.

mod attributes;
mod builtins;
mod lexer;
mod parser;
mod rfc_networks;
mod selectors;
mod sockaddr_functions;
mod value;

use crate::error::TemplateError;
use crate::host_network::HostNetwork;
use parser::{Block, Command, Keyword, Node, Operand, Pipeline};
use value::Value;

/// Maximum length of the output, and of each string that a template builds.
const TEXT_MAX_BYTES: usize = 1 << 20;
/// Maximum length of a list of addresses. Filters with alternatives can repeat addresses.
const LIST_MAX: usize = 1 << 16;
/// Maximum number of loop iterations in a template.
const ITERATIONS_MAX: usize = 100_000;

type Result<T> = std::result::Result<T, TemplateError>;

fn fail<T>(message: impl Into<String>) -> Result<T> {
    Err(TemplateError(message.into()))
}

/// Evaluates the template `text` with the addresses of `host`. Text outside of `{{ }}` is copied.
///
/// # Errors
///
/// Fails if the syntax or an argument is invalid, or if the evaluation exceeds a limit on its size.
pub fn expand_template(text: &str, host: &HostNetwork) -> Result<String> {
    let nodes = parser::parse(lexer::tokenize(text)?)?;
    let root = Value::List(host.addresses.clone());
    let mut evaluator = Evaluator {
        host,
        variables: vec![("$", root.clone())],
        output: String::new(),
        iterations: 0,
    };
    evaluator.run(&nodes, &root)?;
    Ok(evaluator.output)
}

struct Evaluator<'a> {
    host: &'a HostNetwork,
    /// The variables in scope, innermost last.
    variables: Vec<(&'a str, Value)>,
    output: String,
    iterations: usize,
}

impl<'a> Evaluator<'a> {
    /// Evaluates `nodes`. Stops at a `break` or `continue`, and returns that keyword.
    fn run(&mut self, nodes: &'a [Node], dot: &Value) -> Result<Option<Keyword>> {
        for node in nodes {
            match node {
                Node::Text(text) => self.output.push_str(text),
                Node::Action(pipeline) => {
                    let value = self.pipeline(pipeline, dot)?;
                    if pipeline.variables.is_empty() {
                        self.output.push_str(&value.to_text()?);
                    }
                }
                Node::Jump(keyword) => return Ok(Some(*keyword)),
                Node::Block(block) => {
                    let outer = self.variables.len();
                    let jump = self.block(block, dot)?;
                    self.variables.truncate(outer);
                    if jump.is_some() {
                        return Ok(jump);
                    }
                }
            }
            if self.output.len() > TEXT_MAX_BYTES {
                return fail("the output of the template is too long");
            }
        }
        Ok(None)
    }

    fn block(&mut self, block: &'a Block, dot: &Value) -> Result<Option<Keyword>> {
        let value = self.pipeline(&block.pipeline, dot)?;
        if !value.is_true() {
            return self.run(&block.otherwise, dot);
        }
        match block.keyword {
            Keyword::If => return self.run(&block.body, dot),
            Keyword::With => return self.run(&block.body, &value),
            _ => {}
        }
        let Value::List(addresses) = value else {
            return fail("range requires a list of addresses");
        };
        let scope = self.variables.len();
        for (index, address) in (0..).zip(addresses) {
            self.iterations += 1;
            if self.iterations > ITERATIONS_MAX {
                return fail("the template has too many loop iterations");
            }
            let element = Value::Address(address);
            let names = block.pipeline.variables.iter().rev();
            for (name, value) in names.zip([element.clone(), Value::Int(index)]) {
                *self.variable(name)? = value;
            }
            if self.run(&block.body, &element)? == Some(Keyword::Break) {
                break;
            }
            self.variables.truncate(scope);
        }
        Ok(None)
    }

    fn pipeline(&mut self, pipeline: &'a Pipeline, dot: &Value) -> Result<Value> {
        let mut piped = None;
        for command in &pipeline.commands {
            let value = self.command(command, piped, dot)?;
            if value.len().is_some_and(|len| len > value.len_max()) {
                return fail("a value in the template is too long");
            }
            piped = Some(value);
        }
        let Some(value) = piped else {
            return fail("missing value in {{ }}");
        };
        for name in &pipeline.variables {
            if pipeline.is_assignment {
                *self.variable(name)? = value.clone();
            } else {
                self.variables.push((name, value.clone()));
            }
        }
        Ok(value)
    }

    fn command(&mut self, command: &'a Command, piped: Option<Value>, dot: &Value) -> Result<Value> {
        let Operand::Function(name) = &command.head else {
            if piped.is_some() || !command.arguments.is_empty() {
                return fail("only a function can take arguments");
            }
            return self.operand(&command.head, dot);
        };
        let mut arguments = Vec::new();
        for argument in &command.arguments {
            let value = self.operand(argument, dot)?;
            // `and` and `or` do not evaluate the arguments after the one that decides the result.
            if *name == if value.is_true() { "or" } else { "and" } {
                return Ok(value);
            }
            arguments.push(value);
        }
        arguments.extend(piped);
        self.call(name, &arguments)
    }

    fn operand(&mut self, operand: &'a Operand, dot: &Value) -> Result<Value> {
        match operand {
            Operand::Dot => Ok(dot.clone()),
            Operand::Constant(value) => Ok(value.clone()),
            Operand::Variable(name) => self.variable(name).cloned(),
            Operand::Function(name) => self.call(name, &[]),
            Operand::Pipeline(pipeline) => self.pipeline(pipeline, dot),
            Operand::Field(owner, name) => self.operand(owner, dot)?.field(name),
        }
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Result<Value> {
        let result = sockaddr_functions::call(self.host, name, arguments).transpose();
        let result = result.unwrap_or_else(|| builtins::call(name, arguments));
        result.map_err(|cause| TemplateError(format!("{name}: {cause}")))
    }

    fn variable(&mut self, name: &str) -> Result<&mut Value> {
        match self.variables.iter_mut().rfind(|(known, _)| *known == name) {
            Some((_, value)) => Ok(value),
            None => fail(format!("undefined variable {name}")),
        }
    }
}
