//! Message types and attribute numbers from the kernel's nf_tables headers.

use nft::Family;

/// `linux/netfilter/nfnetlink.h` NFNL_SUBSYS_NFTABLES.
pub(crate) const SUBSYSTEM: u8 = 10;
/// `linux/netfilter/nf_tables.h` NFT_MSG.
pub(crate) const DELTABLE: u16 = (SUBSYSTEM as u16) << 8 | 2;
pub(crate) const GETSET: u16 = (SUBSYSTEM as u16) << 8 | 10;
pub(crate) const NEWSETELEM: u16 = (SUBSYSTEM as u16) << 8 | 12;
pub(crate) const GETSETELEM: u16 = (SUBSYSTEM as u16) << 8 | 13;
pub(crate) const DELSETELEM: u16 = (SUBSYSTEM as u16) << 8 | 14;
/// The attribute that holds the table's name, in messages about tables, chains, rules and sets.
pub(crate) const IN_TABLE: u16 = 1;
/// NFTA_SET.
pub(crate) const SET_NAME: u16 = 2;
pub(crate) const SET_FLAGS: u16 = 3;
/// NFTA_SET_ELEM_LIST and NFTA_LIST.
pub(crate) const LIST_TABLE: u16 = 1;
pub(crate) const LIST_SET: u16 = 2;
pub(crate) const LIST_ELEMENTS: u16 = 3;
pub(crate) const LIST_ELEMENT: u16 = 1;
/// NFTA_SET_ELEM, and NFTA_DATA of a key.
pub(crate) const ELEMENT_KEY: u16 = 1;
pub(crate) const ELEMENT_DATA: u16 = 2;
pub(crate) const ELEMENT_KEY_END: u16 = 10;
pub(crate) const VALUE: u16 = 1;

/// `linux/netfilter.h` NFPROTO.
pub(crate) fn number(family: Family) -> u8 {
    match family {
        Family::Inet => 1,
        Family::Bridge => 7,
    }
}
