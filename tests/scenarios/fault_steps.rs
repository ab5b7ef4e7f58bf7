//! Injects and repairs the faults of a scenario. If a fault cannot be injected because its node is not in the
//! required state (up or down), the scenario fails: a scenario in which nothing happened proves nothing.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use nodenomad_machine::disk::sim::{DiskOp, PowerLoss};
use nodenomad_node::run::running::NodeError;
use nodenomad_store::FILE_NAME;
use tokio::time::timeout;

use crate::language::form::StepArgs;
use crate::language::table::StepKind;
use crate::language::{Step, size_bytes, time_ms};
use crate::runner::{Mismatch, Runner, duration, mismatch, record_replicas};

/// How long a node may take to start serving.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The default range of network latency.
const DEFAULT_LATENCY: (Duration, Duration) = (Duration::from_micros(50), Duration::from_micros(500));

impl Runner {
    /// Injects or repairs the fault that a step describes.
    pub async fn apply_fault(&mut self, step: &Step) -> Result<(), Mismatch> {
        let args = &step.args;
        let nodes = match args.tokens("NODES") {
            [] => self.machines(args.tokens("NODE")),
            tokens => self.machines(tokens),
        };
        match step.verb {
            StepKind::Start => return self.start(&nodes, args).await,
            StepKind::Flush => return self.flush(&nodes).await,
            StepKind::Partition
            | StepKind::PartitionOneWay
            | StepKind::PartitionFromClients
            | StepKind::Heal
            | StepKind::Slow
            | StepKind::Reset => {
                return self.apply_network_fault(step.verb, &nodes, args);
            }
            _ => {}
        }
        for n in &nodes {
            let must_run = match step.verb {
                StepKind::Kill | StepKind::PowerCut | StepKind::Pause | StepKind::Resume => true,
                StepKind::Move | StepKind::Lose | StepKind::KeepDisk | StepKind::RestoreDisk => false,
                _ => continue,
            };
            if self.world.machine(*n).is_running() != must_run {
                let state = |runs| if runs { "is running" } else { "is down" };
                return mismatch(
                    format!("n{} {}", n + 1, state(must_run)),
                    format!("it {}", state(!must_run)),
                );
            }
        }
        let loss = match (args.has("losing"), args.has("tearing")) {
            (true, _) => PowerLoss::All,
            (_, true) => PowerLoss::Torn,
            _ => PowerLoss::Random,
        };
        for n in nodes {
            let machine = self.world.machine(n);
            match step.verb {
                StepKind::Kill | StepKind::PowerCut => {
                    record_replicas(&self.world, &self.exits, n);
                    match step.verb {
                        StepKind::Kill => machine.crash(),
                        _ => machine.cut_power_with(loss),
                    }
                }
                StepKind::Pause => machine.pause(),
                StepKind::Resume => machine.resume(),
                StepKind::Move => self.relocate(n, args),
                StepKind::Clock => {
                    machine
                        .wall
                        .set_offset_ms(time_ms(args.text("OFFSET")).expect("validated by the parser"));
                }
                _ => self.apply_disk_fault(step.verb, n, args)?,
            }
        }
        Ok(())
    }

    fn apply_network_fault(
        &mut self,
        verb: StepKind,
        nodes: &[usize],
        args: &StepArgs,
    ) -> Result<(), Mismatch> {
        match verb {
            StepKind::Partition => {
                let sides = args.tokens("SIDES").split(|word| word.is("|"));
                let sides: Vec<Vec<usize>> = sides.map(|side| self.machines(side)).collect();
                for (side, from) in sides.iter().enumerate() {
                    let others = sides.iter().enumerate().filter(|(other, _)| *other != side);
                    let pairs =
                        others.flat_map(|(_, to)| to).flat_map(|to| from.iter().map(|from| (*from, *to)));
                    self.links.blocked.extend(pairs);
                }
            }
            StepKind::PartitionOneWay => {
                let to = self.machines(args.nth("NODES", 1));
                self.links.blocked.extend(nodes.iter().flat_map(|n| to.iter().map(|to| (*n, *to))));
            }
            StepKind::PartitionFromClients => self.links.cut_from_clients.extend(nodes),
            StepKind::Heal => {
                self.links.blocked.clear();
                self.links.cut_from_clients.clear();
                self.world.net.set_latency(DEFAULT_LATENCY.0, DEFAULT_LATENCY.1);
            }
            StepKind::Slow => {
                let min_latency = duration(args.text("TIME"));
                self.world.net.set_latency(min_latency, args.optional("to").map_or(min_latency, duration));
            }
            _ => nodes.iter().for_each(|n| self.world.net.reset(&self.world.machine(*n).address)),
        }
        self.links.apply(&self.world);
        Ok(())
    }

    fn apply_disk_fault(&mut self, verb: StepKind, n: usize, args: &StepArgs) -> Result<(), Mismatch> {
        let machine = self.world.machine(n);
        let disk = machine.disk.borrow().clone();
        let count = |name| args.optional(name).and_then(|count| count.parse::<u32>().ok());
        match verb {
            StepKind::Hang => machine.gate.close(),
            StepKind::Eio => {
                let ops = [("read", DiskOp::Read), ("write", DiskOp::Write), ("sync", DiskOp::Sync)];
                let all = ops.iter().all(|(name, _)| count(name).is_none());
                for (name, op) in ops {
                    if let Some(count) = count(name).or(all.then_some(u32::MAX)) {
                        disk.fail(op, count);
                    }
                }
            }
            StepKind::Full => disk.leave_free(args.optional("leaving").and_then(size_bytes).unwrap_or(0)),
            StepKind::Rot => return self.corrupt(n, count("log"), count("data")),
            StepKind::Lose => {
                let all = !args.has("log") && !args.has("data");
                for (name, dir) in [("log", "wal"), ("data", "replicas")] {
                    if all || args.has(name) {
                        machine.disk().remove_dir(Path::new(dir)).expect("the disk works");
                    }
                }
            }
            StepKind::Mend => {
                machine.gate.open();
                [DiskOp::Read, DiskOp::Write, DiskOp::Sync].into_iter().for_each(|op| disk.fail(op, 0));
                disk.set_capacity(u64::MAX);
            }
            StepKind::KeepDisk => _ = self.disk_copies.insert(n, disk.deep_copy()),
            StepKind::RestoreDisk => match self.disk_copies.get(&n) {
                Some(copy) => _ = machine.disk.replace(copy.deep_copy()),
                None => return mismatch("a copy of the node's disk", "no copy was made with `keep disk`"),
            },
            _ => unreachable!("all other steps are handled by the caller"),
        }
        Ok(())
    }

    fn corrupt(&self, n: usize, log: Option<u32>, data: Option<u32>) -> Result<(), Mismatch> {
        let machine = self.world.machine(n);
        let default_count = if log.or(data).is_none() { Some(3) } else { None };
        let segments = machine.files("wal").into_iter();
        let segments = segments.filter(|path| path.extension().is_some_and(|kind| kind == "seg"));
        let dirs = machine.files("replicas").into_iter();
        let shards = dirs.flat_map(|dir| [vec![dir.join(FILE_NAME)], machine.run_files(&dir)].concat());
        let all: Vec<(PathBuf, u32)> = segments
            .flat_map(|path| log.or(default_count).map(|count| (path, count)))
            .chain(shards.flat_map(|path| data.or(default_count).map(|count| (path, count))))
            .collect();
        let mut corrupted = 0;
        for (path, count) in all {
            let Ok(file) = machine.disk().open(&path, false) else { continue };
            let mut bytes = vec![0; file.len().unwrap_or(0) as usize];
            if file.read_at(0, &mut bytes).is_ok() && bytes.iter().any(|byte| *byte != 0) {
                machine.flip_bits(&path, u64::from(count), &self.world.rng);
                corrupted += 1;
            }
        }
        if corrupted == 0 { mismatch("a file with data to corrupt", "there is no such file") } else { Ok(()) }
    }

    async fn flush(&self, nodes: &[usize]) -> Result<(), Mismatch> {
        for n in nodes {
            for replica in self.world.machine(*n).node().shards.all().iter() {
                if let Err(error) = replica.flush().await {
                    return mismatch(format!("{} is flushed", replica.shard), error.to_string());
                }
            }
        }
        Ok(())
    }

    fn relocate(&mut self, n: usize, args: &StepArgs) {
        let address = match self.machines(args.tokens("to")) {
            to if to.is_empty() => format!("10.0.3.{}:7300", n + 1),
            to => format!("10.0.0.{}:7300", to[0] + 1),
        };
        let moved = Rc::new(self.world.machine(n).with_address(address));
        self.world.machines.borrow_mut()[n] = moved;
        self.links.apply(&self.world);
    }

    /// Starts those of the given nodes that are down, concurrently.
    async fn start(&self, nodes: &[usize], args: &StepArgs) -> Result<(), Mismatch> {
        let down: Vec<usize> = nodes.iter().copied().filter(|n| self.world.machine(*n).is_down()).collect();
        if down.is_empty() {
            return mismatch("at least one node is down", "all are running");
        }
        let starts = down.iter().map(|n| {
            self.exits.stopped.borrow_mut().remove(n);
            let machine = self.world.machine(*n);
            (*n, tokio::task::spawn_local(async move { machine.try_start().await }))
        });
        for (n, start) in starts.collect::<Vec<_>>() {
            let name = format!("n{}", n + 1);
            let Ok(started) = timeout(START_TIMEOUT, start).await else {
                return mismatch(
                    format!("{name} serves"),
                    format!("still not serving after {START_TIMEOUT:?}"),
                );
            };
            match (started.expect("starting does not panic"), args.optional("error")) {
                (Ok(true), None) => {}
                (Ok(true), Some(_)) => return mismatch(format!("{name} refuses to start"), "it serves"),
                (Ok(false), _) => return mismatch(format!("{name} serves"), "it was killed while starting"),
                (Err(error), Some(text)) if error_chain(&error).contains(text) => {}
                (Err(error), Some(text)) => {
                    return mismatch(format!("an error that contains `{text}`"), error_chain(&error));
                }
                (Err(error), None) => return mismatch(format!("{name} serves"), error_chain(&error)),
            }
        }
        Ok(())
    }
}

/// Formats an error with its chain of causes.
fn error_chain(error: &NodeError) -> String {
    let (mut text, mut cause) = (error.to_string(), error.source());
    while let Some(error) = cause {
        text += &format!(": {error}");
        cause = error.source();
    }
    text
}
