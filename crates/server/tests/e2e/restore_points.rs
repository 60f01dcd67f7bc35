//! Backups under faults, and what a restore preserves.
