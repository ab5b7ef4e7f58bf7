//! Seeded random calls through REST, gRPC and the native client, compared with an ordered map of versions.
//!
//! Each call takes a random API, so every API reads what the others wrote. The gRPC messages are the common form of
//! requests and results. `NODENOMAD_HTTP_SEED=N` runs another seed.

mod reference;
mod rest;
mod grpc;
mod native;

use bytes::Bytes;
use nodenomad_api::proto::{self, condition::Test, operation::Kind, read::What};
use nodenomad_client::Client;
use nodenomad_net::rng::Rng;

use crate::support::{Cluster, Http, single_with};
use reference::{Listing, Reference, Scan};

const STEPS: usize = 700;
const HOUR_MS: u64 = 3_600_000;

/// A response, or the code of an error.
type Outcome = Result<proto::TxnResponse, String>;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Api {
    Rest,
    /// Writes have an `Idempotency-Key` and are sent twice. Ranges are JSON lines.
    RestIdempotent,
    Grpc,
    /// Writes have a `WriteId`.
    GrpcWithId,
    Native,
}

const APIS: [Api; 5] = [Api::Rest, Api::RestIdempotent, Api::Grpc, Api::GrpcWithId, Api::Native];

struct Run {
    _cluster: Cluster,
    http: Http,
    client: Client,
    rng: Rng,
    keys: Vec<Bytes>,
    reference: Reference,
    snapshots: Vec<u64>,
    writes: u64,
}

impl Run {
    async fn start() -> Run {
        let seed = std::env::var("NODENOMAD_HTTP_SEED").map_or(59, |seed| seed.parse().unwrap());
        println!("seed {seed}");
        let cluster = single_with("--split-at a/b,m,row/3");
        let (http, client) = (Http::admin(&cluster, 0).await, cluster.client().await);
        let text = "/ // /a/../b . .. a a/ a//b a/b a/b/c a/c/1 a/c/2 a%2Fb 100% a+b a&key=b #?= m m/ z/é z/\u{202e}";
        let binary: [&[u8]; 8] =
            [b"\0", b"a\0", b"a b", b"a\r\n\nb", b"a/\xff/1", b"m\x80", b"\xff", b"\xff\xff/"];
        let keys = text.split(' ').map(str::as_bytes).chain(binary).map(Bytes::copy_from_slice);
        let keys = keys.chain([Bytes::from(vec![b'k'; 4096]), Bytes::from(vec![0xfe; 4096])]).collect();
        let snapshots = vec![rest::snapshot(&http).await];
        let (rng, reference) = (Rng::from_seed(seed), Reference::default());
        Run { _cluster: cluster, http, client, rng, keys, reference, snapshots, writes: 0 }
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.rng.between(0, choices.len() as u64) as usize].clone()
    }

    fn one_in(&self, count: u64) -> bool {
        self.rng.between(0, count) == 0
    }

    fn distinct_keys(&self, max: u64) -> Vec<Bytes> {
        let mut keys: Vec<Bytes> = (0..self.rng.between(1, max + 1)).map(|_| self.pick(&self.keys)).collect();
        keys.sort();
        keys.dedup();
        keys
    }

    fn value(&self) -> Bytes {
        let text =
            ["", "7", "-3", "+5", "007", " 1", "9223372036854775807", "\"\\\n\ndata: é\0"].map(str::as_bytes);
        match self.one_in(4) {
            true => (0..self.rng.between(1, 40)).map(|_| self.rng.number() as u8).collect(),
            false => Bytes::from_static(self.pick(&text)),
        }
    }

    fn operation(&self, key: Bytes, can_read: bool) -> proto::Operation {
        let kind = match self.rng.between(0, if can_read { 10 } else { 8 }) {
            0..5 => {
                Kind::Put(proto::PutOperation { value: self.value(), ttl_ms: self.pick(&[0, 0, HOUR_MS]) })
            }
            5 | 6 => Kind::Delete(proto::DeleteOperation {}),
            7 => Kind::Incr(proto::IncrOperation { by: self.pick(&[1, -9, 0, i64::MAX]), ttl_ms: 0 }),
            _ => Kind::Get(proto::GetOperation {}),
        };
        proto::Operation { key, kind: Some(kind) }
    }

    fn branch(&self) -> Vec<proto::Operation> {
        self.distinct_keys(4).into_iter().map(|key| self.operation(key, true)).collect()
    }

    fn condition(&self, key: &Bytes) -> proto::Condition {
        let row = self.reference.get(key, u64::MAX).filter(|_| !self.one_in(4));
        let test = match self.rng.between(0, 3) {
            0 => Test::Exists(self.one_in(2)),
            1 => Test::Value(row.map_or_else(|| self.value(), |row| row.value)),
            _ => Test::Ts(row.map_or(self.snapshots[0], |row| row.ts)),
        };
        proto::Condition { test: Some(test) }
    }

    fn range(&self) -> proto::KeyRange {
        let bound = || if self.one_in(4) { Bytes::new() } else { self.pick(&self.keys) };
        let (start, end) = (bound(), bound());
        match self.one_in(2) {
            true => proto::KeyRange {
                prefix: start.slice(..start.len().min(self.pick(&[1, 2]))),
                ..Default::default()
            },
            false => proto::KeyRange { start, end, ..Default::default() },
        }
    }

    /// A timestamp in the past, or 0 for the present.
    fn time(&self) -> u64 {
        if self.one_in(3) { self.pick(&self.snapshots) } else { 0 }
    }

    async fn get(&self, api: Api) {
        let (key, at) = (self.pick(&self.keys), self.time());
        let found = match api {
            Api::Rest => rest::get_raw(&self.http, &key, at).await,
            Api::RestIdempotent => rest::get_json(&self.http, &key, at).await,
            Api::Grpc | Api::GrpcWithId => grpc::get(&self.http, &key, at).await,
            Api::Native => native::get(&self.client, &key, at).await,
        };
        assert_eq!(
            found,
            self.reference.get(&key, if at == 0 { u64::MAX } else { at }),
            "{api:?} {key:?} {at}"
        );
    }

    fn write_id(&mut self, api: Api) -> Option<proto::WriteId> {
        self.writes += 1;
        let (sequence, first_seen) = (self.writes, self.reference.last_ts.max(self.snapshots[0]));
        let id = proto::WriteId { client: 1, sequence, lowest_awaited: sequence, first_seen, retry: false };
        (api == Api::GrpcWithId).then_some(id)
    }

    /// Writes one key with the endpoint for that operation.
    async fn write(&mut self, api: Api) {
        let operation = self.operation(self.pick(&self.keys), false);
        let is_rest = matches!(api, Api::Rest | Api::RestIdempotent);
        let condition = Some(self.condition(&operation.key)).filter(|condition| {
            let is_supported = !(is_rest && matches!(condition.test, Some(Test::Value(_))));
            is_supported && !matches!(operation.kind, Some(Kind::Incr(_))) && self.one_in(2)
        });
        let id = self.write_id(api);
        let key = operation.key.clone();
        let check = condition.clone().map(|it| proto::TxnCondition { key: key.clone(), condition: Some(it) });
        let request = proto::TxnRequest {
            conditions: check.into_iter().collect(),
            then: vec![operation.clone()],
            otherwise: vec![proto::Operation { key, kind: Some(Kind::Get(proto::GetOperation {})) }],
            ..Default::default()
        };
        let outcome = match api {
            Api::Rest | Api::RestIdempotent => {
                let key = (api == Api::RestIdempotent).then_some(self.writes);
                rest::write(&self.http, &operation, condition, key).await
            }
            Api::Grpc | Api::GrpcWithId => grpc::write(&self.http, operation, condition, id).await,
            Api::Native => native::txn(&self.client, &request).await,
        };
        self.reference.check(&format!("{api:?} write"), &request, outcome, false);
    }

    async fn txn(&mut self, api: Api) {
        let mut request = proto::TxnRequest { then: self.branch(), ..Default::default() };
        if api != Api::Native && self.one_in(2) {
            request.at = self.pick(&self.snapshots[self.snapshots.len().saturating_sub(2)..]);
            let keys =
                request.then.iter().map(|operation| operation.key.clone()).chain(self.distinct_keys(2));
            let reads = keys.map(What::Key).chain(self.one_in(3).then(|| What::Range(self.range())));
            request.reads = reads.map(|what| proto::Read { what: Some(what) }).collect();
        } else if !self.one_in(4) {
            let check = |key| proto::TxnCondition { condition: Some(self.condition(&key)), key };
            request.conditions = self.distinct_keys(2).into_iter().map(check).collect();
            request.otherwise = if self.one_in(3) { Vec::new() } else { self.branch() };
        }
        request.id = self.write_id(api);
        let outcome = match api {
            Api::Rest => rest::txn(&self.http, &request, None).await,
            Api::RestIdempotent => rest::txn(&self.http, &request, Some(self.writes)).await,
            Api::Grpc | Api::GrpcWithId => grpc::txn(&self.http, &request).await,
            Api::Native => native::txn(&self.client, &request).await,
        };
        self.reference.check(&format!("{api:?} transaction"), &request, outcome, true);
    }

    async fn scan(&self, api: Api, mut scan: Scan) {
        if !matches!(api, Api::Rest | Api::RestIdempotent) {
            scan.delimiter = None;
        }
        let listing: Listing = match api {
            Api::Rest => rest::pages(&self.http, &scan).await,
            Api::RestIdempotent => rest::lines(&self.http, &scan).await,
            Api::Grpc | Api::GrpcWithId => grpc::range(&self.http, &scan).await,
            Api::Native => native::range(&self.client, &scan).await,
        };
        // For pages, the limit is the size of each page.
        let expected = self.reference.scan(&scan, scan.limit.filter(|_| api != Api::Rest));
        let sizes = |listing: &Listing| (listing.rows.len(), listing.folders.len());
        assert_eq!(sizes(&listing), sizes(&expected), "{api:?} {scan:?}");
        assert!(listing == expected, "{api:?} {scan:?}: {:.2000}", format!("{listing:?}"));
    }

    async fn compare_changes(&self, range: proto::KeyRange, after: u64) {
        let expected = self.reference.changes(&range, after);
        assert_eq!(rest::changes(&self.http, &range, after).await, expected, "REST {range:?} {after}");
        assert_eq!(grpc::changes(&self.http, &range, after).await, expected, "gRPC {range:?} {after}");
        assert_eq!(native::changes(&self.client, &range, after).await, expected, "native {range:?} {after}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_apis_match_the_model() {
    let mut run = Run::start().await;
    let mut live = run.http.get("/v1/changes").stream().await;
    for _ in 0..STEPS {
        let api = run.pick(&APIS);
        match run.rng.between(0, 20) {
            0..6 => run.write(api).await,
            6..11 => run.txn(api).await,
            11..14 => run.get(api).await,
            14 => run.snapshots.push(rest::snapshot(&run.http).await),
            15 => run.snapshots.push(grpc::snapshot(&run.http).await),
            _ => {
                let (reverse, keys_only) = (run.one_in(2), run.one_in(3));
                let limit = run.pick(&[None, Some(1), Some(2), Some(5)]);
                let delimiter = run.pick(&[None, None, Some("/"), Some("/b"), Some("\0")]);
                run.scan(
                    api,
                    Scan { range: run.range(), at: run.time(), reverse, keys_only, limit, delimiter },
                )
                .await;
            }
        }
    }
    for outcome in ["done", "otherwise", "conflict", "not_a_number", "overflow"] {
        assert!(run.reference.outcomes.contains(outcome), "no call ended with {outcome}");
    }
    for expected in run.reference.changes(&proto::KeyRange::default(), 0) {
        assert_eq!(rest::next_changes(&mut live).await, Some(expected));
    }
    run.compare_changes(proto::KeyRange::default(), run.snapshots[0]).await;
    for _ in 0..10 {
        let range = run.range();
        if range.end.is_empty() || range.start < range.end {
            run.compare_changes(range, run.pick(&run.snapshots)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn ranges_of_many_pages_match_the_model() {
    let mut run = Run::start().await;
    let small = (0..4400).map(|n| (format!("row/{}/{n}", n % 7), run.value()));
    let large = (0..12).map(|n| (format!("large/{n}"), Bytes::from(vec![b'a' + n; 200 << 10])));
    let put = |(key, value): (String, Bytes)| proto::Operation {
        key: key.into(),
        kind: Some(Kind::Put(proto::PutOperation { value, ttl_ms: 0 })),
    };
    for operations in small.chain(large).map(put).collect::<Vec<_>>().chunks(1000) {
        let request = proto::TxnRequest { then: operations.to_vec(), ..Default::default() };
        let outcome = grpc::txn(&run.http, &request).await;
        run.reference.check("load", &request, outcome, true);
    }
    for api in [Api::Rest, Api::RestIdempotent, Api::Grpc, Api::Native] {
        for reverse in [false, true] {
            for (prefix, keys_only, limit, delimiter) in [
                ("", false, Some(100_000), None),
                ("row/", true, Some(4097), None),
                ("row/", false, Some(3), Some("/")),
                ("row/3/", false, None, None),
            ] {
                let range = proto::KeyRange { prefix: prefix.into(), ..Default::default() };
                run.scan(api, Scan { range, at: 0, reverse, keys_only, limit, delimiter }).await;
            }
        }
    }
}
