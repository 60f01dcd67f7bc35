//! A store under a real memory limit, in a container. `.ci/run` runs this where Docker works.

use std::process::{Command, Stdio};

use pontoon_harness::{free_ports, program, retry};
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::{PutRequest, RangeRequest};
use tonic::transport::Endpoint;

use super::raw::RawClient;

const LIMIT_MIB: u64 = 512;

fn run(command: &mut Command) -> String {
    let output = command.output().expect("the program runs");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// A container with one store, and its image. Both have this name, and are removed on drop.
struct Container(String);

impl Container {
    /// Builds an image from the binary and its libraries, and runs it without swap.
    fn start(port: u16) -> Self {
        let (this, binary) = (Self(format!("pontoon-memory-{port}")), program());
        let libraries = run(Command::new("ldd").arg(binary));
        let files = libraries.split_whitespace().filter(|word| word.starts_with('/')).chain([binary]);
        let mut tar = Command::new("tar")
            .arg("-ch")
            .args(files)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("tar runs");
        run(Command::new("docker").args(["import", "-", &this.0]).stdin(tar.stdout.take().expect("piped")));
        assert!(tar.wait().expect("tar ends").success());
        let limits = ["memory", "memory-swap"].map(|flag| format!("--{flag}={LIMIT_MIB}m"));
        run(Command::new("docker")
            .args(["run", "--detach", "--name", &this.0, &format!("--publish=127.0.0.1:{port}:2379")])
            .args(limits)
            .args([
                &this.0,
                binary,
                "serve",
                "--data-dir=/data",
                "--listen-client=0.0.0.0:2379",
                "--insecure",
            ]));
        this
    }

    fn state(&self) -> String {
        run(Command::new("docker").args([
            "container",
            "inspect",
            "--format={{.State.Status}} {{.State.OOMKilled}}",
            &self.0,
        ]))
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        for kind in ["container", "image"] {
            let _ = Command::new("docker").args([kind, "rm", "--force", &self.0]).output();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Docker"]
async fn slow_readers_and_writers_stay_within_the_limit_of_a_container() {
    let port = free_ports(1)[0];
    let (container, address) = (Container::start(port), format!("127.0.0.1:{port}"));
    let channel = Endpoint::from_shared(format!("http://{address}")).expect("an address").connect_lazy();
    let kv = KvClient::new(channel).max_decoding_message_size(usize::MAX);
    let put = |key: String, bytes: usize| PutRequest {
        key: key.into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    };
    for n in 0..400 {
        let put = put(format!("k{n:03}"), 100_000);
        retry("a put", || async { kv.clone().put(put.clone()).await.map_err(|status| status.to_string()) })
            .await;
    }
    let list = RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
    assert_eq!(kv.clone().range(list.clone()).await.expect("a list of 40 MB").get_ref().kvs.len(), 400);

    // These clients read no response, and leave their large requests unfinished.
    let mut clients: Vec<_> = (0..24).map(|_| RawClient::connect(&address)).collect();
    let unfinished = super::raw::message(&put("large".into(), 1_400_000));
    for client in &mut clients {
        client.call("/etcdserverpb.KV/Range", "default", &list);
    }
    for client in &mut clients {
        client.await_responses();
        for _ in 0..10 {
            let stream = client.open("/etcdserverpb.KV/Put", "default");
            client.send(stream, &unfinished[..unfinished.len() - 1]);
        }
        client.sync();
    }
    kv.clone().put(put("small".into(), 1)).await.expect("the store still serves");
    assert_eq!(container.state(), "running false");
    let pid =
        run(Command::new("docker").args(["container", "inspect", "--format={{.State.Pid}}", &container.0]));
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    eprintln!(
        "under a limit of {LIMIT_MIB} MiB: {:?}",
        status.lines().find(|line| line.starts_with("VmHWM"))
    );
}
