//! Certificates as `openssl` makes them, and the check of a store's own certificate.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use pontoon_harness::text;
use pontoon_tls::{Certificate, ClientTls, ServerTls};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio_stream::StreamExt as _;

const P256: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
const HOST: &str = "subjectAltName=IP:127.0.0.1";

/// A directory with the CA `ca` and its certificate `store`.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        let files = Self(tempfile::tempdir().expect("a directory"));
        files.self_signed("ca", P256);
        files.signed("store", "ca", P256, HOST, "");
        files
    }

    fn openssl(&self, args: &str) {
        let output = Command::new("openssl").args(args.split_whitespace()).current_dir(&self.0).output();
        let output = output.expect("openssl is installed");
        assert!(output.status.success(), "{args}: {}", text(&output.stderr));
    }

    fn self_signed(&self, name: &str, key: &str) {
        self.openssl(&format!(
            "req -x509 {key} -nodes -subj /CN={name} -addext {HOST} -keyout {name}.key -out {name}.pem"
        ));
    }

    fn signed(&self, name: &str, ca: &str, key: &str, extensions: &str, flags: &str) {
        std::fs::write(self.0.path().join("ext"), extensions).expect("writes");
        self.openssl(&format!("req {key} -nodes -subj /CN={name} -keyout {name}.key -out csr"));
        self.openssl(&format!(
            "x509 -req -in csr -CA {ca}.pem -CAkey {ca}.key -extfile ext -out {name}.pem {flags}"
        ));
    }

    fn pair(&self, name: &str) -> Certificate {
        let file = |extension| self.0.path().join(format!("{name}.{extension}"));
        Certificate { chain: file("pem"), key: file("key") }
    }

    fn server(&self, name: &str, ca: &str) -> ServerTls {
        ServerTls::load(self.pair(name), Some(self.pair(ca).chain)).expect("usable files")
    }

    fn client(&self, name: &str, ca: &str) -> ClientTls {
        ClientTls::load(self.pair(ca).chain, Some(self.pair(name))).expect("usable files")
    }
}

/// Starts a listener that sends one byte to each client that it accepts. Returns its address.
async fn listen(tls: ServerTls) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bound").to_string();
    let mut accepted = pontoon_tls::accept(listener, Some(tls));
    tokio::spawn(async move {
        while let Some(Ok(mut stream)) = accepted.next().await {
            let _ = stream.write_all(b"!").await;
            let _ = stream.shutdown().await;
        }
    });
    address
}

async fn connect(address: &str, client: &ClientTls) -> Result<u8, String> {
    let read = async { pontoon_tls::dial(address, Some(client)).await?.read_u8().await };
    read.await.map_err(|error| error.to_string())
}

/// Returns whether the listener accepts a client certificate over TLS 1.2.
fn is_accepted_with_tls12(address: &str, certificate: &Certificate) -> bool {
    let mut client = Command::new("openssl");
    client.args(["s_client", "-quiet", "-tls1_2", "-connect", address]).stdin(Stdio::null());
    client.arg("-cert").arg(&certificate.chain).arg("-key").arg(&certificate.key);
    client.output().expect("runs").stdout == b"!"
}

#[tokio::test(flavor = "multi_thread")]
async fn an_x509_v1_client_is_accepted_only_with_the_signature_of_the_ca() {
    // The fixtures are v1 only with OpenSSL before 3.2. Later versions always write v3, for which the same must hold.
    let (ours, theirs) = (Files::new(), Files::new());
    let address = listen(ours.server("store", "ca")).await;
    let v1 = |files: &Files, name: &str, key: &str, days: i32| {
        files.openssl(&format!("req {key} -nodes -subj /CN={name} -keyout {name}.key -out csr"));
        files.openssl(&format!("x509 -req -in csr -CA ca.pem -CAkey ca.key -days {days} -out {name}.pem"));
        files.pair(name)
    };
    for (certificate, is_valid) in [
        (v1(&ours, "ecdsa", P256, 1), true),
        (v1(&ours, "rsa", "-newkey rsa:2048", 1), true),
        (v1(&ours, "expired", P256, -1), false),
        (v1(&theirs, "same-issuer-name", P256, 1), false),
    ] {
        let client = ClientTls::load(ours.pair("ca").chain, Some(certificate.clone())).expect("usable files");
        assert_eq!(connect(&address, &client).await.is_ok(), is_valid, "{certificate:?}");
        assert_eq!(is_accepted_with_tls12(&address, &certificate), is_valid, "{certificate:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_self_signed_certificate_with_a_byte_order_mark_serves_for_everything() {
    let files = Files::new();
    files.self_signed("all", P256);
    let mark = |path: &Path| {
        let pem = std::fs::read(path).expect("reads");
        let mut file = std::fs::File::create(path).expect("creates");
        file.write_all(b"\xef\xbb\xbf").and_then(|()| file.write_all(&pem)).expect("writes");
    };
    mark(&files.pair("all").chain);
    mark(&files.pair("all").key);
    let (server, client) = (files.server("all", "all"), files.client("all", "all"));
    server.check_with(&client).expect("fit for a store");
    let address = listen(server).await;
    assert_eq!(connect(&address, &client).await, Ok(b'!'));
    assert!(connect(&address.replace("127.0.0.1", "localhost"), &client).await.is_err(), "another host");
    assert!(connect(&address, &files.client("ca", "all")).await.is_err(), "another self-signed client");
    assert!(connect(&address, &files.client("all", "ca")).await.is_err(), "another self-signed server");
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_algorithms_are_named() {
    let files = Files::new();
    files.self_signed("p521", "-newkey ec -pkeyopt ec_paramgen_curve:P-521");
    let of_key = ServerTls::load(files.pair("p521"), None).expect_err("P-521").to_string();
    let of_ca = ClientTls::load(files.pair("p521").chain, None).expect_err("P-521").to_string();
    files.signed("sha512", "ca", P256, HOST, "-sha512");
    let address = listen(files.server("sha512", "ca")).await;
    let of_signature = connect(&address, &files.client("store", "ca")).await.expect_err("SHA-512");
    for error in [of_key, of_ca, of_signature] {
        assert!(error.contains("P-521, ECDSA with SHA-512") && error.contains("use RSA"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_does_not_reload_a_certificate_that_other_stores_would_reject() {
    let files = Files::new();
    files.self_signed("other", P256);
    let (server, client) = (files.server("store", "ca"), files.client("store", "ca"));
    server.check_with(&client).expect("fit for a store");
    server.check_host("127.0.0.1");
    let mut reloaders = [server.reloader(), client.reloader()];
    let address = listen(server).await;
    let server_only = format!("{HOST}\nextendedKeyUsage=serverAuth");
    for (ca, extensions, flags, cause) in [
        ("other", HOST, "", "fails verification"),
        ("ca", HOST, "-days -1", "has expired"),
        ("ca", "subjectAltName=DNS:elsewhere", "", "advertised host 127.0.0.1"),
        ("ca", server_only.as_str(), "", "lacks the extended key usage clientAuth"),
    ] {
        files.signed("store", ca, P256, extensions, flags);
        for reloader in &mut reloaders {
            let error = reloader.check().expect_err(cause).to_string();
            assert!(error.contains("store.pem") && error.contains(cause), "{error}");
        }
        assert_eq!(connect(&address, &client).await, Ok(b'!'));
    }
    assert!(files.server("store", "ca").check_with(&files.client("store", "ca")).is_err());
    let one_way = ServerTls::load(files.pair("store"), None).expect("usable files");
    one_way.check_with(&files.client("store", "ca")).expect("no store asks for it as a client certificate");
    files.signed("store", "ca", P256, HOST, "");
    assert!(reloaders.iter_mut().all(|reloader| reloader.check().expect("usable files")));
}
