//! The warning about tokens that are in use and expire soon.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_gateway::Host;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{CredentialKind, CredentialRecord, UserRecord};
use nodenomad_net::identity::{Secrets, UserToken};
use nodenomad_node::meta::metadata::MetadataBatch;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::observation;
use nodenomad_view::view_model::Topic;
use prost::Message;

const DAY_MS: u64 = 24 * 3600 * 1000;
const LIMIT: Duration = Duration::from_secs(60);

/// Stores a token of `ann` that was created 30 days ago.
async fn add_token(world: &World, left_days: u64) -> UserToken {
    let token = UserToken::generate(&Secrets::Simulated(world.rng.fork()));
    let record = CredentialRecord {
        id: token.id.clone(),
        user: "ann".to_owned(),
        kind: CredentialKind::CredentialToken.into(),
        hash: Bytes::copy_from_slice(&token.secret_hash()),
        created_at_ms: world.now_ms() - 30 * DAY_MS,
        expires_at_ms: world.now_ms() + left_days * DAY_MS + DAY_MS / 2,
        ..CredentialRecord::default()
    };
    store(world, &SystemKey::Credential(token.id.clone()), record.encode_to_vec()).await;
    token
}

async fn store(world: &World, key: &SystemKey, record: Vec<u8>) {
    let node = world.machine(0).node();
    node.requests.metadata.commit(MetadataBatch::default().put(key, record, None)).await.unwrap();
    node.requests.controller.sync_view().await.unwrap();
}

#[test]
fn a_token_in_use_is_reported_before_it_expires() {
    for_seeds("a_token_in_use_is_reported_before_it_expires", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let ann = UserRecord { name: "ann".to_owned(), ..UserRecord::default() };
        store(&world, &SystemKey::User("ann".to_owned()), ann.encode_to_vec()).await;
        let expiring = add_token(&world, 3).await;
        let lasting = add_token(&world, 20).await;
        let _unused = add_token(&world, 1).await;
        for n in [1, 2] {
            let machine = world.machine(n);
            let host = Host::start(machine.node().handle(machine.address.clone()), None, world.rng.fork());
            for token in [&expiring, &lasting] {
                let from = SocketAddr::from(([127, 0, 0, 1], 1));
                assert!(host.verify_token(from, token).await.unwrap().is_some());
            }
        }

        let warnings = || async {
            let all = observation::from_leader(&client).await.unwrap().messages.into_iter();
            all.filter(|it| matches!(it.topic, Topic::Token(_))).map(|it| it.text).collect::<Vec<_>>()
        };
        world.until("the token is reported", LIMIT, || async { !warnings().await.is_empty() }).await;
        let is_healthy = || async { observation::health(&client).await.unwrap().healthy };
        world.until("the cluster is healthy", LIMIT, is_healthy).await;
        assert_eq!(warnings().await, [format!("token {} of ann is in use, and expires in 3d", expiring.id)]);

        let credential = SystemKey::Credential(expiring.id.clone());
        world.machine(0).node().requests.metadata.remove(&credential).await.unwrap();
        world.until("the revocation ends the warning", LIMIT, || async { warnings().await.is_empty() }).await;
    });
}
