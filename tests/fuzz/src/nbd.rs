//! Fuzz check for NBD. The first byte chooses whether the export is read-only. The rest is what a client sends on one
//! connection.

use std::sync::Arc;

use meridian_vdisk::testing::MemoryStore;
use meridian_vdisk::{Disk, DiskConfig, Export, Tuning};

const SIZE: usize = 1 << 16;

/// Checks that the connection ends with its input, that the disk stays readable, and that a read-only export changes
/// nothing.
pub fn check(input: &[u8]) {
    let Some((mode, sent)) = input.split_first() else { return };
    let is_read_only = mode % 2 == 1;
    super::in_virtual_time(async {
        let store = Arc::new(MemoryStore::default().attach());
        let (size, tuning) = (SIZE as u64, Tuning::default());
        let config = DiskConfig { size, is_compressed: false, memory_bytes: 32 << 20, tuning };
        let disk = Disk::open(store.clone(), config).await.unwrap();
        disk.take_over(store, 1).await.unwrap();
        disk.write(0, vec![7; 8192].into()).await.unwrap();
        let before = disk.read(0, SIZE).await.unwrap();
        let export = Export::new(disk.clone(), "boot", is_read_only, 1 << 17);
        let _ = export.serve(tokio::io::join(sent, tokio::io::sink())).await;
        let after = disk.read(0, SIZE).await.unwrap();
        assert!(!is_read_only || before == after, "a read-only export has changed its disk");
    });
}
