//! What members report about their secret files, and about a second cluster in a registry or on a LAN.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_client::Client;
use nodenomad_net::transport::Address;
use nodenomad_net::wire::{SecretRotate, admin_request};
use nodenomad_node::joining::formation::candidate::Discovery;
use nodenomad_node::joining::formation::neighbors::Neighbors;
use nodenomad_node::joining::formation::registry::Registry;
use nodenomad_simulation::log_capture::LogCapture;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;
use nodenomad_view::severity::Severity;
use nodenomad_view::view_model::Topic;
use tokio::time::sleep;

use super::fleet::{A, B, C, FOUNDERS, Fleet, QUIET_TIME, name, secret_file};

/// A registry or a LAN that shows the first three machines, and counts its lookups.
#[derive(Debug, Default)]
struct Listing(AtomicU64);

impl Listing {
    fn lookup(&self) -> Vec<Address> {
        self.0.fetch_add(1, Ordering::Relaxed);
        FOUNDERS.map(name).map(Address).to_vec()
    }
}

impl Registry for Listing {
    fn addresses(&self) -> BoxFuture<'_, Result<Vec<Address>, String>> {
        Box::pin(std::future::ready(Ok(self.lookup())))
    }
}

impl Discovery for Listing {
    fn members(&self) -> BoxFuture<'_, Vec<Address>> {
        Box::pin(std::future::ready(self.lookup()))
    }
}

/// Founds three clusters of one node each, without a list. Only the first two have the same secret.
async fn three_clusters(world: &Rc<World>) -> Rc<Fleet> {
    let fleet = Fleet::new(world, 3, 0);
    *fleet.setup(C).file.lock() = secret_file("x", u64::MAX);
    FOUNDERS.into_iter().for_each(|n| fleet.setup(n).new_cluster = true);
    fleet.start(&FOUNDERS).await;
    fleet.wait_until_ready(&FOUNDERS).await;
    fleet
}

fn watch_neighbors(world: &World, n: usize, neighbors: Neighbors) {
    drop(world.machine(n).spawn(|node| node.requests.formation.clone().watch_neighbors(neighbors)));
}

/// Returns the kinds of the cluster's problems, and the texts of its warnings.
async fn findings(client: &Client) -> (Vec<ProblemKind>, Vec<String>) {
    let model = observation::model(client, observation::LeaderWait::UntilTimeout).await.unwrap();
    let kinds = model.health.problems.iter().map(|problem| problem.kind).collect();
    let checks = model.messages.into_iter().filter(|it| matches!(it.topic, Topic::Check(..)));
    (kinds, checks.filter(|it| it.state == Severity::Warning).map(|it| it.text).collect())
}

#[test]
fn lan_reveals_only_a_cluster_with_the_same_secret() {
    for_seeds("lan_reveals_only_a_cluster_with_the_same_secret", [1], |world| async move {
        let fleet = three_clusters(&world).await;
        let log = LogCapture::start("nodenomad_node::joining::formation=warn");
        for n in [A, B] {
            watch_neighbors(&world, n, Neighbors::on_lan(Arc::new(Listing::default())));
        }
        // This includes a poll of the empty list of founders, which must not clear the finding.
        sleep(2 * QUIET_TIME).await;
        for n in [A, B] {
            let found = findings(&fleet.client(&[n]).await).await;
            assert_eq!(found, (vec![ProblemKind::SecondCluster], Vec::new()));
        }
        assert_eq!(log.count("a peer is not part of this cluster"), 2, "{}", log.text());
        assert!(log.count("refused a node that has a different secret") <= 2, "{}", log.text());

        fleet.wipe(&[B]);
        sleep(QUIET_TIME).await;
        assert_eq!(findings(&fleet.client(&[A]).await).await, (Vec::new(), Vec::new()));
    });
}

#[test]
fn registry_reveals_a_second_cluster() {
    for_seeds("registry_reveals_a_second_cluster", [1], |world| async move {
        let fleet = three_clusters(&world).await;
        let listing = Arc::new(Listing::default());
        watch_neighbors(&world, A, Neighbors::in_registry(listing.clone()));
        sleep(Duration::from_secs(100)).await;
        let warning = "n1 reports: c:7300 has a different secret, or none".to_owned();
        let found = findings(&fleet.client(&[A]).await).await;
        assert_eq!(found, (vec![ProblemKind::SecondCluster], vec![warning]));
        assert_eq!(listing.0.load(Ordering::Relaxed), 2, "one lookup per minute");
    });
}

#[test]
fn unregistered_secret_is_a_warning_until_it_is_registered() {
    for_seeds("unregistered_secret_is_a_warning_until_it_is_registered", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.form(&FOUNDERS).await;
        let install = |n: usize, letter: &str| *fleet.setup(n).file.lock() = secret_file(letter, 0);
        sleep(QUIET_TIME).await;
        fleet.stop(&FOUNDERS);
        FOUNDERS.into_iter().for_each(|n| install(n, "n"));
        fleet.start(&FOUNDERS).await;
        fleet.verify(&FOUNDERS).await;
        let client = fleet.client(&FOUNDERS).await;
        sleep(QUIET_TIME).await;
        let (problems, warnings) = findings(&client).await;
        assert_eq!((problems, warnings.len()), (Vec::new(), 3), "{warnings:?}");
        assert!(warnings.iter().all(|it| it.contains("does not accept its secret file")), "{warnings:?}");

        let public_key = Bytes::copy_from_slice(secret_file("n", 0).secret.public_key());
        client.admin(admin_request::Body::SecretRotate(SecretRotate { public_key })).await.unwrap();
        sleep(QUIET_TIME).await;
        assert_eq!(findings(&client).await, (Vec::new(), Vec::new()));

        install(A, "s");
        sleep(QUIET_TIME).await;
        let warnings = findings(&client).await.1;
        assert!(warnings.len() == 1 && warnings[0].contains("the previous secret"), "{warnings:?}");
    });
}
