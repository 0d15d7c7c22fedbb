//! No statement of a client halts a node, makes it diverge, or affects the command of another client.

use rivven_cluster::state_machine::{Context, Database, DatabaseApi, StateMachine, Stored};
use rivven_cluster::wire::codec;
use rivven_sqlite::api::{Outcome, Sql, Statement, Transaction, Value};
use rivven_sqlite::bank::{self, MIGRATIONS, TOTAL};
use rivven_sqlite::store::{FILE, Store};

const REFUSED: &[&str] = &[
    "",
    "-- nothing",
    "SELECT 1; SELECT 2",
    "SELECT ?",
    "SELEC",
    "COMMIT",
    "RELEASE command",
    "VACUUM",
    "PRAGMA foreign_keys = OFF",
    "ATTACH ':memory:' AS other",
    "DROP TABLE transfers",
    "EXPLAIN SELECT * FROM accounts",
    "DELETE FROM _journal",
    "SELECT count(*) FROM _JOURNAL",
    "SELECT count(*) FROM _journal LEFT JOIN (SELECT 1 record) USING (record)",
    "SELECT * FROM sqlite_dbpage",
    "SELECT * FROM pragma_page_count",
    "SELECT RANDOM()",
    "SELECT CURRENT_TIMESTAMP",
    "SELECT zeroblob(5000000)",
    "SELECT zeroblob(1000000000)",
    "WITH RECURSIVE n AS (SELECT 1 UNION ALL SELECT * FROM n) SELECT count(*) FROM n",
    "UPDATE OR/**/ROLLBACK accounts SET balance = -1",
    "INSERT INTO transfers VALUES (9223372036854775807, 1, 2, 3)",
    "INSERT INTO transfers VALUES (NULL, 1, 999, 3)",
];

fn apply(state: &mut Stored, transaction: &Transaction) -> Outcome {
    let answer = state.try_apply(&Context::default(), &Sql::encode_command(transaction)).unwrap();
    codec::decode::<Result<Outcome, ()>>(&answer).unwrap().unwrap()
}

fn query(state: &Stored, statement: &Statement) -> Outcome {
    codec::decode::<Option<Outcome>>(&state.query(&Sql::encode_query(statement))).unwrap().unwrap()
}

#[test]
fn refused_statement_undoes_only_its_own_command() {
    let directory = tempfile::tempdir().unwrap();
    let mut state = Stored::open(Store::open(directory.path().join(FILE), MIGRATIONS).unwrap()).unwrap();
    let ignored = Statement::new("INSERT OR IGNORE INTO transfers VALUES (9223372036854775807, 1, 2, 1)", []);
    apply(&mut state, &Transaction { schema: 1, statements: vec![ignored] }).unwrap();
    for sql in REFUSED {
        let mut transaction = bank::transfer(1, 2, 1);
        apply(&mut state, &transaction).unwrap();
        transaction.statements.push(Statement::new(sql, []));
        assert!(apply(&mut state, &transaction).is_err(), "{sql}");
    }
    assert!(query(&state, &Statement::new("DELETE FROM transfers", [])).is_err());
    assert_eq!(
        query(&state, &bank::audit()).unwrap(),
        [[TOTAL, 0, REFUSED.len() as i64].map(Value::Integer)]
    );
    let text = query(&state, &Statement::new("SELECT CAST(x'ff' AS TEXT)", []));
    assert_eq!(text.unwrap(), [[Value::Text(vec![0xff].into())]]);
}

#[test]
fn answer_after_a_migration_does_not_depend_on_what_the_process_has_run() {
    let sql = "SELECT documents FROM accounts, (SELECT 0 AS documents)";
    let transaction = Transaction { schema: 1, statements: vec![Statement::new(sql, [])] };
    let [cached, fresh] = [true, false].map(|is_cached| {
        let directory = tempfile::tempdir().unwrap();
        let mut state = Stored::open(Store::open(directory.path().join(FILE), MIGRATIONS).unwrap()).unwrap();
        if is_cached {
            apply(&mut state, &transaction).unwrap();
        }
        let mut context = Context::default();
        context.version = 2;
        state.raised(&context);
        apply(&mut state, &transaction).unwrap_err().to_string()
    });
    assert_eq!(cached, fresh);
}

#[test]
fn retained_write_ahead_log_is_released_without_another_commit() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = Store::open(directory.path().join(FILE), MIGRATIONS).unwrap();
    let log_bytes = || directory.path().join(format!("{FILE}-wal")).metadata().unwrap().len();
    let view = store.view().unwrap();
    store.commit(&[(1, Some(vec![0; 10 << 20]))], false).unwrap();
    store.reusable_bytes().unwrap();
    assert!(log_bytes() > 10 << 20);
    drop(view);
    store.reusable_bytes().unwrap();
    assert_eq!(log_bytes(), 0);
}
