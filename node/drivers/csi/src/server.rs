//! The gRPC server, and the capabilities that it announces.

use std::sync::Arc;

use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Error, Server};
use tonic::{Request, Response, Status};

use crate::controller::Controller;
use crate::machine::Socket;
use crate::node::Node;
use crate::wire::{
    self, Capabilities, Empty, Feature, PluginCapability, ServiceCapability, controller_server, identity_server,
    node_server,
};

const DRIVER_NAME: &str = "csi.meridian.storage";
const CONTROLLER_SERVICE: Feature = Feature { r#type: 1 };
const ONLINE_EXPANSION: Feature = Feature { r#type: 1 };
const CONTROLLER_FEATURES: &[i32] = &[
    1,  // create and delete volumes
    2,  // publish and unpublish
    3,  // list volumes
    5,  // create and delete snapshots
    6,  // list snapshots
    7,  // clone
    9,  // expand
    13, // access modes for one pod and for one node
];
const NODE_FEATURES: &[i32] = &[
    1, // stage and unstage
    2, // statistics
    3, // expand
    4, // the condition of a volume
    5, // access modes for one pod and for one node
];

/// Serves the given services until `stop` completes and the running calls have ended.
///
/// # Errors
/// The socket fails.
pub async fn serve(
    socket: Socket,
    controller: Option<Controller>,
    node: Option<Node>,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let Socket { listener, lock: _lock, .. } = socket;
    Server::builder()
        .add_service(identity_server::IdentityServer::new(Identity))
        .add_optional_service(controller.map(Arc::new).map(controller_server::ControllerServer::new))
        .add_optional_service(node.map(Arc::new).map(node_server::NodeServer::new))
        .serve_with_incoming_shutdown(UnixListenerStream::new(listener), stop)
        .await
}

type Reply<T> = Result<Response<T>, Status>;

struct Identity;

#[meridian_boxed::boxed]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Reply<wire::GetPluginInfoResponse> {
        let (name, vendor_version) = (DRIVER_NAME.to_owned(), env!("CARGO_PKG_VERSION").to_owned());
        Ok(Response::new(wire::GetPluginInfoResponse { name, vendor_version }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Reply<wire::GetPluginCapabilitiesResponse> {
        let capabilities = vec![
            PluginCapability { service: Some(CONTROLLER_SERVICE), volume_expansion: None },
            PluginCapability { service: None, volume_expansion: Some(ONLINE_EXPANSION) },
        ];
        Ok(Response::new(wire::GetPluginCapabilitiesResponse { capabilities }))
    }

    /// Checks neither cluster nor agent, because a restart of the plugin would repair neither.
    async fn probe(&self, _: Request<Empty>) -> Reply<Empty> {
        Ok(Response::new(Empty {}))
    }
}

/// Each call runs in a task of its own. Otherwise a caller's timeout would release the volume while a tool works on it.
macro_rules! service {
    ($service:path, $shell:ty, $list:ident = $numbers:expr; $($call:ident = $method:ident($in:ident) $out:ident;)*) => {
        #[tonic::async_trait]
        impl $service for Arc<$shell> {
            async fn $list(&self, _: Request<Empty>) -> Reply<Capabilities> {
                let capability = |number: &i32| ServiceCapability { rpc: Some(Feature { r#type: *number }) };
                Ok(Response::new(Capabilities { capabilities: $numbers.iter().map(capability).collect() }))
            }

            $(async fn $call(&self, request: Request<wire::$in>) -> Reply<wire::$out> {
                let shell = Arc::clone(self);
                let task = tokio::spawn(async move {
                    shell.$method(request.into_inner()).await.inspect_err(|status| log(stringify!($call), status))
                });
                task.await.map_err(|panic| Status::internal(panic.to_string()))?.map(Response::new)
            })*
        }
    };
}

fn log(call: &str, status: &Status) {
    tracing::warn!(call, code = ?status.code(), "{}", status.message());
}

service! {
    controller_server::Controller, Controller, controller_get_capabilities = CONTROLLER_FEATURES;
    create_volume = create(CreateVolumeRequest) VolumeEntry;
    delete_volume = delete(DeleteVolumeRequest) Empty;
    list_volumes = volumes(ListVolumesRequest) ListVolumesResponse;
    validate_volume_capabilities = validate(ValidateVolumeCapabilitiesRequest) ValidateVolumeCapabilitiesResponse;
    controller_publish_volume = publish(ControllerPublishVolumeRequest) Empty;
    controller_unpublish_volume = unpublish(ControllerUnpublishVolumeRequest) Empty;
    controller_expand_volume = expand(ControllerExpandVolumeRequest) ControllerExpandVolumeResponse;
    create_snapshot = take_snapshot(CreateSnapshotRequest) SnapshotEntry;
    delete_snapshot = remove_snapshot(DeleteSnapshotRequest) Empty;
    list_snapshots = snapshots(ListSnapshotsRequest) ListSnapshotsResponse;
}

service! {
    node_server::Node, Node, node_get_capabilities = NODE_FEATURES;
    node_get_info = info(Empty) NodeGetInfoResponse;
    node_stage_volume = stage(NodeStageVolumeRequest) Empty;
    node_unstage_volume = unstage(NodeUnstageVolumeRequest) Empty;
    node_publish_volume = publish(NodePublishVolumeRequest) Empty;
    node_unpublish_volume = unpublish(NodeUnpublishVolumeRequest) Empty;
    node_get_volume_stats = stats(NodeGetVolumeStatsRequest) NodeGetVolumeStatsResponse;
    node_expand_volume = expand(NodeExpandVolumeRequest) NodeExpandVolumeResponse;
}
