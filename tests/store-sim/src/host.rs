//! Connects the production code to the simulated world.

use std::sync::Arc;
use std::time::Duration;

use pontoon_node_sim::Rng;
use pontoon_platform::simulation::{Connecting, Environment, FileSystem, Socket};

use crate::site::Site;

pub(crate) struct Host(pub(crate) Arc<Site>);

impl Environment for Host {
    fn random(&self) -> u64 {
        self.0.world.random(Rng::next_u64)
    }

    fn scheduling_delay(&self) -> Duration {
        self.0.profile.runtime.scheduling_delay(&self.0.world)
    }

    fn connect(&self, address: &str) -> Connecting {
        let connecting = Arc::clone(&self.0.network).connect(address.to_owned());
        Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Socket>) })
    }

    fn file_system(&self) -> Option<&dyn FileSystem> {
        Some(&*self.0.files)
    }
}
