//! Compares a replicated map on `pontoon-node` with one on openraft 0.10: three processes, a durable log, no TLS.
//!
//! Closed-loop clients put values of 100 bytes or 4 KiB, into a map in memory or in a file. They are spread evenly over the groups, and run in the process that leads
//! their group, because openraft does not forward commands. A put completes when the leader has applied it.
//!
//! openraft brings no log and no network. It gets one append-only file per process, with group commit across all groups
//! and its entries cached in memory, and one TCP connection per group and peer, with one request in flight. That log is never
//! read back or compacted, and openraft takes no snapshots. Pontoon runs with its defaults, which include snapshots and the
//! deduplication of retries.
//!
//! One run repeats Pontoon's with 100 groups, while every store takes a slow snapshot of a further group.

mod file_map;
mod open_raft;

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use pontoon_node::{MemoryState, StateType, Store, StoreId, TypedState};
use serde::{Deserialize, Serialize};

type Error = Box<dyn std::error::Error + Send + Sync>;

const LIBRARIES: [&str; 3] = ["Pontoon", "openraft", DURING_SNAPSHOT];
const DURING_SNAPSHOT: &str = "Pontoon, during another group's slow snapshot";
/// The libraries run in turn this many times, and each figure is the median.
const ROUNDS: usize = 3;
const KEYS: u64 = 1000;
const WARM_UP: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
struct Case {
    groups: u64,
    is_on_disk: bool,
    value_bytes: u64,
}

const SMALL: Case = Case { groups: 1, is_on_disk: false, value_bytes: 100 };
const MANY: Case = Case { groups: 100, ..SMALL };
const CASES: [Case; 6] = [
    SMALL,
    MANY,
    Case { is_on_disk: true, ..SMALL },
    Case { is_on_disk: true, ..MANY },
    Case { value_bytes: 4 << 10, ..SMALL },
    Case { value_bytes: 4 << 10, ..MANY },
];

/// Sets a key to a value.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Put(String, String);

impl std::fmt::Display for Put {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "put {}", self.0)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Map(BTreeMap<String, String>);

impl TypedState for Map {
    type Command = Put;
    type Query = String;
    type Reply = Option<String>;

    fn execute(&mut self, Put(key, value): Put) -> Option<String> {
        self.0.insert(key, value)
    }

    fn read(&self, key: String) -> Option<String> {
        self.0.get(&key).cloned()
    }
}

/// A state whose snapshot takes as long as the warm-up and the measurement.
#[derive(Default)]
struct Slow;

impl MemoryState for Slow {
    fn apply(&mut self, _: &[u8]) -> Vec<u8> {
        Vec::new()
    }

    fn snapshot(&self) -> Vec<u8> {
        std::thread::sleep(WARM_UP + duration());
        Vec::new()
    }

    fn restore(_: &[u8]) -> Result<Self, Error> {
        Ok(Self)
    }
}

fn setting(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

fn duration() -> Duration {
    Duration::from_secs(setting("PONTOON_BENCH_SECONDS", 4))
}

/// Reports to the parent process, and waits until all three stores have done so.
async fn rendezvous(report: String) -> Result<(), Error> {
    println!("{report}");
    tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await??;
    Ok(())
}

/// Runs the clients of the groups that this process leads, and reports their latencies in microseconds.
async fn load<G, F>(led: Vec<G>, case: Case, put: fn(G, Put) -> F) -> Result<(), Error>
where
    G: Clone + Send + 'static,
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    rendezvous(led.len().to_string()).await?;
    let start = Instant::now() + WARM_UP;
    let end = start + duration();
    let mut clients = tokio::task::JoinSet::new();
    for group in &led {
        for client in 0..setting("PONTOON_BENCH_CLIENTS", 300).div_ceil(case.groups) {
            let group = group.clone();
            clients.spawn(async move {
                let (mut latencies, mut key) = (Vec::new(), client);
                while Instant::now() < end {
                    key = (key + 7) % KEYS;
                    let began = Instant::now();
                    put(group.clone(), Put(key.to_string(), "v".repeat(case.value_bytes as usize))).await?;
                    if (start..end).contains(&Instant::now()) {
                        latencies.push(began.elapsed().as_micros());
                    }
                }
                Ok::<_, Error>(latencies)
            });
        }
    }
    let latencies = clients.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    rendezvous(latencies.concat().iter().map(|micros| format!("{micros} ")).collect()).await
}

async fn run_pontoon(
    id: u64,
    dir: &Path,
    addresses: &[String],
    case: Case,
    takes_snapshot: bool,
) -> Result<(), Error> {
    let builder = Store::builder(StoreId(id), dir, (1..).map(StoreId).zip(addresses));
    let maps =
        if case.is_on_disk { file_map::state_type(case.value_bytes) } else { StateType::in_memory::<Map>() };
    let store =
        builder.manage_groups("", maps).manage_groups("slow", StateType::in_memory::<Slow>()).start().await?;
    if takes_snapshot {
        store.create_group("slow", 3).await?.propose("").await?;
    }
    let mut all = Vec::new();
    for group in 0..case.groups {
        all.push(store.create_group(&format!("map-{group}"), 3).await?);
    }
    for group in &all {
        group.clone().typed::<Map>().query("0".to_owned()).await?;
    }
    rendezvous(String::new()).await?;
    let led =
        all.into_iter().filter(|group| store.node().leads(group.id())).map(|group| group.typed::<Map>());
    let clients = load(led.collect(), case, |map, put| async move { Ok(map.propose(put).await.map(drop)?) });
    let snapshot = async {
        if takes_snapshot {
            store.export_group("slow", dir.join("export")).await?;
        }
        Ok(())
    };
    tokio::try_join!(clients, snapshot).map(drop)
}

/// Runs three stores of one library with the case of this number, and returns the sorted latencies.
fn measure(library: &str, number: usize) -> Result<Vec<u64>, Error> {
    let dir = tempfile::tempdir()?;
    let sockets = (0..3).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<Vec<_>, _>>()?;
    let addresses =
        sockets.into_iter().map(|it| Ok(it.local_addr()?.to_string())).collect::<Result<Vec<_>, Error>>()?;
    let mut stores = Vec::new();
    for id in ["1", "2", "3"] {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([library, id, &number.to_string()]).arg(dir.path().join(id)).args(&addresses);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        stores.push((BufReader::new(child.stdout.take().ok_or("no pipe")?), child));
    }
    let mut numbers = || {
        let mut text = String::new();
        for (output, _) in &mut stores {
            if output.read_line(&mut text)? == 0 {
                return Err("a store has exited".into());
            }
        }
        for (_, child) in &mut stores {
            writeln!(child.stdin.as_mut().ok_or("no pipe")?)?;
        }
        Ok::<_, Error>(text.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>()?)
    };
    let mut run = || {
        numbers()?;
        if numbers()?.iter().sum::<u64>() != CASES[number].groups {
            return Err("a leader has changed during the start".into());
        }
        numbers()
    };
    let result = run();
    for (_, child) in &mut stores {
        child.kill().and_then(|()| child.wait())?;
    }
    let mut latencies = result?;
    latencies.sort_unstable();
    Ok(latencies)
}

fn main() -> Result<(), Error> {
    let arguments: Vec<_> = std::env::args().collect();
    if let [_, library, id, number, dir, addresses @ ..] = &arguments[..] {
        let (id, dir, case) = (id.parse()?, Path::new(dir), CASES[number.parse::<usize>()?]);
        let runtime = tokio::runtime::Runtime::new()?;
        return match library.as_str() {
            "Pontoon" | DURING_SNAPSHOT => {
                runtime.block_on(run_pontoon(id, dir, addresses, case, library == DURING_SNAPSHOT))
            }
            _ => runtime.block_on(async {
                let led = open_raft::start(id, dir, addresses, case).await?;
                rendezvous(String::new()).await?;
                load(led, case, |raft, put| async move { Ok(raft.client_write(put).await.map(drop)?) }).await
            }),
        };
    }
    println!(
        "| state | value, bytes | groups | library | commands/s | p50, ms | p99, ms |\n|---|--:|--:|---|--:|--:|--:|"
    );
    for (number, case @ Case { groups, value_bytes, is_on_disk }) in CASES.into_iter().enumerate() {
        let state = if is_on_disk { "on disk" } else { "in memory" };
        let libraries = if case == MANY { &LIBRARIES[..] } else { &LIBRARIES[..2] };
        let mut rounds = vec![Vec::new(); libraries.len()];
        for _ in 0..ROUNDS {
            for (library, rounds) in libraries.iter().zip(&mut rounds) {
                let latencies = measure(library, number)?;
                let ms = |percent| {
                    latencies.get(latencies.len() * percent / 100).map_or(f64::NAN, |it| *it as f64 / 1e3)
                };
                rounds.push([latencies.len() as f64 / duration().as_secs_f64(), ms(50), ms(99)]);
            }
        }
        for (library, mut rounds) in libraries.iter().zip(rounds) {
            let [rate, p50, p99] = [0, 1, 2].map(|column| {
                rounds.sort_by(|a, b| a[column].total_cmp(&b[column]));
                rounds[ROUNDS / 2][column]
            });
            println!("| {state} | {value_bytes} | {groups} | {library} | {rate:.0} | {p50:.1} | {p99:.1} |");
        }
    }
    Ok(())
}
