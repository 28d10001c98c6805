//! Decides which node may use which address, subnet and VNI, by building `ipam` rings from the
//! range grants in the cluster state.

mod claims;
mod plan;
mod removed_donors;
mod rings;
mod vip_claims;
mod vips;

pub use claims::{
    ClaimState, User, claim_state, claim_states, claim_states_of, own_claim_states, with_prefix,
};
pub use plan::{gateway, purpose};
pub use removed_donors::{ValidGrants, VipsOfRemoved, vips_of_removed};
pub(crate) use rings::Spaces;
pub use rings::{
    RECLAIMED, Rings, Space, ULA_PREFIX, address_of, families, label, manager_rings, to_holder,
    to_node,
};
pub use vip_claims::{stated_vips, vip_label};
pub(crate) use vips::vips_in;
pub use vips::{vip_user, vips_on};
