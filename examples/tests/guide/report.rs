//! The database that the examples protect, with a record of the writes that it has accepted.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use lictor_tests::wait_until;
use tempfile::TempDir;

use crate::TIMEOUT;
use crate::program::{Program, output_of};

const SCHEMA: &str = "
    CREATE TABLE report (token INTEGER, author INTEGER);
    INSERT INTO report VALUES (0, 0);
    CREATE TABLE writes (token INTEGER, author INTEGER);
    CREATE TRIGGER record AFTER UPDATE ON report BEGIN INSERT INTO writes VALUES (new.token, new.author); END";

pub(crate) struct Report(TempDir);

impl Report {
    pub(crate) fn create() -> Result<Self> {
        let report = Self(tempfile::tempdir()?);
        report.execute(SCHEMA)?;
        Ok(report)
    }

    /// Returns the directory that contains `report.db`.
    pub(crate) fn dir(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn execute(&self, sql: &str) -> Result<String> {
        let mut sqlite = Command::new("sqlite3");
        output_of(
            sqlite
                .current_dir(self.dir())
                .args(["report.db", ".timeout 30000", sql]),
        )
    }

    /// Returns the token and the author of each write, oldest first.
    fn writes(&self) -> Result<Vec<(u64, u32)>> {
        let rows = self.execute("SELECT token, author FROM writes ORDER BY rowid")?;
        let rows = rows.lines().filter_map(|row| row.split_once('|'));
        rows.map(|(token, author)| Ok((token.parse()?, author.parse()?)))
            .collect()
    }

    /// Waits for a further write by `program`, and returns its token.
    pub(crate) fn await_write(&self, program: &Program) -> Result<u64> {
        let earlier = self.writes()?.len();
        wait_until("a write", TIMEOUT, || {
            let write = self
                .writes()?
                .into_iter()
                .skip(earlier)
                .rfind(|write| write.1 == program.pid());
            ensure!(write.is_some(), "the output is:\n{}", program.output());
            Ok(write.map(|(token, _)| token))
        })
    }

    /// Returns the author of each run of writes with one token. Fails unless the tokens of these runs increase.
    pub(crate) fn leaders(&self) -> Result<Vec<u32>> {
        let mut terms = self.writes()?;
        terms.dedup();
        ensure!(
            terms.is_sorted_by(|a, b| a.0 < b.0),
            "the tokens do not increase: {terms:?}"
        );
        Ok(terms.into_iter().map(|(_, author)| author).collect())
    }
}
