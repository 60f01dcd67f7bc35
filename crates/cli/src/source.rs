//! The source of a restore or an import.

pub(crate) use pontoon_archive::snapshot::Source;
