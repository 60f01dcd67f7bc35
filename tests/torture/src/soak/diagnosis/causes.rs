//! The causes of failure: how each is injected and removed, and what `explain` must say.

use std::time::Duration;

use clap::ValueEnum;
use pontoon_proto::etcdserverpb::alarm_request::AlarmAction;
use pontoon_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use pontoon_proto::etcdserverpb::{AlarmRequest, AlarmType};
use pontoon_tls::issue::Ca;
use rustix::process::Signal;

use super::probe::{Client, Request};
use crate::soak::cli::items;
use crate::soak::credentials::{self, CLIENT, issue_for_keyspace};
use crate::soak::faults::FULL_DISK_FREE_BYTES;
use crate::soak::recorder::retry;
use crate::soak::session::Credentials;
use crate::soak::site::{Lab, Site};
use crate::soak::stores::name;

pub(super) const ZONES: [&str; 3] = ["zone-a", "zone-b", "zone-c"];
pub(super) const BACKUP_PREFIX: &str = "primary";
/// The stores that faults hit. The first store answers `status` and `explain`.
const MAJORITY: [usize; 2] = [1, 2];
const LAST: usize = 2;

/// A cause of failed requests. Those of single tenants come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, ValueEnum)]
pub(super) enum Cause {
    RequestRate,
    Bandwidth,
    WatchLimit,
    LeaseLimit,
    ConnectionLimit,
    ListLimit,
    Quota,
    NospaceAlarm,
    CorruptAlarm,
    LargeValue,
    LongTransaction,
    ShortDeadline,
    WrongPassword,
    InvalidToken,
    ExpiredOwnerToken,
    RevokedOwnerToken,
    UnknownUser,
    MissingPermission,
    ClosedKeyspace,
    WrongKeyspace,
    ExpiredCertificate,
    RevokedCertificate,
    RevokedUnderOwnCa,
    UnknownCa,
    NoCertificate,
    OutdatedCaFile,
    WrongHostName,
    Plaintext,
    Deleted,
    MajorityKilled,
    MajorityStopped,
    OnlyReplicaDown,
    AllLinksCut,
    SlowLinks,
    OwnStoreCutOff,
    AllDisksFull,
    MajorityOfDisksHang,
    OwnDiskHangs,
    NotPromoted,
    Fenced,
}

/// Creates a keyspace with `flags`, and returns a client with an issued certificate whose first write has succeeded.
pub(super) async fn tenant(site: &Site, keyspace: &str, flags: &str) -> anyhow::Result<Client> {
    let create = format!("keyspace create {keyspace} {flags}");
    site.cli.change(("Create", keyspace), &create, async || site.cli.exists(keyspace).await).await?;
    let (credentials, _) = issue_for_keyspace(&site.cli, &site.dir, keyspace, "").await?;
    let mut client = Client::new(site.session(keyspace, credentials));
    retry(async || Ok(client.send(Request::Put(5000)).await?)).await?;
    Ok(client)
}

impl Cause {
    pub(super) fn is_of_tenant(self) -> bool {
        self < Self::MajorityKilled
    }

    /// Whether the store cannot tell the client from a stranger.
    pub(super) fn is_unauthenticated(self) -> bool {
        self == Self::ClosedKeyspace || (Self::UnknownCa..=Self::Plaintext).contains(&self)
    }

    pub(super) fn needs_simulated_disks(self) -> bool {
        matches!(self, Self::AllDisksFull | Self::MajorityOfDisksHang | Self::OwnDiskHangs)
    }

    /// The name of the cause, and of its keyspace.
    pub(super) fn keyspace(self) -> String {
        self.to_possible_value().expect("no cause is hidden").get_name().to_owned()
    }

    /// Returns the problem that `explain` must name, and a phrase of its description or evidence. An empty name accepts any.
    pub(super) fn expected(self) -> (&'static str, &'static str) {
        match self {
            Self::RequestRate | Self::Bandwidth => ("rate-limited", "rate limit"),
            Self::WatchLimit => ("keyspace-limit-reached", "watches"),
            Self::LeaseLimit => ("keyspace-limit-reached", "leases"),
            Self::ConnectionLimit => ("keyspace-limit-reached", "connections"),
            Self::ListLimit => ("keyspace-limit-reached", "list"),
            Self::Quota => ("keyspace-", "quota"),
            Self::NospaceAlarm => ("alarm-raised", "NOSPACE"),
            Self::CorruptAlarm => ("alarm-raised", "CORRUPT"),
            Self::LargeValue | Self::LongTransaction => ("requests-too-large", "too large"),
            Self::ShortDeadline => ("requests-fail", "time out"),
            Self::WrongPassword | Self::InvalidToken | Self::ExpiredOwnerToken | Self::RevokedOwnerToken => {
                ("logins-refused", "logins")
            }
            Self::UnknownUser | Self::MissingPermission | Self::ClosedKeyspace | Self::WrongKeyspace => {
                ("access-denied", "permission")
            }
            Self::ExpiredCertificate => ("certificates-refused", "expired"),
            Self::RevokedCertificate | Self::RevokedUnderOwnCa => ("certificates-refused", "revoked"),
            Self::UnknownCa => ("certificates-refused", "untrusted"),
            Self::NoCertificate => ("certificates-refused", "missing"),
            Self::OutdatedCaFile | Self::WrongHostName => {
                ("certificates-refused", "reject the store's certificate")
            }
            Self::Plaintext => ("certificates-refused", "plaintext"),
            Self::SlowLinks => ("slow", "on the network"),
            Self::Deleted => ("error", "undelete"),
            Self::MajorityKilled | Self::MajorityStopped => ("no-quorum", "n2 and n3"),
            Self::OnlyReplicaDown => ("no-quorum", "n3"),
            Self::AllLinksCut => ("no-leader", "does not reach"),
            Self::OwnStoreCutOff => ("requests-fail", "n3 responds to clients, but is cut off"),
            Self::AllDisksFull => ("", "is full"),
            Self::MajorityOfDisksHang => ("", "hang"),
            Self::OwnDiskHangs => ("requests-fail", "the disk of n3 hangs"),
            Self::NotPromoted => ("not-promoted", "standby"),
            Self::Fenced => ("keyspaces-fenced", "standby"),
        }
    }

    /// The flags of the cause's keyspace, and the request that fails.
    fn setting(self) -> (&'static str, Request) {
        match self {
            Self::RequestRate => ("--requests 1/s", Request::Put(100)),
            Self::Bandwidth => ("--traffic 8KiB/s", Request::Put(8192)),
            Self::WatchLimit => ("--watches 2", Request::Watch),
            Self::LeaseLimit => ("--leases 2", Request::Lease),
            Self::ConnectionLimit => ("--connections 2", Request::Connect),
            Self::ListLimit => ("--list 4KiB", Request::Get),
            Self::Quota => ("--storage 2MiB", Request::Put(300 << 10)),
            Self::LargeValue => ("", Request::Put(1600 << 10)),
            Self::LongTransaction => ("", Request::Txn(200)),
            Self::ShortDeadline => ("", Request::HurriedPut),
            Self::MissingPermission => ("", Request::PutElsewhere),
            Self::Plaintext => ("", Request::Plaintext),
            Self::SlowLinks => ("", Request::PromptPut),
            Self::OnlyReplicaDown => ("--replicas 1", Request::Put(100)),
            _ => ("", Request::Put(100)),
        }
    }

    /// Creates the cause's keyspace and injects the cause. Returns the failing client, and the standby if the cause needs one.
    pub(super) async fn inject(self, lab: &Lab, site: &Site) -> anyhow::Result<(Client, Option<Site>)> {
        let (keyspace, (flags, request)) = (self.keyspace(), self.setting());
        let mut client = tenant(site, &keyspace, flags).await?;
        client.request = request;
        client.backs_off = (Self::ExpiredCertificate..=Self::Plaintext).contains(&self);
        if self == Self::RevokedCertificate {
            client = client.with_api_server();
        }
        if self.is_of_tenant() {
            self.inject_into_tenant(site, &keyspace, &mut client).await?;
            return Ok((client, None));
        }
        if !matches!(self, Self::NotPromoted | Self::Fenced) {
            self.inject_into_cluster(site, &keyspace, &mut client).await?;
            return Ok((client, None));
        }
        let flags = vec![format!("--standby-of={}", lab.bucket.url(BACKUP_PREFIX))];
        let standby = lab.start(&keyspace, &ZONES[..1], flags, false).await?;
        // The standby follows the bystander too.
        standby.until_following(2).await?;
        if self == Self::Fenced {
            standby.cli.run_until_success(&format!("standby promote {keyspace}")).await?;
        } else {
            let credentials =
                Credentials { ca: Credentials::admin(&standby.dir).ca, ..client.session.credentials() };
            client.session = standby.session(&keyspace, credentials);
        }
        Ok((client, Some(standby)))
    }

    async fn inject_into_tenant(
        self,
        site: &Site,
        keyspace: &str,
        client: &mut Client,
    ) -> anyhow::Result<()> {
        let (cli, dir, own) = (&site.cli, &site.dir, client.session.credentials());
        // Creates a CA, and returns its certificate's file and credentials that it has signed.
        let own_ca = || {
            let (ca, file) = (Ca::create(keyspace)?, dir.join(format!("{keyspace}-ca.pem")));
            std::fs::write(&file, ca.certificate)?;
            anyhow::Ok((file, credentials::issue_with(&Ca::open(keyspace, &ca.key)?, dir, keyspace)?))
        };
        if matches!(
            self,
            Self::WrongPassword | Self::InvalidToken | Self::UnknownUser | Self::MissingPermission
        ) {
            let session = |credentials| site.session(keyspace, credentials);
            credentials::enable_logins(session, Credentials::admin(dir), CLIENT, "right").await?;
        }
        let login = |password: &str| Some((CLIENT.to_owned(), password.to_owned()));
        let credentials = match self {
            Self::NospaceAlarm | Self::CorruptAlarm => {
                let alarm = if self == Self::NospaceAlarm { AlarmType::Nospace } else { AlarmType::Corrupt };
                let (action, alarm) = (AlarmAction::Activate.into(), alarm.into());
                let raise = AlarmRequest { action, alarm, member_id: 1 };
                let call = client
                    .session
                    .call(raise, |c, request| async move { MaintenanceClient::new(c).alarm(request).await });
                call.await?;
                own
            }
            Self::WrongPassword => Credentials { user: login("wrong"), ..own },
            Self::InvalidToken => Credentials { token: Some("expired.1".to_owned()), ..own },
            Self::ExpiredOwnerToken | Self::RevokedOwnerToken => {
                return self.end_token(site, keyspace, client).await;
            }
            Self::WrongHostName => {
                client.session = site.session(&format!("unlisted.{keyspace}"), own);
                return Ok(());
            }
            Self::MissingPermission => Credentials { user: login("right"), ..own },
            Self::ClosedKeyspace => credentials::issue(dir, keyspace)?,
            Self::WrongKeyspace => {
                client.session = site.session(super::BYSTANDER, own);
                return Ok(());
            }
            Self::ExpiredCertificate => {
                issue_for_keyspace(cli, dir, keyspace, "--renew --valid-for 3s").await?.0
            }
            Self::RevokedCertificate => {
                let (credentials, id) = issue_for_keyspace(cli, dir, keyspace, "--renew").await?;
                cli.run_until_success(&format!("keyspace certificates revoke {keyspace} {id}")).await?;
                credentials
            }
            Self::RevokedUnderOwnCa => {
                let (ca, credentials) = own_ca()?;
                cli.run_until_success(&format!("keyspace certificates add-ca {keyspace} {keyspace}-ca.pem"))
                    .await?;
                std::fs::remove_file(ca)?;
                let pem = format!("{}/{keyspace}.pem", credentials::CLIENTS_DIR);
                cli.run_until_success(&format!("keyspace certificates revoke {keyspace} --pem {pem}"))
                    .await?;
                credentials
            }
            Self::UnknownCa => own_ca()?.1,
            Self::NoCertificate => Credentials { certificate: None, ..own },
            Self::OutdatedCaFile => Credentials { ca: own_ca()?.0, ..own },
            Self::Deleted => return cli.delete(keyspace, "1h").await,
            _ => return Ok(()),
        };
        client.session = site.session(keyspace, credentials);
        Ok(())
    }

    /// Lets the client use an owner's token, which then expires or is revoked.
    async fn end_token(self, site: &Site, keyspace: &str, client: &mut Client) -> anyhow::Result<()> {
        let cli = &site.cli;
        cli.run_until_success(&format!("operator add {keyspace} --role owner --owns {keyspace}")).await?;
        let lifetime = if self == Self::ExpiredOwnerToken { "2s" } else { "1h" };
        let new =
            cli.run_until_success(&format!("operator token new {keyspace} --valid-for {lifetime}")).await?;
        let token = new["token"].as_str().map(str::to_owned);
        client.session =
            site.session(keyspace, Credentials { token, ..credentials::issue(&site.dir, keyspace)? });
        if self == Self::RevokedOwnerToken {
            retry(async || Ok(client.send(Request::Put(100)).await?)).await?;
            cli.run_until_success(&format!(
                "operator token revoke {}",
                new["id"].as_str().unwrap_or_default()
            ))
            .await?;
        }
        Ok(())
    }

    async fn inject_into_cluster(
        self,
        site: &Site,
        keyspace: &str,
        client: &mut Client,
    ) -> anyhow::Result<()> {
        let stores = &site.stores;
        client.only_store = matches!(self, Self::OwnStoreCutOff | Self::OwnDiskHangs).then_some(LAST);
        match self {
            Self::MajorityKilled => {
                for store in MAJORITY {
                    stores.kill(store).await?;
                }
            }
            Self::MajorityStopped => {
                MAJORITY.iter().try_for_each(|store| stores.signal(*store, Signal::STOP))?;
            }
            Self::OnlyReplicaDown => {
                retry(async || {
                    let on_last = site.cli.run(&format!("status --on {}", name(LAST))).await?;
                    if !items(&on_last["groups"]).iter().any(|group| group["group"] == keyspace) {
                        site.cli.run(&format!("keyspace move {keyspace} --to {}", name(LAST))).await?;
                    }
                    Ok(())
                })
                .await?;
                stores.kill(LAST).await?;
            }
            Self::SlowLinks => stores.delay(|_, _| Duration::from_millis(600)),
            Self::AllLinksCut => stores.partition(|_, _| true),
            Self::OwnStoreCutOff => stores.partition(|from, to| from == LAST || to == LAST),
            Self::AllDisksFull => (0..ZONES.len()).for_each(|store| {
                stores.with_disk(store, |disk| disk.limit_free_space(Some(FULL_DISK_FREE_BYTES)));
            }),
            Self::MajorityOfDisksHang => MAJORITY.into_iter().for_each(|store| {
                stores.with_disk(store, |disk| disk.set_syncs_hang(true));
            }),
            _ => _ = stores.with_disk(LAST, |disk| disk.set_syncs_hang(true)),
        }
        Ok(())
    }
}

/// Heals the cluster, and deletes the keyspaces of `causes`.
pub(super) async fn remove(site: &Site, causes: &[Cause]) -> anyhow::Result<()> {
    let stores = &site.stores;
    stores.partition(|_, _| false);
    stores.delay(|_, _| Duration::ZERO);
    for store in 0..ZONES.len() {
        stores.with_disk(store, |disk| {
            disk.limit_free_space(None);
            disk.set_syncs_hang(false);
        });
        match stores.pid(store) {
            Some(_) => stores.signal(store, Signal::CONT)?,
            None => stores.start(store)?,
        }
    }
    let names: Vec<_> = causes.iter().map(|cause| cause.keyspace()).collect();
    std::fs::write(site.dir.join("keyspaces.txt"), names.join("\n"))?;
    site.cli.run_until_success("keyspace delete --from keyspaces.txt --grace 0 --yes").await.map(drop)
}
