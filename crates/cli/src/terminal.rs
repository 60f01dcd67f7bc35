//! Output and interaction: tables and JSON, colours, progress bars and confirmation prompts.

pub(crate) mod consent;
pub(crate) mod output;
pub(crate) mod paint;
pub(crate) mod progress;
pub(crate) mod screen;
