//! Builds the syntax tree of a template.

use std::collections::VecDeque;

use super::lexer::Token;
use super::value::Value;
use super::{Result, fail};

/// Maximum nesting of blocks and parentheses.
const DEPTH_MAX: usize = 32;

pub(super) enum Node {
    Text(String),
    Action(Pipeline),
    Block(Block),
    /// `break` or `continue`.
    Jump(Keyword),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keyword {
    If,
    With,
    Range,
    Else,
    End,
    Break,
    Continue,
}

/// An `if`, `with` or `range` block.
pub(super) struct Block {
    pub(super) keyword: Keyword,
    pub(super) pipeline: Pipeline,
    pub(super) body: Vec<Node>,
    pub(super) otherwise: Vec<Node>,
}

#[derive(Default)]
pub(super) struct Pipeline {
    /// The variables that receive the result.
    pub(super) variables: Vec<String>,
    /// Whether the variables already exist (`=`), or are declared (`:=`).
    pub(super) is_assignment: bool,
    pub(super) commands: Vec<Command>,
}

pub(super) struct Command {
    pub(super) head: Operand,
    pub(super) arguments: Vec<Operand>,
}

pub(super) enum Operand {
    Dot,
    Constant(Value),
    Variable(String),
    Function(String),
    Pipeline(Pipeline),
    Field(Box<Operand>, String),
}

pub(super) fn parse(tokens: Vec<Token>) -> Result<Vec<Node>> {
    match Parser(tokens.into()).nodes(0, false)? {
        (nodes, None) => Ok(nodes),
        _ => fail("unexpected else or end"),
    }
}

struct Parser(VecDeque<Token>);

impl Parser {
    /// Parses up to the end of the template, or up to an `else` or `end`, which is returned too.
    fn nodes(&mut self, depth: usize, is_in_loop: bool) -> Result<(Vec<Node>, Option<Keyword>)> {
        let mut nodes = Vec::new();
        while let Some(token) = self.0.pop_front() {
            if let Token::Text(text) = token {
                nodes.push(Node::Text(text));
                continue;
            }
            nodes.push(match self.keyword() {
                None => Node::Action(self.pipeline("}}", depth)?),
                Some(keyword @ (Keyword::Else | Keyword::End)) => return Ok((nodes, Some(keyword))),
                Some(keyword @ (Keyword::Break | Keyword::Continue)) => {
                    if !is_in_loop || !self.skip("}}") {
                        return fail("break and continue require a range, and take no arguments");
                    }
                    Node::Jump(keyword)
                }
                Some(keyword) => self.block(keyword, depth + 1, is_in_loop)?,
            });
        }
        Ok((nodes, None))
    }

    fn block(&mut self, keyword: Keyword, depth: usize, is_in_loop: bool) -> Result<Node> {
        let mut block = Block {
            keyword,
            pipeline: self.pipeline("}}", depth)?,
            body: Vec::new(),
            otherwise: Vec::new(),
        };
        let mut end;
        (block.body, end) = self.nodes(depth, is_in_loop || keyword == Keyword::Range)?;
        if end == Some(Keyword::Else) {
            if self.skip("}}") {
                (block.otherwise, end) = self.nodes(depth, is_in_loop)?;
            } else if self.keyword() == Some(keyword) && keyword != Keyword::Range {
                // `else if` shares the `end` of the outer block.
                block.otherwise.push(self.block(keyword, depth + 1, is_in_loop)?);
                return Ok(Node::Block(block));
            }
        }
        if end != Some(Keyword::End) || !self.skip("}}") {
            return fail("missing {{ end }}");
        }
        Ok(Node::Block(block))
    }

    /// Parses a pipeline and the symbol `close` after it.
    fn pipeline(&mut self, close: &str, depth: usize) -> Result<Pipeline> {
        if depth > DEPTH_MAX {
            return fail("the template is nested too deeply");
        }
        let mut pipeline = Pipeline::default();
        while let (Some(Token::Variable(name)), Some(&Token::Symbol(symbol @ ("," | ":=" | "=")))) =
            (self.0.front(), self.0.get(1))
        {
            pipeline.variables.push(name.clone());
            pipeline.is_assignment = symbol == "=";
            self.0.drain(..2);
        }
        while !self.skip(close) {
            let head = self.operand(depth)?;
            let mut arguments = Vec::new();
            while !self.skip("|") && !self.is_at(close) {
                arguments.push(self.operand(depth)?);
            }
            pipeline.commands.push(Command { head, arguments });
        }
        Ok(pipeline)
    }

    fn operand(&mut self, depth: usize) -> Result<Operand> {
        let operand = match self.0.pop_front() {
            Some(Token::Dot) => Operand::Dot,
            Some(Token::Constant(value)) => Operand::Constant(value),
            Some(Token::Variable(name)) => Operand::Variable(name),
            Some(Token::Word(name)) => Operand::Function(name),
            Some(Token::Symbol("(")) => Operand::Pipeline(self.pipeline(")", depth + 1)?),
            Some(Token::Symbol(symbol)) => return fail(format!("unexpected {symbol}")),
            Some(Token::Field(name)) => return fail(format!("unsupported field .{name}; use attr")),
            Some(Token::Text(_)) | None => return fail("unclosed action: missing }}"),
        };
        let Some(Token::Field(name)) = self.0.front() else {
            return Ok(operand);
        };
        let field = Operand::Field(Box::new(operand), name.clone());
        self.0.pop_front();
        Ok(field)
    }

    /// Consumes the next token if it is a keyword.
    fn keyword(&mut self) -> Option<Keyword> {
        let Some(Token::Word(word)) = self.0.front() else {
            return None;
        };
        let keyword = match word.as_str() {
            "if" => Keyword::If,
            "with" => Keyword::With,
            "range" => Keyword::Range,
            "else" => Keyword::Else,
            "end" => Keyword::End,
            "break" => Keyword::Break,
            "continue" => Keyword::Continue,
            _ => return None,
        };
        self.0.pop_front();
        Some(keyword)
    }

    fn is_at(&self, symbol: &str) -> bool {
        matches!(self.0.front(), Some(Token::Symbol(next)) if *next == symbol)
    }

    /// Consumes the next token if it is `symbol`.
    fn skip(&mut self, symbol: &str) -> bool {
        self.is_at(symbol) && self.0.pop_front().is_some()
    }
}
