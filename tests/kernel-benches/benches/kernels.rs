//! Measures the time of each kernel (a CPU-bound routine on a hot path). Run it with `make bench-kernels`.

#[path = "../../../node/objects/object/kernels/mod.rs"]
mod kernels;

use std::time::Duration;

use criterion::{Criterion, criterion_group, criterion_main};

fn all(criterion: &mut Criterion) {
    for (name, prepare) in kernels::KERNELS {
        let mut run = prepare();
        criterion.bench_function(name, |bencher| bencher.iter(&mut run));
    }
}

criterion_group! {
    name = benches;
    config = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(3));
    targets = all
}
criterion_main!(benches);
