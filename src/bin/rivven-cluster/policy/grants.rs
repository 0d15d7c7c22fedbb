//! Parses and prints grants, and warns of those that are probably mistakes.
//!
//! An argument is `KIND:PREFIX` or `KIND=NAME`. `KIND` is a kind of [`Resource`], such as `key` or `topic`, or else `all`.

use rivven_cluster::access::{Access, Grant, Resource};

/// The grants on a command line.
#[derive(clap::Args)]
pub struct GrantOptions {
    /// Reading, such as `key:config/` for a prefix, or `key=config/mode` for exactly one name.
    #[arg(long, value_name = "KIND:PREFIX", value_parser = |text: &str| parse_argument(Access::Read, text))]
    read: Vec<GrantArgument>,
    /// Reading and writing, such as `key:shop/`. For a topic, that includes deleting it.
    #[arg(long, value_name = "KIND:PREFIX", value_parser = |text: &str| parse_argument(Access::Write, text))]
    write: Vec<GrantArgument>,
    /// Only appending records, such as `topic=orders` or `topic:orders-`.
    #[arg(long, value_name = "topic=NAME", value_parser = parse_produce)]
    produce: Vec<GrantArgument>,
}

/// One parsed argument.
#[derive(Clone)]
struct GrantArgument {
    /// A single grant, or for `all` one for each kind of resource.
    grants: Vec<Grant>,
}

fn parse_argument(access: Access, text: &str) -> Result<GrantArgument, String> {
    let (kind, name_or_prefix) =
        text.split_once([':', '=']).ok_or("expected KIND:PREFIX or KIND=NAME, such as key:shop/")?;
    let is_exact = text.starts_with(&format!("{kind}="));
    // Begins with one grant for each kind of resource.
    let mut grants = Grant::all(access, name_or_prefix);
    if kind != "all" {
        let resource: Resource =
            kind.parse().map_err(|error| format!("{error}; `all` stands for each of them"))?;
        grants.retain(|grant| grant.resource == resource);
    }
    for grant in &mut grants {
        grant.is_exact = is_exact;
    }
    Ok(GrantArgument { grants })
}

/// Parses an argument of `--produce`. Appending to a topic is a kind of resource of its own, which the user writes as `topic`.
fn parse_produce(text: &str) -> Result<GrantArgument, &'static str> {
    let grant = if let Some(name) = text.strip_prefix("topic=") {
        Grant::exact(Access::Write, Resource::Produce, name)
    } else if let Some(prefix) = text.strip_prefix("topic:") {
        Grant::new(Access::Write, Resource::Produce, prefix)
    } else {
        return Err("expected topic=NAME or topic:PREFIX, such as topic=orders");
    };
    Ok(GrantArgument { grants: vec![grant] })
}

impl GrantOptions {
    /// Iterates over the grants of each argument.
    pub fn grants_per_argument(&self) -> impl Iterator<Item = &[Grant]> {
        self.read.iter().chain(&self.write).chain(&self.produce).map(|argument| argument.grants.as_slice())
    }

    /// Returns the grants of all arguments.
    pub fn all_grants(&self) -> Vec<Grant> {
        self.grants_per_argument().flatten().cloned().collect()
    }

    /// Warns of each argument that matches nothing or everything.
    pub fn warn_of_mistakes(&self) {
        for mistake in self.grants_per_argument().filter_map(describe_likely_mistake) {
            eprintln!("note: {mistake}");
        }
    }
}

/// Returns a note if the grants of one argument probably do not match what the user means.
fn describe_likely_mistake(grants: &[Grant]) -> Option<String> {
    // These grants differ only in their resource. `pattern` is a prefix, or a whole name if `is_exact`.
    let Grant { resource, prefix: pattern, is_exact, .. } = grants.first()?;
    // The note repeats the argument as the user has written it.
    let is_for_all_kinds = grants.len() > 1;
    let kind = if is_for_all_kinds {
        "all".to_owned()
    } else if *resource == Resource::Produce {
        Resource::Topic.to_string()
    } else {
        resource.to_string()
    };
    let separator = if *is_exact { '=' } else { ':' };
    let applies_to_topics =
        grants.iter().any(|grant| matches!(grant.resource, Resource::Topic | Resource::Produce));
    let is_valid_in_topic = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let problem = if pattern.is_empty() && *is_exact {
        "matches only the empty name; is a variable unset?"
    } else if pattern.is_empty() {
        "matches everything, because its prefix is empty"
    } else if looks_like_list(pattern) {
        "is a single grant, and probably matches nothing; repeat the option for each grant"
    } else if pattern.contains('*') {
        "probably matches nothing: `*` is an ordinary character, and a prefix needs no wildcard"
    } else if pattern.trim() != pattern || pattern.contains(is_invisible) {
        "has white space at an end or an invisible character, and probably matches nothing"
    } else if has_stray_syntax(pattern) {
        "has a stray quote, separator or variable, and probably matches nothing"
    } else if applies_to_topics && !pattern.bytes().all(is_valid_in_topic) {
        "can match no topic, because their names have only letters, digits, '.', '_' and '-'"
    } else if *is_exact && pattern.ends_with('/') {
        "matches only this very name; write `:` instead of `=` for a prefix"
    } else {
        return None;
    };
    Some(format!("{kind}{separator}{pattern:?} {problem}"))
}

/// Returns whether the text after `KIND:` seems to list further grants, as in `key:a,b` or `key:a key:b`.
fn looks_like_list(pattern: &str) -> bool {
    let is_grant = |word: &str| parse_argument(Access::Read, word).is_ok();
    let mut further_words = pattern.split(' ').skip(1);
    pattern.contains(',') || further_words.any(is_grant)
}

/// Returns whether a pattern begins with a quote or a separator, or has a shell variable that was not expanded.
fn has_stray_syntax(pattern: &str) -> bool {
    let is_quote = |character: char| "\"'“”‘’".contains(character);
    pattern.starts_with(is_quote) || pattern.starts_with(['$', '=', ':']) || pattern.contains("${")
}

fn is_invisible(character: char) -> bool {
    const BYTE_ORDER_MARK: char = '\u{feff}';
    const ZERO_WIDTH_SPACE: char = '\u{200b}';
    character.is_control() || character == BYTE_ORDER_MARK || character == ZERO_WIDTH_SPACE
}

/// Describes a list of grants. `None` stands for unrestricted access.
pub fn describe_grants(grants: Option<&[Grant]>) -> String {
    match grants {
        None => "full access".to_owned(),
        Some([]) => "nothing".to_owned(),
        Some(grants) => grants.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_that_matches_nothing_or_everything_gets_a_note() {
        let has_note =
            |text| describe_likely_mistake(&parse_argument(Access::Write, text).unwrap().grants).is_some();
        for text in [
            "key:",
            "key=",
            "all:a/",
            "topic:a,b",
            "key: a",
            "key:a\r",
            "key:a*",
            "key:'a'",
            "key=a/",
            "key:a key:b",
            "key:a/${X}",
            "key==a",
        ] {
            assert!(has_note(text), "{text}");
        }
        for text in ["key:shop/", "all:a-", "topic=orders", "key:a=b", "key=a:b", "lock:nightly job"] {
            assert!(!has_note(text), "{text}");
        }
        assert!(
            describe_likely_mistake(&parse_produce("topic=a/b").unwrap().grants)
                .unwrap()
                .starts_with("topic=\"a/b\" can match no")
        );
    }
}
