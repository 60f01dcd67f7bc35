//! A seeded, model-based test: a random history goes from a three-member etcd into a keyspace and out again, under faults.
//!
//! Odd seeds import the whole etcd, and even seeds one tenant. `PONTOON_SEED=N` chooses the first seed, and `PONTOON_SEEDS=N`
//! their number.

use std::fs::File;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use pontoon_harness::{Cluster, Open, PATIENCE, Random, program};

use super::history::{KEYSPACE, Model, Server, TENANTS};
use super::member::{Member, is_available};
use crate::backups::migration::AT_ONCE;
use crate::backups::text;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    KillCommand,
    KillMember,
    HangMember,
    KillStore,
    /// Compacts the source etcd while the import command is not running.
    CompactUnseen,
    Compact,
    ChangeUser,
}

/// Takes the faults in a random order, each once.
fn shuffled(faults: &[Fault], random: &mut Random) -> Vec<Fault> {
    let mut left = faults.to_vec();
    (0..faults.len()).map(|_| left.swap_remove(random.below(left.len()))).collect()
}

/// A store, an etcd, and the `pontoon keyspace` command that runs between them.
struct Run {
    cluster: Cluster,
    members: Vec<Member>,
    random: Random,
    /// The command's arguments.
    args: Vec<String>,
    command: Option<Child>,
}

impl Run {
    fn set_command(&mut self, args: &[&str]) {
        let urls: Vec<_> = self.members.iter().map(|member| member.url.as_str()).collect();
        self.args = args.iter().map(|arg| (*arg).to_owned()).chain([urls.join(",")]).collect();
    }

    fn spawn(&self, more: &[&str]) -> Child {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.cluster.beside("command.log"))
            .expect("a file");
        let mut command = Command::new(program());
        command.arg("keyspace").args(&self.args).args(more);
        // `--timeout` is also the time that the command needs to detect a hung etcd member. If it is too
        // short for a busy machine, the command fails and the test runs it again.
        command.args(["--timeout=3s", "--endpoints", &self.cluster.endpoint(0)]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().expect("runs")
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.cluster.beside("command.log")).unwrap_or_default()
    }

    fn kill_command(&mut self) {
        if let Some(mut command) = self.command.take() {
            let _ = command.kill();
            let _ = command.wait();
        }
    }

    /// Keeps the command running, as an operator would, until the condition holds.
    async fn follow_until(&mut self, is_done: impl AsyncFn(&Self) -> bool) {
        let start = Instant::now();
        loop {
            if self.command.as_mut().is_none_or(|command| command.try_wait().expect("waits").is_some()) {
                self.command = Some(self.spawn(&[]));
            }
            if is_done(self).await {
                return;
            }
            assert!(start.elapsed() < 2 * PATIENCE, "the command does not catch up");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }

    /// Kills the running import or export command, and reruns it with `flags` until it completes. `flags` must
    /// make the command exit instead of following further changes.
    fn finish(&mut self, flags: &[&str]) {
        self.kill_command();
        let start = Instant::now();
        while !self.spawn(flags).wait().expect("ends").success() && !self.log().contains("exists already") {
            assert!(start.elapsed() < 2 * PATIENCE, "the command does not finish");
        }
    }

    /// Injects a fault: kills or suspends a random etcd member, restarts the store, or kills the import or
    /// export command. Returns the index of the member that was hit, if any, and a connection to a healthy
    /// member.
    async fn inject(&mut self, fault: Fault) -> (Option<usize>, Server) {
        eprintln!("{fault:?}");
        // Mostly hit the first etcd member, because the command prefers to use that one.
        let (count, victim) = (self.members.len(), self.random.below(5_usize).saturating_sub(2));
        let is_hit = count > 1 && [Fault::KillMember, Fault::HangMember].contains(&fault);
        match fault {
            Fault::KillCommand | Fault::CompactUnseen => self.kill_command(),
            Fault::KillMember if is_hit => self.members[victim].signal("KILL"),
            Fault::HangMember if is_hit => self.members[victim].signal("STOP"),
            Fault::KillStore => {
                self.cluster.kill(0);
                self.cluster.restart(0);
            }
            _ => {}
        }
        (is_hit.then_some(victim), Server(self.members[(victim + 1) % count].connect().await))
    }

    async fn repair(&mut self, victim: Option<usize>) {
        if let Some(victim) = victim {
            self.members[victim].stop("KILL");
            self.members[victim].start().await;
        }
    }

    async fn keyspace(&self) -> Server {
        Server(self.cluster.channel(0).await)
    }

    async fn import(&mut self, is_tenant: bool) -> Model {
        use Fault::{ChangeUser, Compact, CompactUnseen, HangMember, KillCommand, KillMember, KillStore};
        let source = Server(self.members[0].connect().await);
        let mut model = Model::new(&source).await;
        model.write(&source, &mut self.random).await;
        model.change_user(&source, &mut self.random).await;
        let prefix = if is_tenant { &["--prefix", TENANTS[0], "--yes"][..] } else { &[] };
        self.set_command(&[&["import", KEYSPACE, "--storage=100MiB"], prefix, &["--from"]].concat());
        // Do not wait for the import, so that the first fault hits it while it copies the initial snapshot.
        self.command = Some(self.spawn(&[]));
        let faults = [KillCommand, KillMember, HangMember, KillStore, CompactUnseen, Compact, ChangeUser];
        let describe = |run: &Self| run.cluster.cli(0).try_json(&["keyspace", "describe", KEYSPACE]).1;
        for fault in shuffled(&faults, &mut self.random) {
            let (victim, source) = self.inject(fault).await;
            model.write(&source, &mut self.random).await;
            match fault {
                Compact | CompactUnseen => model.compact(&source, &mut self.random).await,
                ChangeUser => model.change_user(&source, &mut self.random).await,
                _ => {}
            }
            let wanted = if is_tenant { model.tenant_revision } else { model.revision() };
            self.follow_until(async |run| {
                let described = describe(run);
                described["restore"]["follows"] == true && described["revision"].as_i64() >= Some(wanted)
            })
            .await;
            self.repair(victim).await;
        }
        model.write(&Server(self.members[0].connect().await), &mut self.random).await;
        self.finish(&AT_ONCE);
        let keyspace = self.keyspace().await;
        if is_tenant {
            model.keep_first_tenant(&keyspace, model.revision() + 1_000_000_000).await;
        }
        model.check(&keyspace, "the imported keyspace").await;
        model
    }

    async fn export(&mut self, model: &mut Model) {
        use Fault::{Compact, HangMember, KillCommand, KillMember, KillStore};
        self.set_command(&["export", KEYSPACE, "--to"]);
        for fault in shuffled(&[KillCommand, KillMember, HangMember, KillStore, Compact], &mut self.random) {
            // Write before injecting the fault, so that it hits while these writes are being exported.
            model.write(&self.keyspace().await, &mut self.random).await;
            let (victim, etcd) = self.inject(fault).await;
            model.write(&self.keyspace().await, &mut self.random).await;
            self.follow_until(async |_| etcd.revision().await >= model.revision()).await;
            if fault == Compact {
                model.compact(&self.keyspace().await, &mut self.random).await;
            }
            self.repair(victim).await;
        }
        model.write(&self.keyspace().await, &mut self.random).await;
        self.finish(&["--once"]);
        model.check(&Server(self.members[0].connect().await), "the etcd").await;
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        self.kill_command();
        self.members.clear();
        if std::thread::panicking() {
            eprintln!("--- the commands' output\n{}", self.log());
        }
    }
}

async fn round_trip(seed: u64) {
    let (cluster, is_tenant) = (Cluster::start_open(Open::LikeEtcd, 1, &[]), seed.is_multiple_of(2));
    let mut members = Member::cluster(&cluster.beside("source"), 3);
    members.iter_mut().for_each(Member::spawn);
    let mut run = Run { cluster, members, random: Random(seed), args: Vec::new(), command: None };
    let mut model = run.import(is_tenant).await;
    if is_tenant {
        // The source etcd still has the other tenant's keys, so export to a new etcd that is restored from a
        // saved file of the keyspace.
        let (file, mut etcd) = (run.cluster.beside("saved"), Member::single(&run.cluster.beside("target")));
        run.cluster.cli(0).done(&["keyspace", "save", KEYSPACE, "--format=etcd", "--to", text(&file)]);
        etcd.restore(&file, &[]);
        model.check(&Server(etcd.start().await), "the etcd from a saved file").await;
        run.members = vec![etcd];
    } else {
        let export = ["keyspace", "export", KEYSPACE, "--to", &run.members[0].url];
        run.cluster.cli(0).refused(&export, "an import has fenced it");
        run.members[0].disarm().await;
    }
    run.export(&mut model).await;
    // The test reruns a failed import or export command, which could hide an error about inconsistent data or a
    // panic. Check that no run logged one.
    let log = run.log();
    assert!(!["other changes than", "another etcd", "panicked"].iter().any(|error| log.contains(error)));
    eprintln!(
        "revision {}, {} new snapshots, {} failed commands",
        model.revision(),
        log.matches("starting over").count(),
        log.matches("error:").count()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn random_histories_survive_an_import_and_an_export_under_faults() {
    if !is_available() {
        return;
    }
    let setting = |name, default| {
        std::env::var(name).map_or(default, |number| number.parse::<u64>().expect("a number"))
    };
    for seed in (setting("PONTOON_SEED", 1)..).take(setting("PONTOON_SEEDS", 2) as usize) {
        eprintln!("PONTOON_SEED={seed}");
        round_trip(seed).await;
    }
}
