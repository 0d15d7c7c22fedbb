//! Compares the commands and flags in the manual with those that a program lists in its `--help`.
//!
//! The manual names a command in one of three ways:
//!
//! - With its program, as in `rivven-sim sweep --seeds 10` or `cargo run -- demo`.
//! - Without it, as in `member list`. The command then belongs to the program that the page is [about](subject).
//! - By a flag alone, as in `--json`. Some command of that program must have it, or a command line on the same page.
//!
//! In doc comments, only the first way is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::pages::{Page, assert_none, doc_comments, has_extension, pages};

/// Name for the command line that the kit gives to any protocol.
pub const KIT: &str = "register";

/// First words of the commands that are not this project's, or that another test checks.
const OTHER_PROGRAMS: [&str; 8] =
    ["bash", "cargo", "kubectl", "rivven-cluster", "rivven-sim", "rustup", "systemctl", "git"];

/// Beginnings of the code spans that look like commands, but quote the input or output of a program.
const QUOTATIONS: [&str; 4] = ["get tea", "put tea", "saved ", "the state machine failed"];

/// A program and its commands.
pub struct Program {
    name: &'static str,
    root: Command,
}

/// A command, as its `--help` describes it.
#[derive(Clone, Default)]
struct Command {
    flags: BTreeSet<String>,
    /// The subcommands, by their names and aliases.
    subcommands: BTreeMap<String, Command>,
}

/// A command line in the manual.
struct Invocation {
    program: String,
    arguments: Vec<String>,
}

impl Program {
    /// Reads the help of all commands. `run` runs the program with some arguments, and returns its output.
    pub fn read(name: &'static str, run: &dyn Fn(&[&str]) -> String) -> Program {
        Program { name, root: Command::read(&[], run) }
    }

    /// Checks all pages and doc comments. They must name the program's commands and flags at least `mentions_min` times.
    pub fn assert_manual_is_true(&self, mentions_min: usize) {
        let mut complaints = Vec::new();
        let mut mentions = 0;
        for page in pages().into_iter().chain(doc_comments()) {
            for result in self.check_page(&page) {
                mentions += 1;
                complaints.extend(result.err().map(|problem| page.complaint(&problem)));
            }
        }
        assert_none(&complaints);
        assert!(mentions >= mentions_min, "only {mentions} mentions of {} were found", self.name);
    }

    /// Returns one result for each mention of this program on a page.
    pub fn check_page(&self, page: &Page) -> Vec<Result<(), String>> {
        let invocations = invocations(page);
        let own = invocations.iter().filter(|invocation| invocation.program == self.name);
        let mut results: Vec<_> = own.map(|invocation| self.check_command(&invocation.arguments)).collect();
        if subject(page) != self.name || has_extension(&page.path, "rs") {
            return results;
        }
        let foreign = invocations.iter().filter(|invocation| invocation.program != self.name);
        let foreign: BTreeSet<&str> = foreign.flat_map(|invocation| flags(&invocation.arguments)).collect();
        for span in &page.spans {
            let arguments: Vec<String> = span.split_whitespace().map(str::to_owned).collect();
            if span.starts_with("--") {
                let unknown =
                    flags(&arguments).find(|flag| !self.root.has_below(flag) && !foreign.contains(flag));
                results.push(unknown.map_or(Ok(()), |flag| Err(format!("{} has no flag {flag}", self.name))));
            } else if is_command_without_program(span) {
                results.push(self.check_command(&arguments));
            }
        }
        results
    }

    fn check_command(&self, arguments: &[String]) -> Result<(), String> {
        let line = format!("`{} {}`", self.name, arguments.join(" "));
        let mut command = &self.root;
        for word in arguments.iter().take_while(|word| is_name(word)) {
            if command.subcommands.is_empty() {
                break;
            }
            command = command.subcommands.get(word).ok_or(format!("{line}: there is no command {word}"))?;
        }
        match flags(arguments).find(|flag| !command.flags.contains(*flag)) {
            Some(flag) => Err(format!("{line}: this command has no flag {flag}")),
            None => Ok(()),
        }
    }
}

impl Command {
    fn read(path: &[&str], run: &dyn Fn(&[&str]) -> String) -> Command {
        let help = run(&[path, &["--help"]].concat());
        assert!(help.contains("Usage:"), "{path:?}: {help}");
        let mut command = Command::default();
        let mut heading = "";
        for line in help.lines().skip_while(|line| !line.starts_with("Usage:")) {
            let entry = line.trim_start();
            let indentation = line.len() - entry.len();
            let name = entry.split(' ').next().unwrap_or_default();
            if indentation == 0 && !line.is_empty() {
                heading = line;
            } else if indentation <= 6 && entry.starts_with('-') {
                let definition = entry.split("  ").next().unwrap_or_default();
                let names = definition.split([' ', ',', '[', '=', '.']).filter(|word| word.starts_with("--"));
                command.flags.extend(names.map(str::to_owned));
            } else if indentation == 2 && is_name(name) && (path.is_empty() || heading == "Commands:") {
                // `help` takes the names of the other commands, and has no help of its own.
                let subcommand = if name == "help" {
                    Command::default()
                } else {
                    Command::read(&[path, &[name]].concat(), run)
                };
                for name in aliases(entry).chain([name]) {
                    command.subcommands.insert(name.to_owned(), subcommand.clone());
                }
            }
            command.flags.extend(aliases(entry).filter(|alias| alias.starts_with("--")).map(str::to_owned));
        }
        command
    }

    /// Checks whether this command or any command below it has a flag.
    fn has_below(&self, flag: &str) -> bool {
        self.flags.contains(flag) || self.subcommands.values().any(|command| command.has_below(flag))
    }
}

/// Returns the names in `[alias: a]` or `[aliases: a, b]`.
fn aliases(line: &str) -> impl Iterator<Item = &str> {
    let list = line.split_once("[alias").and_then(|(_, rest)| rest.split_once(": ")?.1.split_once(']'));
    list.into_iter().flat_map(|(names, _)| names.split(", "))
}

/// Returns the program that a page is about.
fn subject(page: &Page) -> &'static str {
    let simulator = ["simulator.md", "simulation.md", "CONTRIBUTING.md"];
    if page.path.ends_with("docs/test/protocol.md") {
        KIT
    } else if simulator.iter().any(|name| page.path.ends_with(name)) {
        "rivven-sim"
    } else {
        "rivven-cluster"
    }
}

/// Returns the command lines in the code spans and the shell blocks of a page.
fn invocations(page: &Page) -> Vec<Invocation> {
    let blocks = page.blocks.iter().filter(|(language, _)| !language.starts_with("rust"));
    let blocks: Vec<String> = blocks.map(|(_, code)| code.replace("\\\n", " ")).collect();
    let spans = page.spans.iter().filter(|span| !span.starts_with("--") && !is_command_without_program(span));
    let lines = blocks.iter().chain(spans).flat_map(|code| code.lines());
    let lines = lines.map(|line| line.split(" #").next().unwrap_or_default());
    let default = if subject(page) == KIT { KIT } else { "rivven-cluster" };
    let mut found = Vec::new();
    let is_prefix = |word: &&str| ["$", "do", "sudo", "until"].contains(word) || word.contains('=');
    for line in lines.flat_map(|line| line.split(['|', '&', ';', '\'', '(', ')'])) {
        let words: Vec<&str> = line.split_whitespace().skip_while(is_prefix).collect();
        add_invocations(&words, default, &mut found);
    }
    found
}

/// Adds a command line, and the one that it passes on after `--`. `default` is the program of a plain `cargo run`.
fn add_invocations(words: &[&str], default: &str, found: &mut Vec<Invocation>) {
    let (own, passed_on) = match words.iter().position(|word| *word == "--") {
        Some(place) => (&words[..place], &words[place + 1..]),
        None => (words, &[][..]),
    };
    let Some((program, arguments)) = own.split_first() else { return };
    let program = Path::new(program).file_name().unwrap_or_default().to_string_lossy().into_owned();
    found.push(Invocation { program, arguments: arguments.iter().map(|word| (*word).to_owned()).collect() });
    if own.starts_with(&["cargo", "run"]) {
        let named = own.windows(2).find(|pair| ["--bin", "--example"].contains(&pair[0]));
        let named = named.or_else(|| own.windows(2).find(|pair| pair[0] == "-p"));
        let program = match named.map(|pair| pair[1]) {
            Some("lease" | "two_phase_commit") => KIT,
            Some(program) => program,
            None => default,
        };
        add_invocations(&[&[program], passed_on].concat(), default, found);
    } else {
        add_invocations(passed_on, default, found);
    }
}

fn is_command_without_program(span: &str) -> bool {
    let Some((first, _)) = span.split_once(' ') else { return false };
    let is_quotation = QUOTATIONS.iter().any(|quotation| span.starts_with(quotation));
    is_name(first) && !OTHER_PROGRAMS.contains(&first) && !is_quotation && !span.contains(" = ")
}

/// Checks whether a word can be the name of a command. Placeholders are in upper case.
fn is_name(word: &str) -> bool {
    word.starts_with(|letter: char| letter.is_ascii_lowercase())
        && word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-')
}

/// Returns the long flags among some arguments, without their values.
fn flags(arguments: &[String]) -> impl Iterator<Item = &str> {
    let own = arguments.iter().take_while(|word| *word != "--").filter(|word| word.starts_with("--"));
    own.filter_map(|flag| flag.split('=').next())
}
