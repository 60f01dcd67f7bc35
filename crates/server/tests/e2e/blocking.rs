//! One client must not block others.
