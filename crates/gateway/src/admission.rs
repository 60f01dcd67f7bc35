//! Limits on what one connection or tenant can make a store hold.
