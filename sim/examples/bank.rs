//! Simulates a custom state machine: a bank whose clients transfer money during faults and a rolling upgrade.
//!
//! ```text
//! cargo run --release --example bank
//! ```

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, RestoreError, Rules, StateMachine};
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::workload::app::{Application, Call, Ticket};
use rivven_sim::world::{Options, pure};

/// Balances of the accounts. A transfer never makes one negative.
struct Bank {
    accounts: [u64; 4],
    /// Total amount of money created.
    created: u64,
    /// Latest state machine version that this release supports.
    latest: u16,
}

impl StateMachine for Bank {
    fn rules(&self) -> Rules {
        Rules::new("bank", 1..=self.latest)
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::new(index, 1), command)
    }

    /// Applies a transfer, and returns whether it succeeded.
    ///
    /// A command has three bytes: the source account, the destination account and the amount. From version 2 on, the
    /// two accounts must differ.
    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        let &[from, to, amount] = command else { return Bytes::from_static(b"what?") };
        // Without the version check, the nodes would diverge during the upgrade.
        if context.version >= 2 && from % 4 == to % 4 {
            return Bytes::from_static(b"no");
        }
        let from = usize::from(from % 4);
        let to = usize::from(to % 4);
        let amount = u64::from(amount);
        if from == 0 {
            // Account 0 creates money.
            self.accounts[to] += amount;
            self.created += amount;
        } else if self.accounts[from] < amount {
            return Bytes::from_static(b"no");
        } else {
            self.accounts[from] -= amount;
            self.accounts[to] += amount;
        }
        Bytes::from_static(b"done")
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::from(self.accounts.iter().sum::<u64>().to_string())
    }

    fn snapshot(&self) -> Bytes {
        self.accounts.iter().chain([&self.created]).flat_map(|balance| balance.to_le_bytes()).collect()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let (balances, []) = snapshot.as_chunks::<8>() else {
            return Err(RestoreError("not whole balances".to_owned()));
        };
        let balances = balances.iter().map(|bytes| u64::from_le_bytes(*bytes)).collect::<Vec<u64>>();
        let [first, second, third, fourth, created] = balances[..] else {
            return Err(RestoreError("not four accounts".to_owned()));
        };
        self.accounts = [first, second, third, fourth];
        self.created = created;
        Ok(())
    }
}

/// Clients that transfer random amounts.
#[derive(Clone)]
struct Transfers;

impl Application for Transfers {
    type Machine = Bank;
    type Memory = ();

    fn machine(&self) -> Bank {
        self.machine_of(1)
    }

    fn releases(&self) -> u16 {
        2
    }

    fn machine_of(&self, release: u16) -> Bank {
        Bank { accounts: [0; 4], created: 0, latest: release }
    }

    /// Violations and reports show this description instead of raw bytes.
    fn describe_command(&self, command: &[u8]) -> Option<String> {
        let &[from, to, amount] = command else { return None };
        Some(format!("transfer {amount} from account {} to {}", from % 4, to % 4))
    }

    /// The invariant of the bank: transfers conserve money.
    fn check(&self, bank: &Bank) -> Result<(), String> {
        let found = bank.accounts.iter().sum::<u64>();
        let created = bank.created;
        if found == created {
            Ok(())
        } else {
            Err(format!("the accounts have {found}, but {created} was created"))
        }
    }

    fn call(&self, _: &mut (), _: Ticket, choices: &mut Stream) -> Call {
        let mut command = [0; 3];
        choices.fill(&mut command);
        Call::Command(Bytes::copy_from_slice(&command))
    }
}

fn main() {
    for seed in 1..=3 {
        let scenario = Scenario::draw(seed, WorldKind::Pure);
        let report = pure::run(scenario, Transfers, Options::default());
        assert_eq!(report.violation, None, "seed {seed}");
        let counts = report.history.counts();
        assert!(counts.done > 100);
        println!("seed {seed}: {} transfers in {:?}", counts.done, report.simulated);
    }
}
