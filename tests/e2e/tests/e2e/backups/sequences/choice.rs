//! Chooses the next command. A command either must succeed, or conflicts with another tenant and may be refused.

use std::collections::BTreeMap;

use super::Run;
use super::model::{Credential, MAIN, Model, NAMES, Part, SHARDS, Saved, State, Tenant, TenantId, family};
use super::operator::{Effect, Job};
use super::sites::Site;

/// The most interrupted commands that wait at one time.
const PENDING_MAX: usize = 2;
/// The number of live tenants from which none is added.
const LIVE_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Shard,
    Revoke,
    Delete,
    Undelete,
    Rewind,
    Restore,
    Clone,
    Move,
    /// Deletes the fenced data that a tenant has left behind, perhaps after revoking its certificates there.
    Retire,
    Promote,
    Finalize,
}

impl Kind {
    pub(super) const ALL: [Self; 11] = [
        Self::Shard,
        Self::Revoke,
        Self::Delete,
        Self::Undelete,
        Self::Rewind,
        Self::Restore,
        Self::Clone,
        Self::Move,
        Self::Retire,
        Self::Promote,
        Self::Finalize,
    ];

    pub(super) fn named(name: &str) -> Self {
        let kind = Self::ALL.into_iter().find(|kind| format!("{kind:?}").eq_ignore_ascii_case(name));
        kind.unwrap_or_else(|| panic!("{name:?} is none of {:?}", Self::ALL))
    }

    fn weight(self) -> usize {
        match self {
            Self::Move => 4,
            Self::Retire => 3,
            Self::Delete | Self::Undelete | Self::Restore | Self::Promote => 2,
            Self::Shard | Self::Revoke | Self::Rewind | Self::Clone | Self::Finalize => 1,
        }
    }
}

impl Run {
    /// Runs one command, with those that prepare it.
    pub(super) async fn step(&mut self) {
        self.sites.dial_next_store();
        let is_blocked = self.pending.iter().any(|job| matches!(job.effect, Effect::Promote(None, _)));
        if is_blocked || self.pending.len() >= PENDING_MAX || (!self.pending.is_empty() && self.one_in(3)) {
            let job = self.pending.remove(self.random.below(self.pending.len()));
            return self.resume(job).await;
        }
        for _ in 0..100 {
            let weighted = self.kinds.iter().flat_map(|kind| vec![*kind; kind.weight()]).collect::<Vec<_>>();
            let live = self.model.live().count();
            let job = match self.pick(weighted) {
                _ if live < 2 || (live < LIVE_MAX && self.one_in(6)) => self.create(),
                Some(Kind::Shard) => self.shard(),
                Some(Kind::Revoke) => self.revoke().await,
                Some(Kind::Delete) => self.delete(),
                Some(Kind::Undelete) => self.undelete(),
                Some(Kind::Rewind) => self.rewind().await,
                Some(Kind::Restore) if live < LIVE_MAX => self.restore(),
                Some(Kind::Clone) if live < LIVE_MAX => self.clone_tenant(),
                Some(Kind::Move) => self.move_tenant().await,
                Some(Kind::Retire) => self.retire().await,
                Some(Kind::Promote) => self.promote().await,
                Some(Kind::Finalize) => self.pick(self.model.unfinalized.clone()).map(Job::finalize),
                _ => None,
            };
            if let Some(job) = job {
                return self.start(job).await;
            }
        }
    }

    /// Whether an interrupted command may still change a keyspace of this name.
    pub(super) fn is_locked(&self, name: &str) -> bool {
        let is_locked = |job: &Job| {
            matches!(job.effect, Effect::Promote(None, _))
                || job.names.iter().any(|it| family(it) == family(name))
        };
        self.pending.iter().any(is_locked)
    }

    fn pick_tenant(&mut self, is_wanted: impl Fn(&Tenant) -> bool) -> Option<(TenantId, Tenant)> {
        let tenants = self.model.live().filter(|(_, it)| is_wanted(it) && !self.is_locked(&it.name));
        let id = self.pick(tenants.map(|(id, _)| id).collect::<Vec<_>>())?;
        Some((id, self.model.tenants[id].clone()))
    }

    /// Chooses a name, and a cluster that takes it. A name with a hyphen cannot have shards.
    fn pick_home(&mut self, has_shards: bool) -> Option<(Site, &'static str)> {
        let name =
            self.pick(NAMES).filter(|name| !(self.is_locked(name) || has_shards && name.contains('-')))?;
        let site = self.pick(self.model.homes(name))?;
        // Most commands should not conflict.
        (self.model.served(site, name).is_none() || self.one_in(4)).then_some((site, name))
    }

    /// Adds a tenant that a command will create. Returns it, and whether the command may be refused.
    fn plan(&mut self, (site, name): (Site, &str), parts: BTreeMap<&'static str, Part>) -> (TenantId, bool) {
        let (id, names) = (self.model.tenants.len(), Vec::from_iter(parts.keys().copied()));
        self.model.tenants.push(Tenant::new(name, site, parts));
        (id, self.model.conflicts(id, (site, name), &names, false))
    }

    /// Returns the command that issues a certificate for a tenant, and creates it and the given shards if necessary.
    pub(super) fn issue(&self, id: TenantId, shards: Vec<&'static str>) -> Job {
        let Tenant { name, site, .. } = &self.model.tenants[id];
        let flags: String = shards.iter().map(|shard| format!(" --shard={shard}")).collect();
        let directory = self.sites.path(&format!("issued-{id}"));
        let line = format!(
            "keyspace credentials {name} --create{flags} --domain=db.test --out-dir={}",
            directory.display()
        );
        Job::new(*site, line, Effect::Issue(id, shards, directory), &[name])
    }

    fn create(&mut self) -> Option<Job> {
        let has_shards = self.kinds.contains(&Kind::Shard) && self.random.below(3) > 0;
        let (site, name) = self.pick_home(has_shards)?;
        // For an existing keyspace, the command only issues a certificate.
        if self.model.live().any(|(_, it)| it.site == site && it.name == name)
            || self.model.remnants.contains_key(&(site, name.to_owned()))
        {
            return None;
        }
        let shards = SHARDS[..if has_shards { 1 + self.random.below(2) } else { 0 }].to_vec();
        let parts = [MAIN].iter().chain(&shards).map(|part| (*part, Part::default())).collect();
        let (id, may_refuse) = self.plan((site, name), parts);
        Some(Job { may_refuse, ..self.issue(id, shards) })
    }

    fn shard(&mut self) -> Option<Job> {
        let (id, tenant) = self.pick_tenant(|it| !it.name.contains('-') && it.parts.len() <= SHARDS.len())?;
        let shard = self.pick(SHARDS.into_iter().filter(|shard| !tenant.parts.contains_key(shard)))?;
        let may_refuse = self.model.conflicts(id, (tenant.site, &tenant.name), &[shard], false);
        Some(Job { may_refuse, ..self.issue(id, vec![shard]) })
    }

    /// Lets some tenants use a certificate of the shared CA too. An unfinalized cluster cannot tell whose revocation that is.
    pub(super) fn perhaps_sign(&mut self, id: TenantId) {
        if self.model.starts_finalized && self.one_in(3) {
            let (n, name) = (self.model.credentials.len(), self.model.tenants[id].name.clone());
            self.sites.note(format!("    the shared CA signs credential {n} for {name}"));
            let files = self.sites.sign(&format!("credential-{n}"), &name);
            let revoked_at = Default::default();
            self.model.credentials.push(Credential { tenant: id, files, name, is_bound: true, revoked_at });
            self.model.tenants[id].granted.insert(n, vec![MAIN]);
        }
    }

    fn revocation(&self, credential: usize, site: Site, name: &str) -> Job {
        let file = self.model.credentials[credential].files.chain.display();
        let line = format!("keyspace certificates revoke {name} --pem={file}");
        Job::new(site, line, Effect::Revoke(credential), &[name])
    }

    /// Renews a tenant's certificate, and revokes an old one.
    async fn revoke(&mut self) -> Option<Job> {
        let (id, tenant) = self.pick_tenant(|_| true)?;
        let old = self.pick(tenant.granted.keys().copied())?;
        self.finish(self.issue(id, Vec::new())).await;
        Some(self.revocation(old, tenant.site, &tenant.name))
    }

    fn delete(&mut self) -> Option<Job> {
        let (id, Tenant { name, site, .. }) = self.pick_tenant(|_| true)?;
        let keyspace_id = self.sites.keyspaces(site).remove(&name).expect("a live tenant is listed");
        Some(Job::new(
            site,
            format!("keyspace delete {name} --id={keyspace_id}"),
            Effect::Delete(id, keyspace_id),
            &[&name],
        ))
    }

    fn undelete(&mut self) -> Option<Job> {
        let deleted =
            self.model.tenants.iter().enumerate().filter(|(_, it)| matches!(it.state, State::Deleted { .. }));
        let (id, tenant) = self.pick(deleted.map(|(id, it)| (id, it.clone())).collect::<Vec<_>>())?;
        let (site, old_name) = (tenant.site, tenant.name.as_str());
        let name = if self.one_in(2) { old_name } else { self.pick_home(tenant.parts.len() > 1)?.1 };
        let is_promoted_here = site == self.model.standby && name == old_name;
        if self.is_locked(old_name)
            || self.is_locked(name)
            || !(is_promoted_here || self.model.homes(name).contains(&site))
        {
            return None;
        }
        let keyspace_id = match &tenant.state {
            State::Deleted { id: Some(known) } => known.clone(),
            _ => {
                let mut namesakes = self.sites.deleted(site).into_iter().filter(|(it, _)| it == old_name);
                namesakes
                    .next()
                    .filter(|_| namesakes.next().is_none() && self.model.deletions[old_name] == 1)?
                    .1
            }
        };
        let may_refuse =
            self.model.conflicts(id, (site, name), &Vec::from_iter(tenant.parts.keys().copied()), false);
        let rename = if name == old_name { String::new() } else { format!(" --as={name}") };
        let line = format!("keyspace undelete {old_name} --id={keyspace_id}{rename}");
        Some(Job {
            may_refuse,
            ..Job::new(site, line, Effect::Undelete(id, name.to_owned()), &[old_name, name])
        })
    }

    async fn rewind(&mut self) -> Option<Job> {
        let (id, tenant) = self.pick_tenant(|_| true)?;
        let (revision, contents) = if self.one_in(2) {
            self.write_and_delete_bulk(id).await;
            self.model.tenants[id].history.last().cloned()?
        } else {
            self.pick(tenant.history)?
        };
        let line = format!("keyspace rewind {} --at={revision}", tenant.name);
        Some(Job::new(tenant.site, line, Effect::Rewind(id, contents), &[&tenant.name]))
    }

    /// Plans a copy of a tenant under another name, which has neither its credentials nor its revisions.
    fn plan_copy(&mut self, original: &Tenant, home: (Site, &str)) -> (TenantId, bool) {
        let copy = |part: &Part| Part { contents: part.contents.clone(), ..Part::default() };
        self.plan(home, original.parts.iter().map(|(name, part)| (*name, copy(part))).collect())
    }

    fn clone_tenant(&mut self) -> Option<Job> {
        let (_, original) = self.pick_tenant(|_| true)?;
        let (site, name) = self
            .pick_home(original.parts.len() > 1)
            .filter(|(site, name)| *site == original.site && *name != original.name)?;
        let (id, may_refuse) = self.plan_copy(&original, (site, name));
        let line = format!("keyspace clone {} {name}", original.name);
        Some(Job { may_refuse, ..Job::new(site, line, Effect::Copy(id), &[&original.name, name]) })
    }

    fn back_up(&mut self) -> Option<()> {
        let site = self.pick_tenant(|_| true)?.1.site;
        if !self.pending.is_empty() || (site == self.model.standby && !self.model.has_switched) {
            return None;
        }
        let directory = self.sites.path(&format!("backup-{}", self.model.saved.len()));
        self.sites.done(site, &format!("backup {}", directory.display()));
        let tenants = self.model.live().filter(|(_, it)| it.site == site);
        let saved: Vec<_> =
            tenants.map(|(id, it)| Saved { directory: directory.clone(), id, tenant: it.clone() }).collect();
        self.model.saved.extend(saved);
        Some(())
    }

    /// Restores a deleted tenant under its name, or any tenant under another name.
    fn restore(&mut self) -> Option<Job> {
        if self.model.saved.is_empty() || self.one_in(6) {
            self.back_up()?;
        }
        let saved = self.pick(self.model.saved.clone())?;
        let (old_name, from) = (saved.tenant.name.clone(), saved.directory.display().to_string());
        let is_gone = self.model.tenants[saved.id].state != State::Live
            && !self.is_locked(&self.model.tenants[saved.id].name)
            && self.model.remnants.values().all(|(id, _)| *id != saved.id);
        let (site, name, effect, may_refuse) = if is_gone && !self.is_locked(&old_name) {
            let site = self.pick(self.model.homes(&old_name))?;
            let parts = Vec::from_iter(saved.tenant.parts.keys().copied());
            let may_refuse = self.model.conflicts(saved.id, (site, &old_name), &parts, false);
            (site, old_name.as_str(), Effect::Restore(saved.id, Tenant { site, ..saved.tenant }), may_refuse)
        } else {
            let (site, name) =
                self.pick_home(saved.tenant.parts.len() > 1).filter(|(_, name)| *name != old_name)?;
            let (id, may_refuse) = self.plan_copy(&saved.tenant, (site, name));
            (site, name, Effect::Copy(id), may_refuse)
        };
        let line = match (self.one_in(2), name == old_name) {
            (true, _) => format!("keyspace restore {name} --from={from} --saved-name={old_name} --yes"),
            (false, true) => format!("restore {from} --keyspace={name} --yes"),
            (false, false) => format!("restore {from} --keyspace={old_name} --as={name}"),
        };
        let current_name = if is_gone { self.model.tenants[saved.id].name.as_str() } else { name };
        Some(Job { may_refuse, ..Job::new(site, line, effect, &[name, current_name]) })
    }

    async fn move_tenant(&mut self) -> Option<Job> {
        let (id, tenant) = self.pick_tenant(|_| true)?;
        let former_primary = self.model.has_switched.then_some(self.model.primary);
        let to = self.pick(
            self.model.homes(&tenant.name).into_iter().chain(former_primary).filter(|to| *to != tenant.site),
        )?;
        if self.one_in(5) {
            self.compact(id).await;
        }
        let is_revoked_elsewhere = |(n, it): (usize, &Credential)| {
            it.tenant == id && !it.is_bound && !it.revoked_at.is_empty() && !tenant.barred.contains(&n)
        };
        let may_refuse = Some(to) == former_primary
            || self.model.conflicts(
                id,
                (to, &tenant.name),
                &Vec::from_iter(tenant.parts.keys().copied()),
                true,
            )
            || self.model.credentials.iter().enumerate().any(is_revoked_elsewhere);
        // A refused move changes nothing, so it could be chosen again and again.
        if may_refuse && Some(to) != former_primary && self.random.below(4) > 0 {
            return None;
        }
        let line = format!("keyspace move {} --to={{{to}}}", tenant.name);
        Some(Job { may_refuse, ..Job::new(tenant.site, line, Effect::Move(id, to), &[&tenant.name]) })
    }

    async fn retire(&mut self) -> Option<Job> {
        let remnants = self.model.remnants.iter().filter(|((_, name), _)| !self.is_locked(name));
        let (site, name, id) = self
            .pick(remnants.map(|((site, name), (id, _))| (*site, name.clone(), *id)).collect::<Vec<_>>())?;
        let job = self.retirement(site, &name);
        let tenant = self.model.tenants[id].clone();
        // Before the cluster version 0.4, a revocation does not record whose it is.
        if job.names == [tenant.name.clone()] && self.model.starts_finalized && self.random.below(3) > 0 {
            // The controller of the `Keyspace` resource revokes a tenant's certificates before it deletes the keyspace.
            for credential in tenant.granted.into_keys() {
                let revocation = self.revocation(credential, site, &tenant.name);
                // The command refuses a certificate that neither names this keyspace nor is listed by it.
                if self.sites.run(site, &revocation.line, None).is_ok() {
                    self.model.credentials[credential].revoked_at.insert(site);
                }
            }
        }
        Some(job)
    }

    /// Returns the deletion of fenced data, or of its parent.
    fn retirement(&self, site: Site, name: &str) -> Job {
        let remnant = |name: &str| self.model.remnants.get(&(site, name.to_owned()));
        let name = if remnant(family(name)) == remnant(name) { family(name) } else { name };
        let id = self
            .sites
            .keyspaces(site)
            .remove(name)
            .unwrap_or_else(|| panic!("cluster {site} has lost {name}"));
        Job::new(site, format!("keyspace delete {name} --id={id}"), Effect::Retire, &[name])
    }

    async fn promote(&mut self) -> Option<Job> {
        let Model { primary, standby, .. } = self.model;
        if self.model.has_switched {
            if self.pending.is_empty() && self.one_in(3) {
                self.fail_back();
            }
            return None;
        }
        // `standby cancel` withdraws all promotions.
        if self.pending.iter().any(|job| matches!(job.effect, Effect::Promote(..))) {
            return None;
        }
        let (id, tenant) = self.pick_tenant(|it| it.site == primary)?;
        let has_relative = self
            .model
            .live()
            .any(|(other, it)| other != id && it.site == primary && family(&it.name) == family(&tenant.name));
        let (is_forced, only) = (self.one_in(3), (!has_relative && self.one_in(2)).then_some(id));
        if only.is_none() || is_forced {
            self.resume_all().await;
        }
        while let Some((_, name)) = self
            .model
            .remnants
            .iter()
            .find(|((site, _), (_, has_moved))| *site == primary && *has_moved && only.is_none())
            .map(|(it, _)| it.clone())
        {
            self.finish(self.retirement(primary, &name)).await;
        }
        let flag = if is_forced { " --force --yes" } else { "" };
        let name = if only.is_some() { format!(" {}", tenant.name) } else { String::new() };
        let job = Job::new(
            standby,
            format!("standby promote{name}{flag}"),
            Effect::Promote(only, is_forced),
            &[&tenant.name],
        );
        let tenants: Vec<_> = job.destinations(&self.model).into_iter().map(|(id, _)| id).collect();
        // A forced promotion may lose the last writes, so there must be none.
        if only.is_some() || is_forced {
            self.until_followed(&tenants, is_forced).await;
        }
        Some(job)
    }

    /// Wipes the former primary, and starts it as a standby of the new one.
    fn fail_back(&mut self) {
        let Model { primary: former, standby: primary, .. } = self.model;
        self.sites.remove(former);
        self.sites.add(primary + 1, Some(primary));
        let model = &mut self.model;
        (model.primary, model.standby, model.has_switched) = (primary, primary + 1, false);
        model.promoted.clear();
        model.remnants.retain(|(site, _), _| *site != former);
        model.unfinalized.remove(&former);
        model.unfinalized.extend((!model.starts_finalized).then_some(model.standby));
    }
}
