//! Runs NodeNomad's collection commands on in-memory keys, which are loaded only on demand.

use bytes::{Bytes, BytesMut};
use nodenomad_model::data::collection::Sizes;
use nodenomad_redis::collections::view::{AttemptError, MemoryView};
use nodenomad_redis::collections::{self, CommandContext};
use nodenomad_resp::reply::{Protocol, Reply};

use super::Executor;
use super::value::Value;

const NOW_MS: u64 = 1_700_000_000_000;

pub struct InMemory {
    memory: MemoryView,
    protocol: Protocol,
    seed: u64,
}

impl InMemory {
    pub fn new(uses_resp3: bool, seed: u64) -> InMemory {
        let sizes = match seed % 3 {
            0 => Sizes::default(),
            _ => Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 },
        };
        let mut memory = MemoryView::default();
        (memory.sizes, memory.is_cold) = (sizes, true);
        memory.now_ms = NOW_MS;
        InMemory { memory, protocol: if uses_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }, seed }
    }

    fn reply(&mut self, args: &[Bytes]) -> Reply {
        let Some(entry) = collections::find(&args[0]) else {
            // Other commands only have to create or delete their key.
            return match &args[0][..] {
                b"SET" => {
                    self.memory.put_string(args[1].clone(), args[2].clone());
                    Reply::OK
                }
                _ => Reply::flag(self.memory.remove(&args[1])),
            };
        };
        if !entry.accepts_arity(args.len()) {
            return Reply::error(format!("ERR wrong number of arguments for '{}' command", entry.name));
        }
        self.seed += 1;
        let moment = CommandContext::new(NOW_MS, self.seed);
        self.memory.evict_all();
        loop {
            match collections::run(entry, args, &mut self.memory, moment) {
                Ok(reply) => return reply,
                Err(AttemptError::Missing(missing)) => self.memory.read(missing),
                Err(damaged) => panic!("{damaged}"),
            }
        }
    }
}

impl Executor for InMemory {
    fn clear(&mut self) {
        self.memory.clear();
    }

    fn execute(&mut self, args: &[String]) -> Value {
        let args: Vec<Bytes> = args.iter().map(|arg| Bytes::from(arg.clone())).collect();
        let mut out = BytesMut::new();
        self.reply(&args).encode(self.protocol, &mut out);
        let (value, end) = Value::read(&out, 0).expect("the reply is complete");
        assert_eq!(end, out.len());
        value
    }
}
