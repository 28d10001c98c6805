//! Runs `overlayd patch-blocks` as the scripts of `volume move` do, on temporary directories.
#![allow(missing_docs)]

use std::io;
use std::process::Command;

use tempfile::TempDir;

const OVERLAYD: &str = env!("CARGO_BIN_EXE_overlayd");

/// Has a volume in `source` and in `target`.
struct Hosts(TempDir);

impl Hosts {
    fn new() -> io::Result<Self> {
        let hosts = Self(tempfile::Builder::new().prefix("ovt-").tempdir()?);
        hosts.sh(".", "mkdir -p source/volume target/volume")?;
        Ok(hosts)
    }

    fn sh(&self, directory: &str, script: &str) -> io::Result<String> {
        let output = Command::new("sh")
            .args(["-ec", script, OVERLAYD])
            .current_dir(self.0.path().join(directory))
            .env("LC_ALL", "C")
            .env_remove("OVERLAYD_HOST")
            .output()?;
        assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

#[test]
fn patches_send_only_what_has_changed_in_existing_files() -> io::Result<()> {
    let hosts = Hosts::new()?;
    let fill = "seq 100000 | tee shrinks grows rewritten >'odd *'
        truncate -s 65M pages; seq 100000 >>pages";
    let change = format!(
        "{fill}; truncate -s 300001 shrinks; echo row | tee -a grows >>'odd *'
        seq 2 100000 >rewritten
        for page in 0 1 8191 8192 8330; do echo row | dd of=pages bs=8K seek=$page conv=notrunc; done
        mkdir link; echo new | tee new >link/grows
        echo same >same; touch -d @1 same
        find . -type f -printf './volume/%P\\0' | sort -z >../../list
        printf './volume/vanished\\0' >>../../list"
    );
    hosts.sh("source/volume", &change)?;
    hosts.sh("target/volume", &format!("{fill}; echo same >same; touch -d @1 *; ln -s . link"))?;
    // What follows in the stream is for rsync.
    let connect = r#"mkfifo replies; echo /earlier >patterns
        (cd source; "$0" patch-blocks send ../list; echo rsync) <replies | tee sent |
            (cd target; "$0" patch-blocks receive ../patterns; cat >>../patterns) >replies
        wc -c <sent"#;
    let bytes: u64 = hosts.sh(".", connect)?.trim().parse().expect("a number");

    assert!(bytes < 2000, "{bytes}");
    let describe = "cksum grows odd* pages shrinks; stat -c %.9Y grows odd* pages shrinks";
    assert_eq!(hosts.sh("target/volume", describe)?, hosts.sh("source/volume", describe)?);
    assert_eq!(hosts.sh("target/volume", "stat -c %s rewritten")?, "0\n");
    let patterns =
        "/earlier\n/volume/grows\n/volume/odd??\n/volume/pages\n/volume/shrinks\nrsync\n";
    assert_eq!(hosts.sh(".", "cat patterns")?, patterns);
    Ok(())
}

#[test]
fn receiver_leaves_the_input_of_rsync_unread() -> io::Result<()> {
    // A flag, a key and the empty message, all in one read with what follows.
    let script = r#"printf '\1\0\0\0\0\40\0\0\0%032d\0\0\0\0rsync' 0 >input
        { "$0" patch-blocks receive patterns >/dev/null; cat; } <input"#;
    assert_eq!(Hosts::new()?.sh(".", script)?, "rsync");
    Ok(())
}

#[test]
fn closed_connection_is_a_failure() -> io::Result<()> {
    let hosts = Hosts::new()?;
    let (reader, writer) = io::pipe()?;
    drop(reader);
    let output = Command::new(OVERLAYD)
        .args(["patch-blocks", "receive", "patterns"])
        .current_dir(hosts.0.path())
        .stdout(writer)
        .output()?;
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot copy the changed blocks"));
    Ok(())
}

#[test]
fn binary_is_located_through_a_link() -> io::Result<()> {
    let located = Hosts::new()?.sh(".", r#"ln -s "$0" link; ./link patch-blocks locate"#)?;
    assert_eq!(located, format!("{}\n", std::fs::canonicalize(OVERLAYD)?.display()));
    Ok(())
}
