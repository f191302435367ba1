//! Fuzz check for NFS. The first byte chooses whether the export is read-only. The rest is a series of calls:
//!
//! ```text
//! procedure (1) | two file handles (half a byte each) | user (1) | length (1) | arguments
//! ```
//!
//! The fuzzer can't make up signed handles, so it chooses among those that the export has sent. The second handle
//! replaces `HHHH` in the arguments. Procedure 255 sends the arguments as a whole message.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use meridian_files::testing::{OWNER, Store};
use meridian_files::{FileTree, WriteBuffer};
use meridian_nfs::{Export, ExportConfig, ExportMode, Service};

const NFS: u32 = 100_003;
const MOUNT: u32 = 100_005;
/// The store fails after so many requests, so that a write at a large offset ends.
const REQUESTS_MAX: u32 = 2000;
/// Where the status is in a reply.
const STATUS_AT: usize = 24;

/// Checks that every call gets its reply, and that a read-only export changes nothing.
pub fn check(input: &[u8]) {
    let Some((mode, mut calls)) = input.split_first() else { return };
    let mode = if mode % 2 == 0 { ExportMode::Writable } else { ExportMode::ReadOnly };
    let store = Arc::new(Store::default());
    for key in ["a", "d/b", "d/e/c"] {
        store.store(key, Vec::new(), key.repeat(10).into());
    }
    let contents = || store.keys().into_iter().map(|key| (store.content(&key), store.metadata(&key), key)).collect();
    let before: Vec<_> = contents();
    super::in_virtual_time(async {
        let (tree, content) = (FileTree::new(store.client(), "b", "", OWNER), store.config(16, &WriteBuffer::new(64)));
        let config = ExportConfig { tree, content, mode, squashes_root: false, secret: vec![1] };
        let service = Service::new(Export::open(config).await.unwrap());
        let root = send(&service, &message(0, [MOUNT, 1], 0, b"\0\0\0\x01/\0\0\0")).await.unwrap();
        let (mut handles, mut xid) = (vec![handle_in(&root[STATUS_AT + 4..])], 0);
        *store.requests_left.lock() = Some(REQUESTS_MAX);
        while let Some((&[procedure, chosen, user, length], rest)) = calls.split_first_chunk() {
            let arguments;
            (arguments, calls) = rest.split_at(rest.len().min(length.into()));
            if procedure == u8::MAX {
                send(&service, arguments).await;
                continue;
            }
            let [first, second] = [chosen % 16, chosen / 16].map(|at| &handles[usize::from(at) % handles.len()]);
            let words = arguments.chunks(4).flat_map(|word| if word == b"HHHH" { &second[..] } else { word });
            let arguments: Vec<u8> = first.iter().chain(words).copied().collect();
            xid += 1;
            let uid = [0, OWNER.uid, 7][usize::from(user) % 3];
            let reply = send(&service, &message(xid, [NFS, procedure.into()], uid, &arguments)).await;
            let reply = reply.expect("a call has no reply");
            assert!(reply.starts_with(&xid.to_be_bytes()) && reply.len() % 4 == 0, "the reply is malformed");
            match (procedure, &reply[STATUS_AT..]) {
                // LOOKUP; CREATE, MKDIR, SYMLINK and MKNOD
                (3, [0, 0, 0, 0, rest @ ..]) | (8..=11, [0, 0, 0, 0, 0, 0, 0, 1, rest @ ..]) => {
                    handles.push(handle_in(rest));
                }
                _ => {}
            }
        }
        tokio::time::sleep(Duration::from_secs(60)).await; // written bytes are stored in the background
    });
    assert!(mode == ExportMode::Writable || before == contents(), "a read-only export has changed its bucket");
}

fn message(xid: u32, [program, procedure]: [u32; 2], uid: u32, arguments: &[u8]) -> Vec<u8> {
    let head = [xid, 0, 2, program, 3, procedure, 1, 20, 0, 0, uid, uid, 0, 0, 0];
    [&head.map(u32::to_be_bytes).concat(), arguments].concat()
}

async fn send(service: &Service, message: &[u8]) -> Option<Vec<u8>> {
    let (head, rest) = Box::pin(service.respond(Ipv4Addr::LOCALHOST.into(), message)).await?;
    Some([&head.0[..], &rest].concat())
}

/// The handle at the start of `bytes`, with its length and its padding.
fn handle_in(bytes: &[u8]) -> Vec<u8> {
    bytes[..4 + usize::from(bytes[3]).next_multiple_of(4)].to_vec()
}
