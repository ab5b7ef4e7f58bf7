//! Findings about classes that the nodes cannot satisfy, and about copies of confined rows.

use bytes::Bytes;
use nodenomad_client::Client;
use nodenomad_model::metadata::class::{Class, PrefixClass};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_net::identity::JoinToken;
use nodenomad_node::meta::metadata::MetadataBatch;
use nodenomad_simulation::World;
use prost::Message;
use tokio::time::sleep;

use super::{Case, Followed, Found, GIB, SECOND, create_view, execute, fill};

const SSD: &str = "disk=ssd";
const COLD: &str = "storage=cold";
const COUNTRY: &str = "country=de";
/// The options that confine the rows of a class to the nodes with the label [`COUNTRY`].
const CONFINED: [&str; 2] = ["placement=performance", "label=country=de"];

/// Gives the next node the zone and the label.
fn describe_next_node(world: &World, (zone, label): (&str, &str)) {
    world.zone.replace(zone.to_owned());
    world.labels.replace(label.split_whitespace().map(str::to_owned).collect());
}

/// Starts a node for each zone and label. Fewer than three nodes keep one replica of each shard.
async fn start(world: &World, nodes: &[(&str, &str)]) -> Client {
    describe_next_node(world, nodes[0]);
    let client = world.start_single_node().await;
    if nodes.len() < 3 {
        world.configure(&client, "replicas", "1").await;
    }
    let token = world.token().await;
    for node in &nodes[1..] {
        describe_next_node(world, *node);
        world.join(&token).await;
    }
    if nodes.len() >= 3 {
        world.wait_until_replicated(&client).await;
    }
    // The meta leader takes labels and disk space from the nodes' reports.
    sleep(5 * SECOND).await;
    client
}

/// Joins a node in `zone` with the token that the hint's command prints, after which the finding must be gone.
async fn add_node(case: &Case, found: Found, zone: &str) -> Followed {
    let output = found.run().await;
    let token = output.split(' ').find_map(|word| word.strip_prefix("NODENOMAD_TOKEN="));
    let token: JoinToken = token.unwrap_or_else(|| panic!("no token in: {output}")).parse().unwrap();
    describe_next_node(&case.world, (zone, ""));
    case.world.join(&token).await;
    case.wait_until_gone(&found.client, "a node has joined").await
}

/// Runs the command that performs a step which the hint only describes, after which the finding must be gone.
async fn perform(case: &Case, client: &Client, line: &str) -> Followed {
    let output = execute(client, line).await.unwrap();
    case.wait_until_gone(client, &format!("nomad {line}: {output}")).await
}

/// Returns the text between `before` and `after` in the hint.
fn hinted<'a>(found: &'a Found, before: &str, after: &str) -> &'a str {
    let part = found.message.hint.split_once(before).and_then(|(_, rest)| rest.split_once(after));
    part.unwrap_or_else(|| panic!("{:?} lacks {before:?} or {after:?}", found.message)).0
}

pub(super) async fn class_with_too_few_nodes(case: Case) -> Followed {
    let client = start(&case.world, &[("", ""); 3]).await;
    client.set_class(b"d/", "persistent", &["copies=3"]).await.unwrap();
    execute(&client, "node drain n3 --force").await.unwrap();
    add_node(&case, case.wait(&client).await.saying("needs 3 nodes, but only 2 are available"), "").await
}

/// The cluster refuses a class that lacks nodes, so the node loses its label afterwards.
async fn without_the_label(case: &Case) -> Found {
    let client = start(&case.world, &[("", SSD)]).await;
    client.set_class(b"d/", "persistent", &["placement=performance"]).await.unwrap();
    execute(&client, "node label n1 --remove disk --force").await.unwrap();
    case.wait(&client).await.saying("needs 1 node with the label disk=ssd, but none is available")
}

pub(super) async fn missing_label(case: Case) -> Followed {
    case.resolve(&without_the_label(&case).await.client).await
}

/// The hint's second step gives the class its nodes, and leaves the finding of `spilled_class`.
pub(super) async fn missing_label_with_spill(case: Case) -> Followed {
    let found = without_the_label(&case).await;
    let option = hinted(&found, ", or add ", " to the class");
    found.client.set_class(b"d/", "persistent", &["placement=performance", option]).await.unwrap();
    case.wait(&found.client).await.saying("spills to n1");
    Followed
}

pub(super) async fn spilled_class(case: Case) -> Followed {
    let client = case.world.start_single_node().await;
    client.set_class(b"d/", "persistent", &["placement=performance", "spill=yes"]).await.unwrap();
    case.wait(&client).await.saying("spills to n1, because there are too few nodes with the label disk=ssd");
    case.resolve(&client).await
}

pub(super) async fn missing_cold_node(case: Case) -> Followed {
    let client = start(&case.world, &[("", ""), ("", COLD)]).await;
    client.set_class(b"d/", "persistent", &["tier=auto"]).await.unwrap();
    execute(&client, "node label n2 --remove storage --force").await.unwrap();
    case.wait(&client).await.saying("the cold tier of the class of \"d/\" needs 1 node");
    case.resolve(&client).await
}

pub(super) async fn data_on_a_cold_node(case: Case) -> Followed {
    let client = start(&case.world, &[("", COLD)]).await;
    let found = case.wait(&client).await.saying("too few nodes outside the cold tier");
    found.advises("add nodes without the label storage=cold").await;
    describe_next_node(&case.world, ("", ""));
    case.world.join(&case.world.token().await).await;
    case.wait_until_gone(&client, "a node without the label has joined").await
}

pub(super) async fn too_few_regions(case: Case) -> Followed {
    let client = start(&case.world, &[("r1/a", SSD), ("r1/b", SSD), ("r2/a", SSD), ("r3/a", "")]).await;
    client.set_class(b"d/", "persistent", &["placement=performance"]).await.unwrap();
    let found = case.wait(&client).await.saying("does not survive the loss of a region");
    let label = hinted(&found, "provide nodes with the label ", " in three regions");
    perform(&case, &client, &format!("node label n4 {label}")).await
}

/// Without `spill`, the cluster would refuse the class.
pub(super) async fn too_few_zones(case: Case) -> Followed {
    let client = start(&case.world, &["a", "a", "b", "b", "b"].map(|zone| (zone, ""))).await;
    client.set_class(b"d/", "persistent", &["placement=durability", "spill=yes"]).await.unwrap();
    add_node(&case, case.wait(&client).await.saying("the zones allow only 4"), "c").await
}

/// `placement=cost` needs space to grow, which a disk below its reserve does not have.
async fn without_space(case: &Case) -> Found {
    let client = start(&case.world, &[("", "")]).await;
    client.set_class(b"big/", "persistent", &["placement=cost"]).await.unwrap();
    fill(&client, 100, 1000).await;
    case.world.machine(0).disk.borrow().leave_free(200 << 20);
    case.wait(&client).await.saying("20% growth, which its nodes (n1) do not have")
}

pub(super) async fn class_without_space(case: Case) -> Followed {
    let found = without_space(&case).await;
    assert!(found.message.hint.starts_with("free disk space"), "{:?}", found.message);
    case.world.machine(0).disk.borrow().leave_free(10 * GIB);
    case.wait_until_gone(&found.client, "the disk has space").await
}

pub(super) async fn class_without_space_to_free(case: Case) -> Followed {
    add_node(&case, without_space(&case).await, "").await
}

/// Gives `prefix` a class with the further `options`, which does not confine its rows yet.
async fn set_spilling_class(client: &Client, prefix: &[u8], options: &[&str]) {
    let options = [&CONFINED[..], options, &["spill=yes"][..]].concat();
    client.set_class(prefix, "persistent", &options).await.unwrap();
}

/// Confines the rows of a class by writing its record, because the controller refuses a change that adds a leak.
async fn confine(world: &World, prefix: &[u8], options: &[&str]) {
    let class = Class::parse("persistent", &[&CONFINED[..], options].concat()).unwrap();
    let record = PrefixClass::new(prefix, class).unwrap().to_record();
    let (node, key) = (world.machine(0).node(), SystemKey::Class(Bytes::copy_from_slice(prefix)));
    let stamp = |key: &SystemKey| node.requests.metadata.read(key).unwrap().map(|(_, stamp)| stamp);
    let change = MetadataBatch::default()
        .put(&SystemKey::ClassesVersion, Bytes::new(), stamp(&SystemKey::ClassesVersion))
        .put(&key, record.encode_to_vec(), stamp(&key));
    node.requests.metadata.commit(change).await.unwrap();
    node.requests.controller.sync_view().await.unwrap();
}

/// Follows both steps of the hint. The second is the same for all leaks.
pub(super) async fn leak_through_an_outbox(case: Case) -> Followed {
    const AVAILABLE: &str = "writes=available";
    case.world.services.borrow_mut().outbox = true;
    let client = start(&case.world, &[("", COUNTRY)]).await;
    for (kept, before, after) in [(None, "use ", ", or"), (Some(AVAILABLE), ", or add ", " to the class")] {
        set_spilling_class(&client, b"d/", &[AVAILABLE]).await;
        confine(&case.world, b"d/", &[AVAILABLE]).await;
        let found = case.wait(&client).await.saying("writes=available can copy them to any node");
        let options: Vec<&str> =
            CONFINED.into_iter().chain(kept).chain([hinted(&found, before, after)]).collect();
        perform(&case, &client, &format!("class set d/ persistent {}", options.join(" "))).await;
    }
    Followed
}

pub(super) async fn leak_through_an_index(case: Case) -> Followed {
    let client = start(&case.world, &[("", COUNTRY)]).await;
    set_spilling_class(&client, b"d/", &[]).await;
    let schema = r#"{"title": "user", "x-prefix": "d/u/",
        "properties": {"name": {"type": "string", "x-index": true}}}"#;
    client.apply_schema(schema).await.unwrap();
    confine(&case.world, b"d/", &[]).await;
    let found = case.wait(&client).await.saying("the indexes of the schema user can copy them");
    let (prefix, options) = (hinted(&found, "give `", "`"), hinted(&found, "its own class with ", ", or"));
    perform(&case, &client, &format!("class set {prefix} persistent {options}")).await
}

pub(super) async fn leak_through_a_view(case: Case) -> Followed {
    case.world.services.borrow_mut().views = true;
    case.world.services.borrow_mut().jobs = true;
    let client = start(&case.world, &[("", COUNTRY)]).await;
    set_spilling_class(&client, b"big/", &[]).await;
    create_view(&client).await;
    confine(&case.world, b"big/", &[]).await;
    case.wait(&client).await.saying("the view total can copy them").advises("do without the view").await;
    perform(&case, &client, "view drop total").await
}
