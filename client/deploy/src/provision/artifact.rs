//! A file with a verified checksum, and its installation on a host.

use std::fs::File;
use std::io::{self, Read as _, Seek as _};

use api::error::Failure;
use data_encoding::HEXLOWER;
use ring::digest::{Context, SHA256};

use super::machine::Machine;
use crate::host::operation::HostOperation;
use crate::host::shell::failed;
use crate::output::Output;

/// A package, a tarball, or the bare binary named `overlayd`.
#[derive(Debug)]
pub(super) struct Artifact {
    name: String,
    checksum: String,
    file: File,
}

impl Artifact {
    /// Fails unless `file` has this SHA-256 checksum.
    pub(super) fn verify(name: &str, checksum: &str, mut file: File) -> io::Result<Self> {
        let mut context = Context::new(&SHA256);
        let mut buffer = vec![0; 64 << 10];
        file.rewind()?;
        while let length @ 1.. = file.read(&mut buffer)? {
            context.update(&buffer[..length]);
        }
        let actual = HEXLOWER.encode(context.finish().as_ref());
        if !actual.eq_ignore_ascii_case(checksum) {
            return Err(io::Error::other(format!("its checksum is {actual}, not {checksum}")));
        }
        Ok(Self { name: name.to_owned(), checksum: actual, file })
    }

    /// Installs the file, which also starts or restarts the agent.
    pub(super) async fn install(
        &self,
        machine: &Machine,
        output: Output<'_>,
    ) -> Result<(), Failure> {
        output.explain(&format!("{}: installing {}", machine.name, self.name));
        let input = || {
            (&self.file).rewind()?;
            let file = tokio::fs::File::from_std(self.file.try_clone()?);
            Ok(tokio::io::BufReader::with_capacity(1 << 20, file))
        };
        let what = format!("cannot install {} on {}", self.name, machine.name);
        let cannot = failed(what, "correct the cause, then run this command again");
        let install =
            HostOperation::Install { name: self.name.clone(), checksum: self.checksum.clone() };
        machine.change(install, input).await.map_err(cannot)
    }
}
