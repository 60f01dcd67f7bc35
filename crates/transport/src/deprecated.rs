//! Former names of public items, kept so that existing programs still compile.

use crate::api::{
    FEATURE_COALESCED_HEARTBEATS, FEATURE_FRAGMENTS, FEATURE_VOTE_SUPPRESSION, OutboundMessage,
};
use crate::error::PeerRejected;

/// Former name of [`PeerRejected`].
#[deprecated(note = "renamed to `PeerRejected`")]
pub type Unwelcome = PeerRejected;

/// Former name of [`OutboundMessage`].
#[deprecated(note = "renamed to `OutboundMessage`")]
pub type Parcel = OutboundMessage;

/// Former name of [`FEATURE_COALESCED_HEARTBEATS`].
#[deprecated(note = "renamed to `FEATURE_COALESCED_HEARTBEATS`")]
pub const FEATURE_BEATS: u64 = FEATURE_COALESCED_HEARTBEATS;

/// Former name of [`FEATURE_FRAGMENTS`].
#[deprecated(note = "renamed to `FEATURE_FRAGMENTS`")]
pub const FEATURE_PIECES: u64 = FEATURE_FRAGMENTS;

/// Former name of [`FEATURE_VOTE_SUPPRESSION`].
#[deprecated(note = "renamed to `FEATURE_VOTE_SUPPRESSION`")]
pub const FEATURE_PROMISES: u64 = FEATURE_VOTE_SUPPRESSION;
