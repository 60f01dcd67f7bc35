//! Busy and quiet tenants on the same stores. Each row of the table reports both sides: the share of their throughput that the
//! busy tenants keep, and the p99 of the quiet tenants.
//!
//! A round has three phases: the first busy tenant alone, all tenants together, and the quiet tenants alone. Every other round runs
//! them in reverse, so that a steady drift cancels out. Each figure is the median of the rounds.

use std::time::Duration;

use anyhow::Context as _;
use clap::{Args, ValueEnum as _};
use pontoon_proto::v1::keyspaces_client::KeyspacesClient;
use pontoon_proto::v1::{KeyspaceLimits, NewKeyspace, ServiceClass, UpdateKeyspaceRequest};

use super::flood::{Flood, Kind, connect};
use super::median;
use super::probes::Probes;
use crate::args::ClusterArguments;
use crate::cluster::Cluster;
use crate::keyspaces::make_keyspaces;
use crate::load::{Load, Plan};
use crate::verdict::Verdict;

/// The minimum fraction of its standalone throughput that a busy tenant must keep when quiet tenants run too.
/// `KEPT_SIMPLE_MIN` applies if it sends puts or gets, and `KEPT_OTHER_MIN` to all other loads.
const KEPT_SIMPLE_MIN: f64 = 0.7;
const KEPT_OTHER_MIN: f64 = 0.6;
/// The minimum total throughput of several busy tenants, relative to one that runs alone.
const KEPT_TOGETHER_MIN: f64 = 0.8;
/// The maximum relative difference between a busy tenant's share of the throughput and its share of the
/// weights.
const SHARE_ERROR_MAX: f64 = 0.2;
/// The maximum rise of the quiet tenants' p99, in milliseconds, while a busy tenant sends puts or gets.
const P99_RISE_MS_MAX: f64 = 10.0;
/// The maximum ratio of the quiet tenants' p99 on Pontoon to their p99 in the same test on one shared etcd.
/// It applies while a busy tenant sends a load other than puts or gets.
const P99_OF_ETCD_MAX: f64 = 1.0 / 3.0;
/// The latency bound of a busy tenant's health checks, lease renewals and progress notifications, in
/// milliseconds.
const PROBE_MS_MAX: f64 = 500.0;
/// The pause before a measurement whose set of running tenants differs from that of the previous one.
const SETTLE: Duration = Duration::from_secs(1);
/// The pause after the quiet tenants stop, because a store keeps limiting the busy tenant for two more
/// seconds.
const SETTLE_ALONE: Duration = Duration::from_millis(2200);

/// The arguments of the noisy-neighbour benchmark.
#[derive(Debug, Args)]
pub(crate) struct NeighbourArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Length of each of the three phases of a round.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Rounds for each row; the median counts.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
    /// Numbers of quiet tenants, a row for each.
    #[arg(long, default_value = "50", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..))]
    neighbours: Vec<u64>,
    /// Puts per second of all quiet tenants together.
    #[arg(long, default_value_t = 200.0)]
    rate: f64,
    /// The size of the quiet tenants' values, in bytes.
    #[arg(long, default_value_t = 256)]
    value_size: usize,
    /// The busy tenants' kinds of load, a row for each [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    floods: Vec<Kind>,
    /// Numbers of clients of a busy tenant, a row for each [default: 64; 8 for lists and watches]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u16).range(1..))]
    clients: Vec<u16>,
    /// The busy tenants, each as CLASS or CLASS:CLIENTS, e.g. gold,standard:256
    #[arg(long, default_value = "standard", value_delimiter = ',', value_parser = parse_busy)]
    busy: Vec<Busy>,
    /// Also run the loads other than puts and gets on one shared etcd, and compare the quiet tenants' p99.
    #[arg(long, value_name = "PATH", conflicts_with = "etcd")]
    compare_etcd: Option<std::path::PathBuf>,
}

/// A busy tenant.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Busy {
    class: ServiceClass,
    weight: f64,
    clients: Option<usize>,
}

fn parse_busy(text: &str) -> Result<Busy, String> {
    let (class, clients) = text.split_once(':').map_or((text, None), |(class, n)| (class, Some(n)));
    let (class, weight) = match class {
        "gold" => (ServiceClass::Gold, 16.0),
        "standard" => (ServiceClass::Standard, 4.0),
        "background" => (ServiceClass::Background, 1.0),
        _ => return Err("the class must be gold, standard or background".to_owned()),
    };
    let count = |n: &str| n.parse().ok().filter(|n| *n > 0).ok_or("the number of clients must be 1 or more");
    Ok(Busy { class, weight, clients: clients.map(count).transpose()? })
}

/// The parameters of one test case, which is one row of the result table.
struct Case {
    kind: Kind,
    neighbours: u64,
    /// The keyspace and the number of clients of each busy tenant.
    busy: Vec<(String, usize)>,
}

impl Case {
    fn is_simple(&self) -> bool {
        matches!(self.kind, Kind::SmallPuts | Kind::Puts | Kind::Gets)
    }

    fn name(&self) -> String {
        let kind = self.kind.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default();
        let clients: Vec<_> = self.busy.iter().map(|(_, clients)| clients.to_string()).collect();
        format!("{kind}, {} clients, {} neighbours", clients.join(" + "), self.neighbours)
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    BusyAlone,
    Together,
    QuietAlone,
}

/// The measurements of one round of a test case, in which the busy and the quiet tenants run alone and
/// together.
#[derive(Debug, Default)]
struct Round {
    busy_alone: f64,
    /// The throughput of each busy tenant while all tenants run.
    busy_together: Vec<f64>,
    quiet_alone_ms: f64,
    quiet_together_ms: f64,
    /// The highest latencies of the busy tenant's health checks, lease renewals and progress notifications,
    /// in this order.
    probes_ms: [f64; 3],
    /// Failed requests of quiet tenants, and of busy ones.
    failed: u64,
    rejected: u64,
}

impl Round {
    fn probe_ms(&self) -> f64 {
        self.probes_ms.into_iter().fold(0.0, f64::max)
    }

    fn busy_total(&self) -> f64 {
        self.busy_together.iter().sum()
    }
}

fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

impl NeighbourArguments {
    /// Returns the test case for each row of the table, and the total number of keyspaces that they need. The
    /// quiet tenants use the first keyspaces, and each row's busy tenants get fresh ones after those.
    fn cases(&self) -> (Vec<Case>, u64) {
        let floods = if self.floods.is_empty() { Kind::value_variants() } else { &self.floods[..] };
        let mut keyspaces = self.neighbours.iter().copied().max().unwrap_or(0);
        let mut cases = Vec::new();
        for &kind in floods {
            let mut counts: Vec<_> = self.clients.iter().map(|n| usize::from(*n)).collect();
            if counts.is_empty() {
                counts.push(kind.clients());
            }
            for count in counts {
                for &neighbours in &self.neighbours {
                    let tenant = |(n, busy): (u64, &Busy)| (format!("w{n}"), busy.clients.unwrap_or(count));
                    let busy = (keyspaces..).zip(&self.busy).map(tenant).collect();
                    keyspaces += self.busy.len() as u64;
                    cases.push(Case { kind, neighbours, busy });
                }
            }
        }
        (cases, keyspaces)
    }

    /// Runs all measurement rounds of one test case.
    async fn measure(&self, cluster: &Cluster, case: &Case, phases: &[Phase]) -> anyhow::Result<Vec<Round>> {
        let plan = Plan {
            addresses: cluster.clients(),
            keyspaces: (0..case.neighbours).map(|n| format!("w{n}")).collect(),
            value_bytes: self.value_size,
            elastic: false,
            rate: Some(self.rate),
            keys: 100,
        };
        let mut probes = match cluster.software() {
            "pontoon" => Some(Probes::open(&plan.addresses[0], &case.busy[0].0).await?),
            _ => None,
        };
        let length = Duration::from_secs(self.seconds);
        let (mut floods, mut quiet) = (Vec::<Flood>::new(), None::<Load>);
        let (mut phases, mut previous, mut rounds) = (phases.to_vec(), None, Vec::new());
        for _ in 0..self.rounds {
            let mut round = Round::default();
            for &phase in &phases {
                let busy = match phase {
                    Phase::BusyAlone => &case.busy[..1],
                    Phase::Together => &case.busy[..],
                    Phase::QuietAlone => &[],
                };
                for flood in floods.split_off(busy.len().min(floods.len())) {
                    flood.end().await;
                }
                for (keyspace, clients) in &busy[floods.len()..] {
                    floods.push(Flood::start_with(case.kind, *clients, &plan.addresses, keyspace).await?);
                }
                if phase == Phase::BusyAlone {
                    quiet = None;
                } else if quiet.is_none() {
                    quiet = Some(Load::start(&plan).await?);
                }
                if previous.replace(phase) != Some(phase) {
                    tokio::time::sleep(if phase == Phase::BusyAlone { SETTLE_ALONE } else { SETTLE }).await;
                }

                // `take` returns the tenants' results since it was last called. Call it once now, to discard
                // the results from before this phase.
                let mut take = || {
                    let rates: Vec<_> = floods.iter_mut().map(Flood::take).collect();
                    (rates, quiet.as_mut().map(Load::take).unwrap_or_default())
                };
                take();
                let end = tokio::time::sleep(length);
                if let Some(probes) = probes.as_mut().filter(|_| phase == Phase::Together) {
                    round.probes_ms =
                        probes.slowest(length).await.context("probing the busy tenant")?.map(millis);
                }
                end.await;
                let (rates, figures) = take();
                round.failed += figures.failed;
                round.rejected += rates.iter().map(|(_, rejected)| rejected).sum::<u64>();
                match phase {
                    Phase::BusyAlone => round.busy_alone = rates[0].0,
                    Phase::QuietAlone => round.quiet_alone_ms = millis(figures.quantile(0.99)),
                    Phase::Together => {
                        round.busy_together = rates.iter().map(|(rate, _)| *rate).collect();
                        round.quiet_together_ms = millis(figures.quantile(0.99));
                    }
                }
                let reasons =
                    figures.reasons.keys().map(String::as_str).chain(floods.iter().filter_map(Flood::why));
                reasons.for_each(|why| println!("    a request failed: {why}"));
            }
            println!("  {}, {}: {round:.1?}", cluster.software(), case.name());
            rounds.push(round);
            phases.reverse();
        }
        for flood in floods {
            flood.end().await;
        }
        Ok(rounds)
    }
}

/// Starts a cluster without a quota, which a busy tenant's puts would fill.
async fn start(arguments: &ClusterArguments) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::prepare(arguments)?;
    cluster.add_flags(["--quota-backend-bytes=-1".to_owned()]);
    cluster.launch().await?;
    Ok(cluster)
}

/// Runs the benchmark, and returns whether all bounds hold.
///
/// # Errors
/// The stores could not be started or driven.
pub(crate) async fn run(arguments: &NeighbourArguments) -> anyhow::Result<bool> {
    let (cases, keyspaces) = arguments.cases();
    let cluster = start(&arguments.cluster).await?;
    if cluster.is_pontoon() {
        make_keyspaces(&cluster.clients()[0], keyspaces, 3).await?;
        let mut client = KeyspacesClient::new(connect(&cluster.clients()[0]).await?);
        let tenants = cases.iter().flat_map(|case| case.busy.iter().zip(&arguments.busy));
        for ((name, _), busy) in tenants.filter(|(_, busy)| busy.class != ServiceClass::Standard) {
            let limits = Some(KeyspaceLimits { class: Some(busy.class.into()), ..KeyspaceLimits::default() });
            let definition = Some(NewKeyspace { name: name.clone(), limits, ..NewKeyspace::default() });
            let fields = vec!["limits.class".to_owned()];
            client
                .update_keyspace(UpdateKeyspaceRequest {
                    definition,
                    fields,
                    ..UpdateKeyspaceRequest::default()
                })
                .await?;
        }
    }
    let mut rows = Vec::new();
    for case in cases {
        let phases = [Phase::BusyAlone, Phase::Together, Phase::QuietAlone];
        let rounds = arguments.measure(&cluster, &case, &phases).await?;
        rows.push(Row { case, rounds, etcd_ms: None });
    }
    drop(cluster);
    if let Some(etcd) = &arguments.compare_etcd {
        let dir = arguments.cluster.dir.as_ref().map(|dir| dir.join("etcd"));
        let (pontoon, etcd, store_flag) = (None, Some(etcd.clone()), Vec::new());
        let cluster =
            start(&ClusterArguments { pontoon, etcd, dir, store_flag, ..arguments.cluster }).await?;
        for row in rows.iter_mut().filter(|row| !row.case.is_simple()) {
            let rounds = arguments.measure(&cluster, &row.case, &[Phase::Together]).await?;
            row.etcd_ms = Some(median(rounds.iter().map(|round| round.quiet_together_ms)));
        }
    }
    println!(
        "\n| flood | busy alone | busy with neighbours | busy keeps | shares | quiet p99 alone | quiet p99 with flood \
         | quiet p99 in a shared etcd | busy tenant's slowest probe |\n|{}",
        "---|".repeat(9)
    );
    rows.iter().for_each(|row| println!("{row}"));
    println!();
    let mut verdict = Verdict::default();
    rows.iter().for_each(|row| row.judge(&arguments.busy, &mut verdict));
    Ok(verdict.holds())
}

/// One row of the result table: a test case and its measurements.
struct Row {
    case: Case,
    rounds: Vec<Round>,
    etcd_ms: Option<f64>,
}

impl Row {
    fn median(&self, of: impl Fn(&Round) -> f64) -> f64 {
        median(self.rounds.iter().map(of))
    }

    fn kept(&self) -> f64 {
        self.median(|round| round.busy_total() / round.busy_alone)
    }

    fn share(&self, tenant: usize) -> f64 {
        self.median(|round| round.busy_together[tenant] / round.busy_total())
    }

    fn judge(&self, busy: &[Busy], verdict: &mut Verdict) {
        let what = |figure: &str| format!("{}: {figure}", self.case.name());
        let kept_min = match busy.len() {
            1 if self.case.is_simple() => KEPT_SIMPLE_MIN,
            1 => KEPT_OTHER_MIN,
            _ => KEPT_TOGETHER_MIN,
        };
        verdict.at_least(&what("throughput kept"), self.kept(), kept_min);
        let quiet_ms = self.median(|round| round.quiet_together_ms);
        if self.case.is_simple() {
            let rise_ms = quiet_ms - self.median(|round| round.quiet_alone_ms);
            verdict.at_most(&what("rise of the quiet p99, ms"), rise_ms, P99_RISE_MS_MAX);
        } else if let Some(etcd_ms) = self.etcd_ms {
            verdict.at_most(&what("quiet p99 / etcd's"), quiet_ms / etcd_ms, P99_OF_ETCD_MAX);
        } else {
            println!("       {}", what("the quiet p99 is judged only with --compare-etcd"));
        }
        if busy.len() > 1 {
            let weights: f64 = busy.iter().map(|busy| busy.weight).sum();
            let error = |(at, busy): (usize, &Busy)| (self.share(at) * weights / busy.weight - 1.0).abs();
            let error = busy.iter().enumerate().map(error).fold(0.0, f64::max);
            verdict.at_most(&what("largest error of a share"), error, SHARE_ERROR_MAX);
        }
        verdict.at_most(&what("slowest probe, ms"), self.median(Round::probe_ms), PROBE_MS_MAX);
        let failed: u64 = self.rounds.iter().map(|round| round.failed + round.rejected).sum();
        verdict.at_most(&what("failed requests"), failed as f64, 0.0);
    }
}

impl std::fmt::Display for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let shares: Vec<_> =
            (0..self.case.busy.len()).map(|at| format!("{:.0}", 100.0 * self.share(at))).collect();
        let or_dash = |ms: Option<f64>| ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"));
        write!(
            f,
            "| {} | {:.0}/s | {:.0}/s | {:.0} % | {} % | {:.1} ms | {:.1} ms | {} | {} |",
            self.case.name(),
            self.median(|round| round.busy_alone),
            self.median(Round::busy_total),
            100.0 * self.kept(),
            shares.join(" : "),
            self.median(|round| round.quiet_alone_ms),
            self.median(|round| round.quiet_together_ms),
            or_dash(self.etcd_ms),
            or_dash(Some(self.median(Round::probe_ms)).filter(|ms| *ms > 0.0)),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds(busy: &str, together: &[f64], quiet_together_ms: f64) -> bool {
        let busy: Vec<_> = busy.split(',').map(|busy| parse_busy(busy).expect("valid")).collect();
        let case = Case { kind: Kind::Puts, neighbours: 1, busy: vec![(String::new(), 8); busy.len()] };
        let (busy_alone, busy_together, quiet_alone_ms) = (1000.0, together.to_vec(), 4.0);
        let round =
            Round { busy_alone, busy_together, quiet_alone_ms, quiet_together_ms, ..Round::default() };
        let mut verdict = Verdict::default();
        Row { case, rounds: vec![round], etcd_ms: None }.judge(&busy, &mut verdict);
        verdict.holds()
    }

    #[test]
    fn a_row_holds_only_if_both_sides_meet_their_targets() {
        assert!(holds("standard", &[800.0], 12.0));
        assert!(!holds("standard", &[43.0], 4.0), "the busy tenant starves");
        assert!(!holds("standard", &[1000.0], 15.0), "the quiet tenants wait");
        assert!(holds("gold,standard:9", &[700.0, 180.0], 12.0));
        assert!(!holds("gold,standard", &[450.0, 450.0], 12.0), "the weights are ignored");
        assert!(parse_busy("silver").is_err() && parse_busy("gold:0").is_err());
    }
}
