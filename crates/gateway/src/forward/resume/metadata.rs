//! Carries [`Resumable`] from the store that a client has called to the store that serves an attempt. Stores of release 0.3
//! ignore it.

use http::{HeaderValue, Request};
use pontoon_kv::internal::Resumable;
use pontoon_raft_core::types::StoreId;

use crate::access::callers::hops;
use crate::access::forwarded_identity::ForwardedIdentity;

/// The value is `LEASE` for a first attempt, and otherwise `LEASE,POSITION,AGE_SECONDS`.
const RESUMABLE: &str = "pontoon-resumable";
/// The id of the store that the client has called.
const ORIGIN: &str = "pontoon-resumed-by";

pub(super) fn write_origin<B>(store: StoreId, request: &mut Request<B>) {
    request.headers_mut().insert(ORIGIN, store.0.into());
}

/// Returns the store that resumes a forwarded call. It has already passed over its own replica.
pub(in crate::forward) fn origin<B>(request: &Request<B>) -> Option<StoreId> {
    let value = request.headers().get(ORIGIN).filter(|_| hops(request.headers()) > 0)?;
    value.to_str().ok()?.parse().ok().map(StoreId)
}

pub(super) fn write<B>(resumable: Resumable, request: &mut Request<B>) {
    let Resumable { lease, position, age_seconds } = resumable;
    let text =
        position.map_or_else(|| lease.to_string(), |position| format!("{lease},{position},{age_seconds}"));
    request
        .headers_mut()
        .insert(RESUMABLE, HeaderValue::from_str(&text).expect("it has only digits and commas"));
}

fn parse(value: &HeaderValue) -> Option<Resumable> {
    let mut fields = value.to_str().ok()?.split(',');
    let lease = fields.next()?.parse().ok()?;
    let position = fields.next().map(str::parse).transpose().ok()?;
    Some(Resumable { lease, position, age_seconds: fields.next().map_or(Ok(0), str::parse).ok()? })
}

/// Turns the metadata into a request extension if another store has sent it, and removes a client's.
pub(super) fn read<B>(request: &mut Request<B>) {
    if request.extensions().get::<ForwardedIdentity>().is_none() {
        request.headers_mut().remove(RESUMABLE);
    } else if let Some(resumable) = request.headers().get(RESUMABLE).and_then(parse) {
        request.extensions_mut().insert(resumable);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_store_can_claim_that_a_call_is_resumed() {
        let resumed = Resumable { lease: 7, position: Some(2), age_seconds: 900 };
        let receive = |sent, is_from_store: bool| {
            let mut request = Request::new(());
            write(sent, &mut request);
            if is_from_store {
                request.extensions_mut().insert(ForwardedIdentity::default());
            }
            read(&mut request);
            assert_eq!(request.headers().contains_key(RESUMABLE), is_from_store);
            request.extensions().get::<Resumable>().copied()
        };
        assert_eq!(receive(resumed, true), Some(resumed));
        assert_eq!(receive(Resumable::default(), true), Some(Resumable::default()));
        assert_eq!(receive(resumed, false), None);
    }
}
