//! The flags that override the definition (replica count, access and limits) that was saved with a keyspace.

use clap::Args;
use pontoon_archive::Overrides;
use pontoon_registry::REPLICAS_MAX;

use crate::keyspace::setting_flags::{RESTORE, SettingFlags};

/// The flags that override a saved definition.
#[derive(Args, Clone, Debug)]
pub(crate) struct DefinitionArgs {
    /// The number of replicas [default: as saved, or three]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i64::from(REPLICAS_MAX)))]
    replicas: Option<u32>,

    /// Restrict the keyspace to operators, its owners and its certificates, before it has any data [default: if the cluster has an admin]
    #[arg(long)]
    closed: bool,

    /// Create the keyspace open, even if it was closed when it was saved or the cluster has an admin
    #[arg(long, conflicts_with = "closed")]
    open: bool,

    #[command(flatten)]
    limits: SettingFlags<RESTORE>,
}

impl DefinitionArgs {
    pub(crate) fn overrides(&self) -> Overrides {
        Overrides {
            replicas: self.replicas,
            closed: (self.closed || self.open).then_some(self.closed),
            limits: self.limits.0.limits(),
        }
    }
}
