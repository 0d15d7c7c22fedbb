//! Comments in a node's files that mean something to this program, and nothing to earlier releases.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "this writes the files of a node")]

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use crate::base::redact::redact_path;

/// A comment line that this program recognizes by its `label`. The `explanation` after the label is for operators.
pub(super) struct Directive {
    label: &'static str,
    explanation: &'static str,
    /// What can happen if a file lacks the line, for the warning.
    risk: &'static str,
}

/// Marks the `node.yaml` of a node that `init`, `join` or `restore` has set up.
pub(super) const ENROLLED_COMMENT: Directive = Directive {
    label: "# rivven: enrolled",
    explanation: "Keep this line: without its data, this node must not found another cluster.",
    risk: "this node can found a second cluster if only that file and the certificates are put back",
};
/// Marks the `ca.pem` of a CA with which a cluster was bootstrapped.
pub(super) const FOUNDED_COMMENT: Directive = Directive {
    label: "# rivven: founded",
    explanation: "This CA belongs to a cluster, so `init` refuses it.",
    risk: "`init` accepts a copy of this CA for a second cluster",
};

impl Directive {
    pub(super) fn is_in(&self, text: &str) -> bool {
        // In YAML, a lone CR ends a line, too.
        text.split(['\n', '\r']).any(|line| line.trim_start().starts_with(self.label))
    }

    /// Returns a warning if a file is readable, and lacks this line.
    pub(super) fn warning_if_missing_in(&self, path: &Path) -> Option<String> {
        let bytes = fs::read(path).ok()?;
        let text = super::text::decode(&bytes).ok()?;
        if self.is_in(&text) {
            return None;
        }
        let Directive { label, risk, .. } = self;
        Some(format!("{} lacks the comment `{label}`, so {risk}: add that line", redact_path(path).display()))
    }

    /// Returns `text` with this line at its end, unless `text` already has it.
    pub(super) fn append_to_text(&self, text: &str) -> String {
        format!("{text}{}", self.missing_suffix(text))
    }

    /// Appends the line to a UTF-8 file, unless the file already has it. The file keeps its owner, its mode and its links.
    pub(super) fn append_to_file(&self, path: &Path) -> io::Result<()> {
        let suffix = self.missing_suffix(&fs::read_to_string(path)?);
        if suffix.is_empty() {
            return Ok(());
        }
        let mut file = fs::File::options().append(true).open(path)?;
        file.write_all(suffix.as_bytes())?;
        file.sync_all()
    }

    /// Returns the text that adds this line to `text`. It is empty if the line is there already, or cannot be added.
    fn missing_suffix(&self, text: &str) -> String {
        // UTF-16 without a byte order mark can pass for UTF-8 with NUL characters. A line in UTF-8 would corrupt it.
        let may_be_utf16 = text.contains('\0');
        if self.is_in(text) || may_be_utf16 {
            return String::new();
        }
        let line_ending = if text.contains("\r\n") { "\r\n" } else { "\n" };
        let separator = if text.ends_with('\n') { "" } else { line_ending };
        format!("{separator}{}. {}{line_ending}", self.label, self.explanation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directive_is_found_after_each_kind_of_line_end() {
        for line_ending in ["\n", "\r\n", "\r"] {
            assert!(
                ENROLLED_COMMENT.is_in(&format!("cluster:{line_ending}  # rivven: enrolled{line_ending}")),
                "{line_ending:?}"
            );
            assert!(
                !ENROLLED_COMMENT.is_in(&format!("cluster: # rivven: enrolled{line_ending}")),
                "{line_ending:?}"
            );
        }
    }
}
