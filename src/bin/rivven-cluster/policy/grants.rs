//! Reads and prints grants, and warns of those that are probably mistakes.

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

/// The grants of one argument, which differ only in their kind.
#[derive(Clone)]
struct GrantArgument(Vec<Grant>);

fn parse_argument(access: Access, text: &str) -> Result<GrantArgument, String> {
    let (kind, name) =
        text.split_once([':', '=']).ok_or("expected KIND:PREFIX or KIND=NAME, such as key:shop/")?;
    let mut grants = Grant::all(access, name);
    if kind != "all" {
        let resource: Resource =
            kind.parse().map_err(|error| format!("{error}; `all` stands for each of them"))?;
        grants.retain(|grant| grant.resource == resource);
    }
    for grant in &mut grants {
        grant.is_exact = text[kind.len()..].starts_with('=');
    }
    Ok(GrantArgument(grants))
}

fn parse_produce(text: &str) -> Result<GrantArgument, &'static str> {
    let grant = match (text.strip_prefix("topic="), text.strip_prefix("topic:")) {
        (Some(name), _) => Grant::exact(Access::Write, Resource::Produce, name),
        (None, Some(prefix)) => Grant::new(Access::Write, Resource::Produce, prefix),
        (None, None) => return Err("expected topic=NAME or topic:PREFIX, such as topic=orders"),
    };
    Ok(GrantArgument(vec![grant]))
}

impl GrantOptions {
    /// Iterates over the grants of each argument.
    pub fn per_argument(&self) -> impl Iterator<Item = &[Grant]> {
        self.read.iter().chain(&self.write).chain(&self.produce).map(|argument| &argument.0[..])
    }

    pub fn all(&self) -> Vec<Grant> {
        self.per_argument().flatten().cloned().collect()
    }

    /// Warns of each argument that matches nothing or everything.
    pub fn warn_of_mistakes(&self) {
        for mistake in self.per_argument().filter_map(describe_likely_mistake) {
            eprintln!("note: {mistake}");
        }
    }
}

fn describe_likely_mistake(grants: &[Grant]) -> Option<String> {
    let Grant { resource, prefix: name, is_exact, .. } = grants.first()?;
    let resource = if *resource == Resource::Produce { Resource::Topic } else { *resource };
    let kind = if grants.len() > 1 { "all".to_owned() } else { resource.to_string() };
    let applies_to_topics =
        grants.iter().any(|grant| matches!(grant.resource, Resource::Topic | Resource::Produce));
    let is_quote = |character: char| "\"'“”‘’".contains(character);
    let is_invisible = |character: char| character.is_control() || "\u{feff}\u{200b}".contains(character);
    let is_valid_in_topic = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_list =
        name.contains(',') || name.split(' ').skip(1).any(|word| parse_argument(Access::Read, word).is_ok());
    let problem = if name.is_empty() && *is_exact {
        "matches only the empty name; is a variable unset?"
    } else if name.is_empty() {
        "matches everything, because its prefix is empty"
    } else if is_list {
        "is a single grant, and probably matches nothing; repeat the option for each grant"
    } else if name.contains('*') {
        "probably matches nothing: `*` is an ordinary character, and a prefix needs no wildcard"
    } else if name.trim() != name || name.contains(is_invisible) {
        "has white space at an end or an invisible character, and probably matches nothing"
    } else if name.starts_with(is_quote) || name.starts_with(['$', '=', ':']) || name.contains("${") {
        "has a stray quote, separator or variable, and probably matches nothing"
    } else if applies_to_topics && !name.bytes().all(is_valid_in_topic) {
        "can match no topic, because their names have only letters, digits, '.', '_' and '-'"
    } else if *is_exact && name.ends_with('/') {
        "matches only this very name; write `:` instead of `=` for a prefix"
    } else {
        return None;
    };
    Some(format!("{kind}{}{name:?} {problem}", if *is_exact { '=' } else { ':' }))
}

/// Describes the grants of a caller, which has `None` if it is unrestricted.
pub fn describe_grants(grants: Option<&[Grant]>) -> String {
    match grants {
        None => "full access".to_owned(),
        Some([]) => "nothing".to_owned(),
        Some(grants) => Vec::from_iter(grants.iter().map(ToString::to_string)).join(", "),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grant_that_matches_nothing_or_everything_gets_a_note() {
        let has_note =
            |text| describe_likely_mistake(&parse_argument(Access::Write, text).unwrap().0).is_some();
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
            describe_likely_mistake(&parse_produce("topic=a/b").unwrap().0)
                .unwrap()
                .starts_with("topic=\"a/b\" can match no")
        );
    }
}
