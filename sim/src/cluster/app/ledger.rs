//! The typed state machine of the built-in application: a ledger of accounts, in two releases.
//!
//! A *release* is a binary, and a *version* is a set of rules that the cluster has activated. Release 1 supports version 1, and
//! release 2 adds version 2. In version 2, a transfer costs a fee, accounts can be closed, alarms can be set, and snapshots
//! have another layout.
//!
//! The ledger has two defects that the workload triggers on purpose: a query that panics, and a state that cannot be decoded
//! from its own snapshot.

use core::time::Duration;

use rivven_cluster::Replicated;
use rivven_cluster::access::{Access, Denial, Permissions, Resource};
use rivven_cluster::kv::KeyValue;
use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::rng::Stream;
use rivven_cluster::shared_map::SharedMap;
use rivven_cluster::state_machine::{Context, QueryContext, RestoreError, Rules};
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

use super::alarms::Alarms;

/// Message of the query that panics.
pub const PANIC_MESSAGE: &str = "the ledger has a defect";
/// Name of the ledger in the grants of a restricted client.
pub const LEDGER_RESOURCE: &str = "ledger";
/// Number of accounts.
const ACCOUNT_COUNT: u64 = 12;
/// Cost of a transfer from version 2 on.
const TRANSFER_FEE: u64 = 1;
/// Result of the commands that return no balance.
const NO_BALANCE: u64 = 0;
/// Result of [`Query::NextAlarm`] while no alarm is set.
const NO_ALARM: u64 = 0;
/// A result that no query can have, so that the checkers report it.
const IMPOSSIBLE_RESULT: u64 = u64::MAX;

/// The ledger as it is in a release, 1 or 2.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Ledger<const RELEASE: u16> {
    balances: SharedMap<String, u64>,
    /// Sum of all deposits.
    deposited: u64,
    /// Whether snapshots of this state can be decoded.
    encoding: Encoding,
    /// Sum of all fees, and of the balances of closed accounts.
    fees: u64,
    alarms: Alarms,
    /// A value that no result depends on. A fault changes it on one node, so that only the states differ.
    #[serde(rename = "scribble")]
    unobserved_value: u64,
    /// A copy of `deposited` that is not part of snapshots. It is `None` after `load`, until `restored` rebuilds it.
    #[serde(skip)]
    cached_deposited: Option<u64>,
}

impl<const RELEASE: u16> Default for Ledger<RELEASE> {
    fn default() -> Self {
        Ledger {
            balances: SharedMap::default(),
            deposited: 0,
            encoding: Encoding::default(),
            fees: 0,
            alarms: Alarms::default(),
            unobserved_value: 0,
            cached_deposited: Some(0),
        }
    }
}

/// Whether the state can be decoded from its snapshot. It only ever moves to a later variant.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Encoding {
    /// The state can be decoded.
    #[default]
    Sound,
    /// Decoding fails, or yields another state.
    Garbled,
    /// The state can be decoded again.
    Repaired,
}

/// A command. The result of a deposit or a transfer is the new balance of its first account. Any other result is 0.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Command {
    /// Adds an amount to an account.
    Deposit(String, u64),
    /// Moves an amount from the first account to the second, if the balance of the first covers it.
    Transfer(String, String, u64),
    /// Breaks or repairs the encoding of the state.
    Encode(Encoding),
    /// Closes an account. It needs version 2.
    Close(String),
    /// Sets an alarm that rings after this many milliseconds. It needs version 2.
    Alarm(u64),
    /// Sets a value that no result depends on. It needs version 2.
    Scribble(u64),
}

/// A query.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub enum Query {
    /// Returns the balance of an account.
    Balance(String),
    /// Returns the sum of all deposits. The query waits until the sum differs from the argument (a long poll).
    Deposited(u64),
    /// Panics.
    Poison,
    /// Returns the deadline of the next alarm in milliseconds, or 0 if there is none. The query waits until the
    /// deadline differs from the argument.
    NextAlarm(u64),
}

fn random_account(rng: &mut Stream) -> String {
    format!("account {}", rng.below(ACCOUNT_COUNT))
}

impl Command {
    /// Draws a command: of eight, one closes an account, three are deposits, and four are transfers.
    pub fn draw(rng: &mut Stream) -> Command {
        match rng.below(8) {
            0 => Command::Close(random_account(rng)),
            1..4 => Command::Deposit(random_account(rng), rng.between(1, 100)),
            _ => Command::Transfer(random_account(rng), random_account(rng), rng.between(1, 50)),
        }
    }
}

impl Query {
    /// Draws a query for a balance.
    pub fn draw(rng: &mut Stream) -> Query {
        Query::Balance(random_account(rng))
    }
}

impl<const RELEASE: u16> Ledger<RELEASE> {
    /// Checks that no money has appeared or vanished, that no alarm rings early, and that the cache follows the state.
    ///
    /// # Errors
    ///
    /// Describes what is wrong.
    pub fn check_invariants(&self) -> Result<(), String> {
        self.alarms.check_none_rang_early()?;
        if self.cached_deposited != Some(self.deposited) {
            return Err(format!(
                "the cache of the ledger has {:?} instead of {}",
                self.cached_deposited, self.deposited
            ));
        }
        let balance_sum: u64 = self.balances.iter().map(|(_, balance)| balance).sum();
        let total_with_fees = balance_sum + self.fees;
        let deposited = self.deposited;
        if total_with_fees != deposited {
            return Err(format!("the ledger holds {total_with_fees} of {deposited}"));
        }
        Ok(())
    }

    fn balance(&self, account: &str) -> u64 {
        self.balances.get(account).copied().unwrap_or_default()
    }

    /// Adds an amount to an account, and returns the new balance.
    fn credit(&mut self, account: String, amount: u64) -> u64 {
        let balance = self.balance(&account) + amount;
        self.balances.insert(account, balance);
        balance
    }
}

impl<const RELEASE: u16> Replicated for Ledger<RELEASE> {
    type Command = Command;
    type Answer = u64;
    type Query = Query;
    type Reply = u64;

    fn rules() -> Rules {
        // A cluster that has run the plain key-value store can be upgraded to the ledger.
        Rules::new("ledger", 1..=RELEASE).formerly(KeyValue::NAME)
    }

    /// Returns the lowest version that can apply a command.
    fn needs(command: &Command) -> u16 {
        match command {
            Command::Deposit(..) | Command::Transfer(..) | Command::Encode(_) => 1,
            Command::Close(_) | Command::Alarm(_) | Command::Scribble(_) => 2,
        }
    }

    fn authorize_command(permissions: &Permissions<'_>, _: &Command) -> Result<(), Denial> {
        permissions.require(Access::Write, Resource::Custom, LEDGER_RESOURCE)
    }

    fn authorize_query(permissions: &Permissions<'_>, _: &Query) -> Result<(), Denial> {
        permissions.require(Access::Read, Resource::Custom, LEDGER_RESOURCE)
    }

    fn apply(&mut self, context: &Context, command: Command) -> u64 {
        assert!(
            context.version <= RELEASE,
            "release {RELEASE} applies a command of version {}",
            context.version
        );
        match command {
            Command::Alarm(delay_ms) => {
                self.alarms.set(context, Duration::from_millis(delay_ms));
                NO_BALANCE
            }
            Command::Scribble(value) => {
                self.unobserved_value = value;
                NO_BALANCE
            }
            Command::Deposit(account, amount) => {
                self.deposited += amount;
                self.cached_deposited = self.cached_deposited.map(|cached| cached + amount);
                self.credit(account, amount)
            }
            Command::Transfer(from, to, amount) => {
                let fee = if context.version >= 2 { TRANSFER_FEE } else { 0 };
                let balance = self.balance(&from);
                let cost = amount + fee;
                if balance >= cost {
                    self.balances.insert(from.clone(), balance - cost);
                    self.credit(to, amount);
                    self.fees += fee;
                }
                self.balance(&from)
            }
            Command::Encode(encoding) => {
                // A command for an earlier variant is ignored, so a repaired encoding is never garbled again.
                if encoding > self.encoding {
                    self.encoding = encoding;
                }
                NO_BALANCE
            }
            Command::Close(account) => {
                assert!(context.version >= 2, "an account is closed under version 1");
                self.fees += self.balances.remove(&account).unwrap_or_default();
                NO_BALANCE
            }
        }
    }

    fn query(&self, query: Query) -> u64 {
        match query {
            Query::Balance(account) => self.balance(&account),
            Query::Deposited(_) => self.deposited,
            Query::NextAlarm(_) => match self.alarms.next_deadline() {
                Some(deadline) => saturating_u64(deadline.as_millis()),
                None => NO_ALARM,
            },
            // Unlike `panic!`, this prints nothing.
            Query::Poison => std::panic::resume_unwind(Box::new(PANIC_MESSAGE)),
        }
    }

    /// Answers a query, and checks that its cluster time is not before that of a change that the state already contains.
    fn query_in(&self, context: &QueryContext, query: Query) -> u64 {
        let has_time_gone_back = context.time < self.alarms.last_activity_time;
        if has_time_gone_back { IMPOSSIBLE_RESULT } else { self.query(query) }
    }

    fn is_long_query(query: &Query) -> bool {
        // A long query is an expensive one, not a long poll. The choice of the accounts 0, 1, 10 and 11 is arbitrary.
        matches!(query, Query::Balance(account) if account.ends_with(['0', '1']))
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.alarms.next_deadline()
    }

    fn deadline_reached(&mut self, context: &Context) {
        self.alarms.ring(context);
    }

    /// Returns whether a query is a long poll whose result has not changed yet.
    fn waits(&self, query: &Query) -> bool {
        match query {
            Query::Deposited(last_seen) | Query::NextAlarm(last_seen) => {
                self.query(query.clone()) == *last_seen
            }
            Query::Balance(_) | Query::Poison => false,
        }
    }

    /// Rebuilds the cache after this state was loaded from a snapshot, and has replaced `previous`.
    fn restored(&mut self, previous: &mut Self) {
        // `previous` must be the state that was in use, which has a cache. If it has none, the next audit fails.
        let was_previous_in_use = previous.cached_deposited.is_some();
        self.cached_deposited = was_previous_in_use.then_some(self.deposited);
    }

    /// Encodes a snapshot in the layout of `version`. Version 1 has only three of the fields.
    fn save(&self, version: u16) -> Vec<u8> {
        match version {
            1 => codec::encode(&(self.deposited, self.encoding, &self.balances)),
            _ => codec::encode(self),
        }
    }

    fn load(version: u16, snapshot: &[u8]) -> Result<Self, RestoreError> {
        let from_version_1 = |(deposited, encoding, balances)| Ledger {
            balances,
            deposited,
            encoding,
            cached_deposited: None,
            ..Ledger::default()
        };
        let decoded = match version {
            1 => codec::decode_state(snapshot).map(from_version_1),
            _ if version <= RELEASE => codec::decode_state(snapshot),
            _ => return Err(RestoreError(format!("release {RELEASE} cannot read version {version}"))),
        };
        let ledger = decoded.map_err(|error| RestoreError(error.to_string()))?;
        match ledger.encoding {
            Encoding::Sound | Encoding::Repaired => Ok(ledger),
            // Half of the garbled states fail to decode.
            Encoding::Garbled if ledger.deposited.is_multiple_of(2) => {
                Err(RestoreError("it is garbled".to_owned()))
            }
            // The other half decode, but to a state that differs from the saved one.
            Encoding::Garbled => Ok(Ledger { encoding: Encoding::Sound, ..ledger }),
        }
    }
}
