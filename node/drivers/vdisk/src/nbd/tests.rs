//! Tests with the requests that real clients do not send. Those clients run in tests/clients/test_vdisks.py.

use tokio::io::DuplexStream;

use super::*;
use crate::engine::testing::MemoryStore;
use crate::engine::{DiskConfig, Tuning};

const SIZE: u64 = 64 << 20;

async fn export(is_read_only: bool) -> Export {
    let store = Arc::new(MemoryStore::default().attach());
    let config = DiskConfig { size: SIZE, is_compressed: false, memory_bytes: 32 << 20, tuning: Tuning::default() };
    let disk = Disk::open(store.clone(), config).await.unwrap();
    disk.take_over(store, 1).await.unwrap();
    Export::new(disk, "boot", is_read_only, 4 * COST_MIN)
}

async fn greeted(export: &Export) -> DuplexStream {
    let ((mut client, server), export) = (tokio::io::duplex(4096), export.clone());
    tokio::spawn(async move { export.serve(server).await });
    client.read_exact(&mut [0; 18]).await.unwrap();
    client.write_u32(3).await.unwrap();
    client
}

async fn connected(export: &Export) -> DuplexStream {
    let mut client = greeted(export).await;
    client.write_all(b"IHAVEOPT\0\0\0\x01\0\0\0\x04boot").await.unwrap();
    assert_eq!((client.read_u64().await.unwrap(), client.read_u16().await.unwrap()), (SIZE, export.flags()));
    client
}

fn request(command: u16, offset: u64, length: u32) -> Vec<u8> {
    let start = [REQUEST_MAGIC, command.into(), 0, 7].map(u32::to_be_bytes).concat();
    [&start[..], &offset.to_be_bytes(), &length.to_be_bytes()].concat()
}

async fn error_of(client: &mut DuplexStream, command: u16, offset: u64, length: u32) -> u32 {
    let payload = vec![1; if command == WRITE { length as usize } else { 0 }];
    client.write_all(&[request(command, offset, length), payload].concat()).await.unwrap();
    assert_eq!(client.read_u32().await.unwrap(), SIMPLE_MAGIC);
    let error = client.read_u32().await.unwrap();
    assert_eq!(client.read_u64().await.unwrap(), 7);
    error
}

#[tokio::test]
async fn refused_requests_leave_the_connection_usable() {
    let export = export(false).await;
    let mut client = connected(&export).await;
    for (command, offset, length, error) in [
        (WRITE, SIZE - 1, 2, ENOSPC),
        (READ, u64::MAX, 2, EINVAL),
        (READ, 0, PAYLOAD_SIZE_MAX + 1, EINVAL),
        (BLOCK_STATUS, 0, 512, EINVAL),
        (99, 0, 0, EINVAL),
        (WRITE, 1, 5 * COST_MIN, 0),
        (READ, 0, 2, 0),
    ] {
        assert_eq!(error_of(&mut client, command, offset, length).await, error, "command {command}");
    }
    assert_eq!(client.read_u16().await.unwrap(), 1);
    export.disk.fence();
    assert_eq!(error_of(&mut client, WRITE, 0, 1).await, EIO);
    client.write_all(&request(WRITE, 0, u32::MAX)).await.unwrap();
    assert!(client.read_u8().await.is_err());
}

#[tokio::test]
async fn a_read_only_export_refuses_every_change() {
    let mut client = connected(&export(true).await).await;
    for command in [WRITE, TRIM, WRITE_ZEROES] {
        assert_eq!(error_of(&mut client, command, 0, 512).await, EPERM);
    }
}

#[tokio::test]
async fn pipelined_writes_keep_their_order_and_finish_before_a_disconnect() {
    let export = export(false).await;
    let mut client = connected(&export).await;
    let writes: Vec<u8> = (1..=50).flat_map(|byte| [request(WRITE, 0, 1), vec![byte]].concat()).collect();
    client.write_all(&[writes, request(DISCONNECT, 0, 0)].concat()).await.unwrap();
    assert_eq!(client.read_to_end(&mut Vec::new()).await.unwrap(), 50 * 16);
    assert_eq!(export.disk.read(0, 1).await.unwrap()[..], [50]);
}

#[tokio::test(start_paused = true)]
async fn a_client_that_reads_no_replies_is_stopped_and_then_dropped() {
    let export = export(false).await;
    let mut client = connected(&export).await;
    assert!(client.write_all(&request(READ, 0, 4096).repeat(5000)).await.is_err());
    assert_eq!(error_of(&mut connected(&export).await, WRITE, 0, 4 * COST_MIN).await, 0);
}

#[tokio::test]
async fn malformed_options_are_refused() {
    let mut client = greeted(&export(false).await).await;
    let cases: [(u32, &[u8], u8); 5] = [
        (5, b"", 1),
        (7, b"\xff\xff\xff\xff", 3),
        (7, b"\0\0\0\x01x\0\0", 6),
        (9, b"\0\0\0\0\xff\xff\xff\xff", 3),
        (10, &[0; 8], 3),
    ];
    for (option, data, error) in cases {
        let (head, mut reply) = ([option, data.len() as u32].map(u32::to_be_bytes).concat(), [0; 20]);
        client.write_all(&[b"IHAVEOPT", &head[..], data].concat()).await.unwrap();
        client.read_exact(&mut reply).await.unwrap();
        assert_eq!(reply[12..16], [0x80, 0, 0, error], "option {option}");
    }
    client.write_all(b"IHAVEOPT\0\0\0\x07\xff\xff\xff\xff").await.unwrap();
    assert!(client.read_u8().await.is_err());
}
