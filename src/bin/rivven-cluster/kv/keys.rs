//! The arguments that select one key, or all keys with a prefix.
//!
//! The documented form is `--prefix P`. Users of etcdctl write `P --prefix`, so a `--prefix` without a value makes the key
//! a prefix. A `--prefix` with neither a value nor a key, as an unset shell variable leaves it, is an error: it never
//! selects all keys.

use std::ffi::{OsStr, OsString};

use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches, Id};
use rivven_cluster::kv::Range;

use super::format::to_bytes;

/// The keys that a command works on.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Keys {
    One(OsString),
    Prefix(OsString),
}

// The arguments as clap parses them. This is no doc comment, because clap would use that as the help of the command.
#[derive(Args)]
struct RawKeys {
    /// The key.
    key: Option<OsString>,
    // `None` without `--prefix`, and `Some(None)` for `--prefix` without a value.
    /// Select all keys that start with this prefix.
    #[arg(long)]
    prefix: Option<Option<OsString>>,
}

impl Keys {
    pub(super) fn key_or_prefix(&self) -> &OsStr {
        let (Keys::One(text) | Keys::Prefix(text)) = self;
        text
    }

    pub(super) fn range(&self) -> Range {
        match self {
            Keys::One(key) => Range::key(to_bytes(key)),
            Keys::Prefix(_) => self.prefix_range(),
        }
    }

    /// Returns the range of all keys that start with the argument, even without `--prefix`, as `kv list` needs it.
    pub(super) fn prefix_range(&self) -> Range {
        crate::values::warn_of_wildcards(self.key_or_prefix());
        Range::prefix(to_bytes(self.key_or_prefix()))
    }
}

impl FromArgMatches for Keys {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Keys, clap::Error> {
        let RawKeys { key, prefix } = RawKeys::from_arg_matches(matches)?;
        let missing_argument = |message| clap::Error::raw(ErrorKind::MissingRequiredArgument, message);
        match (key, prefix) {
            (Some(key), None) => Ok(Keys::One(key)),
            // `--prefix P`
            (None, Some(Some(prefix))) => Ok(Keys::Prefix(prefix)),
            // `P --prefix`
            (Some(key), Some(None)) => Ok(Keys::Prefix(key)),
            (None, None) => Err(missing_argument("name a key, or use `--prefix <PREFIX>`\n")),
            (None, Some(None)) => {
                Err(missing_argument("`--prefix` needs a value; `--prefix ''` selects all keys\n"))
            }
            (Some(_), Some(Some(_))) => Err(clap::Error::raw(
                ErrorKind::ArgumentConflict,
                "name either a key or `--prefix <PREFIX>`, not both\n",
            )),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Keys::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Keys {
    fn group_id() -> Option<Id> {
        RawKeys::group_id()
    }

    fn augment_args(command: Command) -> Command {
        RawKeys::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        RawKeys::augment_args_for_update(command)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::kv::Action;

    /// Returns the keys that a command line selects, or its exit code.
    fn selected(command: &str, arguments: &[&str]) -> Result<Option<Keys>, i32> {
        let line = [&["rivven-cluster", "kv", command], arguments].concat();
        let parsed = crate::Arguments::try_parse_from(line).map_err(|error| error.exit_code())?;
        let crate::Command::Kv(options) = parsed.command else { panic!("another command") };
        Ok(match options.action {
            Action::Get { keys, .. } | Action::Delete { keys, .. } | Action::Watch { keys, .. } => Some(keys),
            Action::List { keys, .. } => keys,
            Action::Put { .. } | Action::Txn { .. } => None,
        })
    }

    #[test]
    fn every_command_accepts_every_spelling_of_a_prefix() {
        for command in ["get", "list", "watch", "delete"] {
            for (arguments, prefix) in [
                (&["--prefix", "a/"][..], "a/"),
                (&["--prefix=a/"], "a/"),
                (&["a/", "--prefix"], "a/"),
                (&["a/", "--prefix", "--json"], "a/"),
                (&["--prefix", "--json", "a/"], "a/"),
                (&["--prefix", "--", "-a"], "-a"),
                (&["--prefix", ""], ""),
                (&["", "--prefix"], ""),
            ] {
                let expected = Ok(Some(Keys::Prefix(prefix.into())));
                assert_eq!(selected(command, arguments), expected, "{command} {arguments:?}");
            }
            assert_eq!(selected(command, &[""]), Ok(Some(Keys::One("".into()))), "{command}");
        }
    }

    #[test]
    fn missing_or_second_prefix_is_invalid() {
        for command in ["get", "list", "watch", "delete"] {
            for arguments in
                [&["--prefix"][..], &["--prefix", "--json"], &["a", "--prefix", ""], &["--prefix", "a", "b"]]
            {
                assert_eq!(selected(command, arguments), Err(2), "{command} {arguments:?}");
            }
            assert_eq!(selected(command, &[]), if command == "list" { Ok(None) } else { Err(2) });
        }
    }
}
