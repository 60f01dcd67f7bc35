//! The two priority classes, regular (latency-sensitive) and elastic (background), and a container with one
//! value for each.

use std::fmt;
use std::ops::{AddAssign, SubAssign};

/// The priority class of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Latency-sensitive work. It runs at the rate of a quorum.
    #[default]
    Regular,
    /// Background work and follower catch-up. It runs at the rate of the slowest live replica, and is throttled first.
    Elastic,
}

impl Class {
    /// Both classes.
    pub const ALL: [Self; 2] = [Self::Regular, Self::Elastic];

    /// Returns the priority class's name, as used in metrics, documentation and the `pontoon-class` header.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Regular => "regular",
            Self::Elastic => "elastic",
        }
    }

    /// Parses a class name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|class| class.name() == name)
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One value per priority class: regular and elastic (background).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PerClass<T> {
    /// The value for regular (latency-sensitive) work.
    pub regular: T,
    /// The value for elastic (background) work.
    pub elastic: T,
}

impl<T> PerClass<T> {
    /// Returns the value for `class`.
    pub const fn get(&self, class: Class) -> &T {
        match class {
            Class::Regular => &self.regular,
            Class::Elastic => &self.elastic,
        }
    }

    /// Returns a mutable reference to the value for `class`.
    pub const fn get_mut(&mut self, class: Class) -> &mut T {
        match class {
            Class::Regular => &mut self.regular,
            Class::Elastic => &mut self.elastic,
        }
    }
}

/// A byte count per priority class: regular and elastic (background).
pub type Bytes = PerClass<u64>;

impl Bytes {
    /// Zero bytes in both priority classes.
    pub const ZERO: Self = Self { regular: 0, elastic: 0 };

    /// Returns `bytes` in `class`, and zero in the other class.
    #[must_use]
    pub fn of(class: Class, bytes: u64) -> Self {
        let mut of = Self::ZERO;
        *of.get_mut(class) = bytes;
        of
    }

    /// Returns the sum of the regular and the elastic (background) bytes.
    #[must_use]
    pub const fn total(self) -> u64 {
        self.regular.saturating_add(self.elastic)
    }

    /// Returns whether both the regular and the elastic (background) byte count are zero.
    #[must_use]
    pub const fn is_zero(self) -> bool {
        self.regular == 0 && self.elastic == 0
    }
}

impl AddAssign for Bytes {
    fn add_assign(&mut self, more: Self) {
        self.regular += more.regular;
        self.elastic += more.elastic;
    }
}

impl SubAssign for Bytes {
    fn sub_assign(&mut self, less: Self) {
        self.regular -= less.regular;
        self.elastic -= less.elastic;
    }
}
