//! Distributed rate limiting: divides one limit among stores in proportion to their demand.

/// Fraction of a shared rate limit that is divided evenly among the stores, so a store without recent demand
/// can still admit requests.
const EVEN_FRACTION: f64 = 0.1;

/// Returns this store's fraction of a shared limit. `own` is its recent demand, and `others` is the demand at the other
/// stores that share the limit. The fractions of all stores add up to 1.
///
/// ```
/// use pontoon_flow::part_of;
///
/// assert_eq!(part_of(0, &[0, 0, 0]), 0.25);
/// assert!(part_of(100, &[0, 0]) > 0.9, "clients of a single store have nearly all of it");
/// ```
#[must_use]
pub fn part_of(own: u64, others: &[u64]) -> f64 {
    let stores = others.len() as f64 + 1.0;
    let all = own as f64 + others.iter().map(|asked| *asked as f64).sum::<f64>();
    if all == 0.0 { 1.0 / stores } else { EVEN_FRACTION / stores + (1.0 - EVEN_FRACTION) * own as f64 / all }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_add_up_to_one() {
        for asked in [[0, 0, 0], [1, 0, 0], [300, 20, 1], [5, 5, 5], [u64::MAX, 1, u64::MAX]] {
            let part = |i: usize| {
                let others: Vec<_> = (0..3).filter(|other| *other != i).map(|other| asked[other]).collect();
                part_of(asked[i], &others)
            };
            let parts = [part(0), part(1), part(2)];
            assert!((parts.iter().sum::<f64>() - 1.0).abs() < 1e-9, "{asked:?}: {parts:?}");
            assert!(parts.iter().all(|part| *part > 0.03), "{asked:?}: {parts:?}");
        }
    }
}
