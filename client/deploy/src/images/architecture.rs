//! Decides whether a host can execute an image.

use api::error::Failure;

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

/// Fails unless the image [`runs_on`] the node.
pub(crate) fn check_architecture(
    image: &Image,
    architecture: &str,
    node: &str,
    machine: &str,
) -> Result<(), Failure> {
    if runs_on(image, architecture, machine) {
        return Ok(());
    }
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
    machine: &str,
) -> Result<(), Failure> {
    let platform = format!("linux/{}", docker_name(machine));
    let mut build = format!("run `docker build --platform {platform}`");
    if image.can_state_platform {
        build += &format!(", or add `platform: {platform}` to a service with `build`");
    }
    check_architecture(image, architecture, node, machine).map_err(|failure| {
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
    fn foreign_architecture_needs_a_stated_platform() {
        let (own, stated) =
            (Image::default(), Image { platform: "linux/arm64".into(), ..Image::default() });
        assert!(!runs_on(&own, "arm64", "x86_64") && !runs_on(&own, "arm64", "armv7l"));
        assert!(runs_on(&stated, "arm64", "x86_64"));
        assert!(runs_on(&own, "386", "x86_64") && runs_on(&own, "loong64", "loongarch64"));
    }
}
