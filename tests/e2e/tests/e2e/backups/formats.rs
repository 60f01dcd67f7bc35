//! Backups that earlier builds wrote: `server/tests/golden/backup-N` has a one-off and a continuous backup of each format. From format 3
//! on, both have the same layout. In `backup-2-and-3`, builds of these two formats alternated on one data directory.
//! `backup-3-lz4` is compressed. `backup-3-data-keys` has data keys, wrapped with the key in its file `key`.
//!
//! In each, the keyspace `tenant` has a limit of 77 watches and the values `v1` to `v3` of the key `k`, and the log `orders`
//! has the entries `first` and `second`.

use pontoon_harness::{Cluster, Open, Stage, files, golden_directory};
use pontoon_proto::etcdserverpb::RangeRequest;

use super::text;

async fn restores(
    from: &str,
    flags: &[&str],
    environment: &[(&'static str, &'static str)],
    has_limits: bool,
) {
    let mut cluster = Cluster::start_open(Open::Golden, 1, &[]);
    cluster.environment.extend(environment);
    let cli = cluster.cli(0);
    cli.done(&[&["backup", "verify", from], flags].concat());
    cli.done(&[&["restore", from, "--bump-revision=0"], flags].concat());
    for (revision, value) in [(2, "v1"), (3, "v2"), (0, "v3")] {
        let range =
            cli.request(RangeRequest { key: "k".into(), revision, ..RangeRequest::default() }, "tenant");
        assert_eq!(cluster.kv(0).await.range(range).await.expect("reads").into_inner().kvs[0].value, value);
    }
    assert_eq!(cli.definition("tenant")[2].to_string().contains("77"), has_limits, "{from}");
    assert_eq!(cli.done(&["log", "read", "orders"])["entries"].as_array().map(Vec::len), Some(2));
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_of_every_format_restore() {
    for format in ["1", "2", "3", "3-lz4", "3-data-keys", "2-and-3"] {
        let golden = golden_directory(&format!("backup-{format}"));
        let key = format!("--encryption-key={}", text(&golden.join("key")));
        let flags = Vec::from_iter((format == "3-data-keys").then_some(key.as_str()));
        if format != "2-and-3" {
            restores(text(&golden.join("one-off")), &flags, &[], format != "1").await;
        }
        let stage = Stage::new();
        let (url, environment) = (stage.server.url("b"), stage.server.environment());
        let bucket = stage.bucket("b");
        let objects = golden.join("continuous");
        for path in files(&objects, "") {
            let name = text(path.strip_prefix(&objects).expect("below it"));
            bucket.put(name, std::fs::read(&path).expect("an object").into()).await.expect("stored");
        }
        restores(&url, &flags, &environment, true).await;
    }
}
