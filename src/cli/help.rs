//! Lists the subcommands in `raftmap --help` in titled groups.
//!
//! clap has headings for flags, but only one for all subcommands. This module lets clap render its list, so that the
//! alignment, wrapping and colours are the usual ones, and puts a title before the first subcommand of each group. No
//! subcommand is hidden, so man pages, completions and suggestions have them all.

/// Subcommands that the help lists under one title.
pub(super) struct CommandGroup {
    title: &'static str,
    pub(super) names: &'static [&'static str],
}

/// Every subcommand, in the order in which a newcomer needs them. clap always lists its own `help` last.
pub(super) const COMMAND_GROUPS: &[CommandGroup] = &[
    CommandGroup { title: "Get started", names: &["demo", "serve", "status"] },
    CommandGroup {
        title: "Read and write keys",
        names: &["get", "put", "delete", "scan", "watch", "append", "add", "cas", "touch", "transact"],
    },
    CommandGroup { title: "Coordinate programs", names: &["lock", "mapreduce"] },
    CommandGroup { title: "Copy and recover data", names: &["import", "export", "backup", "restore"] },
    CommandGroup { title: "Operate a cluster", names: &["cert", "init", "member", "quota", "log"] },
    CommandGroup { title: "Measure and test", names: &["bench", "torture", "check"] },
    CommandGroup { title: "Shell and help", names: &["completions", "man", "help"] },
];

/// Gives `command`, the definition of the whole command line, a help that lists its subcommands in groups.
pub(super) fn with_command_groups(command: clap::Command) -> clap::Command {
    let header = *command.get_styles().get_header();
    let command = command.mut_subcommands(in_group_order);
    let list = command.clone().help_template("{subcommands}").render_help();

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n");
    for (plain, styled) in list.to_string().lines().zip(list.ansi().to_string().lines()) {
        if let Some(title) = title_before(plain) {
            template += &format!("\n{header}{title}:{header:#}\n");
        }
        template += styled;
        template += "\n";
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");

    command.help_template(template)
}

/// Gives `subcommand` its place in clap's list, and on the man page.
fn in_group_order(subcommand: clap::Command) -> clap::Command {
    let names = COMMAND_GROUPS.iter().flat_map(|group| group.names);
    let place = names.take_while(|name| **name != subcommand.get_name()).count();
    subcommand.display_order(place)
}

/// Returns the title of the group that begins with `line` of clap's list, if one does.
fn title_before(line: &str) -> Option<&'static str> {
    // A wrapped description is indented further, and so yields an empty name.
    let name = line.strip_prefix("  ")?.split(' ').next()?;
    let group = COMMAND_GROUPS.iter().find(|group| group.names.first() == Some(&name))?;
    Some(group.title)
}
