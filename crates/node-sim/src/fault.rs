//! The kinds of faults.

/// A kind of fault or operator action. Each run uses a random subset of the enabled kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Fault {
    /// A process is killed and restarted. Its unsynced writes survive.
    Kill,
    /// A store loses power, usually during a sync, and restarts.
    PowerCut,
    /// All stores lose power at once.
    ClusterPowerCut,
    /// A store transfers its leaderships, shuts down cleanly and restarts.
    Restart,
    /// A store is partitioned from one or all others, in both directions.
    Partition,
    /// A store cannot send to, or cannot receive from, one or all others.
    OneWayPartition,
    /// A store's links have high latency and little bandwidth.
    SlowLink,
    /// Some of a store's connections are reset, several times.
    ConnectionReset,
    /// A store's syncs and queries of the free space block for up to 10 s.
    DiskStall,
    /// The disks of one or several stores are nearly full.
    DiskFull,
    /// The syncs of a store's log fail until the process restarts.
    DiskError,
    /// Leaders transfer leadership, or followers campaign.
    LeaderTransfer,
    /// A replica discards its state and fetches a snapshot. Needs `StateMachine::give_up`.
    StateLoss,
    /// Replicas are removed and added.
    MembershipChange,
    /// A store's links lose packets. TCP retransmits them, which delays one connection and not the others.
    PacketLoss,
    /// A store loses power, and the last record of its log is corrupt afterwards, even if it was acknowledged. It is
    /// always the same store in one run. Needs `StateMachine::give_up`.
    DamagedLog,
    /// Further groups are created and deleted.
    GroupLifecycle,
    /// A replica moves to another store and back, each time by a swap of two voters. A run of three stores gets a fourth.
    GroupMove,
    /// A group is created while one store has another member list, and so other initial voters. A run of three stores
    /// gets a fourth.
    StaleMembers,
}

impl Fault {
    /// All kinds of faults.
    pub const ALL: &[Self] = &[
        Self::Kill,
        Self::PowerCut,
        Self::ClusterPowerCut,
        Self::Restart,
        Self::Partition,
        Self::OneWayPartition,
        Self::SlowLink,
        Self::ConnectionReset,
        Self::DiskStall,
        Self::DiskFull,
        Self::DiskError,
        Self::LeaderTransfer,
        Self::StateLoss,
        Self::MembershipChange,
        Self::PacketLoss,
        Self::DamagedLog,
        Self::GroupLifecycle,
        Self::GroupMove,
        Self::StaleMembers,
    ];

    /// Returns the name under which [`Report::events`](crate::Report::events) counts this fault.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::PowerCut => "power cut",
            Self::ClusterPowerCut => "cluster power cut",
            Self::Restart => "restart",
            Self::Partition => "partition",
            Self::OneWayPartition => "one-way partition",
            Self::SlowLink => "slow link",
            Self::ConnectionReset => "connection reset",
            Self::DiskStall => "disk stall",
            Self::DiskFull => "disk full",
            Self::DiskError => "disk error",
            Self::LeaderTransfer => "leader transfer",
            Self::StateLoss => "state loss",
            Self::MembershipChange => "membership change",
            Self::PacketLoss => "packet loss",
            Self::DamagedLog => "damaged log",
            Self::GroupLifecycle => "group created",
            Self::GroupMove => "group moved back",
            Self::StaleMembers => "stale members",
        }
    }

    /// Returns whether this fault changes the set of groups or their stores. `GroupPlan` selects these faults.
    pub(crate) fn concerns_groups(self) -> bool {
        matches!(self, Self::GroupLifecycle | Self::GroupMove | Self::StaleMembers)
    }

    /// Returns whether this fault makes a component fail. Leader transfers and membership changes do not:
    /// they are routine operations, which no client should notice.
    pub(crate) fn is_failure(self) -> bool {
        !matches!(self, Self::LeaderTransfer | Self::MembershipChange)
    }
}
