//! Bank workload: transactional transfers between accounts must preserve the total balance under any server
//! fault.
//!
//! A transfer reads two accounts and writes both with check-and-set in one transaction, on any server. A
//! transfer with an unknown outcome needs no tracking, because it is atomic. Readers sum all accounts on
//! every server, in every consistency mode, and must always get the same total.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::client::Client;
use crate::wait::wait_until;
use crate::write_workload::RETRY_DELAY;

const ACCOUNTS: usize = 8;
const INITIAL_BALANCE: u64 = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
const CONSISTENCY_MODES: [&str; 3] = ["stale", "default", "consistent"];

/// Client threads that transfer money and check the total balance until stopped.
#[derive(Debug)]
pub struct Bank {
    stop: Arc<AtomicBool>,
    transfers: Arc<AtomicU64>,
    balance_checks: Arc<AtomicU64>,
    clients: Vec<JoinHandle<Result<()>>>,
}

/// An account as returned by a read.
struct Account {
    key: String,
    balance: u64,
    index: u64,
}

impl Bank {
    /// Creates the accounts through the first server, then starts one transfer client and one checking client
    /// per server.
    pub fn start(servers: &[SocketAddr]) -> Result<Self> {
        let first = *servers
            .first()
            .context("the bank workload needs at least one server")?;
        let mut client = Client::new(first).with_timeout(REQUEST_TIMEOUT);
        let create_account = |n: usize| cas_op(&format!("bank/{n}"), INITIAL_BALANCE, 0);
        let response = client.put(
            "/v1/txn",
            Value::Array((0..ACCOUNTS).map(create_account).collect()).to_string(),
        )?;
        ensure!(response.status == 200, "{} {}", response.status, response.text());
        let bank = Self {
            stop: Arc::default(),
            transfers: Arc::default(),
            balance_checks: Arc::default(),
            clients: Vec::new(),
        };
        Ok(bank.with_clients(servers))
    }

    fn with_clients(mut self, servers: &[SocketAddr]) -> Self {
        for (number, &server) in servers.iter().enumerate() {
            let (stop, transfers) = (Arc::clone(&self.stop), Arc::clone(&self.transfers));
            self.clients.push(std::thread::spawn(move || {
                run_transfers(&stop, server, number, &transfers);
                Ok(())
            }));
            let (stop, balance_checks) = (Arc::clone(&self.stop), Arc::clone(&self.balance_checks));
            self.clients.push(std::thread::spawn(move || {
                run_balance_checks(&stop, server, &balance_checks)
            }));
        }
        self
    }

    /// Waits until `transfers` more transfers are acknowledged, or until a client exits.
    pub fn await_more(&self, transfers: u64) -> Result<()> {
        let target = self.transfers.load(Ordering::Relaxed) + transfers;
        wait_until("more transfers to be acknowledged", PROGRESS_TIMEOUT, || {
            let has_exited = self.clients.iter().any(JoinHandle::is_finished);
            Ok((has_exited || self.transfers.load(Ordering::Relaxed) >= target).then_some(()))
        })
    }

    /// Stops the clients. Returns the number of acknowledged transfers and the number of balance checks.
    ///
    /// # Errors
    ///
    /// Returns an error if a client saw a wrong total or panicked.
    pub fn stop(mut self) -> Result<(u64, u64)> {
        self.stop.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            client.join().map_err(|_| anyhow!("a client thread panicked"))??;
        }
        Ok((
            self.transfers.load(Ordering::Relaxed),
            self.balance_checks.load(Ordering::Relaxed),
        ))
    }
}

impl Drop for Bank {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn cas_op(key: &str, balance: u64, index: u64) -> Value {
    let value = STANDARD.encode(balance.to_string());
    json!({"KV": {"Verb": "cas", "Key": key, "Value": value, "Index": index}})
}

fn run_transfers(stop: &AtomicBool, server: SocketAddr, seed: usize, acknowledged: &AtomicU64) {
    let mut client = Client::new(server).with_timeout(REQUEST_TIMEOUT);
    for step in seed.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let (from, to) = (step % ACCOUNTS, (step * 3 + 1) % ACCOUNTS);
        // Reads fail while the cluster has no leader, so retry after a delay.
        let Ok(accounts) = read_accounts(&mut client, "default") else {
            thread::sleep(RETRY_DELAY);
            continue;
        };
        if from == to {
            continue;
        }
        let (from, to) = (&accounts[from], &accounts[to]);
        let amount = (1 + step as u64 % 7).min(from.balance);
        let body = json!([
            cas_op(&from.key, from.balance - amount, from.index),
            cas_op(&to.key, to.balance + amount, to.index),
        ]);
        // If the outcome is unknown, the next read of the accounts reveals it.
        if client
            .put("/v1/txn", body.to_string())
            .is_ok_and(|response| response.status == 200)
        {
            acknowledged.fetch_add(1, Ordering::Relaxed);
        }
    }
}

fn run_balance_checks(stop: &AtomicBool, server: SocketAddr, balance_checks: &AtomicU64) -> Result<()> {
    let mut client = Client::new(server).with_timeout(REQUEST_TIMEOUT);
    for mode in CONSISTENCY_MODES.iter().cycle() {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let Ok(accounts) = read_accounts(&mut client, mode) else {
            thread::sleep(RETRY_DELAY);
            continue;
        };
        let sum: u64 = accounts.iter().map(|account| account.balance).sum();
        let expected = ACCOUNTS as u64 * INITIAL_BALANCE;
        ensure!(
            sum == expected,
            "{mode} read on {server}: total balance is {sum}, expected {expected}"
        );
        balance_checks.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Reads all accounts in one request, so that the balances come from one state.
fn read_accounts(client: &mut Client, mode: &str) -> Result<Vec<Account>> {
    let response = client.get(&format!("/v1/kv/bank/?recurse&{mode}"))?;
    ensure!(response.status == 200, "{} {}", response.status, response.text());
    let rows = response.json()?;
    let account = |row: &Value| {
        let value = STANDARD.decode(row["Value"].as_str().context("the response has no Value field")?)?;
        Ok(Account {
            key: row["Key"]
                .as_str()
                .context("the response has no Key field")?
                .to_owned(),
            balance: String::from_utf8(value)?.parse()?,
            index: row["ModifyIndex"]
                .as_u64()
                .context("the index is missing or not a number")?,
        })
    };
    let accounts: Vec<_> = rows
        .as_array()
        .context("the response is not a JSON array")?
        .iter()
        .map(account)
        .collect::<Result<_>>()?;
    ensure!(
        accounts.len() == ACCOUNTS,
        "unexpected number of accounts: {}",
        accounts.len()
    );
    Ok(accounts)
}
