//! A table of `etcdctl` commands with their output, against a single store.

use pontoon_harness::{Cluster, Open, etcdctl};

#[tokio::test(flavor = "multi_thread")]
async fn etcdctl_works() {
    if !etcdctl::available() {
        return;
    }
    let cluster = Cluster::start_open(Open::LikeEtcd, 1, &[]);
    cluster.leader(&[0]).await;
    let run = |args: &[&str], input: &str| {
        let (success, out, error) = etcdctl::attempt(&cluster.admin(0), args, Some(input));
        (success, out + &error)
    };
    let cases: &[(&[&str], &str, &str)] = &[
        (&["put", "a", "b"], "", "OK\n"),
        (&["put", "ab", "c"], "", "OK\n"),
        (&["get", "a"], "", "a\nb\n"),
        (&["get", "--prefix", "a", "--keys-only"], "", "a\n\nab\n\n"),
        (&["get", "--from-key", "a", "--limit=1", "--order=DESCEND"], "", "ab\nc\n"),
        (&["get", "a", "--rev=2", "--print-value-only"], "", "b\n"),
        (&["get", "--prefix", "a", "-w=fields"], "", "\"Count\" : 2\n"),
        (&["del", "ab"], "", "1\n"),
        (&["del", "ab"], "", "0\n"),
        (&["txn"], "ver(\"a\") = \"1\"\n\nput a x\nget a\n\nput a y\n\n", "SUCCESS\n\nOK\n\na\nx\n"),
        (&["txn"], "\nput t1 x\nput t2 x\nput t3 x\n\n\n", "SUCCESS"),
        (
            &["get", "--prefix", "t", "--keys-only", "--sort-by=MODIFY", "--order=DESCEND"],
            "",
            "t1\n\nt2\n\nt3\n",
        ),
        (&["compact", "3", "--physical"], "", "compacted revision 3\n"),
        (&["member", "list"], "", "started, n1"),
        (&["endpoint", "health"], "", "is healthy"),
        (&["endpoint", "status", "-w=table"], "", "3.6.14"),
        (&["endpoint", "hashkv"], "", ", "),
        (&["alarm", "list"], "", ""),
        (&["defrag"], "", "Finished defragmenting etcd member"),
    ];
    for (args, input, expected) in cases {
        let (success, text) = run(args, input);
        assert!(success && text.contains(expected), "etcdctl {args:?} said {text:?}");
    }
    let (success, text) = run(&["get", "a", "--rev=1"], "");
    assert!(!success && text.contains("required revision has been compacted"), "{text}");

    let (success, text) = run(&["watch", "a", "--rev=5", "--", "sh", "-c", "echo event; kill $PPID"], "");
    assert!(text.contains("event"), "{success} {text}");
}
