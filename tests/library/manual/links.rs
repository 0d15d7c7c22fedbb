//! Checks the structure of the Markdown pages, and the references between them and the source.

use std::fs;
use std::path::Path;

use pulldown_cmark::{HeadingLevel, LinkType};

use crate::pages::{Link, Page, assert_none, files, has_extension, pages, read, root, words};

#[test]
fn pages_have_a_title_and_complete_code_blocks() {
    let mut complaints = Vec::new();
    for page in pages() {
        if page
            .headings
            .iter()
            .map(|(level, _)| *level == HeadingLevel::H1)
            .ne((0..page.headings.len()).map(|at| at == 0))
            || !page.text.starts_with("# ")
        {
            complaints.push(page.complaint("begin with `# Title`, and use `##` for the other headings"));
        }
        for (language, code) in &page.blocks {
            let is_hidden = |line: &str| line.trim() == "#" || line.trim().starts_with("# ");
            if language.is_empty() {
                complaints.push(page.complaint("give every code block a language"));
            } else if language.starts_with("rust") && code.lines().any(is_hidden) {
                complaints.push(page.complaint("a git host shows hidden `#` lines; show the whole function"));
            }
        }
    }
    assert_none(&complaints);
}

#[test]
fn links_work_on_a_git_host() {
    let mut complaints = Vec::new();
    let mut checked = 0;
    for page in pages() {
        for Link { label, target, kind } in &page.links {
            checked += 1;
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let path = if file.is_empty() { page.path.clone() } else { page.path.with_file_name(file) };
            if matches!(
                kind,
                LinkType::ShortcutUnknown | LinkType::ReferenceUnknown | LinkType::CollapsedUnknown
            ) {
                complaints.push(page.complaint(&format!("[{label}] has no target")));
            } else if !(is_external(target) || path.exists() && has_anchor(&path, anchor)) {
                complaints.push(page.complaint(&format!("{target} does not exist")));
            }
        }
    }
    assert!(checked > 200, "the links were not found");
    assert_none(&complaints);
}

#[test]
fn source_names_only_pages_and_sections_that_exist() {
    let mut complaints = Vec::new();
    let mut checked = 0;
    let directories = ["src", "examples", "sim/src", "sim/examples", "fuzz/src"];
    for path in directories.iter().flat_map(|directory| files(&root().join(directory), "rs")) {
        for target in read(&path).split(['`', '"']).filter(|piece| piece.starts_with("docs/")) {
            checked += 1;
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let page = root().join(file);
            if !(page.exists() && has_anchor(&page, anchor)) {
                complaints.push(format!("{}: {target} does not exist", path.display()));
            }
        }
    }
    assert!(checked > 50, "the paths were not found");
    assert_none(&complaints);
}

#[test]
fn index_lists_every_page_and_example() {
    let index = Page::parse(&root().join("docs/README.md"));
    let rustdoc = read(&root().join("src/guide.rs"));
    let mut examples = files(&root().join("examples"), "rs");
    examples.retain(|path| path.parent() == Some(&root().join("examples")));
    let mut complaints = Vec::new();
    for path in files(&root().join("docs"), "md").iter().chain(&examples) {
        let is_listed = index.links.iter().any(|link| path.ends_with(link.target.trim_start_matches("../")));
        if !is_listed && *path != index.path {
            complaints.push(format!("{}: list it in docs/README.md", path.display()));
        }
    }
    for path in &examples {
        if words(&rustdoc).all(|word| path.file_stem() != Some(word.as_ref())) {
            complaints.push(format!("{}: list it in src/guide.rs", path.display()));
        }
    }
    assert_none(&complaints);
}

#[test]
fn rust_code_of_every_page_is_compiled() {
    let after = |file: &str, start: &str| read(&root().join(file)).split_once(start).unwrap().1.to_owned();
    let compiled = [after("src/guide.rs", "doctests! {"), after(".ci/chapter", "chapter=")].concat();
    // The tutorial on protocols quotes this test.
    let quoted = read(&root().join("sim/tests/simulator/protocol.rs"));
    let mut complaints = Vec::new();
    for page in pages() {
        let has_own_code =
            page.blocks.iter().any(|(language, code)| language.starts_with("rust") && !quoted.contains(code));
        if has_own_code && !compiled.contains(page.path.strip_prefix(root()).unwrap().to_str().unwrap()) {
            complaints.push(page.complaint("add it to the doctests in src/guide.rs"));
        }
    }
    assert_none(&complaints);
}

/// The manual writes a file, a colon, and a list of functions, each in backticks.
#[test]
fn internals_name_functions_that_exist() {
    let mut complaints = Vec::new();
    let mut checked = 0;
    for page in pages().iter().filter(|page| page.path.starts_with(root().join("docs/internals"))) {
        let pieces: Vec<&str> = page.text.split('`').collect();
        for (at, file) in pieces.iter().enumerate() {
            if !has_extension(Path::new(file), "rs") || file.contains(char::is_whitespace) {
                continue;
            }
            let read = |directory| fs::read_to_string(root().join(directory).join(file)).ok();
            let Some(source) = ["src", "src/node", "sim/examples", "."].into_iter().find_map(read) else {
                complaints.push(page.complaint(&format!("there is no {file}")));
                continue;
            };
            let separators = std::iter::once(":").chain(std::iter::repeat(","));
            let listed = pieces[at + 1..].as_chunks::<2>().0.iter().zip(separators);
            for (pair, _) in listed.take_while(|(pair, separator)| pair[0].trim() == *separator) {
                checked += 1;
                if !['(', '<'].iter().any(|next| source.contains(&format!("fn {}{next}", pair[1]))) {
                    complaints.push(page.complaint(&format!("{file} has no function {}", pair[1])));
                }
            }
        }
    }
    assert!(checked > 50, "the lists were not found");
    assert_none(&complaints);
}

fn has_anchor(path: &Path, anchor: &str) -> bool {
    let slug = |title: &str| {
        title
            .to_lowercase()
            .replace(' ', "-")
            .replace(|letter: char| !letter.is_alphanumeric() && !"_-".contains(letter), "")
    };
    anchor.is_empty() || Page::parse(path).headings.iter().any(|(_, title)| slug(title) == anchor)
}

fn is_external(target: &str) -> bool {
    target.starts_with("https://")
}
