//! Compares the clusters with the model.

use std::collections::BTreeSet;

use bytes::Bytes;
use pontoon_harness::{addressed, retry, text};
use pontoon_proto::etcdserverpb::RangeRequest;
use serde_json::Value;

use super::Run;
use super::clients::{in_time, probe};
use super::model::{Contents, MAIN, Part, State, TenantId, all_names, family, keyspace_name};
use super::operator::{Effect, Job};
use super::sites::Site;

/// Describes the first difference between a keyspace and its model.
fn difference(found: &Contents, expected: &Contents, part: &Part) -> Option<String> {
    let differs = |key: &&Bytes| found.get(*key) != expected.get(*key) && !part.unsure.contains(*key);
    let key = found.keys().chain(expected.keys()).find(differs)?;
    let [found_value, value] =
        [found, expected].map(|it| it.get(key).map(|value| text(&value[..value.len().min(60)])));
    Some(format!(
        "{} keys instead of {}; {key:?} is {found_value:?} instead of {value:?}",
        found.len(),
        expected.len()
    ))
}

impl Run {
    /// Reads a keyspace's revision, and its contents unless `count_only` is set.
    async fn read(
        &self,
        site: Site,
        keyspace: &str,
        count_only: bool,
    ) -> Result<(i64, usize, Contents), String> {
        let all =
            RangeRequest { key: "\0".into(), range_end: "\0".into(), count_only, ..RangeRequest::default() };
        let found = in_time(self.sites.admin(site).range(addressed(all, keyspace))).await?;
        let contents = found.kvs.into_iter().map(|it| (it.key, it.value)).collect();
        Ok((found.header.expect("a header").revision, found.count as usize, contents))
    }

    /// Checks all properties. The last command may have changed only the tenants in `touched`.
    pub(super) async fn check(&mut self, touched: &[TenantId]) {
        self.model.apply_revocations();
        let settled = self.settled();
        for id in &settled {
            self.check_served(*id, touched.contains(id)).await;
        }
        for job in self.pending.clone() {
            self.check_interrupted(&job).await;
        }
        for site in self.sites.all() {
            self.check_nothing_else_is_served(site).await;
            self.check_isolation(site, touched).await;
        }
    }

    /// Returns the live tenants that no interrupted command works on.
    fn settled(&self) -> Vec<TenantId> {
        let is_settled = |id: &TenantId| self.pending.iter().all(|job| !job.changes(*id, &self.model));
        self.model.live().map(|(id, _)| id).filter(is_settled).collect()
    }

    /// Success means that the data is complete and served, and a command for one tenant changes no other.
    async fn check_served(&mut self, id: TenantId, is_touched: bool) {
        let site = self.model.tenants[id].site;
        for (name, keyspace) in self.model.tenants[id].keyspaces() {
            let is_exact = !is_touched && self.model.tenants[id].parts[name].unsure.is_empty();
            let what = format!("cluster {site} does not serve {keyspace} of tenant {id}");
            let (revision, count, contents) = retry(&what, || self.read(site, &keyspace, is_exact)).await;
            let part = self.model.tenants[id].parts.get_mut(name).expect("a part");
            if is_exact {
                let expected = (part.revision, part.contents.len());
                assert_eq!(
                    (revision, count),
                    expected,
                    "a command for another tenant has changed {keyspace}"
                );
                continue;
            }
            if let Some(how) = difference(&contents, &part.contents, part) {
                panic!("{keyspace} of tenant {id} at cluster {site} has other data: {how}");
            }
            assert!(
                revision >= part.revision,
                "{keyspace} goes back from revision {} to {revision}",
                part.revision
            );
            *part = Part { contents, revision, ..Part::default() };
        }
        let tenant = &self.model.tenants[id];
        for (credential, parts) in &tenant.granted {
            let client = self.sites.client(site, &self.model.credentials[*credential].files);
            for keyspace in parts.iter().map(|part| keyspace_name(&tenant.name, part)) {
                let what = format!("credential {credential} is locked out of {keyspace} at cluster {site}");
                retry(&what, || probe(client.clone(), &keyspace)).await;
            }
        }
    }

    /// A keyspace of an interrupted command has at most one owner, which serves complete data.
    async fn check_interrupted(&self, job: &Job) {
        for (id, to) in job.destinations(&self.model) {
            let tenant = job.result(id, &self.model);
            for (name, keyspace) in tenant.keyspaces() {
                let (part, mut owners) = (&tenant.parts[name], Vec::new());
                // The command's last requests may still take effect, so the former owner is asked last.
                for site in [to].into_iter().chain((to != tenant.site).then_some(tenant.site)) {
                    if probe(self.sites.admin(site), &keyspace).await.is_ok() {
                        owners.push(site);
                    }
                    let Ok((_, _, contents)) = self.read(site, &keyspace, false).await else { continue };
                    // A rewind is atomic only after the upgrade.
                    let may_be_partial = self.model.unfinalized.contains(&site);
                    let is_rewound = name == MAIN
                        && matches!(&job.effect, Effect::Rewind(_, old) if may_be_partial || *old == contents);
                    if let Some(how) = difference(&contents, &part.contents, part).filter(|_| !is_rewound) {
                        panic!(
                            "cluster {site} serves {keyspace} with incomplete data after `{}`: {how}",
                            job.line
                        );
                    }
                }
                assert!(
                    owners.len() <= 1,
                    "two owners: the clusters {owners:?} acknowledge writes to {keyspace}"
                );
            }
        }
    }

    /// No cluster acknowledges writes to a keyspace that it has handed over, has deleted, or only keeps a copy of.
    async fn check_nothing_else_is_served(&self, site: Site) {
        for keyspace in all_names() {
            if self.model.served(site, &keyspace).is_none() && !self.is_locked(&keyspace) {
                let is_served = probe(self.sites.admin(site), &keyspace).await.is_ok();
                assert!(
                    !is_served,
                    "cluster {site} acknowledges writes to {keyspace}, which no tenant has there"
                );
            }
        }
    }

    /// A credential reaches no other tenant, and a revoked one does not reach its own.
    async fn check_isolation(&self, site: Site, touched: &[TenantId]) {
        for (n, credential) in self.model.credentials.iter().enumerate() {
            let mut forbidden = Vec::new();
            for (id, tenant) in self.model.live().filter(|(_, it)| it.site == site) {
                if touched.contains(&id) || touched.contains(&credential.tenant) {
                    let names = tenant.keyspaces().into_iter().map(|(_, name)| (id, name));
                    forbidden.extend(names.filter(|(_, name)| !self.model.may_open(n, id, name)));
                }
            }
            let Some(client) = (!forbidden.is_empty()).then(|| self.sites.client(site, &credential.files))
            else {
                continue;
            };
            for (id, keyspace) in forbidden {
                assert!(
                    probe(client.clone(), &keyspace).await.is_err(),
                    "credential {n} of tenant {} opens {keyspace} of tenant {id} at cluster {site}",
                    credential.tenant
                );
            }
        }
    }

    /// For each keyspace that an interrupted command has left without an owner, `explain` names one of the commands in `advice`.
    pub(super) async fn check_advice(&self, job: &Job, advice: &[&str]) {
        for (id, to) in job.destinations(&self.model) {
            let tenant = job.result(id, &self.model);
            for (_, keyspace) in tenant.keyspaces() {
                let explained = || async {
                    let (mut explanations, sites) = (Vec::new(), BTreeSet::from([to, tenant.site]));
                    for site in &sites {
                        if probe(self.sites.admin(*site), &keyspace).await.is_ok() {
                            return Ok(());
                        }
                    }
                    for site in
                        sites.into_iter().filter(|site| self.sites.keyspaces(*site).contains_key(&keyspace))
                    {
                        explanations.push(self.sites.cli(site).try_run(&["explain", &keyspace]).1);
                    }
                    let is_advised = |text: &String| advice.iter().any(|command| text.contains(command));
                    let is_new = tenant.state != State::Live && explanations.is_empty();
                    (is_new || explanations.iter().any(is_advised))
                        .then_some(())
                        .ok_or_else(|| explanations.join("\n"))
                };
                retry(
                    &format!("no cluster serves {keyspace}, and `explain` does not advise {advice:?}"),
                    explained,
                )
                .await;
            }
        }
    }

    /// Waits until the standby has copies of these tenants. With `is_current`, waits for their last writes and definitions too.
    pub(super) async fn until_followed(&self, tenants: &[TenantId], is_current: bool) {
        let (primary, standby) = (self.model.primary, self.model.standby);
        let certificates = |site| {
            let listed = self.sites.cli(site).json(&["keyspace", "certificates", "list"]);
            let rows = listed["certificates"].as_array().cloned().unwrap_or_default().into_iter();
            let is_followed =
                |row: &Value| !self.model.promoted.contains(family(row["keyspace"].as_str().unwrap_or("")));
            let valid = rows.filter(|row| is_followed(row) && row["state"] == "valid");
            valid.map(|row| format!("{} {}", row["keyspace"], row["id"])).collect::<BTreeSet<_>>()
        };
        let followed = || async {
            for tenant in tenants.iter().map(|id| &self.model.tenants[*id]) {
                for (name, keyspace) in
                    tenant.keyspaces().into_iter().filter(|(name, _)| is_current || *name == MAIN)
                {
                    let (code, copy, error) =
                        self.sites.cli(standby).try_json(&["keyspace", "describe", &keyspace]);
                    if code != Some(0) || (is_current && copy["revision"] != tenant.parts[name].revision) {
                        return Err(format!("{keyspace} is at revision {}: {error}", copy["revision"]));
                    }
                }
            }
            let [original, copy] =
                [primary, standby].map(|site| if is_current { certificates(site) } else { BTreeSet::new() });
            (original == copy).then_some(()).ok_or_else(|| format!("{copy:?} instead of {original:?}"))
        };
        retry("the standby does not follow", followed).await;
    }
}
