//! The lock's scripts in a real shell.

use api::client::Client;
use api::types::MoveRequest;
use tempfile::TempDir;

use super::*;
use crate::agent::{Agent as _, Fenced};
use crate::host::Host;
use crate::host::lease::Lease;
use crate::host::lease::with_leases;
use crate::output::Output;

struct Place {
    directory: TempDir,
    shell: Shell,
    prefix: String,
}

impl Place {
    fn new() -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let prefix = format!("{}/shop", directory.path().display());
        Ok(Self { directory, shell: Shell::local(), prefix })
    }

    fn claim(&self, owner: &str) -> Claim {
        Claim::new(&self.shell, &self.prefix, owner).expect("random numbers")
    }

    async fn change(&self, marker: &str, limit_seconds: u64, script: &'static str) -> Process<'_> {
        let locked = HostOperation::UnderLock {
            prefix: self.prefix.clone(),
            marker: marker.to_owned(),
            limit_seconds,
            operation: Box::new(HostOperation::custom(script, &[&self.prefix])),
        };
        let mut process = self.shell.spawn(&locked).await;
        if let Ok(process) = &mut process {
            let _ = process.input.write_all(b"input\n").await;
        }
        process.expect("a shell")
    }

    async fn await_file(&self, name: &str) {
        while !self.directory.path().join(name).exists() {
            sleep(Duration::from_millis(10)).await;
        }
    }
}

async fn rival(claim: &mut Claim) -> String {
    match claim.take().await.map(drop) {
        Err(Refusal::Taken(rival)) => rival,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn lock_has_one_named_holder_and_is_retaken_unless_another_had_it() -> io::Result<()> {
    let place = Place::new()?;
    let (mut first, mut second) = (place.claim("ann.lee@h1"), place.claim("bob\u{1b}@h2"));
    let holder = first.take().await.expect("the lock is free");
    let named = rival(&mut second).await;
    assert!(named.starts_with("ann.lee on h1 since 2") && named.ends_with(" UTC"), "{named}");
    drop(holder);
    drop(first.take().await.expect("no other command had the lock"));
    drop(second.take().await.expect("the lock is free"));
    assert_eq!(rival(&mut first).await, "bob on h2");
    Ok(())
}

#[tokio::test]
async fn overtaken_command_starts_no_change_and_writes_no_record() -> io::Result<()> {
    let place = Place::new()?;
    let command = async {
        let lease = Lease::take(place.claim("ann@h1"), true).await.expect("the lock is free");
        let tenure = lease.tenure().await?;
        std::fs::create_dir(format!("{}.by.b.1.bob@h2", place.prefix))?;
        lease.end(&tenure);
        let client = Client::new(place.directory.path().join("absent.sock"));
        let request = MoveRequest { node: "h1".into() };
        let write = Fenced(&client).move_service("shop_db", &request).await;
        let error = api::error::Failure::from(write.expect_err("the lock is lost")).to_string();
        assert!(error.contains("lost its lock") && error.ends_with("bob on h2"), "{error}");
        assert!(lease.tenure().await.is_err());
        Ok(())
    };
    with_leases(Output(&|_, _| {}), command).await
}

#[tokio::test]
async fn lock_expires_although_its_input_stays_open() -> io::Result<()> {
    let place = Place::new()?;
    let hold = HostOperation::HoldLock {
        prefix: place.prefix.clone(),
        marker: "a.1.a@h1".into(),
        lease_seconds: 1,
        is_first: true,
    };
    let mut frozen = place.shell.spawn(&hold).await?;
    while within(LEASE, frozen.line()).await?.is_some() {}
    assert!(place.claim("bob@h2").take().await.is_ok());
    Ok(())
}

#[tokio::test]
async fn holder_without_a_marker_excludes_and_is_excluded() -> io::Result<()> {
    const WITHOUT_MARKER: &str =
        r#"mkdir -p "$1.lock"; exec 9<"$1.lock"; flock -n 9 && echo && cat"#;
    let place = Place::new()?;
    let mut unmarked =
        place.shell.spawn(&HostOperation::custom(WITHOUT_MARKER, &[&place.prefix])).await?;
    unmarked.line().await?;
    assert!(rival(&mut place.claim("ann@h1")).await.contains("an unknown user"));
    unmarked.wait().await?;
    let _holder = place.claim("ann@h1").take().await.expect("the lock is free");
    assert!(
        place.shell.query(&HostOperation::custom(WITHOUT_MARKER, &[&place.prefix])).await.is_err()
    );
    Ok(())
}

#[tokio::test]
async fn next_holder_waits_for_a_change_whose_input_never_closes() -> io::Result<()> {
    let place = Place::new()?;
    let mut claim = place.claim("ann@h1");
    let holder = claim.take().await.expect("the lock is free");
    let marker = holder.marker.clone();
    let script = r#": >"$1-began"; cat >"$1-partial"; sleep 0.3; mv "$1-partial" "$1-done""#;
    let _stalled = place.change(&marker, 60, script).await;
    place.await_file("shop-began").await;
    drop(holder);
    let _holder = claim.take().await.expect("the change has finished");
    assert!(place.directory.path().join("shop-done").exists());

    let late = place.change(&marker, 60, r#": >"$1-late""#).await.wait().await;
    assert_eq!(late.expect_err("the tenure has ended").to_string(), NOT_HELD);
    assert!(!place.directory.path().join("shop-late").exists());
    Ok(())
}

#[tokio::test]
async fn retake_waits_for_an_own_change_beyond_the_busy_timeout() -> io::Result<()> {
    let place = Place::new()?;
    let command = async {
        let claim = place.claim("ann@h1");
        claim.busy_timeout.set(POLL);
        let host = Host { lock_prefix: place.prefix.clone(), ..Host::stub("h1", true) };
        let lease = Lease::take(claim, true).await.expect("the lock is free");
        let lease = host.lock.get_or_init(|| lease);
        let retake = async {
            place.await_file("shop-began").await;
            lease.end(&lease.tenure().await?);
            lease.tenure().await.map(drop)
        };
        let slow = HostOperation::custom(r#": >"$1-began"; sleep 2"#, &[&place.prefix]);
        tokio::try_join!(host.change(&slow, &[]), retake).map(drop)
    };
    with_leases(Output(&|_, _| {}), command).await
}

#[tokio::test]
async fn change_reports_its_error_and_is_terminated_at_its_limit() -> io::Result<()> {
    let place = Place::new()?;
    let mut claim = place.claim("ann@h1");
    let holder = claim.take().await.expect("the lock is free");
    let failed = place.change(&holder.marker, 60, "cat; echo no space >&2; exit 3").await;
    assert_eq!(failed.wait().await.expect_err("it exits with 3").to_string(), "input\nno space");
    let hung = place.change(&holder.marker, 1, "sleep 600").await.wait().await;
    let error = hung.expect_err("it is terminated").to_string();
    assert!(error.ends_with("its limit is 1 s"), "{error}");
    drop(holder);
    assert!(within(LEASE, async { Ok(claim.take().await.is_ok()) }).await?);
    Ok(())
}

#[tokio::test]
async fn symbolic_link_is_refused() -> io::Result<()> {
    let place = Place::new()?;
    std::os::unix::fs::symlink(place.directory.path(), format!("{}.lock", place.prefix))?;
    let refusal = place.claim("ann@h1").take().await.map(drop).expect_err("the link is refused");
    assert!(format!("{refusal:?}").contains("shop.lock is a symbolic link"), "{refusal:?}");
    Ok(())
}

#[tokio::test]
async fn lock_that_does_not_fit_on_the_disk_still_excludes_other_commands() -> io::Result<()> {
    let place = Place::new()?;
    let prefix = format!("{}/full/ovt-{}", place.directory.path().display(), random_hex::<8>()?);
    let place = Place { prefix, ..place };
    let _cleanup = InMemory(&place.prefix);
    let mut first = place.claim("ann@h1");
    let holder = first.take().await.expect("the lock is in memory");
    std::fs::create_dir(place.directory.path().join("full"))?;
    assert!(rival(&mut place.claim("bob@h2")).await.starts_with("ann on h1 since"));
    let stem = place.prefix[..place.prefix.len() - 1].to_owned();
    assert_ne!(place.shell.query(&HostOperation::ListLockedProjects { stem }).await?, "");

    let script = r#"cd "${1%/*}"; : >began; cat; sleep 1; : >done"#;
    let _running = place.change(&holder.marker, 60, script).await;
    place.await_file("full/began").await;
    drop(holder);
    drop(place.claim("bob@h2").take().await.expect("the change has finished"));
    assert!(place.directory.path().join("full/done").exists());
    assert_eq!(rival(&mut first).await, "bob on h2");
    Ok(())
}

/// Removes the directories that the lock with this prefix has in `/dev/shm`.
struct InMemory<'a>(&'a str);

impl Drop for InMemory<'_> {
    fn drop(&mut self) {
        let script = r#"rmdir "/dev/shm/${0##*/}".*"#;
        let _ = std::process::Command::new("sh").args(["-c", script, self.0]).status();
    }
}
