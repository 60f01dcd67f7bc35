//! Runs an application's own `StateMachine` in the simulation.
//!
//!     cargo run -p pontoon-node-sim --example own_machine         # seeds 1 to 3
//!     cargo run -p pontoon-node-sim --example own_machine -- 7    # seed 7, with its trace
#![allow(clippy::print_stdout, reason = "an example reports on standard output")]

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pontoon_node::{
    Bytes, Committed, GroupId, LogIndex, MachineError, SnapshotReader, SnapshotSink, StateMachine,
};
use pontoon_node_sim::{Application, Disk, Failure, Fault, Report, Rng, Simulation};

/// A sum of bytes. Its files hold the applied index and the sum.
struct Counter {
    disk: Arc<dyn Disk>,
    applied: LogIndex,
    sum: u64,
}

fn load(disk: &dyn Disk, name: &str) -> io::Result<(LogIndex, u64)> {
    let mut words = [[0; 8]; 2];
    match disk.open(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        file => file?.read_at(0, words.as_flattened_mut())?,
    }
    Ok((LogIndex(u64::from_le_bytes(words[0])), u64::from_le_bytes(words[1])))
}

/// Replaces a file atomically and durably.
fn save(disk: &dyn Disk, name: &str, index: LogIndex, sum: &[u8]) -> io::Result<()> {
    let temporary = format!("{name}.tmp");
    let file = disk.create(&temporary)?;
    file.write_at(0, &[&index.0.to_le_bytes(), sum].concat())?;
    file.sync()?;
    disk.rename(&temporary, name)?;
    disk.sync_names()
}

fn disk_error(error: io::Error) -> MachineError {
    MachineError::with_source("cannot access the counter's file", error)
}

impl StateMachine for Counter {
    fn applied(&self) -> LogIndex {
        self.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let apply = |entry: &Committed| {
            self.sum += entry.command.iter().flatten().map(|byte| u64::from(*byte)).sum::<u64>();
            self.applied = entry.index;
            Bytes::from(self.sum.to_string())
        };
        Ok(batch.iter().map(apply).collect())
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        save(&*self.disk, "state", self.applied, &self.sum.to_le_bytes()).map_err(disk_error)?;
        Ok(self.applied)
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Outgoing(Some(Bytes::copy_from_slice(&self.sum.to_le_bytes())))))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Incoming { disk: Arc::clone(&self.disk), index, sum: Vec::new() }))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        let (staged, sum) = load(&*self.disk, "staged").map_err(disk_error)?;
        if staged != index {
            return Err(MachineError::new(format!("no snapshot at index {index} is staged")));
        }
        (self.applied, self.sum) = (index, sum);
        self.sync().map(drop)
    }
}

struct Outgoing(Option<Bytes>);

impl SnapshotReader for Outgoing {
    fn read(&mut self) -> io::Result<Option<Bytes>> {
        Ok(self.0.take())
    }
}

struct Incoming {
    disk: Arc<dyn Disk>,
    index: LogIndex,
    sum: Vec<u8>,
}

impl SnapshotSink for Incoming {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.sum.extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        save(&*self.disk, "staged", self.index, &self.sum)
    }
}

struct Counters;

impl Application for Counters {
    type Machine = Counter;

    fn open(&self, _: GroupId, disk: Arc<dyn Disk>) -> Result<Counter, MachineError> {
        let (applied, sum) = load(&*disk, "state").map_err(disk_error)?;
        Ok(Counter { disk, applied, sum })
    }

    fn command(&self, _: GroupId, rng: &mut Rng) -> Bytes {
        vec![rng.below(256) as u8; rng.between(1, 500) as usize].into()
    }

    fn digest(&self, counter: &Counter) -> u64 {
        counter.sum
    }
}

fn simulate(seed: u64, trace: bool) -> Result<Report, Failure> {
    Simulation::new(seed)
        .groups(3)
        .duration(Duration::from_secs(20))
        // `Counter` does not implement `give_up`.
        .without(Fault::StateLoss)
        .without(Fault::DamagedLog)
        .trace(trace)
        .run(Counters)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let replayed = std::env::args().nth(1).map(|seed| seed.parse()).transpose()?;
    for seed in replayed.map_or(1..=3, |seed| seed..=seed) {
        let report = simulate(seed, replayed.is_some()).inspect_err(|_| {
            println!("replay: cargo run -p pontoon-node-sim --example own_machine -- {seed}");
        })?;
        println!("seed {seed}: {:?}", report.events);
    }
    Ok(())
}

#[test]
fn the_counter_survives_faults() {
    let report = simulate(1, false).unwrap();
    assert!(report.events["write acknowledged"] > 0, "{report:?}");
}
