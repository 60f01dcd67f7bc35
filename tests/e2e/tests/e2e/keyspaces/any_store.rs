//! Commands give the same result at each of five stores, two of which have no replica of the keyspace.

use pontoon_harness::{Cluster, KEEP_HISTORY, pontoon_at, retry};
use serde_json::{Value, json};

const STORES: std::ops::Range<usize> = 0..5;

/// Runs a command at store `i`, and returns its JSON output.
fn try_at(cluster: &Cluster, i: usize, line: &str) -> Result<Value, String> {
    let args: Vec<_> = line.split(' ').chain(["--output=json"]).collect();
    let (code, out, err) = pontoon_at(cluster, i, &args);
    let document = serde_json::Deserializer::from_str(&out).into_iter().next();
    document.and_then(Result::ok).filter(|_| code == Some(0)).ok_or_else(|| format!("n{}: {out}{err}", i + 1))
}

/// Retries a command at store `i` until it succeeds.
async fn at(cluster: &Cluster, i: usize, line: &str) -> Value {
    retry(line, || async { try_at(cluster, i, line) }).await
}

/// Waits until a part of a command's output is the same at all `stores`, and returns it. Leaders may move meanwhile.
async fn same_at(cluster: &Cluster, stores: &[usize], line: &str, part: impl Fn(&Value) -> Value) -> Value {
    retry(line, || async {
        let outputs = stores.iter().map(|i| try_at(cluster, *i, line).map(|output| part(&output)));
        let outputs = outputs.collect::<Result<Vec<_>, _>>()?;
        let is_same = outputs.iter().all(|output| *output == outputs[0]);
        if is_same { Ok(outputs[0].clone()) } else { Err(Value::from(outputs).to_string()) }
    })
    .await
}

fn fields(document: &Value, names: &str) -> Value {
    let field = |name| document.pointer(&format!("/{name}")).unwrap_or_else(|| panic!("{name}: {document}"));
    names.split(' ').map(field).cloned().collect()
}

fn rows(list: &Value, names: &str) -> Value {
    list.as_array().expect("a list").iter().map(|row| fields(row, names)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_give_the_same_result_at_every_store() {
    let mut cluster = Cluster::start_with_forwarding(&[KEEP_HISTORY]);
    let (all, replicas) = (Vec::from_iter(STORES), cluster.replicas().await);
    let outside: Vec<_> = STORES.filter(|i| !replicas.contains(i)).collect();
    assert_eq!(outside.len(), 2);
    let name = |i: usize| format!("n{}", i + 1);
    cluster.put(outside[0], "k", "v").await;
    at(&cluster, outside[0], "log create events").await;
    at(&cluster, outside[1], "log append events first").await;

    // A new keyspace is reported with its leader, wherever its only replica is.
    for i in STORES {
        let created =
            try_at(&cluster, i, &format!("keyspace create solo-{i} --replicas=1")).expect("created");
        assert_eq!(created["leader"], created["replicas"][0], "{created}");
    }

    let list = cluster.beside("names");
    std::fs::write(&list, "tenant\nsolo-0\ndefault").expect("writes");
    let describe_list = format!("keyspace describe --from {}", list.display());
    for (line, field) in [
        ("keyspace list", "keyspaces"),
        (&describe_list, "keyspaces"),
        ("log list", "logs"),
        ("status", "groups"),
    ] {
        let found = same_at(&cluster, &all, line, |it| rows(&it[field], "leader term replicas")).await;
        assert!(found.as_array().expect("rows").iter().any(|row| row[0].is_string()), "{line}: {found}");
    }
    for (line, names) in [
        ("keyspace describe tenant", "leader term replicas revision keys logical_bytes use/storage_bytes"),
        ("log describe events", "leader term replicas last"),
        ("log read events", ""),
        ("status --group tenant", "group_id leader term"),
        ("status --group events", "group_id leader term"),
        ("status --group meta", "group_id leader term"),
        ("explain tenant", "group"),
        ("get k --keyspace tenant", "keys"),
        ("history k --keyspace tenant", ""),
        ("keyspace certificates list tenant", ""),
        ("operator list", ""),
        ("cid", ""),
    ] {
        let part = |it: &Value| if names.is_empty() { it.clone() } else { fields(it, names) };
        let found = same_at(&cluster, &all, line, part).await;
        assert!(!found.as_array().is_some_and(|found| found.contains(&Value::Null)), "{line}: {found}");
    }
    let led_by = format!("status --led-by {}", name(replicas[0]));
    same_at(&cluster, &all, &led_by, |it| rows(&it["groups"], "group")).await;
    same_at(&cluster, &all, "store list", |it| rows(&it["stores"], "name state leaders replicas")).await;
    let has_figures = |it: &Value| {
        let groups = it["groups"].as_array().expect("a list");
        groups.iter().all(|group| group["applied"].is_u64() && group["leader"].is_string()).into()
    };
    assert_eq!(same_at(&cluster, &all, "top --interval=100ms", has_figures).await, true);

    for (n, &i) in outside.iter().enumerate() {
        // One of the two targets differs from the store to which the request is forwarded first.
        for target in [replicas[1], replicas[2]] {
            let moved = at(&cluster, i, &format!("transfer-leadership tenant {}", name(target))).await;
            assert_eq!(moved["leader"], format!("{:016x}", cluster.store_id(target).await));
        }
        let timer = at(&cluster, i, &format!("change-election-timer tenant {}ms", 1100 + n)).await;
        assert_eq!(timer["election_timer_ms"], 1100 + n);
        let refusal = try_at(&cluster, i, "take-leadership tenant").expect_err("it has no replica");
        assert!(refusal.contains("has no replica") && refusal.contains("transfer-leadership"), "{refusal}");
        at(&cluster, i, "transfer-leadership meta").await;
        at(&cluster, i, "keyspace usage tenant").await;
        at(&cluster, i, &format!("keyspace clone tenant copy-{n}")).await;
        let file = cluster.beside(&format!("saved-{n}"));
        at(&cluster, i, &format!("keyspace save tenant --to {}", file.display())).await;
    }

    // Every other store reports a keyspace whose only store is down, and can still describe and delete it.
    let home = at(&cluster, 0, "status --group solo-0").await;
    let dead = STORES.into_iter().find(|i| home["name"] == name(*i)).expect("a store");
    cluster.kill(dead);
    let others: Vec<_> = STORES.filter(|i| *i != dead).collect();
    for &i in &others {
        retry("the lost keyspace", || async {
            let found = rows(&try_at(&cluster, i, "status --leaderless --find solo-0")?["groups"], "group");
            if found == json!([["solo-0"]]) { Ok(()) } else { Err(found.to_string()) }
        })
        .await;
    }
    let described =
        same_at(&cluster, &others, "keyspace describe solo-0", |it| fields(it, "leader keys")).await;
    assert_eq!(described, json!([null, null]));
    let refusal = try_at(&cluster, others[0], "status --group solo-0").expect_err("no replica responds");
    assert!(refusal.contains("pontoon explain solo-0"), "{refusal}");
    // The deletion is pending until that store knows of it.
    let refusal =
        try_at(&cluster, others[0], "keyspace delete solo-0 --yes --timeout=3s").expect_err("it is pending");
    assert!(refusal.contains(&format!("{} may still serve solo-0", name(dead))), "{refusal}");
    cluster.restart(dead);
    at(&cluster, others[0], "keyspace delete solo-0 --yes").await;
}
