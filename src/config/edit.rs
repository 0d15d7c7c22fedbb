//! Changes single keys in the text of a configuration file, and keeps its comments and other sections.

use core::ops::Range;

/// Indentation that a new nested mapping adds, in spaces.
const INDENT_STEP: usize = 2;

/// Sets a key under `cluster`, or in one of its sections, and adds the mappings that are missing.
///
/// Returns `None` if `cluster` or the section is in YAML's flow style, such as `raft: { learner: true }`.
pub(super) fn set_key(text: &str, section: Option<&str>, key: &str, value: &str) -> Option<String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    // The lines of the mapping that the search has descended into, and the indentation of its keys.
    let mut mapping_lines = 0..lines.len();
    let mut indent = 0;
    for parent_key in ["cluster"].into_iter().chain(section) {
        let parent_lines = match find_entry(&lines, &mapping_lines, indent, parent_key) {
            Some(parent_lines) => parent_lines,
            None => {
                lines.insert(mapping_lines.end, format!("{}{parent_key}:", " ".repeat(indent)));
                mapping_lines.end..mapping_lines.end + 1
            }
        };
        let (_, inline_value) = lines[parent_lines.start].split_once(':')?;
        if has_content(inline_value) {
            return None;
        }
        mapping_lines = parent_lines.start + 1..parent_lines.end;
        indent = match lines[mapping_lines.clone()].iter().find(|line| has_content(line)) {
            Some(first_key_line) => indent_of(first_key_line),
            None => indent + INDENT_STEP,
        };
    }
    let new_line = format!("{}{key}: {value}", " ".repeat(indent));
    if let Some(entry_lines) = find_entry(&lines, &mapping_lines, indent, key) {
        lines.splice(entry_lines, [new_line]);
    } else {
        lines.insert(mapping_lines.end, new_line);
    }
    Some(lines.join("\n") + "\n")
}

/// Returns the indexes of the lines of `key` and its value, in a mapping whose keys are indented by `indent` spaces.
fn find_entry(
    lines: &[String],
    mapping_lines: &Range<usize>,
    indent: usize,
    key: &str,
) -> Option<Range<usize>> {
    let begins_entry = |line: &str| {
        indent_of(line) == indent
            && line.trim_start().strip_prefix(key).is_some_and(|rest| rest.starts_with(':'))
    };
    let first_line = mapping_lines.clone().find(|index| begins_entry(&lines[*index]))?;
    // The items of a list may have the same indentation as their key.
    let is_nested = |line: &str| indent_of(line) > indent || line.trim_start().starts_with("- ");
    let nested_lines = (first_line + 1..mapping_lines.end)
        .filter(|index| has_content(&lines[*index]))
        .take_while(|index| is_nested(&lines[*index]));
    let last_line = nested_lines.last().unwrap_or(first_line);
    Some(first_line..last_line + 1)
}

/// Returns whether a line, or the rest of one, is neither blank nor a comment.
fn has_content(line: &str) -> bool {
    !line.trim().is_empty() && !line.trim_start().starts_with('#')
}

fn indent_of(line: &str) -> usize {
    line.len() - line.trim_start_matches(' ').len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_replaced_or_added_and_the_rest_is_kept() {
        let text =
            "shop:\n    raft: 1\ncluster: # ours\n    raft:\n        peers:\n        - a:1\n# end\nmore: 2\n";
        let text = set_key(text, Some("raft"), "peers", "[]").unwrap();
        let text = set_key(&text, Some("limits"), "reads_max", "5").unwrap();
        let text = set_key(&text, None, "rack", "\"a\"").unwrap();
        let ours = "    raft:\n        peers: []\n    limits:\n      reads_max: 5\n    rack: \"a\"\n";
        assert_eq!(text, format!("shop:\n    raft: 1\ncluster: # ours\n{ours}# end\nmore: 2\n"));
        assert_eq!(set_key("cluster:\r  rack: a\r", None, "rack", "b").unwrap(), "cluster:\n  rack: b\n");
        assert_eq!(set_key("cluster:\n  raft: { learner: true }\n", Some("raft"), "peers", "[]"), None);
    }
}
