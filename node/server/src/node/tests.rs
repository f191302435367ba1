//! A whole node runs inside the test process, started in the same way as by the binary.

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use meridian_env::SystemClock;
use meridian_s3_client::{HttpClient, Signer};
use meridian_sigv4::{Credentials, PayloadClaim, PayloadHash, SecretKey};

use super::*;
use crate::config::RestSection;
use crate::setup::sites::EqualSites;
use crate::setup::{ClusterPlan, node_files};

const DEADLINE: Duration = Duration::from_secs(60);

async fn serve_and_stop() {
    let directory = tempfile::tempdir().unwrap();
    // The process has a loopback address of its own, so that its ports are free.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let address = format!("127.{}.{middle}.{low}", high + 128);
    let plan = ClusterPlan {
        disks: Vec::new(),
        directory: directory.path().to_owned(),
        name: "test".into(),
        sites: EqualSites::numbered(1, 1, 1, &address).unwrap().sites().unwrap(),
        port_base: 7300,
        partitions: 2,
        code: None,
        wan_address: None,
        public_address: None,
        limits: LimitsSection::default(),
        rest: RestSection::default(),
        tls: false,
    };
    let ready = plan.write().unwrap();
    let config = NodeConfig::load(&node_files(directory.path()).unwrap()[0]).unwrap();
    let memory = ProcessMemory::new(&config.limits);
    let node = RunningNode::start(config, memory).await.unwrap();
    node.wait_ready().await;

    let credentials = Credentials { access_key: ready.access_key, secret_key: SecretKey::new(ready.secret_key) };
    let signer = Signer::for_s3(credentials, Arc::new(SystemClock::new()));
    let http = HttpClient::new(meridian_authorities::client_config(None), None);
    for (method, path, sent, received) in [
        (Method::PUT, "bucket", "", ""),
        (Method::PUT, "bucket/key", "one", ""),
        (Method::GET, "bucket/key", "", "one"),
    ] {
        let head = Request::builder().method(method).uri(format!("{}/{path}", ready.datacenters[0].s3));
        let request = signer.sign(head, &PayloadClaim::Hash(PayloadHash::of(sent.as_bytes())), Bytes::from(sent));
        let response = http.call(request.unwrap(), DEADLINE).await.unwrap();
        assert_eq!((response.status(), response.into_body()), (StatusCode::OK, Bytes::from(received)));
    }

    let workers = node.workers().clone();
    assert!(workers.list().iter().any(|worker| worker.name == "S3 port"));
    node.stop().await;
    assert!(workers.is_stopped());
    workers.shutdown().await;
}

#[test]
fn a_node_starts_from_its_directory_serves_and_leaves_no_worker_behind() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    // The binary starts a node on its main thread, whose stack is larger than that of a test.
    let run = || {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async { tokio::time::timeout(DEADLINE, Box::pin(serve_and_stop())).await.unwrap() });
    };
    std::thread::Builder::new().stack_size(8 << 20).spawn(run).unwrap().join().unwrap();
}
