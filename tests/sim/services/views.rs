//! Two materialized views. The first reads the people. The second reads the keys of another service, and is created and
//! dropped while the faults last.
//!
//! *views*: a view equals a sum over its source rows at the timestamp that it reports. That timestamp never decreases,
//! and catches up after the faults. Only a full disk may stop a view.

use std::cell::Cell;
use std::collections::BTreeMap;

use nodenomad_client::Client;
use nodenomad_gateway::local_client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wire::Owner;
use nodenomad_simulation::indexes::Comparison;
use nodenomad_sql::QueryError;
use nodenomad_sql::views::{View, ViewQuery};
use serde_json::{Value, json};

use super::run::{Run, rows_in};
use super::{classes, outbox, people};

pub struct CheckedView {
    view: View,
    /// The newest timestamp that the view has reported.
    at: Cell<Option<Timestamp>>,
    may_stop: bool,
}

impl CheckedView {
    fn new(name: &str, source: &str, may_stop: bool) -> CheckedView {
        let view = View {
            name: name.to_owned(),
            query: format!(
                "SELECT city, count(*) AS n, sum(score) AS total FROM '{source}' WHERE score > 0 GROUP BY city"
            ),
            source: source.to_owned(),
            target: format!("v/{name}/"),
            dropping: false,
        };
        CheckedView { view, at: Cell::new(None), may_stop }
    }

    async fn create(&self, client: &Client) -> Result<(), QueryError> {
        let View { name, query, target, .. } = &self.view;
        View::create(client, name, &ViewQuery::parse(query).unwrap(), target).await.map(drop)
    }

    /// Compares the view with its source, without the query engine. Also returns the view's timestamp.
    async fn compare(&self, client: &Client) -> Result<(Comparison, Option<Timestamp>), QueryError> {
        let contents = self.view.read(client).await?;
        let status = contents.status;
        assert!(status.error.is_none() || self.may_stop, "views: a view has stopped: {status:?}");
        let source = match status.at {
            Some(at) => rows_in(&client.snapshot(at), &self.view.source).await?,
            None => Vec::new(),
        };
        let mut cities = BTreeMap::<String, (i64, i64)>::new();
        for row in source {
            let document: Value = serde_json::from_slice(&row.value).unwrap();
            if let Some(score) = document["score"].as_i64().filter(|score| *score > 0) {
                let (count, total) = cities.entry(document["city"].as_str().unwrap().to_owned()).or_default();
                *count += 1;
                *total += score;
            }
        }
        let expected: Value =
            cities.iter().map(|(city, (count, total))| json!([city, count, total])).collect();
        let found = json!(contents.rows);
        let comparison = match found == expected && status.rows == cities.len() as u64 {
            true => Comparison::Equal(cities.len()),
            false => Comparison::Different(format!("has {found} instead of {expected}; {status:?}")),
        };
        Ok((comparison, status.at))
    }

    /// Returns the view's timestamp.
    async fn check(&self, run: &Run, client: &Client) -> Result<Option<Timestamp>, QueryError> {
        let source = &self.view.source;
        let (comparison, at) = self.compare(client).await?;
        match comparison {
            Comparison::Equal(rows) => run.count("view rows", rows),
            Comparison::Different(difference) => panic!("views: the view of {source} {difference}"),
        }
        if at.is_some() {
            let before = self.at.replace(at);
            assert!(before <= at, "views: the view of {source} went back from {before:?} to {at:?}");
            run.count("view timestamps", usize::from(before < at));
        }
        Ok(at)
    }

    /// Creates the view if necessary, and waits until it includes all earlier writes.
    async fn catch_up(&self, run: &Run) {
        let now = async || Ok(run.client.fresh_snapshot().await?.at());
        let now = run.eventually("progress: a snapshot is taken", now).await;
        // An idle view would advance only after ten seconds.
        _ = run.client.put(format!("{}-wake", self.view.source).as_bytes(), run.document().to_string()).await;
        run.eventually("views: a view catches up", async || match self.check(run, &run.client).await? {
            Some(at) if at >= now => Ok(()),
            at => {
                self.create(&run.client).await?;
                Err(format!("the view of {} is at {at:?}, before {now}", self.view.source).into())
            }
        })
        .await;
    }
}

pub async fn prepare(run: &Run, has_full_disk: bool) -> [CheckedView; 2] {
    let source = [classes::CACHE, classes::SESSIONS, outbox::DOCUMENTS][run.below(3) as usize];
    let views = [("people", people::PREFIX), ("other", source)]
        .map(|(name, source)| CheckedView::new(name, source, has_full_disk));
    views[0].catch_up(run).await;
    views
}

pub async fn work(run: &Run, views: &[CheckedView; 2]) {
    let operator = run.workload_client("views").await;
    let reader = run.workload_client("view-reader").await;
    let create_and_drop = async {
        while run.pause(0, 3000).await {
            _ = views[1].create(&operator).await;
            if run.pause(2000, 5000).await
                && run.below(2) == 0
                && views[1].view.delete(&operator).await.is_ok()
            {
                run.count("views dropped", 1);
            }
        }
    };
    let check_often = async {
        while run.pause(200, 1000).await {
            _ = views[run.below(2) as usize].check(run, &reader).await;
        }
    };
    tokio::join!(biased; create_and_drop, check_often);
}

pub async fn check(run: &Run, views: &[CheckedView; 2]) {
    for view in views {
        view.catch_up(run).await;
    }
}

/// Changes one row of the first view in the name of its maintainer, which the comparison must notice.
pub async fn plant_corruption(run: &Run, [view, _]: &[CheckedView; 2]) {
    let corrupt = async || {
        let machine = run.world.machine(0);
        let node = run.node(0)?.handle(machine.address.clone());
        let rng = run.world.rng.fork();
        // Only the stable person lives in this city, so the maintainer does not overwrite the row.
        let key = format!("{}Bern", view.view.target);
        let put = machine.spawn(|_| async move {
            let maintainer = local_client::connect(&node, "views", &rng).await.with_claim(Owner::View, 0);
            maintainer.put(key.as_bytes(), json!({ "city": "Bern", "n": 2, "total": 1 }).to_string()).await
        });
        put.await??;
        Ok(view.compare(&run.client).await?.0)
    };
    let comparison = run.eventually("progress: a view is corrupted", corrupt).await;
    assert!(matches!(comparison, Comparison::Different(_)), "a wrong row of a view was not detected");
}
