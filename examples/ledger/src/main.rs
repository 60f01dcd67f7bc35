//! A ledger of accounts, sharded over eight groups with three replicas each. Each process is one store.
//!
//!     ledger found|join ID DIR 1=HOST:PORT 2=HOST:PORT ...
//!
//! Standard input takes one command per line: `deposit ACCOUNT AMOUNT`, `balance ACCOUNT`, `add ID HOST:PORT`,
//! `remove ID`, `settle` (waits until no replica moves) or `replicas` (counts those on this store).

mod machine;

use std::path::Path;
use std::sync::Arc;

use pontoon_node::storage::disk::RealDisk;
use pontoon_node::{GroupHandle, MachineError, StateType, Store, StoreId};

use crate::machine::Ledger;

type Error = Box<dyn std::error::Error + Send + Sync>;

const SHARDS: u64 = 8;

async fn run(store: &Store, shards: &[GroupHandle], line: &str) -> Result<String, Error> {
    let shard = |account: u64| &shards[(account % SHARDS) as usize];
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["deposit", account, amount] => {
            let command = machine::encode(account.parse()?, amount.parse()?);
            return Ok(String::from_utf8(shard(account.parse()?).propose(command).await?.into())?);
        }
        ["balance", account] => {
            return Ok(String::from_utf8(shard(account.parse()?).query(account).await?.into())?);
        }
        ["replicas"] => {
            let is_here = |shard: &&GroupHandle| shard.stores().contains(&store.node().store());
            return Ok(shards.iter().filter(is_here).count().to_string());
        }
        ["add", id, address] => store.add_store(StoreId(id.parse()?), address).await?,
        ["remove", id] => store.remove_store(StoreId(id.parse()?)).await?,
        ["settle"] => store.settled().await?,
        _ => return Err("expected deposit, balance, add, remove, settle or replicas".into()),
    }
    Ok("ok".into())
}

fn member(argument: &str) -> Result<(StoreId, &str), Error> {
    let (id, address) = argument.split_once('=').ok_or("write a member as ID=HOST:PORT")?;
    Ok((StoreId(id.parse()?), address))
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let arguments: Vec<_> = std::env::args().collect();
    let [_, mode, id, dir, members @ ..] = &arguments[..] else {
        return Err("usage: ledger found|join ID DIR 1=HOST:PORT 2=HOST:PORT ...".into());
    };
    let members = members.iter().map(|it| member(it)).collect::<Result<Vec<_>, _>>()?;
    let ledgers = StateType::on_disk(|_, _, dir| {
        let disk =
            RealDisk::new(dir).map_err(|error| MachineError::with_source("cannot open a shard", error))?;
        let ledger = Ledger::open(Arc::new(disk))?;
        let database = Arc::clone(&ledger.database);
        let query = move |account: &[u8]| {
            let account =
                String::from_utf8_lossy(account).parse().map_err(|_| MachineError::new("not an account"))?;
            Ok(machine::balance(&database, account)?.to_string().into())
        };
        Ok((ledger, query))
    });
    let builder = Store::builder(StoreId(id.parse()?), Path::new(dir).join(id), members);
    let builder = builder.manage_groups("", ledgers.batched());
    let store = if mode == "join" { builder.join() } else { builder }.start().await?;
    let mut shards = Vec::new();
    for shard in 0..SHARDS {
        shards.push(store.create_group(&format!("shard-{shard}"), 3).await?);
    }

    let (sender, mut lines) = tokio::sync::mpsc::channel(1);
    let read =
        move || std::io::stdin().lines().map_while(Result::ok).all(|it| sender.blocking_send(it).is_ok());
    std::thread::spawn(read);
    loop {
        tokio::select! {
            error = store.failed() => return Err(error.to_string().into()),
            Some(line) = lines.recv() => match run(&store, &shards, &line).await {
                Ok(reply) => println!("{reply}"),
                Err(error) => println!("error: {error}"),
            },
        }
    }
}
