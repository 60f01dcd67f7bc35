//! The leader policy and its placement loop, leadership on stores with full or failing disks, and a store's elections after a start or a pause.

pub(crate) mod first_elections;
pub(crate) mod full_disks;
pub(crate) mod hand_over;
pub(crate) mod leader_policy;
pub(crate) mod pause;
pub(crate) mod placement;
