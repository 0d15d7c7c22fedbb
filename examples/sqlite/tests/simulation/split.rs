//! The store with a planted bug: it commits the rows in one transaction, and the journal in another.

use bytes::Bytes;
use rivven_cluster::state_machine::{
    Context, CopyMethod, Database, DatabaseResult, JournalChange, ReceivedFile, Rules, View,
};
use rivven_sqlite::store::Store;

pub struct Split(pub Store);

impl Database for Split {
    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        self.0.commit(&[], sync)?;
        self.0.commit(journal, sync)
    }

    fn rules(&self) -> Rules {
        self.0.rules()
    }

    fn initialize(&mut self) -> DatabaseResult<()> {
        self.0.initialize()
    }

    fn raised(&mut self, context: &Context) -> DatabaseResult<()> {
        self.0.raised(context)
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        self.0.apply(context, command)
    }

    fn sync_commits(&mut self) -> DatabaseResult<()> {
        self.0.sync_commits()
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        self.0.view()
    }

    fn copy_method(&self) -> CopyMethod {
        self.0.copy_method()
    }

    fn install_file(&mut self, file: &ReceivedFile<'_>) -> DatabaseResult<()> {
        self.0.install_file(file)
    }
}
