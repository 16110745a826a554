//! Compares the code blocks of the pages with the sources that the other tests run.
//!
//! The line before each block is `<!-- source: PATH -->` for a whole file, or `<!-- source: PATH#NAME -->` for the lines between
//! `// region: NAME` and `// endregion`. `LICTOR_WRITE_DOCS=1` copies the sources into the pages.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use lictor_tests::repository_path;

const PAGES: [&str; 3] = [
    "README.md",
    "docs/getting-started/developers.md",
    "docs/getting-started/testing.md",
];
/// The languages whose blocks need a source.
const LANGUAGES: [&str; 3] = ["go", "python", "rust"];

/// Returns a whole file, or a region without its indentation.
fn source(reference: &str) -> Result<String> {
    let (path, region) = reference.split_once('#').unwrap_or((reference, ""));
    let text = fs::read_to_string(repository_path(path)).with_context(|| format!("failed to read {path}"))?;
    if region.is_empty() {
        return Ok(text);
    }
    let (before, rest) = (text.split_once(&format!("// region: {region}\n")))
        .with_context(|| format!("{reference} does not exist"))?;
    let (code, _) = (rest.split_once("// endregion")).with_context(|| format!("{reference} has no end"))?;
    let indent = before.rsplit('\n').next().unwrap_or_default();
    let lines = code.trim_end().lines();
    Ok(lines
        .flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"])
        .collect())
}

/// Returns `page` with each block replaced by its source.
fn with_sources(page: &str) -> Result<String> {
    let (mut result, mut lines, mut previous) = (String::new(), page.lines(), "");
    while let Some(line) = lines.next() {
        result.extend([line, "\n"]);
        if line
            .strip_prefix("```")
            .is_some_and(|language| LANGUAGES.contains(&language))
        {
            let reference = (previous.strip_prefix("<!-- source: "))
                .and_then(|rest| rest.strip_suffix(" -->"))
                .with_context(|| format!("the block after `{previous}` names no source"))?;
            result.extend([&source(reference)?, "```\n"]);
            lines.find(|line| *line == "```").context("a block has no end")?;
        }
        previous = line;
    }
    Ok(result)
}

#[test]
fn code_blocks_equal_their_sources() -> Result<()> {
    for path in PAGES {
        let page = fs::read_to_string(repository_path(path))?;
        let expected = with_sources(&page).context(path)?;
        ensure!(page.contains("<!-- source: "), "{path} has no examples");
        if std::env::var_os("LICTOR_WRITE_DOCS").is_some() {
            fs::write(repository_path(path), expected)?;
        } else {
            ensure!(
                page == expected,
                "a code block of {path} differs from its source; run `LICTOR_WRITE_DOCS=1 cargo test --test guide pages::`"
            );
        }
    }
    Ok(())
}

#[test]
fn edited_block_and_block_without_a_source_are_found() -> Result<()> {
    let edited = "<!-- source: examples/src/bin/distributed_lock.rs#lock -->\n```rust\nresult\n```\n";
    assert_ne!(with_sources(edited)?, edited);
    assert!(with_sources("Text\n```python\npass\n```\n").is_err());
    Ok(())
}
