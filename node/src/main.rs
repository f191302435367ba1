//! The binary `meridian`: arguments in, exit code out.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    meridian_cli::main(std::env::args_os().collect())
}
