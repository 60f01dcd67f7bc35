//! Alternates between a steady load alone and the same load under a competing one. The speed of shared machines changes
//! within seconds, so each contended interval is compared with the quiet ones just before and after it.

use std::time::Duration;

use super::load::{Figures, Load, Plan};
use super::{LoadArguments, median};

/// The impact of a competing write load on a steady one.
pub(crate) struct Interference {
    /// The steady load's figures without the competing load, summed over all rounds.
    pub(crate) alone: Figures,
    pub(crate) beside: Figures,
    /// The throughput under the competing load relative to that without it: the median over all rounds.
    pub(crate) throughput: f64,
    pub(crate) p99: f64,
}

impl Interference {
    /// Measures the steady load `work` with and without the competing load `flood`, in `rounds` rounds that
    /// share the duration in `arguments`. Prints the results.
    pub(crate) async fn measure(
        arguments: &LoadArguments,
        work: &Plan,
        flood: &Plan,
        rounds: u32,
    ) -> anyhow::Result<Self> {
        let length = Duration::from_secs(arguments.seconds) / rounds;
        let mut load = Load::start(work).await?;
        let _ = load.watch(Duration::from_secs(arguments.warm_up)).await;
        let (mut alone, mut beside, mut floods) = (vec![load.watch(length).await], Vec::new(), Vec::new());
        for _ in 0..rounds {
            let mut flood = Load::start(flood).await?;
            // Let the competing load reach a steady rate first.
            let _ = load.watch(length / 4).await;
            let _ = flood.take();
            beside.push(load.watch(length).await);
            floods.push(flood.take());
            flood.end().await;
            // Let the competing load's backlog drain before measuring without it.
            let _ = load.watch(length / 4).await;
            alone.push(load.watch(length).await);
        }
        load.end().await;
        let throughput =
            median(ratios(&alone, &beside, |beside, alone| beside.per_second() / alone.per_second()));
        let p99s: Vec<f64> = ratios(&alone, &beside, |beside, alone| beside.ratio(0.99, alone)).collect();
        println!("the competing load: {}", Figures::of(floods));
        println!("p99 under the competing load / alone, by round: {p99s:.2?}");
        let (alone, beside) = (Figures::of(alone), Figures::of(beside));
        println!("alone: {alone}\nunder the competing load: {beside}");
        Ok(Self { alone, beside, throughput, p99: median(p99s.into_iter()) })
    }
}

/// Compares each contended interval with the quiet intervals before and after it. Uses the geometric mean of
/// the two ratios, which cancels a steady drift.
fn ratios(
    alone: &[Figures],
    beside: &[Figures],
    ratio: impl Fn(&Figures, &Figures) -> f64,
) -> impl Iterator<Item = f64> {
    beside
        .iter()
        .zip(alone.windows(2))
        .map(move |(beside, around)| around.iter().map(|alone| ratio(beside, alone)).product::<f64>().sqrt())
}
