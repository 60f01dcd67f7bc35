//! Commands of the admin API that many tests need: logins, the audit log, membership and health.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::cli::Cli;
use crate::cluster::Cluster;
use crate::wait::retry;

impl Cli {
    /// Runs a command that prints a token, and returns a runner with that token.
    #[track_caller]
    pub fn login(&self, args: &[&str]) -> Self {
        self.clone().with_token(self.run(args).lines().last().expect("a token"))
    }

    /// Adds the admin `ann`, and returns a runner with that login.
    #[track_caller]
    pub fn add_admin(&self) -> Self {
        self.login(&["operator", "add", "ann", "--role=admin"])
    }

    /// Adds an admin API user (operator) whose token is saved to a file, and returns a runner with that login.
    #[track_caller]
    pub fn add_operator(&self, cluster: &Cluster, name: &str, flags: &[&str]) -> Self {
        let file = cluster.beside(&format!("{name}.token"));
        self.done(
            &[&["operator", "add", name, "--save-token", file.to_str().expect("UTF-8")], flags].concat(),
        );
        self.clone().with_token(std::fs::read_to_string(file).expect("a token").trim())
    }

    /// Returns a keyspace's definition: whether it is private, its target number of replicas, and its limits.
    #[track_caller]
    pub fn definition(&self, keyspace: &str) -> [Value; 3] {
        let described = self.done(&["keyspace", "describe", keyspace]);
        ["closed", "replicas_wanted", "limits"].map(|field| described[field].clone())
    }

    /// Returns the records of the audit log, or none if this login may not read it.
    pub fn audit(&self) -> Vec<Value> {
        serde_json::from_value(self.try_json(&["audit"]).1).unwrap_or_default()
    }

    /// Waits for an audit record of a call that has this outcome and this text in its request.
    pub async fn record(&self, call: &str, about: &str, outcome: &str) -> Value {
        let has = |record: &Value, field: &str, part: &str| {
            record[field].as_str().is_some_and(|all| all.contains(part))
        };
        retry("an audit record", || async {
            let all = self.audit();
            let found = all
                .iter()
                .find(|r| has(r, "call", call) && has(r, "request", about) && r["outcome"] == outcome);
            found
                .cloned()
                .ok_or_else(|| format!("no {call} about {about} with {outcome} among {}", all.len()))
        })
        .await
    }
}

/// Short for `pontoon_at(cluster, 0, args)`.
pub fn pontoon(cluster: &Cluster, args: &[&str]) -> (Option<i32>, String, String) {
    pontoon_at(cluster, 0, args)
}

/// Short for `cluster.cli(i).try_run(args)`.
pub fn pontoon_at(cluster: &Cluster, i: usize, args: &[&str]) -> (Option<i32>, String, String) {
    cluster.cli(i).try_run(args)
}

/// Short for `cluster.cli(0).json(args)`.
#[track_caller]
pub fn json(cluster: &Cluster, args: &[&str]) -> Value {
    cluster.cli(0).json(args)
}

fn string(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// Returns the state of each store by name, as the store `asked` sees it.
pub fn states(cluster: &Cluster, asked: usize) -> BTreeMap<String, String> {
    let list = cluster.cli(asked).json(&["store", "list"]);
    let rows = list["stores"].as_array().expect("a list").iter();
    rows.map(|s| (string(&s["name"]), string(&s["state"]))).collect()
}

/// Returns the voters of a group, from the group's Raft configuration on the store `asked`.
pub fn voters(cluster: &Cluster, asked: usize, group: &str) -> Vec<String> {
    let status = cluster.cli(asked).json(&["status", "--group", group]);
    let servers = status["servers"].as_array().expect("a list").iter();
    let mut names: Vec<_> = servers.filter(|s| s["role"] == "voter").map(|s| string(&s["name"])).collect();
    names.sort();
    names
}

/// Returns the number of stores that the store `asked` can reach, including itself.
pub fn in_touch(cluster: &Cluster, asked: usize) -> usize {
    let status = cluster.cli(asked).json(&["status"]);
    let connections = status["connections"].as_array().expect("a list").iter();
    let answers = |c: &&Value| c["lane"] == "control" && c["direction"] == "out" && c["connected"] == true;
    1 + connections.filter(answers).count()
}

/// Returns the problems that `status` reports at the first store, or its error if it prints no report.
fn problems(cluster: &Cluster) -> Result<Vec<Value>, String> {
    let (_, out, error) = pontoon(cluster, &["status", "--problems", "--output", "json"]);
    let status: Value = serde_json::from_str(&out).map_err(|_| error)?;
    status["problems"].as_array().cloned().ok_or(out)
}

/// Returns the problem with this name, if `status` at the first store reports it.
pub fn problem(cluster: &Cluster, name: &str) -> Option<Value> {
    problems(cluster).ok()?.into_iter().find(|problem| problem["name"] == name)
}

/// Waits until `status` prints a report without damaged data.
pub async fn until_repaired(cluster: &Cluster) {
    retry("the repair", || async {
        let damaged = problems(cluster)?.into_iter().find(|problem| problem["name"] == "data-damaged");
        damaged.map_or(Ok(()), |it| Err(it.to_string()))
    })
    .await;
}
