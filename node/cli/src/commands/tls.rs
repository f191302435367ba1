//! `meridian tls issue`.

use std::process::ExitCode;

use anyhow::Result;
use meridian_server::setup::client_tls::{IssueOptions, IssueOutcome, Issued, issue, section_text};

use crate::arguments::ConnectionArgs;
use crate::arguments::tls::TlsCommand;
use crate::client::cluster_directory;
use crate::output::show;

pub fn tls(connection: &ConnectionArgs, TlsCommand::Issue(args): TlsCommand) -> Result<ExitCode> {
    let directory = cluster_directory(args.dir.as_deref(), connection);
    let options = IssueOptions {
        names: args.names,
        removed_names: args.removed_names,
        public_address: args.public_address,
        dry_run: args.dry_run,
    };
    let all = issue(&directory, &options)?;
    show(connection, &all, || {
        let mut lines: Vec<String> = all.iter().map(line).collect();
        lines.push(String::new());
        match options.dry_run {
            true => lines.push("Nothing was changed.".to_owned()),
            false => {
                lines.extend(next_steps(&all));
                lines.push(format!("Clients must trust {}.", directory.join("ca/ca.pem").display()));
            }
        }
        lines.join("\n")
    })
}

fn line(issued: &Issued) -> String {
    match issued.outcome {
        IssueOutcome::Kept => format!("{}: keeps the certificate that you have installed", issued.node),
        _ => format!("{}: {}", issued.node, issued.names.join(", ")),
    }
}

fn next_steps(all: &[Issued]) -> Vec<String> {
    let steps = [
        (IssueOutcome::Renewed, "A node loads its new client-tls by itself; copy that to its machine:".to_owned()),
        (
            IssueOutcome::Enabled,
            "ready.json now has https addresses. Copy client-tls and node.toml to the machines of these nodes, and \
             restart them one at a time:"
                .to_owned(),
        ),
        (
            IssueOutcome::ConfiguredElsewhere,
            format!(
                "{}Copy client-tls to these nodes. Add the lines above to a node.toml without them, and restart:",
                section_text()
            ),
        ),
    ];
    let for_nodes = |(outcome, step): (IssueOutcome, String)| {
        let nodes: Vec<&str> = all.iter().filter(|it| it.outcome == outcome).map(|it| it.node.as_str()).collect();
        (!nodes.is_empty()).then(|| format!("{step} {}", nodes.join(", ")))
    };
    let mut lines: Vec<String> = steps.into_iter().filter_map(for_nodes).collect();
    let plain: Vec<&Issued> = all.iter().filter(|it| it.former_endpoint.starts_with("http:")).collect();
    if !plain.is_empty() {
        lines.push(
            "Until its restart, commands reach a node only with --endpoint. Before each restart, run:".to_owned(),
        );
    }
    let ask = |it: &Issued| format!("  meridian node can-stop {} --wait 1h --endpoint {}", it.node, it.former_endpoint);
    lines.extend(plain.into_iter().map(ask));
    lines
}
