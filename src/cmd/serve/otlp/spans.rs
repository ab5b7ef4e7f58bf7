//! Builds spans from the records of the slow-request log.
//!
//! A request becomes a server span with one child per stage. A Raft log entry belongs to many traces, so it is one span
//! in a trace of its own, with links from and to its requests.

use std::collections::BTreeMap;

use nodenomad_model::requests::stages::ENTRY_STAGES;
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::SlowRequest;

use super::messages::{
    KeyValue, Link, SPAN_KIND_INTERNAL, SPAN_KIND_SERVER, STATUS_CODE_ERROR, Span, Status,
};

/// A shard and an index in its log.
type EntryId = (u64, u64);

pub struct SpanBuilder {
    rng: Rng,
    /// The entries of the previous batch, whose remaining requests can be in this one.
    exported: BTreeMap<EntryId, Link>,
}

impl SpanBuilder {
    pub fn new(rng: Rng) -> SpanBuilder {
        SpanBuilder { rng, exported: BTreeMap::new() }
    }

    /// The spans of one batch of records.
    pub fn build(&mut self, records: &[SlowRequest]) -> Vec<Span> {
        let (mut spans, mut entries) = (Vec::new(), BTreeMap::new());
        for record in records {
            let mut request = self.request(record);
            let stages = self.stages(record, &request);
            let id = (record.shard, record.entry_index);
            if let Some(link) = self.exported.get(&id) {
                request.links.push(link.clone());
            } else if record.entry_index != 0 {
                let entry = entries.entry(id).or_insert_with(|| self.entry(record, &stages));
                entry.links.push(request.link());
                request.links.push(entry.link());
            }
            spans.push(request);
            spans.extend(stages);
        }
        self.exported = entries.iter().map(|(id, entry)| (*id, entry.link())).collect();
        spans.extend(entries.into_values());
        spans
    }

    fn request(&self, record: &SlowRequest) -> Span {
        let has_parent = record.parent_span != 0;
        Span {
            trace_id: if record.trace_id.is_empty() { self.new_id(2) } else { record.trace_id.to_vec() },
            span_id: self.new_id(1),
            parent_span_id: if has_parent { record.parent_span.to_be_bytes().to_vec() } else { Vec::new() },
            name: record.operation.clone(),
            kind: SPAN_KIND_SERVER,
            start_time_unix_nano: record.received_us * 1000,
            end_time_unix_nano: (record.received_us + record.total_us) * 1000,
            attributes: vec![
                KeyValue::text("db.system.name", "nodenomad"),
                KeyValue::text("db.operation.name", &record.operation),
                KeyValue::text("nodenomad.request.id", &format!("{:016x}", record.id)),
                KeyValue::number("nodenomad.request.bytes", record.bytes),
                KeyValue::number("nodenomad.shard", record.shard),
                KeyValue::text("nodenomad.caller", &record.caller),
                KeyValue::text("nodenomad.from", &record.from),
            ],
            links: Vec::new(),
            status: (record.result != "ok")
                .then(|| Status { message: record.result.clone(), code: STATUS_CODE_ERROR }),
        }
    }

    fn stages(&self, record: &SlowRequest, request: &Span) -> Vec<Span> {
        let mut end = request.start_time_unix_nano;
        let spans = record.stages.iter().map(|stage| {
            let start = end;
            end += stage.duration_us * 1000;
            Span {
                trace_id: request.trace_id.clone(),
                parent_span_id: request.span_id.clone(),
                ..self.internal(&stage.name, start, end)
            }
        });
        spans.collect()
    }

    fn entry(&self, record: &SlowRequest, stages: &[Span]) -> Span {
        let shared = || stages.iter().filter(|stage| ENTRY_STAGES.contains(&stage.name.as_str()));
        let start = shared().map(|stage| stage.start_time_unix_nano).min().unwrap_or_default();
        let end = shared().map(|stage| stage.end_time_unix_nano).max().unwrap_or_default();
        Span {
            trace_id: self.new_id(2),
            attributes: vec![
                KeyValue::number("nodenomad.shard", record.shard),
                KeyValue::number("nodenomad.log.index", record.entry_index),
                KeyValue::number("nodenomad.follower.fsync_us", record.follower_fsync_us),
            ],
            ..self.internal("raft entry", start, end)
        }
    }

    fn internal(&self, name: &str, start_time_unix_nano: u64, end_time_unix_nano: u64) -> Span {
        let (span_id, name, kind) = (self.new_id(1), name.to_owned(), SPAN_KIND_INTERNAL);
        Span { span_id, name, kind, start_time_unix_nano, end_time_unix_nano, ..Span::default() }
    }

    /// A random ID of this many 64-bit words.
    fn new_id(&self, words: usize) -> Vec<u8> {
        (0..words).flat_map(|_| self.rng.number().max(1).to_be_bytes()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::StageTime;

    fn write(entry_index: u64) -> SlowRequest {
        let stages = [("queue", 1), ("fsync", 2), ("apply", 3), ("respond", 4)];
        let stages =
            stages.map(|(name, duration_us)| StageTime { name: name.to_owned(), duration_us }).to_vec();
        let (operation, result) = ("write".to_owned(), "ok".to_owned());
        SlowRequest {
            operation,
            result,
            received_us: 100,
            total_us: 10,
            stages,
            entry_index,
            ..Default::default()
        }
    }

    fn named<'a>(spans: &'a [Span], name: &str) -> Vec<&'a Span> {
        spans.iter().filter(|span| span.name == name).collect()
    }

    #[test]
    fn the_requests_of_one_entry_share_its_span() {
        let mut builder = SpanBuilder::new(Rng::from_seed(1));
        let spans = builder.build(&[write(7), write(7), write(0)]);
        let (requests, entries) = (named(&spans, "write"), named(&spans, "raft entry"));
        let [entry] = entries[..] else { panic!("{entries:?}") };
        assert_eq!((entry.start_time_unix_nano, entry.end_time_unix_nano), (101_000, 106_000));
        assert_eq!(entry.links, [requests[0].link(), requests[1].link()]);
        assert!(requests[1].links == [entry.link()] && requests[2].links.is_empty());
        assert_ne!(requests[0].trace_id, requests[1].trace_id);

        let later = builder.build(&[SlowRequest { result: "unknown".to_owned(), ..write(7) }]);
        assert!(named(&later, "raft entry").is_empty() && later[0].links == [entry.link()]);
        assert_eq!(later[0].status, Some(Status { message: "unknown".to_owned(), code: STATUS_CODE_ERROR }));
    }
}
