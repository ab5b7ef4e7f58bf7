//! A call to another member over its control connection, for callers that treat all failures alike.

use prost::Message;

use nodenomad_model::id::NodeId;
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::Class;

/// Returns `None` if the connection or the call fails, or if the response is malformed. A member that refuses the call
/// sends no bytes, which decode as the default message. The call has no timeout.
pub(crate) async fn call_member<R: Message + Default>(
    peers: &Peers,
    node: NodeId,
    kind: u16,
    request: &impl Message,
) -> Option<R> {
    let caller = peers.caller(node, Class::Control).await.ok()?;
    let response = caller.call(kind, request.encode_to_vec().into()).await.ok()?;
    R::decode(response).ok()
}
