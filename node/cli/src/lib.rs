//! The command line of `meridian`: a node, a development cluster, and the commands that operators use.
//!
//! The exit code is 0 on success. It is 1 if an operation failed or a status command reports a warning. It is 2 for
//! invalid input, an invalid configuration, or a timeout.

mod arguments;
mod bench;
mod client;
mod commands;
mod consumers;
mod directories;
mod manual;
mod output;
mod plan;
mod running;
mod signals;

pub use output::Printed;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, Parser};
use futures::future::LocalBoxFuture;
use meridian_admin_api::AdminError;
use meridian_server::{UsageError, config, identity, private_files};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::arguments::{Cli, Command, NodeArgs, ParkedCommand, ReplicationCommand, VolumeCommand, mount};
use crate::consumers::{csi, nfs, vdisk};

/// Runs the command that `words` name. The first word is the name of the program. This function sets up the whole
/// process, so call it once, before any thread starts.
pub fn main(words: Vec<OsString>) -> ExitCode {
    private_files::restrict_new_files();
    without_huge_pages();
    with_all_descriptors();
    let cli = Cli::parse_from(mount::words_of_helper(&words).unwrap_or(words));
    init_logging(matches!(cli.command, Command::Node(_)));
    if matches!(cli.command, Command::Node(NodeArgs { command: None, .. }) | Command::Dev(_) | Command::Server(_)) {
        meridian_workers::end_process_on_panic();
    }
    rustls::crypto::aws_lc_rs::default_provider().install_default().expect("the first provider of this process");
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if matches!(cli.command, Command::Vdisk(_)) {
        // The allocator keeps freed buffers for each thread, beyond the memory limit of the disk.
        builder.worker_threads(1);
    }
    let runtime = builder.enable_all().thread_name("meridian").build().expect("a tokio runtime");
    let code = runtime.block_on(run(cli)).unwrap_or_else(report);
    // A blocking thread that still uses a timer panics when the runtime shuts down. That must not change the exit code.
    drop(std::panic::take_hook());
    runtime.shutdown_timeout(std::time::Duration::from_secs(5));
    code
}

/// Runs a command inside the caller's process and runtime, for the operators of the chaos suite. The first word is the
/// name of the program. Dropping the future interrupts the command, like a kill.
pub fn run_captured(words: Vec<String>) -> LocalBoxFuture<'static, (ExitCode, Printed)> {
    Box::pin(output::capture(async move {
        match Cli::try_parse_from(words) {
            Ok(cli) => Box::pin(run(cli)).await.unwrap_or_else(report),
            Err(error) => report(UsageError(error.to_string()).into()),
        }
    }))
}

/// Disables transparent huge pages. With huge pages, each allocator arena occupies megabytes, even if it needs only a
/// few normal pages. A failure is ignored.
fn without_huge_pages() {
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Raises the limit of open files to the hard limit. Each connection needs a descriptor, and the usual soft limit is
/// only 1024.
fn with_all_descriptors() {
    let allowed = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: allowed.maximum, ..allowed });
}

/// Prints the error of a command, and returns its exit code.
fn report(error: anyhow::Error) -> ExitCode {
    output::remark(format!("error: {}", output::in_words(&error)));
    let bad_input = error.chain().any(|cause| {
        let is_refused = cause.downcast_ref().is_some_and(AdminError::is_bad_request);
        is_refused
            || cause.is::<config::ConfigError>()
            || cause.is::<identity::IdentityError>()
            || cause.is::<UsageError>()
    });
    ExitCode::from(if bad_input { 2 } else { 1 })
}

async fn run(cli: Cli) -> anyhow::Result<ExitCode> {
    match cli.command {
        Command::Server(args) => running::server(&args, &cli.connection).await,
        Command::Init(args) => commands::init(&args, cli.connection.json),
        Command::Node(NodeArgs { command: Some(command), .. }) => {
            commands::node_command(&cli.connection, &command).await
        }
        Command::Node(args) => running::node(&args).await,
        Command::Disk(command) => commands::disk(&cli.connection, command).await,
        Command::Dc(command) => commands::datacenter(&cli.connection, &command).await,
        Command::Repair(command) => commands::repair(&cli.connection, &command).await,
        Command::Volume(VolumeCommand::List) => commands::volumes(&cli.connection, None).await,
        Command::Volume(VolumeCommand::Show { volume }) => commands::volumes(&cli.connection, Some(volume)).await,
        Command::Volume(VolumeCommand::Verify(args)) => commands::verify(&cli.connection, &args, false).await,
        Command::Volume(VolumeCommand::DiscardDamaged(args)) => commands::verify(&cli.connection, &args, true).await,
        Command::Volume(VolumeCommand::Status) => commands::volume_status(&cli.connection).await,
        Command::Volume(VolumeCommand::Compact { no_wait }) => commands::compact(&cli.connection, !no_wait).await,
        Command::Dev(args) => running::dev(&args, cli.connection.ready_file.as_deref()).await,
        Command::Ready => commands::ready(&cli.connection).await,
        Command::Jobs { command } => commands::jobs(&cli.connection, command).await,
        Command::Workers { node } => commands::workers(&cli.connection, node.as_deref()).await,
        Command::Status { details } => commands::status(&cli.connection, details).await,
        Command::Health(command) => commands::health(&cli.connection, &command).await,
        Command::Replication(ReplicationCommand::Status { watch }) => {
            commands::replication_status(&cli.connection, watch).await
        }
        Command::Replication(ReplicationCommand::Wait(args)) => {
            commands::replication_wait(&cli.connection, &args).await
        }
        Command::Replication(ReplicationCommand::Verify(args)) => {
            commands::replication_verify(&cli.connection, &args).await
        }
        Command::Replication(ReplicationCommand::Backlog(args)) => {
            commands::replication_backlog(&cli.connection, &args).await
        }
        Command::Replication(ReplicationCommand::Explain { object }) => {
            commands::replication_explain(&cli.connection, &object).await
        }
        Command::Replication(ReplicationCommand::Conflicts(args)) => {
            commands::replication_conflicts(&cli.connection, &args).await
        }
        Command::Replication(ReplicationCommand::Restore { object, id }) => {
            commands::replication_restore(&cli.connection, &object, id).await
        }
        Command::Replication(ReplicationCommand::Parked { command: ParkedCommand::List }) => {
            commands::replication_parked(&cli.connection).await
        }
        Command::Replication(ReplicationCommand::Parked { command: ParkedCommand::Retry { from } }) => {
            commands::replication_retry(&cli.connection, from.as_deref()).await
        }
        Command::Drill(args) => commands::drill(&cli.connection, &args).await,
        Command::User(command) => commands::user(&cli.connection, command).await,
        Command::Group(command) => commands::group(&cli.connection, command).await,
        Command::Bucket(command) => commands::bucket(&cli.connection, command).await,
        Command::Snapshot(command) => commands::snapshot(&cli.connection, command).await,
        Command::Class(command) => commands::class(&cli.connection, command).await,
        Command::Remote(command) => commands::remote(&cli.connection, command).await,
        Command::Sso(command) => commands::sso(&cli.connection, command).await,
        Command::Kms(command) => commands::kms(&cli.connection, command).await,
        Command::Secrets(command) => commands::secrets(&cli.connection, command).await,
        Command::Tls(command) => commands::tls(&cli.connection, command),
        Command::Import(command) => commands::import(&cli.connection, command).await,
        Command::Backup(command) => commands::backup(&cli.connection, command).await,
        Command::Nfs(args) => nfs::nfs(&cli.connection, &args).await,
        Command::Mount(args) => commands::mount(&cli.connection, &args).await,
        Command::Vdisk(args) => vdisk::vdisk(&cli.connection, args).await,
        Command::Plan(args) => plan::plan(&args, cli.connection.json),
        #[cfg(feature = "operator")]
        Command::Operator(args) => consumers::operator::operator(&cli.connection, args).await,
        #[cfg(feature = "operator")]
        Command::Updater(args) => consumers::operator::updater(&cli.connection, args).await,
        #[cfg(not(feature = "operator"))]
        Command::Operator(_) | Command::Updater(_) => {
            let advice = "this program was built without the operator: use that of `make build` or `make release`";
            Err(UsageError(advice.to_owned()).into())
        }
        Command::Csi(args) => csi::csi(&cli.connection, &args).await,
        Command::Agent(args) => csi::agent(&cli.connection, &args).await,
        Command::Bench(args) => bench::bench(&cli.connection, &args).await,
        Command::Manual { dir } => {
            private_files::allow_reading_new_files();
            let written = std::fs::create_dir_all(&dir).and_then(|()| manual::write(Cli::command(), &dir));
            written.with_context(|| format!("write to {}", dir.display()))?;
            Ok(ExitCode::SUCCESS)
        }
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "meridian", &mut script);
            output::say(String::from_utf8_lossy(&script).trim_end())?;
            Ok(ExitCode::SUCCESS)
        }
    }
}

/// Sends structured logs to standard error. `meridian node` logs JSON, and all other commands log text. `MERIDIAN_LOG`
/// sets the levels.
fn init_logging(json: bool) {
    let filter = tracing_subscriber::EnvFilter::try_from_env("MERIDIAN_LOG")
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("warn,meridian=info,openraft=error,chitchat=error"))
        // s3s logs whole requests, including their secrets, so its logging is turned off at every level.
        .add_directive("s3s=off".parse().expect("a valid directive"))
        .add_directive(meridian_traces::FILTER_DIRECTIVE.parse().expect("a valid directive"));
    let colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let builder = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(colours);
    // The library would report a failed write with `eprintln`, which then panics and ends the node.
    let builder = builder.log_internal_errors(false);
    if json {
        builder.json().finish().with(meridian_traces::layer()).init();
    } else {
        builder.finish().with(meridian_traces::layer()).init();
    }
}
