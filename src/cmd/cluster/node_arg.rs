//! A command's argument that identifies a node by its ID, its name or its address.

use std::convert::Infallible;
use std::str::FromStr;

use nodenomad_admin::members::MEMBER_TIMEOUT;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, format_nodes};
use nodenomad_view::{metadata, node_names};

use crate::cluster::session;
use crate::output::failure::Failure;

#[derive(Clone, Debug)]
pub struct NodeArg(String);

impl FromStr for NodeArg {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<NodeArg, Infallible> {
        Ok(NodeArg(text.to_owned()))
    }
}

impl NodeArg {
    /// An ID is returned unchecked, because each command has its own rules for nodes that are not members.
    pub async fn id(&self, client: &Client) -> Result<NodeId, Failure> {
        if let Ok(id) = self.0.parse() {
            return Ok(id);
        }
        // The cached map is available without a quorum, but may lack a name that was just given.
        let mut found = node_names::find(&metadata::to_wire(client, &client.map()), &self.0);
        if found.len() != 1
            && let Ok(map) = Box::pin(session::map(&client.with_timeout(MEMBER_TIMEOUT))).await
        {
            found = node_names::find(&map, &self.0);
        }
        let error = match found[..] {
            [id] => return Ok(id),
            [] => format!("no node has the ID, name or address {:?}", self.0),
            _ => format!("{:?} matches several nodes: {}", self.0, format_nodes(&found)),
        };
        Err(Failure::usage(error).hint("nomad node ls"))
    }

    pub async fn optional(node: Option<NodeArg>, client: &Client) -> Result<Option<NodeId>, Failure> {
        Ok(NodeArg::ids(node.as_slice(), client).await?.pop())
    }

    pub async fn ids(nodes: &[NodeArg], client: &Client) -> Result<Vec<NodeId>, Failure> {
        futures_util::future::try_join_all(nodes.iter().map(|node| node.id(client))).await
    }
}
