//! The cluster of a test: it builds the fixture, reads the whole state, and changes the permissions of the user who
//! runs the operations.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::ready;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_backup::log::point::RestorePoint;
use nodenomad_backup::repository::Repository;
use nodenomad_backup::restore::KeyMapping;
use nodenomad_client::{
    AcquireStep, BatchOperation, ChangeKind, Client, Contender, Error, RangeQuery, StoredRow,
};
use nodenomad_graph::{Edge, Graph, GraphOptions, Vertex};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::{Permissions, Rule, Verb};
use nodenomad_model::metadata::class::Storage;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{CredentialKind, CredentialRecord, RoleRecord};
use nodenomad_net::identity::{Secrets, UserToken};
use nodenomad_net::wire::{AccessRequest, RolePut, access_request, admin_request};
use nodenomad_node::meta::metadata::MetadataBatch;
use nodenomad_services::Services;
use nodenomad_simulation::World;
use nodenomad_simulation::resp::{RedisGateways, RespConnection, RespReply, split_args};
use nodenomad_sql::views::{View, ViewQuery};
use prost::Message;
use serde_json::{Value as Json, json};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::kinds::{self, KINDS, Kind, ROWS, Step};
use super::state::{self, EXPIRY_TOLERANCE_MS, Entry, State};
use crate::query::restricted_client;

/// The name of the user who runs the operations, and of that user's role.
const USER: &str = "user";
/// Time for a view to follow its source.
const SETTLE_TIME: Duration = Duration::from_millis(300);
const SETTLE_ATTEMPTS: u32 = 8;
const TOKEN_LIFETIME_MS: u64 = 10 * 86_400_000;
const VERTICES: u64 = 4;
/// Nothing renews the lock, and it must outlast every case.
const LOCK_TTL: Duration = Duration::from_secs(7200);

/// The key of a collection, and the timestamps of its rows.
type CollectionVersion = (Key, Vec<Timestamp>);

pub struct Cluster {
    pub world: Rc<World>,
    /// Has all permissions.
    pub admin: Client,
    /// Has the permissions of the last [`Cluster::grant`].
    pub user: Client,
    pub saved: Option<Saved>,
    /// The prefixes of the feeds that were created in this cluster.
    feeds: RefCell<Vec<Bytes>>,
    admin_redis: Mutex<RespConnection>,
    user_redis: Mutex<RespConnection>,
    /// The contents of the collections that were read so far.
    collections: RefCell<BTreeMap<CollectionVersion, Rc<Json>>>,
    /// Parsed values by their bytes. Most values are the same in each state, and are then compared by address.
    values: RefCell<BTreeMap<Bytes, Rc<Json>>>,
}

/// An earlier state, to which a restore returns.
pub struct Saved {
    pub state: State,
    pub repository: Repository,
    pub point: RestorePoint,
}

impl Cluster {
    /// Starts one node without data.
    pub async fn start(world: Rc<World>, split_at: Vec<Vec<u8>>) -> Cluster {
        world.services.borrow_mut().outbox = true;
        world.bootstrap_split_at(split_at).await;
        maintain_views(&world, 0);
        let admin = restricted_client(&world, "root", &Verb::ALL.map(|verb| (verb.name(), ""))).await;
        let user = restricted_client(&world, USER, &[("monitor", "")]).await;
        let gateways = RedisGateways::new(&world);
        let admin_redis = log_in(&world, &gateways, "root").await;
        let user_redis = log_in(&world, &gateways, USER).await;
        Cluster {
            world,
            admin,
            user,
            saved: None,
            feeds: RefCell::default(),
            admin_redis,
            user_redis,
            collections: RefCell::default(),
            values: RefCell::default(),
        }
    }

    /// Starts one node with every kind of state.
    pub async fn with_fixture(world: Rc<World>) -> Cluster {
        let cluster = Cluster::start(world, KINDS.iter().flat_map(Kind::boundaries).collect()).await;
        for kind in KINDS {
            cluster.run_steps(kind, kind.setup).await;
        }
        sleep(Duration::from_millis(EXPIRY_TOLERANCE_MS)).await;
        cluster
    }

    /// Replaces the connection of [`Cluster::redis`] after a restart of the first node.
    pub async fn reconnect_redis(&mut self) {
        self.admin_redis = log_in(&self.world, &RedisGateways::new(&self.world), "root").await;
    }

    pub async fn run_steps(&self, kind: &Kind, steps: &[Step]) {
        let (admin, prefix) = (&self.admin, kind.prefix);
        for step in steps {
            match *step {
                Step::Split(_) => {}
                Step::Rows => write(admin, kind, kinds::documents(prefix, 0..ROWS, 1)).await.unwrap(),
                Step::Edit => write(admin, kind, kinds::edit(prefix)).await.unwrap(),
                Step::Redis(command) => {
                    let command = command.replace("{}", prefix).replace("{big}", &"x".repeat(3000));
                    self.redis(kind.database, split_args(&command)).await;
                }
                Step::Function(result) => {
                    let code = format!(
                        "#!lua name=lib\nredis.register_function('f', function() return {result} end)"
                    );
                    self.redis(0, [split_args("FUNCTION LOAD REPLACE"), vec![code]].concat()).await;
                }
                Step::Class(class) => {
                    let words: Vec<&str> = class.split(' ').collect();
                    admin.set_class(prefix.as_bytes(), words[0], &words[1..]).await.unwrap();
                }
                Step::Schema(properties) => {
                    admin.apply_schema(&kinds::schema(prefix, properties)).await.unwrap();
                }
                Step::View(source) => {
                    let query = ViewQuery::parse(&kinds::by_city(source)).unwrap();
                    let view = View::create(admin, &kinds::name_of(prefix), &query, prefix).await.unwrap();
                    view.wait_for(admin, None).await.unwrap();
                }
                Step::Feed => {
                    let feed =
                        admin.create_feed(&kinds::name_of(prefix), prefix.as_bytes(), None).await.unwrap();
                    self.feeds.borrow_mut().push(feed.prefix);
                }
                Step::Graph(time) => self.write_ring(prefix, time).await,
                Step::Contend(holder) => {
                    let step = AcquireStep { ttl: LOCK_TTL, wait: LOCK_TTL, value: holder.into() };
                    let contender = Contender::new(admin, b"job", holder.to_owned()).unwrap();
                    Box::pin(contender.acquire(&step, ready(()))).await.unwrap();
                }
            }
        }
    }

    async fn write_ring(&self, prefix: &str, time: u64) {
        let graph = match Graph::open(&self.admin, prefix).await {
            Ok(graph) => graph,
            Err(_) => Graph::create(&self.admin, prefix, &GraphOptions::default().order_by("next", "time"))
                .await
                .unwrap(),
        };
        let id = |n: u64| format!("v{}", n % VERTICES);
        let vertices: Vec<_> = (0..VERTICES).map(|n| Vertex::new(id(n)).with("n", n + time)).collect();
        let edges: Vec<_> =
            (0..VERTICES).map(|n| Edge::new(id(n), "next", id(n + 1)).with("time", time)).collect();
        graph.put_vertices(&vertices).await.unwrap();
        graph.put_edges(&edges).await.unwrap();
    }

    /// Runs a Redis command that must succeed, with all permissions.
    pub async fn redis(&self, database: u8, command: Vec<String>) -> RespReply {
        let reply = execute(&self.admin_redis, database, command).await;
        assert!(!matches!(reply, RespReply::Error(_)), "{reply:?}");
        reply
    }

    pub async fn redis_as_user(&self, database: u8, command: &str) -> RespReply {
        execute(&self.user_redis, database, split_args(command)).await
    }

    /// Replaces the user's permissions, and waits until all nodes know them.
    pub async fn grant(&self, mut rules: Vec<Rule>) {
        // So that the role is never empty.
        rules.push(Rule { verb: Verb::Read, prefix: b"~unused".to_vec() });
        let (world, granted) = (&self.world, Permissions::from_rules(&rules));
        let is_known =
            |n: usize| world.machine(n).node().view.current().access.user(USER).unwrap().rights == granted;
        if !(0..world.count()).all(is_known) {
            let rules = rules.iter().map(Rule::to_wire).collect();
            let role = Some(RoleRecord { name: USER.to_owned(), rules, ..RoleRecord::default() });
            let body = Some(access_request::Body::RolePut(RolePut {
                role,
                replace: true,
                handover: Some(Default::default()),
            }));
            self.admin.admin(admin_request::Body::Access(AccessRequest { body })).await.unwrap();
            world
                .until("all nodes know the role", 20 * SETTLE_TIME, || async {
                    (0..world.count()).all(is_known)
                })
                .await;
        }
    }

    /// Reads the whole state. If a view differs from its source, gives it some time to follow.
    pub async fn settled_state(&self) -> State {
        let mut state = State::default();
        for attempt in 0..SETTLE_ATTEMPTS {
            sleep(SETTLE_TIME * attempt).await;
            state = self.state().await;
            if state.views.values().all(|view| !view.is_dropping)
                && state.keys == state.clone().with_derived().keys
            {
                break;
            }
        }
        state
    }

    async fn state(&self) -> State {
        let admin = &self.admin;
        let functions = format!("{:?}", self.redis(0, split_args("FUNCTION LIST WITHCODE")).await);
        let mut state = State { functions, ..State::default() };
        for owner in admin.newest_map().await.unwrap().classes().iter() {
            state.classes.insert(text(&owner.prefix), owner.class.clone());
            // Snapshots skip the memory tier.
            if owner.class.storage == Storage::Memory {
                let mut rows = admin.range(RangeQuery::new(KeyRange::with_prefix(&owner.prefix).unwrap()));
                while let Some(row) = rows.try_next().await.unwrap() {
                    state.keys.insert((0, text(&row.key)), self.entry(&row.value, row.expires_at_ms));
                }
            }
        }
        for view in View::list(admin).await.unwrap() {
            assert_eq!(view.query, kinds::by_city(&view.source));
            state.views.insert(view.target, state::View { source: view.source, is_dropping: view.dropping });
        }
        let snapshot = admin.fresh_snapshot().await.unwrap();
        let all = snapshot.stored(KeyMapping::All.range().unwrap(), Timestamp::ZERO);
        let rows: Vec<StoredRow> = all.try_concat().await.unwrap();
        Box::pin(self.check_feeds(&rows, snapshot.at())).await;
        for row in rows.iter().filter(|row| row.kind != RowKind::Page) {
            let found = match row.kind {
                RowKind::Value => self.entry(row.value.as_ref().unwrap(), row.expires_at_ms),
                _ => self.collection(row, &rows).await,
            };
            state.keys.insert((row.key.database().unwrap().number(), text(row.key.name())), found);
        }
        for stored in admin.schemas().await.unwrap() {
            let prefix = text(&stored.record.prefix);
            let schema = state::Schema { state: stored.state(), ..state::Schema::ready(&stored.record.text) };
            for index in
                stored.record.indexes.iter().filter(|it| (1..=snapshot.at().0).contains(&it.ready_at))
            {
                let keys =
                    admin.index_keys(stored.index_of(index).all(), snapshot.at()).map_ok(|key| text(&key));
                state
                    .indexes
                    .insert((prefix.clone(), index.field.clone()), keys.try_collect().await.unwrap());
            }
            if schema.is_graph() && !stored.record.dropped {
                let check = async { Graph::open(admin, &prefix).await?.snapshot().await?.check().await };
                if !check.await.is_ok_and(|report| report.problems == 0) {
                    state.damaged_graphs.insert(prefix.clone());
                }
            }
            state.schemas.insert(prefix, schema);
        }
        state
    }

    /// Replays each feed up to the snapshot of `rows`. Only a recovery may break one.
    async fn check_feeds(&self, rows: &[StoredRow], at: Timestamp) {
        let feeds = self.admin.feeds().await.unwrap();
        assert_eq!(feeds.iter().map(|feed| feed.prefix.clone()).collect::<Vec<_>>(), *self.feeds.borrow());
        for feed in feeds {
            if let Some(error) = &feed.error {
                assert!(error.starts_with("a recovery"), "{feed:?}");
                continue;
            }
            let (keys, mut replayed) = (KeyRange::with_prefix(&feed.prefix).unwrap(), BTreeMap::new());
            let mut sets = self.admin.watch_until(keys.clone(), feed.position, at);
            while let Some(set) = sets.try_next().await.unwrap() {
                for change in set.changes {
                    match change.kind {
                        ChangeKind::Deleted | ChangeKind::Expired => replayed.remove(&change.key),
                        _ => replayed.insert(change.key, change.stamp),
                    };
                }
            }
            let stored = rows.iter().filter(|row| row.kind != RowKind::Page && keys.contains(&row.key));
            let stored: BTreeMap<Key, Timestamp> = stored.map(|row| (row.key.clone(), row.stamp)).collect();
            assert_eq!(replayed, stored, "the feed {} has missed a change", feed.name);
        }
    }

    fn entry(&self, bytes: &Bytes, expires_at_ms: Option<u64>) -> Entry {
        let parse = || Rc::new(serde_json::from_slice(bytes).unwrap_or_else(|_| json!(text(bytes))));
        let value = self.values.borrow_mut().entry(bytes.clone()).or_insert_with(parse).clone();
        Entry { value, collection: None, expires_at_ms }
    }

    /// Reads all contents of a collection as a Redis client sees them, unless none of its rows has changed.
    async fn collection(&self, head: &StoredRow, rows: &[StoredRow]) -> Entry {
        let is_page = |row: &&StoredRow| row.key.owner_of_page().is_some_and(|(owner, _)| owner == head.key);
        let stamps = rows.iter().filter(is_page).chain([head]).map(|row| row.stamp);
        let version = (head.key.clone(), stamps.collect::<Vec<_>>());
        let kind = collection::Kind::from_head(head.value.as_ref().unwrap()).unwrap().name();
        if !self.collections.borrow().contains_key(&version) {
            let commands = match kind {
                "hash" => "HGETALL {}; HPEXPIRETIME {} FIELDS 3 a b c; PEXPIRETIME {}",
                "set" => "SMEMBERS {}",
                "list" => "LRANGE {} 0 -1",
                "zset" => "ZRANGE {} 0 -1 WITHSCORES",
                "stream" => "XINFO STREAM {} FULL COUNT 0",
                other => panic!("no command reads a {other}"),
            };
            let mut replies = Vec::new();
            for command in commands.split("; ") {
                let command = split_args(&command.replace("{}", &text(head.key.name())));
                replies
                    .push(execute(&self.admin_redis, head.key.database().unwrap().number(), command).await);
            }
            self.collections
                .borrow_mut()
                .insert(version.clone(), json!(format!("{kind} {replies:?}")).into());
        }
        let value = self.collections.borrow()[&version].clone();
        Entry { value, collection: Some(kind), expires_at_ms: head.expires_at_ms }
    }
}

/// Runs the task of `nomad serve` that maintains views.
pub fn maintain_views(world: &World, n: usize) {
    world.machine(n).start_services(Services { views: true, ..Services::default() }, world.rng.fork());
}

/// Writes documents in a batch, and deletes the keys that have none.
pub async fn write(client: &Client, kind: &Kind, rows: Vec<(String, Option<Json>)>) -> Result<(), Error> {
    let operations = rows.into_iter().map(|(key, document)| match document {
        Some(document) => {
            BatchOperation::Put { key: key.into(), value: document.to_string().into(), ttl: None }
        }
        None => BatchOperation::Delete { key: key.into() },
    });
    client.database(Database::new(kind.database).unwrap()).batch(operations.collect()).await.map(drop)
}

async fn log_in(world: &World, gateways: &RedisGateways, user: &str) -> Mutex<RespConnection> {
    let token = issue_token(world, user).await;
    let mut connection = gateways.connect(0).await.unwrap();
    let replies = connection.pipeline(&[split_args(&format!("AUTH {token}"))]).await;
    assert_eq!(replies, Some(vec![RespReply::Status("OK".into())]));
    Mutex::new(connection)
}

/// Stores a token directly, because a simulated cluster has no certificate authority and so issues no credentials.
async fn issue_token(world: &World, user: &str) -> UserToken {
    let token = UserToken::generate(&Secrets::Simulated(world.rng.fork()));
    let record = CredentialRecord {
        id: token.id.clone(),
        user: user.to_owned(),
        kind: CredentialKind::CredentialToken.into(),
        hash: token.secret_hash().to_vec().into(),
        created_at_ms: world.now_ms(),
        expires_at_ms: world.now_ms() + TOKEN_LIFETIME_MS,
        ..CredentialRecord::default()
    };
    let change =
        MetadataBatch::default().put(&SystemKey::Credential(token.id.clone()), record.encode_to_vec(), None);
    let node = world.machine(0).node();
    node.requests.metadata.commit(change).await.unwrap();
    node.requests.controller.sync_view().await.unwrap();
    token
}

async fn execute(connection: &Mutex<RespConnection>, database: u8, command: Vec<String>) -> RespReply {
    let commands = [split_args(&format!("SELECT {database}")), command];
    connection.lock().await.pipeline(&commands).await.expect("the gateway replies").remove(1)
}

fn text(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}
