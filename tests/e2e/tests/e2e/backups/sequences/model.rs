//! The state that the clusters should have.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bytes::Bytes;
use pontoon_tls::Certificate;

use super::sites::Site;

/// The names of tenants. The last one is also the name of another tenant's shard.
pub(super) const NAMES: [&str; 4] = ["dev", "shop", "web", "shop-events"];
pub(super) const SHARDS: [&str; 2] = ["events", "leases"];
/// The part of a tenant that is its main keyspace. Each other part is named after a shard's resource.
pub(super) const MAIN: &str = "";

pub(super) type Contents = BTreeMap<Bytes, Bytes>;
/// An index into [`Model::tenants`].
pub(super) type TenantId = usize;

pub(super) fn keyspace_name(tenant: &str, part: &str) -> String {
    if part == MAIN { tenant.to_owned() } else { format!("{tenant}-{part}") }
}

/// Returns the first word of a keyspace's name. Commands on names with the same family may conflict.
pub(super) fn family(name: &str) -> &str {
    name.split('-').next().unwrap_or(name)
}

/// Returns every name that a keyspace may have.
pub(super) fn all_names() -> BTreeSet<String> {
    let parts = |name: &'static str| {
        [MAIN].into_iter().chain(SHARDS).map(move |part| keyspace_name(family(name), part))
    };
    NAMES.into_iter().flat_map(parts).collect()
}

/// One keyspace of a tenant.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) contents: Contents,
    /// The keys whose writes were not acknowledged, and that no read has decided since.
    pub(super) unsure: BTreeSet<Bytes>,
    /// The greatest revision that a client has seen.
    pub(super) revision: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The command that creates the tenant has not succeeded.
    Absent,
    Live,
    /// The tenant can be undeleted. A standby's copy has another id, which is not known.
    Deleted {
        id: Option<String>,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Tenant {
    pub(super) name: String,
    pub(super) site: Site,
    pub(super) state: State,
    pub(super) parts: BTreeMap<&'static str, Part>,
    /// The credentials that must open the tenant, each with the parts that it must open.
    pub(super) granted: BTreeMap<usize, Vec<&'static str>>,
    /// The credentials that were revoked at a cluster while it served the tenant. No later cluster may accept them.
    pub(super) barred: BTreeSet<usize>,
    /// Earlier revisions of the main keyspace, to which it can be rewound.
    pub(super) history: Vec<(i64, Contents)>,
}

impl Tenant {
    pub(super) fn new(name: &str, site: Site, parts: BTreeMap<&'static str, Part>) -> Self {
        let (granted, barred, history) = Default::default();
        Self { name: name.to_owned(), site, state: State::Absent, parts, granted, barred, history }
    }

    /// Returns the parts, each with the name of its keyspace.
    pub(super) fn keyspaces(&self) -> Vec<(&'static str, String)> {
        self.parts.keys().map(|part| (*part, keyspace_name(&self.name, part))).collect()
    }

    pub(super) fn shards(&self) -> Vec<&'static str> {
        self.parts.keys().copied().filter(|part| *part != MAIN).collect()
    }

    pub(super) fn main(&mut self) -> &mut Part {
        self.parts.get_mut(MAIN).expect("every tenant has it")
    }
}

#[derive(Debug)]
pub(super) struct Credential {
    pub(super) tenant: TenantId,
    pub(super) files: Certificate,
    /// The tenant's name when the certificate was issued.
    pub(super) name: String,
    /// Whether the shared CA has signed it. It then opens any keyspace with that name, unless it is revoked.
    pub(super) is_bound: bool,
    pub(super) revoked_at: BTreeSet<Site>,
}

/// A tenant in a one-off backup.
#[derive(Clone, Debug)]
pub(super) struct Saved {
    pub(super) directory: PathBuf,
    pub(super) id: TenantId,
    pub(super) tenant: Tenant,
}

#[derive(Debug)]
pub(super) struct Model {
    pub(super) tenants: Vec<Tenant>,
    pub(super) credentials: Vec<Credential>,
    /// The fenced keyspaces that tenants have left behind, and whether a move has fenced them.
    pub(super) remnants: BTreeMap<(Site, String), (TenantId, bool)>,
    pub(super) saved: Vec<Saved>,
    /// The number of deletions of each name.
    pub(super) deletions: BTreeMap<String, usize>,
    pub(super) primary: Site,
    pub(super) standby: Site,
    /// Whether the standby has taken the whole primary over.
    pub(super) has_switched: bool,
    /// The families that the standby has promoted by name. It cannot follow new keyspaces with their names.
    pub(super) promoted: BTreeSet<String>,
    /// Whether a new cluster has the latest cluster version, and the clusters that do not have it.
    pub(super) starts_finalized: bool,
    pub(super) unfinalized: BTreeSet<Site>,
}

impl Model {
    /// The cluster that has no standby.
    pub(super) const OTHER: Site = 1;

    pub(super) fn new(starts_finalized: bool) -> Self {
        Self {
            tenants: Vec::new(),
            credentials: Vec::new(),
            remnants: BTreeMap::new(),
            saved: Vec::new(),
            deletions: BTreeMap::new(),
            primary: 0,
            standby: 2,
            has_switched: false,
            promoted: BTreeSet::new(),
            starts_finalized,
            unfinalized: (0..3).filter(|_| !starts_finalized).collect(),
        }
    }

    pub(super) fn live(&self) -> impl Iterator<Item = (TenantId, &Tenant)> {
        self.tenants.iter().enumerate().filter(|(_, tenant)| tenant.state == State::Live)
    }

    /// Returns the tenant that a cluster serves under a keyspace's name.
    pub(super) fn served(&self, site: Site, keyspace: &str) -> Option<TenantId> {
        let has_it = |tenant: &Tenant| tenant.keyspaces().iter().any(|(_, name)| name == keyspace);
        self.live().find(|(_, tenant)| tenant.site == site && has_it(tenant)).map(|(id, _)| id)
    }

    /// Returns the clusters that take a new tenant with this name.
    pub(super) fn homes(&self, name: &str) -> Vec<Site> {
        match self.has_switched {
            true => vec![Self::OTHER, self.standby],
            false if self.promoted.contains(family(name)) => vec![Self::OTHER],
            false => vec![Self::OTHER, self.primary],
        }
    }

    /// Whether a cluster may refuse a tenant the name `name` with these parts, because of another tenant or of fenced data.
    /// `is_move` says that the tenant may replace the data that it has left there in a move.
    pub(super) fn conflicts(
        &self,
        id: TenantId,
        (site, name): (Site, &str),
        parts: &[&str],
        is_move: bool,
    ) -> bool {
        let is_taken = |part: &&str| self.served(site, &keyspace_name(name, part)).is_some_and(|it| it != id);
        let mut remnants =
            self.remnants.iter().filter(|((at, left), _)| *at == site && family(left) == family(name));
        parts.iter().any(is_taken) || remnants.any(|(_, remnant)| !is_move || *remnant != (id, true))
    }

    /// Whether a credential may open a keyspace of a tenant.
    pub(super) fn may_open(&self, credential: usize, id: TenantId, keyspace: &str) -> bool {
        let Credential { tenant, name, is_bound, .. } = &self.credentials[credential];
        !self.tenants[id].barred.contains(&credential) && (*tenant == id || (*is_bound && name == keyspace))
    }

    /// Applies the revocations of each cluster to the tenants that it serves.
    pub(super) fn apply_revocations(&mut self) {
        for (id, tenant) in self.tenants.iter_mut().enumerate().filter(|(_, it)| it.state == State::Live) {
            for (n, credential) in self.credentials.iter().enumerate() {
                let applies = if credential.is_bound {
                    credential.name == tenant.name
                } else {
                    credential.tenant == id
                };
                if applies && credential.revoked_at.contains(&tenant.site) {
                    tenant.granted.remove(&n);
                    tenant.barred.insert(n);
                }
            }
        }
    }

    /// Stops relying on the credentials of a name that any cluster has revoked. A tenant that arrives with that name may bring
    /// the revocation, or meet it.
    pub(super) fn distrust_revoked(&mut self, name: &str) {
        for (n, credential) in self.credentials.iter().enumerate().filter(|(_, it)| !it.revoked_at.is_empty())
        {
            let tenant = &mut self.tenants[credential.tenant];
            if family(&credential.name) == family(name) || family(&tenant.name) == family(name) {
                tenant.granted.remove(&n);
            }
        }
    }

    /// Records that another cluster serves a tenant now.
    pub(super) fn hand_over(&mut self, id: TenantId, to: Site, is_move: bool) {
        let from = std::mem::replace(&mut self.tenants[id].site, to);
        for (_, name) in self.tenants[id].keyspaces() {
            self.remnants.remove(&(to, name.clone()));
            self.remnants.insert((from, name), (id, is_move));
        }
    }
}
