//! Checks that the scripts and the fields of the operations agree.

use super::operation::HostOperation;
use super::shell::Shell;

#[test]
fn every_variable_that_a_script_declares_is_set() {
    let mut checked = 0;
    for (operation, fields, parts) in HostOperation::DECLARATIONS {
        let mut variables = fields.to_vec();
        if fields.contains(&"selection") {
            variables.extend(["project", "services", "tail"]);
        }
        for part in *parts {
            let words = part.split_whitespace();
            let declared =
                words.clone().filter_map(|word| word.strip_prefix("\"${")?.strip_suffix("?}\""));
            for name in declared {
                assert!(variables.contains(&name), "{operation} does not set {name}");
                checked += 1;
            }
            variables.extend(words.filter_map(|word| Some(word.split_once('=')?.0)));
        }
    }
    assert!(checked > 0);
}

#[test]
fn every_script_is_valid_when_its_parts_are_joined() -> std::io::Result<()> {
    for (operation, _, parts) in HostOperation::DECLARATIONS {
        let parsed = std::process::Command::new("sh").args(["-nc", &parts.join("\n")]).status()?;
        assert!(parsed.success(), "{operation}");
    }
    Ok(())
}

#[tokio::test]
async fn fields_of_a_nested_operation_stay_text() -> std::io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = format!("{}/it's $(exit 1) \"*\"\n# `x`", directory.path().display());
    std::fs::create_dir(&path)?;
    let as_root =
        HostOperation::AsRoot { operation: Box::new(HostOperation::HasDirectory { path }) };
    let output = Shell::local().query(&as_root.with_stubs("id() { echo 0; }")).await?;
    assert_eq!(output, "directory\n");
    Ok(())
}
