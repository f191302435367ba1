//! A dependency that fails is a health check, and so are requests that keep failing (`green-means-served`).

use std::cell::Cell;
use std::convert::Infallible;
use std::rc::Rc;

use anyhow::{Result, ensure};
use http::StatusCode;
use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meridian_env::net::TcpListener;
use tokio::task::spawn_local;

use super::scene::{Scene, mentions, pass, put, request, row};
use super::{Scenario, scenario, shape};
use crate::cloud::Mode;
use crate::history::Value;
use crate::protection::checks_at;
use crate::requests::{Request, Sender};
use crate::testbed::Stop;

const RECEIVERS: &str = r#"audit.webhook = "trail"
webhook = [
    { name = "orders", url = "http://127.0.0.1:8000/" },
    { name = "trail", url = "http://127.0.0.1:8000/", accounts = [] },
    { name = "unused", url = "http://127.0.0.1:8001/" },
]"#;

pub fn all() -> Vec<Scenario> {
    vec![
        scenario!(idle_remote_fails, shape(2, 3)),
        scenario!(idle_source_of_an_import_fails, shape(1, 1)),
        scenario!(skipped_date_is_a_notice, shape(1, 1)),
        scenario!(receivers_fail, shape(1, 1)),
        scenario!(requests_for_one_key_fail, shape(2, 3)),
        scenario!(requests_for_a_bucket_without_its_home_fail, shape(2, 1)),
        scenario!(bad_requests_raise_no_check, shape(2, 1)),
    ]
}

/// Every node shows this check now, and its text contains `cause`.
async fn expect_check(scene: Scene<'_>, id: &str, cause: &str) -> Result<()> {
    for node in scene.nodes() {
        let checks = &scene.command_json(&node, "status").await["checks"];
        ensure!(mentions(row(checks, "id", id), cause), "{} shows {checks}", node.machine.name);
    }
    Ok(())
}

async fn expect_no_check(scene: Scene<'_>) -> Result<()> {
    for node in scene.nodes() {
        let shown = checks_at(&scene, &node).await;
        ensure!(shown.is_empty(), "{} shows {shown:?}", node.machine.name);
    }
    Ok(())
}

async fn idle_remote_fails(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.add_remote().await?;
    pass(60).await;
    expect_no_check(scene).await?;
    for mode in [Mode::Down, Mode::Slow] {
        scene.cloud.set(mode);
        pass(30).await;
        expect_check(scene, "remote-fails", "the remote cloud: it is unavailable").await?;
        scene.cloud.set(Mode::Up);
        pass(45).await;
        expect_no_check(scene).await?;
    }
    scene.cloud.revoke("first");
    pass(30).await;
    expect_check(scene, "remote-fails", "403 InvalidAccessKeyId").await?;
    let new_key = async { scene.run("dc-a", "remote set cloud --access-key second").await.map(drop) };
    scene.raises("dc-b", &["remote-fails"], new_key).await?;
    ensure!(scene.cloud.objects("cloud").is_empty(), "a probe has left an object");
    Ok(())
}

async fn idle_source_of_an_import_fails(scene: Scene<'_>) -> Result<()> {
    let source = super::imports::begin(scene).await?;
    scene.run("dc-a", "import pause old").await?;
    pass(30).await;
    expect_no_check(scene).await?;
    scene.testbed.stop(&source.machine, Stop::Kill).await?;
    pass(30).await;
    expect_check(scene, "source-fails", "can't be reached").await?;
    scene.raises("dc-a", &["source-fails"], scene.testbed.start(&source.machine)).await?;
    scene.run("dc-a", "import resume old").await?;
    super::imports::cut_over(scene, "dc-a", &source).await
}

async fn skipped_date_is_a_notice(scene: Scene<'_>) -> Result<()> {
    const STEP_MS: i64 = 600_000;
    let has_notice = |status: &serde_json::Value| !row(&status["notices"], "id", "date-skipped").is_null();
    scene.begin().await?;
    scene.kill("dc-a").await?;
    scene.jump("dc-a", STEP_MS);
    scene.start("dc-a");
    scene.shown("dc-a", "status", has_notice).await?;
    scene.run("dc-a", "status").await?;
    scene.jump("dc-a", -STEP_MS);
    scene.shown("dc-a", "status", |status| status["notices"].is_array() && !has_notice(status)).await.map(drop)
}

/// Responds to every request with `status`.
async fn receive(listener: TcpListener, status: Rc<Cell<StatusCode>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let status = Rc::clone(&status);
        let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
            let mut response = http::Response::new(String::new());
            *response.status_mut() = status.get();
            async move {
                let _ = request.into_body().collect().await;
                Ok::<_, Infallible>(response)
            }
        });
        spawn_local(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn receivers_fail(scene: Scene<'_>) -> Result<()> {
    let sections: toml::Table = toml::from_str(RECEIVERS)?;
    scene.node("dc-a").machine.configure(|file| file.extend(sections))?;
    scene.restart("dc-a").await?;
    scene.begin().await?;
    scene.run("dc-a", "bucket events add bucket orders").await?;
    let status = Rc::new(Cell::new(StatusCode::OK));
    let listen = async {
        spawn_local(receive(TcpListener::bind("127.0.0.1:8000".parse()?).await?, Rc::clone(&status)));
        anyhow::Ok(())
    };
    scene.raises("dc-a", &["webhook-fails", "audit-fails"], listen).await?;
    let accept = async || {
        status.set(StatusCode::OK);
        anyhow::Ok(())
    };
    // A probe only connects, so only the deliveries see this.
    status.set(StatusCode::INTERNAL_SERVER_ERROR);
    scene.put("dc-a", "key", 1).await?;
    scene.insist("dc-a", Request::s3("PUT", "/second")).await?;
    pass(30).await;
    expect_check(scene, "webhook-fails", "the webhook orders: the receiver responded with 500").await?;
    scene.raises("dc-a", &["webhook-fails", "audit-fails"], accept()).await?;
    // A target that refuses a record does work.
    status.set(StatusCode::BAD_REQUEST);
    scene.insist("dc-a", Request::s3("PUT", "/third")).await?;
    pass(60).await;
    ensure!(checks_at(&scene, &scene.node("dc-a")).await.iter().all(|(id, _)| id != "audit-fails"));
    scene.raises("dc-a", &["worker-fails"], accept()).await
}

/// The remote of a drive responds, so no probe sees that its bytes are wrong.
async fn requests_for_one_key_fail(scene: Scene<'_>) -> Result<()> {
    scene.settle().await?;
    scene.add_remote().await?;
    scene.run("dc-a", "bucket create bucket --remote cloud/far").await?;
    scene.insist("dc-a", Request::s3("PUT", "/other")).await?;
    scene.settle().await?;
    for (key, read) in [("s3", request("GET", "s3")), ("file", Request::rest("GET", "/buckets/bucket/file"))] {
        scene.cloud.put("far", key, Value(30_000).bytes());
        scene.cloud.set(Mode::WrongBytes);
        for _ in 0..10 {
            scene.call("dc-a-3", read.clone(), 503).await?;
            scene.call("dc-a-3", Request::put("/other/key", Value(1)), 200).await?;
            pass(3).await;
        }
        expect_check(scene, "requests-fail", &format!("bucket/{key}: the remote cloud")).await?;
        let recover = async {
            scene.cloud.set(Mode::Up);
            scene.call("dc-a-3", read, 200).await.map(drop)
        };
        scene.raises("dc-b", &["requests-fail"], recover).await?;
    }
    Ok(())
}

async fn requests_for_a_bucket_without_its_home_fail(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-b", "bucket set bucket --home dc-b").await?;
    scene.settle().await?;
    scene.forget("dc-a", "dc-b").await?;
    for _ in 0..8 {
        scene.call("dc-a", put("key", 1), 503).await?;
        pass(5).await;
    }
    expect_check(scene, "requests-fail", "the home of bucket bucket").await?;
    let new_home = async { scene.run("dc-a", "bucket set bucket --home dc-a").await.map(drop) };
    scene.raises("dc-a", &["requests-fail"], new_home).await
}

async fn bad_requests_raise_no_check(scene: Scene<'_>) -> Result<()> {
    scene.begin().await?;
    scene.run("dc-b", "bucket set bucket --home dc-b").await?;
    scene.settle().await?;
    let of_unknown_version = Sender::User { access_key: "ASIAAAAAAAAAAAAAAAAA0000FFFF", secret_key: "secret" };
    let requests = [
        (request("GET", "key?torrent"), 501),
        (request("GET", "key").by(of_unknown_version), 503),
        (Request::rest("GET", "/buckets/bucket/key").by(of_unknown_version), 503),
        (Request::rest("PUT", "/buckets/bucket/key").body("not at its home"), 503),
        (Request::rest("GET", "/vol/vacuum"), 501),
    ];
    for _ in 0..20 {
        for (request, status) in &requests {
            scene.call("dc-a", request.clone(), *status).await?;
        }
        pass(3).await;
    }
    expect_no_check(scene).await
}
