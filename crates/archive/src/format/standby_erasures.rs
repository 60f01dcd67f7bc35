//! The objects by which a standby confirms that its stores have nothing of a group that the primary has erased.

use std::collections::BTreeSet;
use std::future::ready;

use futures_util::TryStreamExt as _;
use pontoon_bucket::{Bucket, BucketError};

use crate::format::Hex;
use crate::format::envelope::put_message_if_absent;

const DIRECTORY: &str = "erased-at-standby";

/// The primary's id of a group, and the id of the standby cluster.
pub(crate) type Confirmation = (u64, u64);

pub(crate) async fn write(history: &Bucket, (group, standby): Confirmation) -> Result<(), BucketError> {
    put_message_if_absent(history, &format!("{DIRECTORY}/{}-{}", Hex(group), Hex(standby)), &()).await
}

pub(crate) async fn list(history: &Bucket) -> Result<BTreeSet<Confirmation>, BucketError> {
    let parse = |name: &str| {
        let (group, standby) = name.rsplit('/').next()?.split_once('-')?;
        u64::from_str_radix(group, 16).ok().zip(u64::from_str_radix(standby, 16).ok())
    };
    history.list(DIRECTORY, None).try_filter_map(|object| ready(Ok(parse(&object.name)))).try_collect().await
}
