//! Both ends of the call that reserves a name in another datacenter (`creators-ask-first`).

use meridian_index::UniqueName;
use meridian_object::{NAME_WAIT, NameReply, reserve_name};
use meridian_types::DatacenterId;
use meridian_types::encoding::{decode_message, encode_message};
use meridian_wire::call;
use meridian_wire::replication::{ReserveNameReply, ReserveNameRequest};
use tonic::Status;

use crate::local::Local;
use crate::peers::{LaneState, Source};

/// `None` if the datacenter is known to be unreachable, or does not respond in time.
pub(crate) async fn reserve_at(local: &Local, source: &Source, name: &UniqueName, turn: u32) -> Option<NameReply> {
    if source.is_silent() || matches!(source.facts.lock().blob_lane, LaneState::Failing { .. }) {
        return None;
    }
    let request = ReserveNameRequest { caller: local.caller(), name: encode_message(name).into(), turn };
    let mut client = source.client();
    let reply = call(NAME_WAIT, request, |request| async move { client.reserve_name(request).await }).await.ok()?;
    Some(NameReply { holder: decode_message(&reply.holder).ok()?, is_blocked: reply.blocked })
}

/// Responds to the request of the datacenter `by`.
pub(crate) async fn reserve_here(
    local: &Local,
    request: &ReserveNameRequest,
    by: DatacenterId,
) -> Result<ReserveNameReply, Status> {
    let name: UniqueName =
        decode_message(&request.name).map_err(|error| Status::invalid_argument(format!("name: {error}")))?;
    let reply = reserve_name(&local.meta, &name, request.turn, by).await;
    let NameReply { holder, is_blocked } = reply.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(ReserveNameReply { holder: encode_message(&holder).into(), blocked: is_blocked })
}
