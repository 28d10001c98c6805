//! Runs the scripts of `volume move` on temporary directories, in place of helper containers.

use std::{fs, io};

use tempfile::TempDir;

use super::operation::{CopyMethod, HostOperation};
use super::shell::Shell;

/// Reading the holes of `huge` would exceed every time limit.
const FILL: &str = r#"
mkdir directory
echo row | tee directory/file >twin
ln directory/file hard
ln -s nowhere link
echo odd >"$(printf -- '-a\n*\\n\377 ')"
truncate -s 4T huge
echo end >>huge
attribute hard user.note 'a\0\nb'
attribute huge user.note a
find . -exec touch -hd @1000000000.5 {} +"#;

const ATTRIBUTE: &str = r#"attribute() {
    python3 -c "import os; os.setxattr('$1', '$2', b'$3')"
}"#;

/// The directories of a helper container, with one volume.
struct Helper(TempDir);

impl Helper {
    async fn with(script: &str) -> io::Result<Self> {
        let helper = Self(tempfile::tempdir()?);
        for name in ["data/volume", "scratch", "room"] {
            fs::create_dir_all(helper.0.path().join(name))?;
        }
        helper.edit(script).await?;
        Ok(helper)
    }

    async fn edit(&self, script: &str) -> io::Result<String> {
        let path = self.0.path().display();
        let text = format!("set -e; cd {path}/data/volume\n{ATTRIBUTE}\n{script}");
        Shell::local().query(&HostOperation::custom(&text, &[])).await
    }

    fn relocate(&self, operation: &HostOperation) -> HostOperation {
        let script = operation.script();
        let text = script.text.replace("/tmp", "../scratch").replace("/space", "../room");
        let text = format!("cd {}/data; export LC_ALL=C\n{text}", self.0.path().display());
        HostOperation::Custom { text, arguments: script.arguments }
    }

    async fn fingerprint(&self, time_decimals: u16) -> io::Result<String> {
        let operation = HostOperation::FingerprintVolumes { time_decimals };
        Shell::local().query(&self.relocate(&operation)).await
    }
}

#[tokio::test]
async fn fingerprint_notices_each_kind_of_difference() -> io::Result<()> {
    let expected = Helper::with(FILL).await?.fingerprint(9).await?;
    let keep_times = "find . -exec touch -hd @1000000000.5 {} +";
    for change in [
        "cp -a hard other; mv other hard",
        "ln -sfn elsewhere link",
        "chmod u+s twin",
        r"attribute hard user.note 'a\n\0b'",
        "attribute huge user.note b",
        "attribute directory user.note ''",
        "printf x | dd of=huge bs=1G seek=2000 conv=notrunc",
    ] {
        let changed = Helper::with(&format!("{FILL}\n{change}\n{keep_times}")).await?;
        assert_ne!(changed.fingerprint(9).await?, expected, "{change}");
    }
    let same = Helper::with(FILL).await?;
    assert_eq!(same.fingerprint(9).await?, expected);
    let in_seconds = same.fingerprint(0).await?;
    same.edit("touch -d @1000000000 twin").await?;
    assert_ne!(same.fingerprint(9).await?, expected);
    assert_eq!(same.fingerprint(0).await?, in_seconds);
    Ok(())
}

#[tokio::test]
async fn fingerprint_ignores_which_zeros_are_holes() -> io::Result<()> {
    let helper = Helper::with(
        "truncate -s 50M file
        head -c 8M /dev/urandom >>file
        for block in 0 1 2500 7000; do echo $block | dd of=file bs=4K seek=$block conv=notrunc; done",
    )
    .await?;
    let with_holes = helper.fingerprint(9).await?;
    let fill = "cp -a --sparse=never . ../../full; cp -a --sparse=never ../../full/. .";
    helper.edit(fill).await?;
    assert_eq!(helper.fingerprint(9).await?, with_holes);
    Ok(())
}

#[tokio::test]
async fn tar_makes_an_exact_copy() -> io::Result<()> {
    let source = Helper::with(FILL).await?;
    let target = Helper::with("echo old >old").await?;
    let (method, is_final) = (CopyMethod::Tar, true);
    let shell = Shell::local();
    let send = source.relocate(&HostOperation::SendVolumes { method, is_final, can_patch: false });
    let receive = target.relocate(&HostOperation::ReceiveVolumes { method, is_final });
    shell.spawn(&send).await?.connect(shell.spawn(&receive).await?, drop).await?;
    // libfuse 2 sets the modification time only together with this one.
    assert_eq!(target.edit("stat -c %X twin").await?.trim(), "1000000000");
    assert_eq!(target.fingerprint(9).await?, source.fingerprint(9).await?);
    Ok(())
}

#[tokio::test]
async fn copy_is_flushed_while_it_arrives_and_deleted_if_that_fails() -> io::Result<()> {
    let target = Helper::with("echo row >file; tar -cf ../../archive -C .. volume").await?;
    let send = "cat ../archive
        timeout 60 sh -c 'until [ -e ../flushed ]; do sleep 0.05; done' >/dev/null";
    let send = target.relocate(&HostOperation::custom(send, &[]));
    let receive = HostOperation::ReceiveVolumes { method: CopyMethod::Tar, is_final: true };
    let failing_disk = "sync() { touch ../flushed; echo disk failed >&2; false; }";
    let receive = target.relocate(&receive).with_stubs(failing_disk);
    let shell = Shell::local();
    let result = shell.spawn(&send).await?.connect(shell.spawn(&receive).await?, drop).await;
    assert_eq!(result.expect_err("the flush fails").to_string(), "disk failed");
    assert_eq!(target.edit("ls").await?, "");
    Ok(())
}

#[tokio::test]
async fn only_paths_that_differ_in_nothing_but_case_collide() -> io::Result<()> {
    let helper = Helper::with("mkdir a b; touch a/Name b/name").await?;
    let find = helper.relocate(&HostOperation::FindCaseCollision);
    assert_eq!(Shell::local().query(&find).await?, "");
    helper.edit("touch b/NAME").await?;
    assert_eq!(Shell::local().query(&find).await?, "volume/b/name");
    Ok(())
}
