//! `pontoon-bucket` against a real S3-compatible server, which checks signatures.

#[path = "../../../../../crates/bucket/tests/objects.rs"]
mod objects;

use bytes::Bytes;
use pontoon_bucket::Bucket;
use pontoon_bucket::testing::Server;

/// Starts the real server if it is installed, and otherwise the built-in one.
fn start(directory: &std::path::Path) -> Server {
    Server::start(directory).unwrap_or_else(|| Server::built_in(directory))
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_say_what_to_do() {
    let dir = tempfile::tempdir().expect("a directory");
    let Some(server) = Server::start(dir.path()) else { return };
    let url = server.url("x");
    let refused = async |url: &str, secret: &str| {
        let env = |name: &str| match name {
            "AWS_ACCESS_KEY_ID" => Some(server.environment()[0].1.to_owned()),
            "AWS_SECRET_ACCESS_KEY" => Some(secret.to_owned()),
            _ => None,
        };
        let bucket = Bucket::open(&url.parse().expect("a place"), None, &env).expect("opens");
        bucket.put("a", Bytes::new()).await.expect_err("refused").to_string()
    };
    let wrong = refused(&url, "wrong").await;
    assert!(wrong.contains("credentials are refused (SignatureDoesNotMatch)"), "{wrong}");
    let missing = refused(&url.replace("backups", "other"), server.environment()[1].1).await;
    assert!(missing.contains("there is no bucket other; create it first"), "{missing}");
}
