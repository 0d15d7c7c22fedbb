//! Checks that every Markdown page works on a git host, and that the pages of the guides also work in rustdoc.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use pulldown_cmark::{HeadingLevel, LinkType, Parser};

use crate::pages::{Link, Page, assert_none, files, has_extension, pages, read, root, words};

/// The directories whose pages rustdoc includes.
const GUIDES: [&str; 2] = ["src/guide", "sim/src/guide"];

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
    let (mut complaints, mut checked) = (Vec::new(), 0);
    for page in pages() {
        for Link { label, target, kind } in &page.links {
            checked += 1;
            let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
            let path = if file.is_empty() { page.path.clone() } else { page.path.with_file_name(file) };
            if matches!(
                kind,
                LinkType::ShortcutUnknown | LinkType::ReferenceUnknown | LinkType::CollapsedUnknown
            ) {
                complaints.push(page.complaint(&format!("define [{label}] at the end of the page")));
            } else if !(is_external(target) || path.exists() && has_anchor(&path, anchor)) {
                complaints.push(page.complaint(&format!("{target} does not exist")));
            }
        }
    }
    assert!(checked > 200, "the links were not found");
    assert_none(&complaints);
}

/// `cargo doc` checks that the Rust paths resolve. This checks that each link has one, and that both targets agree.
#[test]
fn links_of_the_guides_have_a_rustdoc_target() {
    let mut complaints = Vec::new();
    for guide in GUIDES.map(|guide| root().join(guide)) {
        let definitions = read(&guide.join("rustdoc-links.txt"));
        let parser = Parser::new(&definitions);
        let mut unused: BTreeSet<&str> =
            parser.reference_definitions().iter().map(|(label, _)| label).collect();
        for page in pages().iter().filter(|page| page.path.starts_with(&guide)) {
            let is_relative = |link: &&Link| !is_external(&link.target) && !link.target.starts_with('#');
            for Link { label, target, .. } in page.links.iter().filter(is_relative) {
                unused.remove(label.as_str());
                let problem = match parser.reference_definitions().get(label) {
                    None => "use a reference link, and define its label in rustdoc-links.txt too",
                    Some(defined) if !agree(&guide, target, &defined.dest) => {
                        "rustdoc-links.txt leads elsewhere"
                    }
                    Some(_) => continue,
                };
                complaints.push(page.complaint(&format!("{target}: {problem}")));
            }
        }
        complaints.extend(unused.iter().map(|label| format!("{}: no page uses [{label}]", guide.display())));
    }
    assert_none(&complaints);
}

#[test]
fn readme_and_rustdoc_list_every_chapter_and_example() {
    let (readme, index) = (read(&root().join("README.md")), read(&root().join("src/guide/mod.rs")));
    let (_, contents) = readme.split_once("## Documentation").expect("the README has this section");
    let mut complaints = Vec::new();
    for (directory, extension) in [("src/guide", "md"), ("examples", "rs")] {
        let directory_path = root().join(directory);
        for path in files(&directory_path, extension)
            .into_iter()
            .filter(|path| path.parent() == Some(&directory_path))
        {
            let name = path.file_stem().and_then(|name| name.to_str()).expect("a file name");
            if !contents.contains(&format!("({directory}/{name}.{extension}"))
                || words(&index).all(|word| word != name)
            {
                complaints.push(format!(
                    "{}: list it in the tables of README.md and in src/guide/mod.rs",
                    path.display()
                ));
            }
        }
    }
    assert_none(&complaints);
}

/// The guide writes a file, a colon, and a list of functions, each in backticks.
#[test]
fn guide_names_functions_that_exist() {
    let (mut complaints, mut checked) = (Vec::new(), 0);
    for page in pages().iter().filter(|page| page.path.starts_with(root().join("src/guide"))) {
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
            let listed = pieces[at + 1..].chunks_exact(2).zip(separators);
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

/// Checks that a relative path and a Rust path name the same section of a page, or an item and a file that has it.
fn agree(guide: &Path, relative: &str, rustdoc: &str) -> bool {
    let (file, anchor) = relative.split_once('#').unwrap_or((relative, ""));
    let (item, section) = rustdoc.split_once('#').unwrap_or((rustdoc, ""));
    let name = item.rsplit("::").next().unwrap_or_default();
    match file.strip_suffix(".md").filter(|page| !page.contains('/')) {
        Some(page) => anchor == section && name == if page == "README" { "guide" } else { page },
        None => {
            rustdoc == "crate::guide#files-in-the-repository"
                || (item == "crate" && file.ends_with("lib.rs"))
                || words(file).any(|word| word == name)
                || declares(&read(&guide.join(file)), name)
        }
    }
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

/// Checks that a line of code declares an item, a field or a variant with this name.
fn declares(source: &str, name: &str) -> bool {
    let is_keyword = |word: &&str| {
        ["pub", "async", "const", "fn", "struct", "enum", "trait", "type", "mod"].contains(word)
    };
    let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
    code.map(|line| words(line).find(|word| !is_keyword(word))).any(|declared| declared == Some(name))
}

fn is_external(target: &str) -> bool {
    target.starts_with("https://")
}
