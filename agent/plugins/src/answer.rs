//! The entry point of the plugins: reads the request from the environment, the arguments and stdin.

use std::io::{self, Read};

use crate::{Plugin, PluginOutput};
use crate::{cni, netavark};

/// Handles the one request that the engine started this process for.
///
/// # Errors
/// Nothing can be read from `stdin`.
pub async fn answer(plugin: Plugin, mut stdin: impl Read) -> io::Result<PluginOutput> {
    let mut read = || {
        let mut text = Vec::new();
        stdin.read_to_end(&mut text).map(|_| text)
    };
    match plugin {
        Plugin::Cni => Ok(cni::run(&cni::Env::of_process(), &read()?).await),
        Plugin::Netavark => {
            let args = std::env::args_os().skip(1);
            let args: Vec<_> = args.map(|arg| arg.to_string_lossy().into_owned()).collect();
            netavark::run(&args, read).await
        }
    }
}
