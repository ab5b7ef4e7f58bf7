//! Different secrets and clusters on one list, and the rotation and revocation of the secret.

use bytes::Bytes;
use nodenomad_client::{Client, Error};
use nodenomad_net::wire::{
    AccessRequest, CredentialRevoke, SecretRotate, access_request, admin_request, credential_revoke::Whose,
};

use nodenomad_simulation::for_seeds;
use nodenomad_simulation::log_capture::LogCapture;

use super::fleet::{A, B, C, D, FOUNDERS, Fleet, name, secret_file};

fn install(fleet: &Fleet, machines: &[usize], letter: &str) {
    machines.iter().for_each(|n| *fleet.setup(*n).file.lock() = secret_file(letter, u64::MAX));
}

async fn rotate(client: &Client, letter: &str) -> Result<(), Error> {
    let public_key = Bytes::copy_from_slice(secret_file(letter, 0).secret.public_key());
    client.admin(admin_request::Body::SecretRotate(SecretRotate { public_key })).await.map(drop)
}

#[test]
fn different_secret_is_reported_on_both_sides() {
    for_seeds("different_secret_is_reported_on_both_sides", [1], |world| async move {
        let fleet = Fleet::new(&world, 4, 3);
        install(&fleet, &[C], "x");
        install(&fleet, &[D], "y");
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&[A, B], "c:7300 has a different secret").await;
        fleet.wait_for_reason(&[C], "a:7300 has a different secret").await;
        install(&fleet, &[C], "s");
        fleet.verify(&FOUNDERS).await;
        let log = LogCapture::start("nodenomad_node::joining::formation=warn");
        fleet.start(&[D]).await;
        fleet.assert_waiting(&[D], "a:7300 has a different secret").await;
        assert!((3..=9).contains(&log.count("refused a node that has a different secret")), "{}", log.text());
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn two_clusters_report_each_other_until_one_is_wiped() {
    for_seeds("two_clusters_report_each_other_until_one_is_wiped", [1], |world| async move {
        let (fleet, log) =
            (Fleet::new(&world, 4, 1), LogCapture::start("nodenomad_node::joining::formation=warn"));
        fleet.setup(B).founders = vec![name(B)];
        [A, B].into_iter().for_each(|n| fleet.setup(n).single_node = true);
        fleet.start(&[B]).await;
        fleet.form(&[A]).await;
        fleet.wait_until_ready(&[B]).await;
        let ids = [A, B].map(|n| fleet.map(n).cluster_id().to_owned());
        fleet.stop(&[A, B]);
        FOUNDERS.into_iter().for_each(|n| fleet.setup(n).founders = FOUNDERS.map(name).to_vec());
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&[C], "different clusters").await;
        let problem =
            format!("b:7300 belongs to cluster {}, but this node belongs to cluster {}", ids[1], ids[0]);
        let client = fleet.client(&[A]).await;
        let (_, details) = client.node_status_with_details(world.machine(A).id()).await.unwrap();
        assert_eq!(Vec::from_iter(details.evidence[0].findings.iter().map(|it| &it.text)), [&problem]);
        assert_eq!((log.count(&problem), log.count("a:7300 belongs to cluster")), (1, 1));
        fleet.wipe(&[B]);
        fleet.start(&[B]).await;
        fleet.verify_writes(&FOUNDERS).await;
        assert_eq!((fleet.map(B).cluster_id(), fleet.clusters()), (ids[0].as_str(), (2, 2)));
    });
}

#[test]
fn changed_file_has_no_effect_until_the_rotation() {
    for_seeds("changed_file_has_no_effect_until_the_rotation", [1], |world| async move {
        let (fleet, late) = (Fleet::new(&world, 5, 3), 4);
        let client = fleet.form(&FOUNDERS).await;
        install(&fleet, &[A, B, C, D], "n");
        fleet.start(&[D]).await;
        fleet.assert_waiting(&[D], "does not accept this secret").await;
        rotate(&client, "n").await.unwrap();
        // The previous secret is still valid.
        fleet.start(&[late]).await;
        fleet.verify(&[A, B, C, D, late]).await;
    });
}

#[test]
fn revoking_a_node_invalidates_the_secret() {
    for_seeds("revoking_a_node_invalidates_the_secret", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        let client = fleet.form(&FOUNDERS).await;
        let whose = Some(Whose::Node(world.machine(C).id().0));
        let body = Some(access_request::Body::CredentialRevoke(CredentialRevoke { whose }));
        client.admin(admin_request::Body::Access(AccessRequest { body })).await.unwrap();
        fleet.wipe(&[C]);
        fleet.start(&[C]).await;
        fleet.assert_waiting(&[C], "does not accept this secret").await;
        assert!(matches!(rotate(&client, "s").await, Err(Error::Invalid(_))));
        rotate(&client, "n").await.unwrap();
        fleet.assert_waiting(&[C], "does not accept this secret").await;
        install(&fleet, &FOUNDERS, "n");
        fleet.verify(&FOUNDERS).await;
    });
}
