//! Sends RPC messages to an export of the store in memory. Time is virtual.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use meridian_files::testing::{OWNER, Store};
use meridian_files::{FileTree, WriteBuffer};
use nfs3_types::nfs3::nfsstat3::{
    NFS3ERR_ACCES, NFS3ERR_EXIST, NFS3ERR_FBIG, NFS3ERR_INVAL, NFS3ERR_JUKEBOX, NFS3ERR_NOENT, NFS3ERR_NOSPC,
    NFS3ERR_NOTEMPTY, NFS3ERR_PERM, NFS3ERR_ROFS, NFS3ERR_STALE,
};
use nfs3_types::nfs3::{self, Nfs3Option, fattr3, nfsstat3, sattr3, wcc_data};
use nfs3_types::xdr_codec::{Unpack, Void};
use tokio::time::sleep;

use crate::service::Service;
use crate::wire::Writer;
use crate::{Export, ExportConfig, ExportMode};

type Reply<T> = Result<T, nfsstat3>;
const LATER: Duration = Duration::from_secs(3);

/// A process with its client.
struct Gateway {
    store: Arc<Store>,
    service: Service,
    root: Vec<u8>,
    xid: u32,
    uid: u32,
}

fn of(handle: &[u8]) -> Writer {
    Writer::default().bytes(handle)
}

fn mode(bits: u32) -> sattr3 {
    sattr3 { mode: Nfs3Option::Some(bits), ..sattr3::default() }
}

/// Each object contains its key.
async fn exported(keys: &[&str]) -> (Gateway, Vec<u8>) {
    let store = Arc::new(Store::default());
    for key in keys {
        store.store(key, Vec::new(), key.as_bytes().to_vec().into());
    }
    let gateway = Gateway::start(&store, ExportMode::Writable).await;
    let root = gateway.root.clone();
    (gateway, root)
}

impl Gateway {
    async fn start(store: &Arc<Store>, mode: ExportMode) -> Self {
        let (tree, content) = (FileTree::new(store.client(), "b", "", OWNER), store.config(16, &WriteBuffer::new(32)));
        let export =
            Export::open(ExportConfig { tree, content, mode, squashes_root: true, secret: vec![1] }).await.unwrap();
        let root = export.key.encode(&crate::handle::Handle::root());
        Self { store: Arc::clone(store), service: Service::new(export), root, xid: 0, uid: OWNER.uid }
    }

    async fn restart(&mut self) {
        self.service = Self::start(&self.store, ExportMode::Writable).await.service;
    }

    fn fail_after(&self, requests: Option<u32>) {
        *self.store.requests_left.lock() = requests;
    }

    fn message(&mut self, procedure: u32, arguments: &Writer) -> Vec<u8> {
        self.xid += 1;
        let head = [self.xid, 0, 2, nfs3::PROGRAM, 3, procedure, 1, 20, 0, 0, self.uid, self.uid, 0, 0, 0];
        [&Writer::default().words(&head).0[..], &arguments.0].concat()
    }

    async fn call<T: Unpack>(&mut self, procedure: u32, arguments: Writer) -> Reply<T> {
        let message = self.message(procedure, &arguments);
        let (head, rest) = Box::pin(self.service.respond(Ipv4Addr::LOCALHOST.into(), &message)).await.unwrap();
        match nfsstat3::unpack(&mut &head.0[24..]).unwrap().0 {
            nfsstat3::NFS3_OK => Ok(T::unpack(&mut &rest[..]).unwrap().0),
            status => Err(status),
        }
    }

    async fn find(&mut self, path: &str) -> Reply<Vec<u8>> {
        let mut handle = self.root.clone();
        for name in path.split('/') {
            handle = self.call::<nfs3::LOOKUP3resok>(3, of(&handle).bytes(name.as_bytes())).await?.object.data.to_vec();
        }
        Ok(handle)
    }

    async fn stat(&mut self, file: &[u8]) -> Reply<fattr3> {
        self.call(1, of(file)).await
    }

    async fn set(&mut self, file: &[u8], new: sattr3) -> Reply<()> {
        self.call::<wcc_data>(2, of(file).put(new).put(false)).await.map(drop)
    }

    async fn create(&mut self, name: &str) -> Reply<Vec<u8>> {
        let arguments = of(&self.root).bytes(name.as_bytes()).put(1_u32).put(mode(0o644));
        Ok(self.call::<nfs3::CREATE3resok>(8, arguments).await?.obj.unwrap().data.to_vec())
    }

    async fn read(&mut self, file: &[u8]) -> Reply<String> {
        let read: nfs3::READ3resok = self.call(6, of(file).put(0_u64).put(u32::MAX)).await?;
        Ok(String::from_utf8(read.data.to_vec()).unwrap())
    }

    async fn write(&mut self, file: &[u8], offset: u64, text: &str) -> Reply<[u8; 8]> {
        let arguments = of(file).put(offset).words(&[text.len() as u32, 0]).bytes(text.as_bytes());
        Ok(self.call::<nfs3::WRITE3resok>(7, arguments).await?.verf.0)
    }

    async fn commit(&mut self, file: &[u8]) -> Reply<[u8; 8]> {
        Ok(self.call::<nfs3::COMMIT3resok>(21, of(file).words(&[0; 3])).await?.verf.0)
    }

    async fn remove(&mut self, name: &str) -> Reply<()> {
        self.call::<wcc_data>(12, of(&self.root).bytes(name.as_bytes())).await.map(drop)
    }

    async fn rename(&mut self, name: &str, to: &[u8], new_name: &str) -> Reply<()> {
        let arguments = of(&self.root).bytes(name.as_bytes()).bytes(to).bytes(new_name.as_bytes());
        self.call::<nfs3::RENAME3resok>(14, arguments).await.map(drop)
    }

    async fn list(&mut self, directory: &[u8], cookie: u64) -> Reply<nfs3::dirlistplus3<'static>> {
        Ok(self.call::<nfs3::READDIRPLUS3resok>(17, of(directory).put(cookie).words(&[0, 0, 900, 900])).await?.reply)
    }
}

#[tokio::test(start_paused = true)]
async fn handles_survive_a_rename_that_is_interrupted_at_any_request() {
    let long = format!("d/s/{}", "é".repeat(40));
    let paths = ["f", "d/a", long.as_str()];
    for (name, restarts) in [("f", true), ("f", false), ("d", true), ("d", false)] {
        for requests in 0.. {
            let (mut nfs, _) = exported(&[&paths[..], &["to/x"]].concat()).await;
            let (to, mut handles) = (nfs.find("to").await.unwrap(), Vec::new());
            for path in paths {
                handles.push(nfs.find(path).await.unwrap());
            }
            let xid = nfs.xid;
            nfs.fail_after(Some(requests));
            let first = nfs.rename(name, &to, "new").await;
            nfs.fail_after(None);
            for _ in 0..2 {
                if restarts {
                    nfs.restart().await;
                }
                for (path, handle) in paths.iter().zip(&handles) {
                    assert_eq!(nfs.read(handle).await.as_deref(), Ok(*path), "{name} after {requests}");
                }
                nfs.xid = xid;
                assert_eq!(nfs.rename(name, &to, "new").await, Ok(()), "{name} after {requests}");
            }
            for (path, handle) in paths.iter().zip(handles).filter(|(path, _)| path.starts_with(name)) {
                assert_eq!(nfs.find(&path.replacen(name, "to/new", 1)).await, Ok(handle));
            }
            assert_eq!(nfs.find(name).await, Err(NFS3ERR_NOENT));
            match first {
                Ok(()) => break,
                Err(status) => assert_eq!(status, NFS3ERR_JUKEBOX),
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_handle_never_leads_to_another_file() {
    let (mut nfs, root) = exported(&["d/x"]).await;
    let (file, inner) = (nfs.create("a").await.unwrap(), nfs.find("d/x").await.unwrap());
    nfs.write(&file, 0, "mine").await.unwrap();
    nfs.rename("a", &root, "b").await.unwrap();
    nfs.rename("d", &root, "e").await.unwrap();
    for key in ["a", "copy", "d/x"] {
        nfs.store.store(key, nfs.store.metadata("b"), "other".into());
        nfs.restart().await;
        let other = nfs.find(key).await.unwrap();
        assert_eq!(nfs.read(&other).await.unwrap(), "other");
        assert_eq!([nfs.read(&file).await.unwrap(), nfs.read(&inner).await.unwrap()], ["mine", "d/x"]);
    }
    let count = nfs.store.keys().len();
    nfs.remove("b").await.unwrap();
    assert_eq!(nfs.store.keys().len(), count - 2, "the record goes with its file");
    nfs.create("b").await.unwrap();
    assert_eq!(nfs.read(&file).await, Err(NFS3ERR_STALE));
}

#[tokio::test(start_paused = true)]
async fn a_read_only_export_finds_deep_files_without_records() {
    let path = format!("{}f", "d/".repeat(15));
    let store = exported(&[&path, "d/e/f"]).await.0.store;
    store.denied.lock().extend(["PUT", "DELETE", "GET .meridian"]);
    let file = Gateway::start(&store, ExportMode::Past).await.find(&path).await.unwrap();
    let mut nfs = Gateway::start(&store, ExportMode::Past).await;
    assert_eq!((nfs.read(&file).await, nfs.write(&file, 0, "x").await), (Ok(path), Err(NFS3ERR_ROFS)));
}

#[tokio::test(start_paused = true)]
async fn commit_never_confirms_discarded_bytes() {
    for cause in ["restart", "outage", "quota", "writer"] {
        let (mut nfs, _) = exported(&[]).await;
        let file = nfs.create("f").await.unwrap();
        let verifier = nfs.write(&file, 0, "lost").await.unwrap();
        match cause {
            "restart" => nfs.restart().await,
            "outage" => {
                nfs.store.is_full.store(true, Ordering::Relaxed);
                assert_eq!(nfs.commit(&file).await, Err(NFS3ERR_JUKEBOX));
                nfs.store.is_full.store(false, Ordering::Relaxed);
            }
            "quota" => {
                nfs.store.has_quota.store(true, Ordering::Relaxed);
                sleep(20 * LATER).await;
                nfs.store.has_quota.store(false, Ordering::Relaxed);
                assert_eq!(nfs.commit(&file).await, Err(NFS3ERR_NOSPC));
            }
            _ => drop(nfs.store.store("f", nfs.store.metadata("f"), "x".into())),
        }
        assert_ne!(nfs.commit(&file).await.unwrap(), verifier, "{cause}");
        assert_eq!(nfs.write(&file, 0, "kept").await, nfs.commit(&file).await);
        assert_eq!(nfs.store.content("f").unwrap(), "kept");
    }
}

#[tokio::test(start_paused = true)]
async fn uncommitted_files_give_their_memory_to_waiting_writers() {
    let (mut nfs, _) = exported(&[]).await;
    let (start, mut written) = (tokio::time::Instant::now(), Vec::new());
    for name in ["a", "b", "c", "d"] {
        let file = nfs.create(name).await.unwrap();
        written.push((name, nfs.write(&file, 0, &name.repeat(40)).await, file));
    }
    for (name, verifier, file) in written {
        assert_eq!(nfs.commit(&file).await, verifier);
        assert_eq!(nfs.store.content(name).unwrap(), name.repeat(40));
    }
    assert!(start.elapsed() < 2 * LATER);
}

#[tokio::test(start_paused = true)]
async fn an_outage_at_any_request_asks_for_a_repetition() {
    let (mut nfs, _) = exported(&["d/e/f"]).await;
    let (directory, file) = (nfs.find("d/e").await.unwrap(), nfs.find("d/e/f").await.unwrap());
    for requests in 0.. {
        nfs.fail_after(None);
        nfs.restart().await;
        nfs.fail_after(Some(requests));
        let read = nfs.read(&file).await.map(|text| text == "d/e/f");
        let listed = nfs.list(&directory, 0).await.map(|list| list.entries.0.len() == 3);
        let outcomes = [read, listed, nfs.find("d/e/f").await.map(|found| found == file)];
        assert!(outcomes.iter().all(|it| matches!(it, Ok(true) | Err(NFS3ERR_JUKEBOX))), "{outcomes:?}");
        if outcomes == [Ok(true); 3] {
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_retransmission_gets_the_first_result_and_a_new_request_does_not() {
    let (mut nfs, _) = exported(&[]).await;
    let file = nfs.create("f").await.unwrap();
    nfs.restart().await;
    nfs.xid = 0;
    assert_eq!([nfs.create("f").await, nfs.create("f").await], [Ok(file), Err(NFS3ERR_EXIST)]);
    nfs.remove("f").await.unwrap();
    nfs.create("f").await.unwrap();
    nfs.xid -= 2;
    assert_eq!((nfs.remove("f").await, nfs.store.content("f").is_some()), (Ok(()), true));
    nfs.remove("f").await.unwrap();
    nfs.restart().await;
    nfs.xid -= 1;
    assert_eq!(nfs.remove("f").await, Ok(()));
    sleep(LATER).await;
    assert_eq!(nfs.remove("f").await, Err(NFS3ERR_NOENT));
}

#[tokio::test(start_paused = true)]
async fn cookies_survive_restarts_and_the_removal_of_their_entries() {
    let names: Vec<String> = (10..60).map(|number| number.to_string()).collect();
    for restarts in [false, true] {
        let (mut nfs, root) = exported(&names.iter().map(String::as_str).collect::<Vec<_>>()).await;
        let (mut cookie, mut seen, mut is_end) = (2, Vec::new(), false);
        while !is_end {
            let list = nfs.list(&root, cookie).await.unwrap();
            seen.extend(list.entries.0.iter().map(|entry| String::from_utf8(entry.name.0.to_vec()).unwrap()));
            (cookie, is_end) = (list.entries.0.last().unwrap().cookie, list.eof);
            nfs.remove(seen.last().unwrap()).await.unwrap();
            if restarts {
                nfs.restart().await;
            }
        }
        seen.sort();
        assert_eq!(seen, names);
    }
}

#[tokio::test(start_paused = true)]
async fn the_change_time_of_a_directory_follows_its_entries_and_nothing_else() {
    let (mut nfs, root) = exported(&["a"]).await;
    nfs.set(&root, mode(0o711)).await.unwrap();
    nfs.create("b").await.unwrap();
    nfs.rename("b", &root, "a").await.unwrap();
    let time = nfs.stat(&root).await.unwrap().ctime;
    nfs.restart().await;
    assert_eq!(nfs.stat(&root).await.map(|it| (it.ctime, it.mode)), Ok((time, 0o711)));
    nfs.store.store("c/d", Vec::new(), "".into());
    sleep(LATER).await;
    assert_ne!(nfs.stat(&root).await.unwrap().ctime, time);
}

#[tokio::test(start_paused = true)]
async fn refused_requests_change_nothing() {
    let (mut nfs, root) = exported(&["d/f", "e/f", "g"]).await;
    let (directory, file) = (nfs.find("d").await.unwrap(), nfs.find("d/f").await.unwrap());
    nfs.set(&directory, mode(0o744)).await.unwrap();
    nfs.set(&file, mode(0o600)).await.unwrap();
    let keys = nfs.store.keys();
    assert_eq!(nfs.rename("d", &directory, "d").await, Err(NFS3ERR_INVAL));
    assert_eq!(nfs.rename("d", &root, "e").await, Err(NFS3ERR_NOTEMPTY));
    assert_eq!(nfs.call::<Void>(13, of(&root).bytes(b"d")).await.err(), Some(NFS3ERR_NOTEMPTY));
    assert_eq!(nfs.write(&file, u64::MAX, "x").await, Err(NFS3ERR_FBIG));
    assert_eq!((nfs.find(".meridian").await, nfs.find("d/../..").await), (Err(NFS3ERR_NOENT), Ok(root.clone())));
    for name in [".meridian", "d/x", ".."] {
        assert_eq!(nfs.create(name).await, Err(NFS3ERR_INVAL));
    }
    nfs.uid = 0; // squashed
    let refusals = [
        nfs.read(&file).await.err(),
        nfs.write(&file, 0, "x").await.err(),
        nfs.find("d/f").await.err(),
        nfs.create("x").await.err(),
        nfs.remove("g").await.err(),
        nfs.rename("g", &root, "h").await.err(),
        nfs.set(&file, sattr3 { size: Nfs3Option::Some(0), ..sattr3::default() }).await.err(),
    ];
    assert_eq!((refusals, nfs.set(&file, mode(0o666)).await), ([Some(NFS3ERR_ACCES); 7], Err(NFS3ERR_PERM)));
    assert!(nfs.list(&directory, 2).await.unwrap().entries.0[0].name_handle.is_none());
    assert_eq!(nfs.store.keys(), keys);
}

#[tokio::test(start_paused = true)]
async fn only_the_latest_process_serves_and_a_full_quota_does_not_stop_it() {
    let (mut old, _) = exported(&["d/f", "g"]).await;
    let mut new = Gateway::start(&old.store, ExportMode::Writable).await;
    sleep(LATER).await;
    assert_eq!(old.create("x").await, Err(NFS3ERR_JUKEBOX));
    new.store.has_quota.store(true, Ordering::Relaxed);
    let file = new.find("d/f").await.unwrap();
    new.restart().await;
    assert_eq!((new.read(&file).await.as_deref(), new.remove("g").await), (Ok("d/f"), Ok(())));
}

#[tokio::test(start_paused = true)]
async fn hostile_lengths_and_cut_messages_are_survived() {
    let (mut nfs, root) = exported(&["f"]).await;
    let file = nfs.find("f").await.unwrap();
    for (procedure, handle) in (0..23).flat_map(|procedure| [(procedure, &root), (procedure, &file)]) {
        let message = nfs.message(procedure, &of(handle).bytes(b"name").words(&[0; 10]));
        for at in (0..message.len()).step_by(4) {
            for hostile in [&message[..at], &[&message[..at], &[0xff; 4], &message[at + 4..]].concat()] {
                nfs.service.respond(Ipv4Addr::LOCALHOST.into(), hostile).await;
            }
        }
    }
    assert_eq!(nfs.read(&file).await.unwrap(), "f");
}
