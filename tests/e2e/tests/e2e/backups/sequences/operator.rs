//! Runs commands as an operator does: repeats or cancels an interrupted one, and follows the printed advice.

use std::path::PathBuf;
use std::time::Duration;

use pontoon_harness::retry;
use pontoon_node::internal::DriverStep;
use pontoon_tls::Certificate;

use super::Run;
use super::clients::probe;
use super::model::{Contents, Credential, Model, State, Tenant, TenantId, all_names, family, keyspace_name};
use super::sites::{Interruption, Outcome, Site};

/// The number of runs of a command that must succeed. A restart or a cancelled promotion can fail the next command.
const ATTEMPTS_MAX: usize = 4;

/// The change that a command makes when it succeeds.
#[derive(Clone, Debug)]
pub(super) enum Effect {
    /// The tenant exists with these shards too, and the directory has a new certificate for it.
    Issue(TenantId, Vec<&'static str>, PathBuf),
    Revoke(usize),
    /// The tenant is deleted, and has this keyspace id.
    Delete(TenantId, String),
    Undelete(TenantId, String),
    Rewind(TenantId, Contents),
    /// The new tenant exists, as a clone or as a restore under another name.
    Copy(TenantId),
    /// The tenant is back in an earlier state.
    Restore(TenantId, Tenant),
    Move(TenantId, Site),
    /// The standby serves one tenant, or all. The flag says that the promotion is forced.
    Promote(Option<TenantId>, bool),
    /// Fenced data is deleted.
    Retire,
    Finalize,
}

/// A command.
#[derive(Clone, Debug)]
pub(super) struct Job {
    pub(super) site: Site,
    pub(super) line: String,
    pub(super) effect: Effect,
    /// The names of the tenants that the command reads or changes.
    pub(super) names: Vec<String>,
    /// Whether the command conflicts with another tenant, or with what a cluster has been told before.
    pub(super) may_refuse: bool,
    /// Whether an earlier run may have done all of its work.
    pub(super) is_repeated: bool,
}

impl Job {
    pub(super) fn new(site: Site, line: String, effect: Effect, names: &[&str]) -> Self {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        Self { site, line, effect, names, may_refuse: false, is_repeated: false }
    }

    pub(super) fn finalize(site: Site) -> Self {
        Self::new(site, "upgrade finalize".to_owned(), Effect::Finalize, &[])
    }

    /// Returns the tenants that the command changes, each with the cluster that has it afterwards.
    pub(super) fn destinations(&self, model: &Model) -> Vec<(TenantId, Site)> {
        match self.effect {
            Effect::Move(id, to) => vec![(id, to)],
            Effect::Promote(None, _) => model
                .live()
                .filter(|(_, it)| it.site == model.primary)
                .map(|(id, _)| (id, self.site))
                .collect(),
            Effect::Revoke(credential) => vec![(model.credentials[credential].tenant, self.site)],
            Effect::Issue(id, ..)
            | Effect::Delete(id, _)
            | Effect::Undelete(id, _)
            | Effect::Rewind(id, _)
            | Effect::Copy(id)
            | Effect::Restore(id, _)
            | Effect::Promote(Some(id), _) => vec![(id, self.site)],
            Effect::Retire | Effect::Finalize => Vec::new(),
        }
    }

    pub(super) fn changes(&self, id: TenantId, model: &Model) -> bool {
        self.destinations(model).iter().any(|(changed, _)| *changed == id)
    }

    /// Returns a tenant with the name and the data that it has if the command has taken effect, apart from a rewind.
    pub(super) fn result(&self, id: TenantId, model: &Model) -> Tenant {
        match &self.effect {
            Effect::Undelete(_, name) => Tenant { name: name.clone(), ..model.tenants[id].clone() },
            Effect::Restore(_, saved) => Tenant { state: State::Absent, ..saved.clone() },
            _ => model.tenants[id].clone(),
        }
    }

    /// Whether a repeated command may fail because its work is done. The checks then show whether it is.
    fn may_find_it_done(&self) -> bool {
        use Effect::{Copy, Delete, Restore, Retire, Undelete};
        self.is_repeated && matches!(self.effect, Delete(..) | Undelete(..) | Copy(_) | Restore(..) | Retire)
    }
}

impl Run {
    fn interruption(&mut self, job: &Job) -> Option<Interruption> {
        use DriverStep::{ClaimKeyspace, FillKeyspace, HandOver, RestoreGroup};
        let (steps, other_site): (&[DriverStep], _) = match job.effect {
            Effect::Move(_, to) => {
                (&[ClaimKeyspace, FillKeyspace, HandOver, HandOver, RestoreGroup, RestoreGroup], to)
            }
            Effect::Copy(_) | Effect::Restore(..) => (&[ClaimKeyspace, FillKeyspace], job.site),
            Effect::Promote(_, false) => (&[], self.model.primary),
            // Both clusters may serve during a forced promotion, so there is nothing to check until it has ended.
            Effect::Promote(_, true) => return None,
            _ => (&[], job.site),
        };
        let delay = self.random.below(100) as u32;
        match self.random.below(8) {
            _ if job.may_refuse => None,
            0 => Some(Interruption::KillCommand { delay }),
            1 => Some(Interruption::KillStore { site: self.pick([job.site, other_site])?, delay }),
            2 | 3 => {
                let step = *self.pick(steps)?;
                self.pick([step.before(), step.after()]).map(Interruption::Failpoint)
            }
            _ => None,
        }
    }

    /// Runs a command once, while a client writes to the tenant that changes its cluster.
    async fn run_once(&mut self, job: &Job, flags: &str, interruption: Option<Interruption>) -> Outcome {
        if let Effect::Issue(.., directory) = &job.effect {
            // The directory may not exist.
            let _ = std::fs::remove_dir_all(directory);
        }
        let is_hand_over =
            matches!(job.effect, Effect::Move(..) | Effect::Promote(_, false)) && !job.may_refuse;
        let moving = self.pick(job.destinations(&self.model)).filter(|_| is_hand_over);
        let writer = moving.map(|(id, to)| self.start_writer(id, to));
        let outcome = self.sites.run(job.site, &format!("{}{flags}", job.line), interruption);
        if let Some(writer) = writer {
            self.stop_writer(writer).await;
        }
        outcome
    }

    /// Runs a command, which may be interrupted.
    pub(super) async fn start(&mut self, mut job: Job) {
        let interruption = self.interruption(&job);
        let is_move = matches!(job.effect, Effect::Move(..));
        let is_copy_only = is_move && !job.may_refuse && interruption.is_none() && self.one_in(3);
        if interruption.is_none() && !is_copy_only {
            return self.finish(job).await;
        }
        let outcome = self.run_once(&job, if is_copy_only { " --copy-only" } else { "" }, interruption).await;
        if outcome.is_ok() && !is_copy_only {
            return self.apply(job).await;
        }
        job.is_repeated = true;
        self.pending.push(job);
        self.check(&[]).await;
    }

    /// Runs a command until it has succeeded, or has been refused.
    pub(super) async fn finish(&mut self, job: Job) {
        let is_disaster = matches!(job.effect, Effect::Promote(_, true)) && self.one_in(2);
        if is_disaster {
            self.sites.kill_all(self.model.primary);
        }
        for attempt in 1.. {
            let outcome = self.run_once(&job, "", None).await;
            if outcome.is_ok() {
                break;
            }
            assert!(matches!(outcome.code, Some(1..=3)), "`{}` crashes: {}", job.line, outcome.stderr);
            if self.follow_advice(&job, &outcome.stderr) {
                // The command runs again.
            } else if job.may_refuse {
                return self.withdraw(job).await;
            } else if job.may_find_it_done() && !outcome.stderr.contains(" again") {
                break;
            } else {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            assert!(attempt < ATTEMPTS_MAX, "`{}` keeps failing: {}", job.line, outcome.stderr);
        }
        if is_disaster {
            self.sites.restart_all(self.model.primary);
        }
        Box::pin(self.apply(job)).await;
    }

    /// Does what an error asks for, unless that would take another tenant's keyspace. Returns whether it has done anything.
    fn follow_advice(&mut self, job: &Job, error: &str) -> bool {
        let mut adoptions = Vec::new();
        if let Effect::Issue(id, new_shards, _) = &job.effect {
            let tenant = &self.model.tenants[*id];
            let mut shards = if tenant.state == State::Live { tenant.shards() } else { Vec::new() };
            // Before the upgrade, nothing identifies a shard that an interrupted run has created.
            if !job.may_refuse {
                let listed = self.sites.keyspaces(job.site);
                shards.extend(
                    new_shards.iter().filter(|it| listed.contains_key(&keyspace_name(&tenant.name, it))),
                );
            }
            let adoption = |shard| {
                format!("keyspace set {} --shard-of {}", keyspace_name(&tenant.name, shard), tenant.name)
            };
            // The error names one shard, and the advice holds for all.
            adoptions.extend(shards.into_iter().map(adoption));
            let is_advised = adoptions.iter().any(|line| error.contains(line));
            adoptions.retain(|_| is_advised);
        }
        let mut sites: Vec<_> =
            job.destinations(&self.model).into_iter().map(|(_, to)| to).chain([job.site]).collect();
        sites.retain(|site| {
            (error.contains("upgrade finalize") || !adoptions.is_empty())
                && self.model.unfinalized.remove(site)
        });
        for site in &sites {
            self.sites.done(*site, "upgrade finalize");
        }
        for line in &adoptions {
            self.sites.done(job.site, line);
        }
        !sites.is_empty() || !adoptions.is_empty()
    }

    pub(super) async fn resume_all(&mut self) {
        while let Some(job) = self.pending.pop() {
            self.resume(job).await;
        }
    }

    /// Asks `explain` about an interrupted command, and then repeats or cancels it.
    pub(super) async fn resume(&mut self, job: Job) {
        match job.effect {
            Effect::Move(..) => self.check_advice(&job, &["keyspace move"]).await,
            Effect::Promote(..) => self.check_advice(&job, &["standby promote", "standby cancel"]).await,
            Effect::Copy(_) if job.line.contains(" clone ") => self.check_advice(&job, &["clone"]).await,
            Effect::Copy(_) | Effect::Restore(..) => self.check_advice(&job, &["restore`"]).await,
            _ => {}
        }
        let cancels = self.one_in(2);
        let is_cancelled = match job.effect {
            Effect::Move(id, to) if cancels => self.cancel_move(&job, id, to).await,
            Effect::Promote(..) if cancels => self.cancel_promotion(&job),
            _ => false,
        };
        if is_cancelled {
            let touched: Vec<_> = job.destinations(&self.model).into_iter().map(|(id, _)| id).collect();
            self.check(&touched).await;
        } else {
            self.finish(job).await;
        }
    }

    /// Returns `false` if the target serves the tenant, so that the move must be finished.
    async fn cancel_move(&mut self, job: &Job, id: TenantId, to: Site) -> bool {
        if self.one_in(3) {
            let step = self.pick([DriverStep::GiveUpRestore, DriverStep::DeleteUnfinished]).expect("a step");
            let point = self.pick([step.before(), step.after()]);
            self.run_once(job, " --cancel", point.map(Interruption::Failpoint)).await;
        }
        let mut outcome = self.run_once(job, " --cancel", None).await;
        if !outcome.is_ok() && self.follow_advice(job, &outcome.stderr) {
            outcome = self.run_once(job, " --cancel", None).await;
        }
        if !outcome.is_ok() {
            assert!(
                outcome.stderr.contains("move it back"),
                "`{} --cancel` fails: {}",
                job.line,
                outcome.stderr
            );
            let mut served = Vec::new();
            for (_, keyspace) in self.model.tenants[id].keyspaces() {
                served.extend(probe(self.sites.admin(to), &keyspace).await.is_ok().then_some(keyspace));
            }
            if served.contains(&self.model.tenants[id].name) || self.one_in(2) {
                return false;
            }
            for shard in served {
                self.sites.done(to, &format!("keyspace move {shard} --to={{{}}}", job.site));
                self.sites.done(to, &format!("keyspace delete {shard} --yes"));
                *self.model.deletions.entry(shard).or_default() += 1;
            }
        }
        self.forget_deleted_remnants(to);
        true
    }

    /// Returns `false` if the standby has promoted a keyspace, so that the promotion must be finished.
    fn cancel_promotion(&mut self, job: &Job) -> bool {
        let outcome = self.sites.run(job.site, "standby cancel", None);
        let tenants = job.destinations(&self.model);
        let keyspaces =
            tenants.iter().flat_map(|(id, _)| self.model.tenants[*id].keyspaces()).map(|(_, name)| name);
        let promoted = outcome.document["promoted"].as_array().cloned().unwrap_or_default();
        outcome.is_ok()
            && !keyspaces.chain(["default".to_owned()]).any(|name| promoted.contains(&name.into()))
    }

    fn forget_deleted_remnants(&mut self, site: Site) {
        let (listed, Model { remnants, deletions, .. }) = (self.sites.keyspaces(site), &mut self.model);
        remnants.retain(|(at, name), _| {
            let is_kept = *at != site || listed.contains_key(name);
            *deletions.entry(name.clone()).or_default() += usize::from(!is_kept);
            is_kept
        });
    }

    /// Removes what a refused command has left, and checks that it has changed no tenant.
    async fn withdraw(&mut self, job: Job) {
        // A restore to a free name may bring the revocations for that name before it finds a shard's name taken.
        if matches!(job.effect, Effect::Copy(_) | Effect::Restore(..))
            && self.model.served(job.site, &job.names[0]).is_none()
        {
            self.model.distrust_revoked(&job.names[0]);
        }
        if let Effect::Move(_, to) = job.effect {
            self.sites.done(job.site, &format!("{} --cancel", job.line));
            self.forget_deleted_remnants(to);
        } else if !matches!(job.effect, Effect::Undelete(..)) {
            let is_own = |name: &String| {
                all_names().contains(name) && job.names.iter().any(|it| family(it) == family(name))
            };
            loop {
                let is_known = |name: &String| {
                    self.model.served(job.site, name).is_some()
                        || self.model.remnants.contains_key(&(job.site, name.clone()))
                };
                let left = self
                    .sites
                    .keyspaces(job.site)
                    .into_iter()
                    .find(|(name, _)| is_own(name) && !is_known(name));
                let Some((name, id)) = left else { break };
                self.sites.done(job.site, &format!("keyspace delete {name} --id={id}"));
                *self.model.deletions.entry(name).or_default() += 1;
            }
        }
        self.check(&[]).await;
    }

    /// Updates the model after a command has succeeded, and checks the clusters.
    async fn apply(&mut self, job: Job) {
        let destinations = job.destinations(&self.model);
        for (id, to) in &destinations {
            let mut tenant = job.result(*id, &self.model);
            if let Effect::Issue(_, shards, _) = &job.effect {
                tenant.parts.extend(shards.iter().map(|shard| (*shard, Default::default())));
            }
            for (_, keyspace) in tenant.keyspaces() {
                let other = self.model.served(*to, &keyspace).filter(|other| other != id);
                assert_eq!(other, None, "`{}` succeeds, although another tenant has {keyspace}", job.line);
            }
        }
        let touched: Vec<_> = destinations.iter().map(|(id, _)| *id).collect();
        let is_new = matches!(job.effect, Effect::Issue(id, ..) if self.model.tenants[id].granted.is_empty());
        self.update_model(&job);
        if let Effect::Promote(_, true) = job.effect {
            // Both clusters may serve until the primary has read the fence.
            for (_, keyspace) in touched.iter().flat_map(|id| self.model.tenants[*id].keyspaces()) {
                let fenced = || async {
                    match probe(self.sites.admin(self.model.primary), &keyspace).await {
                        Err(error) if error.contains("fenced") => Ok(()),
                        other => Err(format!("{other:?}")),
                    }
                };
                retry(&format!("two owners: the primary keeps serving {keyspace}"), fenced).await;
            }
        }
        self.check(&touched).await;
        for id in touched {
            if self.model.tenants[id].state == State::Live {
                self.write(id).await;
            }
            if is_new {
                self.perhaps_sign(id);
            }
        }
        if let Effect::Copy(id) = job.effect {
            self.finish(self.issue(id, self.model.tenants[id].shards())).await;
        }
    }

    fn update_model(&mut self, job: &Job) {
        let model = &mut self.model;
        match job.effect.clone() {
            Effect::Issue(id, shards, issued) => {
                let (n, tenant) = (model.credentials.len(), &mut model.tenants[id]);
                let directory = self.sites.path(&format!("credential-{n}"));
                std::fs::rename(issued, &directory).expect("the command has written it");
                self.sites.note(format!("    tenant {id} gets credential {n}"));
                tenant.state = State::Live;
                for shard in shards {
                    tenant.parts.entry(shard).or_default();
                }
                tenant.granted.insert(n, tenant.parts.keys().copied().collect());
                let files =
                    Certificate { chain: directory.join("client.pem"), key: directory.join("client.key") };
                let (name, revoked_at) = (tenant.name.clone(), Default::default());
                model.credentials.push(Credential { tenant: id, files, name, is_bound: false, revoked_at });
            }
            Effect::Revoke(credential) => _ = model.credentials[credential].revoked_at.insert(job.site),
            Effect::Delete(id, keyspace_id) => {
                model.tenants[id].state = State::Deleted { id: Some(keyspace_id) };
                for (_, keyspace) in model.tenants[id].keyspaces() {
                    *model.deletions.entry(keyspace).or_default() += 1;
                }
            }
            Effect::Undelete(id, name) => {
                let tenant = &mut model.tenants[id];
                if tenant.name != name {
                    // A certificate of the shared CA is bound to the old name.
                    tenant.granted.retain(|n, _| !model.credentials[*n].is_bound);
                    tenant.barred.retain(|n| !model.credentials[*n].is_bound);
                }
                (tenant.name, tenant.state) = (name, State::Live);
            }
            Effect::Rewind(id, contents) => model.tenants[id].main().contents = contents,
            Effect::Copy(id) => {
                model.tenants[id].state = State::Live;
                model.distrust_revoked(&job.names[0]);
            }
            Effect::Restore(id, mut saved) => {
                for (name, part) in &mut saved.parts {
                    // A backup cannot know of a later restore or forced promotion, each of which adds a billion.
                    let seen = model.tenants[id].parts.get(name).map_or(0, |it| it.revision);
                    if seen - part.revision < 1_000_000_000 {
                        part.revision = part.revision.max(seen);
                    }
                }
                saved.history.clear();
                model.tenants[id] = saved;
                model.distrust_revoked(&job.names[0]);
            }
            Effect::Move(id, to) => {
                model.hand_over(id, to, true);
                model.distrust_revoked(&job.names[0]);
                self.forget_deleted_remnants(to);
            }
            Effect::Promote(only, is_forced) => {
                for (id, standby) in job.destinations(model) {
                    model.hand_over(id, standby, false);
                    model.tenants[id].history.retain(|_| !is_forced);
                    model.promoted.insert(family(&model.tenants[id].name).to_owned());
                }
                model.has_switched = only.is_none();
                for tenant in model.tenants.iter_mut().filter(|it| only.is_none() && it.site == model.primary)
                {
                    if tenant.state != State::Absent {
                        // A forced promotion may lose the last writes of a deleted tenant.
                        tenant.state = if is_forced { State::Absent } else { State::Deleted { id: None } };
                        tenant.site = model.standby;
                        tenant.history.clear();
                    }
                }
            }
            Effect::Retire => {
                self.forget_deleted_remnants(job.site);
                let is_left = self.model.remnants.contains_key(&(job.site, job.names[0].clone()));
                assert!(!is_left, "`{}` has not deleted it", job.line);
            }
            Effect::Finalize => _ = model.unfinalized.remove(&job.site),
        }
    }
}
