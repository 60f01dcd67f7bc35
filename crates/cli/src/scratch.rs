//! Temporary files for downloads.

pub(crate) use pontoon_archive::snapshot::Scratch;
