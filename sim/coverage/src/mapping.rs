//! Translates the counters of a process into the values that the conditions of the library took.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use llvm_profparser::coverage_mapping::read_object_file;
use llvm_profparser::{Counter, CounterType, ExprKind, Expression, RegionKind};

use crate::condition::{Branch, Catalog};
use crate::place::{Place, Position};

/// Version of LLVM's raw profiles. The parser only distinguishes versions that are older than any supported rustc.
const VERSION: u64 = 11;

/// The functions of a program that have conditions of the library. A generic one occurs once for each instance.
pub struct Mapping {
    functions: Vec<Function>,
}

struct Function {
    name_hash: u64,
    expressions: Vec<Expression>,
    regions: Vec<Region>,
}

struct Region {
    place: Place,
    if_true: Counter,
    if_false: Counter,
}

impl Mapping {
    pub fn read(program: &Path) -> Result<Mapping> {
        let context = || format!("{} has no branch coverage of the library", program.display());
        let info = read_object_file(program, VERSION).with_context(context)?;
        let mut functions = Vec::new();
        for function in info.cov_fun {
            let files = info.cov_map.get(&function.header.filenames_ref).with_context(context)?;
            let mut regions = Vec::new();
            for region in function.regions.iter().filter(|region| region.kind == RegionKind::Branch) {
                // The first path is the directory in which the compiler ran.
                let file = &files[region.file_id];
                let file = file.strip_prefix(&files[0]).unwrap_or(file);
                if file.starts_with("src") {
                    let place = Place {
                        file: file.to_string_lossy().into_owned(),
                        start: Position { line: region.loc.line_start, column: region.loc.column_start },
                        end: Position { line: region.loc.line_end, column: region.loc.column_end },
                    };
                    regions.push(Region { place, if_true: region.count, if_false: region.false_count });
                }
            }
            if !regions.is_empty() {
                let name_hash = function.header.name_hash;
                functions.push(Function { name_hash, expressions: function.expressions, regions });
            }
        }
        ensure!(!functions.is_empty(), context());
        Ok(Mapping { functions })
    }

    pub fn places(&self) -> BTreeSet<&Place> {
        self.functions.iter().flat_map(|function| &function.regions).map(|region| &region.place).collect()
    }

    /// Returns the branches that the process with this profile has taken.
    pub fn taken_branches(&self, profile: &Path, catalog: &Catalog) -> Result<BTreeSet<Branch>> {
        let profile =
            llvm_profparser::parse(profile).with_context(|| format!("cannot read {}", profile.display()))?;
        let mut taken = BTreeSet::new();
        for function in &self.functions {
            let Some(record) = profile.find_record_by_hash(function.name_hash) else { continue };
            for region in &function.regions {
                let Some(number) = catalog.number(&region.place) else { continue };
                for (value, counter) in [(true, region.if_true), (false, region.if_false)] {
                    if function.evaluate(counter, record.counts()) > 0 {
                        taken.insert(Branch(number, value));
                    }
                }
            }
        }
        Ok(taken)
    }
}

impl Function {
    /// The compiler counts only some edges, and expresses the others as their sums and differences.
    fn evaluate(&self, counter: Counter, counts: &[u64]) -> i128 {
        let index = counter.id as usize;
        match counter.kind {
            CounterType::Zero => 0,
            CounterType::ProfileInstrumentation => counts.get(index).map_or(0, |count| i128::from(*count)),
            CounterType::Expression(kind) => {
                let Expression { lhs, rhs, .. } = self.expressions[index];
                match kind {
                    ExprKind::Add => self.evaluate(lhs, counts) + self.evaluate(rhs, counts),
                    ExprKind::Subtract => self.evaluate(lhs, counts) - self.evaluate(rhs, counts),
                }
            }
        }
    }
}
