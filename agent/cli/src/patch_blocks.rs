//! `overlayd patch-blocks`: the part of `volume move` that updates large files in place.
//!
//! It compares blocks at equal offsets. rsync searches each changed block byte by byte for moved
//! data, which cannot keep up with a busy database. The scripts in `client/deploy/scripts/volumes`
//! run a sender and a receiver in their helper containers, and then rsync on the same streams.
//!
//! The two hosts may run different releases, so a change to the messages needs new subcommands,
//! including a new `locate`.

mod blocks;
mod hash;
mod session;
#[cfg(test)]
mod tests;
mod wire;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use anyhow::anyhow;
use clap::Subcommand;

use wire::Channel;

/// The subcommands of the hidden `overlayd patch-blocks`.
#[derive(Debug, Subcommand)]
pub enum PatchCommand {
    /// Print the path of this binary, for the helper container to mount
    Locate,
    /// Send the changes of files below the working directory
    Send {
        /// A file with their paths, each followed by a null byte
        list: PathBuf,
    },
    /// Update the files below the working directory that the sender names
    Receive {
        /// The file that gets an rsync pattern appended for each updated one
        patterns: PathBuf,
    },
}

pub(crate) fn run(command: PatchCommand) -> anyhow::Result<u8> {
    // The cause becomes text, because `main` takes a broken pipe for a success.
    execute(command).map_err(|error| anyhow!("cannot copy the changed blocks: {error}"))?;
    Ok(0)
}

fn execute(command: PatchCommand) -> io::Result<()> {
    // `Stdin` has a buffer, which would take the start of the rsync session.
    let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    match command {
        PatchCommand::Locate => {
            output.write_all(std::env::current_exe()?.as_os_str().as_bytes())?;
            output.write_all(b"\n")
        }
        PatchCommand::Send { list } => {
            let list = fs::read(list)?;
            let paths = list.split(|&byte| byte == 0);
            session::send(&mut Channel::new(input, output), &File::open(".")?, paths)
        }
        PatchCommand::Receive { patterns } => {
            let mut patterns = File::options().append(true).create(true).open(patterns)?;
            session::receive(&mut Channel::new(input, output), &File::open(".")?, &mut patterns)
        }
    }
}
