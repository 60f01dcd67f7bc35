//! The process outcome that results from the reason why a store stops.

use pontoon_cluster::restart::FatalError;
use pontoon_cluster::runtime::End;
use pontoon_common::UsageError;
use pontoon_node::lineage::Fenced;
use pontoon_storage::Header;

use crate::config::Config;

/// The advice for starting a new store in place of a rejected one.
const START_EMPTY: &str = "start it with an empty directory (in a container, a new volume), and with --join or, if it has \
                           --initial-cluster, with --initial-cluster-state auto";

/// Returns the process outcome. If the store was `leaving`, its removal is a success.
pub(super) fn outcome(end: End, config: &Config, header: &Header, leaving: bool) -> anyhow::Result<()> {
    match end {
        End::Signal => Ok(()),
        End::Failed(reason) => Err(FatalError(reason).into()),
        End::Fenced(why) if why.removed && leaving => {
            tracing::info!(name = header.name, "has left the cluster");
            Ok(())
        }
        End::Fenced(why) => Err(fenced(config, header, &why)),
    }
}

/// Returns the usage error (exit code 2) for a data directory that the cluster has permanently rejected.
pub(super) fn fenced(config: &Config, header: &Header, why: &Fenced) -> anyhow::Error {
    let reason = &why.reason;
    if why.removed {
        return UsageError::new(format!(
            "--data-dir {} cannot run as store {} ({}): {reason}; a removed store never comes back; to run a \
             new store here, {START_EMPTY}",
            config.data_dir.display(),
            header.name,
            header.store,
        ))
        .into();
    }
    let by = match why.by {
        Some(store) => format!("store {store} refuses it: "),
        None => String::new(),
    };
    UsageError::new(format!(
        "--data-dir {0} must not run as store {1} ({2}): {by}{reason}; a store that has lost votes or acknowledged \
         writes must not vote again; start it with the directory that it ran on last, and if that is lost, \
         replace the store: run `pontoon store remove {1}` at another store, then {START_EMPTY} (see \"Replacing a dead \
         store\" in the documentation)",
        config.data_dir.display(),
        header.name,
        header.store,
    ))
    .into()
}
