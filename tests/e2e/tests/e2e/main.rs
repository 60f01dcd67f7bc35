//! End-to-end tests: real processes, real clients and real signals. `docs/src/contributing/end-to-end.md` describes them.

mod backups;
mod etcd;
mod faults;
mod keyspaces;
mod libraries;
mod limits;
mod membership;
mod operations;
mod security;
mod storage;
