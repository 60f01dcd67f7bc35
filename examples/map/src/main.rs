//! A replicated key-value map. Each process is one store.
//!
//!     map found|join ID DIR 1=HOST:PORT 2=HOST:PORT ...
//!
//! DIR holds `ca.pem`, `ID.pem` and `ID.key`, and gets the store's data. Standard input takes one command per line:
//! `put KEY VALUE`, `get KEY`, `add ID HOST:PORT` or `remove ID`.

use std::collections::BTreeMap;
use std::path::Path;

use pontoon_node::tls::Certificate;
use pontoon_node::{Store, StoreId, TypedHandle, TypedState};
use serde::{Deserialize, Serialize};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[derive(Default, Serialize, Deserialize)]
pub struct Map(pub BTreeMap<String, String>);

impl TypedState for Map {
    type Command = (String, String);
    type Query = String;
    type Reply = Option<String>;

    fn execute(&mut self, (key, value): (String, String)) -> Option<String> {
        self.0.insert(key, value)
    }

    fn read(&self, key: String) -> Option<String> {
        self.0.get(&key).cloned()
    }
}

async fn run(store: &Store, map: &TypedHandle<Map>, line: &str) -> Result<String, Error> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["get", key] => return Ok(map.query(key.into()).await?.unwrap_or_default()),
        ["put", key, value] => drop(map.propose((key.into(), value.into())).await?),
        ["add", id, address] => store.add_store(StoreId(id.parse()?), address).await?,
        ["remove", id] => store.remove_store(StoreId(id.parse()?)).await?,
        _ => return Err("expected put KEY VALUE, get KEY, add ID HOST:PORT or remove ID".into()),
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
        return Err("usage: map found|join ID DIR 1=HOST:PORT 2=HOST:PORT ...".into());
    };
    let members = members.iter().map(|it| member(it)).collect::<Result<Vec<_>, _>>()?;
    let file = |name: &str| Path::new(dir).join(name);
    let certificate = Certificate { chain: file(&format!("{id}.pem")), key: file(&format!("{id}.key")) };
    let builder = Store::builder(StoreId(id.parse()?), file(id), members);
    let builder = builder.tls(certificate, file("ca.pem")).manage::<Map>();
    let store = if mode == "join" { builder.join() } else { builder }.start().await?;
    let map = store.create_group("map", 3).await?.typed::<Map>();

    let (sender, mut lines) = tokio::sync::mpsc::channel(1);
    let read =
        move || std::io::stdin().lines().map_while(Result::ok).all(|it| sender.blocking_send(it).is_ok());
    std::thread::spawn(read);
    loop {
        tokio::select! {
            error = store.failed() => return Err(error.to_string().into()),
            Some(line) = lines.recv() => match run(&store, &map, &line).await {
                Ok(reply) => println!("{reply}"),
                Err(error) => println!("error: {error}"),
            },
        }
    }
}
