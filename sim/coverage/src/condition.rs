//! The conditions that count, and their numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::place::Place;
use crate::source::Source;

#[derive(Hash)]
pub struct Condition {
    pub place: Place,
    /// Its function and its text. That is unique in its file, and survives changes of other functions.
    pub name: String,
}

/// A condition, by its number in the catalog, and one of its values.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Branch(pub usize, pub bool);

/// The conditions of the library in the order of their places, without assertions and logging.
#[derive(Hash)]
pub struct Catalog {
    pub conditions: Vec<Condition>,
}

impl Catalog {
    pub fn new(tree: &Path, places: BTreeSet<&Place>) -> Result<Catalog> {
        let mut conditions = Vec::new();
        for places in Vec::from_iter(places).chunk_by(|one, other| one.file == other.file) {
            let file = &places[0].file;
            let source =
                Source::parse(crate::read(&tree.join(file))?).with_context(|| format!("in {file}"))?;
            let mut occurrences = BTreeMap::new();
            for &place in places {
                let Some(mut name) = source.name(place)? else { continue };
                let occurrence = occurrences.entry(name.clone()).or_insert(0);
                *occurrence += 1;
                if *occurrence > 1 {
                    name += &format!(" ({occurrence})");
                }
                conditions.push(Condition { place: place.clone(), name });
            }
        }
        Ok(Catalog { conditions })
    }

    pub fn number(&self, place: &Place) -> Option<usize> {
        self.conditions.binary_search_by(|condition| condition.place.cmp(place)).ok()
    }

    /// Returns each condition with its branches that are not in `reached`.
    pub fn missing_branches(
        &self,
        reached: &BTreeSet<Branch>,
    ) -> impl Iterator<Item = (&Condition, Vec<Branch>)> {
        self.conditions.iter().enumerate().map(|(number, condition)| {
            let branches = [Branch(number, true), Branch(number, false)];
            (condition, branches.into_iter().filter(|branch| !reached.contains(branch)).collect())
        })
    }
}
