//! Runs the shell blocks of the README and the manuals as a reader types them. `docs/internals/testing.md`
//! describes the markers that a page can use.
//!
//! ```text
//! Markdown ─> page ─┬─ commands ─> runner ─> shell (bash in a terminal) ─> examples (compares the output)
//!                   │                └─ the page's fixture, on a private_host if the page needs one
//!                   └─ code spans and `not run` blocks ─> command_lines (parses them)
//! ```

mod bad_pages;
mod command_lines;
mod debian_package;
mod examples;
mod fixtures;
mod install_command;
mod page;
mod private_host;
mod runner;
mod shell;
#[expect(dead_code, reason = "the end-to-end tests use the rest")]
#[path = "../e2e/auth_methods/stub_identity_provider.rs"]
mod stub_identity_provider;

use anyhow::{Result, ensure};

use crate::fixtures::{getting_started, operations, reference, runbooks, security};
use crate::page::Page;
use crate::runner::{on_private_host, with_consul, with_server};

/// Defines a test for each page, which has the name of its fixture, and the list of these pages.
macro_rules! pages {
    ($($(#[$attribute:meta])* $path:literal => $run:ident($module:ident::$fixture:ident),)*) => {
        const TESTED_PAGES: &[&str] = &[$($path),*];
        $(
            #[test]
            $(#[$attribute])*
            fn $fixture() -> Result<()> {
                $run(Page::read($path)?, $module::$fixture)
            }
        )*
    };
}

pages! {
    "README.md" => with_server(getting_started::readme),
    "docs/concepts/kv-and-transactions.md" => with_server(getting_started::kv_and_transactions),
    "docs/concepts/watches.md" => with_server(getting_started::watches),
    "docs/getting-started/developers.md" => with_server(getting_started::developers),
    "docs/getting-started/install.md" => with_server(getting_started::install),
    #[ignore = "needs Consul, and root or user namespaces"]
    "docs/getting-started/migration.md" => with_consul(getting_started::migration),
    #[ignore = "needs root or user namespaces"]
    "docs/getting-started/quick-start.md" => on_private_host(getting_started::quick_start),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/acl-replication.md" => on_private_host(operations::acl_replication),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/backups.md" => on_private_host(operations::backups),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/client-agents.md" => on_private_host(operations::client_agents),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/cluster.md" => on_private_host(operations::cluster),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/datacenters.md" => on_private_host(operations::datacenters),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/dns.md" => on_private_host(operations::dns),
    "docs/operations/history.md" => with_server(operations::history),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/runbooks/corrupt-data-directory.md" => on_private_host(runbooks::corrupt_data_directory),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/runbooks/datacenter-unreachable.md" => on_private_host(runbooks::datacenter_unreachable),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/runbooks/lost-management-token.md" => on_private_host(runbooks::lost_management_token),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/runbooks/no-leader.md" => on_private_host(runbooks::no_leader),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/runbooks/quorum-loss.md" => on_private_host(runbooks::quorum_loss),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/runbooks/state-hash-mismatch.md" => on_private_host(runbooks::state_hash_mismatch),
    "docs/operations/runbooks/state-quota.md" => with_server(runbooks::state_quota),
    #[ignore = "needs root or user namespaces"]
    "docs/operations/security.md" => on_private_host(security::security_guide),
    "docs/operations/upgrades.md" => with_server(operations::upgrades),
    #[ignore = "needs root or user namespaces"]
    "docs/reference/cli.md" => on_private_host(reference::cli),
    "docs/reference/extensions.md" => with_server(reference::extensions),
    "docs/reference/fair-locks.md" => with_server(reference::fair_locks),
    #[ignore = "needs root or user namespaces"]
    "docs/reference/raft-kv-demo.md" => on_private_host(reference::raft_kv_demo),
}

#[test]
fn every_page_with_commands_to_run_has_a_test() -> Result<()> {
    let mut with_commands = Vec::new();
    for path in page::all_paths()? {
        if !Page::read(&path)?.commands.is_empty() {
            with_commands.push(path);
        }
    }
    assert_eq!(
        with_commands, TESTED_PAGES,
        "list each page in `pages!`, in order"
    );
    Ok(())
}

#[test]
fn commands_that_are_not_run_parse() -> Result<()> {
    let mut count = 0;
    for path in page::all_paths()? {
        count += command_lines::check(&Page::read(&path)?)?;
    }
    ensure!(count > 100, "found only {count} commands");
    Ok(())
}
