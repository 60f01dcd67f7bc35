//! The flags for replica placement and self-healing.

use std::time::Duration;

use clap::Args;
use pontoon_cli::units;
use pontoon_registry::check_zone;

/// A duration that can be `off`, which is `None`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DurationOrOff(pub(crate) Option<Duration>);

#[derive(Args, Clone, Debug)]
pub(crate) struct PlacementArgs {
    /// This store's failure domain, such as an availability zone or a rack. Replicas spread over zones
    #[arg(long, value_name = "ZONE", value_parser = zone)]
    pub(crate) zone: Option<String>,

    /// Rebuild the replicas of a store on other stores after it has been down for this long; `off` also stops a store with an
    /// empty volume from replacing its predecessor. Use the same value on all stores
    #[arg(long, value_name = "D|off", default_value = "5m", value_parser = duration_or_off)]
    pub(crate) rebuild_after: DurationOrOff,

    /// Finalize an upgrade once all stores have run this release for this long, and at once in a new cluster. It cannot be rolled
    /// back afterwards. `off` waits for `pontoon upgrade finalize`. Use the same value on all stores
    #[arg(long, value_name = "D|off", default_value = "7d", value_parser = duration_or_off)]
    pub(crate) finalize_after: DurationOrOff,

    /// How often the store reads all its data from disk, to find and repair damage
    #[arg(long, value_name = "D|off", default_value = "24h", value_parser = duration_or_off)]
    pub(crate) scrub_interval: DurationOrOff,
}

fn zone(text: &str) -> Result<String, String> {
    check_zone(text).map(|()| text.to_owned())
}

fn duration_or_off(text: &str) -> Result<DurationOrOff, String> {
    if text.eq_ignore_ascii_case("off") {
        return Ok(DurationOrOff(None));
    }
    match units::duration(text) {
        Ok(after) if after >= Duration::from_secs(1) => Ok(DurationOrOff(Some(after))),
        _ => Err("give a duration of 1s or more, such as `10m`, or `off`".into()),
    }
}
