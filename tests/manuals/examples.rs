//! Relates the placeholders and example values on a page to the values of one run.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use regex::{Captures, Regex};

#[derive(Debug, Default)]
pub(crate) struct Examples {
    /// The real value of each placeholder or example value.
    values: BTreeMap<String, String>,
    /// The numbers in documented output that differ between runs, such as indexes.
    varying: Vec<Range<u64>>,
}

impl Examples {
    /// Replaces `placeholder` in later commands, unless it is part of a longer word.
    pub(crate) fn define(&mut self, placeholder: &str, value: &str) {
        self.values.insert(placeholder.to_owned(), value.to_owned());
    }

    /// Lets the numbers in `range` match any number the first time that documented output has them. From then
    /// on, each is a placeholder for the number that it matched.
    pub(crate) fn learn_numbers(&mut self, range: Range<u64>) {
        self.varying.push(range);
    }

    /// Returns `text` with the real values.
    pub(crate) fn fill_in(&self, text: &str) -> Result<String> {
        if self.values.is_empty() {
            return Ok(text.to_owned());
        }
        let names: Vec<_> = self.values.keys().map(|name| regex::escape(name)).collect();
        let names = Regex::new(&format!(r"\b{{start-half}}(?:{})\b{{end-half}}", names.join("|")))?;
        let filled = names.replace_all(text, |name: &Captures| self.values[&name[0]].clone());
        Ok(filled.into_owned())
    }

    /// Compares documented output with the real one. `...` matches any text within a line, and the space between
    /// columns may have any width.
    pub(crate) fn compare(&mut self, documented: &str, printed: &str) -> Result<()> {
        let documented = documented.trim();
        let mismatch = || format!("the page shows:\n{documented}\nbut the command printed:\n{printed}");
        let mut pattern = String::new();
        let mut new_numbers = Vec::new();
        for token in Regex::new(r"(?s)\.\.\.| {2,}|\w+|.")?.find_iter(documented) {
            let token = token.as_str();
            if let Some(value) = self.values.get(token) {
                pattern.push_str(&regex::escape(value));
            } else if token
                .parse()
                .is_ok_and(|number: u64| self.varying.iter().any(|range| range.contains(&number)))
            {
                pattern.push_str(r"(\d+)");
                new_numbers.push(token);
            } else if token == "..." {
                pattern.push_str(".*");
            } else if token.starts_with("  ") {
                pattern.push_str(" +");
            } else {
                pattern.push_str(&regex::escape(token));
            }
        }
        let found = Regex::new(&format!("^{pattern}$"))?
            .captures(printed)
            .with_context(mismatch)?;
        for (example, real) in new_numbers.into_iter().zip(found.iter().skip(1).flatten()) {
            let first = self
                .values
                .entry(example.to_owned())
                .or_insert_with(|| real.as_str().to_owned());
            ensure!(first == real.as_str(), mismatch());
        }
        Ok(())
    }
}
