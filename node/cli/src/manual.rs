//! The manual pages: one for each command.

use std::path::Path;

use clap::Command;
use clap_mangen::Man;

/// Writes the pages of `program` and of all its commands into `directory`.
pub fn write(program: Command, directory: &Path) -> std::io::Result<()> {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    let mut commands = vec![program];
    while let Some(mut command) = commands.pop() {
        commands.extend(command.get_subcommands().filter(|it| !it.is_hide_set()).cloned());
        let (usage, manual, mut page) = (command.render_usage().to_string(), Man::new(command), Vec::new());
        manual.render(&mut page)?;
        std::fs::write(directory.join(manual.get_filename()), with_synopsis(&String::from_utf8_lossy(&page), &usage))?;
    }
    Ok(())
}

/// Replaces the library's synopsis, which lists options without their values, by that of `--help`.
fn with_synopsis(page: &str, usage: &str) -> String {
    let sections = page.split_once(".SH SYNOPSIS\n").and_then(|(head, rest)| Some((head, rest.split_once(".SH ")?.1)));
    let Some((head, rest)) = sections else { return page.to_owned() };
    let forms: Vec<String> =
        usage.trim_start_matches("Usage:").lines().map(|it| it.trim().replace('-', "\\-")).collect();
    format!("{head}.SH SYNOPSIS\n{}\n.SH {rest}", forms.join("\n.br\n"))
}
