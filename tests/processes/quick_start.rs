//! Runs the quick start of the manual.

use std::path::Path;
use std::process::Command;

use crate::support::PROGRAM;

#[test]
fn quick_start_prints_what_the_manual_shows() {
    // The ports are fixed, so each test process takes a loopback address of its own.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let host = format!("127.{}.{middle}.{low}", high | 128);
    let page = include_str!("../../docs/quick-start.md").replace("127.0.0.1", &host);
    let last_block = |fence: &str| page.rsplit_once(fence).unwrap().1.split_once("```").unwrap().0;
    let directory = Path::new(PROGRAM).parent().unwrap();
    let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap());

    let output = Command::new("timeout")
        .args(["120", "bash", "-c", last_block("```sh")])
        .env("PATH", path)
        .output()
        .unwrap();

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    assert_eq!(
        stable_words(&String::from_utf8_lossy(&output.stdout)),
        stable_words(last_block("```text")),
        "{errors}"
    );
}

/// Leaves out the figures, which of the voters leads, and a note on the disk of this host.
fn stable_words(text: &str) -> Vec<&str> {
    let paragraphs = text.split("\n\n").filter(|paragraph| !paragraph.starts_with("NOTE disk_filling"));
    let is_figure = |word: &str| word == "-" || word.starts_with(|first: char| first.is_ascii_digit());
    let words =
        paragraphs.flat_map(str::split_whitespace).filter(|word| !is_figure(word) || word.contains(':'));
    words.map(|word| if word == "leader" { "voter" } else { word }).collect()
}
