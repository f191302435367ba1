//! The binary `meridian`: arguments in, exit code out.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// jemalloc's settings, as a C string. It returns freed pages after one second instead of ten, because otherwise a node
/// whose clients come and go takes a fifth more memory. `MALLOC_CONF` overrides them.
#[expect(unsafe_code, reason = "jemalloc declares this symbol as a weak `const char *`")]
#[unsafe(export_name = "malloc_conf")]
static ALLOCATOR_SETTINGS: &[u8; 20] = b"dirty_decay_ms:1000\0";

/// See `build.rs`.
static CONSOLE: meridian_rest::ConsoleFiles = include!(concat!(env!("OUT_DIR"), "/console.rs"));

fn main() -> std::process::ExitCode {
    meridian_rest::install_console(CONSOLE);
    meridian_cli::main(std::env::args_os().collect())
}
