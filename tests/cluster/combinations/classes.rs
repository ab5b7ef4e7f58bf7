//! Operations that change data classes.

use nodenomad_model::metadata::access::Verb::{Config, Read, Write};
use nodenomad_model::metadata::class::{Evict, Storage, Writes};
use nodenomad_net::wire::ClassChange;

use super::kinds::{KINDS, Kind, parse_class};
use super::operation::{self, Call, Operation, Prepare, USUAL};
use super::reply::Reply;
use super::state::{State, Verdict, refuse_if};

/// For classes that add shards, which would slow down the cases of other operations.
const OWN_CLUSTERS: Option<Prepare> = Some(|_| Box::pin(async {}));

/// An entry that runs `nomad class set PREFIX` with these arguments.
macro_rules! class_set {
    ($arguments:literal, $needs:expr) => {
        Operation {
            name: concat!("class set ", $arguments),
            needs: $needs,
            run: |call| Box::pin(set(call, $arguments)),
            model: |state, call| define(state, call.prefix, $arguments),
            ..USUAL
        }
    };
}

pub const OPERATIONS: &[Operation] = &[
    class_set!("session ttl=5h", &[Config]),
    // Without `read`, the client only warns that it cannot look for consumer groups.
    Operation { helps: &[Read], ..class_set!("persistent writes=available", &[Config]) },
    class_set!("ephemeral ttl=5h", &[Config]),
    Operation {
        name: "class unset",
        targets: Kind::has_class,
        needs: &[Config],
        run: |call| Box::pin(async { Ok(call.client.unset_class(call.prefix.as_bytes()).await?) }),
        model: |state, call| {
            if state.is_in_memory(0, call.prefix) {
                state.remove_under(call.prefix);
            }
            refuse_if(state.classes.remove(call.prefix).is_none())
        },
        ..USUAL
    },
    Operation {
        // Its steps are those of the first entry, so an interruption would only add more slow splits.
        writes: operation::Writes::Once,
        prepare: OWN_CLUSTERS,
        ..class_set!("persistent max=1MiB evict=lru", &[Config, Write])
    },
    Operation {
        // The other kinds differ in nothing that a discard looks at, and each would need two splits.
        targets: |kind| {
            !kind.boundaries().is_empty() || kind.has_schema() || kind.is_view() || kind.has_feed()
        },
        prepare: OWN_CLUSTERS,
        ..class_set!("ephemeral ttl=5h --discard", &[Config, Write])
    },
];

/// Returns the class with its options, and whether keys on disk may be discarded.
fn split_flag(arguments: &str) -> (&str, bool) {
    (arguments.trim_end_matches(" --discard"), arguments.ends_with("--discard"))
}

async fn set(call: &Call<'_>, arguments: &str) -> Reply {
    let (arguments, discard) = split_flag(arguments);
    let mut words = arguments.split(' ').map(str::to_owned);
    let (prefix, class) = (call.prefix.into(), words.next().unwrap());
    let change = ClassChange { prefix, class, options: words.collect(), discard, dry_run: false };
    call.client.change_class_and_wait(change).await?;
    Ok(())
}

/// Keys keep their values and expiry times, unless they change their tier.
fn define(state: &mut State, prefix: &str, arguments: &str) -> Verdict {
    let (arguments, discard) = split_flag(arguments);
    let class = parse_class(arguments);
    let (is_memory, evicts) = (class.storage == Storage::Memory, class.evict != Evict::No);
    let (schema, is_available) = (state.schema_of(0, prefix), class.writes == Writes::Available);
    let is_indexed = schema.is_some_and(|schema| !schema.indexes().is_empty());
    refuse_if(state.is_owned(0, prefix) && (is_memory || evicts || is_available || class.ttl_ms.is_some()))?;
    refuse_if(is_available && state.under(prefix).any(|(_, row)| row.has_consumer_groups()))?;
    refuse_if(is_indexed && (evicts || is_available))?;
    refuse_if(is_memory && (schema.is_some() || state.views.values().any(|view| view.source == prefix)))?;
    refuse_if(is_memory && KINDS.iter().any(|kind| kind.prefix == prefix && kind.has_feed()))?;
    if is_memory != state.is_in_memory(0, prefix) {
        refuse_if(is_memory && !discard && !state.is_empty_under(prefix))?;
        state.remove_under(prefix);
    }
    state.classes.insert(prefix.to_owned(), class);
    Ok(())
}
