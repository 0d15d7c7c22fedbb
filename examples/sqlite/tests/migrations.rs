//! A migration has the same effect on every node and keeps the rows, or it is refused with its reason.

use rivven_cluster::state_machine::{Context, Database, DatabaseApi, DatabaseResult};
use rivven_cluster::wire::codec;
use rivven_sqlite::api::{Outcome, Sql, Statement, Transaction, Value};
use rivven_sqlite::migration::MigrationError;
use rivven_sqlite::store::{FILE, Store};
use rusqlite::Connection;
use tempfile::{TempDir, tempdir};

const FIRST: &str = "CREATE TABLE parents (id INTEGER PRIMARY KEY, name);
                     CREATE TABLE children (parent REFERENCES Parents ON DELETE CASCADE)";
const REBUILD: &str =
    "CREATE TABLE new (id INTEGER PRIMARY KEY, name TEXT); INSERT INTO new SELECT * FROM parents;
                       DROP TABLE parents; ALTER TABLE new RENAME TO parents";

fn open(directory: &TempDir, migrations: &[&str]) -> DatabaseResult<Store> {
    let migrations: Vec<&str> = migrations.iter().map(|sql| &*sql.to_string().leak()).collect();
    Store::open(directory.path().join(FILE), migrations.leak())
}

/// Returns a store at version 1, with a parent and its child in the open transaction.
fn populated(directory: &TempDir, second: &str) -> Store {
    let mut store = open(directory, &[FIRST, second]).unwrap();
    store.initialize().unwrap();
    apply(&mut store, "INSERT INTO parents VALUES (1, '2020-01-01')").unwrap();
    apply(&mut store, "INSERT INTO children VALUES (1)").unwrap();
    store
}

fn migrate(store: &mut Store) -> DatabaseResult<()> {
    let mut context = Context::default();
    context.version = 2;
    store.raised(&context)
}

fn apply(store: &mut Store, sql: &str) -> Outcome {
    let transaction = Transaction { schema: 1, statements: vec![Statement::new(sql, [])] };
    let answer = store.apply(&Context::default(), &Sql::encode_command(&transaction)).unwrap();
    codec::decode::<Result<Outcome, ()>>(&answer).unwrap().unwrap()
}

fn children(store: &mut Store) -> usize {
    apply(store, "SELECT * FROM children").unwrap().len()
}

#[track_caller]
fn assert_refused(second: &str, reason: &str) {
    let error = open(&tempdir().unwrap(), &[FIRST, second]).err().expect(second);
    assert!(error.is::<MigrationError>());
    assert!(error.to_string().contains(reason), "{second}: {error}");
}

#[test]
fn rebuild_keeps_child_rows_and_foreign_keys() {
    for sql in [
        format!("PRAGMA foreign_keys = OFF; {REBUILD}; PRAGMA foreign_key_check; PRAGMA foreign_keys = ON;"),
        format!("pragma main.\"FOREIGN_KEYS\"(0); {REBUILD}"),
        format!("-- first\nPRAGMA/**/foreign_keys='no';; {REBUILD}; -- last"),
    ] {
        let directory = tempdir().unwrap();
        let mut store = populated(&directory, &sql);
        migrate(&mut store).unwrap();
        assert_eq!(children(&mut store), 1, "{sql}");
        assert!(apply(&mut store, "INSERT INTO children VALUES (2)").is_err());
        store.commit(&[], false).unwrap();
        apply(&mut store, "DELETE FROM parents").unwrap();
        assert_eq!(children(&mut store), 0);
    }
}

#[test]
fn deletion_cascades_while_foreign_keys_are_on() {
    let directory = tempdir().unwrap();
    let mut store =
        populated(&directory, "PRAGMA foreign_keys = 0; PRAGMA foreign_keys = 1; DELETE FROM parents");
    migrate(&mut store).unwrap();
    assert_eq!(children(&mut store), 0);
}

#[test]
fn migration_that_orphans_rows_fails_and_can_be_corrected() {
    let directory = tempdir().unwrap();
    let mut store = populated(&directory, "PRAGMA foreign_keys = OFF; DELETE FROM parents");
    store.commit(&[], false).unwrap();
    assert!(migrate(&mut store).unwrap_err().to_string().contains("children refers to Parents"));
    drop(store);
    let mut store = open(&directory, &[FIRST, &format!("PRAGMA foreign_keys = OFF; {REBUILD}")]).unwrap();
    migrate(&mut store).unwrap();
    assert_eq!(children(&mut store), 1);
}

#[test]
fn rebuild_that_would_break_references_is_refused() {
    assert_refused(REBUILD, "version 2: in `DROP TABLE parents`: children refers to this table");
    assert_refused(
        "PRAGMA foreign_keys = OFF; ALTER TABLE parents RENAME TO old;
         CREATE TABLE parents (id INTEGER PRIMARY KEY); DROP TABLE old",
        "children refers to old",
    );
}

#[test]
fn nondeterministic_function_is_refused() {
    assert_refused("CREATE TABLE t (a DEFAULT CURRENT_TIMESTAMP)", "in `t`: the result of current_timestamp");
    for sql in [
        "CREATE TABLE t (a DEFAULT (hex(RandomBlob(16))))",
        "CREATE TABLE t (a DEFAULT (datetime('now', 'localtime')))",
        "CREATE TABLE t (a CHECK (a < CURRENT_DATE))",
        "CREATE TABLE t AS SELECT sqlite_version()",
        "ALTER TABLE parents ADD COLUMN a CHECK (random() > 0)",
        "ALTER TABLE parents ADD COLUMN a DEFAULT CURRENT_TIME",
        "UPDATE parents SET name = unixepoch()",
        "CREATE VIEW v AS SELECT random(); INSERT INTO parents (name) SELECT * FROM v",
        "CREATE TRIGGER t AFTER UPDATE OF name ON parents BEGIN SELECT date(); END",
        "CREATE VIEW v AS SELECT 1; CREATE TRIGGER t INSTEAD OF DELETE ON v BEGIN SELECT random(); END",
    ] {
        assert_refused(sql, "can differ between nodes");
    }
    assert_refused("CREATE TABLE t (a, b AS (random()))", "non-deterministic");
    assert_refused("CREATE INDEX i ON parents (id) WHERE name < CURRENT_DATE", "non-deterministic");
}

#[test]
fn date_function_in_the_schema_works_without_the_clock_and_the_time_zone() {
    for sql in [
        "CREATE TABLE t (a, b, CHECK (date(a, b) NOT NULL))",
        "CREATE TABLE t (a, b, c AS (date(a, b)) STORED)",
        "CREATE TABLE t (a, b, c AS (date(a, b)))",
        "CREATE TABLE t (a, b); CREATE INDEX i ON t (date(a, b))",
        "CREATE TABLE t (a, b); CREATE INDEX i ON t (a) WHERE date(a, b) > '2000'",
    ] {
        let directory = tempdir().unwrap();
        let mut store = populated(&directory, sql);
        migrate(&mut store).unwrap();
        apply(&mut store, "INSERT INTO t VALUES ('2020-01-01', '+1 day')").unwrap();
        for values in ["'now', '+1 day'", "'2020-01-01', 'localtime'"] {
            let error = apply(&mut store, &format!("INSERT INTO t VALUES ({values})")).unwrap_err();
            assert!(error.0.contains("non-deterministic"), "{sql}: {error}");
        }
    }
}

#[test]
fn state_of_one_node_is_refused() {
    assert_refused("PRAGMA defer_foreign_keys = ON", "not replicated");
    assert_refused("PRAGMA auto_vacuum = FULL", "not replicated");
    assert_refused("ATTACH ':memory:' AS other", "outside the replicated database");
    assert_refused("CREATE TABLE temp.t (a)", "outside the replicated database");
    assert_refused("ANALYZE", "_journal differs");
    assert_refused("CREATE TABLE t AS SELECT * FROM pragma_page_count", "pragma_page_count differs");
}

#[test]
fn interference_with_the_shared_transaction_is_refused() {
    for sql in [
        "BEGIN",
        "END",
        "CREATE TABLE t (a INTEGER PRIMARY KEY ON CONFLICT ROLLBACK)",
        "CREATE TABLE t (a NOT NULL ON CONFLICT ROLLBACK)",
        "CREATE TRIGGER t BEFORE DELETE ON parents BEGIN SELECT RAISE(ROLLBACK, 'no'); END",
    ] {
        assert_refused(sql, "the transaction is shared");
    }
    assert_refused("VACUUM", "within a transaction");
    assert_refused("CREATE TABLE t (a REFERENCES parents DEFERRABLE INITIALLY DEFERRED)", "deferred");
}

#[test]
fn deterministic_migration_is_accepted() {
    for sql in [
        "",
        "CREATE TABLE t (date DEFAULT 'random()', time CHECK (time IN ('deferred', 'rollback')))",
        "CREATE VIEW today AS SELECT * FROM parents WHERE name = date('now')",
        "CREATE TEMP TABLE t AS SELECT * FROM parents; DROP TABLE t",
        "ALTER TABLE parents RENAME name TO a; ALTER TABLE parents DROP a; ALTER TABLE parents ADD b CHECK (b)",
        "ANALYZE parents; REINDEX; DROP TABLE children; DROP TABLE parents",
        "CREATE TABLE t (a PRIMARY KEY, b REFERENCES t); DROP TABLE t",
        "CREATE VIRTUAL TABLE t USING fts5(a); ALTER TABLE t RENAME TO u; INSERT INTO u VALUES ('a')",
    ] {
        let directory = tempdir().unwrap();
        migrate(&mut populated(&directory, sql)).expect(sql);
    }
}

#[test]
fn database_with_a_nondeterministic_default_opens_and_can_be_repaired() {
    let first = "CREATE TABLE t (a DEFAULT CURRENT_TIMESTAMP)";
    let directory = tempdir().unwrap();
    let existing = format!("{first}; INSERT INTO t VALUES (7); PRAGMA user_version = 1");
    Connection::open(directory.path().join(FILE)).unwrap().execute_batch(&existing).unwrap();
    let error = apply(&mut open(&directory, &[first]).unwrap(), "INSERT INTO t DEFAULT VALUES").unwrap_err();
    assert!(error.0.contains("CURRENT_TIMESTAMP"), "{error}");

    let migrations = [first, "CREATE TABLE u AS SELECT a FROM t; DROP TABLE t"];
    let mut store = open(&directory, &migrations).unwrap();
    migrate(&mut store).unwrap();
    assert_eq!(apply(&mut store, "SELECT a FROM u").unwrap(), [[Value::Integer(7)]]);
    let new_node = tempdir().unwrap();
    open(&new_node, &migrations).unwrap().initialize().unwrap();
}
