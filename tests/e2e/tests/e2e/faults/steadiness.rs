//! Seven secure stores behind a TCP load balancer, with the events and the clients of the simulation's scenario `steadiness`.
//!
//! `PONTOON_SEED` chooses the faults' order, and whether their store leads. `PONTOON_FOREIGN_CLIENTS` names a directory of further
//! clients, which `tests/e2e/clients/run` builds.

use std::io::{BufRead as _, BufReader, PipeWriter};
use std::process::{Command, Stdio};
use std::time::Duration;

use pontoon_harness::fleet::{Calls, Fleet};
use pontoon_harness::{Cluster, Etcd, PATIENCE, Process, Proxy, Random, noise, retry, voters};
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Endpoint;

const FOUNDERS: usize = 7;
/// The store that fails, and the other store of its zone, which is drained.
const VICTIM: usize = 4;
const NEIGHBOUR: usize = 1;
/// A store without a replica forwards all calls. At most one of these two, which share a zone, has one.
const FORWARDERS: [usize; 2] = [2, 5];
const OUTAGE_MAX: Duration = Duration::from_secs(3);
/// A fault outlasts a lease.
const FAULT_DURATION: Duration = Duration::from_secs(12);
const STALL_DURATION: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed,
    Silent,
    Isolated,
    HangingDisk,
    PartlyCutOff,
    FarBehind,
}

/// Delays each sync of a process, until the result is dropped.
fn delay_syncs(pid: u32, delay: Duration) -> Process {
    let mut strace = Command::new("strace");
    strace.args([
        "-f",
        "-qq",
        "-o",
        "/dev/null",
        "-p",
        &pid.to_string(),
        "-e",
        "trace=fsync,fdatasync",
        "-e",
    ]);
    strace.arg(format!("inject=fsync,fdatasync:delay_enter={}", delay.as_micros()));
    Process::spawn(&mut strace).expect("strace is installed")
}

fn name(store: usize) -> String {
    format!("n{}", store + 1)
}

struct Run {
    cluster: Cluster,
    balancer: Proxy,
    /// Each store's link to the victim.
    inbound: Vec<Proxy>,
    /// The victim's link to each store.
    outbound: Vec<Proxy>,
    fleet: Fleet,
    /// The clients of other libraries, each with its standard input.
    foreign: Vec<(Process, PipeWriter)>,
}

impl Run {
    async fn start() -> Self {
        let cluster = Cluster::new_with_tenant(FOUNDERS, &["--auto-compaction-retention=20s"]);
        let mut inbound = Vec::new();
        for _ in 0..=FOUNDERS {
            inbound.push(Proxy::start(vec![cluster.stores[VICTIM].peer_address()]).await);
        }
        let balancer = Proxy::start(vec![cluster.endpoint(0)]).await;
        let mut run = Self {
            cluster,
            balancer,
            inbound,
            outbound: Vec::new(),
            fleet: Fleet::default(),
            foreign: Vec::new(),
        };
        (0..FOUNDERS).for_each(|store| run.spawn(store));
        (0..FOUNDERS).for_each(|store| run.cluster.wait_ready(store));
        run.cluster.provision();
        run.place_replica(NEIGHBOUR, VICTIM).await;
        for store in 0..FOUNDERS {
            run.add_clients(store).await;
        }
        run.add_foreign_clients();
        run
    }

    /// Starts a store whose links to and from the victim can be cut.
    fn spawn(&mut self, store: usize) {
        let dial = |(peer, link): (usize, &Proxy)| format!("--dial={}={}", name(peer), link.address);
        let peers = self.outbound.iter().enumerate().filter(|(peer, _)| *peer != VICTIM);
        self.cluster.extra_mut().truncate(1);
        match store {
            VICTIM => self.cluster.extra_mut().extend(peers.map(dial)),
            _ => self.cluster.extra_mut().push(dial((VICTIM, &self.inbound[store]))),
        }
        match store {
            FOUNDERS => self.cluster.spawn_joining(store, &[0]),
            _ => self.cluster.spawn(store),
        }
    }

    /// Moves the tenant's replica in the victim's zone to the store `to`, if `from` has it.
    async fn place_replica(&self, to: usize, from: usize) {
        let flags = [format!("--from={}", name(from)), format!("--to={}", name(to))];
        // The cluster refuses the command while its own move is in progress.
        retry("a moved replica", || async {
            if !self.cluster.replicas().await.contains(&from) {
                return Ok(());
            }
            Err(self.cluster.cli(0).try_run(&["keyspace", "move", "tenant", &flags[0], &flags[1]]).2)
        })
        .await;
    }

    fn route_around(&self, failed: Option<usize>) {
        let stores = (0..self.cluster.stores.len()).filter(|store| Some(*store) != failed);
        self.balancer.route(stores.map(|store| self.cluster.endpoint(store)).collect());
    }

    /// Connects a client that resumes its streams, and one that does not.
    async fn add_clients(&mut self, store: usize) {
        self.balancer.route(vec![self.cluster.endpoint(store)]);
        for _ in 0..2 {
            let channel = self.cluster.tenant(0).with_address(self.balancer.address.clone()).channel().await;
            self.fleet.add(store, channel, "").await.unwrap_or_else(|error| panic!("{error}"));
        }
        self.route_around(None);
    }

    fn add_foreign_clients(&mut self) {
        let Some(directory) = std::env::var_os("PONTOON_FOREIGN_CLIENTS") else { return };
        let etcdctl = self.cluster.tenant(0).etcdctl();
        for program in
            std::fs::read_dir(directory).expect("a directory").map(|it| it.expect("an entry").path())
        {
            for store in [NEIGHBOUR, FORWARDERS[0], FORWARDERS[1]] {
                self.balancer.route(vec![self.cluster.endpoint(store)]);
                let ((input, open), mut command) = (std::io::pipe().expect("a pipe"), Command::new(&program));
                command.arg(&self.balancer.address).arg(format!("foreign-{}", self.foreign.len()));
                command.envs(etcdctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
                let mut client =
                    Process::spawn(command.stdin(input).stdout(Stdio::piped())).expect("it starts");
                let line = BufReader::new(client.take_stdout().expect("piped")).lines().next();
                assert_eq!(line.and_then(Result::ok).as_deref(), Some("ready"), "{}", program.display());
                self.foreign.push((client, open));
            }
        }
        self.route_around(None);
    }

    async fn calls(&self, event: &str) -> Calls {
        let calls = self.fleet.check().await.unwrap_or_else(|error| panic!("{event}: {error}"));
        eprintln!("{event}: {calls}");
        calls
    }

    async fn require_no_error(&self, event: &str) {
        assert!(self.calls(event).await.failed.is_empty(), "{event} has caused errors");
    }

    async fn routine_events(&mut self) {
        self.cluster.cli(0).run(&["store", "drain", &name(NEIGHBOUR)]);
        self.require_no_error("a drain").await;

        self.cluster.add(FOUNDERS);
        self.cluster.cli(0).run(&["store", "add", &self.cluster.stores[FOUNDERS].peer_address()]);
        self.spawn(FOUNDERS);
        self.cluster.wait_ready(FOUNDERS);
        self.cluster.until_readyz(FOUNDERS).await;
        self.require_no_error("a scale-out").await;

        self.cluster.cli(0).run(&["store", "undrain", &name(NEIGHBOUR)]);
        self.place_replica(NEIGHBOUR, VICTIM).await;
        self.place_replica(VICTIM, NEIGHBOUR).await;
        self.require_no_error("the rebalancing").await;

        for peer in 0..=FOUNDERS {
            self.outbound.push(Proxy::start(vec![self.cluster.stores[peer].peer_address()]).await);
        }
        self.route_around(Some(VICTIM));
        self.cluster.signal(VICTIM, "TERM");
        assert_eq!(self.cluster.wait_exit(VICTIM), Some(0));
        self.fleet.until_moved(VICTIM).await.expect("its clients resume at other stores");
        self.fleet.remove(VICTIM);
        self.spawn(VICTIM);
        self.cluster.wait_ready(VICTIM);
        self.cluster.until_readyz(VICTIM).await;
        self.require_no_error("a graceful restart").await;
    }

    async fn fault(&mut self, fault: Fault, leads: bool) {
        for other in [NEIGHBOUR, FOUNDERS] {
            self.place_replica(VICTIM, other).await;
        }
        if leads {
            self.cluster.run_until(VICTIM, &["take-leadership", "tenant"], |it| it.is_some());
        }
        self.add_clients(VICTIM).await;
        self.route_around(Some(VICTIM));
        let (mut hang, replicas) = (None, self.cluster.replicas().await);
        match fault {
            Fault::Killed | Fault::FarBehind => self.cluster.kill(VICTIM),
            Fault::Silent => self.cluster.signal(VICTIM, "STOP"),
            Fault::Isolated => self.cut(0..=FOUNDERS, true),
            Fault::PartlyCutOff => self.cut(replicas, true),
            Fault::HangingDisk => hang = Some(delay_syncs(self.cluster.pid(VICTIM), 2 * PATIENCE)),
        }
        let began = Instant::now();
        if matches!(fault, Fault::Isolated | Fault::HangingDisk) {
            sleep(OUTAGE_MAX).await;
            self.fleet.until_moved(VICTIM).await.expect("the store sends its clients away");
        }
        if fault != Fault::PartlyCutOff {
            self.fleet.remove(VICTIM);
        }
        sleep_until(began + FAULT_DURATION).await;
        let event = format!("{} is {fault:?} (leader: {leads})", name(VICTIM));
        match fault {
            Fault::Killed => self.spawn(VICTIM),
            Fault::Silent => self.cluster.signal(VICTIM, "CONT"),
            Fault::Isolated => self.cut(0..=FOUNDERS, false),
            Fault::PartlyCutOff => {
                self.require_brief_outage(&event, began).await;
                self.cut(0..=FOUNDERS, false);
            }
            Fault::FarBehind => self.return_far_behind(&event, began).await,
            Fault::HangingDisk => drop(hang),
        }
        self.cluster.until_readyz(VICTIM).await;
        self.require_brief_outage(&event, began).await;
        self.fleet.remove(VICTIM);
    }

    fn cut(&self, peers: impl IntoIterator<Item = usize>, is_cut: bool) {
        let links = peers.into_iter().flat_map(|peer| [&self.inbound[peer], &self.outbound[peer]]);
        links.for_each(|link| link.cut(is_cut));
    }

    /// The simulation also bounds the calls' durations, which depend on this machine's load.
    async fn require_brief_outage(&self, event: &str, began: Instant) {
        let calls = self.calls(event).await;
        let late: Vec<_> = calls.failed.iter().filter(|call| call.began > began + OUTAGE_MAX).collect();
        assert!(late.is_empty(), "{event}: {late:?}");
    }

    /// Starts the victim after writes that take it a minute to receive. Its new clients must be served meanwhile.
    async fn return_far_behind(&mut self, event: &str, began: Instant) {
        for n in 0..120 {
            self.cluster.keys(0, "tenant").put(&format!("missed-{n}"), noise(100_000)).await;
        }
        self.inbound.iter().for_each(|link| link.slow_down(Duration::from_micros(5)));
        self.spawn(VICTIM);
        self.cluster.wait_ready(VICTIM);
        self.add_clients(VICTIM).await;
        sleep(FAULT_DURATION).await;
        self.require_brief_outage(event, began).await;
        let readiness = self.cluster.admin(VICTIM).page("/readyz").expect("a response");
        assert_ne!(readiness.0, 200, "the store has caught up too soon");
        self.inbound.iter().for_each(|link| link.slow_down(Duration::ZERO));
    }

    /// Loses the victim, and recovers a keyspace that has had one of its two replicas there.
    async fn lose_quorum(&mut self) {
        let create = |n| {
            let keyspace = format!("fragile-{n}");
            // The stores' disks may still count as hanging.
            self.cluster.run_until(0, &["keyspace", "create", &keyspace, "--replicas=2"], |it| it.is_some());
            keyspace
        };
        let is_at_victim = |keyspace: &String| voters(&self.cluster, 0, keyspace).contains(&name(VICTIM));
        let fragile = (0..20).map(create).find(is_at_victim).expect("a keyspace on the victim");
        self.cluster.keys(0, &fragile).put("k", "before").await;
        self.route_around(Some(VICTIM));
        self.cluster.kill(VICTIM);
        let (began, lost) = (Instant::now(), format!("--lost={}", name(VICTIM)));
        let has_code = |plan: Option<&Value>| plan.is_some_and(|plan| plan["confirm"].is_string());
        let plan = self.cluster.run_until(0, &["recover", "plan", &lost], has_code);
        self.cluster.cli(0).run(&[
            "recover",
            "apply",
            &lost,
            "--confirm",
            plan["confirm"].as_str().expect("a code"),
        ]);
        self.cluster.keys(0, &fragile).put("k", "after").await;
        self.require_brief_outage("a recovery", began).await;
    }

    async fn stall_all_disks(&self) {
        let (members, mut of_etcd) = (Etcd::start_cluster(3).await, Fleet::default());
        for (number, member) in members.iter().enumerate().cycle().take(6) {
            let endpoint =
                Endpoint::from_shared(format!("http://127.0.0.1:{}", member.port)).expect("an address");
            of_etcd.add(number, endpoint.connect_lazy(), "").await.unwrap_or_else(|error| panic!("{error}"));
        }
        self.calls("the calm before the stall").await;
        let pids = (0..=FOUNDERS).map(|store| self.cluster.pid(store)).chain(members.iter().map(Etcd::pid));
        let stalls: Vec<_> = pids.map(|pid| delay_syncs(pid, Duration::from_millis(1500))).collect();
        sleep(STALL_DURATION).await;
        drop(stalls);
        let (ours, theirs) = (self.calls("all disks stall").await, of_etcd.check().await);
        // An etcd that has lost a lease or a stream has done worse in any case.
        let Ok(theirs) = theirs.inspect_err(|error| eprintln!("etcd: {error}")) else { return };
        eprintln!("etcd: {theirs}");
        assert!(
            ours.failed.len() * theirs.count <= theirs.failed.len() * ours.count,
            "more failures than with etcd"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_seven_stores_hardly_notice_the_events_of_another_store() {
    if !pontoon_testing::require_command(&["strace", "true"], "strace")
        || !pontoon_testing::require_command(&["etcd", "--version"], "etcd (Debian package etcd-server)")
    {
        return;
    }
    let mut random = Random(std::env::var("PONTOON_SEED").map_or(1, |seed| seed.parse().expect("a number")));
    let mut run = Run::start().await;
    run.routine_events().await;
    let mut faults = vec![
        Fault::Killed,
        Fault::Silent,
        Fault::Isolated,
        Fault::HangingDisk,
        Fault::PartlyCutOff,
        Fault::FarBehind,
    ];
    while !faults.is_empty() {
        run.fault(faults.swap_remove(random.below(faults.len())), random.below(2) == 0).await;
    }
    run.stall_all_disks().await;
    run.lose_quorum().await;
    run.fleet.finish().await.unwrap_or_else(|error| panic!("{error}"));
    for (mut client, input) in run.foreign {
        drop(input);
        assert!(
            client.wait(2 * PATIENCE).is_some_and(|status| status.success()),
            "a foreign client has failed"
        );
    }
}
