//! The guide's WireGuard tunnels, run by `wg-quick`. Host 1 is the hub.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use integration::{Host, Lab, eventually};

const GUIDE: &str = "docs/guides/connect-through-a-vpn.md";

pub(super) fn read_guide() -> Result<String> {
    Ok(fs::read_to_string(format!("{}/../{GUIDE}", env!("CARGO_MANIFEST_DIR")))?)
}

/// The content of the guide's first code block that contains `text`.
pub(super) fn block_with(text: &str) -> Result<String> {
    let page = read_guide()?;
    let block = page.split("```").skip(1).step_by(2).find(|block| block.contains(text));
    let (_language, content) = block
        .and_then(|block| block.split_once('\n'))
        .with_context(|| format!("the guide has no block with {text}"))?;
    Ok(content.to_owned())
}

/// Creates the keys and the configuration files. `mtu` replaces the guide's value.
pub(super) fn configure(lab: &Lab, mtu: Option<u32>) -> Result<()> {
    let mut values = vec![("203.0.113.1", lab.host(1).address())];
    values.extend(mtu.map(|mtu| ("1420", mtu.to_string())));
    let keys = ["HUB_PUBLIC_KEY", "HOST2_PUBLIC_KEY", "HOST3_PUBLIC_KEY"];
    for (host, key) in lab.hosts().iter().zip(keys) {
        values.push((key, sh(host, &block_with("wg genkey")?)?.trim().to_owned()));
    }
    let second = block_with("HUB_PUBLIC_KEY")?;
    let third = second.replace("10.99.0.2/", "10.99.0.3/");
    for (host, file) in lab.hosts().iter().zip([block_with("ListenPort")?, second, third]) {
        let file = values.iter().fold(file, |file, (sample, value)| file.replace(sample, value));
        fs::write(host.home().join("wireguard/wg0.conf"), file)?;
    }
    Ok(())
}

pub(super) fn up(host: &Host) -> Result<()> {
    sh(host, &block_with("systemctl enable")?).map(drop)
}

pub(super) fn down(host: &Host) -> Result<()> {
    sh(host, "wg-quick down wg0")?;
    eventually("wireguard-go has released its socket", TIMEOUT, || {
        ensure!(!host.home().join("run/wireguard/wg0.sock").exists());
        Ok(())
    })
}

fn sh(host: &Host, script: &str) -> Result<String> {
    let mut command = host.command("unshare");
    command.args(["--mount", "--propagation", "slave", "sh", "-ec", &format!("{PRELUDE}{script}")]);
    host.spawn_command(command)?.wait(TIMEOUT)?.ok()
}

/// Gives the host its own keys and control sockets. Lab hosts have no systemd, so `systemctl` runs
/// the unit's `ExecStart`.
const PRELUDE: &str = r#"
mkdir -p -m 700 wireguard run
mount --no-mtab --bind wireguard /etc/wireguard
mount --no-mtab --bind run /run
systemctl() { [ "$1 $2 ${3%@*}" = "enable --now wg-quick" ] && wg-quick up "${3#*@}"; }
"#;
const TIMEOUT: Duration = Duration::from_secs(30);
