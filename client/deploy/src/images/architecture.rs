//! Decides whether a host can execute an image.

use api::error::Failure;

use crate::host::{Cpu, Host};
use crate::model::Image;

/// Whether a host whose `uname -m` is `machine` executes images built for `architecture`. An
/// unknown machine is accepted, and so is a stated platform, which may be emulated.
pub(crate) fn runs_on(image: &Image, architecture: &str, machine: &str) -> bool {
    !image.platform.is_empty() || runs_natively(architecture, machine)
}

/// Whether `architecture` is that of a platform such as `linux/amd64`. Any suits an empty platform.
pub(super) fn is_for_platform(architecture: &str, platform: &str) -> bool {
    platform.split('/').nth(1).is_none_or(|stated| docker_name(stated) == architecture)
}

/// As [`runs_on`], without emulation.
pub(super) fn runs_natively(architecture: &str, machine: &str) -> bool {
    let supported: &[&str] = match machine {
        "x86_64" => &["amd64", "386", "x86_64"],
        "aarch64" | "armv8l" => &["arm64", "arm", "aarch64"],
        "armv6l" | "armv7l" => &["arm"],
        "i386" | "i686" => &["386"],
        "ppc64le" | "riscv64" | "s390x" => &[machine],
        _ => return true,
    };
    architecture.is_empty() || supported.contains(&architecture)
}

/// Whether the image [`runs_on`] a host, or the host emulates its architecture.
pub(super) fn can_execute(image: &Image, architecture: &str, cpu: &Cpu) -> bool {
    runs_on(image, architecture, &cpu.machine) || cpu.emulated.contains(docker_name(architecture))
}

/// As [`check_architecture`], with a notice about emulation that the service does not ask for.
pub(super) fn check_delivered(
    image: &Image,
    architecture: &str,
    host: &Host,
    report: &dyn Fn(&str),
) -> Result<(), Failure> {
    check_architecture(image, architecture, &host.name, host.cpu())?;
    if !runs_on(image, architecture, host.machine()) {
        report(&format!(
            "notice: {} is for {architecture}, so {} runs it under emulation, which is slower",
            image.name, host.name
        ));
    }
    Ok(())
}

/// Fails unless the node [`can_execute`] the image.
pub(crate) fn check_architecture(
    image: &Image,
    architecture: &str,
    node: &str,
    cpu: &Cpu,
) -> Result<(), Failure> {
    if can_execute(image, architecture, cpu) {
        return Ok(());
    }
    let machine = &cpu.machine;
    let mut hint =
        "push a multi-platform image to a registry, or constrain node.platform.arch".to_owned();
    if image.can_state_platform {
        hint +=
            &format!("; if the host emulates {architecture}, add `platform: linux/{architecture}`");
    }
    Err(Failure::new(format!("the image {} cannot run on {node}", image.name))
        .because_of(format!("its architecture is {architecture}, but the host is {machine}"))
        .hint(hint))
}

/// As [`check_architecture`], for an image that was built on the machine that runs the command.
pub(crate) fn check_unsent(
    image: &Image,
    architecture: &str,
    node: &str,
    cpu: &Cpu,
) -> Result<(), Failure> {
    let platform = format!("linux/{}", docker_name(&cpu.machine));
    let mut build = format!("run `docker build --platform {platform}`");
    if image.can_state_platform {
        build += &format!(", or add `platform: {platform}` to a service with `build`");
    }
    check_architecture(image, architecture, node, cpu).map_err(|failure| {
        failure.hint(format!(
            "{build}; for hosts with different CPUs, push a multi-platform image to a registry"
        ))
    })
}

/// Docker's name for an architecture as `uname -m` prints it.
pub(super) fn docker_name(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "armv6l" | "armv7l" | "armv8l" => "arm",
        "i386" | "i686" => "386",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emulated_architecture_needs_no_stated_platform() {
        let cpu = Cpu { machine: "x86_64".into(), emulated: ["arm64"].into() };
        assert!(check_architecture(&Image::default(), "arm64", "h1", &cpu).is_ok());
        assert!(check_architecture(&Image::default(), "s390x", "h1", &cpu).is_err());
    }

    #[test]
    fn foreign_architecture_needs_a_stated_platform() {
        let (own, stated) =
            (Image::default(), Image { platform: "linux/arm64".into(), ..Image::default() });
        assert!(!runs_on(&own, "arm64", "x86_64") && !runs_on(&own, "arm64", "armv7l"));
        assert!(runs_on(&stated, "arm64", "x86_64"));
        assert!(runs_on(&own, "386", "x86_64") && runs_on(&own, "loong64", "loongarch64"));
    }
}
