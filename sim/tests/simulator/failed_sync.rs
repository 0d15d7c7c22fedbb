//! The database suite fails a database that trusts the page cache after a failed sync.

use bytes::Bytes;
use redb::{ReadableDatabase as _, TableDefinition};
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, Database, DatabaseResult, JournalChange, QueryContext, View};
use rivven_sim::storage::block_device::Device;
use rivven_sim::storage::database_suite::{DatabaseRig, survives_failed_syncs};

const JOURNAL: TableDefinition<u64, &[u8]> = TableDefinition::new("journal");

/// A database without rows, on redb with its default commit in one phase.
struct Journal(redb::Database);

impl Database for Journal {
    fn apply(&mut self, _: &Context, _: &[u8]) -> DatabaseResult<Bytes> {
        Ok(Bytes::new())
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        let mut transaction = self.0.begin_write()?;
        let mut records = transaction.open_table(JOURNAL)?;
        for (number, record) in journal {
            match record {
                Some(record) => records.insert(number, &record[..])?,
                None => records.remove(number)?,
            };
        }
        drop(records);
        if !sync {
            transaction.set_durability(redb::Durability::None)?;
        }
        Ok(transaction.commit()?)
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(Records(self.0.begin_read()?)))
    }
}

struct Records(redb::ReadTransaction);

impl View for Records {
    fn query(&self, _: &QueryContext, _: &[u8]) -> DatabaseResult<Bytes> {
        Ok(Bytes::new())
    }

    fn rows(&self, _: Option<&[u8]>, _: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        Ok(())
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        let first = self.0.open_table(JOURNAL)?.range(from..)?.next().transpose()?;
        Ok(first.map(|(number, record)| (number.value(), record.value().to_vec())))
    }
}

struct Rig<const EVICTS: bool>;

impl<const EVICTS: bool> DatabaseRig for Rig<EVICTS> {
    type Database = Journal;
    type Medium = Device;

    fn open(disk: Device) -> DatabaseResult<Journal> {
        if EVICTS {
            disk.evict_cache();
        }
        let mut journal = Journal(redb::Builder::new().create_with_backend(disk)?);
        journal.commit(&[], false)?;
        Ok(journal)
    }

    fn command(_: &mut Stream) -> Bytes {
        Bytes::new()
    }
}

#[test]
fn database_that_evicts_the_page_cache_survives_failed_syncs() {
    for seed in 1..=3 {
        survives_failed_syncs::<Rig<true>>(seed);
    }
}

#[test]
#[should_panic = "after a failed sync"]
fn database_that_trusts_the_page_cache_fails_the_suite() {
    for seed in 1..=3 {
        survives_failed_syncs::<Rig<false>>(seed);
    }
}
