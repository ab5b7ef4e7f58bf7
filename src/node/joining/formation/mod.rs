//! # Automatic cluster formation from a list of founders and a shared secret
//!
//! Every node permanently runs with the same list and secret. A node without a cluster ([`candidate`]) polls the list
//! until it can join or found one. A member ([`agent`]) answers those polls, admits nodes, and polls the list too,
//! to find out whether its own directory is outdated. The rules are in [`nodenomad_model::schedule::formation`].
//!
//! ```text
//! first founder                          every founder, including the first
//! poll                     ------->
//!                          <-------      "empty, same list, and I see the same"
//! poll, promise X          ------->      stores the promise; for 10 s joins only X, and promises nothing else
//!                          <-------      "empty, same list, promised X"
//! writes member.json within 5 s
//! creates the first user, stores admin.toml, deletes authority.bin
//!                          <-------      poll; then stores X and a key; join
//! the meta leader opens the cluster to clients once the shards have their voters
//! ```
//!
//! Each request has its own connection, on which both sides prove the secret ([`exchange`], [`keyring`]). A service
//! [`registry`] or the LAN can take the place of the list. The meta leader then polls its [`neighbors`] there.
//!
//! ## Invariants and what guards each
//!
//! - Founders that start in any order, and crash at any time, form one cluster: guarded by
//!   `cluster::formation::founding::founders_form_one_cluster_despite_power_cuts`.
//! - Authorization to found expires: guarded by `cluster::formation::founding::empty_founders_do_not_found_after_the_deadline`.
//! - The founders are distinct directories, and all support the cluster's version: guarded by
//!   `cluster::formation::founding::two_names_of_one_node_do_not_found`,
//!   `cluster::formation::founding::cluster_starts_at_a_version_that_all_founders_support`.
//! - Only a node that has never sent a join request counts as empty: guarded by
//!   `cluster::formation::founding::joining_node_is_not_empty`.
//! - A member neither serves nor admits while a peer has a longer history: guarded by
//!   `cluster::formation::lost_disks::early_copy_of_the_founder_neither_serves_nor_admits`.
//! - The founder admits nodes only after it has created the first user, and a key is admitted once: guarded by
//!   `cluster::formation::founding::founder_admits_nodes_only_after_the_first_user_exists`,
//!   `cluster::formation::founding::lost_join_responses_create_no_members`.
//! - No write is acknowledged before the initial shards have their voters: guarded by
//!   `cluster::formation::founding::clients_wait_until_the_cluster_opens`.
//! - A member is replaced before it is removed: guarded by
//!   `cluster::formation::lost_disks::silent_replacement_removes_no_member`,
//!   `cluster::formation::lost_disks::rolling_replacement_of_all_disks_loses_no_write`.
//! - No data is discarded automatically: guarded by
//!   `cluster::formation::lost_disks::last_copy_is_kept_when_a_majority_is_lost`.
//! - A second cluster with the same secret is reported: guarded by
//!   `cluster::formation::secrets::two_clusters_report_each_other_until_one_is_wiped`,
//!   `cluster::formation::checks::registry_reveals_a_second_cluster`,
//!   `cluster::formation::checks::lan_reveals_only_a_cluster_with_the_same_secret`.
//! - Revoking a node invalidates the secret: guarded by
//!   `cluster::formation::secrets::revoking_a_node_invalidates_the_secret`.

pub mod keyring;
pub mod exchange;
pub mod progress;
pub mod registry;
pub mod options;
pub mod candidate;
pub mod neighbors;
pub mod agent;
