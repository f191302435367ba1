//! The program `meridian-chaos`. `make chaos` and `make chaos-processes` run it.

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() -> std::process::ExitCode {
    meridian_chaos_suite::main()
}
