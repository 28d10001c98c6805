//! Tests of reading and packing files.

use std::error::Error;
use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn mount(source: &Path) -> File {
    let content = Content::Path(source.to_owned());
    File { target: "/etc/app".into(), content, owner: None, mode: None }
}

fn bundle(file: File) -> Result<Bundle, Failure> {
    read(&mut Service { files: vec![file], ..Service::default() }, &mut Contents::default())
}

#[test]
fn digest_covers_names_and_content_but_not_the_location() -> Result<(), Box<dyn Error>> {
    let digest = |name: &str, content: &str| -> Result<String, Box<dyn Error>> {
        let directory = tempfile::tempdir()?;
        fs::write(directory.path().join(name), content)?;
        Ok(bundle(mount(directory.path()))?.digest)
    };
    assert_eq!(digest("a", "1")?, digest("a", "1")?);
    assert_ne!(digest("a", "1")?, digest("a", "2")?);
    assert_ne!(digest("a", "1")?, digest("b", "1")?);
    Ok(())
}

#[test]
fn only_a_link_at_the_top_is_followed() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    let link = directory.path().join("link");
    std::os::unix::fs::symlink(".", &link)?;
    let data: Vec<_> = bundle(mount(&link))?.entries.into_iter().map(|entry| entry.data).collect();
    assert!(matches!(data[..], [Data::Directory, Data::Link(_)]));
    Ok(())
}

#[tokio::test]
async fn stated_mode_applies_for_any_user() -> Result<(), Box<dyn Error>> {
    let (target, content) = ("/key".to_owned(), Content::Text(b"secret".to_vec().into()));
    let bundle = bundle(File { target, content, owner: Some((70, 70)), mode: Some(0o400) })?;
    for for_root in [true, false] {
        let mut archive = Vec::new();
        bundle.write_archive(for_root, &mut archive).await?;
        let header = Header::from_byte_slice(&archive[..512]);
        assert_eq!((header.uid()?, header.mode()?), (70, 0o400));
        assert!(bundle.widenings().is_empty());
    }
    Ok(())
}

#[tokio::test]
async fn archive_has_long_names_and_unaligned_contents() -> Result<(), Box<dyn Error>> {
    let (source, copy) = (tempfile::tempdir()?, tempfile::tempdir()?);
    let files = [("a".repeat(200), 513), ("b".into(), 0), ("c".into(), 512)];
    for (name, length) in &files {
        fs::write(source.path().join(name), "x".repeat(*length))?;
    }
    let mut archive = Vec::new();
    bundle(mount(source.path()))?.write_archive(true, &mut archive).await?;
    tar::Archive::new(archive.as_slice()).unpack(copy.path())?;
    for (name, length) in files {
        assert_eq!(fs::read_to_string(copy.path().join("0").join(name))?, "x".repeat(length));
    }
    Ok(())
}

#[test]
fn private_secret_is_reported_as_widened() -> Result<(), Box<dyn Error>> {
    let source = tempfile::NamedTempFile::new()?;
    let secret = || bundle(File { mode: Some(0o444), ..mount(source.path()) });
    assert_eq!(secret()?.widenings()["/etc/app"], Widening { source_mode: 0o600, mode: 0o444 });
    fs::set_permissions(source.path(), fs::Permissions::from_mode(0o644))?;
    assert!(secret()?.widenings().is_empty());
    Ok(())
}

#[test]
fn services_share_the_content_of_a_file() -> Result<(), Box<dyn Error>> {
    let (source, mut contents) = (tempfile::NamedTempFile::new()?, Contents::default());
    let mut service = Service { files: vec![mount(source.path())], ..Service::default() };
    let bundles = [read(&mut service, &mut contents)?, read(&mut service, &mut contents)?];
    let data = bundles.each_ref().map(|bundle| &bundle.entries[0].data);
    assert!(matches!(data, [Data::File(a), Data::File(b)] if Bytes::ptr_eq(a, b)));
    Ok(())
}

#[tokio::test]
async fn private_file_stays_private_for_any_user() -> Result<(), Box<dyn Error>> {
    let source = tempfile::tempdir()?;
    let expected = [
        ("closed", 0o700, 0o755),
        ("closed/key", 0o644, 0o600),
        ("group", 0o750, 0o755),
        ("group/key", 0o644, 0o640),
        ("key", 0o600, 0o600),
        ("page", 0o644, 0o644),
        ("script", 0o744, 0o755),
    ];
    fs::set_permissions(source.path(), fs::Permissions::from_mode(0o755))?;
    for (name, mode, _) in expected {
        let path = source.path().join(name);
        if ["closed", "group"].contains(&name) {
            fs::create_dir(&path)
        } else {
            fs::write(&path, "")
        }?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    let mut bundle = bundle(mount(source.path()))?;
    for entry in &mut bundle.entries {
        entry.owner = if matches!(entry.data, Data::Directory) { (70, 70) } else { (80, 80) };
    }
    let mut archive = Vec::new();
    bundle.write_archive(false, &mut archive).await?;
    let modes = archive.chunks(512).skip(1).map(|header| Header::from_byte_slice(header).mode());
    for (mode, (name, _, copied)) in modes.zip(expected) {
        assert_eq!(mode?, copied, "{name}");
    }
    let owned = bundle
        .restricted_paths()
        .into_iter()
        .map(|(permissions, paths)| format!("{permissions} {}", String::from_utf8_lossy(&paths)));
    let owners = ["0600 70:70 0/closed/key\0", "0600 80:80 0/key\0", "0640 70:70 0/group/key\0"];
    assert_eq!(Vec::from_iter(owned), owners);
    assert!(bundle.widenings().is_empty());
    Ok(())
}
