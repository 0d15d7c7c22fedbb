//! Changes single keys in the text of a configuration file, and keeps its comments and other sections.

use core::ops::Range;

/// Sets a key under `cluster`, or in one of its sections. Returns `None` if a mapping on the way is in flow style.
pub(super) fn set_key(text: &str, section: Option<&str>, key: &str, value: &str) -> Option<String> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    // The lines of the mapping that the search has descended into, and the indentation of its keys.
    let mut mapping_lines = 0..lines.len();
    let mut indent = 0;
    for name in ["cluster"].into_iter().chain(section) {
        let entry_lines = find_entry(&lines, &mapping_lines, indent, name).unwrap_or_else(|| {
            lines.insert(mapping_lines.end, format!("{:indent$}{name}:", ""));
            mapping_lines.end..mapping_lines.end + 1
        });
        let (_, inline_value) = lines[entry_lines.start].split_once(':')?;
        if is_content(inline_value) {
            return None;
        }
        mapping_lines = entry_lines.start + 1..entry_lines.end;
        indent = lines[mapping_lines.clone()]
            .iter()
            .find(|line| is_content(line))
            .map_or(indent + 2, |line| indent_of(line));
    }
    let entry_lines =
        find_entry(&lines, &mapping_lines, indent, key).unwrap_or(mapping_lines.end..mapping_lines.end);
    lines.splice(entry_lines, [format!("{:indent$}{key}: {value}", "")]);
    Some(lines.join("\n") + "\n")
}

/// Returns the lines of a key and its value.
fn find_entry(
    lines: &[String],
    mapping_lines: &Range<usize>,
    indent: usize,
    key: &str,
) -> Option<Range<usize>> {
    let is_key = |line: &str| line.trim_start().strip_prefix(key).is_some_and(|rest| rest.starts_with(':'));
    let start =
        mapping_lines.clone().find(|index| indent_of(&lines[*index]) == indent && is_key(&lines[*index]))?;
    let is_nested = |line: &str| indent_of(line) > indent || line.trim_start().starts_with("- ");
    let nested_lines = (start + 1..mapping_lines.end)
        .filter(|index| is_content(&lines[*index]))
        .take_while(|index| is_nested(&lines[*index]));
    let last_line = nested_lines.last().unwrap_or(start);
    Some(start..last_line + 1)
}

fn is_content(line: &str) -> bool {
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
