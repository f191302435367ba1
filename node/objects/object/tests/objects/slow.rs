//! Tests that a slow client holds only a small part of the transfer memory (the buffers that all requests share). Other
//! clients must still get memory for their chunks (the pieces in which objects are stored), and slowly uploaded data
//! must be stored correctly.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::{StreamExt, stream};
use meridian_blobs::{BlobAddress, BlobBody, PutBlob};
use meridian_object::{ByteStream, PutRequest, RequestedEncryption, StreamError};
use meridian_types::limits::CHUNK_SIZE_MAX;
use tempfile::tempdir;

use crate::stack::{Settings, Stack, collect, get_request, pattern, put_request};

const DEADLINE: Duration = Duration::from_secs(30);
/// Enough transfer memory for three chunks of unencrypted objects. The uploads below need far more.
const BUDGET: usize = 3 * (CHUNK_SIZE_MAX + (1 << 20));
const UPLOADS: usize = 12;

async fn until(what: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < DEADLINE, "{what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn send(to: &UnboundedSender<Result<Bytes, StreamError>>, data: &[u8]) {
    for piece in data.chunks(10_000) {
        to.unbounded_send(Ok(Bytes::copy_from_slice(piece))).unwrap();
    }
}

fn blob_request(address: BlobAddress, body: ByteStream, length: Option<u64>) -> PutBlob {
    PutBlob {
        address,
        name: String::new(),
        content_type: String::new(),
        modified_unix_ms: None,
        ttl_ms: None,
        body,
        length,
        size_max: None,
        content_md5: None,
        sha256: None,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_uploads_leave_memory_to_others_and_are_stored_completely() {
    let directory = tempdir().unwrap();
    let settings = Settings { chunk_budget_bytes: BUDGET, ..Settings::default() };
    let stack = Stack::start_with(directory.path(), settings, 1).await;
    let bucket = stack.bucket("slow").await;
    let free = stack.objects.transfer_memory_free_bytes();
    let data = pattern(CHUNK_SIZE_MAX + 300_000, 1);
    let (begun, rest) = data.split_at(CHUNK_SIZE_MAX - 500_000);
    let blob = BlobAddress { first: stack.blobs.assign_blobs(1, None, None).await.unwrap().first, delta: 0 };
    let mut uploads = Vec::new();
    for number in 0..UPLOADS {
        let ((sender, body), blobs) = (unbounded(), stack.blobs.clone());
        let (objects, body, length) = (stack.objects.clone(), body.boxed(), Some(data.len() as u64));
        let put = PutRequest { body, length, ..put_request(&bucket, &format!("slow-{number}"), b"") };
        let upload = tokio::spawn(async move {
            let stored = match number {
                0 => {
                    blobs.put_blob(blob_request(blob, put.body, length)).await.map_err(|error| error.to_string())?.size
                }
                _ => {
                    let requested =
                        if number % 2 == 0 { RequestedEncryption::Managed } else { RequestedEncryption::BucketDefault };
                    objects.put_with_key(put, requested).await.map_err(|error| error.to_string())?.size
                }
            };
            Ok::<_, String>(stored)
        });
        send(&sender, begun);
        uploads.push((sender, upload));
    }
    // Each slow client has sent most of a chunk. Half of the transfer memory must stay free for other clients. Chunks
    // for which there is no memory are spooled to disk.
    for number in 0..3 {
        let other = pattern(2 * CHUNK_SIZE_MAX, number);
        let put = tokio::time::timeout(DEADLINE, stack.put(&bucket, "other", &other)).await;
        put.expect("a request waited for the slow clients").unwrap();
        assert!(stack.get(&bucket, "other").await.unwrap() == other);
    }
    until("slow uploads hold too much memory", || {
        stack.objects.transfer_memory_free_bytes() + BUDGET / 2 + UPLOADS * (128 << 10) >= free
    })
    .await;
    for (sender, _) in &uploads {
        send(sender, rest);
    }
    for (sender, upload) in uploads {
        drop(sender);
        assert_eq!(upload.await.unwrap().unwrap(), data.len() as u64);
    }
    for number in 1..UPLOADS {
        assert!(stack.get(&bucket, &format!("slow-{number}")).await.unwrap() == data, "{number}");
    }
    let opened = stack.blobs.open_blob(blob).await.unwrap();
    let BlobBody::Stream(read) = opened.body(0..data.len() as u64).await.unwrap() else { panic!("not streamed") };
    assert!(collect(read).await.unwrap() == data);
    until("memory is not given back", || stack.objects.transfer_memory_free_bytes() == free).await;
    stack.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_readers_leave_memory_to_others() {
    let directory = tempdir().unwrap();
    let settings = Settings { chunk_budget_bytes: BUDGET, ..Settings::default() };
    let stack = Stack::start_with(directory.path(), settings, 1).await;
    let bucket = stack.bucket("slow").await;
    let film = pattern(3 * CHUNK_SIZE_MAX, 2);
    let free = stack.objects.transfer_memory_free_bytes();
    stack.put(&bucket, "film", &film).await.unwrap();
    until("a write did not release its memory", || stack.objects.transfer_memory_free_bytes() == free).await;
    // Each reader reads quickly at first, so that some readers get large pieces. Then the reader stops reading.
    let mut readers = Vec::new();
    for _ in 0..50 {
        let mut body = stack.objects.get(get_request(&bucket, "film")).await.unwrap().body;
        let (mut size, mut last) = (0, Bytes::new());
        while size < 2 << 20 {
            last = body.next().await.unwrap().unwrap();
            size += last.len();
        }
        readers.push((size, last, body));
    }
    assert!(stack.objects.transfer_memory_free_bytes() < free, "the pieces that readers hold are not counted");
    let other = pattern(2 * CHUNK_SIZE_MAX, 3);
    stack.put(&bucket, "other", &other).await.unwrap();
    assert!(stack.get(&bucket, "other").await.unwrap() == other);
    for (size, last, body) in readers {
        let rest = collect(stream::iter([Ok(last.clone())]).chain(body).boxed()).await.unwrap();
        assert!(rest == film[size - last.len()..]);
    }
    until("memory is not given back", || stack.objects.transfer_memory_free_bytes() == free).await;
    stack.stop().await;
}
