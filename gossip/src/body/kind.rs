//! The registry of record kinds: their numbers, and the type of each kind's value.

use std::ops::RangeInclusive;

/// The record kinds that this version understands. Others are stored and relayed unread, but see
/// [`Kind::MUST_UNDERSTAND`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u16)]
pub enum Kind {
    /// [`Genesis`](super::Genesis).
    Genesis = 1,
    /// [`Admission`](super::Admission).
    Admission = 2,
    /// [`Removal`](super::Removal).
    Removal = 3,
    /// [`SignedRangeGrant`](super::SignedRangeGrant).
    RangeGrant = 4,
    /// A [`Removal`](super::Removal) of the manager role only. The node stays as a worker.
    Demotion = 5,
    /// [`NodeFacts`](super::NodeFacts).
    NodeFacts = 16,
    /// [`Participation`](super::Participation).
    Participation = 17,
    /// [`EndpointBody`](super::EndpointBody).
    Endpoint = 18,
    /// [`EndpointHealth`](super::EndpointHealth).
    EndpointHealth = 19,
    /// [`Fork`](crate::Fork).
    Fork = 20,
    /// [`HostNetworks`](super::HostNetworks).
    HostNetworks = 21,
    /// [`ReclaimPromise`](super::ReclaimPromise).
    ReclaimPromise = 22,
    /// [`Lease`](super::Lease).
    Lease = 23,
    /// [`TunnelKey`](super::TunnelKey).
    TunnelKey = 24,
    /// [`LostUplinks`](super::LostUplinks).
    LostUplinks = 25,
    /// [`FailedProbes`](super::FailedProbes).
    FailedProbes = 26,
    /// [`FloatingClaims`](super::FloatingClaims).
    FloatingClaims = 27,
    /// [`RetirementAck`](super::RetirementAck).
    RetirementAck = 28,
    /// [`FailoverReport`](super::FailoverReport).
    FailoverReport = 29,
    /// [`TokenBody`](super::TokenBody).
    Token = 32,
    /// [`TokenRevocation`](super::TokenRevocation).
    TokenRevocation = 33,
    /// [`NetworkBody`](super::NetworkBody).
    Network = 34,
    /// [`NetworkSettings`](super::NetworkSettings).
    NetworkSettings = 35,
    /// [`NetworkRemoval`](super::NetworkRemoval).
    NetworkRemoval = 36,
    /// [`ServiceBody`](super::ServiceBody).
    Service = 37,
    /// [`ServiceRemoval`](super::ServiceRemoval).
    ServiceRemoval = 38,
    /// [`Drain`](super::Drain).
    Drain = 39,
    /// [`Settings`](crate::Settings).
    Settings = 40,
    /// [`NameHolders`](super::NameHolders).
    NameHolders = 41,
    /// A complete copy of a removed or demoted manager's cluster-scope record, in its remover's
    /// log. Key: the copied record's hash.
    Preserved = 42,
    /// [`Reclamation`](super::Reclamation).
    Reclamation = 43,
    /// [`PolicyBody`](super::PolicyBody).
    Policy = 44,
    /// [`PinnedNode`](super::PinnedNode).
    PinnedNode = 45,
    /// [`ClusterLevel`](crate::ClusterLevel).
    ClusterLevel = 46,
    /// [`Retirement`](super::Retirement).
    Retirement = 47,
    /// [`RingBase`](super::RingBase).
    RingBase = 48,
    /// [`Manifest`](super::Manifest).
    Manifest = 49,
    /// [`NodeLabels`](super::NodeLabels).
    NodeLabels = 50,
    /// [`Deployment`](super::Deployment).
    Deployment = 51,
    /// [`Project`](super::Project).
    Project = 52,
    /// [`RunHistory`](super::RunHistory).
    RunHistory = 53,
    /// [`NetworkEncryption`](super::NetworkEncryption).
    NetworkEncryption = 54,
    /// [`TrustSetting`](crate::TrustSetting).
    TrustSetting = 55,
}

impl Kind {
    /// The numbers for new kinds that restrict something. A node that does not know such a kind
    /// [suspends](super::OnUnsupported::SuspendAll) all networks.
    pub const MUST_UNDERSTAND: RangeInclusive<u16> = 0x8000..=u16::MAX;

    /// The kinds that are hash-chained.
    pub(crate) const CHAIN: [Self; 4] =
        [Self::Genesis, Self::Admission, Self::Removal, Self::Demotion];

    /// The cluster-scope kinds that membership depends on. The manager that removes their writer
    /// signs these records again as its own, instead of making a [`Preserved`](Self::Preserved)
    /// copy.
    pub(crate) const COPIED: [Self; 3] = [Self::Retirement, Self::RingBase, Self::Manifest];

    /// Whether `kind` is one of [`COPIED`](Self::COPIED).
    pub(crate) fn is_copied(kind: u16) -> bool {
        Self::COPIED.iter().any(|copied| *copied as u16 == kind)
    }

    /// The kind with this number, if known.
    pub fn from_u16(kind: u16) -> Option<Self> {
        Some(match kind {
            1 => Self::Genesis,
            2 => Self::Admission,
            3 => Self::Removal,
            4 => Self::RangeGrant,
            5 => Self::Demotion,
            16 => Self::NodeFacts,
            17 => Self::Participation,
            18 => Self::Endpoint,
            19 => Self::EndpointHealth,
            20 => Self::Fork,
            21 => Self::HostNetworks,
            22 => Self::ReclaimPromise,
            23 => Self::Lease,
            24 => Self::TunnelKey,
            25 => Self::LostUplinks,
            26 => Self::FailedProbes,
            27 => Self::FloatingClaims,
            28 => Self::RetirementAck,
            29 => Self::FailoverReport,
            32 => Self::Token,
            33 => Self::TokenRevocation,
            34 => Self::Network,
            35 => Self::NetworkSettings,
            36 => Self::NetworkRemoval,
            37 => Self::Service,
            38 => Self::ServiceRemoval,
            39 => Self::Drain,
            40 => Self::Settings,
            41 => Self::NameHolders,
            42 => Self::Preserved,
            43 => Self::Reclamation,
            44 => Self::Policy,
            45 => Self::PinnedNode,
            46 => Self::ClusterLevel,
            47 => Self::Retirement,
            48 => Self::RingBase,
            49 => Self::Manifest,
            50 => Self::NodeLabels,
            51 => Self::Deployment,
            52 => Self::Project,
            53 => Self::RunHistory,
            54 => Self::NetworkEncryption,
            55 => Self::TrustSetting,
            _ => return None,
        })
    }
}

/// Calls the generic `$function` with the value type of `$kind`. [`Kind::Preserved`] holds a
/// whole record and has no such type, so it evaluates to `$preserved`.
macro_rules! with_body_type {
    ($kind:expr, $($function:ident)::+($($argument:expr),*), else $preserved:expr) => {
        match $kind {
            Kind::Genesis => $($function)::+::<$crate::body::Genesis>($($argument),*),
            Kind::Admission => $($function)::+::<$crate::body::Admission>($($argument),*),
            Kind::Removal | Kind::Demotion => $($function)::+::<$crate::body::Removal>($($argument),*),
            Kind::RangeGrant => $($function)::+::<$crate::body::SignedRangeGrant>($($argument),*),
            Kind::NodeFacts => $($function)::+::<$crate::body::NodeFacts>($($argument),*),
            Kind::Participation => $($function)::+::<$crate::body::Participation>($($argument),*),
            Kind::Endpoint => $($function)::+::<$crate::body::EndpointBody>($($argument),*),
            Kind::EndpointHealth => $($function)::+::<$crate::body::EndpointHealth>($($argument),*),
            Kind::Fork => $($function)::+::<$crate::Fork>($($argument),*),
            Kind::HostNetworks => $($function)::+::<$crate::body::HostNetworks>($($argument),*),
            Kind::ReclaimPromise => $($function)::+::<$crate::body::ReclaimPromise>($($argument),*),
            Kind::Lease => $($function)::+::<$crate::body::Lease>($($argument),*),
            Kind::TunnelKey => $($function)::+::<$crate::body::TunnelKey>($($argument),*),
            Kind::LostUplinks => $($function)::+::<$crate::body::LostUplinks>($($argument),*),
            Kind::FailedProbes => $($function)::+::<$crate::body::FailedProbes>($($argument),*),
            Kind::FailoverReport => $($function)::+::<$crate::body::FailoverReport>($($argument),*),
            Kind::FloatingClaims => $($function)::+::<$crate::body::FloatingClaims>($($argument),*),
            Kind::Token => $($function)::+::<$crate::body::TokenBody>($($argument),*),
            Kind::TokenRevocation => $($function)::+::<$crate::body::TokenRevocation>($($argument),*),
            Kind::Network => $($function)::+::<$crate::body::NetworkBody>($($argument),*),
            Kind::NetworkSettings => $($function)::+::<$crate::body::NetworkSettings>($($argument),*),
            Kind::NetworkRemoval => $($function)::+::<$crate::body::NetworkRemoval>($($argument),*),
            Kind::Service => $($function)::+::<$crate::body::ServiceBody>($($argument),*),
            Kind::ServiceRemoval => $($function)::+::<$crate::body::ServiceRemoval>($($argument),*),
            Kind::Drain => $($function)::+::<$crate::body::Drain>($($argument),*),
            Kind::Settings => $($function)::+::<$crate::Settings>($($argument),*),
            Kind::NameHolders => $($function)::+::<$crate::body::NameHolders>($($argument),*),
            Kind::Reclamation => $($function)::+::<$crate::body::Reclamation>($($argument),*),
            Kind::Policy => $($function)::+::<$crate::body::PolicyBody>($($argument),*),
            Kind::PinnedNode => $($function)::+::<$crate::body::PinnedNode>($($argument),*),
            Kind::ClusterLevel => $($function)::+::<$crate::ClusterLevel>($($argument),*),
            Kind::Retirement => $($function)::+::<$crate::body::Retirement>($($argument),*),
            Kind::RetirementAck => $($function)::+::<$crate::body::RetirementAck>($($argument),*),
            Kind::RingBase => $($function)::+::<$crate::body::RingBase>($($argument),*),
            Kind::Manifest => $($function)::+::<$crate::body::Manifest>($($argument),*),
            Kind::NodeLabels => $($function)::+::<$crate::body::NodeLabels>($($argument),*),
            Kind::Deployment => $($function)::+::<$crate::body::Deployment>($($argument),*),
            Kind::Project => $($function)::+::<$crate::body::Project>($($argument),*),
            Kind::RunHistory => $($function)::+::<$crate::body::RunHistory>($($argument),*),
            Kind::NetworkEncryption => $($function)::+::<$crate::body::NetworkEncryption>($($argument),*),
            Kind::TrustSetting => $($function)::+::<$crate::TrustSetting>($($argument),*),
            Kind::Preserved => $preserved,
        }
    };
}

pub(crate) use with_body_type;
