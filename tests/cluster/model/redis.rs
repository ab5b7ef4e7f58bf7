//! Operations through the Redis gateway: strings, hashes, expiry and key listings.

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_model::data::key::KeyRange;
use nodenomad_simulation::resp::{RespConnection, RespReply, split_args};

use super::reference::{Content, Entry};
use super::{CLOCK_ERROR_MS, LETTERS, Run, TTLS_MS, text};

async fn send(connection: &mut RespConnection, command: &str) -> RespReply {
    let replies = connection.pipeline(&[split_args(command)]).await;
    match replies.unwrap_or_else(|| panic!("no reply to {command}")).remove(0) {
        RespReply::Error(error) => panic!("model: {command}: {error}"),
        reply => reply,
    }
}

fn string(reply: &RespReply) -> String {
    let RespReply::Bulk(Some(bytes)) = reply else { panic!("{reply:?} is not a string") };
    text(bytes)
}

fn items(reply: &RespReply) -> &[RespReply] {
    let RespReply::Array(Some(items)) = reply else { panic!("{reply:?} is not an array") };
    items
}

fn fields(entry: Option<&Entry>) -> BTreeMap<String, String> {
    match entry.map(|entry| &entry.content) {
        Some(Content::Hash(fields)) => fields.clone(),
        _ => BTreeMap::new(),
    }
}

impl Run {
    async fn connect(&self) -> RespConnection {
        self.gateways.connect(self.resharder.random_index(self.world.count())).await.expect("every node runs")
    }

    fn hash_name(&self) -> String {
        // Most commands go to two hashes, so that these have a history.
        let letters = if self.one_in(4) { LETTERS } else { &LETTERS[3..5] };
        format!("{}h", char::from(self.pick(letters)))
    }

    fn entry(&self, name: &str) -> Option<Entry> {
        self.reference.get(name, self.present()).map(|(_, entry)| entry.clone())
    }

    pub async fn redis_write(&mut self) {
        let (began_ms, ttl_ms, writes_hash) = (self.now_ms(), self.pick(&TTLS_MS), !self.one_in(3));
        let name = if writes_hash { self.hash_name() } else { self.name() };
        let before = self.entry(&name);
        let existed = RespReply::Integer(before.is_some().into());
        let (command, reply, after) = match self.rng.between(0, 6) {
            0 => (format!("DEL {name}"), existed, None),
            1..4 if before.is_some() => {
                let after = before.map(|entry| Entry { expires_at_ms: Some(began_ms + ttl_ms), ..entry });
                (format!("PEXPIRE {name} {ttl_ms}"), existed, after)
            }
            _ if writes_hash => {
                let (mut all, mut command) = (fields(before.as_ref()), format!("HSET {name}"));
                let count = all.len();
                // A hash with many fields is stored in several pages.
                for _ in 0..self.pick(&[1, 3, 150]) {
                    let (field, value) = (format!("f{}", self.rng.between(0, 300)), self.value());
                    command += &format!(" {field} {value}");
                    all.insert(field, value);
                }
                let added = RespReply::Integer((all.len() - count) as i64);
                let expires_at_ms = before.and_then(|entry| entry.expires_at_ms);
                (command, added, Some(Entry { content: Content::Hash(all), expires_at_ms }))
            }
            _ => {
                let value = self.value();
                let command = format!("SET {name} {value} PX {ttl_ms}");
                (
                    command,
                    RespReply::Status("OK".to_owned()),
                    Some(Entry::string(value, began_ms, Some(ttl_ms))),
                )
            }
        };
        assert_eq!(send(&mut self.connect().await, &command).await, reply, "model: {command}");
        self.confirm_writes(began_ms, vec![(name, after)]).await;
    }

    pub async fn check_hash(&self, name: &str, expected: Option<&Entry>) {
        let reply = send(&mut self.connect().await, &format!("HGETALL {name}")).await;
        let mut found: Vec<_> =
            items(&reply).chunks(2).map(|pair| (string(&pair[0]), string(&pair[1]))).collect();
        found.sort();
        assert_eq!(found, Vec::from_iter(fields(expected)), "model: HGETALL {name}");
    }

    pub async fn redis_read(&self) {
        let mut connection = self.connect().await;
        for _ in 0..3 {
            let (hash, name) = (self.hash_name(), self.name());
            self.check_hash(&hash, self.entry(&hash).as_ref()).await;
            self.check_ttl(&mut connection, &hash).await;
            let value = self.entry(&name).and_then(|entry| Some(entry.as_string()?.clone().into()));
            assert_eq!(
                send(&mut connection, &format!("GET {name}")).await,
                RespReply::Bulk(value),
                "model: GET {name}"
            );
            self.check_ttl(&mut connection, &name).await;
        }
    }

    async fn check_ttl(&self, connection: &mut RespConnection, name: &str) {
        let (command, unit_ms) = self.pick(&[("TTL", 1_000), ("PTTL", 1)]);
        let began_ms = self.now_ms();
        let reply = send(connection, &format!("{command} {name}")).await;
        let expected = match self.entry(name).map(|entry| entry.expires_at_ms) {
            None => -2..=-2,
            Some(None) => -1..=-1,
            Some(Some(end_ms)) => {
                let left = |now_ms| (end_ms as i64 - now_ms as i64) / unit_ms;
                left(self.now_ms() + CLOCK_ERROR_MS)..=left(began_ms - CLOCK_ERROR_MS) + 1
            }
        };
        let matches = matches!(reply, RespReply::Integer(left) if expected.contains(&left));
        assert!(matches, "model: {command} {name} is {reply:?} instead of {expected:?}");
    }

    pub async fn redis_list(&self) {
        let mut connection = self.connect().await;
        let all: Vec<_> = self.reference.entries(&KeyRange::user(), self.present()).into_keys().collect();
        assert_eq!(
            send(&mut connection, "DBSIZE").await,
            RespReply::Integer(all.len() as i64),
            "model: DBSIZE"
        );

        let (prefix, suffix) = self.pick(&[("", ""), ("", ""), ("k", ""), ("", "h"), ("", "3")]);
        let pattern = format!("{prefix}*{suffix}");
        let expected: Vec<_> =
            all.into_iter().filter(|name| name.starts_with(prefix) && name.ends_with(suffix)).collect();
        let reply = send(&mut connection, &format!("KEYS {pattern}")).await;
        let mut found: Vec<_> = items(&reply).iter().map(string).collect();
        found.sort();
        assert_eq!(found, expected, "model: KEYS {pattern}");

        // SCAN may return a key more than once.
        let (mut cursor, mut found, count) = ("0".to_owned(), BTreeSet::new(), self.pick(&[1, 7, 1_000]));
        loop {
            let reply = send(&mut connection, &format!("SCAN {cursor} MATCH {pattern} COUNT {count}")).await;
            cursor = string(&items(&reply)[0]);
            found.extend(items(&items(&reply)[1]).iter().map(string));
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(Vec::from_iter(found), expected, "model: SCAN MATCH {pattern} COUNT {count}");
    }
}
