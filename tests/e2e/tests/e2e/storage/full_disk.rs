//! Real stores on a real file system that another process fills up.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;

use pontoon_harness::{Cluster, retry};
use pontoon_proto::etcdserverpb::PutRequest;
use tonic::Code;

fn free(path: &Path) -> u64 {
    let stat = rustix::fs::statvfs(path).expect("a file system");
    stat.f_bavail * stat.f_frsize
}

/// Run by `just small-disk`, which mounts a 1 GiB file system and puts temporary directories on it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs PONTOON_SMALL_DISK, a small file system, as the directory for temporary files"]
async fn writes_are_rejected_before_a_real_disk_is_full_and_resume_afterwards() {
    let mounted = std::env::var("PONTOON_SMALL_DISK").expect("PONTOON_SMALL_DISK is not set");
    let cluster = Cluster::start(3, &[]);
    assert!(cluster.data_dir(0).starts_with(&mounted), "temporary files do not go to {mounted}");
    cluster.put(0, "before", "value").await;

    // Leave less than the 64 MiB reserve free, which affects all stores.
    let ballast = Path::new(&mounted).join("ballast");
    let mut file = File::create(&ballast).expect("a file");
    while free(Path::new(&mounted)) > 45 << 20 {
        file.write_all(&[7; 1 << 16]).expect("there is room");
    }
    file.sync_all().expect("there is room");
    let put = |i: usize, key: &str| {
        let request = PutRequest { key: key.to_owned().into(), value: "v".into(), ..PutRequest::default() };
        async move { (i, request) }
    };
    for i in 0..3 {
        let refused = retry("a refusal", || async {
            let (i, request) = put(i, "while full").await;
            match cluster.kv(i).await.put(request).await {
                Err(refused) if refused.code() == Code::ResourceExhausted => Ok(refused),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
        let message = refused.message();
        assert!(message.starts_with("pontoon: no space on the file system of"), "{message}");
        assert!(message.contains(&mounted), "{message}");
        let outcome = refused.metadata().get("pontoon-outcome").and_then(|v| v.to_str().ok());
        assert_eq!(outcome, Some("not-executed"));
        assert_eq!(cluster.range(i, "before", false).await.count, 1, "reads go on");
    }
    let status = cluster
        .command()
        .args(["status", "--group", "default", "--output", "json", "--endpoints", &cluster.endpoint(0)])
        .output()
        .expect("the binary runs");
    let status: serde_json::Value = serde_json::from_slice(&status.stdout).expect("a document");
    assert_eq!((&status["space_low"], &status["status"]), (&true.into(), &"cluster member".into()));

    drop(file);
    std::fs::remove_file(&ballast).expect("removed");
    for i in 0..3 {
        cluster.put(i, "after", "value").await;
        assert!(!cluster.log(i).contains("the log store failed"), "{}", cluster.log(i));
    }
}
