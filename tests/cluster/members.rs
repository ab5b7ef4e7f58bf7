//! Scatter-gather over the members: its concurrency, and how it reports the members that fail.

use std::cell::Cell;
use std::future::ready;
use std::time::Duration;

use nodenomad_admin::members::{ask, ask_all, because};
use nodenomad_client::{Cause, Error};
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::FailureCode;
use nodenomad_simulation::for_seeds;
use tokio::time::sleep;

/// How release 0.5.0 refuses the requests for sizes, for clients and for diagnostics.
const OLDER_RELEASE: [&str; 3] =
    ["an empty request", "the debug request has no query", "the request has no query"];

fn invalid(node: NodeId, message: &str) -> Error {
    Error::Invalid(Cause::Failure { node, code: FailureCode::FailureInvalid, message: message.to_owned() })
}

#[test]
fn only_an_unknown_request_means_an_older_release() {
    for message in OLDER_RELEASE {
        assert_eq!(because(&invalid(NodeId(1), message)), "it runs an older release");
    }
    assert_eq!(because(&invalid(NodeId(1), "too many points")), "n1 reported: too many points");
}

#[test]
fn asking_all_members_fails_if_each_refuses() {
    for_seeds("asking_all_members_fails_if_each_refuses", [1], |world| async move {
        let client = world.start_single_node().await;
        for message in ["too many points", OLDER_RELEASE[1]] {
            let request = |node| ready(Err::<(), _>(invalid(node, message)));
            let error = ask_all("cannot ask", &client, request, |_, ()| ()).await.unwrap_err();
            assert!(matches!(error.cluster_error(), Some(Error::Invalid(_))), "{error:?}");
        }
    });
}

#[tokio::test(start_paused = true)]
async fn each_of_a_hundred_members_is_paired_with_its_own_result() {
    let (active, peak) = (&Cell::new(0), &Cell::new(0));
    let is_down = |node: &NodeId| node.0.is_multiple_of(7);
    let request = |node: NodeId| async move {
        active.set(active.get() + 1);
        peak.set(peak.get().max(active.get()));
        // In simulated time, the later members respond first.
        sleep(Duration::from_millis(200 - node.0)).await;
        active.set(active.get() - 1);
        if is_down(&node) { Err(Error::Unreachable(Cause::NoMember { node })) } else { Ok(node) }
    };
    let (nodes, mut responses) = (Vec::from_iter((1..=100).map(NodeId)), Vec::new());
    let add = |node: NodeId, response: NodeId| responses.push((node, response));
    let missing = ask("cannot ask", nodes.clone(), request, add).await.unwrap();

    let (down, up): (Vec<NodeId>, Vec<NodeId>) = nodes.into_iter().partition(is_down);
    assert_eq!(responses, Vec::from_iter(up.into_iter().map(|node| (node, node))));
    assert_eq!(
        Vec::from_iter(missing.iter().map(|(node, error)| (*node, error.cause().to_string()))),
        Vec::from_iter(down.into_iter().map(|node| (node, format!("{node} is not a member"))))
    );
    assert_eq!(peak.get(), 32);
}
