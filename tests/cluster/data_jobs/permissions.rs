//! Who may start, see and control a job.

use nodenomad_client::Error;
use nodenomad_graph::{Edge, Graph, GraphOptions, Vertex};
use nodenomad_model::jobs::data_job::wire::RestoreHistory;
use nodenomad_model::jobs::data_job::{JobClaim, JobState};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_net::wire::{MetaGet, admin_request};
use nodenomad_services::Services;
use nodenomad_simulation::for_seeds;
use nodenomad_sql::views::{View, ViewQuery};

use super::reservations::frozen;
use super::*;
use crate::query::restricted_client;

const ALL: &[(&str, &str)] = &[("read", ""), ("write", ""), ("config", ""), ("monitor", "")];

#[track_caller]
fn assert_forbidden<T: std::fmt::Debug>(result: Result<T, Error>) {
    assert!(matches!(result, Err(Error::Forbidden(_))), "{result:?}");
}

#[test]
fn other_users_see_and_control_a_job_according_to_their_permissions() {
    for_seeds("other_users_see_and_control_a_job_according_to_their_permissions", [1], |world| async move {
        let client = start(&world, 1).await;
        fill_with_schema(&client).await;
        let owner = restricted_client(&world, "owner", ALL).await;
        let monitor = restricted_client(&world, "watcher", &[("monitor", "")]).await;
        let operator = restricted_client(&world, "oncall", &[("operate", ""), ("monitor", "")]).await;
        let writer = restricted_client(&world, "app", &[("read", "p"), ("write", "p")]).await;
        assert_forbidden(writer.start_job(&migration("n = n + 7654321")).await);
        assert_forbidden(writer.start_job(&deletion("")).await);
        let id = paused(&world, &owner, migration("n = n + 7654321")).await.id;

        assert!(format!("{:?}", owner.jobs().await).contains("7654321"));
        let listed = monitor.jobs().await.unwrap();
        let meta = monitor.admin(admin_request::Body::MetaGet(MetaGet::default())).await.unwrap();
        assert!(listed.len() == 1 && !format!("{listed:?} {meta:?}").contains("7654321"), "{listed:?}");
        assert_eq!(writer.jobs().await.unwrap(), []);
        assert_forbidden(writer.job(id).await);
        assert_forbidden(monitor.kept_keys(id, 0).await);
        for user in [&monitor, &operator, &writer] {
            assert_forbidden(user.order_job(id, JobOrder::Resume).await);
            assert_forbidden(user.order_job(id, JobOrder::Forget).await);
            assert_forbidden(user.start_job(&undo_of(id)).await);
        }
        assert_forbidden(monitor.order_job(id, JobOrder::Pause).await);
        operator.order_job(id, JobOrder::Pause).await.unwrap();
        let superseding = writer.start_job(&JobRequest { supersede: true, ..deletion("p") }).await;
        assert!(matches!(superseding, Err(Error::Conflict(_))), "{superseding:?}");
    });
}

#[test]
fn a_job_stops_when_its_user_loses_a_permission() {
    for_seeds("a_job_stops_when_its_user_loses_a_permission", [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        let admin = restricted_client(&world, "boss", ALL).await;
        let writer = restricted_client(&world, "app", &[("write", "p")]).await;
        let id = begin(&writer, deletion("p")).await;
        until_first_change(&world, id).await;
        world.machine(0).node().requests.metadata.remove(&SystemKey::User("app".into())).await.unwrap();

        let job = settled(&admin, id).await;
        assert_eq!(
            (job.state(), job.counts().changed),
            (JobState::Stopped, ROWS - numbers(&admin).await.len() as u64)
        );
        let error = explain(admin.job_result(&job).unwrap_err());
        assert!(error.contains("app no longer has") && !error.contains("nothing was changed"), "{error}");
        let is_reported = || async {
            admin
                .status_with_details()
                .await
                .unwrap()
                .1
                .workers
                .iter()
                .any(|it| it.kind == "job" && !it.detail.is_empty())
        };
        world.until("the status shows the job", LIMIT, is_reported).await;

        run(&admin, undo_of(id)).await.unwrap();
        assert_eq!(numbers(&admin).await, expected(|n| n));
    });
}

#[test]
fn only_the_user_of_a_restore_can_claim_it_and_only_within_its_spans() {
    for_seeds("only_the_user_of_a_restore_can_claim_it_and_only_within_its_spans", [1], |world| async move {
        let client = start(&world, 1).await;
        fill(&client).await;
        let ann = restricted_client(&world, "ann", ALL).await;
        let bob = restricted_client(&world, "bob", ALL).await;
        let own = frozen(&world, &ann, "a").await.claim();
        let other = frozen(&world, &bob, "b").await.claim();
        let of_cluster = paused(&world, &ann, deletion("p")).await.claim();
        for claim in [other, of_cluster, JobClaim { generation: 0, ..of_cluster }] {
            assert_forbidden(ann.for_job(claim).put(b"b1", "1").await);
            assert_forbidden(ann.for_job(claim).set_class(b"b", "persistent", &[]).await);
        }
        assert!(matches!(ann.order_job(other.job, JobOrder::Finish).await, Err(Error::Invalid(_))));

        let restorer = ann.for_job(own).with_timeout(Duration::from_secs(1));
        restorer.put(b"a1", "1").await.unwrap();
        assert!(matches!(restorer.put(b"b1", "1").await, Err(Error::TimedOut(_))));
        assert!(restorer.set_class(b"b", "persistent", &[]).await.is_err());
        assert!(ann.refresh().await.unwrap().classes().is_empty());
    });
}

#[test]
fn a_restore_creates_no_view_of_keys_that_its_user_cannot_read() {
    for_seeds("a_restore_creates_no_view_of_keys_that_its_user_cannot_read", [1], |world| async move {
        let client = start(&world, 1).await;
        world.machine(0).start_services(Services { views: true, ..Services::default() }, world.rng.fork());
        let query = ViewQuery::parse("SELECT count(*) AS n FROM 'p'").unwrap();
        let view = View::create(&client, "v", &query, "v/").await.unwrap();
        let at = client.fresh_snapshot().await.unwrap().at().0;
        view.delete(&client).await.unwrap();
        let admin = restricted_client(&world, "boss", ALL).await;
        let user = restricted_client(&world, "app", &[("config", ""), ("read", "v/"), ("write", "v/")]).await;
        let restore =
            RestoreHistory { range: Some(Range::new(&keys("v/"))), at, ..RestoreHistory::default() };
        let restore = request(JobKind::RestoreHistory(restore));

        let warnings = run(&user, restore.clone()).await.unwrap().warnings;
        assert!(warnings.iter().any(|it| it.starts_with("the view v is not restored")), "{warnings:?}");
        assert!(View::list(&admin).await.unwrap().is_empty());
        run(&admin, restore).await.unwrap();
        assert_eq!(View::list(&admin).await.unwrap().len(), 1);
    });
}

#[test]
fn a_restore_repairs_a_graph_only_if_its_user_can_write_all_of_it() {
    for_seeds("a_restore_repairs_a_graph_only_if_its_user_can_write_all_of_it", [1], |world| async move {
        start(&world, 1).await;
        let admin = restricted_client(&world, "boss", ALL).await;
        let user = restricted_client(&world, "app", &[("read", "/g/Va"), ("write", "/g/Va")]).await;
        let graph = Graph::create(&admin, "/g/", &GraphOptions::default()).await.unwrap();
        graph.put_vertices(&["a", "b"].map(Vertex::new)).await.unwrap();
        let at = admin.fresh_snapshot().await.unwrap().at();
        graph.put_edge(&Edge::new("a", "knows", "b")).await.unwrap();

        // Each restore removes the edge's row at the vertex `a`, and leaves its row at `b`.
        for (client, warning, problems) in
            [(&admin, "repaired 1 row of the graph /g/", 0), (&user, "cannot repair the graph /g/", 1)]
        {
            let warnings = run(client, undo::restore("/g/Va", at)).await.unwrap().warnings;
            assert!(matches!(&warnings[..], [only] if only.starts_with(warning)), "{warnings:?}");
            assert_eq!(graph.snapshot().await.unwrap().check().await.unwrap().problems, problems);
        }
    });
}
