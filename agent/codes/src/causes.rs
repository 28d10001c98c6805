//! Which problems can cause which. `overlayd status` uses this to list root causes first.

use crate::ProblemCode;

impl ProblemCode {
    /// The problems that can directly cause this one, on the same host or on another. The relation
    /// has no cycles.
    pub const fn causes(self) -> &'static [Self] {
        use ProblemCode::*;
        match self {
            AddressDuplicated | Flapping => &[TunnelBlocked, EncryptionBlocked, PacketLoss],
            DockerNetworkApart | DockerUnreachable | EndpointConflicted | PortNotHeld
            | SandboxLeftAlone | ServiceSecondReplica | StepFailed => &[WaitingForPeer],
            ContainerNotSaved | CrashLoop => &[Disk],
            EgressLost => &[MembersDown, TunnelBlocked, EncryptionBlocked, Flapping],
            EncryptionBlocked => &[FirewallDrops, Apart, Keeper],
            EndpointContested => &[Forked],
            EndpointFailed => &[StepFailed, ShareExceeded],
            EndpointPending => &[MembersDown, WaitingForPeer],
            CompactionBlocked | EndpointReplaced | FewManagers | WaitingForPeer => &[MembersDown],
            FailoverActive => &[MembersDown, DockerUnreachable, NodeDrained, CrashLoop],
            FailoverAtRisk => {
                &[MembersDown, DockerUnreachable, NodeDrained, StandbyFailed, StandbyMissing]
            }
            HubDown | HubUnreachable => &[MembersDown, FirewallDrops, Keeper],
            Keeper => &[KeeperVersion, WaitingForPeer],
            MembersDown => &[MemberOutdated, UpgradeRequired, AddressMissing],
            RecordRefused => &[ShareExceeded],
            ReplicasMissing => {
                &[MembersDown, DockerUnreachable, WaitingForPeer, CrashLoop, MoveInterrupted]
            }
            ServiceDegraded => &[
                MembersDown,
                TunnelBlocked,
                EncryptionBlocked,
                Apart,
                HubUnreachable,
                Translated,
                Flapping,
                WaitingForPeer,
            ],
            ServiceDown => &[
                MembersDown,
                TunnelBlocked,
                EncryptionBlocked,
                Apart,
                HubUnreachable,
                Translated,
                Flapping,
                NodeDrained,
                BackendDrained,
                BackendZeroWeight,
                CrashLoop,
                DockerUnreachable,
                EgressLost,
                EndpointFailed,
                EndpointsLost,
                WaitingForPeer,
            ],
            ServiceEmpty => {
                &[DockerNameTaken, DockerRefuses, DockerSubnetTaken, PoolFull, WaitingForPeer]
            }
            TunnelBlocked => &[FirewallDrops],
            _ => &[],
        }
    }
}
