//! A minimal database that is copied as a file. Its rows are its commands, and it is not durable.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use rivven_cluster::state_machine::{
    Context, CopyMethod, Database, DatabaseResult, JournalChange, QueryContext, ReceivedFile, Stored, View,
};
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

/// Opens an empty database, which receives files in `directory`.
pub fn open(directory: &Path) -> Stored {
    let notes =
        Notes { directory: directory.to_owned(), pending: Content::default(), committed: Content::default() };
    Stored::open(notes).unwrap().directory(directory)
}

struct Notes {
    directory: PathBuf,
    pending: Content,
    committed: Content,
}

#[derive(Clone, Default, Deserialize, Serialize)]
struct Content {
    notes: BTreeSet<Vec<u8>>,
    journal: BTreeMap<u64, Vec<u8>>,
}

impl Database for Notes {
    fn apply(&mut self, _: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        self.pending.notes.insert(command.to_vec());
        Ok(Bytes::new())
    }

    fn copy_method(&self) -> CopyMethod {
        CopyMethod::File
    }

    fn install_file(&mut self, file: &ReceivedFile<'_>) -> DatabaseResult<()> {
        let bytes = std::fs::read(self.directory.join(file.name()))?;
        self.pending = if bytes.is_empty() { Content::default() } else { codec::decode(&bytes)? };
        self.commit(&[], true)
    }

    fn commit(&mut self, journal: &[JournalChange], _: bool) -> DatabaseResult<()> {
        for (number, record) in journal {
            match record {
                Some(record) => self.pending.journal.insert(*number, record.clone()),
                None => self.pending.journal.remove(number),
            };
        }
        self.committed = self.pending.clone();
        Ok(())
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(self.committed.clone()))
    }
}

impl View for Content {
    fn query(&self, _: &QueryContext, _: &[u8]) -> DatabaseResult<Bytes> {
        Ok(Vec::from_iter(self.notes.clone()).join(&b',').into())
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        for note in self.notes.iter().filter(|note| after.is_none_or(|after| note.as_slice() > after)) {
            if !visit(note, &[]) {
                break;
            }
        }
        Ok(())
    }

    fn file_length(&self) -> DatabaseResult<u64> {
        Ok(codec::encode(self).len().try_into()?)
    }

    fn read_file(&self, offset: u64, buffer: &mut [u8]) -> DatabaseResult<()> {
        let start = usize::try_from(offset)?;
        buffer.copy_from_slice(&codec::encode(self)[start..start + buffer.len()]);
        Ok(())
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        Ok(self.journal.range(from..).next().map(|(number, record)| (*number, record.clone())))
    }
}
