//! `overlayd stack config`: prints the merged Swarm files. It needs no agent.

use std::path::PathBuf;

use compose::Interpolation;

use super::discovery::Selection;
use super::{FileArgs, disk, environment, lines};
use crate::terminal::output::Io;

/// Arguments of `overlayd stack config`.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    /// Stack file, or `-` for standard input; later files override earlier ones
    #[arg(short = 'c', long = "compose-file", value_name = "FILE")]
    #[arg(required = true, value_delimiter = ',')]
    files: Vec<PathBuf>,
    /// Merge the files without replacing their variables
    #[arg(long)]
    skip_interpolation: bool,
}

pub(crate) fn run(args: ConfigArgs, io: &mut Io<'_>) -> anyhow::Result<u8> {
    let interpolation =
        if args.skip_interpolation { Interpolation::Skip } else { Interpolation::Apply };
    let files = FileArgs { files: args.files, ..FileArgs::default() };
    let Selection { request, mut disk, .. } =
        files.select_stack(disk::working_directory()?, environment())?;
    match compose::merge_swarm_files(&request, interpolation, &mut disk) {
        Ok((text, notices)) => {
            io.explain(&lines(&notices))?;
            io.answer(&text).map(|()| 0)
        }
        Err(problems) => io.explain(&lines(&problems.0)).map(|()| 1),
    }
}
