//! The store side of a continuous backup: uploads, consistency checks and pruning.

pub(crate) mod archivist;
pub(crate) mod bucket_view;
pub(crate) mod packing;
pub(crate) mod pruning;
pub(crate) mod source;
