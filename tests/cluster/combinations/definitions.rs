//! Operations on schemas, graphs and views.

use std::rc::Rc;

use nodenomad_client::schema::Migration;
use nodenomad_graph::{Graph, GraphOptions};
use nodenomad_model::metadata::access::Verb::{Config, Read, Write};
use nodenomad_model::metadata::class::Evict;
use nodenomad_sql::views::{View, ViewQuery};
use serde_json::{Map, Value as Json, json};

use super::kinds::{KINDS, Kind, by_city, name_of, schema};
use super::operation::{Call, Operation, USUAL, Writes};
use super::reply::Reply;
use super::state::{self, Schema, State, Verdict, refuse_if};

pub const MORE_INDEXES: &str = r#""email": {"type": "string", "x-unique": true}, "n": {"type": "integer"},
    "city": {"type": "string", "x-index": true}"#;
const UNIQUE_CITY: &str = r#""city": {"type": "string", "x-unique": true}"#;
pub const RENAMED: &str = r#""mail": {"type": "string"}, "n": {"type": "integer"}"#;
/// How the key of a vertex ends.
const VERTEX_END: &str = r"\x00\x01";

pub const SCHEMA_APPLY: Operation = Operation {
    name: "schema apply",
    needs: &[Config, Read],
    run: |call| Box::pin(apply(call, MORE_INDEXES)),
    model: |state, call| define_indexes(state, call.prefix, MORE_INDEXES),
    ..USUAL
};

pub const SCHEMA_MIGRATE: Operation = Operation {
    name: "schema migrate",
    targets: Kind::has_schema,
    needs: &[Config, Read, Write],
    // A row that is migrated twice gets another value.
    run: |call| Box::pin(migrate(call, None, Migration::default().set("n = n + 100").unwrap())),
    model: |state, call| {
        rewrite(state, call.prefix, |row| row["n"] = json!(row["n"].as_u64().unwrap() + 100))
    },
    ..USUAL
};

pub const SCHEMA_MIGRATE_TO: Operation = Operation {
    name: "schema migrate --to",
    targets: Kind::has_schema,
    needs: &[Config, Read, Write],
    run: |call| {
        Box::pin(migrate(
            call,
            Some(RENAMED),
            Migration::default().set("mail = email").unwrap().unset("email"),
        ))
    },
    model: |state, call| {
        refuse_if(state.is_in_graph(0, call.prefix))?;
        state.schemas.insert(call.prefix.to_owned(), Schema::ready(&schema(call.prefix, RENAMED)));
        rewrite(state, call.prefix, |row| {
            let email = row.remove("email").unwrap();
            row.insert("mail".to_owned(), email);
        })
    },
    ..USUAL
};

pub const SCHEMA_RM: Operation = Operation {
    name: "schema rm",
    targets: Kind::has_schema,
    needs: &[Config, Read],
    run: |call| Box::pin(async { Ok(call.client.drop_schema(&name_of(call.prefix)).await?) }),
    model: |state, call| refuse_if(state.schemas.remove(call.prefix).is_none()),
    ..USUAL
};

pub const GRAPH_DROP: Operation = Operation {
    name: "graph drop",
    needs: &[Config, Read, Write],
    run: |call| Box::pin(async { Ok(Graph::drop_all(&call.client, call.prefix, |_| ()).await?) }),
    model: |state, call| {
        state.remove_under(call.prefix);
        refuse_if(!state.schemas.remove(call.prefix).is_some_and(|schema| schema.is_graph()))
    },
    ..USUAL
};

pub const VIEW_DROP: Operation = Operation {
    name: "view drop",
    targets: Kind::is_view,
    needs: &[Read, Write],
    run: |call| Box::pin(drop_view(call)),
    model: |state, call| {
        state.remove_under(call.prefix);
        refuse_if(state.views.remove(call.prefix).is_none())
    },
    ..USUAL
};

pub const OPERATIONS: &[Operation] = &[
    SCHEMA_APPLY,
    Operation {
        name: "schema apply with duplicates",
        targets: |kind| kind.has_schema() || kind.boundary().is_some(),
        needs: &[Config, Read],
        run: |call| Box::pin(apply(call, UNIQUE_CITY)),
        model: |_, _| refuse_if(true),
        ..USUAL
    },
    SCHEMA_MIGRATE,
    SCHEMA_MIGRATE_TO,
    SCHEMA_RM,
    Operation {
        name: "graph create",
        needs: &[Config, Read],
        run: |call| {
            Box::pin(async {
                Ok(Graph::create(&call.client, call.prefix, &GraphOptions::default()).await.map(drop)?)
            })
        },
        model: |state, call| {
            let graph = Schema::ready(r#"{"x-graph": {"open": true, "edges": {}}}"#);
            refuse_if(!state.is_empty_under(call.prefix))?;
            refuse_if(state.schemas.insert(call.prefix.to_owned(), graph).is_some())
        },
        ..USUAL
    },
    GRAPH_DROP,
    Operation {
        name: "view create from",
        needs: &[Read, Write],
        writes: Writes::Once,
        run: |call| Box::pin(create_view(call, call.prefix, format!("/z{}", call.prefix))),
        model: |state, call| define_view(state, call.prefix, format!("/z{}", call.prefix)),
        ..USUAL
    },
    Operation {
        name: "view create --into",
        needs: &[Read, Write],
        writes: Writes::Once,
        run: |call| Box::pin(create_view(call, KINDS[0].prefix, call.prefix.to_owned())),
        model: |state, call| define_view(state, KINDS[0].prefix, call.prefix.to_owned()),
        ..USUAL
    },
    VIEW_DROP,
];

async fn apply(call: &Call<'_>, properties: &str) -> Reply {
    call.client.apply_schema(&schema(call.prefix, properties)).await?;
    Ok(())
}

/// Only ordered writes of documents that stay on disk can maintain an index.
fn define_indexes(state: &mut State, prefix: &str, properties: &str) -> Verdict {
    refuse_if(state.is_owned(0, prefix) || state.is_available(0, prefix) || state.is_in_memory(0, prefix))?;
    refuse_if(state.class_of(0, prefix).evict != Evict::No)?;
    refuse_if(state.under(prefix).any(|(_, row)| !row.value.is_object()))?;
    state.schemas.insert(prefix.to_owned(), Schema::ready(&schema(prefix, properties)));
    Ok(())
}

async fn migrate(call: &Call<'_>, properties: Option<&str>, migration: Migration) -> Reply {
    let text = match properties {
        Some(properties) => schema(call.prefix, properties),
        None => call.cluster.admin.schema(&name_of(call.prefix)).await?.unwrap().record.text,
    };
    let plan = call.client.plan_schema(&text).await?;
    call.client.migrate(&plan, &migration, &|_, _| {}).await?;
    Ok(())
}

/// Changes each document or vertex once, and keeps its expiry time.
fn rewrite(state: &mut State, prefix: &str, change: fn(&mut Map<String, Json>)) -> Verdict {
    refuse_if(state.is_available(0, prefix))?;
    let end = if state.is_in_graph(0, prefix) { VERTEX_END } else { "" };
    for ((database, key), row) in &mut state.keys {
        if *database == 0 && key.starts_with(prefix) && key.ends_with(end) {
            change(Rc::make_mut(&mut row.value).as_object_mut().unwrap());
        }
    }
    Ok(())
}

async fn create_view(call: &Call<'_>, source: &str, target: String) -> Reply {
    View::create(&call.client, &name_of(&target), &ViewQuery::parse(&by_city(source)).unwrap(), &target)
        .await?;
    Ok(())
}

fn define_view(state: &mut State, source: &str, target: String) -> Verdict {
    refuse_if(state.is_in_memory(0, source) || !state.is_empty_under(&target))?;
    state.views.insert(target, state::View { source: source.to_owned(), is_dropping: false });
    Ok(())
}

async fn drop_view(call: &Call<'_>) -> Reply {
    let views = View::list(&call.cluster.admin).await?;
    Ok(views.iter().find(|view| view.target == call.prefix).unwrap().delete(&call.client).await?)
}
