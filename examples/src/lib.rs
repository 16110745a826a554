//! The protected resource. A real program would use its database's driver instead of `sqlite3`.

use anyhow::{Result, ensure};
use tokio::process::Command;

/// Writes this process's ID to the report.
///
/// # Errors
///
/// Returns an error if the database fails, or has seen a higher token.
pub async fn write_report(token: u64) -> Result<()> {
    let author = std::process::id();
    let update = format!("UPDATE report SET token = {token}, author = {author} WHERE token <= {token}");
    let output = Command::new("sqlite3")
        .args(["report.db", ".timeout 5000", &update, "SELECT changes()"])
        .kill_on_drop(true)
        .output()
        .await?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "failed to write the report: {error}");
    ensure!(output.stdout == b"1\n", "the database refused token {token}");
    Ok(())
}
