//! Our commands, on keys in memory of which nothing is read before it is needed.

use bytes::{Bytes, BytesMut};
use nodenomad::gateway::redis::collections::{self, Moment};
use nodenomad::gateway::redis::reply::{Protocol, Reply};
use nodenomad::gateway::redis::view::{Memory, Stop};
use nodenomad::model::collection::Sizes;

use super::Side;
use super::value::Value;

pub struct Here {
    memory: Memory,
    protocol: Protocol,
    seed: u64,
}

impl Here {
    pub fn new(is_new: bool, seed: u64) -> Here {
        let sizes = match seed % 3 {
            0 => Sizes::default(),
            _ => Sizes { head_bytes: 160, page_bytes: 160, apart_bytes: 24 },
        };
        let mut memory = Memory::default();
        (memory.sizes, memory.is_cold) = (sizes, true);
        Here { memory, protocol: if is_new { Protocol::Resp3 } else { Protocol::Resp2 }, seed }
    }

    fn reply(&mut self, words: &[Bytes]) -> Reply {
        let Some(entry) = collections::find(&words[0]) else {
            // What the others are about only has to be there.
            return match &words[0][..] {
                b"SET" => {
                    self.memory.put_string(words[1].clone(), words[2].clone());
                    Reply::OK
                }
                _ => Reply::flag(self.memory.remove(&words[1])),
            };
        };
        if !entry.takes(words.len()) {
            return Reply::error(format!("ERR wrong number of arguments for '{}' command", entry.name));
        }
        self.seed += 1;
        let moment = Moment { now_ms: 5, seed: self.seed };
        self.memory.cool();
        loop {
            match collections::run(entry, words, &mut self.memory, moment) {
                Ok(reply) => return reply,
                Err(Stop::Missing(missing)) => self.memory.read(missing),
                Err(damaged) => panic!("{damaged}"),
            }
        }
    }
}

impl Side for Here {
    fn clear(&mut self) {
        self.memory.clear();
    }

    fn ask(&mut self, words: &[String]) -> Value {
        let words: Vec<Bytes> = words.iter().map(|word| Bytes::from(word.clone())).collect();
        let mut out = BytesMut::new();
        self.reply(&words).write(self.protocol, &mut out);
        let (value, end) = Value::read(&out, 0).expect("a whole reply");
        assert_eq!(end, out.len());
        value
    }
}
