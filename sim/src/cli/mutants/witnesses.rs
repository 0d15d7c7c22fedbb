//! The stored witnesses: for each mutant, one run that detects it.
//!
//! Each line of the file is a JSON object with a run and the mutants that it detects. A whole scenario is stored, so that
//! it outlasts a change of the generator.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rivven_sim::scenario::Scenario;
use serde::{Deserialize, Serialize};

use super::list::Mutant;
use crate::cli::hunt::HuntResult;
use crate::cli::{read_text, write_if_changed};

/// A run in the world of a mutant.
#[derive(Clone, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Witness {
    /// A run of a cluster world.
    Scenario(Box<Scenario>),
    /// A run of a component world.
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
    by_mutant: BTreeMap<String, Witness>,
}

impl Witness {
    /// Returns the run that has detected a mutant, if one has.
    pub(super) fn from_result(mutant: &Mutant, result: &HuntResult) -> Option<Witness> {
        if mutant.has_cluster_world() {
            result.scenario.clone().map(Box::new).map(Witness::Scenario)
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
        for line in serde_json::Deserializer::from_str(text.trim_start_matches('\u{feff}')).into_iter() {
            let line: Line = line.map_err(|error| format!("{}: {error}", path.display()))?;
            let is_scenario = matches!(line.witness, Witness::Scenario(_));
            let detected_mutants = mutants.iter().filter(|mutant| {
                line.mutants.contains(&mutant.id) && mutant.has_cluster_world() == is_scenario
            });
            by_mutant.extend(detected_mutants.map(|mutant| (mutant.id.clone(), line.witness.clone())));
        }
        Ok(Witnesses { path, by_mutant })
    }

    pub(super) fn get(&self, mutant: &Mutant) -> Option<Witness> {
        self.by_mutant.get(&mutant.id).cloned()
    }

    /// Stores a witness at once, so that an interrupted renewal keeps its results.
    pub(super) fn insert_and_save(&mut self, mutant: &Mutant, witness: Witness) -> Result<(), String> {
        self.by_mutant.insert(mutant.id.clone(), witness);
        self.save()
    }

    pub(super) fn save(&self) -> Result<(), String> {
        let mut lines: Vec<Line> = Vec::new();
        for (mutant_id, witness) in &self.by_mutant {
            match lines.iter_mut().find(|line| line.witness == *witness) {
                Some(line) => line.mutants.push(mutant_id.clone()),
                None => lines.push(Line { mutants: vec![mutant_id.clone()], witness: witness.clone() }),
            }
        }
        let to_json_line = |line| serde_json::to_string(line).expect("a line has only plain fields") + "\n";
        write_if_changed(&self.path, lines.iter().map(to_json_line).collect::<String>().as_bytes())
    }
}
