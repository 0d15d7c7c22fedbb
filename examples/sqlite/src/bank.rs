//! The schema of a bank, and its statements.

use crate::api::{Statement, Transaction, Value};

/// Number of accounts, whose IDs begin at 1.
pub const ACCOUNTS: u64 = 100;
/// The sum of all balances.
pub const TOTAL: i64 = 100_000;

/// The SQL that leads to each version of the schema.
///
/// Each ID has an upper limit, because SQLite draws a random one after the largest integer. None has `AUTOINCREMENT`: a client
/// could exhaust that with `INSERT OR IGNORE`, and each later insert would fail like a full disk.
pub const MIGRATIONS: &[&str] = &[
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL CHECK (balance >= 0)) STRICT, WITHOUT ROWID;
     CREATE TABLE transfers (
         id INTEGER PRIMARY KEY CHECK (id < 1 << 62),
         payer INTEGER NOT NULL REFERENCES accounts,
         payee INTEGER NOT NULL REFERENCES accounts,
         amount INTEGER NOT NULL CHECK (amount > 0)
     ) STRICT;
     CREATE INDEX transfers_by_payer ON transfers (payer);
     WITH RECURSIVE ids (id) AS (VALUES (1) UNION ALL SELECT id + 1 FROM ids WHERE id < 100)
     INSERT INTO accounts SELECT id, 1000 FROM ids;",
    "ALTER TABLE accounts ADD COLUMN documents INTEGER NOT NULL DEFAULT 0;
     CREATE TABLE documents (
         id INTEGER PRIMARY KEY CHECK (id < 1 << 62),
         account INTEGER NOT NULL REFERENCES accounts ON DELETE CASCADE,
         content BLOB NOT NULL
     ) STRICT;
     CREATE INDEX documents_by_account ON documents (account);
     CREATE TRIGGER document_added AFTER INSERT ON documents
     BEGIN UPDATE accounts SET documents = documents + 1 WHERE id = new.account; END;
     CREATE TRIGGER document_deleted AFTER DELETE ON documents
     BEGIN UPDATE accounts SET documents = documents - 1 WHERE id = old.account; END;",
];

fn integer(number: u64) -> Value {
    Value::Integer(number.cast_signed())
}

/// Moves money. It fails if an account is missing or would be overdrawn.
pub fn transfer(payer: u64, payee: u64, amount: u64) -> Transaction {
    let statements = vec![
        Statement::new(
            "UPDATE accounts SET balance = balance + ? WHERE id = ?",
            [amount, payee].map(integer),
        ),
        Statement::new(
            "UPDATE accounts SET balance = balance - ? WHERE id = ?",
            [amount, payer].map(integer),
        ),
        Statement::new("INSERT INTO transfers VALUES (NULL, ?, ?, ?)", [payer, payee, amount].map(integer)),
    ];
    Transaction { schema: 1, statements }
}

/// Adds a document to an account.
pub fn attach(account: u64, content: Vec<u8>) -> Transaction {
    let parameters = [integer(account), Value::Blob(content.into())];
    Transaction {
        schema: 2,
        statements: vec![Statement::new("INSERT INTO documents VALUES (NULL, ?, ?)", parameters)],
    }
}

/// Selects the sum of all balances, the number of accounts that disagree with their transfers, and the number of transfers.
pub fn audit() -> Statement {
    let sql = "WITH moves (id, amount) AS (
                   SELECT payer, -amount FROM transfers UNION ALL SELECT payee, amount FROM transfers
                   UNION ALL SELECT id, 1000 - balance FROM accounts)
               SELECT (SELECT sum(balance) FROM accounts),
                      (SELECT count(*) FROM (SELECT id FROM moves GROUP BY id HAVING sum(amount) <> 0)),
                      (SELECT count(*) FROM transfers)";
    Statement::new(sql, [])
}
