//! Findings about credentials, permissions and the owners of background work.

use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{CredentialKind, CredentialRecord};
use nodenomad_net::wire::ExpiringToken;

use super::{Case, Followed, create_view, execute, root_and_monitor};
use crate::query::restricted_client;

pub(super) async fn expiring_certificate(case: Case) -> Followed {
    let found = case.reported(|it| {
        let node = &mut it.poll.nodes[0];
        (node.certificate_until_ms, node.certificate_life_ms) = (it.poll.now_ms + 9_000, 90_000);
    });
    found.await.shows(&["n1: certificate expires in 9s", "see the node's log"]).await
}

pub(super) async fn expiring_token(case: Case) -> Followed {
    let (root, _) = root_and_monitor(&case.world).await;
    // A simulated cluster has no CA, and so issues no token.
    let (id, kind) = ("0123456789abcdef".to_owned(), CredentialKind::CredentialToken.into());
    let record = CredentialRecord { id: id.clone(), user: "eve".to_owned(), kind, ..Default::default() };
    let key = SystemKey::Credential(id.clone());
    case.world.machine(0).node().requests.metadata.write(&key, &record, None).await.unwrap();
    let token = ExpiringToken { id: id.clone(), user: "eve".to_owned(), left_ms: 3_600_000 };
    let found = case.edit(&root, |it| it.evidence.expiring_tokens.push(token)).await;
    found.shows(&[&format!("revoked {id} and closed")]).await
}

pub(super) async fn unenforced_permissions(case: Case) -> Followed {
    case.wait(&case.world.start_single_node().await).await.shows(&["would lose permissions"]).await
}

pub(super) async fn view_without_an_owner(case: Case) -> Followed {
    case.world.services.borrow_mut().views = true;
    let (root, _) = root_and_monitor(&case.world).await;
    create_view(&restricted_client(&case.world, "ann", &[("read", ""), ("write", "")]).await).await;
    execute(&root, "user rm ann").await.unwrap();
    case.resolve(&root).await
}
