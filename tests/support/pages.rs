//! The Markdown pages of the repository.

use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{CodeBlockKind, Event, HeadingLevel, LinkType, Options, Parser, Tag, TagEnd};

/// A Markdown file, parsed as a git host parses it.
#[derive(Default)]
pub struct Page {
    pub path: PathBuf,
    pub text: String,
    pub headings: Vec<(HeadingLevel, String)>,
    /// The language and text of each code block.
    pub blocks: Vec<(String, String)>,
    /// The text of each code span.
    pub spans: Vec<String>,
    pub links: Vec<Link>,
}

pub struct Link {
    /// Empty for an inline link.
    pub label: String,
    pub target: String,
    pub kind: LinkType,
}

impl Page {
    pub fn parse(path: &Path) -> Page {
        Page::from_text(path, &read(path))
    }

    fn from_text(path: &Path, text: &str) -> Page {
        let mut page = Page { path: path.to_owned(), text: text.to_owned(), ..Page::default() };
        let keep_broken = |_| Some(("".into(), "".into()));
        let mut content = String::new();
        for event in Parser::new_with_broken_link_callback(text, Options::ENABLE_TABLES, Some(keep_broken)) {
            if let Event::Start(
                Tag::Link { link_type, dest_url, id, .. } | Tag::Image { link_type, dest_url, id, .. },
            ) = event
            {
                page.links.push(Link {
                    label: id.to_string(),
                    target: dest_url.to_string(),
                    kind: link_type,
                });
            } else if let Event::Start(Tag::Heading { .. }) = event {
                content.clear();
            } else if let Event::Start(Tag::CodeBlock(kind)) = event {
                let language = if let CodeBlockKind::Fenced(language) = kind { language } else { "".into() };
                content = format!("{language}\n");
            } else if let Event::Code(text) = event {
                content.push_str(&text);
                page.spans.push(text.to_string());
            } else if let Event::Text(text) = event {
                content.push_str(&text);
            } else if let Event::End(TagEnd::Heading(level)) = event {
                page.headings.push((level, content.clone()));
            } else if let (Event::End(TagEnd::CodeBlock), Some((language, code))) =
                (event, content.split_once('\n'))
            {
                page.blocks.push((language.to_owned(), code.to_owned()));
            }
        }
        page
    }

    pub fn complaint(&self, problem: &str) -> String {
        format!("{}: {problem}", self.path.display())
    }
}

pub fn pages() -> Vec<Page> {
    let top = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md"].map(|name| root().join(name));
    let nested = ["docs", "examples"].into_iter().flat_map(|directory| files(&root().join(directory), "md"));
    top.into_iter().chain(nested).map(|path| Page::parse(&path)).collect()
}

/// Returns the doc comments of each source file as a page.
pub fn doc_comments() -> Vec<Page> {
    let mut pages = Vec::new();
    for path in
        ["src", "sim/src", "examples"].iter().flat_map(|directory| files(&root().join(directory), "rs"))
    {
        let source = read(&path);
        let lines = source.lines().map(str::trim_start);
        let comments: Vec<&str> = lines
            .map(|line| line.strip_prefix("//! ").or(line.strip_prefix("/// ")).unwrap_or_default())
            .collect();
        pages.push(Page::from_text(&path, &comments.join("\n")));
    }
    pages
}

pub fn files(directory: &Path, extension: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path());
    let found = paths.flat_map(|path| if path.is_dir() { files(&path, extension) } else { vec![path] });
    found.filter(|path| has_extension(path, extension)).collect()
}

pub fn has_extension(path: &Path, wanted: &str) -> bool {
    path.extension().is_some_and(|extension| extension == wanted)
}

#[expect(clippy::disallowed_methods, reason = "it reads the files of the repository")]
pub fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Returns the directory of the workspace.
pub fn root() -> PathBuf {
    let mut directories = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    directories.find(|directory| directory.join("README.md").exists()).expect("the workspace").to_owned()
}

pub fn assert_none(complaints: &[String]) {
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

pub fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').filter(|word| !word.is_empty())
}
