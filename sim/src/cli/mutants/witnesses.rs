//! The stored witnesses: for each mutant, one run that detects it.
//!
//! Each line of the file is a JSON object with a run and the mutants that it detects. A whole scenario is stored, and not only
//! its seed, so that the witness stays valid when the generator of scenarios changes.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rivven_sim::scenario::Scenario;
use serde::{Deserialize, Serialize};

use super::list::Mutant;
use crate::cli::hunt::HuntResult;
use crate::cli::{read_text, write_if_changed};

/// A run that fails with a mutant, and passes without it.
#[derive(Clone, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Witness {
    /// A run of a whole cluster.
    Scenario(Box<Scenario>),
    /// A run of a single component, which its seed alone determines.
    Seed(u64),
}

/// A line of the file.
#[derive(Deserialize, Serialize)]
struct Line {
    /// IDs of the mutants that the witness detects.
    mutants: Vec<String>,
    witness: Witness,
}

/// The content of the file.
pub(super) struct Witnesses {
    path: PathBuf,
    /// The key is the ID of a mutant.
    by_mutant: BTreeMap<String, Witness>,
}

impl Witness {
    /// Returns the run that has detected a mutant, if one has.
    pub(super) fn from_result(mutant: &Mutant, result: &HuntResult) -> Option<Witness> {
        if mutant.has_cluster_world() {
            result.scenario.clone().map(|scenario| Witness::Scenario(Box::new(scenario)))
        } else {
            result.seed.map(Witness::Seed)
        }
    }
}

impl Witnesses {
    /// Reads the witnesses of these mutants. A file that does not exist has none.
    pub(super) fn load(path: PathBuf, mutants: &[Mutant]) -> Result<Witnesses, String> {
        let text = if path.exists() { read_text(&path)? } else { String::new() };
        let mut by_mutant = BTreeMap::new();
        // Some editors begin a file with a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        for parsed_line in serde_json::Deserializer::from_str(text).into_iter::<Line>() {
            let line = parsed_line.map_err(|error| format!("{}: {error}", path.display()))?;
            let is_scenario = matches!(line.witness, Witness::Scenario(_));
            for mutant in mutants {
                // A witness is useless if its mutant has moved between a cluster world and a component world.
                let fits_world = mutant.has_cluster_world() == is_scenario;
                if fits_world && line.mutants.contains(&mutant.id) {
                    by_mutant.insert(mutant.id.clone(), line.witness.clone());
                }
            }
        }
        Ok(Witnesses { path, by_mutant })
    }

    pub(super) fn get(&self, mutant: &Mutant) -> Option<Witness> {
        self.by_mutant.get(&mutant.id).cloned()
    }

    /// Sets the witness of a mutant, and writes the file at once, so that an interrupted `--renew` keeps its results.
    pub(super) fn insert_and_save(&mut self, mutant: &Mutant, witness: Witness) -> Result<(), String> {
        self.by_mutant.insert(mutant.id.clone(), witness);
        self.save()
    }

    /// Writes the file. Mutants with the same witness share a line.
    pub(super) fn save(&self) -> Result<(), String> {
        let mut lines: Vec<Line> = Vec::new();
        for (mutant_id, witness) in &self.by_mutant {
            match lines.iter_mut().find(|line| line.witness == *witness) {
                Some(line) => line.mutants.push(mutant_id.clone()),
                None => lines.push(Line { mutants: vec![mutant_id.clone()], witness: witness.clone() }),
            }
        }
        let mut text = String::new();
        for line in &lines {
            text += &serde_json::to_string(line).expect("a line has only plain fields");
            text.push('\n');
        }
        write_if_changed(&self.path, text.as_bytes())
    }
}
