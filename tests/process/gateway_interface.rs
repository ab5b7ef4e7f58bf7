//! The interface between a protocol and its node, used by a protocol that checks no permission itself.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Error, RangeQuery};
use nodenomad_gateway::{
    Caller, Denied, Host, ReadPurpose, RequiredPermission, SubscribeError, Subscription,
};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::metadata::access::{Rule, Verb};
use nodenomad_model::wire::RoleRecord;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::access_request::Body;
use nodenomad_net::wire::{AccessRequest, AccessRescue, RolePut, UserAdd, UserGrant, admin_request};
use nodenomad_node::run::server::{InitMode, Server, ServerOptions};

async fn admin_call(caller: &Caller, body: Body) -> Result<(), Error> {
    let request = admin_request::Body::Access(AccessRequest { body: Some(body) });
    caller.client(ReadPurpose::ForCaller).admin(request).await.map(drop)
}

fn is_forbidden<T>(result: Result<T, Error>) -> bool {
    matches!(result, Err(Error::Forbidden(_)))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_has_only_the_permissions_of_its_user() {
    let (directory, loopback) = (tempfile::tempdir().unwrap(), SocketAddr::from(([127, 0, 0, 1], 0)));
    let options = ServerOptions {
        data_dir: directory.path().to_owned(),
        storage: Default::default(),
        start: InitMode::Bootstrap { split_at: Vec::new() },
        lan: false,
        listen: loopback,
        http_listen: None,
        advertise: None,
        zone: String::new(),
        weight: None,
        labels: Vec::new(),
        insecure: false,
        is_loopback_only: true,
        memory_bytes: Some(1 << 30),
        readiness: Default::default(),
    };
    let server = Server::start(options).await.unwrap();
    let host = Host::start(server.handle(), None, Rng::system());
    let (admin, ann) = (
        host.anonymous(loopback, loopback, Some("admin")).await,
        host.anonymous(loopback, loopback, Some("ann")).await,
    );
    let mut changes = host.access_changes();
    changes.wait_for(|known| known.access.user("admin").is_some()).await.unwrap();
    let rules = ["read:r/", "write:w/"].map(|rule| Rule::parse(rule.as_bytes()).unwrap().to_wire()).to_vec();
    let role = Some(RoleRecord { name: "app".to_owned(), rules, requests_per_s: 0 });
    admin_call(&admin, Body::RolePut(RolePut { role, replace: false, handover: None })).await.unwrap();
    admin_call(&admin, Body::UserAdd(UserAdd { name: "ann".to_owned(), roles: vec!["app".to_owned()] }))
        .await
        .unwrap();
    changes.wait_for(|known| known.access.user("ann").is_some()).await.unwrap();

    let (client, updating) = (ann.client(ReadPurpose::ForCaller), ann.client(ReadPurpose::ForUpdate));
    client.put(b"w/k", "v").await.unwrap();
    assert_eq!(client.get(b"r/k").await.unwrap(), None);
    assert!(is_forbidden(client.get(b"w/k").await) && updating.get(b"w/k").await.unwrap().is_some());
    for client in [client, updating] {
        assert!(is_forbidden(client.put(b"r/k", "v").await) && is_forbidden(client.get(b"other").await));
        assert!(is_forbidden(client.get(b"_/nodes/1").await) && is_forbidden(client.status().await));
        assert!(is_forbidden(client.range(RangeQuery::new(KeyRange::user())).try_next().await));
        assert!(is_forbidden(client.txn(|txn| async move { txn.delete(b"r/k") }).await));
    }
    let name = Bytes::from_static(b"other");
    assert_eq!(ann.publish(name.clone(), name.clone()).await, Err(Denied));
    assert_eq!(
        Subscription::new(&ann, Arc::default()).add(&name, false),
        Err(SubscribeError::Denied(Denied))
    );
    let grant = |add: &[&str], take: &[&str]| {
        let names = |roles: &[&str]| roles.iter().map(|role| (*role).to_owned()).collect();
        Body::UserGrant(UserGrant {
            name: "ann".to_owned(),
            add: names(add),
            take: names(take),
            handover: None,
        })
    };
    assert!(is_forbidden(admin_call(&ann, grant(&["admin"], &[])).await));
    assert!(is_forbidden(admin_call(&admin, Body::Rescue(AccessRescue::default())).await));

    // The guest user applies only on loopback.
    let remote = host.anonymous(loopback, SocketAddr::from(([192, 0, 2, 1], 1)), Some("admin")).await;
    assert!(
        !remote.is_authenticated() && is_forbidden(remote.client(ReadPurpose::ForUpdate).get(b"r/k").await)
    );

    // A revocation also applies to an open transaction.
    let txn = client.begin();
    txn.put(b"w/late", "v").unwrap();
    admin_call(&admin, grant(&[], &["app"])).await.unwrap();
    let key = Key::from_name(b"w/late").unwrap();
    changes
        .wait_for(|_| !ann.is_allowed(RequiredPermission::Key(Verb::Write, key.as_bytes())))
        .await
        .unwrap();
    assert!(is_forbidden(txn.commit().await));

    let audit = admin.client(ReadPurpose::ForCaller).audit(host.node(), 100).await.unwrap();
    let has = |words: &[&str]| audit.iter().any(|line| words.iter().all(|word| line.contains(word)));
    assert!(has(&["client ann", "write keys", "forbidden"]), "{audit:#?}");
    assert!(has(&["client admin", "add the user ann", "forwarded"]), "{audit:#?}");
    assert!(has(&["client admin", "add the user ann", "done"]), "{audit:#?}");
    server.shutdown().await;
}
