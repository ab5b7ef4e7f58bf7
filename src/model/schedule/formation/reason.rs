//! The reasons why a node neither joins nor founds a cluster, worded for its log and for `/readyz`.

/// Why a peer's state is unknown. None of these cases counts as an empty directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// The name has no address.
    Unresolved,
    /// The peer did not respond.
    NoAnswer,
    /// The peer did not prove that it has this node's secret.
    OtherSecret,
}

impl Silence {
    /// Describes the silence of the peer with this name.
    pub fn describe(self, name: &str) -> String {
        match self {
            Silence::Unresolved => format!("{name} does not resolve"),
            Silence::NoAnswer => format!("no answer from {name}"),
            Silence::OtherSecret => format!("{name} has a different secret, or none"),
        }
    }
}

/// Why a node without a cluster waits. Text fields hold the names of peers and the IDs of clusters, in the order of
/// the message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitReason {
    /// Members of several clusters answered.
    #[error(
        "the peers belong to different clusters: {0}; wipe the nodes of one, or choose one with --cluster"
    )]
    SeveralClusters(String),
    /// Only members of a cluster that this node must not join answered.
    #[error("{0} belongs to cluster {1}, but this node expects cluster {2}")]
    OtherCluster(String, String, String),
    /// The cluster exists, but cannot admit this node.
    #[error("cannot join cluster {1} through {0}: {2}")]
    NotAdmitted(String, String, String),
    /// A promise to another cluster still binds this node.
    #[error("this node has promised to wait for the new cluster {0}")]
    Promised(String),
    /// A name on the list stands for several machines.
    #[error("no member answers at {0}, and a name with several addresses cannot found a cluster")]
    SharedName(String),
    /// A node without a list has found no cluster to join. The text describes the nodes that it has found.
    #[error("no member on the LAN has this secret{0}; the first node of a new cluster needs --bootstrap")]
    NoMemberOnLan(String),
    /// Some founders did not answer.
    #[error("{present} of {total} founders are present; {missing}")]
    Absent {
        /// The number of founders that answered.
        present: usize,
        /// The number of founders.
        total: usize,
        /// Why each of the others counts as absent.
        missing: String,
    },
    /// A node has begun to join a cluster.
    #[error(
        "{0} has begun to join a cluster that no peer belongs to; start that cluster, or empty the node's directory"
    )]
    NotEmpty(String),
    /// A node was started with `--cluster`.
    #[error("{0} expects cluster {1} (--cluster), but no peer belongs to it")]
    Expects(String, String),
    /// Two names reach the same data directory.
    #[error("{0} and {1} are the same node, or copies of one data directory")]
    SameDirectory(String, String),
    /// This node is not a founder.
    #[error("this node is not on the list of founders, and waits until they have founded the cluster")]
    NotListed,
    /// A founder has another list.
    #[error("{0} has a different list of founders: {1}")]
    OtherList(String, String),
    /// The list is too short to protect against a lost disk.
    #[error("a list of fewer than three founders needs --single-node to found a cluster")]
    TooFew,
    /// Nothing authorizes a new cluster.
    #[error(
        "all founders are empty, but the secret file of {0} has no found-until time in the future; if a cluster \
         existed, check that its disks are mounted; otherwise create a new secret with `nomad token secret` and \
         restart all founders with it, or start one founder once with --new-cluster"
    )]
    Unauthorized(String),
    /// The founders' releases are too far apart.
    #[error("the founders support no common cluster version; run the same release on all of them")]
    NoCommonVersion,
    /// The node has only just started.
    #[error("all founders are empty; listening for members of an existing cluster")]
    Listening,
    /// Another founder does not agree to found a cluster.
    #[error("{0} is waiting: {1}")]
    PeerWaits(String, String),
    /// All founders agree, and another one creates the cluster.
    #[error("all founders are present; {0} creates the cluster")]
    Founder(String),
}

impl WaitReason {
    /// Returns true if this node itself objects to a new cluster. The objections of other founders are not
    /// repeated, because two nodes would otherwise wait for each other.
    pub fn is_obstacle(&self) -> bool {
        !matches!(self, WaitReason::PeerWaits(..) | WaitReason::Founder(_))
    }
}
