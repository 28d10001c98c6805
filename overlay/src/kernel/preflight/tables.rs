//! Loads nftables tables in a scratch namespace, to find out whether this host's `nft` and kernel
//! support them.

use std::fmt;
use std::fs;
use std::io;
use std::process::{Command, Stdio};

use nft::{Family, Table, elements_diff, table_script};

use super::trial_namespace;
use crate::kernel::error::{NetlinkError, NftError};
use crate::kernel::netlink::blocking::ReadBudget;
use crate::kernel::netns::Netns;
use crate::kernel::nftables::nft_program;
use crate::kernel::nftables::writer::Writer;

/// The oldest versions that support all tables.
pub const MINIMUM_VERSIONS: &str = "nft 0.9.8 and Linux 5.10";

/// Why the tables cannot be used on this host.
#[derive(Debug, thiserror::Error)]
pub enum TablesError {
    /// The scratch namespace cannot be created or entered.
    #[error("cannot use a scratch network namespace")]
    Namespace(#[source] io::Error),
    /// `nft` or the kernel lacks these features, which explains why it rejected a table.
    #[error("no support for {}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))]
    Unsupported(Vec<NftFeature>, #[source] NftError),
    /// A table was rejected for another reason.
    #[error("cannot load the {0} table")]
    Rejected(String, #[source] NftError),
    /// A table was loaded, but cannot be read.
    #[error("cannot read the {0} table back")]
    Unreadable(String, #[source] NetlinkError),
    /// A table was loaded with other contents, so the agent would never find it in sync.
    #[error("the {0} table in the kernel differs from the script that created it")]
    Differs(String),
}

/// A feature of nftables that the tables use.
#[derive(Clone, Copy, Debug)]
pub struct NftFeature {
    name: &'static str,
    /// The versions and kernel options that provide it.
    needs: &'static str,
    /// The family and contents of a table that uses the feature.
    example: (Family, &'static str),
}

impl fmt::Display for NftFeature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} (needs {})", self.name, self.needs)
    }
}

/// The versions of `nft` and of the kernel, in the form of [`MINIMUM_VERSIONS`].
pub fn installed_versions() -> String {
    let output = Command::new("nft").arg("--version").stdin(Stdio::null()).output();
    let text = output.map(|output| output.stdout).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let nft = text.split_whitespace().find_map(|word| word.strip_prefix('v'));
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease");
    let unknown = "(unknown version)";
    format!(
        "nft {} and Linux {}",
        nft.unwrap_or(unknown),
        kernel.as_deref().map_or(unknown, str::trim)
    )
}

/// Loads each named table in a scratch namespace, and reads it back. Nothing is left behind but the
/// kernel modules that this loads.
///
/// # Errors
///
/// A table failed. The error names the missing features if there are any, and otherwise the table.
pub async fn try_tables(tables: &[(String, Family, Table)]) -> Result<(), TablesError> {
    let ns = trial_namespace().map_err(TablesError::Namespace)?;
    let mut writer = None;
    for (name, family, table) in tables {
        if let Err(error) = nft_program::run(&ns, table_script(*family, table)).await {
            let missing = match error {
                NftError::Refused(_) => missing_features(&ns).await,
                _ => Vec::new(),
            };
            return Err(if missing.is_empty() {
                TablesError::Rejected(name.clone(), error)
            } else {
                TablesError::Unsupported(missing, error)
            });
        }
        // Open the socket only after a table has loaded, because opening fails on a kernel without
        // nftables.
        let writer = match &mut writer {
            Some(writer) => writer,
            none => none.insert(Writer::open(&ns).await.map_err(TablesError::Namespace)?),
        };
        let dumps = writer.tables(None, ReadBudget::ALL);
        let dumps = dumps.map_err(|error| TablesError::Unreadable(name.clone(), error))?;
        let is_same = |read: Table| {
            read.shape == table.shape
                && elements_diff(&read.elements, &table.elements).is_empty()
                && elements_diff(&table.elements, &read.elements).is_empty()
        };
        if !dumps.get(family).map(|dump| dump.as_table(Some(&table.shape))).is_some_and(is_same) {
            return Err(TablesError::Differs(name.clone()));
        }
    }
    Ok(())
}

async fn missing_features(ns: &Netns) -> Vec<NftFeature> {
    let mut missing = Vec::new();
    for (n, feature) in FEATURES.into_iter().enumerate() {
        let (family, contents) = feature.example;
        let script = format!("table {} feature{n} {{ {contents}; }}\n", family.as_str());
        if let Err(NftError::Refused(_)) = nft_program::run(ns, script).await {
            missing.push(feature);
            if n == 0 {
                break;
            }
        }
    }
    missing
}

const fn inet(name: &'static str, needs: &'static str, contents: &'static str) -> NftFeature {
    NftFeature { name, needs, example: (Family::Inet, contents) }
}

/// The features to test. The first is nftables itself, which all others need.
const FEATURES: [NftFeature; 16] = [
    inet("nftables", "CONFIG_NF_TABLES_INET", "chain c { accept; }"),
    NftFeature {
        name: "bridge filtering",
        needs: "CONFIG_NF_TABLES_BRIDGE",
        example: (Family::Bridge, "chain c { type filter hook prerouting priority 0; }"),
    },
    inet("connection tracking", "CONFIG_NFT_CT", "chain c { ct state new; }"),
    inet("conntrack marks", "CONFIG_NF_CONNTRACK_MARK", "chain c { ct mark set 1; }"),
    inet("conntrack zones", "CONFIG_NF_CONNTRACK_ZONES", "chain c { ct original zone set 1; }"),
    inet(
        "NAT in inet tables",
        "nft 0.9.1 and Linux 5.2 with CONFIG_NFT_NAT",
        "chain c { type nat hook output priority 0; dnat ip to 127.0.0.1; }",
    ),
    inet("masquerading", "CONFIG_NFT_MASQ", "chain c { masquerade; }"),
    inet("route lookups", "CONFIG_NFT_FIB_INET", "chain c { fib daddr type local; }"),
    inet("hashing", "CONFIG_NFT_HASH", "chain c { meta mark set jhash ip saddr mod 2; }"),
    inet("rejecting packets", "CONFIG_NFT_REJECT_INET", "chain c { reject; }"),
    inet("rate limits", "CONFIG_NFT_LIMIT", "chain c { limit rate 1/second; }"),
    inet("`th` matches", "nft 0.9.2 and Linux 5.3", "chain c { th dport 1; }"),
    inet("`typeof` in sets", "nft 0.9.4", "set s { typeof ip daddr; }"),
    inet(
        "ranges in concatenations",
        "nft 0.9.4 and Linux 5.6",
        "set s { type ifname . ipv4_addr; flags interval; elements = { a . 10.0.0.0/8 }; }",
    ),
    inet("counters in sets", "nft 0.9.5 and Linux 5.7", "set s { type ipv4_addr; counter; }"),
    inet(
        "`socket wildcard`",
        "nft 0.9.7 and Linux 5.10 with CONFIG_NFT_SOCKET",
        "chain c { socket wildcard 1; }",
    ),
];

#[cfg(test)]
mod tests {
    use nft::Rules;

    use super::*;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_rejection_that_no_feature_explains_is_reported_with_its_rule() {
        let (mut rules, mut table) = (Rules::default(), Table::empty());
        rules.chain("c", None, ["jump nowhere"]);
        table.merge(&rules);
        // This also shows that the example of every feature is valid.
        match try_tables(&[("host".into(), Family::Inet, table)]).await {
            Err(TablesError::Rejected(_, NftError::Refused(text))) => {
                assert!(text.ends_with("in `jump nowhere`"), "{text}");
            }
            other => panic!("{other:?}"),
        }
    }
}
