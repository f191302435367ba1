//! Runs one kernel (a CPU-bound routine on a hot path) N times, for instruction counts (`.ci/callgrind.sh`) and
//! profiles.
//!
//! ```text
//! cargo run -p meridian-object --example kernels              lists the kernels
//! cargo run -p meridian-object --example kernels -- NAME N    runs one N times
//! ```

#[path = "../kernels/mod.rs"]
mod kernels;

/// The same allocator as in `meridian`. With the system allocator, instruction counts depend on the heap's start
/// address.
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() {
    let mut arguments = std::env::args().skip(1);
    let Some(name) = arguments.next() else {
        kernels::KERNELS.iter().for_each(|(name, _)| println!("{name}"));
        return;
    };
    let times: u64 = arguments.next().and_then(|times| times.parse().ok()).expect("a number of runs");
    let (_, prepare) = kernels::KERNELS.iter().find(|(known, _)| *known == name).expect("unknown kernel name");
    let mut run = prepare();
    (0..times).for_each(|_| run());
}
