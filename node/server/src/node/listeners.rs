//! The sockets of a node's ports. All sockets are bound before any component is started. If a port is already in use,
//! the node fails to start, and the error names the port.

use std::net::SocketAddr;

use anyhow::Result;
use meridian_env::net::TcpListener;
use meridian_wire::tls::IdentityError;

use crate::UsageError;
use crate::config::address::Address;
use crate::config::{ConfigError, NodeConfig, field};

/// The listeners for the other nodes of the cluster.
pub(super) struct NodeListeners {
    pub grpc: TcpListener,
    pub bulk: TcpListener,
}

pub(super) struct ClientListeners {
    pub s3: TcpListener,
    pub rest: TcpListener,
    pub website: Option<TcpListener>,
}

pub(super) async fn bind(config: &NodeConfig) -> Result<(NodeListeners, ClientListeners)> {
    let (s3, rest) = (bind_one("s3", &config.member.s3).await?, bind_one("rest", &config.member.rest).await?);
    let mut clients = ClientListeners { s3, rest, website: None };
    if let Some(address) = config.exposure.website.as_ref().map(|website| website.listen) {
        let refused = |error| field("website.listen", format!("{address}: {error}"), "choose a free port");
        clients.website = Some(TcpListener::bind(address).await.map_err(refused)?);
    }
    let nodes = NodeListeners {
        grpc: bind_one("grpc", &config.member.grpc).await?,
        bulk: bind_one("bulk", &config.member.bulk).await?,
    };
    Ok((nodes, clients))
}

pub(super) fn unusable_identity(error: IdentityError) -> anyhow::Error {
    match error {
        // This error's message already contains advice, so none is added.
        IdentityError::KeyExposed { .. } => UsageError(format!("node.tls: {error}")).into(),
        _ => {
            field("node.tls", error.to_string(), "use the TLS files that `meridian init` created for this node").into()
        }
    }
}

/// The error for an address that this node can't listen on. `key` is the name of the setting in `[[datacenter.node]]`.
pub(super) fn unbindable(key: &str, address: SocketAddr, error: &std::io::Error) -> ConfigError {
    let advice = "stop the program that uses it, or choose another address: with --address for `meridian server`, \
        and otherwise in every node.toml";
    field(format!("datacenter.node.{key}"), format!("{address} can't be listened on: {error}"), advice)
}

/// Binds the port that the key `key` of the configuration names.
pub(super) async fn bind_one(key: &str, address: &Address) -> Result<TcpListener> {
    let address = address.bind();
    Ok(TcpListener::bind(address).await.map_err(|error| unbindable(key, address, &error))?)
}
