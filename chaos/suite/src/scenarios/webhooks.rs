//! A webhook receives every event in order (`events-wait-for-accept`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use anyhow::{Result, ensure};
use http_body_util::BodyExt;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meridian_env::net::TcpListener;
use serde_json::Value as Json;
use tokio::task::spawn_local;

use super::scene::{Scene, put, row, rows};
use super::{Scenario, scenario, shape};

pub(super) const WEBHOOKS: &str = r#"webhook = [
    { name = "orders", url = "http://127.0.0.1:8000/" },
    { name = "silent", url = "http://127.0.0.1:8001/" },
]"#;
const KEYS: usize = 4;

pub fn all() -> Vec<Scenario> {
    vec![scenario!(events_while_leaders_change, shape(1, 3).groups(4), EventCursorBeforeAccept)]
}

#[derive(Default)]
struct Receiver {
    is_failing: Cell<bool>,
    /// The objects of the accepted events.
    objects: RefCell<Vec<Json>>,
}

impl Receiver {
    async fn serve(self: Rc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            let receiver = Rc::clone(&self);
            let service = service_fn(move |request| Rc::clone(&receiver).respond(request));
            spawn_local(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn respond(self: Rc<Self>, request: http::Request<hyper::body::Incoming>) -> Result<http::Response<String>> {
        let message: Json = serde_json::from_slice(&request.into_body().collect().await?.to_bytes())?;
        ensure!(!self.is_failing.get());
        self.objects.borrow_mut().extend(rows(&message["Records"]).map(|record| record["s3"]["object"].clone()));
        Ok(http::Response::default())
    }

    /// The sizes that a key has had, in the order in which their first events have arrived.
    fn sizes(&self, key: &str) -> Result<Vec<usize>> {
        let (mut seen, mut sizes) = (BTreeSet::new(), Vec::new());
        for object in self.objects.borrow().iter().filter(|object| object["key"] == key) {
            let sequencer = object["sequencer"].to_string();
            if seen.insert(sequencer.clone()) {
                ensure!(seen.last() == Some(&sequencer), "{object} has arrived late");
                sizes.extend(object["size"].as_u64().map(|size| size as usize));
            }
        }
        sizes.dedup(); // a repeated request may write twice
        Ok(sizes)
    }
}

/// Lets the webhook `orders` accept all events until the run ends.
pub(super) async fn accept_orders() -> Result<()> {
    spawn_local(Rc::<Receiver>::default().serve(TcpListener::bind("127.0.0.1:8000".parse()?).await?));
    Ok(())
}

/// Each node is killed once while a client writes. One webhook fails for a while, and the other never responds.
async fn events_while_leaders_change(scene: Scene<'_>) -> Result<()> {
    let (receiver, webhooks) = (Rc::<Receiver>::default(), toml::from_str::<toml::Table>(WEBHOOKS)?);
    spawn_local(Rc::clone(&receiver).serve(TcpListener::bind("127.0.0.1:8000".parse()?).await?));
    let _silent = TcpListener::bind("127.0.0.1:8001".parse()?).await?;
    scene.nodes().iter().try_for_each(|node| node.machine.configure(|file| file.extend(webhooks.clone())))?;
    scene.kill("dc-a").await?;
    scene.start("dc-a");
    scene.begin().await?;
    scene.run("dc-a", "bucket events add bucket silent").await?;
    scene.run("dc-a", "bucket events add bucket orders").await?;
    let mut written = 0;
    for (killed, used) in [("dc-a-1", "dc-a-2"), ("dc-a-2", "dc-a-3"), ("dc-a-3", "dc-a-1")] {
        for step in 0..30 {
            receiver.is_failing.set((5..20).contains(&step));
            if step == 10 {
                scene.kill(killed).await?;
            }
            scene.insist(used, put(&(written % KEYS).to_string(), written)).await?;
            written += 1;
        }
        scene.start(killed);
        scene.run(killed, "ready").await?;
    }
    let waiting = |rules: &Json, webhook| row(rules, "webhook", webhook)["waiting"].as_u64();
    let is_sent =
        |rules: &Json| waiting(rules, "orders") == Some(0) && waiting(rules, "silent") >= Some(written as u64);
    scene.shown("dc-a", "bucket events status", is_sent).await?;
    for key in 0..KEYS {
        let sizes = receiver.sizes(&key.to_string())?;
        ensure!(sizes.iter().copied().eq((key..written).step_by(KEYS)), "the events of {key} have the sizes {sizes:?}");
    }
    scene
        .raises("dc-a", &["events-undelivered"], async {
            scene.run("dc-a", "bucket events remove bucket silent").await.map(drop)
        })
        .await
}
