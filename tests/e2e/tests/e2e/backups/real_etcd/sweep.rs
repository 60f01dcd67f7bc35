//! A sweep over the sizes at which a bbolt file gets another page: leaves, branch levels and overflow pages.
//!
//! etcd checks each file, starts from it, compacts it, writes to it, deletes most of it, and restarts. Pontoon then reads the
//! database that etcd has left, with its free pages. `PONTOON_SWEEP=all` runs all sizes instead of a few.

use std::io::{self, BufWriter, Write};
use std::ops::RangeInclusive;

use futures_util::{StreamExt as _, stream};
use pontoon_etcd_file::schema::{self, Lease, Revision};
use pontoon_etcd_file::{DatabaseWriter, EtcdFile, Layout};
use pontoon_proto::authpb::Role;
use pontoon_proto::etcdserverpb::auth_client::AuthClient;
use pontoon_proto::etcdserverpb::kv_client::KvClient;
use pontoon_proto::etcdserverpb::lease_client::LeaseClient;
use pontoon_proto::etcdserverpb::{
    AuthRoleDeleteRequest, AuthRoleListRequest, CompactionRequest, DeleteRangeRequest, LeaseLeasesRequest,
    LeaseRevokeRequest, RangeRequest,
};
use pontoon_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::member::{Member, is_available, snapshot_tool};
use super::put;
use crate::backups::text;

/// A value of this size fills one leaf page of a bbolt file.
const LEAF_VALUE_BYTES: usize = 3000;
/// The maximum number of leaf pages in bbolt's key bucket with one level of branch pages (`TWO_LEVELS_MAX`:
/// with two). A branch page has room for 123 children. When it is full, its last child moves to the next branch
/// page.
const ONE_LEVEL_MAX: usize = 123;
const TWO_LEVELS_MAX: usize = 123 * 122 + 1;
/// The number of leases that the test revokes: more than fit in one leaf page.
const LEASES_REVOKED: usize = 150;

/// The contents of a generated etcd snapshot file: its keys, leases and roles.
#[derive(Clone, Copy, Debug, Default)]
struct Shape {
    /// The number of keys, each with its own revision. One more revision overwrites the last key with an empty value.
    keys: usize,
    value_bytes: usize,
    leases: usize,
    roles: usize,
    /// The length of each role's name. Long names give bbolt branch pages with few children, and so deep
    /// trees.
    role_name_bytes: usize,
}

fn key(n: usize) -> String {
    format!("k{n:06}")
}

impl Shape {
    fn leaves(keys: usize) -> Self {
        Self { keys, value_bytes: LEAF_VALUE_BYTES, ..Self::default() }
    }

    fn small_keys(keys: usize) -> Self {
        Self { keys, ..Self::default() }
    }

    fn large_values(value_bytes: usize) -> Self {
        Self { keys: 2, value_bytes, ..Self::default() }
    }

    fn leases(leases: usize) -> Self {
        Self { keys: 1, leases, ..Self::default() }
    }

    fn roles(roles: usize, role_name_bytes: usize) -> Self {
        Self { keys: 1, roles, role_name_bytes, ..Self::default() }
    }

    fn role_name(&self, n: usize) -> String {
        format!("{n:0width$}", width = self.role_name_bytes)
    }

    fn write(&self, out: impl Write, layout: Option<Layout>) -> io::Result<Layout> {
        let mut writer = DatabaseWriter::new(out, layout)?;
        writer.begin(schema::KEY)?;
        for n in 0..=self.keys {
            let (is_overwrite, first, main) = (n == self.keys, n.min(self.keys - 1), n as i64 + 2);
            let kv = KeyValue {
                key: key(first).into(),
                value: vec![7; if is_overwrite { 0 } else { self.value_bytes }].into(),
                create_revision: first as i64 + 2,
                mod_revision: main,
                version: 1 + i64::from(is_overwrite),
                lease: 0,
            };
            writer.put(&Revision { main, sub: 0 }.to_bytes(), &kv.encode_to_vec())?;
        }
        writer.begin(schema::LEASE)?;
        for id in 1..=self.leases as i64 {
            writer.put(&id.to_be_bytes(), &Lease { id, ttl: 3600, remaining_ttl: 0 }.encode_to_vec())?;
        }
        writer.begin(schema::AUTH_ROLES)?;
        for name in (0..self.roles).map(|n| self.role_name(n)) {
            writer.put(
                name.as_bytes(),
                &Role { name: name.clone().into(), ..Role::default() }.encode_to_vec(),
            )?;
        }
        for empty in [
            schema::META,
            schema::AUTH,
            schema::AUTH_USERS,
            schema::ALARM,
            schema::CLUSTER,
            schema::MEMBERS,
            schema::MEMBERS_REMOVED,
        ] {
            writer.begin(empty)?;
        }
        Ok(writer.finish()?.1)
    }

    fn layout(&self) -> Layout {
        self.write(io::sink(), None).expect("a sink")
    }

    fn pages(&self) -> u64 {
        self.layout().bytes() / 4096
    }
}

/// Finds the sizes at which a bbolt file grows by a page. `shape` maps a size to the file's contents. For each
/// `n` in `more_pages`, returns the contents just below and at the size where the file first has `n` more pages
/// than at size 1.
fn boundaries(shape: fn(usize) -> Shape, more_pages: RangeInclusive<u64>) -> Vec<Shape> {
    let mut sizes = Vec::new();
    for pages in more_pages.map(|more| shape(1).pages() + more) {
        let (mut fewer, mut enough) = (1, 2);
        while shape(enough).pages() < pages {
            (fewer, enough) = (enough, enough * 2);
        }
        while enough - fewer > 1 {
            let middle = fewer.midpoint(enough);
            *(if shape(middle).pages() < pages { &mut fewer } else { &mut enough }) = middle;
        }
        sizes.extend([fewer, enough]);
    }
    sizes.sort_unstable();
    sizes.dedup();
    sizes.into_iter().map(shape).collect()
}

fn all_shapes() -> Vec<Shape> {
    // Also cover the boundaries of bbolt's freelist. The compaction frees about as many pages as there are
    // leaves. One freelist page holds 510 page ids, and beyond 65,534 ids their count moves out of the page
    // header.
    let leaves = (1..=2 * ONE_LEVEL_MAX + 4)
        .chain(500..=515)
        .chain(TWO_LEVELS_MAX - 1..=TWO_LEVELS_MAX + 2)
        .chain([65_600]);
    let mut shapes: Vec<_> = leaves.map(Shape::leaves).collect();
    shapes.extend(boundaries(Shape::small_keys, 1..=4));
    shapes.extend(boundaries(Shape::large_values, 1..=10));
    shapes.push(Shape::large_values(1536 << 10));
    // In bbolt's lease bucket, a branch page has room for 170 leaves, so test the sizes around that boundary.
    shapes.extend([1..=4, 170..=173].into_iter().flat_map(|pages| boundaries(Shape::leases, pages)));
    // Long role names give trees with up to three branch levels, and branch pages that need overflow pages
    // themselves.
    shapes.extend(
        (1..=40)
            .map(|roles| Shape::roles(roles, 1000))
            .chain((1..=12).map(|roles| Shape::roles(roles, 3000))),
    );
    shapes
}

async fn check(shape: Shape) {
    let directory = tempfile::tempdir().expect("a directory");
    let (file, mut etcd) = (directory.path().join("db"), Member::single(directory.path()));
    let out = BufWriter::new(std::fs::File::create(&file).expect("a file"));
    shape.write(out, Some(shape.layout())).expect("written");
    // This runs bbolt's consistency check of the tree and the freelist.
    snapshot_tool(&["status", text(&file)]);
    etcd.restore(&file, &["--skip-hash-check"]);
    let channel = etcd.start().await;
    let (mut kv, mut revision) = (KvClient::new(channel.clone()), shape.keys as i64 + 2);
    let count = async |mut kv: KvClient<_>| {
        let all =
            RangeRequest { key: "k".into(), range_end: "l".into(), count_only: true, ..Default::default() };
        let found = kv.range(all).await.expect("reads").into_inner();
        (found.header.expect("a header").revision, found.count as usize)
    };
    assert_eq!(count(kv.clone()).await, (revision, shape.keys));

    // Emptying the last leaf of a tree makes bbolt rebalance the last branch, which has the fewest children.
    kv.compact(CompactionRequest { revision, physical: true }).await.expect("compacts");
    let (lessor, mut auth) = (LeaseClient::new(channel.clone()), AuthClient::new(channel));
    let leases_left = shape.leases.saturating_sub(LEASES_REVOKED);
    let revoke = async |id| {
        lessor.clone().lease_revoke(LeaseRevokeRequest { id: id as i64 }).await.expect("revokes");
    };
    stream::iter(leases_left + 1..=shape.leases).for_each_concurrent(64, revoke).await;
    for n in (shape.roles / 4..shape.roles).rev() {
        auth.role_delete(AuthRoleDeleteRequest { role: shape.role_name(n) }).await.expect("deletes");
    }
    let all_but_first =
        DeleteRangeRequest { key: key(1).into(), range_end: "l".into(), ..Default::default() };
    kv.delete_range(all_but_first).await.expect("deletes");
    revision += i64::from(shape.keys > 1) + 1;
    assert_eq!(put(&kv, "k-new").await, Ok(revision));
    kv.compact(CompactionRequest { revision, physical: true }).await.expect("compacts");

    etcd.shut_down().await;
    let channel = etcd.start().await;
    assert_eq!(count(KvClient::new(channel.clone())).await, (revision, 2));
    let leases = LeaseClient::new(channel.clone()).lease_leases(LeaseLeasesRequest {}).await.expect("lists");
    let roles = AuthClient::new(channel).role_list(AuthRoleListRequest {}).await.expect("lists");
    assert_eq!(
        (leases.into_inner().leases.len(), roles.into_inner().roles.len()),
        (leases_left, shape.roles / 4)
    );

    etcd.shut_down().await;
    let left = EtcdFile::open(&etcd.directory).expect("a stopped member");
    let keys: Vec<_> = left.changes().expect("keys").map(|change| change.expect("a change").kv.key).collect();
    assert_eq!(keys, [key(0), "k-new".to_owned()]);
    assert_eq!(left.leases().expect("leases").count(), leases_left);
    assert_eq!(left.auth().expect("roles").roles.len(), shape.roles / 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_works_with_files_on_both_sides_of_each_page_boundary() {
    if !is_available() {
        return;
    }
    // One more leaf adds one page. When the tree is full, it also adds a branch page to each level, and a new
    // root.
    let step = |leaves| Shape::leaves(leaves + 1).pages() - Shape::leaves(leaves).pages();
    assert_eq!([step(ONE_LEVEL_MAX - 1), step(ONE_LEVEL_MAX)], [1, 3]);
    let shapes = if std::env::var("PONTOON_SWEEP").is_ok_and(|sweep| sweep == "all") {
        assert_eq!(step(TWO_LEVELS_MAX), 4);
        all_shapes()
    } else {
        let mut shapes =
            vec![Shape::leaves(ONE_LEVEL_MAX + 1), Shape::leaves(2 * ONE_LEVEL_MAX), Shape::roles(14, 1000)];
        shapes.extend(boundaries(Shape::large_values, 4..=4));
        shapes
    };
    for (n, shape) in shapes.iter().enumerate() {
        eprintln!("{} of {}: {shape:?}, {} pages", n + 1, shapes.len(), shape.pages());
        check(*shape).await;
    }
}
