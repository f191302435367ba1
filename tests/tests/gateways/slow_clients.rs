//! Runs slow clients beside ordinary ones. No request may be refused or delayed because of the slow clients, and the
//! memory of the node must stay limited. Runs alone, in `make test-slow PART=latency`.
//!
//! Each round measures the ordinary clients first alone and then beside the slow clients.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::Method;
use meridian_sigv4::PayloadHash;
use meridian_tests::{
    Cluster, ClusterOptions, OpenLoop, S3, Shape, SlowClients, SlowRequest, describing_body, object_path,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const MIB: usize = 1 << 20;
const FILM_SIZE: usize = 64 * MIB;
/// Just below the size limit of a blob, which is 16 MiB.
const UPLOAD_SIZE: usize = 15 * MIB;
const READ_RATE: usize = 16_000;
const WRITE_RATE: usize = 40_000;
/// Only this many of the readers and of the writers may use WebDAV, which limits the requests of one access key.
const WEBDAV_AMONG: usize = 400;
/// No additional request headers.
const PLAIN: &[(&str, &str)] = &[];
/// The memory that docs/sizing.md tells operators to plan for a node and for each slow client, in bytes. The ordinary
/// load grows with the speed of the machine, so on fast cores it fills the node's caches and buffers completely.
const NODE_MEMORY: u64 = 300_000_000;
const SLOW_CLIENT_MEMORY: u64 = 120_000;

struct Size {
    readers: usize,
    writers: usize,
    rounds: usize,
    load_time: Duration,
}

const SIZE: Size = Size { readers: 2000, writers: 500, rounds: 5, load_time: Duration::from_secs(10) };

/// The objects that slow clients read, and the targets of their writes.
struct Targets {
    s3: S3,
    rest: S3,
    blob: String,
    upload: String,
    hash: PayloadHash,
    /// The `Authorization` header for WebDAV.
    basic: String,
}

impl Targets {
    async fn prepare(cluster: &Cluster) -> Result<Self> {
        let s3 = cluster.s3("dc-a");
        let (access_key, secret_key) = cluster.keys();
        let rest = S3::new(&cluster.rest("dc-a"), "dc-a", access_key, secret_key).for_service("meridian");
        s3.create_bucket("slow").await?;
        s3.put("slow", "film", describing_body("film", 0, FILM_SIZE)).await?;
        let encrypted = [("x-amz-server-side-encryption", "AES256")];
        s3.call(Method::PUT, "/slow/sealed", &encrypted, vec![4; FILM_SIZE]).await?.ok()?;
        let blob = assigned(&rest).await?;
        rest.call(Method::PUT, &blob, &[], vec![5; UPLOAD_SIZE]).await?.ok()?;
        let begun = s3.call(Method::POST, "/slow/parts?uploads", &[], Bytes::new()).await?.ok()?;
        let upload = begun.elements("UploadId").pop().context("an upload")?;
        let basic = format!("Basic {}", STANDARD.encode(format!("{access_key}:{secret_key}")));
        Ok(Self { s3, rest, blob, upload, hash: PayloadHash::of(&vec![0; UPLOAD_SIZE]), basic })
    }

    /// Two of seven requests go to WebDAV and to the console's S3 endpoint. Returns the head of such a request.
    fn other_gateway(&self, number: usize, method: Method, path: &str) -> Result<Option<Vec<u8>>> {
        let empty = PayloadHash::of(b"");
        let (length, hash) = if method == Method::PUT { (UPLOAD_SIZE, &self.hash) } else { (0, &empty) };
        let head = match number % 7 {
            5 if number < WEBDAV_AMONG => format!(
                "{method} /dav{path} HTTP/1.1\r\nhost: a\r\nauthorization: {}\r\ncontent-length: {length}\r\n\r\n",
                self.basic
            ),
            // The signature does not cover the prefix.
            6 => String::from_utf8(self.s3.signed_head(method, path, PLAIN, length, hash)?)?
                .replacen(" /", " /ui/s3/", 1),
            _ => return Ok(None),
        };
        Ok(Some(head.into_bytes()))
    }

    /// A slow read. `number` selects the kind: whole object, range, encrypted object, blob or file.
    fn read(&self, number: usize) -> Result<SlowRequest> {
        let (film, range) = (object_path("slow", "film"), [("range", "bytes=1000001-")]);
        if let Some(head) = self.other_gateway(number, Method::GET, &film)? {
            let address = self.rest.address().to_owned();
            return Ok(SlowRequest { address, head, body_size: 0, bytes_per_second: READ_RATE });
        }
        let (client, path, headers) = match number % 5 {
            0 => (&self.s3, film, PLAIN),
            1 => (&self.s3, film, &range[..]),
            2 => (&self.s3, object_path("slow", "sealed"), PLAIN),
            3 => (&self.rest, self.blob.clone(), PLAIN),
            _ => (&self.rest, format!("/buckets{film}"), PLAIN),
        };
        let head = client.signed_head(Method::GET, &path, headers, 0, &PayloadHash::of(b""))?;
        Ok(SlowRequest { address: client.address().to_owned(), head, body_size: 0, bytes_per_second: READ_RATE })
    }

    /// A slow write. `number` selects the kind: object, part, encrypted object, blob or file.
    async fn write(&self, number: usize) -> Result<SlowRequest> {
        let encrypted = [("x-amz-server-side-encryption", "AES256")];
        if let Some(head) = self.other_gateway(number, Method::PUT, &format!("/slow/other-{number}"))? {
            let address = self.rest.address().to_owned();
            return Ok(SlowRequest { address, head, body_size: UPLOAD_SIZE, bytes_per_second: WRITE_RATE });
        }
        let part = format!("/slow/parts?partNumber={}&uploadId={}", number + 1, self.upload);
        let (client, path, headers) = match number % 5 {
            0 => (&self.s3, format!("/slow/upload-{number}"), PLAIN),
            1 => (&self.s3, part, PLAIN),
            2 => (&self.s3, format!("/slow/upload-{number}"), &encrypted[..]),
            3 => (&self.rest, assigned(&self.rest).await?, PLAIN),
            _ => (&self.rest, format!("/buckets/slow/file-{number}"), PLAIN),
        };
        let head = client.signed_head(Method::PUT, &path, headers, UPLOAD_SIZE, &self.hash)?;
        let address = client.address().to_owned();
        Ok(SlowRequest { address, head, body_size: UPLOAD_SIZE, bytes_per_second: WRITE_RATE })
    }

    async fn all(&self, size: &Size) -> Result<Vec<SlowRequest>> {
        let mut requests = (0..size.readers).map(|number| self.read(number)).collect::<Result<Vec<_>>>()?;
        for number in 0..size.writers {
            requests.push(self.write(number).await?);
        }
        Ok(requests)
    }
}

/// Asks the node to assign a new blob id (fid), and returns the URL path of that blob.
async fn assigned(rest: &S3) -> Result<String> {
    let response = rest.call(Method::GET, "/dir/assign", &[], Bytes::new()).await?.ok()?;
    let assigned: serde_json::Value = serde_json::from_slice(&response.body)?;
    Ok(format!("/{}", assigned["fid"].as_str().context("a fid")?))
}

/// The field `name` of `/proc/PID/status`, in bytes.
fn memory(pid: u32, name: &str) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)).with_context(|| format!("{name} is missing"))?;
    let kib: u64 = line.trim_matches(|c: char| !c.is_ascii_digit()).parse()?;
    Ok(kib << 10)
}

/// The kernel memory that all TCP sockets of this machine use, in bytes.
fn socket_memory() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/net/sockstat").ok()?;
    let pages: u64 = text.lines().find(|line| line.starts_with("TCP:"))?.rsplit(' ').next()?.parse().ok()?;
    Some(pages * 4096)
}

fn median(mut figures: Vec<Duration>) -> Duration {
    figures.sort_unstable();
    figures[figures.len() / 2]
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_clients_do_not_affect_others() -> Result<()> {
    let allowed = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: allowed.maximum, ..allowed })?;
    let size = SIZE;
    let options = ClusterOptions { datacenters: 1, ..ClusterOptions::new(Shape::Nodes) };
    let cluster = Cluster::start(options).await?;
    let pid = cluster.pid("dc-a").context("the node runs")?;
    let targets = Targets::prepare(&cluster).await?;
    let load = OpenLoop::prepare(cluster.s3("dc-a"), "ordinary").await?;
    let rate = load.capacity(size.load_time / 2).await? / 4.0;
    println!("{rate:.0} requests a second; {} MB before", memory(pid, "VmRSS")? / 1_000_000);
    let (mut alone, mut beside) = (Vec::new(), Vec::new());
    for round in 1..=size.rounds {
        let without = load.run(rate, size.load_time).await?;
        ensure!(without.failures.is_empty(), "without slow clients: {:?}", without.failures);
        let slow = SlowClients::start(targets.all(&size).await?).await?;
        let with = load.run(rate, size.load_time).await?;
        let (refused, failures) = (slow.failures(), &with.failures);
        let resident = memory(pid, "VmRSS")?;
        println!(
            "{round}: p50 {:?} and {:?}, p99 {:?} and {:?} of {} requests; {} MB, {} MB in sockets of this machine",
            without.percentile(0.5),
            with.percentile(0.5),
            without.percentile(0.99),
            with.percentile(0.99),
            with.count(),
            resident / 1_000_000,
            socket_memory().unwrap_or_default() / 1_000_000,
        );
        ensure!(refused.is_empty(), "{} slow clients failed, such as {:?}", refused.len(), refused[0]);
        ensure!(failures.is_empty(), "{} of {} requests failed: {:?}", failures.len(), with.count(), failures[0]);
        alone.push(without.percentile(0.99));
        beside.push(with.percentile(0.99));
    }
    let most = memory(pid, "VmHWM")?;
    let planned = NODE_MEMORY + (size.readers + size.writers) as u64 * SLOW_CLIENT_MEMORY;
    ensure!(most < planned, "the node took {} MB, and may take {} MB", most / 1_000_000, planned / 1_000_000);
    let (alone, beside) = (median(alone), median(beside));
    println!("median p99: {alone:?} without them, {beside:?} with them; {} MB at most", most / 1_000_000);
    ensure!(beside <= alone.mul_f64(1.5) + Duration::from_millis(5), "p99 {beside:?}, without them {alone:?}");
    Ok(())
}
