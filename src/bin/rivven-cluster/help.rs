//! Groups the commands under headings in the top-level help, which clap prints as one flat list.

use std::fmt::Write as _;

use clap::Command;

/// Headings and their commands, the most common first. The summaries come from the commands themselves.
const GROUPS: &[(&str, &[&str])] = &[
    ("Getting started", &["demo", "init", "join", "run", "status", "health"]),
    ("Keys and locks", &["kv", "lock", "elect"]),
    ("Topics and records", &["topic", "produce", "consume", "group"]),
    (
        "Cluster administration",
        &["member", "token", "certs", "access", "session", "transfer", "leave", "node", "plan", "snapshot"],
    ),
    (
        "Offline tools and recovery",
        &["inspect", "verify", "backup", "restore", "recover", "resume", "salvage"],
    ),
    ("Diagnostics", &["check", "explain", "monitoring", "record", "bench"]),
    ("Other", &["completions", "help"]),
];

/// Returns `root` with a help template that lists its commands by group.
pub fn with_grouped_commands(root: Command) -> Command {
    // The `help` command exists only after `build`. `root` itself stays unbuilt, because clap must derive the usage lines
    // of the subcommands when it parses the arguments.
    let mut built_root = root.clone();
    built_root.build();
    let header_style = root.get_styles().get_header();
    let literal_style = root.get_styles().get_literal();
    let all_names = GROUPS.iter().flat_map(|(_, names)| *names);
    let name_width = all_names.map(|name| name.len()).max().unwrap_or(0);
    // `{style}` turns a style on, and `{style:#}` resets it. The placeholders that stay in the template are clap's.
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header_style}{heading}:{header_style:#}");
        for command in names.iter().filter_map(|name| built_root.find_subcommand(name)) {
            let name = command.get_name();
            let summary = summary(command);
            let _ = writeln!(template, "  {literal_style}{name:<name_width$}{literal_style:#}  {summary}");
        }
    }
    let _ = write!(template, "\n{header_style}Options:{header_style:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

fn summary(command: &Command) -> String {
    let mut summary = command.get_about().map(ToString::to_string).unwrap_or_default();
    for alias in command.get_visible_aliases() {
        let _ = write!(summary, " [alias: {alias}]");
    }
    summary
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;
    use clap::error::ErrorKind;

    use super::*;
    use crate::Arguments;

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        let mut root = Arguments::command();
        root.build();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        let mut visible: Vec<&str> = visible.map(Command::get_name).collect();
        let mut listed: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        visible.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, visible);
    }

    fn help(arguments: &[&str]) -> String {
        let line = ["rivven-cluster"].iter().chain(arguments);
        let shown = with_grouped_commands(Arguments::command()).try_get_matches_from(line).unwrap_err();
        assert_eq!(shown.kind(), ErrorKind::DisplayHelp);
        shown.to_string()
    }

    #[test]
    fn every_form_of_the_top_level_help_is_grouped() {
        for form in ["-h", "--help", "help"] {
            let help = help(&[form]);
            assert!(help.contains("\nKeys and locks:\n  kv           Read, write"), "{form}: {help}");
        }
    }

    /// A doc comment on a variant of the command enum would silently replace that of its options.
    #[test]
    fn long_help_of_a_command_includes_the_documentation_of_its_options() {
        let help = help(&["run", "--help"]);
        assert!(help.contains("Usage: rivven-cluster run") && help.contains("Exit codes"), "{help}");
    }
}
