//! A watch event in the form in which all its watchers share it.

use std::sync::Arc;

use pontoon_proto::mvccpb::Event;
use prost::encoding::message;

/// The field number of `WatchResponse::events`.
const EVENTS_TAG: u32 = 11;

/// An event up to this size is encoded once. A larger one is mostly values, which each response copies straight from their
/// records, so encoding it in advance would only add a copy.
const ENCODED_BYTES_MAX: usize = 1 << 10;

/// An element of `WatchResponse::events`. A clone costs one reference count.
#[derive(Clone, Debug)]
pub(crate) enum SharedEvent {
    Encoded(Arc<[u8]>),
    Large(Arc<Event>),
}

impl SharedEvent {
    pub(crate) fn new(event: Event) -> Self {
        let len = message::encoded_len(EVENTS_TAG, &event);
        if len > ENCODED_BYTES_MAX {
            return Self::Large(Arc::new(event));
        }
        let mut encoded = Vec::with_capacity(len);
        message::encode(EVENTS_TAG, &event, &mut encoded);
        Self::Encoded(encoded.into())
    }

    /// Returns the length of the field, with its tag.
    pub(crate) fn encoded_len(&self) -> usize {
        match self {
            Self::Encoded(encoded) => encoded.len(),
            Self::Large(event) => message::encoded_len(EVENTS_TAG, &**event),
        }
    }

    /// Appends the field to an encoded `WatchResponse`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Encoded(encoded) => out.extend_from_slice(encoded),
            Self::Large(event) => message::encode(EVENTS_TAG, &**event, out),
        }
    }

    /// Returns the events as a client decodes them.
    #[cfg(test)]
    pub(crate) fn decode_all(events: &[Self]) -> Vec<Event> {
        let mut out = Vec::new();
        events.iter().for_each(|event| event.encode(&mut out));
        assert_eq!(out.len(), events.iter().map(Self::encoded_len).sum::<usize>());
        let response: pontoon_proto::etcdserverpb::WatchResponse =
            prost::Message::decode(&out[..]).expect("a response");
        response.events
    }
}
