//! The first page of the help: the commands by task, each with one line.

/// A heading, and the names and summaries of its commands.
type Task = (&'static str, &'static [(&'static str, &'static str)]);

const TASKS: [Task; 8] = [
    (
        "Start",
        &[
            ("server", "Run one node from a directory"),
            ("dev", "Run three datacenters in one process, to try them"),
            ("init", "Write the configuration of a cluster"),
            ("node", "Run, check, list, add, replace and remove nodes"),
            ("plan", "Show the disks that each way of storing data needs"),
        ],
    ),
    (
        "Watch",
        &[
            ("status", "Show what is wrong, and what to do"),
            ("replication", "Show how far datacenters are behind, and wait for them"),
            ("ready", "Check whether a node serves"),
            ("health", "Mute health checks, and list their changes"),
            ("jobs", "List restores, imports, backups and other jobs"),
            ("workers", "List the background workers of a node"),
        ],
    ),
    (
        "Keep data",
        &[
            ("bucket", "Create, configure, fork and restore buckets"),
            ("snapshot", "Keep states of a bucket"),
            ("backup", "Keep copies of buckets in another store"),
            ("import", "Bring buckets and users from another store"),
            ("class", "Choose where and how objects are stored"),
            ("remote", "Register buckets of S3, Google Cloud Storage or Azure"),
        ],
    ),
    (
        "Control access",
        &[
            ("user", "Manage users, their keys and their policies"),
            ("group", "Manage groups of users"),
            ("sso", "Trust OpenID Connect providers"),
            ("kms", "Manage the keys that encrypt objects"),
            ("secrets", "Replace the keys and certificates that nodes share"),
            ("tls", "Issue the certificates of the ports for clients"),
        ],
    ),
    (
        "Maintain",
        &[
            ("dc", "List, add, remove and forget datacenters"),
            ("disk", "List, add, drain and remove data disks"),
            ("volume", "Show, verify and compact volumes"),
            ("repair", "Show, pause and continue the repair of copies"),
            ("drill", "Cut a datacenter off for a while, and report the effect"),
            ("bench", "Measure the speed of a cluster"),
        ],
    ),
    (
        "Use files and disks",
        &[
            ("mount", "Mount a bucket as a directory"),
            ("nfs", "Export a bucket by NFS"),
            ("vdisk", "Create, attach, snapshot and fail over virtual disks"),
        ],
    ),
    (
        "Serve Kubernetes and OpenStack",
        &[
            ("operator", "Turn resources into buckets, keys and Secrets"),
            ("updater", "Replace outdated pods when their nodes can be stopped"),
            ("csi", "Offer virtual disks and buckets as volumes"),
            ("agent", "Attach disks and mount buckets on this host"),
        ],
    ),
    (
        "Get help",
        &[
            ("help", "Explain a command, as COMMAND --help does"),
            ("manual", "Write the manual pages"),
            ("completion", "Print a completion script for a shell"),
        ],
    ),
];

/// clap can group options, but not commands.
pub(super) fn help_template() -> String {
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, commands) in TASKS {
        text += &format!("\n{heading}:\n");
        text.extend(commands.iter().map(|(name, summary)| format!("  {name:<12} {summary}\n")));
    }
    text + &format!("\n{}:\n{{options}}", super::EVERYWHERE)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::arguments::Cli;

    #[test]
    fn every_command_has_one_short_line() {
        let mut cli = Cli::command();
        cli.build();
        let mut commands: Vec<&str> = cli.get_subcommands().map(clap::Command::get_name).collect();
        let mut listed: Vec<&str> = TASKS.iter().flat_map(|(_, commands)| *commands).map(|(name, _)| *name).collect();
        commands.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, commands);
        assert!(help_template().lines().all(|line| line.len() <= 80));
    }
}
