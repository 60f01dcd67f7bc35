//! Bills a call and its bytes to its keyspace's [`Account`].

use std::sync::Arc;

use pontoon_kv::internal::{Account, Item};
use tonic::body::Body;

/// The account of one call.
#[derive(Clone, Debug)]
pub(crate) struct Bill {
    account: Arc<Account>,
    is_forwarded: bool,
}

impl Bill {
    /// Bills a call that has been routed.
    pub(crate) fn open(account: Arc<Account>, is_forwarded: bool) -> Self {
        account.count(if is_forwarded { Item::ForwardedCall } else { Item::Call }, 1);
        Self { account, is_forwarded }
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.account.count(if self.is_forwarded { Item::ForwardedByte } else { Item::ReceivedByte }, bytes);
    }

    pub(crate) fn sent(&self, bytes: usize) {
        self.account.count(if self.is_forwarded { Item::ForwardedByte } else { Item::SentByte }, bytes);
    }

    /// Bills a part of a response stream.
    pub(crate) fn streamed(&self, bytes: usize) {
        self.account.count(Item::Message, 1);
        self.sent(bytes);
    }

    /// Bills the bytes of a request's body as they pass.
    pub(crate) fn receiving(self, body: Body) -> Body {
        super::counted::counted(body, move |bytes| self.received(bytes))
    }
}
