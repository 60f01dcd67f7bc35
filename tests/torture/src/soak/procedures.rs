//! The manual's maintenance procedures. Each waits only for what the manual tells an operator to wait for, and at one random step
//! another store fails.

use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::context::Context;
use super::credentials::reissue_all;
use super::recorder::{Check, retry};
use super::stores::{STORES, name};
use super::tenant::PREFIX;
use crate::metrics::is_ready;
use crate::random::SplitMix64;

/// The time that the manual tells an operator to wait for the stores to reload their certificates.
const RELOAD_TIME: Duration = Duration::from_secs(5);

/// The parameters of one run of a procedure.
#[derive(Debug)]
pub(super) struct Procedure<'a, F> {
    pub(super) context: &'a Context,
    /// The store that the procedure is about.
    pub(super) store: usize,
    /// Stores with a lower index are never stopped.
    pub(super) first: usize,
    pub(super) random: SplitMix64,
    /// Kills a store, checks that all tenants make progress, and starts the store again.
    pub(super) fail: F,
}

impl<F: AsyncFn(usize) -> anyhow::Result<()>> Procedure<'_, F> {
    async fn until_ready(&self, store: usize) -> anyhow::Result<()> {
        let address = self.context.stores.metrics_address(store)?;
        retry(async || {
            ensure!(is_ready(&address).await, "{} is not ready", name(store));
            Ok(())
        })
        .await
    }

    /// Fails a random store other than `except`, and waits until it is ready again.
    async fn fail_other(&mut self, except: usize) -> anyhow::Result<()> {
        let victim = self.choose_other(except);
        self.fail_until_ready(victim).await
    }

    fn choose_other(&mut self, except: usize) -> usize {
        let others: Vec<_> = (self.first..STORES).filter(|other| *other != except).collect();
        others[self.random.below(others.len())]
    }

    async fn fail_until_ready(&self, victim: usize) -> anyhow::Result<()> {
        (self.fail)(victim).await?;
        self.until_ready(victim).await
    }

    /// Restarts the stores in turn. The failure follows directly on the readiness of one of them.
    pub(super) async fn rolling_restart(mut self) -> anyhow::Result<()> {
        for store in self.first..STORES {
            self.context.stores.stop(store).await?;
            self.context.stores.start(store)?;
            self.until_ready(store).await?;
            if store == self.store {
                self.fail_other(store).await?;
            }
        }
        Ok(())
    }

    /// Drains a store and undrains it. The failure comes while its replicas move away, or back.
    pub(super) async fn drain(mut self) -> anyhow::Result<()> {
        let (store, failing_step) = (name(self.store), self.random.below(3));
        let steps = [
            format!("store drain {store} --detach"),
            format!("store drain {store}"),
            format!("store undrain {store}"),
        ];
        for (step, line) in steps.iter().enumerate() {
            self.context.cli.run_until_success(line).await?;
            if step == failing_step {
                self.fail_other(self.store).await?;
            }
        }
        Ok(())
    }

    /// Removes a running store, and adds a new one. The failure comes during the removal, after it, or once the new store is ready.
    pub(super) async fn scale(mut self) -> anyhow::Result<()> {
        let (Context { cli, stores, .. }, store, failing_step) =
            (self.context, self.store, self.random.below(3));
        let (name, exit) = (name(store), stores.wait(store));
        let is_leaving = async || Ok(cli.store_state(&name).await?.as_deref() != Some("member"));
        cli.change(("Kick", &name), &format!("kick {name} --yes --detach"), is_leaving).await?;
        if failing_step == 0 {
            self.fail_other(store).await?;
        }
        exit.await?;
        if failing_step == 1 {
            self.fail_other(store).await?;
        }
        stores.wipe(store)?;
        stores.start(store)?;
        self.until_ready(store).await?;
        if failing_step == 2 {
            self.fail_other(store).await?;
        }
        Ok(())
    }

    /// Starts the successor of a store that was lost and removed. The failure comes before its start, or once it is ready.
    pub(super) async fn finish_replacement(mut self) -> anyhow::Result<()> {
        let fails_first = self.random.below(2) == 0;
        if fails_first {
            // Until the lost replicas are rebuilt, a second failure costs their keyspaces the quorum.
            let victim = self.choose_other(self.store);
            self.context.cli.run_until_success(&format!("store can-stop {}", name(victim))).await?;
            self.fail_until_ready(victim).await?;
        }
        self.context.stores.start(self.store)?;
        self.until_ready(self.store).await?;
        if !fails_first {
            self.fail_other(self.store).await?;
        }
        Ok(())
    }

    /// Runs `pontoon init` with the flags of each step. The failure follows directly on one step, so that the store restarts with
    /// files that its peers may not have loaded. After each step, every store must serve every tenant over a new connection.
    pub(super) async fn reissue(mut self, steps: &[&str]) -> anyhow::Result<()> {
        let (context, failing_step) = (self.context, self.random.below(steps.len()));
        for (step, flags) in steps.iter().enumerate() {
            context.cli.run_until_success(&format!("init --out-dir cluster {flags}")).await?;
            reissue_all(&context.dir)?;
            let reloaded = tokio::time::sleep(RELOAD_TIME);
            if step == failing_step {
                self.fail_other(STORES).await?;
            }
            reloaded.await;
            for (tenant, store) in
                context.tenants.iter().flat_map(|it| (0..STORES).map(move |store| (it, store)))
            {
                let served = retry(async || Ok(tenant.session(store).get(PREFIX).await?));
                served
                    .await
                    .with_context(|| format!("{} at {} after `init {flags}`", tenant.name, name(store)))
                    .context(Check::Progress)?;
            }
        }
        Ok(())
    }
}
