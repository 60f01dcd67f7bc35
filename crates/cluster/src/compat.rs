//! Former names of public items, kept so that existing programs still compile.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use pontoon_node::Node;
use pontoon_node::meta::Registry;
use pontoon_raft_core::types::StoreId;
use pontoon_tls::ClientTls;
use tokio::sync::watch;

use crate::dormant::Positions;
use crate::{
    AddressBook, HostPort, JoinNote, OperatorToken, ReopenBackoff, StartupRetry, advertised_address,
    alternate_addresses, is_transient_bind_error, request_join, request_join_with_token,
};

/// Moved to `pontoon-client`.
#[doc(hidden)]
pub use pontoon_client::internal::Failover;

/// Former name of [`fatal_errors`](crate::fatal_errors).
#[doc(hidden)]
pub use crate::supervision::fatal_errors as vitals;

/// Former name of [`StartupRetry`].
#[deprecated(note = "renamed to `StartupRetry`")]
pub type Patience = StartupRetry;

/// Former name of [`ReopenBackoff`].
#[deprecated(note = "renamed to `ReopenBackoff`")]
pub type Revivals = ReopenBackoff;

/// Former name of [`AddressBook`].
#[deprecated(note = "renamed to `AddressBook`")]
pub type Whereabouts = AddressBook;

/// Former name of [`advertised_address`].
#[deprecated(note = "renamed to `advertised_address`")]
pub fn dialable(flag: &str, configured: &HostPort, other: Option<&HostPort>) -> HostPort {
    advertised_address(flag, configured, other)
}

/// Former name of [`is_transient_bind_error`].
#[deprecated(note = "renamed to `is_transient_bind_error`")]
pub fn may_be_bound_later(error: &io::Error) -> bool {
    is_transient_bind_error(error)
}

/// Former name of [`alternate_addresses`].
#[deprecated(note = "renamed to `alternate_addresses`")]
pub async fn seek(
    node: Node,
    registry: watch::Receiver<Arc<Registry>>,
    advertised: watch::Receiver<BTreeMap<StoreId, String>>,
    address_book: Arc<AddressBook>,
) {
    alternate_addresses(node, registry, advertised, address_book).await;
}

/// Former name of [`request_join`].
#[deprecated(note = "renamed to `request_join`")]
pub fn ask_until_let_in<'a>(
    dir: &'a Path,
    client: &'a str,
    tls: Option<&'a ClientTls>,
    note: &'a mut JoinNote,
) -> BoxFuture<'a, anyhow::Result<()>> {
    request_join(dir, client, tls, note)
}

/// Former name of [`request_join_with_token`].
#[deprecated(note = "renamed to `request_join_with_token`")]
pub fn ask_with_token<'a>(
    dir: &'a Path,
    client: &'a str,
    tls: Option<&'a ClientTls>,
    token: Option<&'a OperatorToken>,
    note: &'a mut JoinNote,
) -> BoxFuture<'a, anyhow::Result<()>> {
    request_join_with_token(dir, client, tls, token, note)
}

impl Positions {
    /// Former name of [`Self::send_to_all`].
    #[deprecated(note = "renamed to `send_to_all`")]
    #[must_use]
    pub fn tell_all(self) -> BoxFuture<'static, ()> {
        self.send_to_all()
    }
}
