//! The state machine of one shard: account balances in redb.
//!
//! Its files are on a [`Disk`], so the same code runs on a real directory and in the simulation.

use std::io;
use std::sync::Arc;

use pontoon_node::storage::disk::{Disk, DiskFile};
use pontoon_node::{Bytes, Committed, LogIndex, MachineError, SnapshotReader, SnapshotSink, StateMachine};
use redb::{
    BackendError, Database, Durability, ReadableDatabase as _, ReadableTable as _, Table, TableDefinition,
};

type Error = Box<dyn std::error::Error + Send + Sync>;

const ACCOUNTS: TableDefinition<u64, u64> = TableDefinition::new("accounts");
/// Holds the applied index, which changes in the same transaction as the accounts.
const APPLIED: TableDefinition<(), u64> = TableDefinition::new("applied");
const DATABASE: &str = "ledger.redb";
/// The size of a command (account and amount) and of a snapshot's row (account and balance).
const PAIR_BYTES: usize = 16;

pub fn encode(account: u64, amount: u64) -> Vec<u8> {
    [account.to_le_bytes(), amount.to_le_bytes()].concat()
}

fn decode(pair: &[u8]) -> Option<(u64, u64)> {
    let (account, amount) = pair.split_first_chunk()?;
    Some((u64::from_le_bytes(*account), u64::from_le_bytes(amount.try_into().ok()?)))
}

fn checked<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<T, MachineError> {
    work().map_err(|error| MachineError::with_source("cannot access the ledger", error))
}

/// Returns an account's balance.
pub fn balance(database: &Database, account: u64) -> Result<u64, MachineError> {
    checked(|| Ok(database.begin_read()?.open_table(ACCOUNTS)?.get(account)?.map_or(0, |it| it.value())))
}

pub struct Ledger {
    pub database: Arc<Database>,
    disk: Arc<dyn Disk>,
    applied: LogIndex,
}

impl Ledger {
    pub fn open(disk: Arc<dyn Disk>) -> Result<Self, MachineError> {
        checked(|| {
            if !disk.list()?.iter().any(|name| name == DATABASE) {
                // Create the database under another name, so that a crash cannot leave half of one.
                let database = Database::builder().create_with_backend(Backend(disk.create("new")?))?;
                write(&database, Durability::Immediate, LogIndex::ZERO, |_| Ok(()))?;
                drop(database);
                disk.rename("new", DATABASE)?;
            }
            disk.sync_names()?;
            let database = Database::builder().create_with_backend(Backend(disk.open(DATABASE)?))?;
            let applied = database.begin_read()?.open_table(APPLIED)?.get(())?.map_or(0, |it| it.value());
            Ok(Self { database: Arc::new(database), disk, applied: LogIndex(applied) })
        })
    }

    /// Returns all accounts with their balances. A larger state would stream them from a read transaction.
    pub fn rows(&self) -> Result<Vec<u8>, MachineError> {
        checked(|| {
            let mut rows = Vec::new();
            for row in self.database.begin_read()?.open_table(ACCOUNTS)?.iter()? {
                let (account, balance) = row?;
                rows.extend(encode(account.value(), balance.value()));
            }
            Ok(rows)
        })
    }

    /// Durably replaces all accounts.
    fn replace(&mut self, index: LogIndex, rows: &[u8]) -> Result<(), Error> {
        write(&self.database, Durability::Immediate, index, |accounts| {
            accounts.retain(|_, _| false)?;
            for (account, balance) in rows.chunks(PAIR_BYTES).filter_map(decode) {
                accounts.insert(account, balance)?;
            }
            Ok(())
        })?;
        self.applied = index;
        Ok(())
    }
}

/// Changes the accounts and sets the applied index, in one transaction.
fn write<T>(
    database: &Database,
    durability: Durability,
    applied: LogIndex,
    change: impl FnOnce(&mut Table<'_, u64, u64>) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut transaction = database.begin_write()?;
    transaction.set_durability(durability)?;
    let result = change(&mut transaction.open_table(ACCOUNTS)?)?;
    transaction.open_table(APPLIED)?.insert((), applied.0)?;
    transaction.commit()?;
    Ok(result)
}

impl StateMachine for Ledger {
    fn applied(&self) -> LogIndex {
        self.applied
    }

    fn apply(&mut self, batch: &[Committed]) -> Result<Vec<Bytes>, MachineError> {
        let last = batch.last().map_or(self.applied, |entry| entry.index);
        let deposit = |accounts: &mut Table<'_, u64, u64>, entry: &Committed| {
            let Some((account, amount)) = entry.command.as_deref().and_then(decode) else {
                return Ok(Bytes::new());
            };
            let balance = accounts.get(account)?.map_or(0, |it| it.value()).saturating_add(amount);
            accounts.insert(account, balance)?;
            Ok(balance.to_string().into())
        };
        // The Raft log is durable, so this transaction need not be.
        let all = |accounts: &mut Table<'_, u64, u64>| batch.iter().map(|it| deposit(accounts, it)).collect();
        let replies = checked(|| write(&self.database, Durability::None, last, all))?;
        self.applied = last;
        Ok(replies)
    }

    fn sync(&mut self) -> Result<LogIndex, MachineError> {
        checked(|| write(&self.database, Durability::Immediate, self.applied, |_| Ok(self.applied)))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotReader>, MachineError> {
        Ok(Box::new(Bytes::from(self.rows()?)))
    }

    fn stage(&mut self, index: LogIndex) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Incoming { disk: Arc::clone(&self.disk), content: index.0.to_le_bytes().into() }))
    }

    fn activate(&mut self, index: LogIndex) -> Result<(), MachineError> {
        checked(|| {
            let file = self.disk.open("staged")?;
            let mut content = vec![0; file.len()?.try_into()?];
            file.read_at(0, &mut content)?;
            self.replace(
                index,
                content.strip_prefix(&index.0.to_le_bytes()).ok_or("another snapshot is staged")?,
            )
        })
    }

    fn give_up(&mut self) -> Result<(), MachineError> {
        checked(|| self.replace(LogIndex::ZERO, &[]))
    }
}

/// A received snapshot: its index, then its rows.
struct Incoming {
    disk: Arc<dyn Disk>,
    content: Vec<u8>,
}

impl SnapshotSink for Incoming {
    fn write(&mut self, chunk: Bytes) -> io::Result<()> {
        self.content.extend_from_slice(&chunk);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<()> {
        let file = self.disk.create("incoming")?;
        file.write_at(0, &self.content)?;
        file.sync()?;
        self.disk.rename("incoming", "staged")?;
        self.disk.sync_names()
    }
}

#[derive(Debug)]
struct Backend(Arc<dyn DiskFile>);

impl redb::StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read_at(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write_at(offset, data)?)
    }
}
