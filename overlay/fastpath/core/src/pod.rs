//! Marks the keys and values that the agent copies to and from the kernel.

use zerocopy::{FromBytes, IntoBytes};

use crate::flow::{Flow, FlowKey};
use crate::stage::maps;
use crate::tables::{BackendKey, Endpoint, EndpointKey, KernelFeatures, Network, Rule};
use crate::wire::Address;

macro_rules! pod {
    ($($type:ty),*) => {$(
        // SAFETY: the bounds below prove that the type has no padding, and accepts any bytes.
        #[allow(unsafe_code)]
        unsafe impl aya::Pod for $type where $type: FromBytes + IntoBytes {}
    )*};
}

pod!(Address, BackendKey, Endpoint, EndpointKey, Flow, FlowKey, KernelFeatures, Network, Rule);
pod!(maps::Flow, maps::Holder, maps::AddressKey, maps::Network);
pod!(maps::OwnerKey, maps::Router, maps::Totals);
