//! The first start of a cluster, and the cases in which empty nodes must not found one.

use std::path::Path;

use nodenomad_model::version::{ClusterVersion, SUPPORTED, VersionRange};
use nodenomad_net::wire::{Request, WriteRequest, reply, request};
use nodenomad_node::joining::formation::candidate::PROMISE_DURATION;
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::log_capture::LogCapture;
use tokio::time::{Instant, sleep};

use super::fleet::{A, B, C, D, FOUNDERS, Fleet, name};

#[test]
fn founders_form_one_cluster_despite_power_cuts() {
    for_seeds("founders_form_one_cluster_despite_power_cuts", 1..=6, |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        let first = world.rng.between(0, 3) as usize;
        for n in (first..first + 3).map(|n| n % 3) {
            fleet.start(&[n]).await;
            sleep(world.random_duration_ms(0, 2000)).await;
        }
        // Each cut follows a step of founding or joining closely.
        for (n, file) in [(A, "member.json"), (B, "joining.bin"), (C, "member.json"), (B, "member.json")] {
            fleet.as_soon_as(|| fleet.has_file(n, file) || fleet.has_file(n, "member.json")).await;
            sleep(world.random_duration_ms(0, 20)).await;
            let victim = [n, A][world.rng.between(0, 2) as usize];
            fleet.stop(&[victim]);
            fleet.start(&[victim]).await;
        }
        fleet.verify(&FOUNDERS).await;
        assert_eq!((fleet.members(A), fleet.fewest_voters.get()), (vec![1, 2, 3], 3));
    });
}

#[test]
fn missing_founder_is_named_during_the_first_poll() {
    for_seeds("missing_founder_is_named_during_the_first_poll", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        world.partition(A, C, true);
        fleet.start(&[B, C]).await;
        fleet.start(&[A]).await;
        fleet
            .as_soon_as(|| fleet.reason(A).is_some_and(|it| it.ends_with("no answer yet from c:7300")))
            .await;
        world.partition(A, C, false);
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn late_names_and_broken_links_are_named() {
    for_seeds("late_names_and_broken_links_are_named", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        world.net.set_name(&name(C), &[]);
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "2 of 3 founders are present; c:7300 does not resolve").await;
        world.partition(A, C, true);
        world.net.set_name(&name(C), &[&world.machine(C).address]);
        fleet.assert_waiting(&[A], "2 of 3 founders are present; no answer from c:7300").await;
        world.partition(B, C, true);
        fleet.wait_for("B misses C", || fleet.reason(B).is_some_and(|it| it.starts_with("2 of 3"))).await;
        world.partition(A, C, false);
        fleet
            .assert_waiting(&[A], "b:7300 is waiting: 2 of 3 founders are present; no answer from c:7300")
            .await;
        world.partition(B, C, false);
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn empty_founders_do_not_found_after_the_deadline() {
    for_seeds("empty_founders_do_not_found_after_the_deadline", [1], |world| async move {
        let (fleet, all) = (Fleet::new(&world, 6, 3), [0, 1, 2, 3, 4, 5]);
        fleet.form(&FOUNDERS).await;
        fleet.form(&all[3..]).await;
        let disks = fleet.wipe(&FOUNDERS);
        // Even before the deadline, the other members reveal the cluster.
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "no quorum").await;
        fleet.stop(&all);
        fleet.expire_deadline();
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "--new-cluster").await;
        fleet.remount(disks).await;
        fleet.start(&all[3..]).await;
        fleet.verify(&all).await;
    });
}

#[test]
fn single_founder_needs_the_flag_and_the_deadline() {
    for_seeds("single_founder_needs_the_flag_and_the_deadline", [1], |world| async move {
        let fleet = Fleet::new(&world, 1, 1);
        fleet.start(&[A]).await;
        fleet.assert_waiting(&[A], "--single-node").await;
        fleet.stop(&[A]);
        fleet.setup(A).single_node = true;
        fleet.form(&[A]).await;
        fleet.expire_deadline();
        let disks = fleet.wipe(&[A]);
        fleet.start(&[A]).await;
        fleet.assert_waiting(&[A], "--new-cluster").await;
        fleet.remount(disks).await;
        fleet.verify(&[A]).await;
    });
}

#[test]
fn name_with_several_addresses_joins_but_never_founds() {
    for_seeds("name_with_several_addresses_joins_but_never_founds", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 1);
        let addresses = FOUNDERS.map(|n| world.machine(n).address.clone());
        world.net.set_name("all:7300", &addresses.each_ref().map(String::as_str));
        for n in FOUNDERS {
            let mut setup = fleet.setup(n);
            (setup.founders, setup.single_node) = (vec!["all:7300".to_owned()], true);
        }
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "several addresses").await;
        fleet.stop(&[C]);
        fleet.setup(C).founders = vec![name(C)];
        fleet.start(&[C]).await;
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn two_names_of_one_node_do_not_found() {
    for_seeds("two_names_of_one_node_do_not_found", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        world.net.set_name(&name(B), &[&world.machine(A).address]);
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "a:7300 and b:7300 are the same node").await;
        world.net.set_name(&name(B), &[&world.machine(B).address]);
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn nodes_that_advertise_addresses_find_themselves_among_names() {
    for_seeds("nodes_that_advertise_addresses_find_themselves_among_names", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        FOUNDERS.into_iter().for_each(|n| fleet.setup(n).advertise = world.machine(n).address.clone());
        fleet.form(&FOUNDERS).await;
        fleet.wipe(&[A]);
        fleet.start(&[A]).await;
        fleet.verify(&FOUNDERS).await;
        assert_eq!(fleet.members(A), [2, 3, 4], "the name on the list identifies the replaced member");
    });
}

#[test]
fn cluster_starts_at_a_version_that_all_founders_support() {
    for_seeds("cluster_starts_at_a_version_that_all_founders_support", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        let next = ClusterVersion(SUPPORTED.highest.0 + 1);
        world.machine(A).supports.set(VersionRange { highest: next, ..SUPPORTED });
        fleet.start(&FOUNDERS).await;
        fleet.verify(&FOUNDERS).await;
        assert_eq!(fleet.map(A).cluster_version(), SUPPORTED.highest);
    });
}

#[test]
fn joining_node_is_not_empty() {
    for_seeds("joining_node_is_not_empty", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.start(&FOUNDERS).await;
        fleet.as_soon_as(|| fleet.has_file(B, "joining.bin")).await;
        fleet.stop(&[B]);
        fleet.wipe(&[A, C]);
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "has begun to join").await;
        assert_eq!(fleet.clusters(), (1, 0));
        fleet.wipe(&[B]);
        fleet.start(&[B]).await;
        fleet.verify_writes(&FOUNDERS).await;
        assert_eq!(fleet.clusters(), (2, 1), "the first cluster never served");
    });
}

#[test]
fn promise_survives_a_power_cut() {
    for_seeds("promise_survives_a_power_cut", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.start(&FOUNDERS).await;
        fleet.as_soon_as(|| fleet.has_file(A, "member.json")).await;
        let promised_at = Instant::now();
        fleet.stop(&[B]);
        fleet.wipe(&[A, C]);
        fleet.start(&FOUNDERS).await;
        fleet.as_soon_as(|| fleet.has_file(A, "member.json")).await;
        assert!(promised_at.elapsed() >= PROMISE_DURATION);
        fleet.verify_writes(&FOUNDERS).await;
        assert_eq!(fleet.clusters(), (2, 1), "the first cluster never served");
    });
}

#[test]
fn data_without_a_membership_is_not_empty() {
    for_seeds("data_without_a_membership_is_not_empty", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.form(&FOUNDERS).await;
        let disks = fleet.wipe(&[A, B]);
        fleet.stop(&[C]);
        let rename = |from, to| world.machine(C).disk().rename(Path::new(from), Path::new(to)).unwrap();
        rename("member.json", "mislaid");
        fleet.start(&FOUNDERS).await;
        fleet.wait_for_reason(&[C], "Orphaned").await;
        fleet.assert_waiting(&[A, B], "no answer from c:7300").await;
        rename("mislaid", "member.json");
        fleet.start(&[C]).await;
        fleet.remount(disks).await;
        fleet.verify(&FOUNDERS).await;
    });
}

#[test]
fn founder_admits_nodes_only_after_the_first_user_exists() {
    for_seeds("founder_admits_nodes_only_after_the_first_user_exists", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.setup(A).stalls = true;
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&[B, C], "creating the first user").await;
        fleet.stop(&[A]);
        fleet.setup(A).stalls = false;
        fleet.start(&[A]).await;
        fleet.verify(&FOUNDERS).await;
        assert!(world.machine(B).node().view.current().access.is_enforced());
        assert!(!fleet.has_file(A, "authority.bin"));
    });
}

#[test]
fn lost_join_responses_create_no_members() {
    for_seeds("lost_join_responses_create_no_members", [1], |world| async move {
        let fleet = Fleet::new(&world, 4, 3);
        fleet.form(&FOUNDERS).await;
        fleet.start(&[D]).await;
        fleet.as_soon_as(|| fleet.has_file(D, "joining.bin")).await;
        assert!(!fleet.has_file(D, "member.json"));
        let before_response = fleet.snapshot(D);
        for _ in 0..3 {
            fleet.as_soon_as(|| fleet.has_file(D, "member.json")).await;
            fleet.swap_disk(D, before_response.deep_copy());
            fleet.start(&[D]).await;
        }
        fleet.verify(&[A, B, C, D]).await;
        assert_eq!(fleet.map(D).nodes().count(), 4);
    });
}

#[test]
fn clients_wait_until_the_cluster_opens() {
    for_seeds("clients_wait_until_the_cluster_opens", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.start(&FOUNDERS).await;
        fleet.as_soon_as(|| fleet.has_file(C, "joining.bin")).await;
        fleet.stop(&[C]);
        fleet.wait_for_reason(&[A, B], "until its shards are replicated").await;
        let client = fleet.client(&[A]).await;
        let refused = fleet.put(&client).await.unwrap_err();
        assert!(format!("{refused:?}").contains("not ready"), "{refused:?}");
        // A gateway makes its requests as the node itself.
        let body = Some(request::Body::Write(WriteRequest::default()));
        let request = Request { body, timeout_ms: 1000, ..Request::default() };
        let reply = world.machine(A).spawn(|node| {
            node.requests.clone().serve_in_process(node.member.node, request, Default::default())
        });
        let reply = reply.await.unwrap().body;
        assert!(
            matches!(&reply, Some(reply::Body::Failure(it)) if it.message.starts_with("not ready")),
            "{reply:?}"
        );
        fleet.start(&[C]).await;
        fleet.verify(&FOUNDERS).await;
        assert_eq!(fleet.fewest_voters.get(), 3);
        // The cluster stays open when it loses a voter.
        fleet.stop(&[A]);
        fleet.verify(&[B, C]).await;
    });
}

#[test]
fn cluster_opens_with_two_founders_or_one_replica() {
    for_seeds("cluster_opens_with_two_founders_or_one_replica", [1], |world| async move {
        let fleet = Fleet::new(&world, 2, 2);
        [A, B].into_iter().for_each(|n| fleet.setup(n).single_node = true);
        fleet.start(&[A, B]).await;
        fleet.verify(&[A, B]).await;
    });
    for_seeds("cluster_opens_with_two_founders_or_one_replica", [1], |world| async move {
        let fleet = Fleet::new(&world, 3, 3);
        fleet.start(&FOUNDERS).await;
        fleet.as_soon_as(|| world.machine(A).is_running()).await;
        world.configure(&fleet.client(&[A]).await, "replicas", "1").await;
        fleet.verify(&FOUNDERS).await;
        assert_eq!(fleet.fewest_voters.get(), 1);
    });
}

#[test]
fn new_volumes_found_only_when_authorized() {
    for_seeds("new_volumes_found_only_when_authorized", [1], |world| async move {
        let (fleet, log) =
            (Fleet::new(&world, 3, 3), LogCapture::start("nodenomad_node::joining::formation=warn"));
        fleet.form(&FOUNDERS).await;
        fleet.setup(B).cluster_id = Some(fleet.map(A).cluster_id().to_owned());
        fleet.wipe(&FOUNDERS);
        fleet.abandon_writes();
        fleet.start(&FOUNDERS).await;
        fleet.assert_waiting(&FOUNDERS, "(--cluster)").await;
        fleet.expire_deadline();
        fleet.stop(&[B]);
        fleet.setup(B).cluster_id = None;
        fleet.start(&[B]).await;
        fleet.assert_waiting(&FOUNDERS, "--new-cluster").await;
        assert_eq!(fleet.clusters(), (1, 1));
        fleet.stop(&[C]);
        fleet.setup(C).new_cluster = true;
        fleet.start(&[C]).await;
        fleet.verify_writes(&FOUNDERS).await;
        assert_eq!((fleet.clusters(), log.count("founding a new, empty cluster")), ((2, 2), 2));
        // A directory of another cluster is refused.
        fleet.stop(&[B]);
        fleet.setup(B).cluster_id = Some("other".to_owned());
        fleet.start(&[B]).await;
        fleet.wait_for_reason(&[B], "OtherCluster").await;
    });
}
