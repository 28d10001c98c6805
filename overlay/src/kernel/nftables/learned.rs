//! Reads and writes a network's [table of learned addresses](crate::outbound::learned).
//!
//! Each write advances the namespace's ruleset generation. The reconciler then only loses its cached
//! copy of its own tables, because it ignores notifications about other tables.

use std::io;

use nft::{Elements, Family, named_table_script};

use super::constants::{DELTABLE, IN_TABLE, SUBSYSTEM, number};
use super::writer::Batches;
use super::{nft_program, reader};
use crate::kernel::netlink::netfilter::{Attributes, Message, Netfilter};
use crate::kernel::netns::Netns;
use crate::outbound::learned::{NAME, table};
use crate::plan::ElementsChange;

/// A socket for the table in one namespace. It keeps the namespace alive, and its methods block.
#[derive(Debug)]
pub struct LearnedTable {
    socket: Netfilter,
    /// The generation that the last read and the writes since then account for.
    generation: Option<u32>,
}

impl LearnedTable {
    /// Opens the socket.
    ///
    /// # Errors
    /// The namespace cannot be entered.
    pub fn open(ns: &Netns) -> io::Result<Self> {
        Ok(Self { socket: ns.run(Netfilter::open_here)??, generation: None })
    }

    /// Replaces the table with an empty one.
    ///
    /// # Errors
    /// `nft` fails.
    pub async fn create(ns: &Netns) -> io::Result<()> {
        let script = named_table_script(Family::Inet, NAME, &table());
        nft_program::run(ns, script).await.map_err(io::Error::other)
    }

    /// The elements; `None` if the table is missing or has other rules.
    ///
    /// # Errors
    /// The kernel rejects a request.
    pub fn read(&mut self) -> io::Result<Option<Elements>> {
        self.generation = reader::generation(&mut self.socket).ok();
        let shape = table().shape;
        let dump = reader::named(&mut self.socket, NAME, &shape);
        let found = dump.map_err(io::Error::other)?.map(|dump| dump.as_table(Some(&shape)));
        Ok(found.filter(|found| found.shape == shape).map(|found| found.elements))
    }

    /// Whether another program may have changed the table since it was read.
    pub fn is_stale(&mut self) -> bool {
        !reader::generation(&mut self.socket).is_ok_and(|current| Some(current) == self.generation)
    }

    /// Changes elements. They are in effect when this returns.
    ///
    /// # Errors
    /// The kernel rejects a batch. The table must then be read again.
    pub fn change(&mut self, change: &ElementsChange) -> io::Result<()> {
        Batches::in_table(Family::Inet, NAME, change)
            .messages()
            .try_for_each(|message| self.commit(message))
    }

    /// Removes the table.
    ///
    /// # Errors
    /// The table is missing.
    pub fn remove(&mut self) -> io::Result<()> {
        let body = Attributes::default().text(IN_TABLE, NAME);
        self.commit(&[Message { kind: DELTABLE, flags: 0, family: number(Family::Inet), body }])
    }

    fn commit(&mut self, messages: &[Message]) -> io::Result<()> {
        self.generation = self.generation.map(|generation| generation.wrapping_add(1));
        let result = self.socket.batch(SUBSYSTEM, messages, None);
        result.map_err(|mut refusals| io::Error::other(refusals.swap_remove(0).error))
    }
}
