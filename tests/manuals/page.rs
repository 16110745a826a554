//! Reads a Markdown page: its shell commands with their markers and documented output, and its code spans.

use std::fs;
use std::path::Path;
use std::process::Command as Process;

use anyhow::{Context as _, Result, bail, ensure};
use lictor_tests::repository_path;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};

/// Languages of code blocks that would hide commands from the runner. The empty one includes indented blocks.
const REJECTED_LANGUAGES: [&str; 7] = ["", "bash", "console", "fish", "shell", "shell-session", "zsh"];

#[derive(Debug, Default)]
pub(crate) struct Page {
    pub(crate) path: String,
    /// The commands to run, in page order.
    pub(crate) commands: Vec<Command>,
    /// Code that is only parsed, with its line number: code spans, and blocks that are marked `not run`.
    pub(crate) unrun_code: Vec<(usize, String)>,
}

/// One complete shell command, which may span lines.
#[derive(Debug, Clone)]
pub(crate) struct Command {
    pub(crate) line: usize,
    pub(crate) text: String,
    /// The output that the page shows, in a comment after the command or in comment lines below it.
    pub(crate) output: Option<String>,
    pub(crate) must_fail: bool,
}

/// An HTML comment directly before a shell block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Marker {
    NotRun,
    Fails,
    CommentsAreNotOutput,
}

impl Marker {
    fn parse(html: &str) -> Result<Self> {
        let text = html
            .trim()
            .trim_start_matches("<!--")
            .trim_end_matches("-->")
            .trim();
        // The text is trimmed, so a reason follows the space.
        match text.split_once(": ") {
            Some(("not run", _)) => Ok(Self::NotRun),
            Some(("fails", _)) => Ok(Self::Fails),
            None if text == "comments are not output" => Ok(Self::CommentsAreNotOutput),
            _ => bail!("unknown marker, or a marker without a reason: {text}"),
        }
    }
}

impl Page {
    /// Reads the page at `path`, which is relative to the root of the repository.
    pub(crate) fn read(path: &str) -> Result<Self> {
        Self::parse(path, &fs::read_to_string(repository_path(path))?)
    }

    pub(crate) fn parse(path: &str, markdown: &str) -> Result<Self> {
        let mut page = Self {
            path: path.to_owned(),
            ..Self::default()
        };
        let mut events = Parser::new_ext(markdown, Options::ENABLE_TABLES).into_offset_iter();
        let mut preceding_html = None;
        while let Some((event, range)) = events.next() {
            let line = markdown[..range.start].matches('\n').count() + 1;
            let html = preceding_html.take();
            match event {
                Event::Start(Tag::HtmlBlock) => preceding_html = Some(text_to_end(&mut events)),
                Event::Start(Tag::CodeBlock(kind)) => page
                    .add_block(&kind, &text_to_end(&mut events), html.as_deref(), line)
                    .with_context(|| format!("{path}:{line}"))?,
                Event::Code(code) => page.unrun_code.push((line, code.to_string())),
                _ => {}
            }
        }
        Ok(page)
    }

    fn add_block(&mut self, kind: &CodeBlockKind, code: &str, html: Option<&str>, line: usize) -> Result<()> {
        let language = match kind {
            CodeBlockKind::Fenced(info) => info.split_whitespace().next().unwrap_or_default(),
            CodeBlockKind::Indented => "",
        };
        ensure!(
            !REJECTED_LANGUAGES.contains(&language),
            "label the block `sh` if it has commands, and `text` otherwise"
        );
        if language != "sh" {
            return Ok(());
        }
        let marker = html.map(Marker::parse).transpose()?;
        if marker == Some(Marker::NotRun) {
            self.unrun_code.push((line, code.to_owned()));
            return Ok(());
        }
        let mut commands = split_commands(code, line + 1)?;
        if marker == Some(Marker::CommentsAreNotOutput) {
            for command in &mut commands {
                command.output = None;
            }
        }
        commands.last_mut().context("the block is empty")?.must_fail = marker == Some(Marker::Fails);
        self.commands.extend(commands);
        Ok(())
    }
}

/// Returns the paths of the README and of all pages under `docs/`.
pub(crate) fn all_paths() -> Result<Vec<String>> {
    let mut paths = vec!["README.md".to_owned()];
    let mut dirs = vec!["docs".to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(repository_path(&dir))? {
            let entry = entry?;
            let path = format!("{dir}/{}", entry.file_name().display());
            if entry.file_type()?.is_dir() {
                dirs.push(path);
            } else if Path::new(&path).extension().is_some_and(|end| end == "md") {
                paths.push(path);
            }
        }
    }
    paths.sort();
    Ok(paths)
}

/// Returns the content of the code block or HTML block that has just started.
fn text_to_end<'a, R>(events: &mut impl Iterator<Item = (Event<'a>, R)>) -> String {
    let mut content = String::new();
    for (event, _) in events {
        match event {
            Event::Text(text) | Event::Html(text) => content.push_str(&text),
            Event::End(TagEnd::CodeBlock | TagEnd::HtmlBlock) => break,
            _ => {}
        }
    }
    content
}

fn split_commands(code: &str, first_line: usize) -> Result<Vec<Command>> {
    let mut commands: Vec<Command> = Vec::new();
    let mut lines = (first_line..).zip(code.lines());
    while let Some((line, text)) = lines.next() {
        if let Some(comment) = text.strip_prefix('#') {
            let command = commands.last_mut().context("output precedes the first command")?;
            let output = command.output.get_or_insert_default();
            output.extend([comment.strip_prefix(' ').unwrap_or(comment), "\n"]);
        } else if !text.trim().is_empty() {
            let mut text = text.to_owned();
            while !is_complete(&text)? {
                let (_, next) = lines.next().with_context(|| format!("invalid syntax: {text}"))?;
                text.extend(["\n", next]);
            }
            let comment = text.lines().last().and_then(|last| last.split_once("  #"));
            commands.push(Command {
                line,
                output: comment.map(|(_, output)| format!("{}\n", output.trim())),
                text,
                must_fail: false,
            });
        }
    }
    Ok(commands)
}

/// Returns whether bash would run `text` without prompting for another line.
fn is_complete(text: &str) -> Result<bool> {
    // An unterminated here-document causes only a warning.
    let check = Process::new("bash")
        .env_clear()
        .args(["--norc", "-n", "-c", text])
        .output()?;
    Ok(check.status.success() && check.stderr.is_empty() && !text.ends_with('\\'))
}
