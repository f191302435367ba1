//! The binary `meridian`: arguments in, exit code out.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// See `build.rs`.
static CONSOLE: meridian_rest::ConsoleFiles = include!(concat!(env!("OUT_DIR"), "/console.rs"));

fn main() -> std::process::ExitCode {
    meridian_rest::install_console(CONSOLE);
    meridian_cli::main(std::env::args_os().collect())
}
