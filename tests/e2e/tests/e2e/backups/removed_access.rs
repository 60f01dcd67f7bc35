//! Access that was removed stays removed, whatever is restored.

use std::time::Instant;

use pontoon_harness::{Cli, Cluster, Open, PATIENCE, Stage, retry};
use serde_json::{Value, json};

use super::reused_names::finalized;
use super::{now, text};

fn start() -> Cluster {
    finalized(Cluster::start_open(Open::OwnSecurity, 1, &[]))
}

/// The logins of a cluster with the closed keyspaces `shop` and `bank`, and the open keyspace `wiki`.
struct Staff {
    admin: Cli,
    former: Cli,
    demoted: Cli,
    owner: Cli,
    /// A second token of the admin.
    leaked: String,
}

impl Staff {
    fn hire(cluster: &Cluster) -> Self {
        let admin = cluster.cli(0).add_operator(cluster, "ann", &["--role=admin"]);
        for (name, access) in [("shop", "--closed"), ("bank", "--closed"), ("wiki", "--closed=false")] {
            admin.done(&["keyspace", "create", name, access]);
            admin.done(&["put", "k", "v", "--keyspace", name]);
        }
        let file = cluster.beside("leaked.token");
        admin.done(&["operator", "token", "new", "ann", "--save-token", text(&file)]);
        Self {
            former: admin.add_operator(cluster, "former", &["--role=admin"]),
            demoted: admin.add_operator(cluster, "demoted", &["--role=admin"]),
            owner: admin.add_operator(cluster, "tess", &["--role=owner", "--owns=shop,bank"]),
            leaked: std::fs::read_to_string(file).expect("a token").trim().to_owned(),
            admin,
        }
    }

    fn admin_of(&self, cluster: &Cluster) -> Cli {
        cluster.cli(0).with_token(&self.admin.token)
    }

    fn remove_access(&self, cluster: &Cluster) {
        let admin = self.admin_of(cluster);
        admin.done(&["operator", "token", "revoke", &self.leaked[4..20]]);
        admin.done(&["operator", "add", "demoted", "--role=operator", "--replace"]);
        admin.done(&["operator", "add", "tess", "--role=owner", "--owns=shop", "--replace"]);
        admin.done(&["keyspace", "set", "wiki", "--closed"]);
        admin.done(&["operator", "remove", "former"]);
    }

    #[track_caller]
    fn assert_removed(&self, cluster: &Cluster) {
        let reads = |token: &str, name: &str| {
            cluster.cli(0).with_token(token).try_run(&["get", "k", "--keyspace", name]).0 == Some(0)
        };
        for name in ["shop", "bank", "wiki"] {
            assert!(reads(&self.admin.token, name), "{name} is not restored");
        }
        assert!(reads(&self.owner.token, "shop"), "the owner has lost too much");
        assert!(!reads(&self.former.token, "shop"), "a removed admin is back");
        assert!(!reads(&self.leaked, "shop"), "a revoked token is back");
        assert!(!reads(&self.owner.token, "bank"), "an ownership is back");
        assert!(!reads("", "wiki"), "a closed keyspace is open again");
        let listed = cluster.cli(0).with_token(&self.demoted.token).try_run(&["operator", "list"]);
        assert_ne!(listed.0, Some(0), "a demoted admin is back");
    }

    fn lose_keyspaces(&self, cluster: &Cluster) {
        for name in ["bank", "wiki"] {
            self.admin_of(cluster).done(&["keyspace", "delete", name, "--yes", "--grace=0s"]);
        }
    }
}

/// Saves everything but the audit log, which every command changes.
fn back_up(admin: &Cli, dir: &str) {
    let (is_ready, begun) =
        (|| admin.try_run(&["keyspace", "describe", "pontoon-audit"]).0 == Some(0), Instant::now());
    while !is_ready() {
        assert!(begun.elapsed() < PATIENCE, "there is no audit log");
    }
    admin.done(&["backup", dir, "--exclude=pontoon-audit"]);
}

#[test]
fn an_older_backup_revives_nothing_in_its_own_cluster_or_in_a_restored_one() {
    let (home, restored, third) = (start(), start(), start());
    let staff = Staff::hire(&home);
    let [nightly, later, file] = ["nightly", "later", "wiki"].map(|name| text(&home.beside(name)).to_owned());
    back_up(&staff.admin, &nightly);
    staff.admin.done(&["keyspace", "save", "wiki", "--to", &file]);
    staff.admin_of(&restored).done(&["restore", &nightly]);
    for cluster in [&home, &restored] {
        let admin = staff.admin_of(cluster);
        staff.remove_access(cluster);
        admin.done(&["restore", &nightly]);
        staff.assert_removed(cluster);
        staff.lose_keyspaces(cluster);
        admin.done(&["restore", &nightly]);
        staff.assert_removed(cluster);
    }

    let copies: [&[&str]; 3] = [
        &["restore", &nightly, "--keyspace=wiki", "--as=one"],
        &["keyspace", "restore", "two", "--from", &nightly, "--saved-name=wiki"],
        &["keyspace", "restore", "three", "--from", &file],
    ];
    for (copy, name) in copies.into_iter().zip(["one", "two", "three"]) {
        staff.admin.done(copy);
        assert_eq!(staff.admin.definition(name)[0], true, "{copy:?}");
    }

    // A cluster inherits the removals from a later backup.
    back_up(&staff.admin, &later);
    staff.admin_of(&third).done(&["restore", &later]);
    staff.lose_keyspaces(&third);
    staff.admin_of(&third).done(&["restore", &nightly]);
    staff.assert_removed(&third);
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_an_earlier_restore_point_nor_a_promoted_standby_revives_anything() {
    let stage = Stage::new();
    let url = stage.server.url("b");
    let home = finalized(stage.cluster(1, &["--backup-to", &url, "--backup-interval=200ms"]).started());
    let standby = finalized(stage.cluster(1, &["--standby-of", &url]).started());
    let new = stage.cluster(1, &[]).started();
    let (staff, nightly) = (Staff::hire(&home), text(&home.beside("nightly")).to_owned());
    back_up(&staff.admin, &nightly);
    let at_standby = staff.admin_of(&standby);
    let until_mirrored = async |name: &str, is_listed: bool| {
        retry("the operators in the backup", || async {
            let (code, listed, _) = at_standby.try_json(&["operator", "list"]);
            let is_done = code == Some(0) && listed.to_string().contains(name) == is_listed;
            if is_done { Ok(()) } else { Err(listed.to_string()) }
        })
        .await;
    };
    until_mirrored("tess", true).await;
    let then = retry("a restore point with all data", || async {
        let then = now();
        let (_, plan, error) = staff.admin_of(&new).try_json(&["restore", &url, "--at", &then, "--dry-run"]);
        let is_written = |group: &&Value| group["revision"] == 2 && group["name"] != "pontoon-audit-before";
        let written = plan["groups"].as_array().map(|groups| groups.iter().filter(is_written).count());
        if written == Some(3) && plan["empty"] == json!([]) {
            Ok(then)
        } else {
            Err(format!("{plan} {error}"))
        }
    })
    .await;
    staff.remove_access(&home);
    until_mirrored("former", false).await;

    staff.admin_of(&new).done(&["restore", &url, "--at", &then]);
    staff.assert_removed(&new);

    at_standby.done(&["standby", "promote"]);
    staff.assert_removed(&standby);
    staff.lose_keyspaces(&standby);
    at_standby.done(&["restore", &nightly]);
    staff.assert_removed(&standby);
}
