//! Tests against the S3 server that the parent module starts. `pontoon-e2e` runs them again with a real server.

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pontoon_bucket::testing::{Fault, Server};
use pontoon_bucket::{Bucket, Key};

use super::start;

fn open(server: &Server, url: &str, key: Option<Key>) -> Bucket {
    let environment = server.environment();
    let env = |name: &str| {
        environment.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
    };
    Bucket::open(&url.parse().expect("a place"), key, &env).expect("opens")
}

fn some(length: usize) -> Bytes {
    // The pattern repeats every 251 bytes. That is a prime, so consecutive upload parts and encryption chunks differ.
    let some: Vec<u8> = (0..251_u32).map(|n| (n * n % 251) as u8).collect();
    let mut whole = some.repeat(length.div_ceil(some.len()));
    whole.truncate(length);
    whole.into()
}

async fn upload(bucket: &Bucket, name: &str, whole: &Bytes) {
    let mut upload = bucket.upload(name, 0);
    for piece in whole.chunks(100_000) {
        upload.write(Bytes::copy_from_slice(piece)).await.expect("takes it");
    }
    let stored = upload.finish().await.expect("is there");
    assert_eq!(stored, bucket.stored_bytes(whole.len() as u64));
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_of_every_size_come_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start(dir.path());
    let key_file = dir.path().join("key");
    std::fs::write(&key_file, "ab".repeat(32)).expect("written");
    for key in [None, Some(Key::load(&key_file).expect("a key"))] {
        let bucket = open(&server, &server.url("sizes"), key);
        assert_eq!(bucket.get("none").await.expect("answers"), None);
        for length in [0, 1, 100_000, 17 << 20] {
            let whole = some(length);
            upload(&bucket, "some/object", &whole).await;
            assert!(bucket.get("some/object").await.expect("reads").as_ref() == Some(&whole), "{length}");
        }
    }
    // An aborted upload leaves no object.
    let bucket = open(&server, &server.url("aborted"), None);
    let mut aborted = bucket.upload("half", 0);
    aborted.write(some(9 << 20)).await.expect("takes it");
    aborted.abort().await;
    assert_eq!(bucket.get("half").await.expect("answers"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_start_of_an_object_is_read_alone() {
    const LIMIT: usize = 100_000;
    let dir = tempfile::tempdir().expect("a directory");
    let server = start(dir.path());
    let key_file = dir.path().join("key");
    std::fs::write(&key_file, "ab".repeat(32)).expect("written");
    let key = Key::load(&key_file).expect("a key");
    let whole = some(64 << 20);
    // Encryption works on 64 KiB, and compression on 256 KiB.
    for (key, compresses, block) in [
        (None, false, LIMIT),
        (Some(key.clone()), false, 64 << 10),
        (None, true, 256 << 10),
        (Some(key), true, 256 << 10),
    ] {
        let bucket = open(&server, &server.url("starts"), key).compressed(compresses);
        bucket.put("object", whole.clone()).await.expect("writes");
        let mut reading = bucket.read_start("object", LIMIT as u64).await.expect("responds");
        let mut start = Vec::new();
        while let Some(bytes) = reading.next().await.expect("is intact") {
            start.extend_from_slice(&bytes);
        }
        assert!(whole.starts_with(&start) && start.len() % block == 0, "{} bytes", start.len());
        assert!((block..=if compresses { whole.len() - block } else { block }).contains(&start.len()));
        assert!(bucket.read_start("none", 1).await.is_err_and(|error| error.is_missing()));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_has_more_than_one_page() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start(dir.path());
    let bucket = open(&server, &server.url("many"), None);
    let names: Vec<_> = (0..1100).map(|n| format!("d/{n:05}")).collect();
    stream::iter(&names)
        .map(|name| bucket.put(name, Bytes::from_static(b"x")))
        .buffer_unordered(16)
        .try_for_each(|()| async { Ok(()) })
        .await
        .expect("written");
    let list = async |after: Option<&str>| {
        let listed = bucket.list("d", after).map_ok(|listed| listed.name);
        listed.try_collect::<Vec<_>>().await.expect("a list")
    };
    assert_eq!(list(None).await, names);
    assert_eq!(list(Some("d/00999")).await, names[1000..]);
    assert_eq!(bucket.directories("").await.expect("a list"), ["d"]);
    assert_eq!(bucket.delete(names[..1050].to_vec()).await.expect("deletes"), 1050);
    assert_eq!(list(None).await, names[1050..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_servers_and_broken_lines_are_tried_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start(dir.path());
    let bad = open(&server, &server.behind_a_bad_line("bad").await, None);
    let whole = some(9 << 20);
    upload(&bad, "object", &whole).await;
    let good = open(&server, &server.url("bad"), None);
    assert!(good.get("object").await.expect("reads").as_ref() == Some(&whole));
    assert!(bad.get("object").await.expect("reads").as_ref() == Some(&whole));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_is_waited_out_however_many_attempts_it_takes() {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start(dir.path());
    let proxy = server.proxy().await;
    let bucket = open(&server, &proxy.url("outage"), None);
    assert_eq!(bucket.get("object").await.expect("answers"), None);
    proxy.set(Fault::Throttled);
    let put = tokio::spawn(async move { bucket.put("object", some(10)).await });
    // Wait for more failures than the ten retries that `object_store` allows by default.
    while proxy.injected() < 12 && !put.is_finished() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    proxy.set(Fault::None);
    put.await.expect("no panic").expect("stored after the outage");
}
