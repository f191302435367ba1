//! A test version of the bulk port, over which nodes exchange the bytes of volumes. It serves HTTP/1.1 with mutual TLS,
//! and passes every request to a `PeerHandler`. While the port is cut (a simulated network partition), it accepts
//! connections and never responds.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use meridian_replicas::PeerHandler;
use rustls::ServerConfig;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

pub struct Port {
    pub address: SocketAddr,
    cut: watch::Sender<bool>,
    task: JoinHandle<()>,
}

impl Port {
    pub async fn serve(tls: Arc<ServerConfig>, handler: PeerHandler, address: Option<SocketAddr>) -> Port {
        let loopback = SocketAddr::from(([127, 0, 0, 1], 0));
        let listener = TcpListener::bind(address.unwrap_or(loopback)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let cut = watch::Sender::new(false);
        let acceptor = TlsAcceptor::from(tls);
        let seen = cut.subscribe();
        let task = tokio::spawn(async move {
            // This task owns the connections, so that killing the port closes them too.
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let (acceptor, handler, mut seen) = (acceptor.clone(), Arc::clone(&handler), seen.clone());
                connections.spawn(async move {
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let chain = stream.get_ref().1.peer_certificates();
                    let certificate = chain.and_then(|chain| chain.first()).map(|leaf| leaf.clone().into_owned());
                    let responses = seen.clone();
                    let service = service_fn(move |request: Request<Incoming>| {
                        let (handler, certificate) = (Arc::clone(&handler), certificate.clone());
                        let mut responses = responses.clone();
                        async move {
                            let _ = responses.wait_for(|cut| !*cut).await;
                            let response = handler(certificate, request).await;
                            let _ = responses.wait_for(|cut| !*cut).await;
                            Ok::<_, Infallible>(response)
                        }
                    });
                    let _ = seen.wait_for(|cut| !*cut).await;
                    let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
                });
            }
        });
        Port { address, cut, task }
    }

    /// Cuts or restores the port. Requests that arrive while the port is cut are held until the port is restored.
    pub fn cut(&self, cut: bool) {
        self.cut.send_replace(cut);
    }

    pub async fn kill(self) {
        self.task.abort();
        let _ = self.task.await;
    }
}
